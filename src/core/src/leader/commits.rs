//! Commitment of operators' writes.
//!
//! The leader confirms each proposal that wins in its store. A confirmed version is *committed* once
//! a majority of the voters has stored it while the leader still holds the lease. Every later leader
//! then reads that version when it catches up, and confirms only proposals that are based on it. The
//! committed versions of a key therefore form a single chain.

use crate::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Stamp, Term};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{CommittedVersion, Message};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a request is kept. A node repeats its request while its client is waiting.
const REQUEST_LIFETIME: Duration = Duration::from_secs(2);
/// The maximum number of open requests. Dropping one is safe, because it is repeated.
const MAX_REQUESTS: usize = 4_096;
/// The minimum interval between two attempts to repair a lost push.
const REPAIR_INTERVAL: Duration = Duration::from_millis(400);

/// The open [`Message::CommitRequest`]s.
#[derive(Default)]
pub struct Commits {
    /// When each request was last received.
    requests: BTreeMap<(NodeId, Key, Stamp), MonoTime>,
    /// True if a request was repeated since the last repair.
    is_overdue: bool,
    next_repair: MonoTime,
}

impl Commits {
    /// Records a request for a later step.
    pub fn handle_request(&mut self, from: NodeId, key: Key, after: Stamp, now: MonoTime) {
        if self.requests.len() < MAX_REQUESTS {
            self.is_overdue |= self.requests.insert((from, key, after), now).is_some();
        }
    }

    /// Appends the responses to the requests whose version is committed, and then confirms the new
    /// proposals. Returns true if it wrote records.
    ///
    /// The caller must hold the lease in `term` and must have caught up. It must have issued the
    /// store's earlier disk writes, because the responses count this node's own copy.
    pub fn step(
        &mut self,
        term: Term,
        cluster: &mut ClusterState,
        responses: &mut Vec<(NodeId, Message)>,
        now: Now,
    ) -> bool {
        let (me, store, voter_set) = (cluster.me(), &cluster.store, cluster.lease.voter_set());
        let (mut inherited, mut lagging) = (BTreeSet::new(), BTreeSet::new());
        self.requests.retain(|(node, key, after), received_at| {
            let is_open = now.mono.since(*received_at) < REQUEST_LIFETIME;
            let Some(record) = store
                .record(key)
                .filter(|r| r.is_confirmed() && r.stamp > *after)
            else {
                return is_open;
            };
            // As in Raft, a majority proves nothing for a version from an earlier term: a version
            // from a term in between could still replace it. It is confirmed again first.
            if record.stamp.term != term {
                inherited.insert(key.clone());
                return is_open;
            }
            let has_record = |voter: &&NodeId| store.peer_has_writes(**voter, me, record.seq);
            if !cluster.is_on_majority(me, record.seq) {
                lagging.extend(
                    voter_set
                        .voters
                        .iter()
                        .filter(|voter| !has_record(voter))
                        .copied(),
                );
                return is_open;
            }
            let (lineage, is_deleted) = (record.lineage.clone(), record.value.is_none());
            let version = CommittedVersion {
                key: key.clone(),
                stamp: record.stamp,
                lineage,
                is_deleted,
            };
            responses.push((*node, Message::Committed(version)));
            false
        });
        if std::mem::take(&mut self.is_overdue) && self.next_repair <= now.mono {
            self.next_repair = now.mono + REPAIR_INTERVAL;
            for voter in lagging {
                cluster.store.start_anti_entropy(voter);
            }
        }
        cluster.store.confirm(inherited, term, now)
    }
}
