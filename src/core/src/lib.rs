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
pub mod cluster_events;
mod node_ports;
pub mod io;
mod leader;
mod objects;
mod outbox;
mod fencing;
mod replication;
mod requests;
mod idle_backoff;
mod routing;
mod clock_jump;
mod orphans;
#[cfg(test)]
mod tests;
pub mod view;
mod queries;
mod deregister;
pub mod inspect;
mod quorum_probe;

pub use boot::BootError;

use io::{Effect, Event, MeshEvent, Notice, PersistId};
use outbox::Outbox;
use peer_lease::Lease;
use peer_membership::Membership;
use peer_model::engine::{EngineEvent, EngineInfo};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits;
use peer_model::node::{EngineState, Liveness, NodeFact, NodePolicy};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::spec::{self, PublishMode, ServiceSpec};
use peer_model::task::{TaskPhase, TaskStatus};
use peer_model::time::{Mono, Now, Wall, sooner};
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
const DISK_BUMP: &[u8] = b"bump";
const DISK_LEASE: &[u8] = b"lease";
const DISK_VOWS: &[u8] = b"vows";
const DISK_MEMBERS: &[u8] = b"members";
const DISK_PERMITS: &[u8] = b"permits";

/// How long the wall clock must run without a jump before it is used to collect tombstones.
/// Collecting one too early is unsafe, because a disk restored from a snapshot may still contain
/// the deleted record.
const STEADY_FOR: Duration = Duration::from_secs(600);
/// The period after startup during which many other nodes may be starting too.
const YOUTH: Duration = Duration::from_secs(10);
/// The interval of housekeeping, such as persisting the member table and collecting tombstones.
const TIDY_EVERY: Duration = Duration::from_secs(5);
/// How long a removed node may take to stop its containers before the agent exits.
const REMOVAL_LIMIT: Duration = Duration::from_secs(30);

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
    bump_persist: PersistId,
    store: Store,
    lease: Lease,
    worker: Worker,
    fact: NodeFact,
    leading: Option<Box<leader::Leading>>,
    /// Cache of parsed service specs.
    specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    /// Statuses of local tasks that are not yet written to the store.
    statuses: Vec<TaskStatus>,
    deliveries: node_ports::Deliveries,
    pending: Vec<requests::PendingWrite>,
    word_takes: quorum_probe::WordTakes,
    withdrawals: deregister::Withdrawals,
    questions: fencing::Questions,
    routes: routing::Routes,
    removed: BTreeSet<NodeId>,
    /// Members that rejected this node as removed. Each of them has stored the removal record.
    turned_away_by: BTreeSet<NodeId>,
    ban_due: bool,
    tombstone_retention: Duration,
    steady: clock_jump::Steady,
    strays: orphans::Strays,
    members_persisted: Vec<u8>,
    passing: replication::Passing,
    /// The start of the current one-second window, and the number of newly live nodes selected for
    /// anti-entropy in it.
    greeted: (Mono, usize),
    next_exchange: Mono,
    young_until: Mono,
    started: Wall,
    next_tidy: Mono,
    /// When the agent must exit at the latest, if it is shutting down.
    stopping: Option<Mono>,
    liveness_dirty: bool,
    /// Nodes whose liveness changed since the lease was last updated.
    liveness_news: BTreeSet<NodeId>,
    /// The value of [`Membership::removal_count`] when the lease last received the full member
    /// list.
    told_of_all: Option<u64>,
    /// How often this node has suspected another member. Used for metrics, as is `refuted`.
    suspicions: u64,
    refuted: u64,
    /// `None` unless event recording is enabled.
    chronicle: Option<cluster_events::Chronicle>,
    /// See [`Core::change_count`].
    changes: u64,
    stir: idle_backoff::Stir,
    /// The time of the latest event. Queries use it as the current time.
    last_now: Now,
}

impl Core {
    /// Returns when the driver must next send [`Event::Wake`].
    pub fn deadline(&self) -> Option<Mono> {
        let mut next = Some(self.next_exchange.min(self.next_tidy));
        next = sooner(next, self.membership.deadline());
        next = sooner(next, self.lease.deadline());
        next = sooner(next, self.worker.deadline());
        next = sooner(next, self.outbox.deadline());
        next = sooner(next, self.stopping);
        next = sooner(next, self.withdrawals.deadline());
        next = sooner(next, self.questions.deadline());
        next = sooner(next, self.passing.at);
        next = sooner(next, self.leading.as_ref().and_then(|l| l.deadline()));
        let disk_in_trouble = self.outbox.trouble().is_some();
        sooner(next, self.pending.iter().map(|p| p.next_look(disk_in_trouble)).min())
    }

    /// Returns a counter that increases whenever a record, a node's liveness or the lease changes.
    /// Two things in the views can change without it: lease grants to another node, and the number
    /// of nodes that have stored a write.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the next effect. The driver must drain all effects after [`Core::boot`] and after
    /// each [`Core::handle`].
    pub fn poll_effect(&mut self) -> Option<Effect> {
        loop {
            match self.outbox.poll()? {
                // A failing disk delayed this operation until the worker abandoned it.
                Effect::Engine { op, .. } if !self.worker.awaits(op) => {}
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
            Event::Unattended { node } => {
                if let Some(leading) = &mut self.leading {
                    leading.memory.permits.runs_unattended(node, now.mono);
                }
            }
            Event::TurnedAway { by } => self.handle_turned_away(by, now),
            Event::Wake => {}
            Event::Persisted(id) => self.outbox.persisted(id),
            Event::PersistFailed { id, why } => {
                self.notice(Notice::Warning(format!("disk write failed: {why}")));
                self.outbox.persist_failed(id, why, now.mono);
            }
            Event::Engine(event) => {
                let observed = matches!(event, EngineEvent::Observed(_));
                self.worker.handle_engine(event, now);
                if observed {
                    self.note_addresses();
                }
            }
            Event::Mesh(event) => self.handle_mesh(event, now),
            Event::Request { id, request } => self.handle_request(id, request, now),
        }
        self.handle_timers(now);
        self.settle(now);
        self.notice_stir(now);
    }

    fn handle_timers(&mut self, now: Now) {
        let due = |at: Option<Mono>| at.is_some_and(|at| at <= now.mono);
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
        if due(Some(self.next_exchange)) {
            self.exchange_with_someone(now);
            let every = self.exchange_every(now);
            self.next_exchange = now.mono + self.jittered(every);
        }
        if due(Some(self.next_tidy)) {
            self.next_tidy = now.mono + TIDY_EVERY;
            self.tidy(now);
            self.listen_to_the_lease(now);
        }
        self.pass_on_what_came(now);
        self.resend_withdrawals(now);
        // A node that accepted its own removal must replicate that write before it exits, because
        // no other node has it.
        let cleared = self.removed.contains(&self.me) && self.worker.is_idle() && self.pending.is_empty();
        if self
            .stopping
            .is_some_and(|at| at <= now.mono || (cleared && self.outbox.is_durable(self.outbox.last_persist())))
        {
            self.stopping = None;
            self.outbox.push(Effect::Stopped);
        }
    }

    /// Forwards outputs between the subsystems until none remain.
    fn settle(&mut self, now: Now) {
        let mut is_new = true;
        loop {
            for message in self.outbox.release() {
                self.lease.handle(self.me, message, now.mono);
                is_new = true;
            }
            while let Some(output) = self.membership.poll_output() {
                self.on_membership(output, now);
                is_new = true;
            }
            if std::mem::take(&mut self.liveness_dirty) {
                self.tell_lease_who_lives(now);
            }
            while let Some(output) = self.lease.poll_output() {
                self.on_lease(output, now);
                is_new = true;
            }
            while let Some(output) = self.worker.poll_output() {
                self.on_worker(output, now);
                is_new = true;
            }
            self.write_statuses(now);
            while let Some(output) = self.store.poll_output() {
                self.on_store(output, now);
                is_new = true;
            }
            if !is_new {
                // The steps below made no progress last time, and their inputs have not changed
                // since.
                break;
            }
            is_new = self.ask_for_leave(now);
            is_new |= self.lead(now);
            is_new |= self.publish_routes();
            is_new |= self.check_withdrawals(now);
            is_new |= self.answer_seen();
            self.check_pending(now);
            is_new |= self.time_a_word(now);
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
                if self.outbox.is_durable(self.bump_persist) {
                    self.outbox.push_now(effect);
                } else {
                    self.outbox.push(effect);
                }
            }
            peer_membership::Output::Changed { node, from, to } => self.on_liveness(node, from, to, now),
            peer_membership::Output::Bump(bump) => {
                self.bump_persist = self.outbox.persist(vec![(DISK_BUMP.to_vec(), Some(codec::encode(&bump)))]);
            }
            peer_membership::Output::AddrChanged { node, .. } | peer_membership::Output::Reach(node) => {
                self.routes.node_changed(node, &self.store);
            }
        }
    }

    fn on_liveness(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness, now: Now) {
        self.changes += 1;
        self.routes.node_changed(node, &self.store);
        self.liveness_dirty = true;
        self.liveness_news.insert(node);
        if let Some(chronicle) = &mut self.chronicle {
            chronicle.stir(node);
        }
        self.plan_all_soon();
        self.suspicions += u64::from(to == Liveness::Suspect && from != Some(Liveness::Suspect));
        self.refuted += u64::from(to == Liveness::Alive && from == Some(Liveness::Suspect));
        let was_up = from.is_some_and(|l| matches!(l, Liveness::Alive | Liveness::Suspect));
        match to {
            Liveness::Alive if !was_up => {
                self.notice(Notice::NodeUp(node));
                // The node may have restarted from an older disk, so its earlier acknowledgements
                // are no longer valid.
                self.store.forget_peer(node);
                if self.greets(now) {
                    self.store.compare(node);
                }
            }
            Liveness::Down => {
                self.withdrawals.node_gone(node);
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
    fn tell_lease_who_lives(&mut self, now: Now) {
        // New members are also passed incrementally. When thousands of nodes join, sending the full
        // list for each would dominate the run time.
        let mut news = std::mem::take(&mut self.liveness_news);
        news.append(&mut self.membership.take_added());
        let taken_out = Some(self.membership.taken_out());
        if std::mem::replace(&mut self.told_of_all, taken_out) != taken_out {
            let live = self.liveness();
            return self.lease.set_live(&live, now.mono);
        }
        let known = |node: NodeId| Some((node, self.membership.member(node)?.liveness));
        let changed: Vec<_> = news.into_iter().filter(|n| !self.removed.contains(n)).filter_map(known).collect();
        self.lease.saw(&changed, now.mono);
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
                let doubt = codec::encode(&(durable.floor, durable.put_back));
                let lease = (DISK_LEASE.to_vec(), Some(codec::encode(&durable)));
                self.outbox.persist(vec![lease, (DISK_VOWS.to_vec(), Some(doubt))]);
            }
            peer_lease::Output::Send { to, message } if to == self.me => self.outbox.loop_back(message),
            peer_lease::Output::Send { to, message } => self.send(to, &Message::Lease(message)),
            peer_lease::Output::Acquired(term) => {
                self.changes += 1;
                self.start_leading(term, now);
            }
            peer_lease::Output::Lost(term) => {
                self.changes += 1;
                self.stop_leading(term);
            }
            peer_lease::Output::Electorate(electorate) => {
                self.changes += 1;
                self.notice(Notice::ElectorateChanged { voters: electorate.voters.iter().copied().collect() });
                self.store.remember(electorate.voters.clone());
                self.settle_electorate();
                if let Some(term) = self.lease.held(now.mono) {
                    self.store.write(vec![(Key::Electorate, Some(Value::Electorate(electorate)))], term, now);
                    // This must follow the write, which changes the version vector that is
                    // compared.
                    self.ask_voters_behind();
                }
            }
        }
    }

    fn on_worker(&mut self, output: peer_worker::Output, now: Now) {
        match output {
            peer_worker::Output::Engine { op, what } => self.outbox.push(Effect::Engine { op, what }),
            peer_worker::Output::Status(status) => self.statuses.push(status),
            peer_worker::Output::Withdraw(task) => self.withdraw(task, now),
            peer_worker::Output::AwaitDrained { task, everywhere } => {
                self.outbox.push_now(Effect::AwaitDrained { task, everywhere });
            }
            peer_worker::Output::EngineState { state, info } => self.on_engine_state(state, info, now),
        }
    }

    fn on_engine_state(&mut self, state: EngineState, info: Option<EngineInfo>, now: Now) {
        match (&self.fact.engine, &state) {
            (EngineState::Unreachable(_), EngineState::Ready) => {
                self.notice(Notice::Warning("the engine is reachable again".to_owned()));
            }
            (old, EngineState::Unreachable(why)) if *old != state => self.notice(Notice::Warning(format!(
                "the engine is unreachable: {why}; its containers are left as they are"
            ))),
            _ => {}
        }
        self.fact.engine = state;
        if let Some(info) = info {
            self.fact.engine_version = info.version;
            self.fact.os = info.os;
            self.fact.arch = info.arch;
            self.fact.nano_cpus = info.nano_cpus;
            self.fact.memory_bytes = info.memory_bytes;
            self.fact.engine_labels = info.labels;
        }
        self.write_fact(now);
    }

    /// Writes this node's description to the store if it has changed.
    fn write_fact(&mut self, now: Now) {
        let key = Key::NodeFact(self.me);
        let value = Value::NodeFact(self.fact.clone());
        if self.store.get(&key) != Some(&value) {
            self.store.write(vec![(key, Some(value))], Term::ZERO, now);
        }
    }

    fn write_statuses(&mut self, now: Now) {
        if self.statuses.is_empty() {
            return;
        }
        // Only the latest status of each task is needed. No other node has seen the intermediate
        // ones.
        let latest: BTreeMap<TaskId, TaskStatus> =
            self.statuses.drain(..).map(|status| (status.task, status)).collect();
        let latest: Vec<TaskStatus> = latest.into_values().map(|status| self.with_deliveries(status)).collect();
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
            peer_store::Output::Rewound { had, peers_have } => {
                let text = format!(
                    "this node's disk was restored to an earlier state: it has {had} of the {peers_have} writes of an earlier run; the node will not vote until it has recovered its promises from the other voters"
                );
                self.notice(Notice::Warning(text));
                self.lease.disk_was_put_back(now.mono);
            }
            peer_store::Output::Refused { author, why } => {
                self.notice(Notice::Warning(format!("rejected a record written by node {author}: {why}")));
            }
        }
    }

    fn on_changed(&mut self, key: Key, now: Now) {
        self.changes += 1;
        if let Some(chronicle) = &mut self.chronicle {
            chronicle.touch(&key);
        }
        if key.is_decision()
            && let Some(record) = self.store.record(&key)
        {
            self.lease.saw_term(record.stamp.term, now.mono);
        }
        match key {
            Key::Task(id) => {
                if let Some(leading) = &mut self.leading {
                    leading.desk.due = true;
                }
                let (was, is) = (self.routes.service_of(id), self.store.task(id).map(|t| t.service));
                self.routes.task_changed(id, &self.store);
                if is.is_none() {
                    self.deliveries.forget(id);
                }
                self.plan_soon(was.into_iter().chain(is));
                self.assign(id, now);
            }
            Key::TaskStatus(id) => {
                self.plan_soon(self.routes.service_of(id));
                self.routes.task_changed(id, &self.store);
                self.insist(id);
            }
            Key::Service(id) => {
                self.routes.service_changed(id);
                self.plan_soon([id]);
            }
            Key::Rollout(service) => self.plan_soon([service]),
            Key::Revision(service, revision) => {
                self.plan_soon([service]);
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
            Key::NodeFact(node) => {
                if node == self.me {
                    // A node is the only writer of its description. Overwrite any stale or forged
                    // version.
                    self.write_fact(now);
                }
                self.plan_all_soon();
            }
            Key::NodePolicy(node) => {
                self.plan_all_soon();
                self.check_removal(node, now);
            }
            Key::Electorate => {
                if let Some(Value::Electorate(electorate)) = self.store.get(&Key::Electorate) {
                    self.lease.learn(electorate.clone(), now.mono);
                }
            }
            Key::Object(kind, id) => self.on_object(kind, id, now),
            Key::History => self.plan_all_soon(),
            Key::Cluster => {}
        }
    }

    /// Writes a local task's status again if it was deleted or overwritten. A leader deletes a
    /// status that it receives before the task's record. Another node may also have written a
    /// status for a task that is not its own.
    fn insist(&mut self, id: TaskId) {
        if !is_planted(Bug::NoInsisting)
            && self.store.status(id).is_none_or(|status| status.node != self.me)
            && self.store.task(id).is_some_and(|t| t.node == Some(self.me))
            && let Some(status) = self.worker.status(id)
        {
            self.statuses.push(status.clone());
        }
    }

    /// Passes a task to the worker if it is assigned to this node. Otherwise removes it from the
    /// worker.
    fn assign(&mut self, id: TaskId, now: Now) {
        let Some(task) = self.store.task(id) else {
            self.worker.forget(id, now);
            return;
        };
        if task.node != Some(self.me) {
            // A later leader that had not seen the assignment to this node has overridden it.
            if self.worker.status(id).is_some() {
                self.worker.forget(id, now);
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
        let wanted = spec.as_ref().filter(|_| task.desired.is_live());
        let referred = wanted.map(|spec| self.referred(spec, &service_name));
        // Withhold the spec until all referenced records have arrived, so that the task waits.
        let spec = spec.filter(|_| referred != Some(None));
        let (files, networks) = referred.flatten().unwrap_or_default();
        self.worker.assign(Assignment { task, service_name, spec, auth, ingress, files, networks, recorded }, now);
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

    fn policy(&self, node: NodeId) -> NodePolicy {
        match self.store.get(&Key::NodePolicy(node)) {
            Some(Value::NodePolicy(policy)) => policy.clone(),
            _ => NodePolicy::new(node),
        }
    }

    /// Removes a node from all subsystems immediately if an operator has removed it from the
    /// cluster.
    fn check_removal(&mut self, node: NodeId, now: Now) {
        if !self.policy(node).removed {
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
        self.withdrawals.node_gone(node);
        self.routes.node_changed(node, &self.store);
        self.liveness_dirty = true;
        self.ban_due = true;
        self.inherit_electorate(now);
    }

    /// Handles a member's report that this node was removed. Members ban a removed node
    /// immediately, so this report usually arrives instead of the removal record. Trusting one
    /// member is no extra risk, because any member could write that record.
    fn handle_turned_away(&mut self, by: NodeId, now: Now) {
        if self.removed.contains(&by) {
            return;
        }
        self.turned_away_by.insert(by);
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
        let mine: Vec<TaskId> = self.store.tasks().filter(|t| t.node == Some(self.me)).map(|t| t.id).collect();
        for task in mine {
            self.worker.forget(task, now);
        }
        self.worker.abandon(now);
        self.stopping.get_or_insert(now.mono + REMOVAL_LIMIT);
    }

    /// Makes one surviving node the voter if all voters were removed, for example when the only
    /// voter of a two-node cluster leaves. No voter remains to hand over its vote, and no node can
    /// still hold the lease.
    fn inherit_electorate(&mut self, now: Now) {
        let voters = &self.lease.electorate().voters;
        if voters.is_empty() || !voters.iter().all(|v| self.removed.contains(v)) {
            return;
        }
        let live = self.liveness();
        let first = live.iter().find(|(_, l)| **l <= Liveness::Suspect).map(|(node, _)| *node);
        if first == Some(self.me) {
            self.notice(Notice::Warning("all voters were removed: this node forms a new voter set".to_owned()));
            self.lease.inherit(now.mono);
        }
    }

    fn handle_mesh(&mut self, event: MeshEvent, now: Now) {
        match event {
            MeshEvent::Applied { version } => self.routes.applied = self.routes.applied.max(version),
            MeshEvent::Drained { task } => self.worker.handle_drained(task, now),
            MeshEvent::Blocked(ports) => {
                self.tell_blocked(&ports);
                self.fact.blocked_ports = ports;
                self.write_fact(now);
            }
        }
    }

    fn tell_blocked(&mut self, ports: &BTreeMap<u16, String>) {
        let publisher = |port: u16| {
            let publishes = |s: &&peer_model::service::Service| s.ports.iter().any(|p| p.published == port);
            self.store.services().find(publishes).map(|service| format!("port {port} of service {}", service.name))
        };
        let named = |port: u16| publisher(port).unwrap_or_else(|| format!("port {port}"));
        let old = &self.fact.blocked_ports;
        let blocked = ports.iter().filter(|(port, why)| old.get(*port) != Some(*why));
        let blocked = blocked.map(|(port, why)| format!("{} can't be opened here: {why}", named(*port)));
        // A port that is no longer published was not opened, so it is not reported.
        let open = old.keys().filter(|port| !ports.contains_key(*port)).filter_map(|port| publisher(*port));
        let open = open.map(|port| format!("{port} is open now"));
        for text in blocked.chain(open).collect::<Vec<_>>() {
            self.notice(Notice::Warning(text));
        }
    }

    fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.me { Some(self.addr) } else { self.membership.member(node).map(|m| m.addr) }
    }

    fn tidy(&mut self, now: Now) {
        let table = codec::encode(&self.membership.table());
        if table != self.members_persisted {
            self.members_persisted.clone_from(&table);
            self.outbox.persist(vec![(DISK_MEMBERS.to_vec(), Some(table))]);
        }
        let members: Vec<NodeId> = self.store.nodes().into_iter().filter(|n| !self.removed.contains(n)).collect();
        self.store.remember(self.lease.electorate().voters.clone());
        if self.steady.look(now) >= STEADY_FOR.min(self.tombstone_retention) {
            self.store.collect_tombstones(&members, self.tombstone_retention, now);
        }
        self.stop_strays(now);
        // Keep the specs of removed services too. Their tasks reserve resources until they have
        // stopped.
        let known: BTreeSet<RevisionId> = self.store.all_revisions().map(|(_, revision)| revision).collect();
        self.specs.retain(|id, _| known.contains(id));
        // When a task moves to its next attempt, its address changes without an engine event.
        self.note_addresses();
        self.routes.look_at_members();
    }

    fn notice(&mut self, notice: Notice) {
        self.outbox.push_now(Effect::Notice(notice));
    }

    fn jittered(&mut self, period: Duration) -> Duration {
        use rand::RngExt;
        period.mul_f64(self.rng.random_range(0.8..1.2))
    }
}

const _: () = assert!(limits::PUSH_TO_ALL_NODES >= 5, "every voter must receive every push");
