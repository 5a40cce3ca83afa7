//! Invariant checks of the simulator. They compare the state and the effects of the cores with the
//! ground truth.
//!
//! Each file covers one area and lists its invariant ids. A check that needs a history is a method
//! of that area's checker; the others are functions. A check calls [`Context::report_violation`],
//! and the first violation ends the run. The checkers that the lab also uses are in
//! [`crate::invariants`].

pub mod addresses;
mod canary;
pub mod canary_analysis;
mod canary_routes;
pub mod certificates;
mod conditions;
pub mod convergence;
mod desired_state;
mod disk;
mod expected_table;
pub mod history;
pub mod keys;
pub mod lease;
mod limits;
mod log;
pub mod membership;
pub mod mesh;
mod network;
mod rebalance;
mod records;
pub mod releases;
mod rollout;
pub mod runs;
mod stacks;
pub mod standby;
mod survivors;
pub mod tasks;
mod tokens;
mod verdicts;
mod volumes;

use super::context::Context;
use super::disk::Writes;
use super::node::{Node, Nodes};
use addresses::AddressChecker;
use canary::CanaryChecker;
use canary_analysis::AnalysisChecker;
use certificates::{CertificateChecker, IssuedCertificate};
use disk::DiskModel;
use history::HistoryChecker;
use keys::KeyChecker;
use lease::LeaseChecker;
use limits::IdChecker;
use log::LogChecker;
use membership::MembershipChecker;
use peer_core::io::{PersistId, Reply, Timing};
use peer_core::{Core, decode_changes};
use peer_model::command_log::Entry;
use peer_model::https::OrderJob;
use peer_model::ids::{CommandId, NodeId, ServiceId, TaskId};
use peer_model::record::{Record, Term, Value};
use peer_model::stacks::Release;
use peer_model::tasks::{Task, TaskPhase};
use rebalance::RebalanceChecker;
use records::RecordChecker;
use releases::ReleaseChecker;
use rollout::BudgetChecker;
use runs::RunChecker;
use stacks::StackChecker;
use standby::StandbyChecker;
use std::collections::BTreeMap;
use survivors::SurvivorChecker;
use tasks::TaskChecker;
use tokens::TokenChecker;
use volumes::VolumeChecker;

/// How far a node's store has been checked in the current generation.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// The core's change counter after its last event.
    changes: u64,
    /// The sequence number of the node's latest own write.
    seq: u64,
}

/// The safety checkers. The methods run the checks that involve several of them.
#[derive(Debug)]
pub struct Checkers {
    /// The expected contents of each node's disk.
    pub disks: Vec<DiskModel>,
    /// Checks leaders and grants.
    pub lease: LeaseChecker,
    /// Checks each node's view of the members.
    pub membership: MembershipChecker,
    /// Checks the stores.
    pub records: RecordChecker,
    /// Checks the command log.
    log: LogChecker,
    /// Checks the responses to operators.
    pub history: HistoryChecker,
    /// Checks the disruption budgets.
    pub budgets: BudgetChecker,
    /// Checks that no id is used twice.
    pub ids: IdChecker,
    /// Checks the containers' addresses.
    pub addresses: AddressChecker,
    /// Checks the data of bound volumes.
    pub volumes: VolumeChecker,
    /// Checks the copies of standby volumes.
    pub standby: StandbyChecker,
    /// Checks the reaction to the loss of the quorum.
    pub survivors: SurvivorChecker,
    /// Checks the planned moves of rebalancings.
    pub rebalance: RebalanceChecker,
    /// Checks the handling of the next release.
    pub releases: ReleaseChecker,
    /// Checks the admissions.
    pub tokens: TokenChecker,
    /// Checks the workers and the keys.
    pub keys: KeyChecker,
    /// Checks the certificates that the CA issues.
    certificates: CertificateChecker,
    /// Checks the decisions about canary releases.
    pub canaries: CanaryChecker,
    /// Checks the verdicts on canary releases.
    pub analysis: AnalysisChecker,
    /// Checks schedules, pre-start hooks and commands.
    pub runs: RunChecker,
    /// Checks the releases of stacks.
    pub stacks: StackChecker,
    /// The change counter of each router when its table was last checked.
    checked_tables: Vec<u64>,
    tasks: TaskChecker,
    progress: Vec<Progress>,
    /// The node that the periodic checks examine next.
    next_node: usize,
    /// Whether to skip the periodic checks, and those of the disks and the command log. Scale
    /// benchmarks set this.
    pub skip_expensive: bool,
}

impl Checkers {
    /// Creates the checkers for a cluster of `nodes` nodes.
    pub fn new(nodes: usize, timing: &Timing) -> Self {
        Self {
            disks: (0..nodes).map(|_| DiskModel::default()).collect(),
            lease: LeaseChecker::new(nodes, timing.lease_hold_duration),
            membership: MembershipChecker::new(nodes),
            records: RecordChecker::new(nodes, timing.tombstone_retention),
            log: LogChecker::new(nodes),
            history: HistoryChecker::default(),
            budgets: BudgetChecker::default(),
            ids: IdChecker::new(nodes),
            addresses: AddressChecker::default(),
            volumes: VolumeChecker::default(),
            standby: StandbyChecker::default(),
            survivors: SurvivorChecker::default(),
            rebalance: RebalanceChecker::new(timing.rebalance_delay),
            releases: ReleaseChecker::default(),
            tokens: TokenChecker::default(),
            keys: KeyChecker::default(),
            certificates: CertificateChecker::default(),
            canaries: CanaryChecker::default(),
            analysis: AnalysisChecker::default(),
            runs: RunChecker::default(),
            stacks: StackChecker::default(),
            checked_tables: vec![0; nodes],
            tasks: TaskChecker::new(nodes),
            progress: vec![Progress::default(); nodes],
            next_node: 0,
            skip_expensive: false,
        }
    }

    /// Returns the committed releases of each stack, oldest first, by its name.
    pub fn stack_releases(&self) -> BTreeMap<String, Vec<Release>> {
        stacks::releases_by_stack(&self.log)
    }

    /// Checks the disk from which a node's agent is about to start.
    pub fn before_start(&mut self, ctx: &mut Context, node: &Node) {
        if !self.skip_expensive {
            self.disks[node.index].check_restart(ctx, node.index, node.disk.image());
        }
    }

    /// Checks the records with which node `n`'s agent has started.
    pub fn after_start(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize) {
        self.check_disk(ctx, nodes, n);
        records::check_loaded_records(ctx, nodes, n);
        self.releases.check_start(ctx, &nodes[n]);
    }

    /// Forgets the in-memory history of a node whose process is about to end.
    pub fn before_stop(&mut self, node: &Node) {
        let n = node.index;
        self.lease.on_process_end(n);
        self.membership.on_process_end(node);
        self.records.on_process_end(n);
        self.log.on_process_end(n);
        self.tasks.on_process_end(n);
        self.ids.on_process_end(n);
        self.progress[n] = Progress::default();
    }

    /// Checks the disk that node `n`'s process has left behind.
    pub fn after_stop(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize) {
        self.check_disk(ctx, nodes, n);
        self.records.forget_unpersisted_statuses(nodes, n);
    }

    /// Resets the history of a stopped node whose disk was restored from a snapshot.
    pub fn on_disk_restored(&mut self, node: &Node) {
        self.disks[node.index].reset(node.disk.image());
        self.lease.on_disk_restored(node.index);
        self.records.on_disk_lost(node.index);
    }

    /// Resets the history of a stopped node after a new machine has replaced it.
    pub fn on_machine_replaced(&mut self, node: &Node) {
        self.disks[node.index].reset(node.disk.image());
        self.lease.on_machine_replaced(node.index);
        self.records.on_disk_lost(node.index);
    }

    /// Records a batch of writes that reaches node `n`'s disk.
    pub fn on_write(&mut self, n: usize, id: PersistId, writes: &Writes) {
        if !self.skip_expensive {
            self.disks[n].issue(id, writes);
        }
    }

    /// Checks a message that node `n` sends.
    pub fn check_message(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        to: NodeId,
        datagram: bool,
        bytes: &[u8],
    ) {
        self.lease.check_promise_sent(ctx, nodes, n, to, bytes);
        disk::check_acknowledgement(ctx, nodes, n, bytes);
        self.keys
            .check_message(ctx, nodes, &self.log, &nodes[n], to, bytes);
        limits::check_message_size(ctx, n, datagram, bytes.len());
    }

    /// Checks a job that the issuer of `node` starts.
    pub fn check_order_job(&self, ctx: &mut Context, node: &Node, job: &OrderJob) {
        certificates::check_order_job(ctx, &self.log, node, job);
    }

    /// Checks a certificate that the CA has just issued.
    pub fn check_issued(&mut self, ctx: &mut Context, certificate: IssuedCertificate) {
        self.certificates.check_issued(ctx, &self.log, certificate);
    }

    /// Checks a container of `task` that `node` has just started against the runs and the hooks.
    pub fn check_run_started(&mut self, ctx: &mut Context, node: &Node, task: TaskId) {
        self.runs.check_started(ctx, &self.log, node, task);
    }

    /// Checks the entries that node `n` has applied or appended during an event.
    pub fn check_log(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let node = &nodes[n];
        let Some(core) = node.core.as_ref().filter(|_| !self.skip_expensive) else {
            return;
        };

        for entry in self.log.check_applied(ctx, nodes, n, core) {
            self.check_committed(ctx, nodes, n, core, &entry);
        }

        // A decision is judged by the state of the leader that makes it.
        let Some(entry) = self.log.take_appended(node, core) else {
            return;
        };
        self.tokens
            .record_decision(entry.position, node.clock.now(ctx.now).wall);
        for record in decode_changes(&entry) {
            self.releases.check_record(ctx, node, &record);
            if let Some(Value::Rebalance(rebalance)) = &record.value {
                self.rebalance.check_record(ctx, n, core, rebalance);
            }
        }
    }

    /// Checks an entry that node `n` is the first to apply.
    fn check_committed(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        core: &Core,
        entry: &Entry,
    ) {
        let request = self.history.check_entry(ctx, &self.log, core, entry);
        if let Some(request) = request {
            let cluster = core.inspect().cluster_id();
            self.tokens
                .check_request(ctx, cluster, entry.position, request);
        }

        let records = decode_changes(entry);
        for record in &records {
            ctx.log_verbose(Some(n), || describe_write(nodes, record));
            self.records.record_committed(record);
            self.releases.record_committed(record);
            self.keys.check_record(ctx, n, record);
            self.canaries.record_committed(ctx, core, record);
            self.standby
                .check_committed(ctx, nodes, core, record, request);
            self.runs
                .check_committed(ctx, &self.log, entry.position, record);
        }
        self.stacks
            .check_entry(ctx, &self.log, &self.runs, core, entry, &records);
    }

    /// Checks the reply of node `n` to an attempt of the request `id`.
    pub fn check_reply(
        &mut self,
        ctx: &mut Context,
        n: usize,
        core: &Core,
        id: CommandId,
        reply: &Reply,
    ) {
        if let Err(error) = reply {
            self.releases.check_refusal(ctx, n, error);
        }
        if !self.skip_expensive {
            self.history.check_reply(ctx, &self.log, n, core, id, reply);
        }
    }

    /// Checks node `n` after it has handled an event.
    pub fn after_event(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let term_before = self.lease.term(n);
        self.lease.check_after_event(ctx, nodes, n);

        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };

        self.membership.record_generation(n, core);

        let changes = core.change_count();
        if changes == self.progress[n].changes {
            return;
        }

        self.progress[n].changes = changes;
        self.check_new_records(ctx, nodes, n, core, term_before);
        self.tasks.record_rollout_versions(n, core);
        canary_routes::check_routes(ctx, nodes, n, core, &self.canaries);
        if !self.skip_expensive {
            self.keys.check_node(ctx, &nodes[n], core);
        }
    }

    /// Checks the records that node `n` wrote during this event.
    fn check_new_records(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        core: &Core,
        term_before: Option<Term>,
    ) {
        let latest_seq = core.inspect().store().own_seq();
        let checked_seq = self.progress[n].seq;
        if latest_seq <= checked_seq {
            return;
        }

        self.progress[n].seq = latest_seq;
        let new_records: Vec<&Record> = core.inspect().store().written_since(checked_seq).collect();

        for record in &new_records {
            self.records.record_write(ctx, nodes, record);
            self.releases.check_record(ctx, &nodes[n], record);
            self.keys.check_record(ctx, n, record);
            ctx.log_verbose(Some(n), || describe_write(nodes, record));
            self.analysis.check_record(ctx, n, core, record);

            if let Some(Value::Task(task)) = &record.value {
                self.budgets.record_stop_order(core, task);
                self.runs.record_task(task);
            }
            if let Some(Value::Progress(progress)) = &record.value {
                verdicts::check_verdict(ctx, n, core, progress);
            }
        }

        addresses::check_decisions(ctx, n, core, &new_records);
        self.canaries
            .check_decisions(ctx, &nodes[n], core, &self.lease, &new_records);
        self.tasks.check_decisions(
            ctx,
            nodes,
            n,
            &new_records,
            [term_before, self.lease.term(n)],
        );
    }

    /// Runs the expensive checks on one node per call, in round-robin order.
    pub fn each_second(&mut self, ctx: &mut Context, nodes: &mut Nodes) {
        if self.skip_expensive {
            return;
        }

        let n = self.next_node;
        self.next_node = (n + 1) % nodes.len();

        self.records.check_versions(ctx, nodes, n);
        if let Some(core) = &nodes[n].core {
            self.log.check_records(ctx, n, core);
        }
        self.membership.check_generations(ctx, nodes, n);
        limits::check_sizes(ctx, nodes, n);
        self.check_disk(ctx, nodes, n);
        self.budgets.prune_disruptions(nodes, ctx.now);
        self.check_networks(ctx, nodes, n);
        self.survivors.check(ctx, nodes);
        self.analysis.check_deadlines(ctx, nodes);
        canary_routes::check_router(ctx, &nodes[n]);
    }

    /// Checks the addresses of node `n` if it is the leader, and the tables that have changed.
    fn check_networks(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        if let Some(core) = &nodes[n].core
            && core.inspect().has_planned(nodes[n].clock.now(ctx.now).mono)
        {
            addresses::check_leader(ctx, n, core);
        }

        for (node, checked) in nodes.iter().zip(&mut self.checked_tables) {
            if *checked != node.router.change_count {
                *checked = node.router.change_count;
                network::check_isolation(ctx, node);
            }
        }
    }

    fn check_disk(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize) {
        if !self.skip_expensive {
            self.records.check_disk(ctx, nodes, n);
        }
    }
}

/// Iterates over the tasks that are desired to be ready or running in a core's records.
fn live_tasks(core: &Core) -> impl Iterator<Item = &Task> {
    let tasks = core.inspect().store().tasks();
    tasks.filter(|task| task.desired.is_live())
}

/// Like [`live_tasks`], but only for one service.
fn live_tasks_of(core: &Core, service: ServiceId) -> impl Iterator<Item = &Task> {
    live_tasks(core).filter(move |task| task.service == service)
}

/// Returns whether a core has the status `running` for a task.
fn is_reported_running(core: &Core, task: TaskId) -> bool {
    let status = core.inspect().store().status(task);
    status.is_some_and(|status| status.phase == TaskPhase::Running)
}

/// Returns the line for a new record in the verbose log.
fn describe_write(nodes: &Nodes, record: &Record) -> String {
    match &record.value {
        Some(Value::Task(task)) => {
            let node = task.node.and_then(|node| nodes.index_of(node));
            format!(
                "write {}: {:?} in {:?} on {node:?}: {} {}",
                record.seq,
                task.id,
                task.slot,
                task.desired.as_str(),
                task.message
            )
        }
        Some(value @ (Value::Volume(_) | Value::Rebalance(_) | Value::CanaryCommand(_))) => {
            format!("write {}: {value:?}", record.seq)
        }
        Some(Value::JobRuns(runs)) => format!("write {}: {:?}", record.seq, runs.runs.last()),
        Some(Value::Release(release)) => format!("write {}: {:?}", record.seq, release.steps),
        Some(Value::Rollout(rollout)) if rollout.canary.is_some() => {
            format!("write {}: {rollout:?}", record.seq)
        }
        Some(_) => format!("write {}: {:?}", record.seq, record.key),
        None => format!("write {}: removes {:?}", record.seq, record.key),
    }
}
