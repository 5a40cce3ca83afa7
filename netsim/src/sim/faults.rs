//! Starts and ends the faults of a plan. Also simulates the repairs that operators are expected to
//! make.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::engine::Outage;
use super::event::SimEvent;
use super::exemptions::Exemption;
use super::net::{Degradation, NetworkStall};
use super::node::{Node, Nodes, ProcessEnd};
use super::plan::{Fault, Plan, PlannedFault};
use super::recovery::{PATIENCE_US, Recovery};
use super::releases::NEXT_RELEASE;
use super::standby::aim_fault;
use super::trace::TimelineEvent;
use peer_core::Core;
use peer_core::inspect::PersistedState;
use peer_core::io::Request;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::trust::Role;
use peer_model::voter_set::VoterSet;
use peer_model::wire::version::VersionRange;
use std::collections::{BTreeMap, BTreeSet};

/// How long after the last fault a worker must have found a full node.
const STRANDED_AFTER_US: u64 = 20 * SECOND;

/// The (sender, receiver) pairs of nodes between which a partition blocks the traffic.
type Cuts = Vec<(usize, usize)>;

/// The faults of a plan.
pub struct FaultInjector {
    faults: Vec<PlannedFault>,
    keep_nodes_down: bool,
    /// The active partitions by fault index.
    cuts: BTreeMap<usize, Cuts>,
    /// The indexes of the active faults that degrade all links.
    degradations: BTreeSet<usize>,
    /// The recovery from the loss of the quorum, while it is in progress.
    recovery: Option<Recovery>,
    /// The true time at which the fault phase ends.
    ends_at: u64,
}

impl FaultInjector {
    /// Schedules the faults of a plan.
    pub fn new(ctx: &mut Context, plan: &Plan) -> Self {
        for (index, fault) in plan.faults.iter().enumerate() {
            ctx.schedule_at(fault.at_ms * MS, SimEvent::Fault(index));
        }

        Self {
            faults: plan.faults.clone(),
            keep_nodes_down: plan.conditions.keep_nodes_down,
            cuts: BTreeMap::new(),
            degradations: BTreeSet::new(),
            recovery: None,
            ends_at: plan.secs * SECOND,
        }
    }

    /// Starts the planned fault with this index.
    pub fn start(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        if ctx.faults_ended {
            return;
        }

        // The aimed fault takes the place of the planned one, so that it ends like any other.
        if let Fault::VolumeCopy {
            volume,
            effect,
            duration_ms,
        } = &self.faults[fault_index].fault
        {
            let Some(aimed) = aim_fault(cluster, volume, *effect, *duration_ms) else {
                return;
            };
            self.faults[fault_index].fault = aimed;
        }

        let fault = self.faults[fault_index].fault.clone();
        record_start(ctx, cluster, &fault);

        match fault {
            Fault::Partition { .. }
            | Fault::RingPartition { .. }
            | Fault::IsolateLeader { .. }
            | Fault::IsolateLeaderCrashOthers { .. } => {
                self.start_partition(ctx, cluster, fault_index, &fault)
            }
            Fault::PacketLoss { .. }
            | Fault::Latency { .. }
            | Fault::BandwidthLimit { .. }
            | Fault::Redeliver { .. } => {
                self.degradations.insert(fault_index);
                cluster.net.degrade(ctx, self.degradation());
                schedule_end(ctx, fault_index, &fault);
            }
            Fault::NetworkStall { .. } | Fault::StaggeredStalls { .. } => {
                start_stalls(ctx, cluster, &fault)
            }
            Fault::DestroyQuorum { survivor, down_ms } => {
                if self.recovery.is_none() {
                    self.recovery = Recovery::destroy_quorum(ctx, cluster, survivor, down_ms * MS);
                }
            }
            Fault::VmPause { .. } => self.start_vm_pause(ctx, cluster, fault_index, &fault),
            Fault::Crash { .. }
            | Fault::CrashLeader { .. }
            | Fault::PowerOffOthers { .. }
            | Fault::Restart { .. }
            | Fault::Upgrade { .. }
            | Fault::Downgrade { .. }
            | Fault::Pause { .. }
            | Fault::PauseLeader { .. }
            | Fault::SlowProcess { .. } => start_process_fault(ctx, cluster, &fault),
            Fault::ClockJump { .. }
            | Fault::LargeClockJump { .. }
            | Fault::DiskSlow { .. }
            | Fault::DiskFull { .. }
            | Fault::DiskPressure { .. }
            | Fault::DiskRollback { .. }
            | Fault::Suspend { .. }
            | Fault::ReplaceMachine { .. } => {
                start_machine_fault(ctx, cluster, fault_index, &fault)
            }
            Fault::EngineDown { .. }
            | Fault::EngineRestart { .. }
            | Fault::EngineHang { .. }
            | Fault::PullsFail { .. }
            | Fault::StartsFail { .. }
            | Fault::EngineResponsesLost { .. }
            | Fault::EngineEventsLost { .. }
            | Fault::KillContainer { .. } => start_engine_fault(ctx, cluster, &fault),
            Fault::VolumeCopy { .. } => unreachable!("the fault was not aimed: {fault:?}"),
        }
    }

    /// Starts a partition, and schedules its end.
    fn start_partition(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        fault_index: usize,
        fault: &Fault,
    ) {
        let Some(cuts) = partition_cuts(&cluster.nodes, fault, ctx.now) else {
            return;
        };

        for (from, to) in &cuts {
            cluster.net.cut(ctx, *from, *to);
        }
        self.cuts.insert(fault_index, cuts);
        schedule_end(ctx, fault_index, fault);

        if let Fault::IsolateLeaderCrashOthers { down_ms, .. } = fault
            && let Some(leader) = cluster.nodes.leader(ctx.now)
        {
            for node in (0..cluster.nodes.len()).filter(|n| *n != leader) {
                crash(ctx, cluster, node, down_ms * MS, ProcessEnd::Crash);
            }
        }
    }

    /// Pauses a machine as a hypervisor does: its process and its engine stop, its clocks stand
    /// still, and its packets are dropped.
    fn start_vm_pause(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        fault_index: usize,
        fault: &Fault,
    ) {
        let Fault::VmPause { node, pause_ms, .. } = fault else {
            unreachable!("not a pause of a machine: {fault:?}");
        };
        let count = cluster.nodes.len();
        let named = node.map(|node| node % count);
        let Some(n) = named.or_else(|| cluster.nodes.leader(ctx.now)) else {
            return;
        };

        ctx.coverage.hit("a machine was paused with its clocks");
        let until = ctx.now + pause_ms * MS;
        cluster.nodes[n].pause(until);
        cluster.nodes[n].clock.stop(ctx.now, until);
        hang_engine(ctx, cluster, n, pause_ms * MS);

        let cuts = directed_cuts((0..count).map(|other| (n, other)).collect(), true);
        for (from, to) in &cuts {
            cluster.net.cut(ctx, *from, *to);
        }
        self.cuts.insert(fault_index, cuts);
        schedule_end(ctx, fault_index, fault);
    }

    /// Starts or continues the recovery from a lost quorum. Must be called once per second.
    pub fn advance_recovery(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        let is_patience_over = ctx.now.saturating_sub(self.ends_at) >= PATIENCE_US;
        if self.recovery.is_none() && is_patience_over {
            self.recovery = Recovery::unblock_restored_voter(ctx, cluster);
        }
        if self.recovery.is_none() && is_patience_over {
            self.recovery = Recovery::replace_majority_ahead(ctx, cluster);
        }

        let Some(recovery) = &mut self.recovery else {
            return;
        };

        let has_succeeded = recovery.advance(ctx, cluster);
        if has_succeeded {
            self.recovery = None;
        }
    }

    /// Returns the combined effect of the active degradations. The worst of each kind applies.
    fn degradation(&self) -> Degradation {
        let mut worst = Degradation::default();
        for fault_index in &self.degradations {
            match self.faults[*fault_index].fault {
                Fault::PacketLoss { permille, .. } => {
                    worst.loss_permille = worst.loss_permille.max(Some(permille));
                }
                Fault::Latency { extra_ms, .. } => {
                    worst.extra_us = worst.extra_us.max(extra_ms * MS);
                }
                Fault::BandwidthLimit { bytes_per_s, .. } => {
                    let lowest = worst.bytes_per_s.unwrap_or(u64::MAX).min(bytes_per_s);
                    worst.bytes_per_s = Some(lowest.max(1_000));
                }
                Fault::Redeliver { permille, .. } => {
                    worst.redeliver_permille = worst.redeliver_permille.max(permille);
                }
                _ => {}
            }
        }

        worst
    }

    /// Ends the planned fault with this index.
    pub fn end(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        match &self.faults[fault_index].fault {
            Fault::LargeClockJump {
                node,
                replace_after_ms,
                ..
            } => {
                let node = node % cluster.nodes.len();
                end_large_clock_jump(ctx, cluster, fault_index, node, *replace_after_ms);
            }
            Fault::Partition { .. }
            | Fault::RingPartition { .. }
            | Fault::IsolateLeader { .. }
            | Fault::IsolateLeaderCrashOthers { .. }
            | Fault::VmPause { .. } => self.reconnect_pairs(ctx, cluster, fault_index),
            Fault::PacketLoss { .. }
            | Fault::Latency { .. }
            | Fault::BandwidthLimit { .. }
            | Fault::Redeliver { .. } => {
                self.degradations.remove(&fault_index);
                cluster.net.degrade(ctx, self.degradation());
            }
            Fault::Suspend { node, .. } => {
                let node = node % cluster.nodes.len();
                cluster.nodes[node].clock.resume(ctx.now);
            }
            _ => {}
        }
    }

    fn reconnect_pairs(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        for (from, to) in self.cuts.remove(&fault_index).unwrap_or_default() {
            cluster.net.reconnect(ctx, &cluster.nodes, from, to);
        }
    }

    /// Ends the fault phase. Repairs all faults and restarts the stopped nodes. If the plan allows
    /// it, nodes that the quorum does not need stay down.
    pub fn end_all(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        ctx.faults_ended = true;
        ctx.mark_disturbed(0);

        for fault_index in self.cuts.keys().copied().collect::<Vec<_>>() {
            self.reconnect_pairs(ctx, cluster, fault_index);
        }
        self.degradations.clear();
        cluster.net.degrade(ctx, Degradation::default());
        cluster.net.stalls.clear();

        // Let pauses run to their end, so that the deferred events keep their order.
        for node in cluster.nodes.iter_mut() {
            repair_machine(ctx, node);
        }

        let dead = self.restart_stopped_nodes(ctx, cluster);
        ctx.log(None, || {
            format!("FAULTS ENDED; nodes that stay down: {dead:?}")
        });
        remove_replaced(ctx, cluster);
    }

    /// Starts the stopped nodes again. Returns those that stay down instead.
    fn restart_stopped_nodes(&self, ctx: &mut Context, cluster: &mut Cluster) -> Vec<usize> {
        let mut dead = Vec::new();
        for n in 0..cluster.nodes.len() {
            let node = &cluster.nodes[n];
            if node.core.is_some() || node.gone {
                continue;
            }

            let may_stay_down = self.keep_nodes_down && node.generation > 0;
            if may_stay_down && quorum_survives_without(cluster, n, &dead) {
                dead.push(n);
                cluster.nodes[n].gone = true;
            } else {
                ctx.schedule_in(MS, SimEvent::Start { node: n });
            }
        }

        dead
    }
}

/// Ends the faults of a machine's clock, disk and engine, and the slowness of its process.
fn repair_machine(ctx: &mut Context, node: &mut Node) {
    node.clock.resume(ctx.now);
    node.correct_clock();
    node.slow_until = 0;
    node.disk.full_until = 0;
    node.disk.slow_until = 0;

    // The node must keep measuring its free space, so that its disk pressure ends.
    if node.short_of_space_until.is_some() {
        node.short_of_space_until = Some(0);
    }

    let (engine, host) = node.engine_and_host();
    engine.end_faults(ctx, host);
}

/// Informs the checks and the event log about a fault that starts now.
fn record_start(ctx: &mut Context, cluster: &mut Cluster, fault: &Fault) {
    let duration_us = fault.duration_ms() * MS;

    // R2 applies only to a power failure in an otherwise fault-free cluster.
    let is_checked = matches!(fault, Fault::PowerOffOthers { .. }) && ctx.is_fault_free();
    cluster
        .check
        .survivors
        .record_fault(ctx.now, is_checked.then_some(duration_us));

    ctx.mark_disturbed(duration_us);
    if fault.disrupts_communication() {
        ctx.mark_disconnected(duration_us);
    }

    ctx.log(None, || format!("fault: {fault:?}"));
    mark_on_timeline(ctx, &cluster.nodes, fault);
}

/// Schedules the call of [`FaultInjector::end`] for a fault that starts now.
fn schedule_end(ctx: &mut Context, fault_index: usize, fault: &Fault) {
    ctx.schedule_in(fault.duration_ms() * MS, SimEvent::EndFault(fault_index));
}

/// Returns what a partition blocks. Returns `None` for any other fault, and if there is no leader
/// to isolate.
fn partition_cuts(nodes: &Nodes, fault: &Fault, now: u64) -> Option<Cuts> {
    let count = nodes.len();
    match fault {
        Fault::Partition {
            from,
            to,
            bidirectional,
            ..
        } => {
            let pairs = from
                .iter()
                .flat_map(|a| to.iter().map(move |b| (a % count, b % count)))
                .collect();
            Some(directed_cuts(pairs, *bidirectional))
        }
        Fault::IsolateLeader { bidirectional, .. } => {
            Some(directed_cuts(leader_pairs(nodes, now)?, *bidirectional))
        }
        Fault::IsolateLeaderCrashOthers { .. } => {
            Some(directed_cuts(leader_pairs(nodes, now)?, true))
        }
        Fault::RingPartition { order, .. } => {
            let ring: Vec<usize> = order.iter().map(|n| n % count).collect();
            Some(directed_cuts(distant_pairs(&ring), true))
        }
        _ => None,
    }
}

/// Pairs the leader with each node. Returns `None` if there is no leader.
fn leader_pairs(nodes: &Nodes, now: u64) -> Option<Vec<(usize, usize)>> {
    let leader = nodes.leader(now)?;
    Some((0..nodes.len()).map(|n| (leader, n)).collect())
}

/// Returns the directions to block between pairs of nodes. A node is never cut off from itself.
fn directed_cuts(pairs: Vec<(usize, usize)>, bidirectional: bool) -> Cuts {
    let mut cuts = Vec::new();
    for (from, to) in pairs.into_iter().filter(|(from, to)| from != to) {
        cuts.push((from, to));
        if bidirectional {
            cuts.push((to, from));
        }
    }

    cuts
}

/// Starts a fault that holds back the traffic of some nodes.
fn start_stalls(ctx: &Context, cluster: &mut Cluster, fault: &Fault) {
    let Cluster { nodes, net, .. } = cluster;

    match fault {
        Fault::NetworkStall { node, duration_ms } => {
            net.stalls.push(NetworkStall {
                node: node % nodes.len(),
                period: ctx.now..ctx.now + duration_ms * MS,
            });
        }
        Fault::StaggeredStalls { stalls } => {
            for stall in stalls {
                net.stalls.push(NetworkStall {
                    node: stall.node % nodes.len(),
                    period: ctx.now + stall.from_ms * MS..ctx.now + stall.until_ms * MS,
                });
            }
        }
        _ => unreachable!("not a stall: {fault:?}"),
    }
}

/// Starts a fault that stops, freezes or slows down agents.
fn start_process_fault(ctx: &mut Context, cluster: &mut Cluster, fault: &Fault) {
    let count = cluster.nodes.len();
    let duration_us = fault.duration_ms() * MS;
    let until = ctx.now + duration_us;

    match fault {
        Fault::Crash {
            node, power_loss, ..
        } => {
            let end = if *power_loss {
                ProcessEnd::PowerLoss
            } else {
                ProcessEnd::Crash
            };
            crash(ctx, cluster, node % count, duration_us, end);
        }
        Fault::CrashLeader { .. } => {
            if let Some(node) = cluster.nodes.leader(ctx.now) {
                crash(ctx, cluster, node, duration_us, ProcessEnd::Crash);
            }
        }
        Fault::PowerOffOthers { survivors, .. } => {
            for node in 0..count {
                if survivors.iter().all(|survivor| survivor % count != node) {
                    crash(ctx, cluster, node, duration_us, ProcessEnd::PowerLoss);
                }
            }
        }
        Fault::Restart { node, .. } => restart(ctx, cluster, node % count, duration_us),
        Fault::Upgrade { node, .. } => {
            install(ctx, cluster, node % count, NEXT_RELEASE, duration_us)
        }
        Fault::Downgrade { node, .. } => install(
            ctx,
            cluster,
            node % count,
            VersionRange::CURRENT,
            duration_us,
        ),
        Fault::Pause { node, .. } => cluster.nodes[node % count].pause(until),
        Fault::PauseLeader { .. } => {
            if let Some(node) = cluster.nodes.leader(ctx.now) {
                cluster.nodes[node].pause(until);
            }
        }
        Fault::SlowProcess { node, cost_us, .. } => {
            let node = &mut cluster.nodes[node % count];
            node.slow_until = until;
            node.slow_cost_us = *cost_us;
        }
        _ => unreachable!("not a process fault: {fault:?}"),
    }
}

/// Starts a fault that affects a clock, a disk or a whole machine.
fn start_machine_fault(
    ctx: &mut Context,
    cluster: &mut Cluster,
    fault_index: usize,
    fault: &Fault,
) {
    let count = cluster.nodes.len();
    let duration_us = fault.duration_ms() * MS;
    let until = ctx.now + duration_us;

    match fault {
        Fault::ClockJump { node, offset_ms } => cluster.nodes[node % count].clock.jump(*offset_ms),
        Fault::LargeClockJump {
            node, offset_ms, ..
        } => {
            let has_jumped = start_large_clock_jump(ctx, cluster, node % count, *offset_ms);
            if has_jumped {
                schedule_end(ctx, fault_index, fault);
            }
        }
        Fault::DiskSlow { node, extra_ms, .. } => {
            let disk = &mut cluster.nodes[node % count].disk;
            disk.slow_until = until;
            disk.slow_us = extra_ms * MS;
        }
        Fault::DiskFull { node, .. } => cluster.nodes[node % count].disk.full_until = until,
        Fault::DiskPressure { node, .. } => {
            cluster.nodes[node % count].short_of_space_until = Some(until)
        }
        Fault::DiskRollback {
            node,
            snapshot_age_ms,
            ..
        } => {
            let min_age_us = snapshot_age_ms * MS;
            roll_back_disk(ctx, cluster, node % count, min_age_us, duration_us);
        }
        Fault::Suspend { node, .. } => {
            let node = node % count;
            ctx.coverage.hit("a machine was suspended");
            cluster.nodes[node].pause(until);
            cluster.nodes[node].clock.suspend(ctx.now);
            hang_engine(ctx, cluster, node, duration_us);
            schedule_end(ctx, fault_index, fault);
        }
        Fault::ReplaceMachine { node, .. } => {
            replace_machine(ctx, cluster, node % count, duration_us)
        }
        _ => unreachable!("not a machine fault: {fault:?}"),
    }
}

/// Starts a fault that affects an engine or its containers.
fn start_engine_fault(ctx: &mut Context, cluster: &mut Cluster, fault: &Fault) {
    let count = cluster.nodes.len();
    let duration_us = fault.duration_ms() * MS;
    let until = ctx.now + duration_us;

    match fault {
        Fault::EngineDown { node, .. } => {
            cluster.engine_down(ctx, node % count, duration_us, Outage::KeepsContainers)
        }
        Fault::EngineRestart { node, .. } => {
            cluster.engine_down(ctx, node % count, duration_us, Outage::KillsContainers)
        }
        Fault::EngineHang { node, .. } => hang_engine(ctx, cluster, node % count, duration_us),
        Fault::PullsFail { node, .. } => {
            cluster.nodes[node % count].engine.pulls_fail_until = until
        }
        Fault::StartsFail { node, .. } => {
            cluster.nodes[node % count].engine.starts_fail_until = until
        }
        Fault::EngineResponsesLost { node, .. } => {
            cluster.nodes[node % count].engine.replies_lost_until = until
        }
        Fault::EngineEventsLost { node, .. } => {
            cluster.nodes[node % count].engine.events_lost_until = until
        }
        Fault::KillContainer { node, nth } => {
            let (engine, host) = cluster.nodes[node % count].engine_and_host();
            engine.kill_nth(ctx, host, *nth);
        }
        _ => unreachable!("not an engine fault: {fault:?}"),
    }
}

/// Adds a fault that starts now to the timeline.
fn mark_on_timeline(ctx: &mut Context, nodes: &Nodes, fault: &Fault) {
    let now = ctx.now;
    ctx.mark(|| TimelineEvent::Fault {
        nodes: affected_nodes(nodes, fault, now),
        until: now + fault.duration_ms() * MS,
        label: format!("{fault:?}"),
    });
}

/// Returns the nodes that a fault affects. Empty if it affects the whole cluster.
fn affected_nodes(nodes: &Nodes, fault: &Fault, now: u64) -> Vec<usize> {
    let count = nodes.len();
    let named: Vec<usize> = fault.nodes().into_iter().map(|n| n % count).collect();

    match fault {
        Fault::PacketLoss { .. }
        | Fault::Latency { .. }
        | Fault::BandwidthLimit { .. }
        | Fault::RingPartition { .. }
        | Fault::DestroyQuorum { .. }
        | Fault::Redeliver { .. } => Vec::new(),
        // This fault names the survivors.
        Fault::PowerOffOthers { .. } => (0..count).filter(|n| !named.contains(n)).collect(),
        // Any other fault that names no node affects the leader.
        _ if named.is_empty() => nodes.leader(now).into_iter().collect(),
        _ => named,
    }
}

/// Returns the pairs of nodes that a ring partition separates.
fn distant_pairs(ring: &[usize]) -> Vec<(usize, usize)> {
    // Each node reaches this many neighbours on each side, which gives it a majority.
    let reach = (ring.len() / 2).div_ceil(2);

    let mut pairs = Vec::new();
    for later in 0..ring.len() {
        for earlier in 0..later {
            let steps = later - earlier;
            let distance = steps.min(ring.len() - steps);
            if distance > reach {
                pairs.push((ring[later], ring[earlier]));
            }
        }
    }

    pairs
}

fn hang_engine(ctx: &mut Context, cluster: &mut Cluster, n: usize, duration_us: u64) {
    let (engine, host) = cluster.nodes[n].engine_and_host();
    engine.hang(ctx, host, duration_us);
}

/// Powers a machine off, restores its disk from a snapshot, and starts it after `down_us`.
fn roll_back_disk(
    ctx: &mut Context,
    cluster: &mut Cluster,
    n: usize,
    min_age_us: u64,
    down_us: u64,
) {
    if cluster.nodes[n].gone {
        return;
    }
    if cannot_recover_promises(cluster, n) && ctx.is_exempt(Exemption::RestoreWithoutVoters) {
        return;
    }

    cluster.stop_process(ctx, n, ProcessEnd::PowerLoss);

    let node = &mut cluster.nodes[n];
    let is_restored = node.disk.restore_snapshot(ctx.now, min_age_us);
    if is_restored {
        // The machine boots even if its agent was not running.
        node.reboots += 1;
        node.was_restored = true;
        node.starts_from_snapshot = true;
        cluster.check.on_disk_restored(node);
    }

    ctx.schedule_in(down_us, SimEvent::Start { node: n });
}

/// Moves a node's wall clock by days, and returns whether it did. A forward jump requires that a
/// quorum survives without the node, because the node will be replaced.
fn start_large_clock_jump(
    ctx: &mut Context,
    cluster: &mut Cluster,
    n: usize,
    offset_ms: i64,
) -> bool {
    let node = &cluster.nodes[n];
    let has_earlier_jump = node.clock_jump_ms != 0 || node.writes_rejected;
    if node.core.is_none() || has_earlier_jump {
        return false;
    }

    let is_ahead = offset_ms > 0;
    if is_ahead && !may_destroy(ctx, cluster, n) {
        return false;
    }

    ctx.coverage.hit(if is_ahead {
        "a wall clock was days ahead"
    } else {
        "a wall clock was days behind"
    });
    cluster.nodes[n].clock.jump(offset_ms);
    cluster.nodes[n].clock_jump_ms = offset_ms;
    cluster.nodes[n].writes_rejected = is_ahead;
    true
}

/// Corrects the clock on the first call. After a forward jump, later calls replace the machine
/// as soon as a quorum survives without it.
fn end_large_clock_jump(
    ctx: &mut Context,
    cluster: &mut Cluster,
    fault_index: usize,
    n: usize,
    replace_after_ms: u64,
) {
    if cluster.nodes[n].clock_jump_ms != 0 {
        cluster.nodes[n].correct_clock();
        if cluster.nodes[n].writes_rejected {
            ctx.mark_disturbed(replace_after_ms * MS);
            ctx.schedule_in(replace_after_ms * MS, SimEvent::EndFault(fault_index));
        }
        return;
    }

    if cluster.nodes[n].gone {
        cluster.nodes[n].writes_rejected = false;
        return;
    }

    if cluster.nodes[n].writes_rejected && ctx.is_exempt(Exemption::ClockWasAhead) {
        replace_machine(ctx, cluster, n, SECOND);

        // The machine was not replaced, because the quorum still needs it. Its removal first moves
        // it out of the voter set.
        if cluster.nodes[n].writes_rejected {
            if let Some(leader) = cluster.nodes.leader(ctx.now)
                && cluster.nodes[leader].is_awake(ctx.now)
            {
                let id = cluster.nodes[n].id;
                ctx.log(Some(leader), || format!("operator: removes n{n}"));
                cluster.request(ctx, leader, Request::RemoveNode { id, force: true });
            }

            ctx.mark_disturbed(SECOND);
            ctx.schedule_in(SECOND, SimEvent::EndFault(fault_index));
        }
    }
}

/// Replaces a machine with an empty one if a quorum survives without it.
fn replace_machine(ctx: &mut Context, cluster: &mut Cluster, n: usize, duration_us: u64) {
    if cluster.nodes[n].gone || cluster.nodes[n].generation == 0 {
        return;
    }
    if !may_destroy(ctx, cluster, n) {
        return;
    }

    cluster.replace_machine(ctx, n);
    ctx.coverage
        .hit("a machine was replaced by one with an empty disk");
    ctx.schedule_in(duration_us, SimEvent::Start { node: n });
}

/// Returns whether machine `n` may be lost: the quorum does not need it, or the plan switches that
/// exemption off.
fn may_destroy(ctx: &mut Context, cluster: &Cluster, n: usize) -> bool {
    if quorum_survives_without(cluster, n, &[]) {
        return true;
    }

    !ctx.is_exempt(Exemption::QuorumLoss)
}

/// Ends a running agent without a shutdown, and starts it again after `duration_us`.
fn crash(ctx: &mut Context, cluster: &mut Cluster, node: usize, duration_us: u64, end: ProcessEnd) {
    if cluster.nodes[node].core.is_none() {
        return;
    }

    let text = if end == ProcessEnd::PowerLoss {
        "POWER CUT"
    } else {
        "KILLED"
    };
    ctx.log(Some(node), || text.to_owned());
    cluster.stop_process(ctx, node, end);
    ctx.schedule_in(duration_us, SimEvent::Start { node });
}

/// Stops a running agent gracefully, and starts it again after `duration_us`.
fn restart(ctx: &mut Context, cluster: &mut Cluster, node: usize, duration_us: u64) {
    if cluster.nodes[node].core.is_none() || cluster.nodes[node].restart_at.is_some() {
        return;
    }

    // Allow at least one second for the graceful shutdown.
    let restart_at = ctx.now + duration_us.max(SECOND);
    cluster.nodes[node].restart_at = Some(restart_at);
    cluster.request(ctx, node, Request::Stop);
    ctx.schedule_at(restart_at, SimEvent::Start { node });
}

/// Installs a release on a node and restarts its agent.
fn install(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: usize,
    release: VersionRange,
    duration_us: u64,
) {
    cluster.nodes[node].installed_release = release;
    restart(ctx, cluster, node, duration_us);
}

/// Removes the ids of replaced machines from the cluster if any disk was rolled back.
///
/// A voter with a restored disk may need a response from every member, so operators are
/// expected to remove machines that will not return. The cluster may reject the removal while
/// other nodes are still restarting, so this runs every second.
pub fn remove_replaced(ctx: &mut Context, cluster: &mut Cluster) {
    if cluster.nodes.replaced.is_empty() || !cluster.nodes.iter().any(|node| node.was_restored) {
        return;
    }

    let Some(node) = cluster
        .nodes
        .responsive(0, ctx.now)
        .find(|n| !cluster.nodes[*n].is_worker())
    else {
        return;
    };
    let Some(core) = cluster.nodes[node].core.as_ref() else {
        return;
    };

    let remaining: Vec<NodeId> = cluster
        .nodes
        .replaced
        .iter()
        .copied()
        .filter(|id| core.query().node(*id).is_some() && !core.query().is_removed(*id))
        .collect();
    if remaining.is_empty() || !ctx.is_exempt(Exemption::LostMachinesAfterRestore) {
        return;
    }

    for id in remaining {
        cluster.request(ctx, node, Request::RemoveNode { id, force: true });
    }
}

/// Powers off a removed node that cannot discover its removal, as its operator would.
///
/// A removed node normally detects its removal when a member rejects its connection. If its disk
/// was restored to a time before any current member joined, it has no member to contact, and no
/// member contacts it.
pub fn power_off_stranded_node(ctx: &mut Context, cluster: &mut Cluster) {
    let nodes = &cluster.nodes;
    let stranded = nodes
        .running_cores()
        .find(|(n, core)| is_stranded(nodes, &nodes[*n], core));
    let Some((n, _)) = stranded else {
        return;
    };
    if !ctx.is_exempt(Exemption::StrandedNode) {
        return;
    }

    ctx.coverage.hit("a stranded node was powered off");
    ctx.log(Some(n), || {
        "powered off: it was removed and has no member to contact".to_owned()
    });
    cluster.nodes[n].gone = true;
    cluster.stop_process(ctx, n, ProcessEnd::PowerLoss);
}

/// Returns whether all other members have banned a restored node, and its core lists none of them.
fn is_stranded(nodes: &Nodes, node: &Node, core: &Core) -> bool {
    if !node.was_restored {
        return false;
    }

    let others: Vec<&Node> = nodes
        .iter()
        .filter(|other| other.id != node.id && !other.gone)
        .collect();
    if others.is_empty() {
        return false;
    }

    let membership = core.inspect().membership();
    others.iter().all(|other| {
        other.banned.contains_key(&node.id) && membership.member_generation(other.id).is_none()
    })
}

/// Repairs a worker that trusts no remaining full node, as its operator would with `--join`.
///
/// A worker accepts a promotion only from a full node. If the full nodes that it knew are gone, it
/// cannot distinguish a promoted node from a worker that lies.
pub fn repair_stranded_worker(ctx: &mut Context, cluster: &mut Cluster) {
    // Records that are still in transit may contain the promotion.
    let nodes = &cluster.nodes;
    if !ctx.is_calm_for(STRANDED_AFTER_US) || nodes.leader(ctx.now).is_none() {
        return;
    }

    let stranded = nodes
        .running_cores()
        .find(|(n, core)| is_stranded_worker(nodes, &nodes[*n], core));
    let Some((n, _)) = stranded else {
        return;
    };

    if !ctx.is_exempt(Exemption::StrandedWorker) {
        return;
    }
    ctx.mark_disturbed(SECOND);

    if let Some(event) = find_seed(nodes, &nodes[n]) {
        cluster.dispatch(ctx, n, event);
        return;
    }

    // The simulated transport cannot vouch for a node that the worker does not list.
    cluster.replace_machine(ctx, n);
    ctx.schedule_in(SECOND, SimEvent::Start { node: n });
}

/// Returns the event with which an operator names a running full node that `worker` accepts.
fn find_seed(nodes: &Nodes, worker: &Node) -> Option<peer_core::io::Event> {
    let (seed, core) = nodes
        .running_cores()
        .map(|(n, core)| (&nodes[n], core))
        .find(|(seed, _)| !seed.gone && !seed.is_worker() && worker.accepts(seed))?;

    Some(peer_core::io::Event::SeedFound {
        node: seed.id,
        addr: core.query().member_address(seed.id)?,
        is_vouched: true,
    })
}

/// Returns whether a member is a worker that treats no running full node as one.
fn is_stranded_worker(nodes: &Nodes, node: &Node, core: &Core) -> bool {
    if node.gone || !node.is_worker() {
        return false;
    }

    let is_trusted =
        |other: &Node| node.accepts(other) && core.query().role(other.id) == Role::Full;
    !nodes
        .running_cores()
        .map(|(n, _)| &nodes[n])
        .any(|other| !other.gone && !other.is_worker() && is_trusted(other))
}

/// Returns whether `node` could not recover its promises after a disk rollback.
///
/// Recovery needs a response from all other voters, or from enough voters that are not
/// recovering themselves. Neither is possible if a voter is permanently lost and too few others
/// remain (seed 32494, profile rewind, 600 s).
fn cannot_recover_promises(cluster: &Cluster, node: usize) -> bool {
    let has_lost_voter = cluster.voters.iter().any(|id| cluster.nodes.is_lost(*id));
    has_lost_voter && !quorum_survives_without(cluster, node, &[])
}

/// Returns whether every relevant voter set keeps a majority without `node` and the nodes in
/// `dead`, and at least two nodes remain. Workers do not count.
///
/// This includes the committed voter set, because the leader reverts to it if a change is not
/// confirmed in time (seed 30368, profile rewind, 600 s).
fn quorum_survives_without(cluster: &Cluster, node: usize, dead: &[usize]) -> bool {
    let remaining: Vec<NodeId> = cluster
        .nodes
        .iter()
        .filter(|other| other.index != node && !dead.contains(&other.index))
        .filter(|other| can_vote(cluster, other))
        .map(|other| other.id)
        .collect();
    if remaining.len() < 2 {
        return false;
    }

    let remaining_voters = cluster.voters.iter().filter(|id| remaining.contains(id));
    if remaining_voters.count() * 2 <= cluster.voters.len() {
        return false;
    }

    // The loss affects the latest voter set, and every older one that contains the node.
    let sets = known_voter_sets(&cluster.nodes);
    let latest = sets.iter().map(|set| set.id).max();
    sets.iter()
        .filter(|set| Some(set.id) == latest || set.voters.contains(&cluster.nodes[node].id))
        .all(|set| set.is_majority(&remaining))
}

/// Returns the voter sets that the nodes have on disk or in memory.
fn known_voter_sets(nodes: &Nodes) -> Vec<VoterSet> {
    let mut sets = Vec::new();
    for node in nodes.iter() {
        if let Some(lease) = node.disk.image().lease() {
            sets.push(lease.voter_set);
        }
        if let Some(core) = &node.core {
            sets.push(core.inspect().lease().voter_set().clone());
        }
    }

    sets
}

/// Returns whether a quorum can rely on a node, once that node is running.
fn can_vote(cluster: &Cluster, node: &Node) -> bool {
    if node.gone {
        return false;
    }

    // A node with a restored disk cannot vote until it has recovered its promises.
    let core = node.core.as_ref();
    if node.starts_from_snapshot || core.is_some_and(|core| core.inspect().lease().is_recovering())
    {
        return false;
    }

    // A node whose writes are rejected will be replaced.
    if node.writes_rejected {
        return false;
    }

    // A removed node is already banned by others (seed 234, profile one).
    if cluster
        .nodes
        .iter()
        .any(|other| other.banned.contains_key(&node.id))
    {
        return false;
    }

    !is_worker_anywhere(cluster, node.id)
}

/// Returns whether any node has a record in memory or on disk that makes `id` a worker.
fn is_worker_anywhere(cluster: &Cluster, id: NodeId) -> bool {
    let key = Key::Admission(id);
    cluster.nodes.iter().filter(|node| !node.gone).any(|node| {
        let value = match &node.core {
            Some(core) => core.inspect().store().get(&key).cloned(),
            None => node
                .disk
                .image()
                .record(&key)
                .and_then(|record| record.value),
        };
        matches!(value, Some(Value::Admission(admission)) if admission.role == Role::Worker)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::generate::{Profile, RunSize, generate_plan};

    #[test]
    fn end_of_network_fault_keeps_overlapping_fault_of_its_kind() {
        let mut plan = generate_plan(1, Profile::Calm, RunSize::default());
        for extra_ms in [700, 300] {
            let fault = Fault::Latency {
                extra_ms,
                duration_ms: 1_000,
            };
            plan.faults.push(PlannedFault { at_ms: 0, fault });
        }
        let mut ctx = Context::default();
        let mut cluster = Cluster::new(&plan);
        let mut faults = FaultInjector::new(&mut ctx, &plan);

        faults.start(&mut ctx, &mut cluster, 0);
        faults.start(&mut ctx, &mut cluster, 1);
        assert_eq!(cluster.net.latency() / (100 * MS), 7);

        faults.end(&mut ctx, &mut cluster, 0);
        assert_eq!(cluster.net.latency() / (100 * MS), 3);

        faults.end(&mut ctx, &mut cluster, 1);
        assert_eq!(cluster.net.latency() / (100 * MS), 0);
    }

    /// No node has a voter set on disk or in memory, so only the committed set can need a node.
    #[test]
    fn quorum_needs_majority_of_committed_set_that_no_node_uses() {
        let mut cluster = Cluster::new(&generate_plan(1, Profile::Calm, RunSize::default()));
        cluster.voters = cluster.nodes.iter().take(4).map(|node| node.id).collect();
        assert!(quorum_survives_without(&cluster, 0, &[]));

        cluster.nodes[3].gone = true;
        assert!(!quorum_survives_without(&cluster, 0, &[]));
    }
}
