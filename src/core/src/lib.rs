//! The sans-IO core of an agent. It combines membership, the store, the lease, the orchestrator and
//! the worker.
//!
//! An event and the current time go in, and effects come out in order. The core never blocks, and
//! it reads no clock, file or random device. The `outbox` module enforces *persist before send*.
//!
//! [`Core::handle`] passes an event to the responsible subsystem. It then forwards outputs between
//! the subsystems until none remain: liveness changes go to the lease, record changes go to their
//! consumers, the worker's statuses become records, and the leader plans.

mod boot;
mod clock_jump;
pub mod cluster_events;
mod deregister;
mod fencing;
mod idle_backoff;
pub mod inspect;
pub mod io;
mod leader;
mod node_ports;
mod objects;
mod orphans;
mod outbox;
mod queries;
mod quorum_probe;
mod replication;
mod request_error;
mod requests;
mod routing;
#[cfg(test)]
mod tests;
pub mod trace;
pub mod view;

pub use boot::BootError;
pub use queries::Query;

use io::{Effect, Event, MeshEvent, Notice, PersistId};
use outbox::Outbox;
use peer_lease::Lease;
use peer_membership::Membership;
use peer_model::engine::{EngineEvent, EngineInfo};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::node::{EngineState, Liveness, NodeDescription, NodeSpec};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::spec::{self, PublishMode, ServiceSpec};
use peer_model::task::{TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, Now, WallTime, earlier_deadline};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_store::Store;
use peer_worker::{Assignment, Worker};
use rand::rngs::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Disk keys of the values that are persisted outside the store.
const DISK_GENERATION: &[u8] = b"bump";
const DISK_LEASE: &[u8] = b"lease";
const DISK_PROMISE_FLOOR: &[u8] = b"vows";
const DISK_MEMBERS: &[u8] = b"members";
const DISK_PERMITS: &[u8] = b"permits";

/// How long the wall clock must run without a jump before it is used to collect tombstones.
/// Collecting one too early is unsafe, because a disk restored from a snapshot may still contain
/// the deleted record.
const MIN_CLOCK_STABILITY: Duration = Duration::from_secs(600);
/// The period after startup during which many other nodes may be starting too.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// The interval of housekeeping, such as persisting the member table and collecting tombstones.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a removed node may take to stop its containers before the agent exits.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The state machine of one node. A driver feeds it [`Event`]s and carries out its [`Effect`]s.
pub struct Core {
    cluster: ClusterId,
    me: NodeId,
    addr: SocketAddr,
    outbox: Outbox,
    rng: ChaCha8Rng,
    membership: Membership,
    /// The write of the generation number. Gossip is held back until it is durable, so that other
    /// nodes never see a number that a crash could reuse.
    generation_persist: PersistId,
    store: Store,
    lease: Lease,
    worker: Worker,
    description: NodeDescription,
    leader_state: Option<Box<leader::LeaderState>>,
    /// Cache of parsed service specs.
    specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    /// Statuses of local tasks that are not yet written to the store.
    unwritten_statuses: Vec<TaskStatus>,
    node_ports: node_ports::NodePortAllocator,
    pending_writes: Vec<requests::PendingWrite>,
    quorum_rtt: quorum_probe::QuorumRtt,
    deregistrations: deregister::Deregistrations,
    permit_client: fencing::PermitClient,
    routes: routing::Routes,
    removed: BTreeSet<NodeId>,
    /// Members that rejected this node as removed. Each of them has stored the removal record.
    rejected_by: BTreeSet<NodeId>,
    ban_due: bool,
    tombstone_retention: Duration,
    clock_jumps: clock_jump::ClockJumpDetector,
    orphans: orphans::OrphanTracker,
    members_persisted: Vec<u8>,
    relay_queue: replication::RelayQueue,
    /// The start of the current one-second window, and the number of newly live nodes selected for
    /// anti-entropy in it.
    eager_sync_window: (MonoTime, usize),
    next_anti_entropy: MonoTime,
    startup_until: MonoTime,
    started: WallTime,
    next_housekeeping: MonoTime,
    /// When the agent must exit at the latest, if it is shutting down.
    stop_deadline: Option<MonoTime>,
    liveness_dirty: bool,
    /// Nodes whose liveness changed since the lease was last updated.
    liveness_changed: BTreeSet<NodeId>,
    /// The value of [`Membership::removal_count`] when the lease last received the full member
    /// list.
    synced_removal_count: Option<u64>,
    /// How often this node has suspected another member. Used for metrics, as is `refuted`.
    suspicions: u64,
    refuted: u64,
    /// `None` unless event recording is enabled.
    event_recorder: Option<cluster_events::EventRecorder>,
    /// See [`Core::change_count`].
    change_count: u64,
    last_activity: idle_backoff::LastActivity,
    /// The time of the latest event. Queries use it as the current time.
    last_now: Now,
}

impl Core {
    /// Returns a read-only view of the cluster for the API.
    pub fn query(&self) -> Query<'_> {
        Query { core: self }
    }

    /// Returns a read-only view of the internal state for invariant checkers.
    pub fn inspect(&self) -> inspect::Inspector<'_> {
        inspect::Inspector { core: self }
    }

    /// Returns when the driver must next send [`Event::Wake`].
    pub fn deadline(&self) -> Option<MonoTime> {
        let mut next = Some(self.next_anti_entropy.min(self.next_housekeeping));
        next = earlier_deadline(next, self.membership.deadline());
        next = earlier_deadline(next, self.lease.deadline());
        next = earlier_deadline(next, self.worker.deadline());
        next = earlier_deadline(next, self.outbox.deadline());
        next = earlier_deadline(next, self.stop_deadline);
        next = earlier_deadline(next, self.deregistrations.deadline());
        next = earlier_deadline(next, self.permit_client.deadline());
        next = earlier_deadline(next, self.relay_queue.send_at);
        next = earlier_deadline(next, self.leader_state.as_ref().and_then(|l| l.deadline()));
        let disk_failing = self.outbox.disk_error().is_some();
        earlier_deadline(next, self.pending_writes.iter().map(|p| p.next_check(disk_failing)).min())
    }

    /// Returns a counter that increases whenever a record, a node's liveness or the lease changes.
    /// Two things in the views can change without it: lease grants to another node, and the number
    /// of nodes that have stored a write.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns the next effect. The driver must drain all effects after [`Core::boot`] and after
    /// each [`Core::handle`].
    pub fn poll_effect(&mut self) -> Option<Effect> {
        loop {
            match self.outbox.poll()? {
                // A failing disk delayed this operation until the worker abandoned it.
                Effect::Engine { op, .. } if !self.worker.is_awaiting(op) => {}
                effect => return Some(effect),
            }
        }
    }

    /// Processes one event and all timers that are due at `now`.
    pub fn handle(&mut self, event: Event, now: Now) {
        self.last_now = now;
        match event {
            Event::Message { from, bytes } => self.handle_message(from, &bytes, now),
            Event::LinkLost { node } => self.membership.hint_unreachable(node, now.mono),
            Event::AgentStopped { node } => {
                if let Some(leader_state) = &mut self.leader_state {
                    leader_state.soft_state.permits.record_agent_missing(node, now.mono);
                }
            }
            Event::RejectedAsRemoved { by } => self.handle_rejected_as_removed(by, now),
            Event::Wake => {}
            Event::Persisted(id) => self.outbox.persisted(id),
            Event::PersistFailed { id, reason } => {
                self.notice(Notice::Warning(format!("disk write failed: {reason}")));
                self.outbox.persist_failed(id, reason, now.mono);
            }
            Event::Engine(event) => {
                let observed = matches!(event, EngineEvent::Observed(_));
                self.worker.handle_engine(event, now);
                if observed {
                    self.refresh_addresses();
                }
            }
            Event::Mesh(event) => self.handle_mesh(event, now),
            Event::Request { id, request } => self.handle_request(id, request, now),
        }
        self.handle_timers(now);
        self.run_to_fixpoint(now);
        self.track_activity(now);
    }

    fn handle_timers(&mut self, now: Now) {
        let due = |at: Option<MonoTime>| at.is_some_and(|at| at <= now.mono);
        if due(self.membership.deadline()) {
            self.membership.handle_deadline(now.mono);
        }
        if due(self.lease.deadline()) {
            self.lease.handle_deadline(now.mono);
        }
        if due(self.worker.deadline()) {
            self.worker.handle_deadline(now);
        }
        self.outbox.handle_deadline(now.mono);
        if due(Some(self.next_anti_entropy)) {
            self.start_anti_entropy(now);
            let interval = self.anti_entropy_interval(now);
            self.next_anti_entropy = now.mono + self.jittered(interval);
        }
        if due(Some(self.next_housekeeping)) {
            self.next_housekeeping = now.mono + HOUSEKEEPING_INTERVAL;
            self.run_housekeeping(now);
            self.update_heartbeat_peers(now);
        }
        self.flush_relay_queue(now);
        self.send_deregistration_requests(now);
        // A node that accepted its own removal must replicate that write before it exits, because
        // no other node has it.
        let removal_complete =
            self.removed.contains(&self.me) && self.worker.is_idle() && self.pending_writes.is_empty();
        if self.stop_deadline.is_some_and(|at| {
            at <= now.mono || (removal_complete && self.outbox.is_durable(self.outbox.last_persist()))
        }) {
            self.stop_deadline = None;
            self.outbox.push(Effect::Stopped);
        }
    }

    /// Forwards outputs between the subsystems until none remain.
    fn run_to_fixpoint(&mut self, now: Now) {
        let mut progressed = true;
        loop {
            for message in self.outbox.release() {
                self.lease.handle(self.me, message, now.mono);
                progressed = true;
            }
            while let Some(output) = self.membership.poll_output() {
                self.on_membership(output, now);
                progressed = true;
            }
            if std::mem::take(&mut self.liveness_dirty) {
                self.update_lease_liveness(now);
            }
            while let Some(output) = self.lease.poll_output() {
                self.on_lease(output, now);
                progressed = true;
            }
            while let Some(output) = self.worker.poll_output() {
                self.on_worker(output, now);
                progressed = true;
            }
            self.write_statuses(now);
            while let Some(output) = self.store.poll_output() {
                self.on_store(output, now);
                progressed = true;
            }
            if !progressed {
                // The steps below made no progress last time, and their inputs have not changed
                // since.
                break;
            }
            progressed = self.request_permits(now);
            progressed |= self.lead(now);
            progressed |= self.publish_routes();
            progressed |= self.check_deregistrations(now);
            progressed |= self.confirm_applied_routes();
            self.check_pending_writes(now);
            progressed |= self.measure_quorum_rtt(now);
        }
        if std::mem::take(&mut self.ban_due) {
            // The ban waits for the removal record to be durable, because the rejected node treats
            // a rejection as an acknowledgement of that record.
            self.outbox.push(Effect::Ban(self.removed.clone()));
        }
    }

    fn on_membership(&mut self, output: peer_membership::Output, now: Now) {
        match output {
            peer_membership::Output::Send { to, addr, message, datagram } => {
                let effect = Effect::Send { to, addr, datagram, bytes: codec::encode(&message) };
                if self.outbox.is_durable(self.generation_persist) {
                    self.outbox.push_now(effect);
                } else {
                    self.outbox.push(effect);
                }
            }
            peer_membership::Output::Changed { node, from, to } => self.on_liveness(node, from, to, now),
            peer_membership::Output::NewGeneration(generation) => {
                self.generation_persist =
                    self.outbox.persist(vec![(DISK_GENERATION.to_vec(), Some(codec::encode(&generation)))]);
            }
            peer_membership::Output::AddrChanged { node, .. } | peer_membership::Output::ReachabilityChanged(node) => {
                self.routes.node_changed(node, &self.store);
            }
        }
    }

    fn on_liveness(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness, now: Now) {
        self.change_count += 1;
        self.routes.node_changed(node, &self.store);
        self.liveness_dirty = true;
        self.liveness_changed.insert(node);
        if let Some(event_recorder) = &mut self.event_recorder {
            event_recorder.mark_node_changed(node);
        }
        self.schedule_full_plan();
        self.suspicions += u64::from(to == Liveness::Suspect && from != Some(Liveness::Suspect));
        self.refuted += u64::from(to == Liveness::Alive && from == Some(Liveness::Suspect));
        let was_up = from.is_some_and(|l| matches!(l, Liveness::Alive | Liveness::Suspect));
        match to {
            Liveness::Alive if !was_up => {
                self.notice(Notice::NodeUp(node));
                // The node may have restarted from an older disk, so its earlier acknowledgements
                // are no longer valid.
                self.store.forget_peer(node);
                if self.should_sync_eagerly(now) {
                    self.store.start_anti_entropy(node);
                }
            }
            Liveness::Down => {
                self.deregistrations.node_gone(node);
                self.notice(Notice::NodeDown(node));
            }
            Liveness::Alive | Liveness::Suspect | Liveness::Away => {}
        }
        if to == Liveness::Alive {
            self.resend_unacknowledged(node, now);
        }
    }

    /// Passes liveness changes to the lease. Sends the full member list only at first and after a
    /// member was removed, because in a large cluster every member may change in quick succession.
    fn update_lease_liveness(&mut self, now: Now) {
        // New members are also passed incrementally. When thousands of nodes join, sending the full
        // list for each would dominate the run time.
        let mut changed_nodes = std::mem::take(&mut self.liveness_changed);
        changed_nodes.append(&mut self.membership.take_added());
        let removal_count = Some(self.membership.removal_count());
        if std::mem::replace(&mut self.synced_removal_count, removal_count) != removal_count {
            let live = self.liveness();
            return self.lease.set_members(&live, now.mono);
        }
        let with_liveness = |node: NodeId| Some((node, self.membership.member(node)?.liveness));
        let changed: Vec<_> =
            changed_nodes.into_iter().filter(|n| !self.removed.contains(n)).filter_map(with_liveness).collect();
        self.lease.update_members(&changed, now.mono);
    }

    /// Returns the liveness of every member that has not been removed, including this node.
    fn liveness(&self) -> BTreeMap<NodeId, Liveness> {
        let others = self.membership.members().map(|m| (m.node, m.liveness));
        let mut all: BTreeMap<NodeId, Liveness> = others.filter(|(node, _)| !self.removed.contains(node)).collect();
        all.insert(self.me, Liveness::Alive);
        all
    }

    fn on_lease(&mut self, output: peer_lease::Output, now: Now) {
        match output {
            peer_lease::Output::Persist(durable) => {
                let recovery_state = codec::encode(&(durable.promise_floor, durable.restored));
                let lease = (DISK_LEASE.to_vec(), Some(codec::encode(&durable)));
                self.outbox.persist(vec![lease, (DISK_PROMISE_FLOOR.to_vec(), Some(recovery_state))]);
            }
            peer_lease::Output::Send { to, message } if to == self.me => self.outbox.loop_back(message),
            peer_lease::Output::Send { to, message } => self.send(to, &Message::Lease(message)),
            peer_lease::Output::Acquired(term) => {
                self.change_count += 1;
                self.start_leading(term, now);
            }
            peer_lease::Output::Lost(term) => {
                self.change_count += 1;
                self.stop_leading(term);
            }
            peer_lease::Output::VoterSetCommitted(voter_set) => {
                self.change_count += 1;
                self.notice(Notice::VoterSetChanged { voters: voter_set.voters.iter().copied().collect() });
                self.store.set_voters(voter_set.voters.clone());
                self.reset_baseline();
                if let Some(term) = self.lease.held_term(now.mono) {
                    self.store.write(vec![(Key::VoterSet, Some(Value::VoterSet(voter_set)))], term, now);
                    // This must follow the write, which changes the version vector that is
                    // compared.
                    self.sync_lagging_voters();
                }
            }
        }
    }

    fn on_worker(&mut self, output: peer_worker::Output, now: Now) {
        match output {
            peer_worker::Output::Engine { op, operation } => self.outbox.push(Effect::Engine { op, operation }),
            peer_worker::Output::Status(status) => self.unwritten_statuses.push(status),
            peer_worker::Output::Deregister(task) => self.deregister(task, now),
            peer_worker::Output::AwaitDrained { task, deregistered_everywhere } => {
                self.outbox.push_now(Effect::AwaitDrained { task, deregistered_everywhere });
            }
            peer_worker::Output::EngineState { state, info } => self.on_engine_state(state, info, now),
        }
    }

    fn on_engine_state(&mut self, state: EngineState, info: Option<EngineInfo>, now: Now) {
        match (&self.description.engine, &state) {
            (EngineState::Unreachable(_), EngineState::Ready) => {
                self.notice(Notice::Warning("the engine is reachable again".to_owned()));
            }
            (old, EngineState::Unreachable(reason)) if *old != state => self.notice(Notice::Warning(format!(
                "the engine is unreachable: {reason}; its containers are left as they are"
            ))),
            _ => {}
        }
        self.description.engine = state;
        if let Some(info) = info {
            self.description.engine_version = info.version;
            self.description.os = info.os;
            self.description.arch = info.arch;
            self.description.nano_cpus = info.nano_cpus;
            self.description.memory_bytes = info.memory_bytes;
            self.description.engine_labels = info.labels;
        }
        self.write_description(now);
    }

    /// Writes this node's description to the store if it has changed.
    fn write_description(&mut self, now: Now) {
        let key = Key::NodeDescription(self.me);
        let value = Value::NodeDescription(self.description.clone());
        if self.store.get(&key) != Some(&value) {
            self.store.write(vec![(key, Some(value))], Term::ZERO, now);
        }
    }

    fn write_statuses(&mut self, now: Now) {
        if self.unwritten_statuses.is_empty() {
            return;
        }
        // Only the latest status of each task is needed. No other node has seen the intermediate
        // ones.
        let latest: BTreeMap<TaskId, TaskStatus> =
            self.unwritten_statuses.drain(..).map(|status| (status.task, status)).collect();
        let latest: Vec<TaskStatus> = latest.into_values().map(|status| self.with_node_ports(status)).collect();
        let changes: Vec<_> = latest
            .into_iter()
            .filter(|status| self.store.task(status.task).is_some() && self.store.status(status.task) != Some(status))
            .map(|status| (Key::TaskStatus(status.task), Some(Value::TaskStatus(status))))
            .collect();
        for (_, value) in &changes {
            if let Some(Value::TaskStatus(status)) = value {
                let before = self.store.status(status.task);
                // Changes of other fields, such as node ports and timestamps, are not worth
                // logging.
                if before
                    .is_some_and(|b| (b.attempt, b.phase, &b.error) == (status.attempt, status.phase, &status.error))
                {
                    continue;
                }
                let (task, phase, error) = (status.task, status.phase.as_str(), status.error.clone());
                self.outbox.push_now(Effect::Notice(Notice::TaskStatus { task, phase, error }));
            }
        }
        if !changes.is_empty() {
            self.store.write(changes, Term::ZERO, now);
        }
    }

    fn on_store(&mut self, output: peer_store::Output, now: Now) {
        match output {
            peer_store::Output::Persist(writes) => drop(self.outbox.persist(writes)),
            peer_store::Output::Send { to, message } => self.send(to, &message),
            peer_store::Output::Push(records) => self.push_records(records),
            peer_store::Output::Changed(key) => self.on_changed(key, now),
            peer_store::Output::DiskRollback { local_number: had, peer_number: peers_have } => {
                let text = format!(
                    "this node's disk was restored to an earlier state: it has {had} of the {peers_have} writes of an earlier run; the node will not vote until it has recovered its promises from the other voters"
                );
                self.notice(Notice::Warning(text));
                self.lease.on_disk_restored(now.mono);
            }
            peer_store::Output::Rejected { author, reason } => {
                self.notice(Notice::Warning(format!("rejected a record written by node {author}: {reason}")));
            }
        }
    }

    fn on_changed(&mut self, key: Key, now: Now) {
        self.change_count += 1;
        if let Some(event_recorder) = &mut self.event_recorder {
            event_recorder.mark_key_changed(&key);
        }
        if key.is_leader_owned()
            && let Some(record) = self.store.record(&key)
        {
            self.lease.observe_term(record.stamp.term, now.mono);
        }
        match key {
            Key::Task(id) => {
                if let Some(leader_state) = &mut self.leader_state {
                    leader_state.permit_issuer.due = true;
                }
                let (old_service, new_service) = (self.routes.service_of(id), self.store.task(id).map(|t| t.service));
                self.routes.task_changed(id, &self.store);
                if new_service.is_none() {
                    self.node_ports.release(id);
                }
                self.schedule_plan(old_service.into_iter().chain(new_service));
                self.assign(id, now);
            }
            Key::TaskStatus(id) => {
                self.schedule_plan(self.routes.service_of(id));
                self.routes.task_changed(id, &self.store);
                self.restore_status(id);
            }
            Key::Service(id) => {
                self.routes.service_changed(id);
                self.schedule_plan([id]);
            }
            Key::Rollout(service) => self.schedule_plan([service]),
            Key::Revision(service, revision) => {
                self.schedule_plan([service]);
                self.spec(service, revision);
                // The revision contains the options for the service's ports.
                self.routes.service_changed(service);
                let waiting: Vec<TaskId> = self
                    .store
                    .tasks()
                    .filter(|t| t.node == Some(self.me) && t.revision == revision)
                    .map(|t| t.id)
                    .collect();
                for task in waiting {
                    self.assign(task, now);
                }
            }
            Key::NodeDescription(node) => {
                if node == self.me {
                    // A node is the only writer of its description. Overwrite any stale or forged
                    // version.
                    self.write_description(now);
                }
                self.schedule_full_plan();
            }
            Key::NodeSpec(node) => {
                self.schedule_full_plan();
                self.check_removal(node, now);
            }
            Key::VoterSet => {
                if let Some(Value::VoterSet(voter_set)) = self.store.get(&Key::VoterSet) {
                    self.lease.learn_voter_set(voter_set.clone(), now.mono);
                }
            }
            Key::Object(kind, id) => self.on_object_changed(kind, id, now),
            Key::TaskHistoryLimit => self.schedule_full_plan(),
            Key::Cluster => {}
        }
    }

    /// Writes a local task's status again if it was deleted or overwritten. A leader deletes a
    /// status that it receives before the task's record. Another node may also have written a
    /// status for a task that is not its own.
    fn restore_status(&mut self, id: TaskId) {
        if !is_injected(Bug::DeletedStatusNotRewritten)
            && self.store.status(id).is_none_or(|status| status.node != self.me)
            && self.store.task(id).is_some_and(|t| t.node == Some(self.me))
            && let Some(status) = self.worker.status(id)
        {
            self.unwritten_statuses.push(status.clone());
        }
    }

    /// Passes a task to the worker if it is assigned to this node. Otherwise removes it from the
    /// worker.
    fn assign(&mut self, id: TaskId, now: Now) {
        let Some(task) = self.store.task(id) else {
            self.worker.remove_task(id, now);
            return;
        };
        if task.node != Some(self.me) {
            // A later leader that had not seen the assignment to this node has overridden it.
            if self.worker.status(id).is_some() {
                self.worker.remove_task(id, now);
            }
            return;
        }
        let revision = self.store.revision(task.service, task.revision);
        let auth = revision.and_then(|r| r.registry_auth.clone());
        let task = task.clone();
        let spec = self.spec(task.service, task.revision);
        let service_name = match (self.store.service(task.service), &spec) {
            (Some(service), _) => service.name.clone(),
            (None, Some(spec)) => spec.name.clone(),
            (None, None) => String::new(),
        };
        let published = self.store.service(task.service).map(|s| s.ports.as_slice()).unwrap_or_default();
        let ingress = published.iter().any(|p| p.mode == PublishMode::Ingress);
        let recorded = self.store.status(id).filter(|s| s.node == self.me).cloned();
        // A stopping task no longer needs its secrets, configs and networks.
        let live_spec = spec.as_ref().filter(|_| task.desired.is_live());
        let references = live_spec.map(|spec| self.resolve_references(spec, &service_name));
        // Withhold the spec until all referenced records have arrived, so that the task waits.
        let spec = spec.filter(|_| references != Some(None));
        let (files, networks) = references.flatten().unwrap_or_default();
        self.worker.assign(
            Assignment { task, service_name, spec, auth, ingress, files, networks, stored_status: recorded },
            now,
        );
    }

    /// Returns the parsed spec of a revision, or `None` if its record is missing or invalid. Specs
    /// are validated before they are written, so an invalid one comes from a newer version or a
    /// malicious node. Its service is left unchanged.
    fn spec(&mut self, service: peer_model::ids::ServiceId, id: RevisionId) -> Option<Arc<ServiceSpec>> {
        if let Some(spec) = self.specs.get(&id) {
            return Some(spec.clone());
        }
        let parsed = spec::parse(&self.store.revision(service, id)?.spec_json);
        match parsed {
            Ok(spec) => {
                let spec = Arc::new(spec);
                self.specs.insert(id, spec.clone());
                Some(spec)
            }
            Err(error) => {
                self.notice(Notice::Warning(format!("cannot parse a revision of service {service}: {error}")));
                None
            }
        }
    }

    fn node_spec(&self, node: NodeId) -> NodeSpec {
        match self.store.get(&Key::NodeSpec(node)) {
            Some(Value::NodeSpec(node_spec)) => node_spec.clone(),
            _ => NodeSpec::new(node),
        }
    }

    /// Removes a node from all subsystems immediately if an operator has removed it from the
    /// cluster.
    fn check_removal(&mut self, node: NodeId, now: Now) {
        if !self.node_spec(node).removed {
            return;
        }
        if node == self.me {
            return self.end_membership(now);
        }
        if !self.removed.insert(node) {
            return;
        }
        self.membership.remove(node);
        self.store.forget_peer(node);
        self.lease.forget_voter(node, now.mono);
        self.deregistrations.node_gone(node);
        self.routes.node_changed(node, &self.store);
        self.liveness_dirty = true;
        self.ban_due = true;
        self.inherit_voter_set(now);
    }

    /// Handles a member's report that this node was removed. Members ban a removed node
    /// immediately, so this report usually arrives instead of the removal record. Trusting one
    /// member is no extra risk, because any member could write that record.
    fn handle_rejected_as_removed(&mut self, by: NodeId, now: Now) {
        if self.removed.contains(&by) {
            return;
        }
        self.rejected_by.insert(by);
        self.end_membership(now);
    }

    /// Stops all local containers and then the agent, after this node was removed. The cluster no
    /// longer routes to or manages these containers.
    fn end_membership(&mut self, now: Now) {
        if !self.removed.insert(self.me) {
            return;
        }
        self.notice(Notice::Removed);
        self.lease.release(now.mono);
        let local_tasks: Vec<TaskId> = self.store.tasks().filter(|t| t.node == Some(self.me)).map(|t| t.id).collect();
        for task in local_tasks {
            self.worker.remove_task(task, now);
        }
        self.worker.remove_all_tasks(now);
        self.stop_deadline.get_or_insert(now.mono + REMOVAL_TIMEOUT);
    }

    /// Makes one surviving node the voter if all voters were removed, for example when the only
    /// voter of a two-node cluster leaves. No voter remains to hand over its vote, and no node can
    /// still hold the lease.
    fn inherit_voter_set(&mut self, now: Now) {
        let voters = &self.lease.voter_set().voters;
        if voters.is_empty() || !voters.iter().all(|v| self.removed.contains(v)) {
            return;
        }
        let live = self.liveness();
        let first = live.iter().find(|(_, l)| **l <= Liveness::Suspect).map(|(node, _)| *node);
        if first == Some(self.me) {
            self.notice(Notice::Warning("all voters were removed: this node forms a new voter set".to_owned()));
            self.lease.replace_removed_voters(now.mono);
        }
    }

    fn handle_mesh(&mut self, event: MeshEvent, now: Now) {
        match event {
            MeshEvent::Applied { version } => self.routes.applied = self.routes.applied.max(version),
            MeshEvent::Drained { task } => self.worker.handle_drained(task, now),
            MeshEvent::PortsBlocked(ports) => {
                self.log_blocked_ports(&ports);
                self.description.blocked_ports = ports;
                self.write_description(now);
            }
        }
    }

    fn log_blocked_ports(&mut self, ports: &BTreeMap<u16, String>) {
        let describe_published = |port: u16| {
            let publishes = |s: &&peer_model::service::Service| s.ports.iter().any(|p| p.published == port);
            self.store.services().find(publishes).map(|service| format!("port {port} of service {}", service.name))
        };
        let describe = |port: u16| describe_published(port).unwrap_or_else(|| format!("port {port}"));
        let old = &self.description.blocked_ports;
        let blocked = ports.iter().filter(|(port, reason)| old.get(*port) != Some(*reason));
        let blocked = blocked.map(|(port, reason)| format!("{} can't be opened here: {reason}", describe(*port)));
        // A port that is no longer published was not opened, so it is not reported.
        let open = old.keys().filter(|port| !ports.contains_key(*port)).filter_map(|port| describe_published(*port));
        let open = open.map(|port| format!("{port} is open now"));
        for text in blocked.chain(open).collect::<Vec<_>>() {
            self.notice(Notice::Warning(text));
        }
    }

    fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.me { Some(self.addr) } else { self.membership.member(node).map(|m| m.addr) }
    }

    fn run_housekeeping(&mut self, now: Now) {
        let table = codec::encode(&self.membership.snapshot());
        if table != self.members_persisted {
            self.members_persisted.clone_from(&table);
            self.outbox.persist(vec![(DISK_MEMBERS.to_vec(), Some(table))]);
        }
        let members: Vec<NodeId> = self.store.nodes().into_iter().filter(|n| !self.removed.contains(n)).collect();
        self.store.set_voters(self.lease.voter_set().voters.clone());
        if self.clock_jumps.stable_for(now) >= MIN_CLOCK_STABILITY.min(self.tombstone_retention) {
            self.store.collect_tombstones(&members, self.tombstone_retention, now);
        }
        self.stop_orphans(now);
        // Keep the specs of removed services too. Their tasks reserve resources until they have
        // stopped.
        let known: BTreeSet<RevisionId> = self.store.all_revisions().map(|(_, revision)| revision).collect();
        self.specs.retain(|id, _| known.contains(id));
        // When a task moves to its next attempt, its address changes without an engine event.
        self.refresh_addresses();
        self.routes.mark_members_dirty();
    }

    fn notice(&mut self, notice: Notice) {
        self.outbox.push_now(Effect::Notice(notice));
    }

    fn jittered(&mut self, period: Duration) -> Duration {
        use rand::RngExt;
        period.mul_f64(self.rng.random_range(0.8..1.2))
    }
}

const _: () = assert!(limits::MAX_DIRECT_PUSH_NODES >= 5, "every voter must receive every push");
