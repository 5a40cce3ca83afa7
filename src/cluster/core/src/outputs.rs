//! Forwarding of each component's outputs to the components that depend on them.
//!
//! The components are sans-IO state machines, each of which queues its outputs: the failure
//! detector, the lease (the election of the leader), the command log, the executor (this node's
//! containers) and the store (the replicated records).
//! The [crate's documentation](crate#terms) defines the terms, and
//! R7 is a lease rule in `docs/internals/consensus.md`.
//!
//! Invariant: every changed record passes through [`Core::on_record_changed`], and so does every
//! stored record at startup. The components keep their caches current from these calls alone.

use crate::cluster::{ClusterState, StoreExt};
use crate::controller::Notification;
use crate::io::{Effect, Notice, RequestId};
use crate::outbox::Writes;
use crate::requests::queue;
use crate::routing::hostnames_on_networks;
use crate::work::Change;
use crate::{Core, disk, entries, replication};
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::nodes::Liveness;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;
use peer_model::wire::message::Message;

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

    /// Adopts a committed voter set. The leader records it in the log in its next step.
    fn on_voter_set_committed(&mut self, voter_set: VoterSet) {
        let ClusterState { store, lease, .. } = &mut self.cluster;
        self.changes.lease_changed();
        self.outbox.notice(Notice::VoterSetChanged {
            voters: voter_set.voters.iter().copied().collect(),
        });
        store.set_voters(voter_set.voters);
        self.leader.reset_baseline(store, lease);

        // The next change of the voter set waits for these voters.
        for voter in self.leader.lagging_voters(&self.cluster) {
            self.cluster.store.start_anti_entropy(voter);
        }
    }

    /// Handles the outputs of the command log, and pushes the entries that this node has applied.
    /// Returns true if there were any.
    ///
    /// The other components see the changed records only afterwards, so a node that an entry
    /// removes still receives that entry.
    pub(crate) fn drain_log(&mut self, now: Now) -> bool {
        let mut progressed = false;
        let mut first_applied = None;
        while let Some(output) = self.cluster.log.poll_output() {
            if let peer_command_log::Output::Apply { entry, .. } = &output {
                first_applied.get_or_insert(entry.position.index);
            }
            self.on_log(output, now);
            progressed = true;
        }

        if let Some(first) = first_applied {
            self.pusher
                .push_entries(first - 1, &self.cluster, &mut self.outbox);
        }
        progressed
    }

    /// Handles an output of the command log.
    fn on_log(&mut self, output: peer_command_log::Output, now: Now) {
        use peer_command_log::Output;

        let Self {
            cluster,
            outbox,
            requests,
            ..
        } = self;
        match output {
            Output::Persist(writes) => {
                outbox.persist(writes);
            }
            Output::Send { to, message } => cluster.members.send_log(to, message, outbox),
            Output::SendNow { to, message } if to == cluster.me() => {
                cluster.handle_log_message(to, message, now.mono)
            }
            Output::SendNow { to, message } => {
                let bytes = codec::encode(&Message::Log(message));
                cluster.members.send_bytes_now(to, bytes, outbox);
            }
            Output::Apply { entry, mut writes } => {
                writes.extend(cluster.store.apply_ordered(entries::decode_changes(&entry)));
                self.persist_applied(writes);
            }
            Output::SnapshotNeeded => {
                let pages = entries::encode_snapshot(&cluster.store);
                cluster.log.provide_snapshot(pages, now.mono);
            }
            Output::Install { pages, writes, .. } => self.install_snapshot(pages, writes, now),
            Output::BarrierPassed {
                token: queue::TOKEN,
            } => requests.queue.handle_barrier_passed(cluster, outbox, now),
            Output::BarrierPassed {
                token: crate::local::BARRIER_TOKEN,
            } => self.local.binding_check.handle_barrier_passed(),
            Output::BarrierPassed { token } => {
                requests.handle_barrier_passed(RequestId(token), cluster, outbox, now.mono)
            }
            Output::Finished { token, outcome } => {
                // The reply may be sealed under a key that has only just been applied.
                self.refresh_keyring();

                let Self {
                    cluster,
                    requests,
                    outbox,
                    ..
                } = self;
                if token == queue::TOKEN {
                    requests.queue.handle_outcome(outcome, cluster, outbox);
                } else {
                    requests.handle_outcome(RequestId(token), outcome, cluster, outbox, now.mono);
                }
            }
        }
    }

    /// Replaces the ordered records with the `pages` of a snapshot. `writes` are the log's own.
    fn install_snapshot(&mut self, pages: Vec<Vec<u8>>, mut writes: Writes, now: Now) {
        let mut records = Vec::new();
        for page in pages {
            records.extend(entries::decode_records(&page));
        }

        let ClusterState {
            store, discarded, ..
        } = &mut self.cluster;
        writes.extend(discarded.compare(store, &records, &mut self.outbox, now.wall));
        writes.extend(store.replace_ordered(records));
        self.persist_applied(writes);
    }

    /// Persists changed ordered records in one write with the log's applied position.
    fn persist_applied(&mut self, writes: Writes) {
        self.outbox.persist(writes);

        let log_hash = self.cluster.log.applied_hash();
        self.cluster.store.set_log_hash(log_hash);
        self.anti_entropy.record_activity(self.last_now.mono);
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

        // Without a record, other nodes have nothing to confirm, so draining starts immediately.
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

    /// Updates the keyring from the records, and retries the tasks that wait for a key.
    pub(crate) fn refresh_keys(&mut self) {
        self.refresh_keyring();
        self.local.set_keyring(self.cluster.keys.keyring().clone());
        self.outbox.announce_change(Change::Keyring);
    }

    fn refresh_keyring(&mut self) {
        let role = self.cluster.role(self.cluster.me());
        self.cluster.keys.refresh(&self.cluster.store, role);
    }

    /// Notifies all components that the record of `key` was written or deleted.
    pub(crate) fn on_record_changed(&mut self, key: Key, now: Now) {
        // The migration needs the spec of a new revision, and the components need its result.
        if let Key::Revision(service, revision) = key {
            let ClusterState { store, specs, .. } = &mut self.cluster;
            specs.revision_changed(service, revision, store, &mut self.outbox);
        }
        if let Some(service) = crate::services::migration::refresh(&key, &mut self.cluster) {
            self.notify_components(Key::Service(service), now);
        }

        self.notify_components(key, now);
    }

    fn notify_components(&mut self, key: Key, now: Now) {
        if self.cluster.keys.depends_on(&key) {
            self.refresh_keys();
        }
        self.certificates.record_changed(&key, &self.cluster);

        let ClusterState { store, lease, .. } = &mut self.cluster;
        self.changes.record_changed(&key);
        self.status_ages.record_changed(&key, store, now.mono);
        self.leader.record_changed(&key);
        self.local.record_changed(&key, store);
        self.routes.record_changed(&key, store);
        self.roster.record_changed(&key);
        self.outbox.announce_change(Change::Record(&key));

        // A decision from a higher term makes this node step down (R7).
        if let Some(record) = store.record(&key)
            && record.stamp.term != Term::ZERO
        {
            lease.observe_term(record.stamp.term, now.mono);
        }

        self.act_on_record(key, now);
    }

    /// Carries out the immediate consequences of a changed record. Most kinds have none.
    fn act_on_record(&mut self, key: Key, now: Now) {
        let ClusterState {
            store,
            members,
            lease,
            ..
        } = &mut self.cluster;
        match key {
            // This node is the only writer of its description. Overwrite a stale or forged version.
            Key::NodeDescription(node) if node == members.me() => {
                self.description.write(store, now)
            }
            // After the disk was restored, a record of an earlier generation may arrive.
            Key::Attachments(node) if node == members.me() => {
                self.description.write_attachments(store, now)
            }
            Key::NodeSpec(node) if store.node_spec(node).removed => self.remove_node(node, now),
            // The removal records of the listed nodes may have been collected.
            Key::RemovedNodes(_) => {
                if let Some(Value::RemovedNodes(nodes)) = store.get(&key).cloned() {
                    for node in nodes {
                        self.remove_node(node, now);
                    }
                }
            }
            Key::Admission(node) => self.update_role(node, now),
            Key::VoterSet => self.cluster.learn_voter_set(now.mono),
            // The cluster has started to use a feature, which this agent may be too old for.
            Key::MinProtocol(version) => {
                if let Err(error) = self.description.get().protocol.check_minimum(version) {
                    self.outbox.warn(format!("stopping the agent: {error}"));
                    self.shutdown.stop(members, lease, now.mono);
                }
            }
            _ => {}
        }
    }

    /// Passes a node's role to all components, if it has changed.
    pub(crate) fn update_role(&mut self, node: NodeId, now: Now) {
        let has_changed = self.cluster.update_role(node, now.mono);
        if has_changed {
            self.changes.record_changed(&Key::NodeSpec(node));
            self.leader.record_changed(&Key::NodeSpec(node));
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Removes a node from all components. Does nothing if the node is already removed.
    fn remove_node(&mut self, node: NodeId, now: Now) {
        if node == self.cluster.me() {
            self.end_membership(now);
            return;
        }

        let is_newly_removed = self.cluster.remove_node(node, now.mono);
        if is_newly_removed {
            self.deregistrations.node_gone(node);
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Ends the membership although this node has not applied its removal. A separate disk key keeps
    /// that state across a restart.
    pub(crate) fn end_membership_without_entry(&mut self, now: Now) {
        self.outbox
            .persist(vec![disk::put(disk::MEMBERSHIP_ENDED, &true)]);
        self.end_membership(now);
    }

    /// Stops all local containers and then the agent, after this node was removed. The cluster no
    /// longer routes to or manages these containers.
    pub(crate) fn end_membership(&mut self, now: Now) {
        let is_newly_removed = self.cluster.members.remove(self.cluster.me());
        if is_newly_removed {
            self.outbox.notice(Notice::Removed);
            self.cluster.lease.release(now.mono);
            self.local.remove_all(&self.cluster.store, now);
            self.shutdown.await_removal(now.mono);
        }
    }
}
