//! The sans-IO core of an agent. It combines membership, the store, the lease, the command log,
//! the orchestrator and the executor, which runs this node's containers.
//!
//! An event and the current time go in, and effects come out in order. Each component owns its
//! state and receives whatever else it needs as parameters. [`Core`] only connects them: it passes
//! an event to the responsible component, and then forwards outputs between the components until
//! none remain.
//!
//! # Invariants
//!
//! - The core never blocks, and it reads no clock, file or random device. The same events at the
//!   same times therefore produce the same effects.
//! - Every effect leaves through the `outbox`. It holds back an effect that reports state until
//!   that state is on disk.
//! - When [`Core::handle`] returns, every component has seen every change that the event caused.
//!
//! # Terms
//!
//! - The *driver* runs the core and carries out its effects. It is the agent or the simulator.
//! - A *generation* is one run of the agent.
//! - A *record* is one replicated key and value. Its *stamp* (term, hybrid time, author) orders its
//!   versions, and a *tombstone* marks its key as deleted. In the submodules' methods named
//!   `record_changed`, the word is this noun. In other names, such as `record_activity`, it is the
//!   verb.
//! - The *leader* holds the *lease*, which a majority of the *voters* grants. It writes its
//!   decisions under its *term*, the ballot that elected it. A write that needs no leader uses
//!   `Term::ZERO`.
//! - A leader has *caught up* once it has read all records of a majority of the voters.
//! - A *command* is an operator's request that changes the cluster. The leader decides it, and
//!   appends the result to the *command log* as one *entry*. That entry is *committed* once a
//!   majority of the voters has it on disk, and every node then *applies* it. The records that
//!   change in this way are *ordered*.
//! - An *at-most-once* task runs only while its node has a *run permit* for it, which the leader
//!   grants for a limited time.
//! - A *provisional replica* is a task that a node starts for itself while there is no leader. The
//!   next leader adopts or stops it.
//! - *Anti-entropy* is the periodic comparison of two nodes' records. It repairs lost *pushes*,
//!   with which a node sends its new records at once.
//! - To *deregister* a task is to remove it from the routes of every node. It then *drains*: it
//!   finishes its open connections before it is stopped.
//! - A *revision* is one immutable version of a service's spec. The *current* revision is the one
//!   that the service should run.
//! - A task is *live* if its desired state is `Ready` or `Running`.
//! - In the submodules, `is_injected(Bug::..)` enables a known bug, to check that the simulator
//!   detects it. It is false in production.
//! - A *full node* has all rights. A *worker* is a node whose role lets it only run tasks.
//! - R1 to R10, which the submodules cite, are the lease rules in `docs/internals/consensus.md`.
//!   The glossary in `ARCHITECTURE.md` defines the other terms.
//!
//! # Features
//!
//! Each feature has one module: `services`, `tasks`, `jobs`, `canary`, `nodes`, `networks`,
//! `ports`, `https`, `volumes`, `backups`, `cluster_backup`, `images`, `secrets`, `alerts` and
//! `trust`. These submodules have the same job in all of them:
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `commands` | Defines each command: its validation on the leader, and its other properties |
//! | `queries` | Copies the state that the API shows |
//! | `conditions` | Derives what is wrong |
//! | `controller` | Acts on the leader after a change or at a deadline, as a `Controller` |
//!
//! # Shared modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`io`] | Events, effects and requests: the interface to the driver |
//! | `boot`, `disk` | Startup from the persisted state |
//! | `messages`, `outputs` | The paths of messages and of the components' outputs |
//! | `outbox` | The effect queue, which enforces *persist before send* |
//! | `cluster` | The records, the members, the lease and the log |
//! | [`consensus`], `entries` | The link between the lease and the log, and the log's contents |
//! | `replication` | When and where records are sent |
//! | `command` | The types with which a feature defines a command |
//! | `requests` | The dispatch of requests, the wait for replies, the queue, the audit log |
//! | `leader` | Catching up, deciding commands, planning and granting run permits |
//! | `controller` | The interface between the leader and the features' controllers |
//! | [`work`] | The changes that concern each background task of the agent |
//! | `planning` | The orchestrator's input, and provisional replicas while there is no leader |
//! | `local` | This node's tasks, run permits and description |
//! | `routing` | The route and network tables, and deregistration of tasks before they stop |
//! | `housekeeping`, `shutdown`, `machine_shutdown` | Periodic cleanup, and the agent's exit |
//! | [`Query`], [`view`], [`cluster_events`] | Read-only access for the API |
//! | `conditions` | The list of all features' conditions |
//! | [`inspect`], [`trace`] | Read-only access for invariant checkers |

mod alerts;
mod backups;
mod boot;
mod canary;
mod cluster;
mod cluster_backup;
pub mod cluster_events;
mod command;
mod conditions;
pub mod consensus;
mod controller;
mod disk;
mod entries;
mod housekeeping;
mod https;
mod images;
pub mod inspect;
pub mod io;
mod jobs;
mod leader;
mod local;
mod machine_shutdown;
mod messages;
mod multiset;
mod networks;
mod nodes;
mod outbox;
mod outputs;
mod planning;
mod ports;
mod query;
mod replication;
mod request_error;
mod requests;
mod routing;
mod secrets;
mod services;
mod shutdown;
mod tasks;
#[cfg(test)]
mod tests;
mod ticket;
pub mod trace;
mod trust;
pub mod view;
mod volumes;
pub mod work;

pub use boot::BootError;
pub use cluster_backup::{InvalidBackup, restored_values};
pub use entries::decode_changes;
pub use peer_membership::select_neighbors;
pub use query::{Query, list_names};
pub use trust::autolock::Autolock;
pub use trust::commands::admission::ValidToken;

use cluster::ClusterState;
use cluster_events::{ChangeTracker, ClusterEvent};
use controller::Notification;
use io::{Effect, Event, MeshEvent, NetworkEvent};
use outbox::Loopback;
use peer_model::ids::TaskId;
use peer_model::time::{MonoTime, Now};
use rand::rngs::ChaCha8Rng;
use requests::open;

/// The state machine of one node. A driver feeds it [`Event`]s and carries out its [`Effect`]s.
pub struct Core {
    cluster: ClusterState,
    outbox: outbox::Outbox,
    /// The random number generator that the components share. Its seed is not secret.
    rng: ChaCha8Rng,

    /// Pushes this node's new records, and relays those of other nodes in a large cluster.
    pusher: replication::Pusher,
    anti_entropy: replication::AntiEntropy,
    /// On a worker, reverts the records that no full node has.
    resync: replication::Resync,
    /// Keeps the records of a disk that is older than the tombstones from spreading.
    disk_age: replication::DiskAge,

    /// The accepted requests that have no reply yet.
    requests: requests::OpenRequests,

    leader: leader::Leader,
    provisional: planning::ProvisionalReplicas,

    /// This node's executor, and the keys that decrypt its tasks' secrets.
    local: local::LocalTasks,
    /// The record in which this node describes itself: its address, resources and engine.
    description: local::LocalDescription,
    disk_monitor: local::DiskMonitor,
    /// Requests the run permits of this node's tasks from the leader.
    permits: local::PermitClient,

    routes: routing::Routes,
    /// Passes the certificates of the routes to the data plane.
    certificates: https::CertificatePublisher,
    /// Sends this node's traffic counts of canary releases to the leader.
    traffic: canary::TrafficReporter,
    /// Passes the members' keys and roles to the transport.
    roster: trust::roster::RosterPublisher,
    deregistrations: routing::Deregistrations,

    housekeeping: housekeeping::Housekeeping,
    shutdown: shutdown::Shutdown,
    machine_shutdown: Option<machine_shutdown::MachineShutdown>,
    changes: ChangeTracker,
    status_ages: query::StatusAges,
    /// True once this generation has completed anti-entropy with a full node.
    is_synchronized: bool,
    /// The time of the latest event. Queries use it as the current time.
    last_now: Now,
}

impl Core {
    /// Returns a read-only view of the cluster for the API.
    pub fn query(&self) -> Query<'_> {
        Query {
            cluster: &self.cluster,
            routes: &self.routes,
            executor: &self.local.executor,
            binding_check: &self.local.binding_check,
            disk_space: self.disk_monitor.latest(),
            outbox: &self.outbox,
            queue: &self.requests.queue,
            changes: &self.changes,
            status_ages: &self.status_ages,
            acme_jobs: self.leader.acme_jobs(),
            now: self.last_now,
        }
    }

    /// Returns a read-only view of the internal state for invariant checkers.
    pub fn inspect(&self) -> inspect::Inspector<'_> {
        inspect::Inspector { core: self }
    }

    /// Returns a counter that increases whenever a record, a node's liveness or the lease changes.
    /// Two things in the views can change without increasing the counter: lease grants to another
    /// node, and the log's position.
    pub fn change_count(&self) -> u64 {
        self.changes.count()
    }

    /// Starts recording [`ClusterEvent`]s, the changes that `docker events` shows, for
    /// [`Core::take_events`]. They are unrelated to the [`Event`]s that the driver passes in. Call
    /// this directly after [`Core::boot`].
    pub fn enable_event_recording(&mut self, now: Now) {
        self.changes
            .enable_events(&self.cluster, self.last_now.mono, now);
    }

    /// Returns the cluster events since the last call, oldest first. Returns nothing if recording
    /// is off.
    pub fn take_events(&mut self, now: Now) -> Vec<ClusterEvent> {
        self.changes
            .take_events(&self.cluster, self.last_now.mono, now)
    }

    /// Returns when the driver must next send [`Event::Wake`].
    pub fn deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.cluster.members.detector.deadline(),
            self.cluster.lease.deadline(),
            self.cluster.log.deadline(),
            self.cluster.store.deadline(),
            self.outbox.deadline(),
            self.pusher.deadline(),
            Some(self.anti_entropy.deadline()),
            self.requests.deadline(),
            self.leader.deadline(),
            self.provisional.deadline(),
            self.local.sync_deadline(),
            self.local.binding_check.deadline(),
            self.local.keys.deadline(),
            self.local.executor.deadline(),
            self.permits.deadline(),
            self.traffic.deadline(),
            self.certificates.deadline(),
            self.deregistrations.deadline(),
            Some(self.housekeeping.deadline()),
            self.shutdown.deadline(),
            self.machine_shutdown.as_ref().map(|steps| steps.deadline()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next effect. The driver must drain all effects after [`Core::boot`] and after
    /// each [`Core::handle`].
    pub fn poll_effect(&mut self) -> Option<Effect> {
        loop {
            match self.outbox.poll()? {
                // A failing disk delayed this operation until the executor abandoned it.
                Effect::Engine { op, .. } if !self.local.executor.is_awaiting(op) => {}
                effect => return Some(effect),
            }
        }
    }

    /// Processes one event and all timers that are due at `now`.
    pub fn handle(&mut self, event: Event, now: Now) {
        self.last_now = now;
        let change_count = self.changes.count();

        self.handle_event(event, now);
        self.handle_timers(now);
        self.run_to_fixpoint(now);

        // After a change, anti-entropy returns to its normal rate. The leader or the voters may be
        // others now, whose lease messages serve the failure detector as heartbeats.
        if self.changes.count() != change_count {
            self.anti_entropy.record_activity(now.mono);
            self.cluster.update_heartbeat_peers(now.mono);
        }
    }

    /// Passes an event to the component that is responsible for it.
    fn handle_event(&mut self, event: Event, now: Now) {
        match event {
            Event::Message { from, bytes } => self.receive(from, &bytes, now),
            Event::LinkLost { node } => {
                let detector = &mut self.cluster.members.detector;
                detector.hint_unreachable(node, now.mono);
            }
            Event::AgentStopped { node } => {
                let at = now.mono;
                self.leader.notify(Notification::AgentMissing { node, at });
            }
            Event::RemovalRecord { from, bytes } => self.receive_removal(from, &bytes, now),
            Event::Wake => {}
            Event::Persisted(id) => self.outbox.persisted(id),
            Event::PersistFailed { id, reason } => {
                self.outbox.warn(format!("disk write failed: {reason}"));
                self.outbox.persist_failed(id, reason, now.mono);
                self.report_failing_disk(now);
            }
            Event::Engine(event) => self.local.executor.handle_engine(event, now),
            Event::Mesh(event) => self.on_mesh(event, now),
            Event::Network(event) => self.on_network(event, now),
            Event::Attachments(attachments) => {
                self.description
                    .set_attachments(attachments, &mut self.cluster.store, now)
            }
            Event::DiskSpace(space) => {
                self.disk_monitor
                    .record(space, &mut self.cluster, &mut self.outbox, now)
            }
            Event::Problems { kind, problems } => {
                if kind == peer_model::problem::ConditionKind::VolumeMissing {
                    self.local.set_missing_volumes(&problems);
                }

                let store = &mut self.cluster.store;
                self.description
                    .set_problems(kind, problems, store, &mut self.outbox, now);
            }
            Event::SeedFound {
                node,
                addr,
                is_vouched,
            } => self.cluster.contact_seed(node, addr, is_vouched, now.mono),
            Event::MachineShutdown => self.start_machine_shutdown(now),
            Event::AddressChanged(addr) => {
                self.cluster.members.set_address(addr, now.mono);
                self.description
                    .set_address(addr, &mut self.cluster.store, now);
                self.routes
                    .node_changed(self.cluster.me(), &self.cluster.store);
            }
            Event::EncryptionKeyChanged(secrets) => {
                self.cluster.keys.set_encryption_keys(&secrets);
                let key = secrets.rotated_public_key();
                self.description
                    .set_encryption_key(key, &mut self.cluster.store, now);
            }
            Event::WireGuardKeyChanged(key) => {
                self.description
                    .set_wireguard_key(key, &mut self.cluster.store, now);
                self.routes
                    .node_changed(self.cluster.me(), &self.cluster.store);
            }
            Event::SigningKeyChanged(key) => {
                self.description
                    .set_signing_key(key, &mut self.cluster.store, now)
            }
            Event::Request {
                id,
                request,
                options,
            } => {
                if let Err(error) = self.start_request(id, request, options, now) {
                    open::reply(id, Err(error), &mut self.outbox);
                }
            }
        }
    }

    /// Forwards outputs between the components until none remain. Each pass has two phases.
    ///
    /// The first phase drains the queues, each before the components that consume its output:
    ///
    /// 1. The outbox releases this node's messages to itself once they are durable.
    /// 2. Membership reports liveness changes, and the lease receives them in one batch.
    /// 3. The lease starts or stops the leader, and the log applies committed entries.
    /// 4. The executor's task statuses are collected and written in one batch.
    /// 5. The store issues the disk writes of all earlier steps, and reports the changed records.
    ///
    /// The second phase makes decisions. It starts only when every component has seen the current
    /// records:
    ///
    /// 6. Certificates are published before the routes that need them. Routes are published before
    ///    any step writes a record, because they learn of that write only in the next pass. They
    ///    also come before the confirmations of deregistrations, which wait for the latest table.
    /// 7. Permit requests come before the leader, which can then respond to its own requests in
    ///    this pass.
    /// 8. The leader decides commands, plans and grants permits. Without a leader, this node may
    ///    start provisional replicas. The node then ends its wait for current records if it can,
    ///    and requests the keys that its tasks lack.
    /// 9. Replies come after the routes, because they report port conflicts.
    ///
    /// After the last pass, the transport receives the bans of removed nodes and the changes of the
    /// member list.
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
            let me = self.cluster.me();
            match message {
                Loopback::Lease(message) => {
                    self.cluster.handle_lease_message(me, message, now.mono)
                }
                Loopback::Log(message) => self.cluster.handle_log_message(me, message, now.mono),
            }
            progressed = true;
        }

        while let Some(output) = self.cluster.members.detector.poll_output() {
            self.on_membership(output);
            progressed = true;
        }
        let ClusterState {
            members,
            lease,
            store,
            ..
        } = &mut self.cluster;
        let members_changed = members.update_lease(lease, store, now.mono);
        if members_changed {
            self.routes.mark_members_dirty();
        }

        self.cluster.synchronize_consensus(now.mono);
        while let Some(output) = self.cluster.lease.poll_output() {
            self.on_lease(output, now);
            progressed = true;
        }
        progressed |= self.drain_log(now);

        while let Some(output) = self.local.executor.poll_output() {
            self.on_executor(output, now);
            progressed = true;
        }
        self.local
            .write_statuses(&mut self.cluster.store, &mut self.outbox, now);

        progressed |= self.drain_store(now);
        progressed
    }

    /// Handles the store's outputs, and then updates the local tasks whose records have changed.
    /// Returns true if the store had an output.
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
        self.update_certificates(now);
        let mut progressed = self.update_routing(now);

        progressed |= self.send_to_leader(now);
        self.disk_age
            .step(&mut self.cluster, &mut self.rng, &mut self.outbox, now.mono);

        let step = self
            .leader
            .step(&mut self.cluster, &mut self.rng, &mut self.outbox, now);
        progressed |= step.progressed;
        for (node, response) in step.responses {
            self.deliver(node, response, now);
        }

        progressed |= self.provisional.step(
            &mut self.cluster,
            self.changes.count(),
            &mut self.rng,
            &mut self.outbox,
            now,
        );

        progressed |= self
            .local
            .check_bindings(&mut self.cluster, &mut self.outbox, now);
        if self.is_sync_wait_over(now.mono) {
            self.local
                .end_sync_wait(&self.cluster.store, &self.cluster.specs, now);
        }
        self.local
            .keys
            .send_requests(&self.cluster, &mut self.outbox, now.mono);

        progressed |= self
            .requests
            .step(&mut self.cluster, &self.routes, &mut self.outbox, now);
        progressed |= self
            .requests
            .queue
            .step(&mut self.cluster, &mut self.outbox, now);
        progressed
    }

    /// Publishes the certificate table if it has changed, and reports new hosts to the leader.
    fn update_certificates(&mut self, now: Now) {
        let has_new_hosts = self.certificates.step(&self.cluster, &mut self.outbox, now);
        if has_new_hosts {
            self.leader.notify(Notification::RouteHostsChanged);
        }
    }

    /// Sends the permit request and the traffic counts that are due. Returns
    /// true if it sent a permit request.
    ///
    /// Only that counts as progress. If this node is the leader, it may respond at once with its
    /// leadership id, and the next pass must repeat the request with that id. The leader handles
    /// the other messages in step 8 of the same pass.
    fn send_to_leader(&mut self, now: Now) -> bool {
        let permit_request =
            self.permits
                .poll_request(&self.cluster, &mut self.local.executor, now);
        let requests_permits = permit_request.is_some();
        if let Some((leader, request)) = permit_request {
            self.deliver(leader, request, now);
        }

        for (leader, message) in self.traffic.poll_messages(&self.cluster, now.mono) {
            self.deliver(leader, message, now);
        }

        requests_permits
    }

    /// Returns true if this node still waits for current records before it starts containers, and
    /// that wait can end now.
    fn is_sync_wait_over(&self, now: MonoTime) -> bool {
        let Some(deadline) = self.local.sync_deadline() else {
            return false;
        };

        deadline <= now || self.has_current_records()
    }

    /// Returns true if this node's records are recent enough to start containers from. That is so
    /// after anti-entropy with a full node, on a leader that has caught up, and on the only member.
    fn has_current_records(&self) -> bool {
        if self.is_synchronized || self.leader.is_ready() {
            return true;
        }

        self.cluster.members.others().next().is_none()
    }

    /// Publishes the changed tables, and then advances the starts and the deregistrations that wait
    /// for them. Returns true if anything made progress.
    fn update_routing(&mut self, now: Now) -> bool {
        let Self {
            cluster,
            outbox,
            routes,
            deregistrations,
            local,
            ..
        } = self;

        let published = routes.publish(cluster, &local.executor, outbox);

        let routed = routes.take_routed_tasks();
        for task in &routed {
            local.executor.handle_routes_applied(*task, now);
        }

        let finished = deregistrations.finish_confirmed(routes, cluster, &mut local.executor, now);
        let confirmed =
            deregistrations.confirm_applied(routes, &cluster.store, &cluster.members, outbox);

        published || !routed.is_empty() || finished || confirmed
    }

    /// Runs the timers that are due, except for those that [`Core::make_decisions`] checks.
    ///
    /// The housekeeping timer covers two steps: [`Core::write_periodic_records`] and
    /// [`Core::run_housekeeping`]. As in [`Core::run_to_fixpoint`], changing the order of the steps
    /// changes every simulator run.
    fn handle_timers(&mut self, now: Now) {
        let is_housekeeping_due = self.housekeeping.deadline() <= now.mono;
        if is_housekeeping_due {
            self.write_periodic_records(now);
        }
        self.handle_component_deadlines(now);
        self.advance_machine_shutdown(now);

        // Anti-entropy does not slow down, and a removed node does not exit, while a client waits.
        let has_open_requests = !self.requests.is_empty();
        if self.anti_entropy.deadline() <= now.mono {
            self.start_anti_entropy_round(has_open_requests, now.mono);
        }
        if is_housekeeping_due {
            self.run_housekeeping(now);
        }

        let ClusterState { store, members, .. } = &self.cluster;
        let outbox = &mut self.outbox;
        self.pusher.relay(members, outbox, now.mono);
        self.deregistrations
            .send_requests(store, members, &self.local.executor, outbox, now);
        self.shutdown
            .check(has_open_requests, members, &self.local, outbox, now.mono);
    }

    fn start_machine_shutdown(&mut self, now: Now) {
        if self.description.get().is_shutting_down {
            return;
        }

        self.outbox
            .inform("the machine is shutting down: moving tasks to other nodes");
        self.description
            .set_shutting_down(&mut self.cluster.store, now);
        self.machine_shutdown = Some(machine_shutdown::MachineShutdown::new(now.mono));
    }

    fn advance_machine_shutdown(&mut self, now: Now) {
        let Some(steps) = &mut self.machine_shutdown else {
            return;
        };

        let executor = &mut self.local.executor;
        let is_finished = steps.advance(&self.cluster, executor, &mut self.outbox, now);
        if is_finished {
            self.machine_shutdown = None;
            let ClusterState { members, lease, .. } = &mut self.cluster;
            self.shutdown.stop(members, lease, now.mono);
        }
    }

    /// Brings this node's disk pressure record and its list of problems up to date.
    fn write_periodic_records(&mut self, now: Now) {
        // After this node's disk was restored from a snapshot, other nodes can send it a version of
        // the record that it wrote and lost. Replace that version if it is not the current state.
        self.disk_monitor.write(&mut self.cluster, now);

        let problems = self.query().observed_problems();
        self.description
            .set_observed_problems(problems, &mut self.cluster.store, now);

        let problems = Vec::from_iter(self.cluster.check_full_nodes());
        self.description.set_problems(
            peer_model::problem::ConditionKind::NoFullNode,
            problems,
            &mut self.cluster.store,
            &mut self.outbox,
            now,
        );
    }

    /// Runs the timers of the failure detector, the lease, the log, the executor, the outbox and
    /// the store.
    fn handle_component_deadlines(&mut self, now: Now) {
        let is_due = |deadline: Option<MonoTime>| deadline.is_some_and(|at| at <= now.mono);

        if is_due(self.cluster.members.detector.deadline()) {
            self.cluster.members.detector.handle_deadline(now.mono);
        }
        if is_due(self.cluster.lease.deadline()) {
            self.cluster.synchronize_consensus(now.mono);
            self.cluster.lease.handle_deadline(now.mono);
        }
        if is_due(self.cluster.log.deadline()) {
            self.cluster.synchronize_consensus(now.mono);
            self.cluster.log.handle_deadline(now.mono);
        }
        if is_due(self.local.executor.deadline()) {
            self.local.executor.handle_deadline(now);
        }

        self.outbox.handle_deadline(now.mono);
        self.cluster.store.handle_deadline(now.mono);
    }

    /// Starts anti-entropy, preferably with a voter whose acknowledgement this node waits for.
    fn start_anti_entropy_round(&mut self, has_open_requests: bool, now: MonoTime) {
        let awaited = self.leader.lagging_voters(&self.cluster);

        // A worker is ahead if it has a record that the full nodes lack.
        let has_unreplicated_records = has_open_requests || self.resync.is_ahead();
        let ClusterState { store, members, .. } = &mut self.cluster;
        self.anti_entropy.start_round(
            &awaited,
            has_unreplicated_records,
            store,
            members,
            &mut self.rng,
            now,
        );
    }

    /// Runs the periodic cleanup, and stops the containers that have no task record.
    fn run_housekeeping(&mut self, now: Now) {
        self.housekeeping
            .run(&mut self.cluster, &mut self.rng, &mut self.outbox, now);
        self.disk_age.save_time(&mut self.outbox, now.wall);

        // An orphan is a container without a task record. The record may only be late, so the
        // container is stopped only if this node still lacks it when it is in sync after a grace
        // period.
        let orphans = &mut self.housekeeping.orphans;
        if self.leader.is_ready() {
            orphans.mark_in_sync(&self.cluster, now.mono);
        }
        orphans.stop_expired(&mut self.local.executor, &mut self.outbox, now);

        self.cluster.update_heartbeat_peers(now.mono);
    }

    /// Handles a report from the routing mesh, which serves the published ports.
    fn on_mesh(&mut self, event: MeshEvent, now: Now) {
        match event {
            MeshEvent::Applied { version } => {
                self.routes.mark_mesh_applied(version);

                if let Some(applied) = self.routes.restrictions.applied(version) {
                    let store = &mut self.cluster.store;
                    self.description.set_restrictions(applied, store, now);
                }
            }
            MeshEvent::Drained { task } => self.drain_networks(task, now),
            MeshEvent::Traffic(counts) => self.traffic.record(&counts, &self.cluster, now.mono),
            MeshEvent::PortsBlocked(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_blocked_ports(ports, store, &mut self.outbox, now);
            }
            MeshEvent::EdgePortsBlocked(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_blocked_edge_ports(&ports, store, &mut self.outbox, now);
            }
            MeshEvent::PortsUnmatched(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_unmatched_ports(&ports, store, &mut self.outbox, now);
            }
            // With direct ports, nodes forward to each other's published ports. A firewall can
            // block that.
            MeshEvent::DirectPortsBlocked(ports) => {
                self.routes
                    .set_blocked_direct_ports(ports, &self.cluster, &mut self.outbox);
            }
        }
    }

    /// Starts the second phase of a task's drain. The connections to its published ports have
    /// ended, but it may still have connections on cluster networks.
    fn drain_networks(&mut self, task: TaskId, now: Now) {
        let addresses = self.routes.network_addresses(task, &self.cluster.store);
        if addresses.is_empty() {
            self.local.executor.handle_drained(task, now);
        } else {
            self.outbox
                .push_now(Effect::AwaitNetworkDrained { task, addresses });
        }
    }

    /// Handles a report from the router, which serves the cluster networks.
    fn on_network(&mut self, event: NetworkEvent, now: Now) {
        match event {
            NetworkEvent::Applied { version } => self.routes.mark_network_applied(version),
            NetworkEvent::Drained { task } => self.local.executor.handle_drained(task, now),
            NetworkEvent::Unreachable(nodes) => {
                self.routes
                    .set_unreachable(nodes, &self.cluster, &mut self.outbox)
            }
            NetworkEvent::Routes(routes) => {
                self.description
                    .set_routes(routes, &mut self.cluster.store, now)
            }
            NetworkEvent::Forwarding(problem) => {
                // The daemon reports only its most serious problem, which replaces both kinds.
                for kind in [
                    peer_model::problem::ConditionKind::ForwardingFailed,
                    peer_model::problem::ConditionKind::EgressMissing,
                ] {
                    let of_kind = problem.iter().filter(|problem| problem.kind == kind);
                    let problems = of_kind.cloned().collect();
                    let store = &mut self.cluster.store;
                    self.description
                        .set_problems(kind, problems, store, &mut self.outbox, now);
                }
            }
            NetworkEvent::AmbiguousNames(names) => {
                let kind = peer_model::problem::ConditionKind::NameAmbiguous;
                let problems = names.iter().map(routing::ambiguous_name_problem).collect();
                let store = &mut self.cluster.store;
                self.description
                    .set_problems(kind, problems, store, &mut self.outbox, now);
            }
            NetworkEvent::Failure(failure) => {
                self.routes.set_network_failure(failure, &mut self.outbox)
            }
        }
    }
}
