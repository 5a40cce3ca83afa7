//! The lowest layer: this node's state, and the interface to its driver.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`io`], `request_error`, `ticket` | Events, effects and requests |
//! | `outbox`, `disk` | The effect queue, which enforces *persist before send*, and the disk's keys |
//! | `cluster` | The records, the members, the lease and the log |
//! | [`consensus`], `entries` | The link between the lease and the log, and the log's contents |
//! | `binding_check` | Whether this node's volume bindings are current after a start |
//! | [`work`] | The changes that concern each background task of the agent |

pub(crate) mod binding_check;
pub(crate) mod cluster;
pub mod consensus;
pub(crate) mod disk;
pub(crate) mod entries;
pub mod io;
pub(crate) mod multiset;
pub(crate) mod outbox;
pub(crate) mod request_error;
pub(crate) mod ticket;
pub mod work;
