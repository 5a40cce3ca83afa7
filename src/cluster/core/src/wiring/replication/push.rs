//! Pushing of new records, and their relaying in a large cluster.
//!
//! The author pushes a record to the voters and to its neighbors. In a large cluster not all nodes
//! are neighbors, so each receiver *relays* the record to its own. A lost push is repaired by
//! anti-entropy.
//!
//! The committed entries of the command log spread in the same way, starting from the leader.
//!
//! Invariant: a node relays a record at most once, when the record is new to it.

use crate::state::cluster::{ClusterState, Members};
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::Record;
use peer_model::time::MonoTime;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long records from other nodes are batched before they are relayed.
const RELAY_DELAY: Duration = Duration::from_millis(5);

const _: () = assert!(
    limits::MAX_DIRECT_PUSH_NODES >= 5,
    "every voter must receive every push"
);

/// Sends records to other members without waiting for anti-entropy.
#[derive(Default)]
pub struct Pusher {
    /// Records from other nodes that this node will relay.
    relay_queue: Vec<Record>,
    /// When that batch is sent.
    relay_at: Option<MonoTime>,
}

impl Pusher {
    /// Returns when the queued records must be relayed.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.relay_at
    }

    /// Pushes new local records to the voters and the neighbors.
    pub fn push(&self, records: Vec<Record>, cluster: &ClusterState, outbox: &mut Outbox) {
        push_to(&author_targets(cluster), records, &cluster.members, outbox);
    }

    /// Pushes the entries after the index `after`, which this node has just applied. In a small
    /// cluster only the leader does so.
    pub fn push_entries(&self, after: u64, cluster: &ClusterState, outbox: &mut Outbox) {
        let members = &cluster.members;
        let targets = if cluster.lease.proposing_ballot().is_some() {
            author_targets(cluster)
        } else if members.detector.is_large_cluster() && !cluster.is_worker(cluster.me()) {
            regular_targets(members)
        } else {
            return;
        };

        // A committed entry is on the voters' disks, so it need not wait for this one.
        for message in cluster.log.push_messages(after) {
            let bytes = codec::encode(&Message::Log(message));
            for node in &targets {
                members.send_bytes_now(*node, bytes.clone(), outbox);
            }
        }
    }

    /// Queues newly received records to be relayed once, in a batch. Does nothing in a small
    /// cluster or on a worker.
    pub fn queue_relay(&mut self, records: Vec<Arc<Record>>, members: &Members, now: MonoTime) {
        if records.is_empty() {
            return;
        }

        // In a small cluster, the author has pushed to every node.
        if !members.detector.is_large_cluster() {
            return;
        }

        // Other nodes would drop the records, because they accept only a worker's own.
        if members.detector.is_worker(members.me()) {
            return;
        }

        self.relay_at.get_or_insert(now + RELAY_DELAY);
        self.relay_queue
            .extend(records.into_iter().map(Arc::unwrap_or_clone));
    }

    /// Relays the queued records to the neighbors if they are due.
    pub fn relay(&mut self, members: &Members, outbox: &mut Outbox, now: MonoTime) {
        if self.relay_at.is_none_or(|at| now < at) {
            return;
        }
        self.relay_at = None;

        let records = std::mem::take(&mut self.relay_queue);
        push_to(&regular_targets(members), records, members, outbox);
    }
}

/// Returns the nodes to which the author of a record pushes it.
fn author_targets(cluster: &ClusterState) -> BTreeSet<NodeId> {
    let mut targets = regular_targets(&cluster.members);
    let voters = &cluster.lease.voter_set().voters;
    targets.extend(voters.iter().filter(|voter| **voter != cluster.me()));
    targets
}

/// Returns the neighbors, and the workers that depend on this node.
fn regular_targets(members: &Members) -> BTreeSet<NodeId> {
    members
        .detector
        .neighbors()
        .into_iter()
        .chain(members.detector.dependents().iter().copied())
        .collect()
}

/// Sends `records` to all `targets`, split into messages that fit the size limit.
fn push_to(
    targets: &BTreeSet<NodeId>,
    records: Vec<Record>,
    members: &Members,
    outbox: &mut Outbox,
) {
    if targets.is_empty() {
        return;
    }

    let mut remaining = records.into_iter();
    while remaining.len() > 0 {
        let count = peer_store::records_per_message(remaining.as_slice());
        let records = remaining.by_ref().take(count).collect();
        let bytes = codec::encode(&Message::Push { records });

        let is_datagram = false;
        for node in targets {
            members.send_bytes(*node, is_datagram, bytes.clone(), outbox);
        }
    }
}
