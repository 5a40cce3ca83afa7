//! The highest layer, which connects the components of [`crate::Core`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `boot` | Startup from the persisted state |
//! | `driver_events`, `timers`, `fixpoint` | The three steps of [`crate::Core::handle`] |
//! | `messages`, `worker_filter`, `outputs` | The paths of messages and of the components' outputs |
//! | `replication` | When and where records are sent |
//! | `requests` | The dispatch of requests, and the wait for replies |
//! | `leader` | Catching up, deciding commands, planning and granting run permits |
//! | `local` | This node's tasks, run permits and description |
//! | `housekeeping`, `shutdown`, `machine_shutdown` | Periodic cleanup, and the agent's exit |
//! | [`inspect`], [`trace`] | Read-only access for invariant checkers |

pub(crate) mod boot;
pub(crate) mod driver_events;
pub(crate) mod fixpoint;
pub(crate) mod housekeeping;
pub mod inspect;
pub(crate) mod leader;
pub(crate) mod local;
pub(crate) mod machine_shutdown;
pub(crate) mod messages;
pub(crate) mod outputs;
pub(crate) mod replication;
pub(crate) mod requests;
pub(crate) mod shutdown;
pub(crate) mod timers;
pub mod trace;
pub(crate) mod worker_filter;
