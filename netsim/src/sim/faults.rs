//! Starts and ends the faults of a plan. Also simulates the repairs that operators are expected to
//! make.

use super::plan::{Fault, Stall};
use super::trace::TimelineEvent;
use super::world::{MS, SECOND, SimEvent, World};
use peer_core::Core;
use peer_core::inspect::PersistedState;
use peer_core::io::{Event, Request, RequestId};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::voter_set::VoterSet;

/// Time after a fault during which the cluster does not yet count as fault-free.
const RECOVERY_PERIOD_US: u64 = 45 * SECOND;

/// Time after a communication fault during which nodes may still consider each other down.
const RECONNECT_PERIOD_US: u64 = 15 * SECOND;

impl World {
    pub(super) fn mark_disturbed(&mut self, duration_us: u64) {
        self.disturbed_until = self.disturbed_until.max(self.now + duration_us + RECOVERY_PERIOD_US);
    }

    /// Returns whether no fault is active or has ended recently, and the cluster has finished
    /// starting.
    pub fn is_fault_free(&self) -> bool {
        self.now >= self.disturbed_until && self.now > 10 * SECOND
    }

    pub(super) fn start_fault(&mut self, fault_index: usize) {
        if self.faults_ended {
            return;
        }
        let fault = self.plan.faults[fault_index].fault.clone();
        let node_count = self.nodes.len();
        let duration_us = fault.duration_ms() * MS;
        self.mark_disturbed(duration_us);
        if fault.disrupts_communication() {
            self.disconnected_until = self.disconnected_until.max(self.now + duration_us + RECONNECT_PERIOD_US);
        }
        self.trace.log(self.now, None, || format!("fault: {fault:?}"));
        let (now, leader) = (self.now, if self.trace.enabled { self.leader() } else { None });
        self.trace.mark(now, || {
            let nodes = if fault.nodes().is_empty() { leader.into_iter().collect() } else { fault.nodes() };
            let affects_all_nodes = matches!(
                fault,
                Fault::PacketLoss { .. }
                    | Fault::Latency { .. }
                    | Fault::BandwidthLimit { .. }
                    | Fault::RingPartition { .. }
                    | Fault::Redeliver { .. }
            );
            let nodes = if affects_all_nodes { Vec::new() } else { nodes };
            let nodes = nodes.into_iter().map(|n| n % node_count).collect();
            TimelineEvent::Fault { nodes, until: now + duration_us, label: format!("{fault:?}") }
        });
        let schedule_end = |world: &mut Self| world.schedule_in(duration_us, SimEvent::EndFault(fault_index));
        let until = self.now + duration_us;
        match fault {
            Fault::Crash { node, power_loss, .. } => self.crash(node % node_count, duration_us, power_loss),
            Fault::CrashLeader { .. } => {
                if let Some(node) = self.leader() {
                    self.crash(node, duration_us, false);
                }
            }
            Fault::Restart { node, .. } => self.restart(node % node_count, duration_us),
            Fault::Partition { from, to, bidirectional, .. } => {
                let pairs: Vec<(usize, usize)> =
                    from.iter().flat_map(|a| to.iter().map(move |b| (a % node_count, b % node_count))).collect();
                self.cut_pairs(fault_index, pairs, bidirectional);
                schedule_end(self);
            }
            Fault::IsolateLeader { bidirectional, .. } => {
                if let Some(leader) = self.leader() {
                    let pairs = (0..node_count).filter(|n| *n != leader).map(|n| (leader, n)).collect();
                    self.cut_pairs(fault_index, pairs, bidirectional);
                    schedule_end(self);
                }
            }
            Fault::IsolateLeaderCrashOthers { down_ms, .. } => {
                if let Some(leader) = self.leader() {
                    let others: Vec<usize> = (0..node_count).filter(|n| *n != leader).collect();
                    self.cut_pairs(fault_index, others.iter().map(|n| (leader, *n)).collect(), true);
                    schedule_end(self);
                    for node in others {
                        self.crash(node, down_ms * MS, false);
                    }
                }
            }
            Fault::PacketLoss { permille, .. } => {
                self.net.loss_permille = permille;
                schedule_end(self);
            }
            Fault::Latency { extra_ms, .. } => {
                self.net.extra_us = extra_ms * MS;
                schedule_end(self);
            }
            Fault::Pause { node, .. } => self.pause(node % node_count, until),
            Fault::PauseLeader { .. } => {
                if let Some(node) = self.leader() {
                    self.pause(node, until);
                }
            }
            Fault::SlowProcess { node, cost_us, .. } => {
                self.nodes[node % node_count].slow_until = until;
                self.nodes[node % node_count].slow_cost_us = cost_us;
            }
            Fault::ClockJump { node, offset_ms } => self.nodes[node % node_count].clock.jump(offset_ms),
            Fault::LargeClockJump { node, offset_ms, .. } => {
                if self.start_large_clock_jump(node % node_count, offset_ms) {
                    schedule_end(self);
                }
            }
            Fault::DiskSlow { node, extra_ms, .. } => {
                self.nodes[node % node_count].disk.slow_until = until;
                self.nodes[node % node_count].disk.slow_us = extra_ms * MS;
            }
            Fault::DiskFull { node, .. } => self.nodes[node % node_count].disk.full_until = until,
            Fault::DiskRollback { node, snapshot_age_ms, .. } => {
                let node = node % node_count;
                if self.nodes[node].gone || self.cannot_recover_promises(node) {
                    return;
                }
                self.stop_process(node, false, true);
                let now = self.now;
                self.nodes[node].disk.restore_snapshot(now, snapshot_age_ms * MS);
                self.check.disks[node].reset(self.nodes[node].disk.image());
                self.nodes[node].was_restored = true;
                self.nodes[node].starts_from_snapshot = true;
                self.check.on_disk_lost(node);
                self.schedule_in(duration_us, SimEvent::Start { node });
            }
            Fault::EngineDown { node, .. } => self.engine_down(node % node_count, duration_us, false),
            Fault::EngineRestart { node, .. } => self.engine_down(node % node_count, duration_us, true),
            Fault::EngineHang { node, .. } => self.engine_hang(node % node_count, duration_us),
            Fault::PullsFail { node, .. } => self.nodes[node % node_count].engine.pulls_fail_until = until,
            Fault::StartsFail { node, .. } => self.nodes[node % node_count].engine.starts_fail_until = until,
            Fault::EngineResponsesLost { node, .. } => self.nodes[node % node_count].engine.replies_lost_until = until,
            Fault::EngineEventsLost { node, .. } => self.nodes[node % node_count].engine.events_lost_until = until,
            Fault::NetworkStall { node, .. } => self.net.stalls.push((node % node_count, self.now, until)),
            Fault::StaggeredStalls { stalls } => {
                let to_interval =
                    |c: &Stall| (c.node % node_count, self.now + c.from_ms * MS, self.now + c.until_ms * MS);
                let stalls: Vec<_> = stalls.iter().map(to_interval).collect();
                self.net.stalls.extend(stalls);
            }
            Fault::BandwidthLimit { bytes_per_s, .. } => {
                self.net.bytes_per_s = bytes_per_s.max(1_000);
                schedule_end(self);
            }
            Fault::RingPartition { order, .. } => {
                let ring: Vec<usize> = order.iter().map(|n| n % node_count).collect();
                // Each node reaches this many neighbours on each side, which gives it a majority.
                let reach = (ring.len() / 2).div_ceil(2);
                let apart = |a: usize, b: usize| a.abs_diff(b).min(ring.len() - a.abs_diff(b)) > reach;
                let all_pairs = (0..ring.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
                let pairs = all_pairs.filter(|(a, b)| apart(*a, *b)).map(|(a, b)| (ring[a], ring[b])).collect();
                self.cut_pairs(fault_index, pairs, true);
                schedule_end(self);
            }
            Fault::Redeliver { permille, .. } => {
                self.net.redeliver_permille = permille;
                schedule_end(self);
            }
            Fault::Suspend { node, .. } => {
                let node = node % node_count;
                self.coverage.hit("a machine was suspended");
                self.pause(node, until);
                self.nodes[node].clock.suspend(self.now);
                self.engine_hang(node, duration_us);
                schedule_end(self);
            }
            Fault::ReplaceMachine { node, .. } => self.replace_machine(node % node_count, duration_us),
            Fault::KillContainer { node, nth } => {
                let node = node % node_count;
                let running = self.nodes[node].engine.containers.iter().filter(|(_, c)| c.is_running());
                let running: Vec<(String, u32)> = running.map(|(name, c)| (name.clone(), c.start_count)).collect();
                if let Some((name, run)) = running.get(nth % running.len().max(1)) {
                    self.engine_exit(node, name, *run, 137, true);
                }
            }
        }
    }

    pub(super) fn end_fault(&mut self, fault_index: usize) {
        match &self.plan.faults[fault_index].fault {
            Fault::LargeClockJump { node, replace_after_ms, .. } => {
                let (node, replace_after_ms) = (node % self.nodes.len(), *replace_after_ms);
                self.end_large_clock_jump(fault_index, node, replace_after_ms);
            }
            Fault::Partition { .. } | Fault::IsolateLeader { .. } | Fault::IsolateLeaderCrashOthers { .. } => {
                self.reconnect_pairs(fault_index)
            }
            Fault::PacketLoss { .. } => self.net.loss_permille = self.plan.conditions.loss_permille,
            Fault::Latency { .. } => self.net.extra_us = 0,
            Fault::RingPartition { .. } => self.reconnect_pairs(fault_index),
            Fault::BandwidthLimit { .. } => self.net.bytes_per_s = 0,
            Fault::Redeliver { .. } => self.net.redeliver_permille = 0,
            Fault::Suspend { node, .. } => {
                let node = node % self.nodes.len();
                self.nodes[node].clock.resume(self.now);
            }
            _ => {}
        }
    }

    /// Pauses a node. Never shortens an existing pause, so that the deferred events keep their
    /// order.
    fn pause(&mut self, node: usize, until: u64) {
        self.nodes[node].paused_until = self.nodes[node].paused_until.max(until);
    }

    /// Moves a node's wall clock by days, and returns whether it did. Only one node is affected at
    /// a time. A forward jump also requires that a quorum survives without the node, because the
    /// node will be replaced.
    fn start_large_clock_jump(&mut self, n: usize, offset_ms: i64) -> bool {
        let is_ahead = offset_ms > 0;
        let other_jump_active = self.nodes.iter().any(|node| node.clock_jump_ms != 0 || node.writes_rejected);
        if other_jump_active || self.nodes[n].core.is_none() || (is_ahead && !self.quorum_survives_without(n, &[])) {
            return false;
        }
        self.coverage.hit(if is_ahead { "a wall clock was days ahead" } else { "a wall clock was days behind" });
        self.nodes[n].clock.jump(offset_ms);
        self.nodes[n].clock_jump_ms = offset_ms;
        self.nodes[n].writes_rejected = is_ahead;
        true
    }

    /// Corrects the clock on the first call. After a forward jump, later calls replace the machine
    /// as soon as a quorum survives without it.
    fn end_large_clock_jump(&mut self, fault_index: usize, n: usize, replace_after_ms: u64) {
        if self.nodes[n].clock_jump_ms != 0 {
            self.correct_clock(n);
            if self.nodes[n].writes_rejected {
                self.mark_disturbed(replace_after_ms * MS);
                self.schedule_in(replace_after_ms * MS, SimEvent::EndFault(fault_index));
            }
        } else if self.nodes[n].gone {
            self.nodes[n].writes_rejected = false;
        } else if self.nodes[n].writes_rejected {
            self.replace_machine(n, SECOND);
            if self.nodes[n].writes_rejected {
                // While this node leads, no voter can be added to replace it. An operator would
                // restart its agent.
                if self.faults_ended && self.leader() == Some(n) {
                    self.restart(n, SECOND);
                }
                self.mark_disturbed(SECOND);
                self.schedule_in(SECOND, SimEvent::EndFault(fault_index));
            }
        }
    }

    fn correct_clock(&mut self, n: usize) {
        let offset_ms = std::mem::take(&mut self.nodes[n].clock_jump_ms);
        self.nodes[n].clock.jump(-offset_ms);
    }

    /// Replaces a machine with an empty one, which joins under a new node id. Also checks that an
    /// agent refuses to start with the old id and an empty disk.
    fn replace_machine(&mut self, n: usize, duration_us: u64) {
        if self.nodes[n].gone || self.nodes[n].generation == 0 || !self.quorum_survives_without(n, &[]) {
            return;
        }
        self.stop_process(n, false, true);
        let now = self.now;
        let boot = self.boot_config(n, Default::default(), None);
        if Core::boot(boot, self.nodes[n].clock.now(now)).is_ok() {
            return self.report_violation("boot", || format!("n{n} started with its old id and an empty disk"));
        }
        let id = NodeId::from_u128(self.rng.next_u128());
        let old = std::mem::replace(&mut self.nodes[n].id, id);
        self.by_id.remove(&old);
        self.replaced.push(old);
        self.drop_in_flight_messages(n);
        self.by_id.insert(id, n);
        self.nodes[n].first_boot = None;
        self.nodes[n].banned.clear();
        self.correct_clock(n);
        self.nodes[n].clock.reset_max_offset();
        self.nodes[n].writes_rejected = false;
        self.nodes[n].disk.wipe();
        self.check.disks[n].reset(self.nodes[n].disk.image());
        self.nodes[n].engine.wipe();
        self.check.on_machine_replaced(n);
        self.coverage.hit("a machine was replaced by one with an empty disk");
        self.schedule_in(duration_us, SimEvent::Start { node: n });
    }

    fn crash(&mut self, node: usize, duration_us: u64, power_loss: bool) {
        if self.nodes[node].core.is_some() {
            self.trace.log(self.now, Some(node), || if power_loss { "POWER CUT".into() } else { "KILLED".into() });
            self.stop_process(node, false, power_loss);
            self.schedule_in(duration_us, SimEvent::Start { node });
        }
    }

    fn restart(&mut self, node: usize, duration_us: u64) {
        if self.nodes[node].core.is_none() || self.nodes[node].restart_at.is_some() {
            return;
        }
        // Allow at least one second for the graceful shutdown.
        let restart_at = self.now + duration_us.max(SECOND);
        self.nodes[node].restart_at = Some(restart_at);
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.dispatch(node, Event::Request { id, request: Request::Stop });
        self.schedule_at(restart_at, SimEvent::Start { node });
    }

    fn cut_pairs(&mut self, fault_index: usize, pairs: Vec<(usize, usize)>, bidirectional: bool) {
        let mut cut = Vec::new();
        for (a, b) in pairs.into_iter().filter(|(a, b)| a != b) {
            cut.push((a, b));
            if bidirectional {
                cut.push((b, a));
            }
        }
        for (a, b) in &cut {
            self.cut(*a, *b);
        }
        self.cuts.insert(fault_index, cut);
    }

    fn reconnect_pairs(&mut self, fault_index: usize) {
        for (a, b) in self.cuts.remove(&fault_index).unwrap_or_default() {
            self.reconnect(a, b);
        }
    }

    /// Ends the fault phase. Repairs all faults and restarts the stopped nodes. If the plan allows
    /// it, nodes that the quorum does not need stay down.
    pub(super) fn end_fault_phase(&mut self) {
        self.faults_ended = true;
        self.mark_disturbed(0);
        for fault_index in self.cuts.keys().copied().collect::<Vec<_>>() {
            self.reconnect_pairs(fault_index);
        }
        self.net.loss_permille = self.plan.conditions.loss_permille;
        self.net.extra_us = 0;
        self.net.bytes_per_s = 0;
        self.net.redeliver_permille = 0;
        self.net.stalls.clear();
        let now = self.now;
        for n in 0..self.nodes.len() {
            self.nodes[n].clock.resume(now);
            self.correct_clock(n);
            // Let pauses run to their end, so that the deferred events keep their order.
            let node = &mut self.nodes[n];
            node.slow_until = 0;
            node.disk.full_until = 0;
            node.disk.slow_until = 0;
            node.engine_back_at = now;
            node.engine.hung_until = node.engine.hung_until.min(now);
            node.engine.pulls_fail_until = 0;
            node.engine.starts_fail_until = 0;
            node.engine.replies_lost_until = 0;
            node.engine.events_lost_until = 0;
            if !node.engine.up {
                self.engine_recover(n);
            }
        }
        let down: Vec<usize> =
            (0..self.nodes.len()).filter(|n| self.nodes[*n].core.is_none() && !self.nodes[*n].gone).collect();
        let mut dead = Vec::new();
        for node in down {
            if self.plan.conditions.keep_nodes_down
                && self.nodes[node].generation > 0
                && self.quorum_survives_without(node, &dead)
            {
                dead.push(node);
                self.nodes[node].gone = true;
                self.check.left_down.insert(self.nodes[node].id);
            } else {
                self.schedule_in(MS, SimEvent::Start { node });
            }
        }
        self.trace.log(now, None, || format!("FAULTS ENDED; nodes that stay down: {dead:?}"));
        self.remove_replaced();
    }

    /// Removes the ids of replaced machines from the cluster if any disk was rolled back.
    ///
    /// A voter with a restored disk may need a response from every member, so operators are
    /// expected to remove machines that will not return. The cluster may reject the removal while
    /// other nodes are still restarting, so this runs every second.
    pub(super) fn remove_replaced(&mut self) {
        if self.replaced.is_empty() || !self.nodes.iter().any(|node| node.was_restored) {
            return;
        }
        let Some(node) = self.first_responsive_node(0) else { return };
        let Some(core) = self.nodes[node].core.as_ref() else { return };
        let is_removed = |id: &NodeId| {
            let policy = core.inspect().store().record(&Key::NodeSpec(*id)).and_then(|record| record.value.as_ref());
            matches!(policy, Some(Value::NodeSpec(policy)) if policy.removed)
        };
        let remaining: Vec<NodeId> = self.replaced.iter().copied().filter(|id| !is_removed(id)).collect();
        for id in remaining {
            self.next_request += 1;
            let request = Request::RemoveNode { id, force: true };
            self.dispatch(node, Event::Request { id: RequestId(self.next_request), request });
        }
    }

    /// Powers off a removed node that cannot discover its removal, as its operator would.
    ///
    /// A removed node normally finds out when a member rejects its connection. If its disk was
    /// restored to a time before any current member joined, it has no member to contact, and no
    /// member contacts it.
    pub(super) fn power_off_stranded_node(&mut self) {
        let is_stranded = |(n, core): &(usize, &Core)| {
            let node = &self.nodes[*n];
            let mut others = self.nodes.iter().filter(|other| other.id != node.id && !other.gone).peekable();
            node.was_restored
                && others.peek().is_some()
                && others.all(|other| {
                    other.banned.contains(&node.id) && core.inspect().member_generation(other.id).is_none()
                })
        };
        let Some((n, _)) = self.running_cores().find(is_stranded) else { return };
        self.trace.log(self.now, Some(n), || "powered off: it was removed and has no member to contact".to_owned());
        self.nodes[n].gone = true;
        self.stop_process(n, false, true);
    }

    /// Returns whether `node` could not recover its promises after a disk rollback.
    ///
    /// Recovery needs a response from all other voters, or from enough voters that are not
    /// recovering themselves. Neither is possible if a voter is permanently lost and too few others
    /// remain (seed 32494, profile rewind, 600 s).
    fn cannot_recover_promises(&self, node: usize) -> bool {
        let lost = |voter: &NodeId| self.index_of(*voter).is_none_or(|n| self.nodes[n].gone);
        self.voters.iter().any(lost) && !self.quorum_survives_without(node, &[])
    }

    /// Returns whether a partition separates `node` from any running node.
    ///
    /// Operators must start a restored node only when it can reach the others. Otherwise the
    /// partition may hide the only node with the forgotten state, such as a leader that has changed
    /// the voter set since. The remaining nodes could then form a majority of the old voter set
    /// (seed 82088, profile rewind, 600 s).
    pub(super) fn is_cut_from_any_node(&self, node: usize) -> bool {
        self.running_cores().any(|(other, _)| other != node && self.net.is_cut_any(node, other))
    }

    /// Returns whether the last leader is temporarily down and its term is on neither the disk of
    /// `node` nor that of a running node. A restored node must not start in that situation either.
    pub(super) fn only_crashed_leader_has_last_term(&self, node: usize) -> bool {
        let Some((term, leader)) = self.check.leaders.last() else { return false };
        let leader = &self.nodes[leader];
        let will_restart =
            leader.id == term.node && leader.core.is_none() && !leader.gone && !leader.starts_from_snapshot;
        let has_term = |n: usize| self.nodes[n].disk.image().lease().is_some_and(|lease| lease.promised >= term);
        will_restart && !has_term(node) && !self.running_cores().any(|(other, _)| has_term(other))
    }

    /// Returns whether every relevant voter set keeps a majority without `node` and the nodes in
    /// `dead`, and at least two nodes remain.
    ///
    /// This includes the committed voter set, because the leader reverts to it if a change is not
    /// confirmed in time (seed 30368, profile rewind, 600 s).
    fn quorum_survives_without(&self, node: usize, dead: &[usize]) -> bool {
        let on_disk = |n: &super::world::Node| n.disk.image().lease().map(|d| d.voter_set);
        let in_use = |n: &super::world::Node| n.core.as_ref().map(|c| c.inspect().voter_set().clone());
        let known: Vec<VoterSet> = self.nodes.iter().flat_map(|n| [on_disk(n), in_use(n)]).flatten().collect();
        let latest = known.iter().map(|e| e.id).max();
        let is_relevant = |e: &&VoterSet| Some(e.id) == latest || e.voters.contains(&self.nodes[node].id);
        let remaining: Vec<_> = (0..self.nodes.len())
            .filter(|n| *n != node && !dead.contains(n) && !self.nodes[*n].gone)
            // A node with a restored disk cannot vote until it has recovered its promises.
            .filter(|n| {
                !self.nodes[*n].starts_from_snapshot
                    && self.nodes[*n].core.as_ref().is_none_or(|c| !c.inspect().is_recovering())
            })
            // A node whose writes are rejected will be replaced. A removed node is already banned
            // by others (seed 234, profile one).
            .filter(|n| !self.nodes[*n].writes_rejected)
            .filter(|n| !self.nodes.iter().any(|other| other.banned.contains(&self.nodes[*n].id)))
            .map(|n| self.nodes[n].id)
            .collect();
        let committed_has_majority =
            self.voters.iter().filter(|v| remaining.contains(v)).count() * 2 > self.voters.len();
        known.iter().filter(is_relevant).all(|e| e.is_majority(&remaining))
            && committed_has_majority
            && remaining.len() >= 2
    }
}
