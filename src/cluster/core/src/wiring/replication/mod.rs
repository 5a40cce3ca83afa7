//! Replication of records between members.
//!
//! New records are pushed to the voters and to this node's neighbors. In a small cluster, all nodes
//! are neighbors. In a large cluster, each receiver relays the records to its own neighbors.
//! Periodic anti-entropy with a random neighbor repairs any gaps. The store implements both
//! exchanges. This module selects the peers and the times.
//!
//! Workers relay nothing. Each full node therefore also sends to its *dependents*, which are the
//! workers that have selected it as a source. Every node prefers a full node for anti-entropy.
//!
//! # Terms
//!
//! - A *delta* has the records that anti-entropy has found missing. Its `up_to` has, for each log,
//!   the number up to which the receiver may then consider itself complete.
//! - A *snapshot* is a delta with all records of the leader.
//! - A record's *position* is the log of the generation that wrote it, and its number in that log.
//! - A version vector or a snapshot *covers* a position if its node has that record, or one that
//!   has replaced it.
//!
//! # Invariants
//!
//! - A push may be lost. Correctness depends only on anti-entropy.
//! - No other node can add to the log of this node's current generation.

mod anti_entropy;
mod outdated;
mod push;
mod resync;

pub use anti_entropy::AntiEntropy;
pub use outdated::DiskAge;
pub use push::Pusher;
pub use resync::Resync;

use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{LogId, Record};
use peer_model::wire::message::VersionVector;

/// Drops received records and version vector entries that falsely claim to be from this
/// generation's log. Only this process writes to that log, so an entry beyond its last write must
/// be forged. The logs of earlier generations cannot be checked, because the disk may have been
/// restored from a snapshot.
pub fn drop_forged_records(
    from: NodeId,
    records: &mut Vec<Record>,
    up_to: Option<&mut VersionVector>,
    cluster: &ClusterState,
    outbox: &mut Outbox,
) {
    if is_injected(Bug::ReusesLogAfterRestart) {
        return;
    }
    let (own_log, last_number) = LogId::from_seq(cluster.me(), cluster.store.own_seq());
    let is_forged = |(log, number): (LogId, u32)| log == own_log && number > last_number;

    let count = records.len();
    records.retain(|record| !is_forged(record.position()));
    let mut has_forgery = records.len() < count;

    if let Some(up_to) = up_to
        && up_to
            .get(&own_log)
            .is_some_and(|number| *number > last_number)
    {
        up_to.remove(&own_log);
        has_forgery = true;
    }

    if has_forgery {
        outbox.warn(format!(
            "rejected data from node {from}: it contains writes in this node's name that this node \
             never made"
        ));
    }
}

/// Why a node requests a delta.
#[derive(Clone, Copy, PartialEq)]
pub enum DeltaPurpose {
    /// A regular round of anti-entropy.
    AntiEntropy,
    /// A new leader reads the records of a voter.
    CatchUp,
    /// A node fetches all records of the leader, to revert those that only it has.
    Snapshot,
}

impl DeltaPurpose {
    /// Returns the purpose that these fields of a [`Message::DeltaRequest`] encode.
    ///
    /// [`Message::DeltaRequest`]: peer_model::wire::message::Message::DeltaRequest
    pub fn of(nonce: u64, is_reverse: bool) -> Self {
        // Only anti-entropy uses the nonce 0. With any other nonce, `is_reverse` marks the request
        // for a snapshot.
        match (nonce, is_reverse) {
            (0, _) => Self::AntiEntropy,
            (_, false) => Self::CatchUp,
            (_, true) => Self::Snapshot,
        }
    }
}
