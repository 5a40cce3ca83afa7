//! Forwarding of each component's outputs to the components that depend on them.
//!
//! The components are sans-IO state machines, each of which queues its outputs: the failure
//! detector, the lease (the election of the leader), the command log, the executor (this node's
//! containers) and the store (the replicated records).
//!
//! [`log`] handles the outputs of the command log, and [`records`] the changes of records.

mod log;
mod records;

use crate::Core;
use crate::machinery::controller::Notification;
use crate::machinery::routing::hostnames_on_networks;
use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::io::{Effect, Notice};
use crate::state::work::Change;
use crate::wiring::replication;
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::nodes::Liveness;
use peer_model::record::Key;
use peer_model::time::Now;
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;

impl Core {
    /// Handles an output of the failure detector.
    pub(crate) fn on_membership(&mut self, output: peer_membership::Output) {
        use peer_membership::Output;

        let members = &mut self.cluster.members;
        let outbox = &mut self.outbox;
        match output {
            Output::Send {
                to,
                addr,
                message,
                datagram,
            } => {
                let bytes = codec::encode(&message);
                let send = Effect::Send {
                    to,
                    addr,
                    datagram,
                    bytes,
                };
                members.send_gossip(send, outbox);
            }
            Output::Changed { node, from, to } => self.on_liveness(node, from, to),
            Output::NewGeneration(generation) => {
                members.persist_generation(generation, Vec::new(), outbox)
            }
            Output::AddrChanged { node, .. } | Output::ReachabilityChanged(node) => {
                self.routes.node_changed(node, &self.cluster.store);
                self.certificates.members_changed();
            }
        }
    }

    /// Handles a change of a member's liveness. `from` is `None` for a new member.
    fn on_liveness(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness) {
        let ClusterState { store, members, .. } = &mut self.cluster;
        members.liveness_changed(node, from, to);
        self.changes.liveness_changed(node);
        self.routes.node_changed(node, store);
        self.leader.notify(Notification::LivenessChanged);
        self.certificates.members_changed();
        self.outbox.announce_change(Change::Liveness);

        // Gossip may first report a new or returning member as suspect, so that counts as up too.
        let was_up = matches!(from, Some(Liveness::Alive | Liveness::Suspect));
        let is_up = matches!(to, Liveness::Alive | Liveness::Suspect);
        if is_up && !was_up {
            self.outbox.notice(Notice::NodeUp(node));
            replication::AntiEntropy::node_up(node, store, members);
        } else if to == Liveness::Down {
            self.deregistrations.node_gone(node);
            self.outbox.notice(Notice::NodeDown(node));
        }
    }

    /// Handles an output of the leader election.
    pub(crate) fn on_lease(&mut self, output: peer_lease::Output, now: Now) {
        use peer_lease::Output;

        let ClusterState {
            store,
            members,
            lease,
            ..
        } = &mut self.cluster;
        match output {
            Output::Persist(durable) => self
                .outbox
                .persist_lease(vec![disk::put(disk::LEASE, &durable)]),
            Output::Send { to, message } => {
                members.send_lease(to, message, &mut self.outbox, now.mono)
            }
            Output::Acquired(term) => {
                self.changes.lease_changed();
                self.leader
                    .start(term, store, members, &mut self.rng, &mut self.outbox, now);
            }
            Output::Lost(term) => {
                self.changes.lease_changed();
                self.leader.stop(term, lease, &mut self.outbox);
            }
            Output::VoterSetCommitted(voter_set) => self.on_voter_set_committed(voter_set),
        }
    }

    /// Adopts a voter set that the lease has committed. The leader records it in the command log in
    /// its next step.
    fn on_voter_set_committed(&mut self, voter_set: VoterSet) {
        let ClusterState { store, lease, .. } = &mut self.cluster;
        self.changes.lease_changed();
        self.outbox.notice(Notice::VoterSetChanged {
            voters: voter_set.voters.iter().copied().collect(),
        });
        store.set_voters(voter_set.voters);
        self.leader.reset_baseline(store, lease);

        // The voter set may change again only once a majority has the leader's current records, so
        // synchronize at once with the voters that lack some.
        for voter in self.leader.lagging_voters(&self.cluster) {
            self.cluster.store.start_anti_entropy(voter);
        }
    }

    /// Handles an output of the executor, which runs this node's containers.
    pub(crate) fn on_executor(&mut self, output: peer_executor::Output, now: Now) {
        use peer_executor::Output;

        match output {
            Output::Engine { op, mut operation } => {
                if let EngineOp::Create(plan) = &mut operation {
                    plan.hidden_hostnames = hostnames_on_networks(plan, &self.cluster);
                }
                self.outbox.push(Effect::Engine { op, operation });
            }
            Output::Status(status) => self.local.queue_status(status),
            Output::AddressChanged(task) => {
                let has_address = self.local.executor.address(task).is_some();
                self.routes
                    .address_changed(task, has_address, &self.cluster.store);
            }
            Output::AwaitRoutes(task) => self.routes.await_routes(task),
            Output::Deregister(task) => self.deregister(task, now),
            Output::AwaitDrained {
                task,
                deregistered_everywhere,
            } => {
                self.outbox.push_now(Effect::AwaitMeshDrained {
                    task,
                    deregistered_everywhere,
                });
            }
            Output::EngineState { state, info } => {
                self.description.set_engine_state(
                    state,
                    info,
                    &mut self.cluster.store,
                    &mut self.outbox,
                    now,
                );
            }
        }
    }

    /// Starts to remove a local task from the routes of all nodes, because it is about to stop.
    fn deregister(&mut self, task: TaskId, now: Now) {
        // The routes must learn of all changed records before they are published below.
        self.drain_store(now);

        let ClusterState { store, members, .. } = &self.cluster;

        // Without a record, other nodes have nothing to confirm, so the task goes straight to
        // finishing its open connections.
        let Some(record) = store.record(&Key::Task(task)) else {
            self.local
                .executor
                .handle_deregistered(task, limits::DRAIN_GRACE, now);
            return;
        };

        // Publish the table without the task now, so that its version covers the change.
        self.routes
            .publish(&self.cluster, &self.local.executor, &mut self.outbox);
        self.deregistrations
            .start(task, record, self.routes.version(), members, now);
    }

    /// Handles an output of the store.
    pub(crate) fn on_store(&mut self, output: peer_store::Output, now: Now) {
        use peer_store::Output;

        match output {
            Output::Persist(writes) => {
                self.outbox.persist(writes);
            }
            Output::Send { to, message } => {
                self.cluster.members.send(to, &message, &mut self.outbox)
            }
            Output::Push(records) => self.pusher.push(records, &self.cluster, &mut self.outbox),
            Output::Changed(key) => self.on_record_changed(key, now),
            Output::DiskRollback {
                local_number,
                peer_number,
            } => {
                self.outbox.warn(format!(
                    "this node's disk was restored to an earlier state: it has {local_number} of \
                     the {peer_number} writes of an earlier run; the node will not vote until it \
                     has recovered its promises from the other voters"
                ));
                self.cluster.lease.on_disk_restored(now.mono);
            }
            Output::Rejected { author, reason } => {
                self.outbox.warn(format!(
                    "rejected a record written by node {author}: {reason}"
                ));
            }
        }
    }
}
