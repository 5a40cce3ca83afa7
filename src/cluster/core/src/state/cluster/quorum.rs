//! The quorum and the leader as this node sees them, and the inputs of the lease and the log.
//!
//! A `seq` is a record's sequence number among the writes of its author.
//!
//! # Invariants
//!
//! - A worker counts neither towards a quorum nor as the leader, even while an outdated voter set
//!   or record still names it.
//! - This node considers itself the leader only while it holds the lease.

use super::ClusterState;
use crate::state::consensus;
use peer_membership::HeartbeatPeers;
use peer_model::command_log::LogMessage;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::MonoTime;
use peer_model::wire::message::LeaseMessage;

impl ClusterState {
    /// Returns true if a majority of the voters satisfies `condition`. A voter that was demoted
    /// does not count.
    pub fn is_quorum(&self, condition: impl Fn(NodeId) -> bool) -> bool {
        let voter_set = self.lease.voter_set();
        let full_voters = voter_set
            .voters
            .iter()
            .filter(|voter| !self.members.detector.is_worker(**voter));
        voter_set.is_majority(full_voters.filter(|voter| condition(**voter)))
    }

    /// Returns true if a majority of the voters is alive or suspect.
    pub fn has_quorum(&self) -> bool {
        self.is_quorum(|voter| self.members.is_reachable(voter))
    }

    /// Returns the leader as far as this node knows. The leader is the node to which this node has
    /// granted the lease, or else the leader that wrote the voter set record.
    pub fn leader(&self, now: MonoTime) -> Option<(NodeId, Term)> {
        let (node, term) = self.lease.leader(now).or_else(|| self.recorded_leader())?;
        if self.members.detector.is_worker(node) {
            return None;
        }

        if node == self.me() {
            return self.lease.held_term(now).map(|term| (node, term));
        }

        // A leader cannot keep its lease if it is down or there is no quorum to renew it.
        if !self.members.is_reachable(node) || !self.has_quorum() {
            return None;
        }

        Some((node, term))
    }

    /// Returns the leader that wrote the voter set record. Every new leader rewrites that record,
    /// so a node that is not a voter learns the leader from it.
    fn recorded_leader(&self) -> Option<(NodeId, Term)> {
        let term = self.store.record(&Key::VoterSet)?.stamp.term;
        (term != Term::ZERO).then_some((term.node, term))
    }

    /// Returns true if `node` has stored this node's writes up to `seq`.
    pub fn is_stored_on(&self, node: NodeId, seq: u64) -> bool {
        self.store.peer_has_writes(node, self.me(), seq)
    }

    /// Returns true if a majority of the voters is known to have `author`'s writes up to `seq`.
    pub fn is_on_majority(&self, author: NodeId, seq: u64) -> bool {
        self.is_quorum(|voter| self.store.peer_has_writes(voter, author, seq))
    }

    /// Passes the lease's state to the log, and the log's state to the lease.
    pub fn synchronize_consensus(&mut self, now: MonoTime) {
        let leader = self.leader(now).map(|(node, _)| node);
        consensus::synchronize(&mut self.lease, &mut self.log, leader, now);
    }

    /// Passes a message to the lease. The lease first gets the log's state, because it must not
    /// vote for a candidate whose log is behind.
    pub fn handle_lease_message(&mut self, from: NodeId, message: LeaseMessage, now: MonoTime) {
        self.synchronize_consensus(now);
        self.lease.handle(from, message, now);
    }

    /// Passes a message to the log. The log first gets the lease's state, because it must refuse
    /// entries from an older term than this node has voted for.
    pub fn handle_log_message(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        self.synchronize_consensus(now);
        // A worker's messages are not trusted. The exception is a *vouched* node: on a worker that
        // reaches no full node, an operator can declare that a member is one.
        if from != self.me() && self.is_worker(from) && !self.is_vouched(from) {
            self.log.handle_from_worker(from, message, now);
        } else {
            self.log.handle(from, message, now);
        }
    }

    /// Passes the voter set record to the lease.
    pub fn learn_voter_set(&mut self, now: MonoTime) {
        if let Some(Value::VoterSet(voter_set)) = self.store.get(&Key::VoterSet) {
            self.lease.learn_voter_set(voter_set.clone(), now);
        }
    }

    /// Updates the set of members whose lease messages serve as heartbeats, so that they need not
    /// be probed.
    pub fn update_heartbeat_peers(&mut self, now: MonoTime) {
        self.members
            .detector
            .set_heartbeat_peers(self.heartbeat_peers(now), now);
    }

    /// Returns the members that this node exchanges lease renewals with: all other voters if this
    /// node is the leader, or the leader if this node is another voter.
    fn heartbeat_peers(&self, now: MonoTime) -> HeartbeatPeers {
        let voters = &self.lease.voter_set().voters;
        let Some((leader, _)) = self.leader(now) else {
            return HeartbeatPeers::default();
        };
        if !voters.contains(&self.me()) || !voters.contains(&leader) {
            return HeartbeatPeers::default();
        }

        let nodes = if leader == self.me() {
            voters
                .iter()
                .copied()
                .filter(|voter| *voter != self.me())
                .collect()
        } else {
            vec![leader]
        };

        let covers_all_members = self.members.reachable().all(|node| voters.contains(&node));
        HeartbeatPeers {
            nodes,
            interval: self.lease.renew_interval(),
            covers_all_members,
        }
    }
}
