//! Replication of records between members.
//!
//! New records are pushed to the voters and to this node's neighbors. In a small cluster, all nodes
//! are neighbors. In a large cluster, each receiver relays the records to its own neighbors.
//! Periodic anti-entropy with a random neighbor repairs any gaps. The store implements both
//! exchanges. This module selects the peers and the times.
//!
//! Workers relay nothing. A full node therefore also sends to its dependents, and every node prefers
//! a full node for anti-entropy.

mod anti_entropy;
mod push;
mod resync;

pub use anti_entropy::AntiEntropy;
pub use push::Pusher;
pub use resync::Resync;

use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{LogId, Record};
use peer_model::wire::message::VersionVector;

/// Drops received records and version vector entries that are forged in this generation's log. Only
/// this process writes to that log, so an entry beyond its last write must be forged. The logs of
/// earlier generations cannot be checked, because the disk may have been restored from a snapshot.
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
    let (log, last) = LogId::from_seq(cluster.me(), cluster.store.own_seq());
    let count = records.len();
    records.retain(|record| record.position().0 != log || record.position().1 <= last);
    let forged_vector = up_to.filter(|up_to| up_to.get(&log).is_some_and(|number| *number > last));
    let has_forged_entry = forged_vector.is_some_and(|up_to| up_to.remove(&log).is_some());
    if records.len() < count || has_forged_entry {
        let text = format!(
            "rejected data from node {from}: it contains writes in this node's name that this node never made"
        );
        outbox.warn(text);
    }
}
