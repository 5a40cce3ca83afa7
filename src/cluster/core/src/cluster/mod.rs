//! This node's knowledge of the cluster: the records, the members, the lease and the log.
//!
//! Almost every component reads this state. A function that only reads takes `&ClusterState`. A
//! function that writes takes the parts that it needs, or documents which parts it writes.
//!
//! # Terms
//!
//! - A *record* is one replicated key and value. A `seq` is a record's sequence number among the
//!   writes of its author.
//! - The *lease* makes one node the leader for a few seconds. The *voters* grant it, and a *quorum*
//!   is a majority of them.
//! - A node's *admission* is the record that makes it a member, and has its role. A *worker* is a
//!   node that may only run tasks. All other nodes are *full nodes*.
//! - A node's *block* is the part of a network's subnet that the leader has given to that node.
//!
//! # Invariants
//!
//! - A removal is final: a node that was removed never counts as a member again.
//! - A worker counts neither towards a quorum nor as the leader, even while an outdated voter set
//!   or record still names it.
//! - This node considers itself the leader only while it holds the lease.

mod discarded;
pub mod keys;
mod members;
mod records;
pub mod references;
mod seed;
mod specs;

pub use discarded::DiscardedChanges;
pub use members::Members;
pub use records::{Changes, StoreExt};
pub use specs::SpecCache;

use crate::consensus;
use keys::ClusterKeys;
use peer_command_log::Log;
use peer_lease::Lease;
use peer_membership::HeartbeatPeers;
use peer_model::command_log::LogMessage;
use peer_model::ids::{ClusterId, NodeId, ObjectId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::networks::{NetworkSpec, is_node_local, route_conflicts};
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::{Key, Record, Term, Value};
use peer_model::secrets::ObjectKind;
use peer_model::time::MonoTime;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::LeaseMessage;
use peer_network::allocator::{AllocatorInput, NodeInput};
use peer_network::table::Ingress;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The state that this node shares with the other members.
pub struct ClusterState {
    /// The cluster's id.
    pub id: ClusterId,
    /// The role with which this node joined.
    pub initial_role: Role,
    /// The replicated records.
    pub store: Store,
    /// The parsed specs of the revisions in `store`.
    pub specs: SpecCache,
    /// The cluster keys that this node has.
    pub keys: ClusterKeys,
    /// The members and their liveness.
    pub members: Members,
    /// This node's part in the election of a leader.
    pub lease: Lease,
    /// The command log, from which the ordered records in `store` come.
    pub log: Log,
    /// The changes that this node dropped when it rejoined a recovered cluster.
    pub discarded: DiscardedChanges,
    /// The member that an operator has named as a full node. See [`seed`].
    pub vouched_node: Option<NodeId>,
}

impl ClusterState {
    /// Returns this node's id.
    pub fn me(&self) -> NodeId {
        self.members.me()
    }

    /// Returns true if the node has a record and has not been removed.
    pub fn is_member(&self, node: NodeId) -> bool {
        let keys = [
            Key::Admission(node),
            Key::NodeDescription(node),
            Key::NodeSpec(node),
        ];
        let has_record = keys.iter().any(|key| self.store.get(key).is_some());
        has_record && !self.members.is_removed(node)
    }

    /// Returns a node's role. Another node whose admission has not arrived counts as a full node,
    /// because the transport gives no link to an unlisted worker.
    pub fn role(&self, node: NodeId) -> Role {
        match self.store.admission(node) {
            Some(admission) => admission.role,
            None if node == self.me() => self.initial_role,
            // The node was admitted in a history that a forced recovery has discarded.
            None if self.members.detector.is_worker(node) => Role::Worker,
            None => Role::Full,
        }
    }

    /// Returns true if the node has the worker role.
    pub fn is_worker(&self, node: NodeId) -> bool {
        self.role(node) == Role::Worker
    }

    /// Returns the measurement with which a node's disk pressure started, if it is in effect.
    pub fn disk_pressure(&self, node: NodeId) -> Option<DiskSpace> {
        match self.store.get(&Key::DiskPressure(node))? {
            Value::DiskPressure(space) => Some(*space),
            _ => None,
        }
    }

    /// Returns true if at least one member is a worker.
    pub fn has_workers(&self) -> bool {
        self.members.detector.worker_count() > 0
    }

    /// Returns the full nodes that have not been removed, including this node if it is one.
    pub fn full_nodes(&self) -> BTreeSet<NodeId> {
        let admitted = self.store.admissions().map(|admission| admission.node);
        let nodes = admitted.chain(self.members.ids());
        nodes
            .filter(|node| !self.members.is_removed(*node) && !self.is_worker(*node))
            .collect()
    }

    /// Passes a node's role to the failure detector, the lease and the store. Returns true if the
    /// role has changed.
    pub fn update_role(&mut self, node: NodeId, now: MonoTime) -> bool {
        if self.members.is_removed(node) {
            return false;
        }

        members::update_eligibility(node, &self.store, &mut self.lease);

        let is_worker = self.is_worker(node);
        let has_changed = self.members.set_worker(node, is_worker);
        if !has_changed {
            return false;
        }

        self.lease.set_worker(node, is_worker, now);
        if node == self.me() {
            self.store.set_relaying(!is_worker);
        }
        true
    }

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

    /// Passes the lease's state to the log, and the log's state to the lease.
    pub fn synchronize_consensus(&mut self, now: MonoTime) {
        let leader = self.leader(now).map(|(node, _)| node);
        consensus::synchronize(&mut self.lease, &mut self.log, leader, now);
    }

    /// Passes a message to the lease. Its vote depends on the log.
    pub fn handle_lease_message(&mut self, from: NodeId, message: LeaseMessage, now: MonoTime) {
        self.synchronize_consensus(now);
        self.lease.handle(from, message, now);
    }

    /// Passes a message to the log. Whether it stores an entry depends on the lease's promise.
    pub fn handle_log_message(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        self.synchronize_consensus(now);
        if from != self.me() && self.is_worker(from) && !self.is_vouched(from) {
            self.log.handle_from_worker(from, message, now);
        } else {
            self.log.handle(from, message, now);
        }
    }

    /// Returns true if a majority of the voters is known to have `author`'s writes up to `seq`.
    pub fn is_on_majority(&self, author: NodeId, seq: u64) -> bool {
        self.is_quorum(|voter| self.store.peer_has_writes(voter, author, seq))
    }

    /// Returns a node's addresses on the ingress network, or `None` if it cannot use that network.
    pub fn ingress_of(&self, node: NodeId) -> Option<Ingress> {
        let id = ObjectId::ingress(self.id);
        let description = self.store.description(node)?;
        let network = description.network.available()?;
        let subnet = self.store.subnet(id)?.prefix;
        let block = (*self.store.node_blocks(node)?.blocks.get(&id)?)?;

        // The block may still belong to an earlier subnet.
        if !subnet.contains(&block) {
            return None;
        }

        // The machine already uses these addresses for something else.
        let machine = NodeInput {
            hostname: description.hostname.as_str(),
            address: description.addr.ip(),
            network: Some(network),
            attachments: None,
        };
        if machine.routes().any(|route| route_conflicts(route, subnet)) {
            return None;
        }

        Some(Ingress::new(subnet, block))
    }

    /// Returns the records that the address allocator reads.
    pub fn allocator_input(&self) -> AllocatorInput<'_> {
        let store = &self.store;

        let mut blocks = BTreeMap::new();
        let mut virtual_ips = BTreeMap::new();
        for value in store.address_values() {
            match value {
                Value::NodeBlocks(record) => {
                    blocks.insert(record.node, record);
                }
                Value::VirtualIps(record) => {
                    virtual_ips.insert(record.service, record);
                }
                _ => {}
            }
        }

        let ingress_subnet = store
            .custom_ingress()
            .and_then(|ingress| NetworkSpec::parse(&ingress.spec_json).ok()?.subnet);
        let networks = store
            .objects(ObjectKind::Network)
            .filter(|network| !is_node_local(&network.spec_json))
            .collect();
        let subnets = store
            .subnets()
            .map(|subnet| (subnet.network, subnet))
            .collect();
        let nodes = store
            .nodes()
            .into_iter()
            .filter_map(|node| Some((node, self.allocator_node(node)?)))
            .collect();

        AllocatorInput {
            ingress: ObjectId::ingress(self.id),
            ingress_subnet,
            settings: store.network_settings(),
            networks,
            subnets,
            nodes,
            blocks,
            virtual_ips,
        }
    }

    /// Returns the allocator's view of a node, or `None` if it was removed or has no description.
    fn allocator_node(&self, node: NodeId) -> Option<NodeInput<'_>> {
        if self.members.is_removed(node) {
            return None;
        }

        let description = self.store.description(node)?;
        Some(NodeInput {
            hostname: description.hostname.as_str(),
            address: description.addr.ip(),
            network: description.network.available(),
            attachments: self.store.attachments(node),
        })
    }

    /// Passes the voter set record to the lease.
    pub fn learn_voter_set(&mut self, now: MonoTime) {
        if let Some(Value::VoterSet(voter_set)) = self.store.get(&Key::VoterSet) {
            self.lease.learn_voter_set(voter_set.clone(), now);
        }
    }

    /// Removes another node from the members, the store's peers and the voters. Returns false if it
    /// was already removed.
    pub fn remove_node(&mut self, node: NodeId, now: MonoTime) -> bool {
        let is_newly_removed = self.members.remove(node);
        if !is_newly_removed {
            return false;
        }

        self.store.forget_peer(node);
        self.lease.forget_voter(node, now);
        true
    }

    /// Returns true if `bytes` is a record that removes this node, and its sender is a member.
    ///
    /// `from` must be a full node. Trusting it adds no risk, because it could write that record.
    pub fn is_own_removal_record(&self, from: NodeId, bytes: &[u8]) -> bool {
        let me = self.me();
        let Ok(record) = codec::decode::<Record>(bytes, MAX_MESSAGE_BYTES) else {
            return false;
        };

        let removes_me =
            matches!(&record.value, Some(Value::NodeSpec(spec)) if spec.id == me && spec.removed);
        removes_me && record.key == Key::NodeSpec(me) && !self.members.is_removed(from)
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
