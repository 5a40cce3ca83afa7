//! The simulated agents' I/O layer.
//!
//! It starts and stops the agents, passes events to their cores, and executes the effects. Each
//! effect passes the relevant checks and then goes to a simulated driver.

use super::acme::{self, Ca};
use super::check::membership::LivenessNotice;
use super::check::{self, Checkers};
use super::clock::MS;
use super::context::Context;
use super::disk::{Blob, Writes};
use super::engine::Outage;
use super::event::{EngineSimEvent, SimEvent};
use super::exemptions::Exemption;
use super::joins::Joins;
use super::metrics::{self, DownNotice, Metrics};
use super::net::Net;
use super::node::{Nodes, ProcessEnd};
use super::notices;
use super::plan::Plan;
use super::requests::{Attempt, Requests};
use super::standby;
use super::trace::TimelineEvent;
use crate::hash::Hash;
use crate::rng::Rng;
use peer_core::Core;
use peer_core::inspect::PersistedState;
use peer_core::io::{
    Boot, Effect, Event, FirstBoot, Notice, PersistId, Request, RequestId, Timing,
};
use peer_core::work::WorkKind;
use peer_model::engine::{EngineOp, OpError, OpId};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use peer_model::nodes::Availability;
use peer_model::record::{Key, Value};
use peer_model::trust::Role;
use peer_model::wire::message::MemberEntry;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The delay before the next attempt to start an agent that could not start.
const START_RETRY_US: u64 = 500 * MS;

/// The system under test: the machines, the network between them, and the checkers that observe
/// them.
pub struct Cluster {
    /// The cluster's id.
    pub id: ClusterId,
    /// The protocol timing of all agents.
    pub timing: Timing,
    /// The machines.
    pub nodes: Nodes,
    /// The network.
    pub net: Net,
    /// The safety checkers.
    pub check: Checkers,
    /// The operators' requests.
    pub requests: Requests,
    /// The joins in progress.
    pub joins: Joins,
    /// The certificate authority.
    pub ca: Ca,
    /// The most recently reported voter set.
    pub voters: Vec<NodeId>,
    /// Random stream for ids, boots, clock errors and route table delays.
    rng: Rng,
    /// Random stream for disk latencies and crashes.
    disk_rng: Rng,
    /// Random stream for the secrets of cores and operators.
    secret_rng: Rng,
    disk_latency_us: u64,
    /// The running hash of all event times, messages and disk writes.
    pub hash: Hash,
    /// If set, events for the cores are collected here instead of being delivered. See
    /// [`super::conformance`].
    pub captured_events: Option<Vec<(usize, Event)>>,
    /// Set only for scale benchmarks.
    pub metrics: Option<Metrics>,
}

impl Cluster {
    /// Creates the cluster of a plan. No agent is running yet.
    pub fn new(plan: &Plan) -> Self {
        let mut rng = Rng::for_purpose(plan.seed, "world");
        let nodes = Nodes::new(plan, &mut rng);

        let mut timing = Timing::default();
        if let Some(secs) = plan.conditions.tombstone_retention_s {
            timing.tombstone_retention = Duration::from_secs(secs);
        }
        if let Some(secs) = plan.conditions.rebalance_delay_s {
            timing.rebalance_delay = Duration::from_secs(secs);
        }

        Self {
            id: ClusterId::from_u128(rng.next_u128()),
            net: Net::new(plan),
            check: Checkers::new(nodes.len(), &timing),
            timing,
            nodes,
            requests: Requests::new(plan.seed),
            joins: Joins::new(plan.seed),
            ca: Ca::new(plan.seed),
            voters: Vec::new(),
            rng,
            disk_rng: Rng::for_purpose(plan.seed, "disk"),
            secret_rng: Rng::for_purpose(plan.seed, "secrets"),
            disk_latency_us: plan.conditions.disk_latency_us,
            hash: Hash::default(),
            captured_events: None,
            metrics: None,
        }
    }

    /// Starts node `n`'s agent from the contents of its disk. A new machine joins first. Tries
    /// again later if there is no member to join through, or if it is not yet safe to start from a
    /// restored disk.
    pub fn start(&mut self, ctx: &mut Context, n: usize) {
        if self.nodes[n].core.is_some() || self.nodes[n].gone {
            return;
        }

        let node = &self.nodes[n];
        let is_new_machine = node.disk.image().is_empty() && node.first_boot.is_none();
        if is_new_machine {
            // The join starts the agent when it has succeeded.
            if !node.is_founding_member {
                self.joins.start(ctx, n, node.id);
                return;
            }

            if n == 0 {
                let mut values = self.founding_admissions();
                values.push(settings_with_standing_tokens());
                self.nodes[n].first_boot = Some(first_boot(None, values));
            } else if let Some(contact) = self.find_contact(n) {
                self.enroll(n, contact, self.nodes[n].planned_role);
            } else {
                ctx.schedule_in(START_RETRY_US, SimEvent::Start { node: n });
                return;
            }
        }

        if self.is_unsafe_restored_start(n) && ctx.is_exempt(Exemption::RestoredNodeIsolated) {
            if self.only_crashed_leader_has_last_term(n) {
                ctx.coverage
                    .hit("a restored node waited for the last leader");
            }
            ctx.schedule_in(START_RETRY_US, SimEvent::Start { node: n });
            return;
        }

        self.nodes[n].starts_from_snapshot = false;
        self.boot(ctx, n);
    }

    /// Boots node `n`'s core and connects it to its engine.
    fn boot(&mut self, ctx: &mut Context, n: usize) {
        self.check.before_start(ctx, &self.nodes[n]);

        let image = self.nodes[n].disk.image().to_map();
        let first = if image.is_empty() {
            self.nodes[n].first_boot.clone()
        } else {
            None
        };
        let boot = self.boot_config(n, image, first);

        let node = &mut self.nodes[n];
        node.begin_generation(ctx);
        match Core::boot(boot, node.clock.now(ctx.now)) {
            Ok(core) => node.core = Some(core),
            Err(peer_core::BootError::Outdated(_)) if !node.runs_next_release() => {
                ctx.coverage.hit("an outdated agent refused to start");
                node.installed_release = super::releases::NEXT_RELEASE;
                ctx.schedule_in(START_RETRY_US, SimEvent::Start { node: n });
                return;
            }
            Err(error) => {
                ctx.report_violation("boot", || {
                    format!("n{n} failed to start from its own disk: {error}")
                });
                return;
            }
        }

        ctx.log(Some(n), || {
            format!("started (generation {})", node.generation)
        });
        ctx.mark(|| TimelineEvent::AgentRunning(n, true));

        self.check.after_start(ctx, &mut self.nodes, n);
        let (engine, host) = self.nodes[n].engine_and_host();
        engine.attach(ctx, host);

        self.after_event(ctx, n);
    }

    /// Returns the configuration with which node `n`'s core boots.
    fn boot_config(
        &mut self,
        n: usize,
        durable: BTreeMap<Vec<u8>, Vec<u8>>,
        first: Option<FirstBoot>,
    ) -> Boot {
        let entropy = self.random_secret();
        let identity = &self.nodes[n].identity;

        Boot {
            cluster: self.id,
            node: self.nodes[n].id,
            role: identity.role(),
            signing_key: identity.signing_key(),
            secrets: identity.secrets(entropy),
            boot_id: self.rng.next_u64(),
            machine_boot: Some(self.nodes[n].reboots.to_string()),
            hostname: format!("n{n}"),
            addr: SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 2377)),
            agent_version: "sim".to_owned(),
            protocol: self.nodes[n].installed_release,
            timing: self.timing,
            network: self.nodes[n].router.support(self.nodes[n].id),
            durable,
            first_boot: first,
            alloc_record: if self.metrics.is_some() {
                metrics::intern_record
            } else {
                Arc::new
            },
        }
    }

    /// Returns bytes for a key or a token.
    pub fn random_secret<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.secret_rng.next_u64() as u8)
    }

    /// Returns the values with which node 0 admits the other initial nodes.
    fn founding_admissions(&self) -> Vec<(Key, Value)> {
        let others = self
            .nodes
            .iter()
            .skip(1)
            .filter(|node| node.is_founding_member);
        others
            .flat_map(|node| {
                node.identity
                    .initial_values(format!("n{}", node.index), self.nodes[0].id)
            })
            .collect()
    }

    /// Returns a full node from which the initial node `n` can get the member table.
    fn find_contact(&self, n: usize) -> Option<usize> {
        for (other, core) in self.nodes.running_cores() {
            let is_ready = core.query().has_settings() && !self.nodes[other].is_worker();
            if is_ready && !self.net.is_cut_any(n, other) {
                return Some(other);
            }
        }

        None
    }

    /// Gives machine `n` the credential and the members that node `sponsor` sends after an
    /// admission.
    pub fn enroll(&mut self, n: usize, sponsor: usize, role: Role) {
        let Some(query) = self.nodes[sponsor].core.as_ref().map(Core::query) else {
            return;
        };

        let mut members = query.member_table();
        members.retain(|member| query.role(member.node) == Role::Full);
        let roster = if self.net.checks_credentials {
            query.roster()
        } else {
            BTreeMap::new()
        };

        let identity = self.nodes[sponsor].identity.endorse(
            self.nodes[n].id,
            role,
            roster,
            query.node_key_generation(),
        );

        self.nodes[n].identity = identity;
        self.nodes[n].first_boot = Some(first_boot(Some(members), Vec::new()));
        self.check.keys.record_join(self.nodes[n].id, role);
    }

    /// Replaces node `n`'s signing key if an operator has requested that and the key can be saved.
    pub fn rotate_key_if_due(&mut self, ctx: &mut Context, n: usize) {
        let node = &mut self.nodes[n];
        let generation = node
            .core
            .as_ref()
            .map_or(0, |core| core.query().node_key_generation());
        if generation <= node.identity.key_generation {
            return;
        }

        let is_disk_full = node.disk.full_until > ctx.now;
        if is_disk_full || node.is_paused(ctx.now) || node.removal_noticed {
            return;
        }

        ctx.log(Some(n), || "replaces its signing key".to_owned());
        ctx.coverage.hit("a node replaced its signing key");
        node.identity.rotate(generation);
        let event = Event::SigningKeyChanged(node.identity.signing_key());
        self.dispatch(ctx, n, event);
    }

    /// Returns whether node `n` would start from a restored disk, and may be unable to reach the
    /// nodes that have the state which it has forgotten.
    fn is_unsafe_restored_start(&self, n: usize) -> bool {
        if !self.nodes[n].starts_from_snapshot {
            return false;
        }

        self.is_cut_from_any_node(n) || self.only_crashed_leader_has_last_term(n)
    }

    /// Returns whether a partition separates `node` from any running node.
    ///
    /// Operators must start a restored node only when it can reach the others. Otherwise the
    /// partition may hide the only node with the forgotten state, such as a leader that has changed
    /// the voter set since. The remaining nodes could then form a majority of the old voter set
    /// (seed 82088, profile rewind, 600 s).
    fn is_cut_from_any_node(&self, node: usize) -> bool {
        self.nodes
            .running_cores()
            .any(|(other, _)| other != node && self.net.is_cut_any(node, other))
    }

    /// Returns whether the last leader is temporarily down and its term is on neither the disk of
    /// `node` nor that of a running node. A restored node must not start in that situation either.
    fn only_crashed_leader_has_last_term(&self, node: usize) -> bool {
        let Some((term, leader)) = self.check.lease.last_leader() else {
            return false;
        };

        let leader = &self.nodes[leader];
        let will_restart = leader.id == term.node
            && leader.core.is_none()
            && !leader.gone
            && !leader.starts_from_snapshot;
        if !will_restart {
            return false;
        }

        let has_term = |n: usize| {
            let lease = self.nodes[n].disk.image().lease();
            lease.is_some_and(|lease| lease.promised >= term)
        };
        !has_term(node) && !self.nodes.running_cores().any(|(other, _)| has_term(other))
    }

    /// Ends node `n`'s process, if it is running.
    pub fn stop_process(&mut self, ctx: &mut Context, n: usize, end: ProcessEnd) {
        let node = &mut self.nodes[n];
        self.check.before_stop(node);
        if node.core.is_none() {
            return;
        }

        super::watchdog::receive_permits(node);
        node.core = None;
        ctx.mark(|| TimelineEvent::AgentRunning(n, false));
        ctx.mark(|| TimelineEvent::Lease(n, None));

        node.disk.crash(&mut self.disk_rng);
        if end == ProcessEnd::PowerLoss {
            node.clock.reboot(ctx.now);
            node.is_off = true;
            node.reboots += 1;
            node.router.reset();
            node.watchdog.reset();
            node.standalone.containers.clear();
        }

        self.requests.abandon(ctx, n);
        self.check.after_stop(ctx, &mut self.nodes, n);
        self.net.close_links_of(ctx, n, end);

        if end == ProcessEnd::PowerLoss {
            let (engine, host) = self.nodes[n].engine_and_host();
            engine.power_cut(ctx, host);
        }
    }

    /// Replaces a machine with an empty one, which joins under a new node id when it starts. Also
    /// checks that an agent refuses to start with the old id and an empty disk.
    pub fn replace_machine(&mut self, ctx: &mut Context, n: usize) {
        self.stop_process(ctx, n, ProcessEnd::PowerLoss);

        let boot = self.boot_config(n, BTreeMap::new(), None);
        if Core::boot(boot, self.nodes[n].clock.now(ctx.now)).is_ok() {
            ctx.report_violation("boot", || {
                format!("n{n} started with its old id and an empty disk")
            });
            return;
        }

        let new_id = NodeId::from_u128(self.rng.next_u128());
        self.nodes.replace(n, new_id);
        ctx.drop_in_flight_messages(n);
        self.check.on_machine_replaced(&self.nodes[n]);
    }

    /// Sends a request that is not an operation of the plan to node `n`.
    pub fn request(&mut self, ctx: &mut Context, n: usize, request: Request) -> RequestId {
        let attempt = self
            .requests
            .first_attempt(&mut self.check, n, request, None);
        self.send_attempt(ctx, attempt)
    }

    /// Passes one attempt of a request to its node.
    pub fn send_attempt(&mut self, ctx: &mut Context, attempt: Attempt) -> RequestId {
        let id = self.requests.next_id();
        let n = attempt.node;
        let event = self.requests.begin(attempt);
        self.dispatch(ctx, n, event);
        id
    }

    /// Passes a message to this generation of node `to`. Drops it if the receiver has restarted or
    /// has banned the sender, or if the sender has left the cluster.
    pub fn deliver(
        &mut self,
        ctx: &mut Context,
        from: usize,
        to: usize,
        generation: u32,
        bytes: Vec<u8>,
    ) {
        let sender = &self.nodes[from];
        let receiver = &self.nodes[to];
        if receiver.generation != generation {
            return;
        }
        if sender.gone || receiver.banned.contains_key(&sender.id) {
            return;
        }

        let event = Event::Message {
            from: sender.id,
            bytes,
        };
        self.dispatch(ctx, to, event);
    }

    /// Passes an event to node `n`'s core, executes the resulting effects and runs the checks. Does
    /// nothing if the agent is not running.
    pub fn dispatch(&mut self, ctx: &mut Context, n: usize, event: Event) {
        if let Some(captured_events) = &mut self.captured_events {
            captured_events.push((n, event));
            return;
        }

        let was_handled = self.nodes[n].handle(event, ctx.now);
        if was_handled {
            self.hash.mix_u64(ctx.now << 8 | n as u64);
            self.after_event(ctx, n);
        }
    }

    /// Executes the effects of node `n`'s core, sets its timer and runs the checks.
    fn after_event(&mut self, ctx: &mut Context, n: usize) {
        // The checks of the replies need the entries that this event has committed.
        self.check.check_log(ctx, &self.nodes, n);

        while let Some(effect) = self.nodes[n].core.as_mut().and_then(Core::poll_effect) {
            self.execute_effect(ctx, n, effect);
        }
        self.nodes[n].schedule_wake(ctx);

        self.check.after_event(ctx, &self.nodes, n);
        if let Some(metrics) = &mut self.metrics {
            metrics.observe(&self.nodes[n], ctx.now);
        }
    }

    fn execute_effect(&mut self, ctx: &mut Context, n: usize, effect: Effect) {
        match effect {
            Effect::Send {
                to,
                datagram,
                bytes,
                ..
            } => {
                self.hash.mix_bytes(&bytes);
                self.check
                    .check_message(ctx, &self.nodes, n, to, datagram, &bytes);
                if let Some(to) = self.nodes.index_of(to) {
                    self.net.send(ctx, &self.nodes, n, to, datagram, bytes);
                }
            }
            Effect::Persist {
                id,
                writes,
                is_retry,
            } => self.persist(ctx, n, id, writes, is_retry),
            Effect::Engine { op, operation } => self.engine_submit(ctx, n, op, operation),
            Effect::UpdateRoutes { version, table } => {
                check::mesh::check_not_emptied(ctx, &self.nodes, &self.net, n, &table);
                self.nodes[n]
                    .mesh
                    .publish(ctx, &mut self.rng, version, table)
            }
            Effect::UpdateCertificates(table) => self.nodes[n].certificates = table,
            Effect::WorkChanged(WorkKind::Certificates) => acme::update_jobs(ctx, self, n),
            // The simulator runs no other background task of an agent.
            Effect::WorkChanged(_) => {}
            Effect::AwaitMeshDrained { task, .. } => self.nodes[n].mesh.await_drained(ctx, task),
            Effect::UpdateNetwork { version, changes } => {
                let node = &mut self.nodes[n];
                node.router.update(ctx, node.generation, version, changes);
            }
            Effect::AwaitNetworkDrained { task, .. } => {
                let node = &mut self.nodes[n];
                node.router.await_drained(ctx, node.generation, task);
            }
            Effect::Reply { id, reply } => {
                self.joins.handle_reply(ctx, id, &reply);
                self.requests
                    .handle_reply(ctx, &self.nodes, &mut self.check, n, id, reply);
            }
            Effect::Roster(entries) if self.net.checks_credentials => {
                let node = &mut self.nodes[n];
                node.roster.update(node.id, entries);
                self.net.close_refused(ctx, &self.nodes, n);
            }
            Effect::Roster(_) => {}
            Effect::Ban(nodes) => {
                self.nodes[n].banned.extend(nodes);
                self.net.close_refused(ctx, &self.nodes, n);
            }
            Effect::Notice(notice) => self.handle_notice(ctx, n, notice),
            Effect::Stopped => self.finish_shutdown(ctx, n),
        }
    }

    /// Ends the process of an agent that has shut down, and schedules its restart if one is
    /// planned.
    fn finish_shutdown(&mut self, ctx: &mut Context, n: usize) {
        ctx.log(Some(n), || "stopped".to_owned());
        if self.nodes[n].removal_noticed {
            self.nodes[n].gone = true;
            self.nodes[n].router.reset();
        }

        self.stop_process(ctx, n, ProcessEnd::Graceful);

        if let Some(at) = self.nodes[n].restart_at {
            ctx.schedule_at(at, SimEvent::Start { node: n });
        }
    }

    fn handle_notice(&mut self, ctx: &mut Context, n: usize, notice: Notice) {
        ctx.log(Some(n), || notices::describe(&self.nodes, n, &notice));
        notices::hit_probes(
            &mut ctx.coverage,
            self.nodes[n].core.as_ref(),
            &self.voters,
            &notice,
        );

        self.check
            .releases
            .check_notice(ctx, &self.nodes[n], &notice);
        super::releases::upgrade_if_outdated(ctx, &mut self.nodes[n]);

        match notice {
            Notice::Removed => self.nodes[n].removal_noticed = true,
            Notice::LeaseLost { .. } => check::lease::check_lease_lost(ctx, &self.nodes, n),
            Notice::NodeUp(node) => {
                self.check.rebalance.record_node_up(n, node, ctx.now);
                self.check.membership.check_liveness_notice(
                    ctx,
                    &self.nodes,
                    n,
                    node,
                    LivenessNotice::Up,
                );
            }
            Notice::NodeDown(node) => {
                if let Some(metrics) = &mut self.metrics {
                    metrics.downs.push(DownNotice {
                        at: ctx.now,
                        observer: n,
                        node,
                    });
                }
                self.check.membership.check_liveness_notice(
                    ctx,
                    &self.nodes,
                    n,
                    node,
                    LivenessNotice::Down,
                );
            }
            Notice::VoterSetChanged { voters } => {
                check::lease::check_voter_count(
                    ctx,
                    &self.nodes,
                    n,
                    &self.check.keys.departing,
                    &self.voters,
                    &voters,
                );
                self.check.keys.check_voters(ctx, &self.nodes, &voters);
                self.voters = voters;
            }
            Notice::RecordsDiscarded { reason, .. } => {
                self.check
                    .records
                    .on_records_discarded(ctx, &self.nodes[n], reason);
            }
            _ => {}
        }
    }

    /// Issues a batch of writes to node `n`'s disk. `is_retry` marks the retry after a failed
    /// write.
    pub fn persist(
        &mut self,
        ctx: &mut Context,
        n: usize,
        id: PersistId,
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        is_retry: bool,
    ) {
        self.check.ids.check_persist_id(ctx, n, id);
        self.check.keys.check_disk_write(ctx, n, &writes);

        for (key, value) in &writes {
            self.hash.mix_bytes(key);
            self.hash.mix_bytes(value.as_deref().unwrap_or_default());
        }

        let writes: Writes = writes
            .into_iter()
            .map(|(key, value)| {
                (
                    self.store_blob(key),
                    value.map(|value| self.store_blob(value)),
                )
            })
            .collect();
        let node = &mut self.nodes[n];
        if node.disk.accepts(is_retry) {
            self.check.on_write(n, id, &writes);
            node.disk.issue(id, writes);
        } else if node.disk.full_until <= ctx.now {
            ctx.coverage
                .hit("a disk with free space refused a write before the retry");
        }

        let outcome =
            node.disk
                .schedule_write(ctx.now, is_retry, self.disk_latency_us, &mut self.disk_rng);
        let generation = node.generation;
        let event = if outcome.fails {
            ctx.coverage.hit("a disk was full");
            SimEvent::WriteFailed {
                node: n,
                generation,
                id,
            }
        } else {
            SimEvent::Written {
                node: n,
                generation,
                id,
            }
        };
        ctx.schedule_at(outcome.finishes_at, event);
    }

    /// Converts a key or a value for a disk. In a benchmark, all disks share one copy of it.
    fn store_blob(&mut self, bytes: Vec<u8>) -> Blob {
        match &mut self.metrics {
            Some(metrics) => metrics.intern_blob(bytes),
            None => bytes.into(),
        }
    }

    /// Makes a batch of writes durable and notifies the core.
    pub fn complete_write(&mut self, ctx: &mut Context, n: usize, id: PersistId) {
        self.nodes[n].disk.complete(id, ctx.now);
        self.check.disks[n].acknowledge(id);
        self.dispatch(ctx, n, Event::Persisted(id));
    }

    /// Discards a batch of writes and notifies the core.
    pub fn fail_write(&mut self, ctx: &mut Context, n: usize, id: PersistId) {
        self.nodes[n].disk.discard(id);
        self.check.disks[n].discard(id);
        self.nodes[n].write_failed_at = ctx.now;

        let reason = "no space left on device".to_owned();
        self.dispatch(ctx, n, Event::PersistFailed { id, reason });
    }

    /// Submits an operation to node `n`'s engine.
    pub fn engine_submit(&mut self, ctx: &mut Context, n: usize, op: OpId, operation: EngineOp) {
        self.check.ids.check_op_id(ctx, n, op);
        check::tasks::check_engine_op(ctx, &self.nodes, &self.check.records, n, &operation);

        if let Some(volume) = standby::prepare_mounts(&mut self.nodes[n], &operation) {
            let (_, host) = self.nodes[n].engine_and_host();
            host.refuse(ctx, op, format!("the primary of {volume} is missing"));
            return;
        }

        let mut not_before = 0;
        if let EngineOp::Create(plan) = &operation {
            self.check.addresses.check_create(ctx, &self.nodes, n, plan);
            check::keys::check_container(ctx, &self.nodes[n], plan);

            // The driver first connects the router to the container's networks. The router handles
            // that request after the updates that it has already received.
            if !plan.networks.is_empty() {
                not_before = self.nodes[n].router.busy_until().unwrap_or(0);
            }
        }

        let (engine, host) = self.nodes[n].engine_and_host();
        engine.submit(ctx, host, op, operation, not_before);
    }

    /// Handles a scheduled event of node `n`'s engine.
    pub fn engine_event(&mut self, ctx: &mut Context, n: usize, event: EngineSimEvent) {
        if let EngineSimEvent::Process(number) = event {
            return self.engine_process(ctx, n, number);
        }

        if let EngineSimEvent::Exits { name, code: 0, .. } = &event
            && let Some(task) = self.running_task(n, name)
        {
            self.check.runs.record_success(task);
        }

        let (engine, host) = self.nodes[n].engine_and_host();
        if let Some(event) = engine.handle(ctx, host, event) {
            self.dispatch(ctx, n, Event::Engine(event));
        }
    }

    /// Starts, continues or completes the pending operation with this number.
    fn engine_process(&mut self, ctx: &mut Context, n: usize, number: u64) {
        let (engine, host) = self.nodes[n].engine_and_host();
        let Some(pending) = engine.take_operation(ctx, host, number) else {
            return;
        };

        // A stop signals its container when it is first processed, and then waits for the exit.
        let signalled = match &pending.operation {
            EngineOp::Stop { name, .. }
                if engine.running_container(name).is_some_and(|c| !c.stopping) =>
            {
                Some(name.clone())
            }
            _ => None,
        };
        if let Some(wait) = engine.remaining_wait(ctx, host, &pending) {
            engine.postpone(ctx, host, number, pending, wait);
            if let Some(name) = signalled {
                self.check.budgets.check_stop(ctx, &self.nodes, n, &name);
            }
            return;
        }

        let result = self.engine_execute(ctx, n, &pending.operation);
        let (engine, host) = self.nodes[n].engine_and_host();
        engine.finish(ctx, host, &pending, result);
    }

    /// Applies an operation to node `n`'s engine, and checks the container that it ends or starts.
    fn engine_execute(
        &mut self,
        ctx: &mut Context,
        n: usize,
        operation: &EngineOp,
    ) -> Result<(), OpError> {
        if let EngineOp::Remove { name } = operation
            && self.running_task(n, name).is_some()
        {
            self.check.budgets.check_stop(ctx, &self.nodes, n, name);
        }

        let starting = match operation {
            EngineOp::Start { name } if self.running_task(n, name).is_none() => Some(name),
            _ => None,
        };
        let (engine, host) = self.nodes[n].engine_and_host();
        let result = engine.execute(ctx, host, operation);

        if let Some(task) = starting.and_then(|name| self.running_task(n, name)) {
            check::tasks::check_started(ctx, &self.nodes, n, task);
            self.check.check_run_started(ctx, &self.nodes[n], task);
            self.check
                .volumes
                .check_started(ctx, &mut self.nodes, n, task);
            self.check
                .standby
                .check_started(ctx, &mut self.nodes, n, task);
        }

        result
    }

    /// Returns the task of node `n`'s container with this name, if that container is running.
    fn running_task(&self, n: usize, name: &str) -> Option<TaskId> {
        let container = self.nodes[n].engine.running_container(name)?;
        Some(container.plan.task)
    }

    /// Stops node `n`'s engine for `duration_us`. Each pending operation fails, and takes effect
    /// now or never.
    pub fn engine_down(&mut self, ctx: &mut Context, n: usize, duration_us: u64, outage: Outage) {
        const REASON: &str = "connection refused";

        for pending in self.nodes[n].engine.go_down(ctx, duration_us) {
            if self.nodes[n].engine.rng.permille(500) {
                // The driver never receives the real result.
                let _ = self.engine_execute(ctx, n, &pending.operation);
            }
            let (_, host) = self.nodes[n].engine_and_host();
            host.respond(ctx, &pending, Err(OpError::Unreachable(REASON.to_owned())));
        }

        let (engine, host) = self.nodes[n].engine_and_host();
        engine.disconnect(ctx, host, REASON);
        if outage == Outage::KillsContainers {
            engine.kill_all(ctx, host);
        }

        ctx.schedule_in(duration_us, SimEvent::EngineRecovered { node: n });
    }
}

/// Returns the settings of a cluster from `docker swarm init`, whose standing tokens the simulated
/// operators use.
fn settings_with_standing_tokens() -> (Key, Value) {
    use peer_model::trust::Role;

    let mut settings = peer_model::record::ClusterSettings::new(super::clock::true_wall_time(0));
    let roles = [Role::Full, Role::Worker].into();
    settings.token_generations = settings.token_generations.with_standing_tokens(&roles);
    (Key::Cluster, Value::Cluster(settings))
}

fn first_boot(members: Option<Vec<MemberEntry>>, initial_values: Vec<(Key, Value)>) -> FirstBoot {
    FirstBoot {
        members,
        initial_values,
        network_settings: Default::default(),
        availability: Availability::Active,
        labels: BTreeMap::new(),
    }
}
