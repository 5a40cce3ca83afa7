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
//! | `messages`, `outputs` | The paths of messages and of the components' outputs |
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
mod messages;
mod multiset;
mod outbox;
mod outputs;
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

use cluster::ClusterState;
use cluster_events::{ChangeTracker, ClusterEvent};
use io::{Effect, Event, MeshEvent, NetworkEvent, Request, RequestId};
use peer_model::audit::Actor;
use peer_model::ids::{NodeId, TaskId};
use peer_model::time::{MonoTime, Now};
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
}
