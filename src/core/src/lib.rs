//! The sans-IO core of an agent. It combines membership, the store, the lease, the orchestrator and
//! the worker.
//!
//! An event and the current time go in, and effects come out in order. The core never blocks, and
//! it reads no clock, file or random device.
//!
//! Each component owns its state and receives whatever else it needs as parameters. [`Core`] only
//! connects them: it passes an event to the responsible component, and then forwards outputs
//! between the components until none remain.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`io`] | Events, effects and requests: the interface to the driver |
//! | `boot`, `disk` | Startup from the persisted state |
//! | `outbox` | The effect queue, which enforces *persist before send* |
//! | `cluster` | The records, the members, the lease and the cluster keys |
//! | `worker_filter` | What is accepted from a node with the worker role |
//! | `replication` | When and where records are sent |
//! | `requests` | Validation of operator requests, the wait for a quorum, and the audit log |
//! | `backup` | The contents of a backup, and the records that restore it |
//! | `leader` | Catching up, committing writes, planning, allocating addresses and granting run permits |
//! | `planning` | The orchestrator's input, and provisional replicas while there is no leader |
//! | `local` | This node's tasks, run permits and description |
//! | `routing` | The route and network tables, and deregistration of tasks before they stop |
//! | `canary` | The traffic counts of canary releases, and their analysis on the leader |
//! | `autolock` | The unlock key |
//! | `housekeeping`, `shutdown` | Periodic cleanup, and the agent's exit |
//! | [`Query`], [`view`], [`cluster_events`] | Read-only access for the API |
//! | [`inspect`], [`trace`] | Read-only access for invariant checkers |

mod autolock;
mod backup;
mod boot;
mod canary;
mod cluster;
pub mod cluster_events;
mod disk;
mod housekeeping;
pub mod inspect;
pub mod io;
mod leader;
mod local;
mod multiset;
mod outbox;
mod planning;
mod query;
mod replication;
mod request_error;
mod requests;
mod routing;
mod shutdown;
#[cfg(test)]
mod tests;
pub mod trace;
mod worker_filter;

pub use autolock::Autolock;
pub use backup::{InvalidBackup, restored_values};
pub use boot::BootError;
pub use peer_membership::select_neighbors;
pub use query::{Query, view};
pub use requests::admission::ValidToken;

use cluster::{ClusterState, StoreExt};
use cluster_events::{ChangeTracker, ClusterEvent};
use io::{Effect, Event, MeshEvent, NetworkEvent, Notice, Request, RequestId};
use local::PermitGrant;
use peer_membership::MembersPart;
use peer_model::audit::Actor;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::node::Liveness;
use peer_model::record::{Key, LogId, Term, Value};
use peer_model::time::{MonoTime, Now};
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_store::Delta;
use rand::rngs::ChaCha8Rng;
use requests::Action;

/// The state machine of one node. A driver feeds it [`Event`]s and carries out its [`Effect`]s.
pub struct Core {
    cluster: ClusterState,
    outbox: outbox::Outbox,
    /// Shared by all components.
    rng: ChaCha8Rng,
    pusher: replication::Pusher,
    anti_entropy: replication::AntiEntropy,
    resync: replication::Resync,
    pending_writes: requests::PendingWrites,
    audit: requests::audit::AuditOutcomes,
    leader: leader::Leader,
    provisional: planning::ProvisionalReplicas,
    local: local::LocalTasks,
    description: local::LocalDescription,
    disk_monitor: local::DiskMonitor,
    permits: local::PermitClient,
    routes: routing::Routes,
    traffic: canary::TrafficReporter,
    roster: cluster::RosterPublisher,
    deregistrations: routing::Deregistrations,
    housekeeping: housekeeping::Housekeeping,
    shutdown: shutdown::Shutdown,
    changes: ChangeTracker,
    /// True once this generation has received all records of another node.
    is_synchronized: bool,
    /// The time of the latest event. Queries use it as the current time.
    last_now: Now,
}

impl Core {
    /// Returns a read-only view of the cluster for the API.
    pub fn query(&self) -> Query<'_> {
        let Self {
            cluster,
            routes,
            outbox,
            changes,
            ..
        } = self;
        Query {
            cluster,
            routes,
            worker: &self.local.worker,
            disk_space: self.disk_monitor.latest(),
            outbox,
            changes,
            is_leading: self.is_leading(),
            now: self.last_now,
        }
    }

    /// Returns true if this node holds the lease and has caught up with a majority of the voters.
    fn is_leading(&self) -> bool {
        self.leader.is_ready() && self.cluster.lease.held_term(self.last_now.mono).is_some()
    }

    /// Returns a read-only view of the internal state for invariant checkers.
    pub fn inspect(&self) -> inspect::Inspector<'_> {
        inspect::Inspector { core: self }
    }

    /// Returns a counter that increases whenever a record, a node's liveness or the lease changes.
    /// Two things in the views can change without increasing the counter: lease grants to another
    /// node, and the number of nodes that have stored a write.
    pub fn change_count(&self) -> u64 {
        self.changes.count()
    }

    /// Starts recording events for [`Core::take_events`]. Call this directly after [`Core::boot`].
    pub fn enable_event_recording(&mut self, now: Now) {
        self.changes
            .enable_events(&self.cluster, self.last_now.mono, now);
    }

    /// Returns the events since the last call, oldest first. Returns nothing if recording is off.
    pub fn take_events(&mut self, now: Now) -> Vec<ClusterEvent> {
        self.changes
            .take_events(&self.cluster, self.last_now.mono, now)
    }

    /// Returns when the driver must next send [`Event::Wake`].
    pub fn deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.cluster.members.detector.deadline(),
            self.cluster.lease.deadline(),
            self.cluster.store.deadline(),
            self.outbox.deadline(),
            self.pusher.deadline(),
            Some(self.anti_entropy.deadline()),
            self.pending_writes.deadline(&self.outbox),
            self.leader.deadline(),
            self.provisional.deadline(),
            self.local.sync_deadline(),
            self.local.keys.deadline(),
            self.local.worker.deadline(),
            self.permits.deadline(),
            self.traffic.deadline(),
            self.deregistrations.deadline(),
            Some(self.housekeeping.deadline()),
            self.shutdown.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next effect. The driver must drain all effects after [`Core::boot`] and after
    /// each [`Core::handle`].
    pub fn poll_effect(&mut self) -> Option<Effect> {
        loop {
            match self.outbox.poll()? {
                // A failing disk delayed this operation until the worker abandoned it.
                Effect::Engine { op, .. } if !self.local.worker.is_awaiting(op) => {}
                effect => return Some(effect),
            }
        }
    }

    /// Processes one event and all timers that are due at `now`.
    pub fn handle(&mut self, event: Event, now: Now) {
        self.last_now = now;
        let change_count = self.changes.count();
        match event {
            Event::Message { from, bytes } => self.receive(from, &bytes, now),
            Event::LinkLost { node } => self
                .cluster
                .members
                .detector
                .hint_unreachable(node, now.mono),
            Event::AgentStopped { node } => self.leader.record_agent_missing(node, now.mono),
            Event::RemovalRecord { from, bytes } => self.receive_removal(from, &bytes, now),
            Event::Wake => {}
            Event::Persisted(id) => self.outbox.persisted(id),
            Event::PersistFailed { id, reason } => {
                self.outbox.warn(format!("disk write failed: {reason}"));
                self.outbox.persist_failed(id, reason, now.mono);
            }
            Event::Engine(event) => self.local.worker.handle_engine(event, now),
            Event::Mesh(MeshEvent::Applied { version }) => self.routes.mark_mesh_applied(version),
            Event::Mesh(MeshEvent::Drained { task }) => self.drain_networks(task, now),
            Event::Mesh(MeshEvent::Traffic(counts)) => {
                self.traffic.record(&counts, &self.cluster, now.mono)
            }
            Event::Mesh(MeshEvent::PortsBlocked(ports)) => {
                let ClusterState { store, specs, .. } = &mut self.cluster;
                self.description
                    .set_blocked_ports(ports, store, specs, &mut self.outbox, now);
            }
            Event::Mesh(MeshEvent::DirectPortsBlocked(ports)) => {
                self.routes
                    .set_blocked_direct_ports(ports, &self.cluster, &mut self.outbox);
            }
            Event::Network(event) => self.on_network(event, now),
            Event::Attachments(attachments) => {
                self.description
                    .set_attachments(attachments, &mut self.cluster.store, now)
            }
            Event::DiskSpace(space) => {
                self.disk_monitor
                    .record(space, &mut self.cluster, &mut self.outbox, now)
            }
            Event::AddressChanged(addr) => {
                self.cluster.members.set_address(addr, now.mono);
                self.description
                    .set_address(addr, &mut self.cluster.store, now);
                self.routes
                    .node_changed(self.cluster.me(), &self.cluster.store);
            }
            Event::SigningKeyChanged(key) => {
                self.description
                    .set_signing_key(key, &mut self.cluster.store, now)
            }
            Event::Request { id, request, actor } => self.handle_request(id, request, actor, now),
        }
        self.handle_timers(now);
        self.run_to_fixpoint(now);
        if self.changes.count() != change_count {
            self.anti_entropy.record_activity(now.mono);
            self.cluster.update_heartbeat_peers(now.mono);
        }
    }

    /// Forwards outputs between the components until none remain. Each pass has two phases.
    ///
    /// The first phase drains the queues, each before the components that consume its output:
    ///
    /// 1. The outbox releases this node's lease messages to itself once they are durable.
    /// 2. Membership reports liveness changes, and the lease receives them in one batch.
    /// 3. The lease starts or stops the leader, and may write the voter set.
    /// 4. The worker's statuses are collected and written in one batch.
    /// 5. The store issues the disk writes of all earlier steps, and reports the changed records.
    ///
    /// The second phase makes decisions. It starts only when every component has seen the current
    /// records:
    ///
    /// 6. Permit and commit requests come before the leader, which can then respond to its own
    ///    requests in this pass.
    /// 7. The leader commits writes, plans and grants permits. Without a leader, this node may start
    ///    provisional replicas.
    /// 8. Routes are published before any deregistration is confirmed. A confirmation waits for the
    ///    latest table version, so that version must already reflect the received records.
    /// 9. Replies come after the routes, because they report port conflicts.
    ///
    /// The order also determines the sequence of effects and random draws. Changing the order
    /// changes every simulator run, so recorded seeds no longer reproduce their failures.
    fn run_to_fixpoint(&mut self, now: Now) {
        self.drain_queues(now);
        loop {
            let decided = self.make_decisions(now);
            let drained = self.drain_queues(now);
            if !decided && !drained {
                break;
            }
        }
        self.cluster
            .members
            .ban_removed(&self.cluster.store, &mut self.outbox);
        self.roster.publish(&self.cluster, &mut self.outbox);
    }

    /// Runs steps 1 to 5 of [`Core::run_to_fixpoint`]. Returns true if any queue had an output.
    fn drain_queues(&mut self, now: Now) -> bool {
        let mut progressed = false;
        for message in self.outbox.release() {
            self.cluster
                .lease
                .handle(self.cluster.members.me(), message, now.mono);
            progressed = true;
        }
        while let Some(output) = self.cluster.members.detector.poll_output() {
            self.on_membership(output);
            progressed = true;
        }
        if self
            .cluster
            .members
            .update_lease(&mut self.cluster.lease, now.mono)
        {
            self.routes.mark_members_dirty();
        }
        while let Some(output) = self.cluster.lease.poll_output() {
            self.on_lease(output, now);
            progressed = true;
        }
        while let Some(output) = self.local.worker.poll_output() {
            self.on_worker(output, now);
            progressed = true;
        }
        self.local
            .write_statuses(&mut self.cluster.store, &mut self.outbox, now);
        progressed | self.drain_store(now)
    }

    fn drain_store(&mut self, now: Now) -> bool {
        let mut progressed = false;
        while let Some(output) = self.cluster.store.poll_output() {
            self.on_store(output, now);
            progressed = true;
        }
        self.local
            .assign_changed(&self.cluster.store, &self.cluster.specs, now);
        progressed
    }

    /// Runs steps 6 to 9 of [`Core::run_to_fixpoint`]. Returns true if any of them made progress.
    fn make_decisions(&mut self, now: Now) -> bool {
        let mut progressed = false;
        if let Some((leader, request)) =
            self.permits
                .poll_request(&self.cluster, &mut self.local.worker, now)
        {
            self.deliver(leader, request, now);
            progressed = true;
        }
        for (leader, request) in self
            .pending_writes
            .poll_requests(&mut self.cluster, now.mono)
        {
            self.deliver(leader, request, now);
        }
        for (leader, message) in self.traffic.poll_messages(&self.cluster, now.mono) {
            self.deliver(leader, message, now);
        }
        let step = self
            .leader
            .step(&mut self.cluster, &mut self.rng, &mut self.outbox, now);
        progressed |= step.progressed;
        step.responses
            .into_iter()
            .for_each(|(node, response)| self.deliver(node, response, now));
        progressed |= self.provisional.step(
            &mut self.cluster,
            self.changes.count(),
            &mut self.rng,
            &mut self.outbox,
            now,
        );
        let is_current = || {
            self.is_synchronized
                || self.leader.is_ready()
                || self.cluster.members.others().next().is_none()
        };
        if self
            .local
            .sync_deadline()
            .is_some_and(|at| at <= now.mono || is_current())
        {
            self.local
                .end_sync_wait(&self.cluster.store, &self.cluster.specs, now);
        }
        let Self {
            cluster,
            outbox,
            routes,
            deregistrations,
            local,
            pending_writes,
            ..
        } = self;
        local.keys.send_requests(cluster, outbox, now.mono);
        progressed |= routes.publish(cluster, &local.worker, outbox);
        progressed |= deregistrations.finish_confirmed(routes, cluster, &mut local.worker, now);
        progressed |=
            deregistrations.confirm_applied(routes, &cluster.store, &cluster.members, outbox);
        pending_writes.reply_to_finished(cluster, routes, outbox, now.mono);
        progressed
    }

    fn handle_timers(&mut self, now: Now) {
        if self.housekeeping.deadline() <= now.mono {
            // Replaces a record from before a disk rollback, or makes a write that had to wait.
            self.disk_monitor.write(&mut self.cluster, now);
            for (leader, request) in self.audit.store_outcomes(&mut self.cluster, now) {
                self.deliver(leader, request, now);
            }
        }
        let Self {
            cluster,
            outbox,
            rng,
            anti_entropy,
            local,
            housekeeping,
            ..
        } = self;
        let due = |at: Option<MonoTime>| at.is_some_and(|at| at <= now.mono);
        let has_writes = !self.pending_writes.is_empty();
        if due(cluster.members.detector.deadline()) {
            cluster.members.detector.handle_deadline(now.mono);
        }
        if due(cluster.lease.deadline()) {
            cluster.lease.handle_deadline(now.mono);
        }
        if due(local.worker.deadline()) {
            local.worker.handle_deadline(now);
        }
        outbox.handle_deadline(now.mono);
        cluster.store.handle_deadline(now.mono);
        if anti_entropy.deadline() <= now.mono {
            let mut awaited: Vec<NodeId> = self.pending_writes.awaited_voters(cluster).collect();
            awaited.extend(self.leader.lagging_voters(cluster));
            let ClusterState { store, members, .. } = cluster;
            anti_entropy.start_round(
                &awaited,
                has_writes || self.resync.is_ahead(),
                store,
                members,
                rng,
                now.mono,
            );
        }
        if housekeeping.deadline() <= now.mono {
            housekeeping.run(cluster, rng, outbox, now);
            if self.leader.is_ready() {
                housekeeping.orphans.mark_in_sync(cluster, now.mono);
            }
            housekeeping
                .orphans
                .stop_expired(&mut local.worker, outbox, now);
            cluster.update_heartbeat_peers(now.mono);
        }
        self.pusher.relay(&cluster.members, outbox, now.mono);
        self.deregistrations.send_requests(
            &cluster.store,
            &cluster.members,
            &local.worker,
            outbox,
            now,
        );
        self.shutdown
            .check(has_writes, &cluster.members, local, outbox, now.mono);
    }

    fn handle_request(&mut self, id: RequestId, request: Request, actor: Option<Actor>, now: Now) {
        if matches!(request, Request::UseToken { .. } | Request::Admit(_)) && !self.is_leading() {
            return self.outbox.push_now(Effect::Reply {
                id,
                reply: Err(io::AdmissionError::NotLeader.into()),
            });
        }
        let description =
            actor.and_then(|actor| requests::Description::new(&request, actor, &self.cluster));
        let mut write = match requests::validate(request, &mut self.cluster, &self.outbox, now) {
            Ok(write) => write,
            Err(error) => {
                return self.outbox.push_now(Effect::Reply {
                    id,
                    reply: Err(error),
                });
            }
        };
        match write.action.take() {
            Some(Action::Recover(voters)) => self.cluster.lease.force_recover(voters, now.mono),
            Some(Action::Stop) => {
                self.shutdown
                    .stop(&mut self.cluster.members, &mut self.cluster.lease, now.mono)
            }
            None => {}
        }
        if let Some(description) = description {
            description.attach(&mut write, &mut self.cluster, now);
        }
        let audit_entry = write.audit_entry.as_ref().map(|entry| entry.id);
        let applied = write.apply(id, &mut self.cluster.store, now);
        audit_entry
            .into_iter()
            .for_each(|entry| self.audit.track(entry, &self.cluster.store));
        // The disk write that the reply must wait for is among the store's outputs.
        self.drain_store(now);
        let ClusterState {
            store,
            members,
            lease,
            ..
        } = &mut self.cluster;
        self.pending_writes.track(
            applied,
            store,
            members,
            lease.voter_set(),
            &self.outbox,
            now.mono,
        );
    }

    fn receive(&mut self, from: NodeId, bytes: &[u8], now: Now) {
        if self.cluster.members.is_removed(from) || from == self.cluster.me() {
            return;
        }
        match codec::decode::<Message>(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(message) => {
                self.cluster.members.detector.record_message(from, now.mono);
                if self.cluster.is_worker(from) {
                    self.dispatch_from_worker(from, message, now);
                } else {
                    self.dispatch(from, message, now);
                }
            }
            Err(_) if peer_model::wire::message::is_from_later_version(bytes) => {
                self.cluster.members.detector.record_message(from, now.mono);
            }
            Err(error) => self
                .outbox
                .warn(format!("dropped a message from node {from}: {error}")),
        }
    }

    fn dispatch_from_worker(&mut self, from: NodeId, message: Message, now: Now) {
        let verdict =
            worker_filter::admit(from, message, &self.cluster, &self.deregistrations, now);
        let reason = "a worker may write only its own description and the statuses of its own tasks, with a correct clock";
        self.cluster
            .store
            .report_refused(from, verdict.refused_records, reason, now.mono);
        if let Some(message) = verdict.message {
            self.dispatch(from, message, now);
        }
    }

    /// Ends the membership if `bytes` is this node's removal record.
    fn receive_removal(&mut self, from: NodeId, bytes: &[u8], now: Now) {
        // A correct worker sends the record too, but only a full node is trusted with it.
        if self.cluster.is_worker(from) {
            return;
        }
        if !self.cluster.accept_removal_record(from, bytes) {
            return self.outbox.warn(format!(
                "ignored an invalid removal record from node {from}"
            ));
        }
        if !self.cluster.members.is_removed(self.cluster.me()) {
            // The store accepts the records of a log only in order, so it cannot hold this one.
            self.outbox
                .persist(vec![disk::put(disk::MEMBERSHIP_ENDED, &true)]);
            self.end_membership(now);
        }
    }

    /// Sends a message, or handles it immediately if it is for this node.
    fn deliver(&mut self, to: NodeId, message: Message, now: Now) {
        if to == self.cluster.me() {
            self.dispatch(to, message, now);
        } else {
            self.cluster.members.send(to, &message, &mut self.outbox);
        }
    }

    fn dispatch(&mut self, from: NodeId, message: Message, now: Now) {
        let (is_worker, is_from_full_node) = (
            self.cluster.is_worker(self.cluster.me()),
            !self.cluster.is_worker(from),
        );
        let Self {
            cluster, outbox, ..
        } = self;
        let (store, detector) = (&mut cluster.store, &mut cluster.members.detector);
        match message {
            Message::Gossip(packet) => detector.handle_gossip(from, &packet, now.mono),
            Message::Members {
                members,
                reply_requested,
            } => detector.handle_members(from, members, reply_requested, now.mono),
            Message::MemberHashes { buckets } => {
                detector.handle_members_hash(from, &buckets, now.mono)
            }
            Message::MemberBuckets {
                bucket_count,
                buckets,
                members,
                reply_requested: reply,
            } => {
                detector.handle_members_part(
                    from,
                    MembersPart {
                        bucket_count,
                        buckets,
                        members,
                        reply,
                    },
                    now.mono,
                );
            }
            Message::Leaving => detector.handle_leaving(from, now.mono),
            Message::CompareHash { hash } => store.handle_compare_hash(from, hash, now.mono),
            Message::HashMatch { hash } => {
                if store.handle_hash_match(from, hash) && is_from_full_node {
                    self.resync.mark_in_sync();
                    self.is_synchronized = true;
                    self.housekeeping.orphans.mark_in_sync(cluster, now.mono);
                }
            }
            Message::HashMismatch { buckets } => {
                store.handle_hash_mismatch(from, &buckets, now.mono)
            }
            // A new leader that has missed this node's demotion would take its logs for all records.
            Message::DeltaRequest { nonce: 1.., .. } if is_worker => {}
            Message::DeltaRequest {
                nonce,
                scope,
                versions,
                is_reverse,
            } => {
                store.handle_delta_request(
                    from,
                    nonce,
                    scope.clone(),
                    &versions,
                    is_reverse,
                    now.mono,
                );
                if is_worker && is_from_full_node {
                    self.resync
                        .compare(&scope, &versions, cluster, &mut self.rng, now.mono);
                }
            }
            Message::Delta {
                nonce,
                scope,
                base,
                mut records,
                mut up_to,
                has_more,
            } => {
                replication::drop_forged_records(
                    from,
                    &mut records,
                    Some(&mut up_to),
                    cluster,
                    outbox,
                );
                let page = Delta {
                    nonce,
                    scope,
                    base,
                    records,
                    up_to,
                    has_more,
                };
                if cluster.store.is_snapshot(from, nonce) {
                    return self.resync.handle_page(from, page, cluster, outbox, now);
                }
                if !page.records.is_empty() {
                    self.anti_entropy.record_delta();
                }
                let remote = is_worker.then(|| (page.scope.clone(), page.up_to.clone()));
                if cluster.store.handle_delta(from, page, now) && is_from_full_node {
                    self.is_synchronized = true;
                    self.leader.delta_merged(from, nonce);
                    if let Some((scope, versions)) = remote {
                        self.resync
                            .compare(&scope, &versions, cluster, &mut self.rng, now.mono);
                    }
                }
            }
            Message::NextPageRequest {
                nonce,
                scope,
                received,
            } => store.handle_next_page_request(from, nonce, scope, &received),
            Message::Push { mut records } => {
                replication::drop_forged_records(from, &mut records, None, cluster, outbox);
                let fresh = cluster.store.handle_push(from, records, now);
                self.pusher.queue_relay(fresh, &cluster.members, now.mono);
            }
            Message::PushAck { versions } => store.handle_push_ack(from, &versions),
            Message::TombstonesCollected { positions } => {
                store.handle_tombstones_collected(&positions)
            }
            Message::RoutesAppliedRequest { author, seq } => {
                self.deregistrations.handle_request(
                    from,
                    LogId::from_seq(author, seq),
                    store,
                    &cluster.members,
                    now.mono,
                );
            }
            Message::RoutesApplied { author, seq } => self
                .deregistrations
                .handle_confirmation(from, LogId::from_seq(author, seq)),
            Message::Lease(message) => cluster.lease.handle(from, message, now.mono),
            Message::RequestPermits { .. }
            | Message::CommitRequest { .. }
            | Message::ClockResponse { .. } => {
                if let Some(reply) = self.leader.handle_message(from, message, cluster, now) {
                    self.deliver(from, reply, now);
                }
            }
            Message::GrantPermits {
                number,
                leadership_id,
                tasks,
            } => {
                let grant = PermitGrant {
                    number,
                    leadership_id,
                    tasks,
                };
                self.permits
                    .handle_grant(from, grant, &mut self.local.worker, outbox, now);
            }
            Message::Committed(ref version) => {
                self.audit.handle_committed(version);
                self.pending_writes.handle_committed(
                    version,
                    (from == cluster.me()).then(|| outbox.last_persist()),
                );
                self.leader.handle_message(from, message, cluster, now);
            }
            Message::DataKeyRequest { tasks } => {
                let keys = cluster.data_keys_for(from, &tasks);
                if !keys.is_empty() {
                    cluster
                        .members
                        .send(from, &Message::DataKeys { keys }, outbox);
                }
            }
            Message::DataKeys { keys } => {
                if cluster.is_full_member(from) {
                    self.local
                        .add_data_keys(keys, &cluster.store, &cluster.specs);
                }
            }
            Message::CanaryTraffic(traffic) => self.leader.handle_traffic(from, traffic),
            Message::KeyGrantRequest => cluster.handle_key_grant_request(from, now),
            Message::ClockRequest => {
                cluster
                    .members
                    .send(from, &Message::ClockResponse { wall: now.wall }, outbox)
            }
        }
    }

    fn on_membership(&mut self, output: peer_membership::Output) {
        use peer_membership::Output;
        let (members, outbox) = (&mut self.cluster.members, &mut self.outbox);
        match output {
            Output::Send {
                to,
                addr,
                message,
                datagram,
            } => {
                members.send_gossip(
                    Effect::Send {
                        to,
                        addr,
                        datagram,
                        bytes: codec::encode(&message),
                    },
                    outbox,
                );
            }
            Output::Changed { node, from, to } => self.on_liveness(node, from, to),
            Output::NewGeneration(generation) => {
                members.persist_generation(generation, Vec::new(), outbox)
            }
            Output::AddrChanged { node, .. } | Output::ReachabilityChanged(node) => {
                self.routes.node_changed(node, &self.cluster.store);
            }
        }
    }

    fn on_liveness(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness) {
        let ClusterState { store, members, .. } = &mut self.cluster;
        members.liveness_changed(node, from, to);
        self.changes.liveness_changed(node);
        self.routes.node_changed(node, store);
        self.leader.liveness_changed();
        let was_up = matches!(from, Some(Liveness::Alive | Liveness::Suspect));
        // Gossip may first report a new or returning member as suspect.
        if to <= Liveness::Suspect && !was_up {
            self.outbox.notice(Notice::NodeUp(node));
            replication::AntiEntropy::node_up(node, store, members);
        } else if to == Liveness::Down {
            self.deregistrations.node_gone(node);
            self.outbox.notice(Notice::NodeDown(node));
        }
        // A voter that was unreachable may have missed a write whose client is still waiting.
        if to == Liveness::Alive
            && self
                .pending_writes
                .awaited_voters(&self.cluster)
                .any(|voter| voter == node)
        {
            self.cluster.store.start_anti_entropy(node);
        }
    }

    fn on_lease(&mut self, output: peer_lease::Output, now: Now) {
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
            Output::VoterSetCommitted(voter_set) => self.on_voter_set_committed(voter_set, now),
        }
    }

    fn on_voter_set_committed(&mut self, voter_set: VoterSet, now: Now) {
        let ClusterState { store, lease, .. } = &mut self.cluster;
        self.changes.lease_changed();
        self.outbox.notice(Notice::VoterSetChanged {
            voters: voter_set.voters.iter().copied().collect(),
        });
        store.set_voters(voter_set.voters.clone());
        self.leader.reset_baseline(store, lease);
        if let Some(term) = lease.held_term(now.mono) {
            store.write(
                vec![(Key::VoterSet, Some(Value::VoterSet(voter_set)))],
                term,
                now,
            );
            // The next change of the voter set waits for these voters. Anti-entropy must start
            // after the write, which changes the version vector that is compared.
            for voter in self.leader.lagging_voters(&self.cluster) {
                self.cluster.store.start_anti_entropy(voter);
            }
        }
    }

    fn on_worker(&mut self, output: peer_executor::Output, now: Now) {
        use peer_executor::Output;
        match output {
            Output::Engine { op, operation } => self.outbox.push(Effect::Engine { op, operation }),
            Output::Status(status) => self.local.queue_status(status),
            Output::AddressChanged(task) => self.routes.address_changed(task, &self.cluster.store),
            Output::Deregister(task) => self.deregister(task, now),
            Output::AwaitDrained {
                task,
                deregistered_everywhere,
            } => {
                self.outbox.push_now(Effect::AwaitDrained {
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

    fn deregister(&mut self, task: TaskId, now: Now) {
        let ClusterState { store, members, .. } = &self.cluster;
        // Without a record, other nodes have nothing to confirm, so draining starts immediately.
        let Some(record) = store.record(&Key::Task(task)) else {
            return self
                .local
                .worker
                .handle_deregistered(task, limits::DRAIN_GRACE, now);
        };
        // Publish the table without the task now, so that its version covers the change.
        self.routes
            .publish(&self.cluster, &self.local.worker, &mut self.outbox);
        self.deregistrations
            .start(task, record, self.routes.version(), members, now);
    }

    /// Continues a drain after the connections to a task's published ports have ended.
    fn drain_networks(&mut self, task: TaskId, now: Now) {
        let addresses = self.routes.network_addresses(task, &self.cluster.store);
        if addresses.is_empty() {
            self.local.worker.handle_drained(task, now);
        } else {
            self.outbox
                .push_now(Effect::AwaitNetworkDrained { task, addresses });
        }
    }

    fn on_network(&mut self, event: NetworkEvent, now: Now) {
        match event {
            NetworkEvent::Applied { version } => self.routes.mark_network_applied(version),
            NetworkEvent::Drained { task } => self.local.worker.handle_drained(task, now),
            NetworkEvent::Unreachable(nodes) => {
                self.routes
                    .set_unreachable(nodes, &self.cluster, &mut self.outbox)
            }
            NetworkEvent::Routes(routes) => {
                self.description
                    .set_routes(routes, &mut self.cluster.store, now)
            }
            NetworkEvent::Failure(failure) => {
                self.routes.set_network_failure(failure, &mut self.outbox)
            }
        }
    }

    fn on_store(&mut self, output: peer_store::Output, now: Now) {
        use peer_store::Output;
        match output {
            Output::Persist(writes) => drop(self.outbox.persist(writes)),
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
                    "this node's disk was restored to an earlier state: it has {local_number} of the {peer_number} writes of an earlier run; the node will not vote until it has recovered its promises from the other voters"
                ));
                self.cluster.lease.on_disk_restored(now.mono);
            }
            // The leader repeats its own changes if they are still needed.
            Output::WritesLost { record, writes }
                if record.is_automatic() && writes == [record.write_id()] => {}
            Output::WritesLost { record, writes } => {
                let ClusterState {
                    store, conflicts, ..
                } = &mut self.cluster;
                for write in writes
                    .into_iter()
                    .filter(|write| !self.pending_writes.informs_client_of(*write))
                {
                    conflicts.report(&record, write, store, &mut self.outbox, now.mono);
                }
            }
            Output::Rejected { author, reason } => {
                self.outbox.warn(format!(
                    "rejected a record written by node {author}: {reason}"
                ));
            }
        }
    }

    /// Updates the keyring from the records, and retries the tasks that wait for a key.
    fn refresh_keys(&mut self) {
        let role = self.cluster.role(self.cluster.me());
        self.cluster.keys.refresh(&self.cluster.store, role);
        self.local.set_keyring(self.cluster.keys.keyring().clone());
    }

    fn on_record_changed(&mut self, key: Key, now: Now) {
        if self.cluster.keys.depends_on(&key) {
            self.refresh_keys();
        }
        let ClusterState {
            store,
            specs,
            members,
            lease,
            conflicts,
            ..
        } = &mut self.cluster;
        self.changes.record_changed(&key);
        self.leader.record_changed(&key);
        self.local.record_changed(&key, store);
        self.routes.record_changed(&key, store);
        self.roster.record_changed(&key);
        if let Some(record) = store
            .record(&key)
            .filter(|record| record.stamp.term != Term::ZERO)
        {
            lease.observe_term(record.stamp.term, now.mono);
        }
        if let Some(record) = store
            .record(&key)
            .filter(|record| !record.lineage.is_empty())
        {
            conflicts.record_changed(record, &mut self.outbox);
        }
        match key {
            Key::Revision(service, revision) => {
                specs.revision_changed(service, revision, store, &mut self.outbox)
            }
            // Overwrite any stale or forged version.
            Key::NodeDescription(node) if node == members.me() => {
                self.description.write(store, now)
            }
            // After a disk rollback, a record of an earlier generation may arrive.
            Key::Attachments(node) if node == members.me() => {
                self.description.write_attachments(store, now)
            }
            Key::NodeSpec(node) if store.node_spec(node).removed => self.remove_node(node, now),
            // The removal records of the listed nodes may have been collected.
            Key::RemovedNodes(_) => {
                if let Some(Value::RemovedNodes(nodes)) = store.get(&key).cloned() {
                    nodes
                        .into_iter()
                        .for_each(|node| self.remove_node(node, now));
                }
            }
            Key::Admission(node) => self.update_role(node, now),
            Key::VoterSet => self.cluster.learn_voter_set(now.mono),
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
    fn update_role(&mut self, node: NodeId, now: Now) {
        if self.cluster.update_role(node, &mut self.outbox, now.mono) {
            self.changes.record_changed(&Key::NodeSpec(node));
            self.leader.record_changed(&Key::NodeSpec(node));
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Removes a node from all components. Does nothing if the node is already removed.
    fn remove_node(&mut self, node: NodeId, now: Now) {
        if node == self.cluster.me() {
            self.end_membership(now);
        } else if self.cluster.remove_node(node, &mut self.outbox, now.mono) {
            self.deregistrations.node_gone(node);
            self.routes.node_changed(node, &self.cluster.store);
        }
    }

    /// Stops all local containers and then the agent, after this node was removed. The cluster no
    /// longer routes to or manages these containers.
    fn end_membership(&mut self, now: Now) {
        if self.cluster.members.remove(self.cluster.me()) {
            self.outbox.notice(Notice::Removed);
            self.cluster.lease.release(now.mono);
            self.local.remove_all(&self.cluster.store, now);
            self.shutdown.await_removal(now.mono);
        }
    }
}
