//! Starts and ends the faults of a plan. Also simulates the repairs that operators are expected to
//! make.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::exemptions::Exemption;
use super::node::{Node, Nodes};
use super::plan::{Fault, Plan, PlannedFault, Stall};
use super::releases::NEXT_RELEASE;
use super::trace::TimelineEvent;
use peer_core::Core;
use peer_core::inspect::PersistedState;
use peer_core::io::Request;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::trust::Role;
use peer_model::voter_set::VoterSet;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;

/// The faults of a plan.
pub struct FaultInjector {
    faults: Vec<PlannedFault>,
    keep_nodes_down: bool,
    /// The blocked (sender, receiver) pairs of each active partition, by fault index.
    cuts: BTreeMap<usize, Vec<(usize, usize)>>,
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
        }
    }

    /// Starts the planned fault with this index.
    pub fn start(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        if ctx.faults_ended {
            return;
        }
        let fault = self.faults[fault_index].fault.clone();
        let node_count = cluster.nodes.len();
        let duration_us = fault.duration_ms() * MS;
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
        mark_on_timeline(ctx, &cluster.nodes, &fault);
        let schedule_end =
            |ctx: &mut Context| ctx.schedule_in(duration_us, SimEvent::EndFault(fault_index));
        let until = ctx.now + duration_us;
        match fault {
            Fault::Crash {
                node, power_loss, ..
            } => crash(ctx, cluster, node % node_count, duration_us, power_loss),
            Fault::CrashLeader { .. } => {
                if let Some(node) = cluster.nodes.leader(ctx.now) {
                    crash(ctx, cluster, node, duration_us, false);
                }
            }
            Fault::PowerOffOthers { survivors, .. } => {
                for node in (0..node_count)
                    .filter(|n| survivors.iter().all(|survivor| survivor % node_count != *n))
                {
                    crash(ctx, cluster, node, duration_us, true);
                }
            }
            Fault::Restart { node, .. } => restart(ctx, cluster, node % node_count, duration_us),
            Fault::Upgrade { node, .. } => {
                install(ctx, cluster, node % node_count, NEXT_RELEASE, duration_us)
            }
            Fault::Downgrade { node, .. } => install(
                ctx,
                cluster,
                node % node_count,
                VersionRange::CURRENT,
                duration_us,
            ),
            Fault::Partition {
                from,
                to,
                bidirectional,
                ..
            } => {
                let pairs: Vec<(usize, usize)> = from
                    .iter()
                    .flat_map(|a| to.iter().map(move |b| (a % node_count, b % node_count)))
                    .collect();
                self.cut_pairs(ctx, cluster, fault_index, pairs, bidirectional);
                schedule_end(ctx);
            }
            Fault::IsolateLeader { bidirectional, .. } => {
                if let Some(leader) = cluster.nodes.leader(ctx.now) {
                    let pairs = (0..node_count)
                        .filter(|n| *n != leader)
                        .map(|n| (leader, n))
                        .collect();
                    self.cut_pairs(ctx, cluster, fault_index, pairs, bidirectional);
                    schedule_end(ctx);
                }
            }
            Fault::IsolateLeaderCrashOthers { down_ms, .. } => {
                if let Some(leader) = cluster.nodes.leader(ctx.now) {
                    let others: Vec<usize> = (0..node_count).filter(|n| *n != leader).collect();
                    self.cut_pairs(
                        ctx,
                        cluster,
                        fault_index,
                        others.iter().map(|n| (leader, *n)).collect(),
                        true,
                    );
                    schedule_end(ctx);
                    for node in others {
                        crash(ctx, cluster, node, down_ms * MS, false);
                    }
                }
            }
            Fault::PacketLoss { permille, .. } => {
                cluster.net.loss_permille = permille;
                schedule_end(ctx);
            }
            Fault::Latency { extra_ms, .. } => {
                cluster.net.extra_us = extra_ms * MS;
                schedule_end(ctx);
            }
            Fault::Pause { node, .. } => cluster.nodes[node % node_count].pause(until),
            Fault::PauseLeader { .. } => {
                if let Some(node) = cluster.nodes.leader(ctx.now) {
                    cluster.nodes[node].pause(until);
                }
            }
            Fault::SlowProcess { node, cost_us, .. } => {
                cluster.nodes[node % node_count].slow_until = until;
                cluster.nodes[node % node_count].slow_cost_us = cost_us;
            }
            Fault::ClockJump { node, offset_ms } => {
                cluster.nodes[node % node_count].clock.jump(offset_ms)
            }
            Fault::LargeClockJump {
                node, offset_ms, ..
            } => {
                if start_large_clock_jump(ctx, cluster, node % node_count, offset_ms) {
                    schedule_end(ctx);
                }
            }
            Fault::DiskSlow { node, extra_ms, .. } => {
                cluster.nodes[node % node_count].disk.slow_until = until;
                cluster.nodes[node % node_count].disk.slow_us = extra_ms * MS;
            }
            Fault::DiskFull { node, .. } => {
                cluster.nodes[node % node_count].disk.full_until = until
            }
            Fault::DiskPressure { node, .. } => {
                cluster.nodes[node % node_count].short_of_space_until = Some(until)
            }
            Fault::DiskRollback {
                node,
                snapshot_age_ms,
                ..
            } => {
                roll_back_disk(
                    ctx,
                    cluster,
                    node % node_count,
                    snapshot_age_ms * MS,
                    duration_us,
                );
            }
            Fault::EngineDown { node, .. } => {
                cluster.engine_down(ctx, node % node_count, duration_us, false)
            }
            Fault::EngineRestart { node, .. } => {
                cluster.engine_down(ctx, node % node_count, duration_us, true)
            }
            Fault::EngineHang { node, .. } => {
                hang_engine(ctx, cluster, node % node_count, duration_us)
            }
            Fault::PullsFail { node, .. } => {
                cluster.nodes[node % node_count].engine.pulls_fail_until = until
            }
            Fault::StartsFail { node, .. } => {
                cluster.nodes[node % node_count].engine.starts_fail_until = until
            }
            Fault::EngineResponsesLost { node, .. } => {
                cluster.nodes[node % node_count].engine.replies_lost_until = until
            }
            Fault::EngineEventsLost { node, .. } => {
                cluster.nodes[node % node_count].engine.events_lost_until = until
            }
            Fault::NetworkStall { node, .. } => {
                cluster.net.stalls.push((node % node_count, ctx.now, until))
            }
            Fault::StaggeredStalls { stalls } => {
                let to_interval = |s: &Stall| {
                    (
                        s.node % node_count,
                        ctx.now + s.from_ms * MS,
                        ctx.now + s.until_ms * MS,
                    )
                };
                let stalls: Vec<_> = stalls.iter().map(to_interval).collect();
                cluster.net.stalls.extend(stalls);
            }
            Fault::BandwidthLimit { bytes_per_s, .. } => {
                cluster.net.bytes_per_s = bytes_per_s.max(1_000);
                schedule_end(ctx);
            }
            Fault::RingPartition { order, .. } => {
                let ring: Vec<usize> = order.iter().map(|n| n % node_count).collect();
                let pairs = distant_pairs(&ring);
                self.cut_pairs(ctx, cluster, fault_index, pairs, true);
                schedule_end(ctx);
            }
            Fault::Redeliver { permille, .. } => {
                cluster.net.redeliver_permille = permille;
                schedule_end(ctx);
            }
            Fault::Suspend { node, .. } => {
                let node = node % node_count;
                ctx.coverage.hit("a machine was suspended");
                cluster.nodes[node].pause(until);
                cluster.nodes[node].clock.suspend(ctx.now);
                hang_engine(ctx, cluster, node, duration_us);
                schedule_end(ctx);
            }
            Fault::ReplaceMachine { node, .. } => {
                replace_machine(ctx, cluster, node % node_count, duration_us)
            }
            Fault::KillContainer { node, nth } => {
                let (engine, host) = cluster.nodes[node % node_count].engine_and_host();
                engine.kill_nth(ctx, host, nth);
            }
        }
    }

    /// Ends the planned fault with this index.
    pub fn end(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        match &self.faults[fault_index].fault {
            Fault::LargeClockJump {
                node,
                replace_after_ms,
                ..
            } => {
                let (node, replace_after_ms) = (node % cluster.nodes.len(), *replace_after_ms);
                end_large_clock_jump(ctx, cluster, fault_index, node, replace_after_ms);
            }
            Fault::Partition { .. }
            | Fault::RingPartition { .. }
            | Fault::IsolateLeader { .. }
            | Fault::IsolateLeaderCrashOthers { .. } => {
                self.reconnect_pairs(ctx, cluster, fault_index)
            }
            Fault::PacketLoss { .. } => cluster.net.end_packet_loss(),
            Fault::Latency { .. } => cluster.net.extra_us = 0,
            Fault::BandwidthLimit { .. } => cluster.net.bytes_per_s = 0,
            Fault::Redeliver { .. } => cluster.net.redeliver_permille = 0,
            Fault::Suspend { node, .. } => {
                let node = node % cluster.nodes.len();
                cluster.nodes[node].clock.resume(ctx.now);
            }
            _ => {}
        }
    }

    fn cut_pairs(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        fault_index: usize,
        pairs: Vec<(usize, usize)>,
        bidirectional: bool,
    ) {
        let mut cut = Vec::new();
        for (a, b) in pairs.into_iter().filter(|(a, b)| a != b) {
            cut.push((a, b));
            if bidirectional {
                cut.push((b, a));
            }
        }
        for (a, b) in &cut {
            cluster.net.cut(ctx, *a, *b);
        }
        self.cuts.insert(fault_index, cut);
    }

    fn reconnect_pairs(&mut self, ctx: &mut Context, cluster: &mut Cluster, fault_index: usize) {
        for (a, b) in self.cuts.remove(&fault_index).unwrap_or_default() {
            cluster.net.reconnect(ctx, &cluster.nodes, a, b);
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
        cluster.net.end_degradations();
        // Let pauses run to their end, so that the deferred events keep their order.
        for node in cluster.nodes.iter_mut() {
            node.clock.resume(ctx.now);
            node.correct_clock();
            node.slow_until = 0;
            node.disk.full_until = 0;
            node.short_of_space_until = node.short_of_space_until.and(Some(0));
            node.disk.slow_until = 0;
            let (engine, host) = node.engine_and_host();
            engine.end_faults(ctx, host);
        }
        let down: Vec<usize> = (0..cluster.nodes.len())
            .filter(|n| cluster.nodes[*n].core.is_none() && !cluster.nodes[*n].gone)
            .collect();
        let mut dead = Vec::new();
        for node in down {
            if self.keep_nodes_down
                && cluster.nodes[node].generation > 0
                && quorum_survives_without(cluster, node, &dead)
            {
                dead.push(node);
                cluster.nodes[node].gone = true;
            } else {
                ctx.schedule_in(MS, SimEvent::Start { node });
            }
        }
        ctx.log(None, || {
            format!("FAULTS ENDED; nodes that stay down: {dead:?}")
        });
        remove_replaced(ctx, cluster);
    }
}

/// Adds a fault that starts now to the timeline.
fn mark_on_timeline(ctx: &mut Context, nodes: &Nodes, fault: &Fault) {
    let now = ctx.now;
    ctx.mark(|| {
        let affects_all_nodes = matches!(
            fault,
            Fault::PacketLoss { .. }
                | Fault::Latency { .. }
                | Fault::BandwidthLimit { .. }
                | Fault::RingPartition { .. }
                | Fault::Redeliver { .. }
        );
        let mut affected: Vec<usize> = fault.nodes().into_iter().map(|n| n % nodes.len()).collect();
        if affected.is_empty() && !affects_all_nodes {
            affected.extend(nodes.leader(now));
        }
        TimelineEvent::Fault {
            nodes: affected,
            until: now + fault.duration_ms() * MS,
            label: format!("{fault:?}"),
        }
    });
}

/// Returns the pairs of nodes that a ring partition separates.
fn distant_pairs(ring: &[usize]) -> Vec<(usize, usize)> {
    // Each node reaches this many neighbours on each side, which gives it a majority.
    let reach = (ring.len() / 2).div_ceil(2);
    let apart = |a: usize, b: usize| a.abs_diff(b).min(ring.len() - a.abs_diff(b)) > reach;
    let all_pairs = (0..ring.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
    all_pairs
        .filter(|(a, b)| apart(*a, *b))
        .map(|(a, b)| (ring[a], ring[b]))
        .collect()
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
    if cluster.nodes[n].gone
        || cannot_recover_promises(cluster, n) && ctx.is_exempt(Exemption::RestoreWithoutVoters)
    {
        return;
    }
    cluster.stop_process(ctx, n, false, true);
    let node = &mut cluster.nodes[n];
    if node.disk.restore_snapshot(ctx.now, min_age_us) {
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
    let is_ahead = offset_ms > 0;
    if cluster.nodes[n].core.is_none()
        || cluster.nodes[n].clock_jump_ms != 0
        || cluster.nodes[n].writes_rejected
        || is_ahead && !may_destroy(ctx, cluster, n)
    {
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
    } else if cluster.nodes[n].gone {
        cluster.nodes[n].writes_rejected = false;
    } else if cluster.nodes[n].writes_rejected && ctx.is_exempt(Exemption::ClockWasAhead) {
        replace_machine(ctx, cluster, n, SECOND);
        if cluster.nodes[n].writes_rejected {
            ctx.mark_disturbed(SECOND);
            ctx.schedule_in(SECOND, SimEvent::EndFault(fault_index));
        }
    }
}

/// Replaces a machine with an empty one if a quorum survives without it.
fn replace_machine(ctx: &mut Context, cluster: &mut Cluster, n: usize, duration_us: u64) {
    if cluster.nodes[n].gone || cluster.nodes[n].generation == 0 || !may_destroy(ctx, cluster, n) {
        return;
    }
    cluster.replace_machine(ctx, n);
    ctx.coverage
        .hit("a machine was replaced by one with an empty disk");
    ctx.schedule_in(duration_us, SimEvent::Start { node: n });
}

fn may_destroy(ctx: &mut Context, cluster: &Cluster, n: usize) -> bool {
    quorum_survives_without(cluster, n, &[]) || !ctx.is_exempt(Exemption::QuorumLoss)
}

fn crash(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: usize,
    duration_us: u64,
    power_loss: bool,
) {
    if cluster.nodes[node].core.is_some() {
        ctx.log(Some(node), || {
            if power_loss {
                "POWER CUT".into()
            } else {
                "KILLED".into()
            }
        });
        cluster.stop_process(ctx, node, false, power_loss);
        ctx.schedule_in(duration_us, SimEvent::Start { node });
    }
}

fn restart(ctx: &mut Context, cluster: &mut Cluster, node: usize, duration_us: u64) {
    if cluster.nodes[node].core.is_none() || cluster.nodes[node].restart_at.is_some() {
        return;
    }
    // Allow at least one second for the graceful shutdown.
    let restart_at = ctx.now + duration_us.max(SECOND);
    cluster.nodes[node].restart_at = Some(restart_at);
    cluster.request(ctx, node, Request::Stop, None);
    ctx.schedule_at(restart_at, SimEvent::Start { node });
}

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
    let is_removed = |id: &NodeId| {
        let value = core
            .inspect()
            .store()
            .record(&Key::NodeSpec(*id))
            .and_then(|record| record.value.as_ref());
        matches!(value, Some(Value::NodeSpec(spec)) if spec.removed)
    };
    let remaining: Vec<NodeId> = cluster
        .nodes
        .replaced
        .iter()
        .copied()
        .filter(|id| !is_removed(id))
        .collect();
    if remaining.is_empty() || !ctx.is_exempt(Exemption::LostMachinesAfterRestore) {
        return;
    }
    for id in remaining {
        cluster.request(ctx, node, Request::RemoveNode { id, force: true }, None);
    }
}

/// Powers off a removed node that cannot discover its removal, as its operator would.
///
/// A removed node normally detects its removal when a member rejects its connection. If its disk
/// was restored to a time before any current member joined, it has no member to contact, and no
/// member contacts it.
pub fn power_off_stranded_node(ctx: &mut Context, cluster: &mut Cluster) {
    let is_stranded = |(n, core): &(usize, &Core)| {
        let node = &cluster.nodes[*n];
        let mut others = cluster
            .nodes
            .iter()
            .filter(|other| other.id != node.id && !other.gone)
            .peekable();
        node.was_restored
            && others.peek().is_some()
            && others.all(|other| {
                other.banned.contains_key(&node.id)
                    && core
                        .inspect()
                        .membership()
                        .member_generation(other.id)
                        .is_none()
            })
    };
    let Some((n, _)) = cluster.nodes.running_cores().find(is_stranded) else {
        return;
    };
    if !ctx.is_exempt(Exemption::StrandedNode) {
        return;
    }
    ctx.log(Some(n), || {
        "powered off: it was removed and has no member to contact".to_owned()
    });
    cluster.nodes[n].gone = true;
    cluster.stop_process(ctx, n, false, true);
}

/// Returns whether `node` could not recover its promises after a disk rollback.
///
/// Recovery needs a response from all other voters, or from enough voters that are not
/// recovering themselves. Neither is possible if a voter is permanently lost and too few others
/// remain (seed 32494, profile rewind, 600 s).
fn cannot_recover_promises(cluster: &Cluster, node: usize) -> bool {
    let lost = |voter: &NodeId| {
        cluster
            .nodes
            .index_of(*voter)
            .is_none_or(|n| cluster.nodes[n].gone)
    };
    cluster.voters.iter().any(lost) && !quorum_survives_without(cluster, node, &[])
}

/// Returns whether every relevant voter set keeps a majority without `node` and the nodes in
/// `dead`, and at least two nodes remain. Workers do not count.
///
/// This includes the committed voter set, because the leader reverts to it if a change is not
/// confirmed in time (seed 30368, profile rewind, 600 s).
fn quorum_survives_without(cluster: &Cluster, node: usize, dead: &[usize]) -> bool {
    let on_disk = |n: &Node| n.disk.image().lease().map(|lease| lease.voter_set);
    let in_use = |n: &Node| {
        n.core
            .as_ref()
            .map(|c| c.inspect().lease().voter_set().clone())
    };
    let known: Vec<VoterSet> = cluster
        .nodes
        .iter()
        .flat_map(|n| [on_disk(n), in_use(n)])
        .flatten()
        .collect();
    let latest = known.iter().map(|set| set.id).max();
    let is_relevant =
        |set: &&VoterSet| Some(set.id) == latest || set.voters.contains(&cluster.nodes[node].id);
    let remaining: Vec<_> = (0..cluster.nodes.len())
        .filter(|n| *n != node && !dead.contains(n) && !cluster.nodes[*n].gone)
        // A node with a restored disk cannot vote until it has recovered its promises.
        .filter(|n| {
            !cluster.nodes[*n].starts_from_snapshot
                && cluster.nodes[*n]
                    .core
                    .as_ref()
                    .is_none_or(|c| !c.inspect().lease().is_recovering())
        })
        // A node whose writes are rejected will be replaced. A removed node is already banned
        // by others (seed 234, profile one).
        .filter(|n| !cluster.nodes[*n].writes_rejected)
        .filter(|n| {
            !cluster
                .nodes
                .iter()
                .any(|other| other.banned.contains_key(&cluster.nodes[*n].id))
        })
        .map(|n| cluster.nodes[n].id)
        .filter(|id| !is_worker_anywhere(cluster, *id))
        .collect();
    let committed_has_majority = cluster
        .voters
        .iter()
        .filter(|v| remaining.contains(v))
        .count()
        * 2
        > cluster.voters.len();
    known
        .iter()
        .filter(is_relevant)
        .all(|set| set.is_majority(&remaining))
        && committed_has_majority
        && remaining.len() >= 2
}

/// Returns whether any node has a record in memory or on disk that makes `id` a worker.
fn is_worker_anywhere(cluster: &Cluster, id: NodeId) -> bool {
    cluster.nodes.iter().filter(|node| !node.gone).any(|node| {
        let key = Key::Admission(id);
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
