//! The second layer: the general mechanisms on which the features build. It imports no feature.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `command`, `queue` | The types with which a feature defines a command, and its wait for a quorum |
//! | `write`, `trial` | The result of a valid command, and a sequence of uncommitted ones |
//! | [`permissions`], `ownership` | What a limited client may do, and the stack of each record |
//! | `controller` | The interface between the leader and the features' controllers |
//! | `planning` | The orchestrator's input, and provisional replicas while there is no leader |
//! | `routing` | The route and network tables, and deregistration of tasks before they stop |
//! | `query`, [`cluster_events`] | Read-only access for the API |

pub mod cluster_events;
pub(crate) mod command;
pub(crate) mod controller;
pub(crate) mod ownership;
pub mod permissions;
pub(crate) mod planning;
pub(crate) mod query;
pub(crate) mod queue;
pub(crate) mod routing;
pub(crate) mod trial;
pub(crate) mod write;
