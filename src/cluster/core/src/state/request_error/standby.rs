//! The errors of the commands that concern a standby.

use serde::{Deserialize, Serialize};

/// The reason why the leader refuses a change that concerns a standby. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StandbyError {
    /// The primary can send its last writes, so a forced failover would lose them needlessly.
    #[error(
        "the leader still reaches {hostname}, which has volume {volume}: repeat the command, which \
         then loses nothing"
    )]
    PrimaryIsUp {
        /// The volume's name.
        volume: String,
        /// The hostname of the primary's node.
        hostname: String,
    },
    /// The node has reported no complete snapshot, or is unavailable.
    #[error(
        "{hostname} is unavailable, or has no complete copy of volume {volume}: `peer volume \
         inspect {volume}` shows the standby"
    )]
    NoCopy {
        /// The volume's name.
        volume: String,
        /// The hostname of the requested node.
        hostname: String,
    },
    /// A worker can have neither a primary nor a standby.
    #[error(
        "{hostname} has a copy of volume {volume}, which needs a full node: first run `peer node \
         update --availability drain --move-volumes {hostname}`, and wait until `peer volume ls` \
         shows two other nodes"
    )]
    HasCopy {
        /// The volume's name.
        volume: String,
        /// The hostname of the node.
        hostname: String,
    },
}
