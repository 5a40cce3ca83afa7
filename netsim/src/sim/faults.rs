//! Starts and ends the faults of a plan. Also simulates the repairs that operators are expected to
//! make.

use super::plan::{Clogging, Fault};
use super::trace::Mark;
use super::world::{Ev, MS, SECOND, World};
use peer_core::Core;
use peer_core::io::{Event, Request, RequestId};
use peer_core::inspect::OnDisk;
use peer_model::ids::NodeId;
use peer_model::voter_set::Electorate;
use peer_model::record::{Key, Value};

/// Time after a fault during which the cluster does not yet count as fault-free.
const WAKE_US: u64 = 45 * SECOND;

/// Time after a communication fault during which nodes may still consider each other down.
const DEAF_US: u64 = 15 * SECOND;

impl World {
    pub(super) fn disturb(&mut self, for_us: u64) {
        self.disturbed_until = self.disturbed_until.max(self.now + for_us + WAKE_US);
    }

    /// Returns whether no fault is active or has ended recently, and the cluster has finished
    /// starting.
    pub fn is_calm(&self) -> bool {
        self.now >= self.disturbed_until && self.now > 10 * SECOND
    }

    pub(super) fn break_something(&mut self, number: usize) {
        if self.healed {
            return;
        }
        let fault = self.plan.faults[number].fault.clone();
        let count = self.nodes.len();
        let us = fault.lasts_ms() * MS;
        self.disturb(us);
        if fault.is_deafening() {
            self.shaken_until = self.shaken_until.max(self.now + us + DEAF_US);
        }
        self.trace.say(self.now, None, || format!("fault: {fault:?}"));
        let (now, holder) = (self.now, if self.trace.on { self.holder() } else { None });
        self.trace.mark(now, || {
            let nodes = if fault.nodes().is_empty() { holder.into_iter().collect() } else { fault.nodes() };
            let everywhere = matches!(
                fault,
                Fault::Loss { .. }
                    | Fault::Latency { .. }
                    | Fault::Narrow { .. }
                    | Fault::Ring { .. }
                    | Fault::Redeliver { .. }
            );
            let nodes = if everywhere { Vec::new() } else { nodes };
            let nodes = nodes.into_iter().map(|n| n % count).collect();
            Mark::Fault { nodes, until: now + us, what: format!("{fault:?}") }
        });
        let ends = |world: &mut Self| world.push_in(us, Ev::End(number));
        let until = self.now + us;
        match fault {
            Fault::Bounce { node, power, .. } => self.bounce(node % count, us, power),
            Fault::BounceHolder { .. } => {
                if let Some(node) = self.holder() {
                    self.bounce(node, us, false);
                }
            }
            Fault::Restart { node, .. } => self.restart(node % count, us),
            Fault::Cut { from, to, both, .. } => {
                let pairs: Vec<(usize, usize)> =
                    from.iter().flat_map(|a| to.iter().map(move |b| (a % count, b % count))).collect();
                self.cut_pairs(number, pairs, both);
                ends(self);
            }
            Fault::CutHolder { both, .. } => {
                if let Some(holder) = self.holder() {
                    let pairs = (0..count).filter(|n| *n != holder).map(|n| (holder, n)).collect();
                    self.cut_pairs(number, pairs, both);
                    ends(self);
                }
            }
            Fault::CutHolderBounceRest { down_ms, .. } => {
                if let Some(holder) = self.holder() {
                    let rest: Vec<usize> = (0..count).filter(|n| *n != holder).collect();
                    self.cut_pairs(number, rest.iter().map(|n| (holder, *n)).collect(), true);
                    ends(self);
                    for node in rest {
                        self.bounce(node, down_ms * MS, false);
                    }
                }
            }
            Fault::Loss { permille, .. } => {
                self.net.loss_permille = permille;
                ends(self);
            }
            Fault::Latency { extra_ms, .. } => {
                self.net.extra_us = extra_ms * MS;
                ends(self);
            }
            Fault::Pause { node, .. } => self.pause(node % count, until),
            Fault::PauseHolder { .. } => {
                if let Some(node) = self.holder() {
                    self.pause(node, until);
                }
            }
            Fault::Slow { node, cost_us, .. } => {
                self.nodes[node % count].slow_until = until;
                self.nodes[node % count].slow_cost = cost_us;
            }
            Fault::WallJump { node, by_ms } => self.nodes[node % count].clock.jump(by_ms),
            Fault::WallLeap { node, by_ms, .. } => {
                if self.leap(node % count, by_ms) {
                    ends(self);
                }
            }
            Fault::DiskSlow { node, extra_ms, .. } => {
                self.nodes[node % count].disk.slow_until = until;
                self.nodes[node % count].disk.slow_us = extra_ms * MS;
            }
            Fault::DiskFull { node, .. } => self.nodes[node % count].disk.full_until = until,
            Fault::Rewind { node, back_ms, .. } => {
                let node = node % count;
                if self.nodes[node].gone || self.nobody_could_tell(node) {
                    return;
                }
                self.end(node, false, true);
                let now = self.now;
                self.nodes[node].disk.rewind(now, back_ms * MS);
                self.check.disks[node].put_back(self.nodes[node].disk.image());
                self.nodes[node].lost_disk = true;
                self.nodes[node].put_back = true;
                self.check.disk_was_lost(node);
                self.push_in(us, Ev::Start { node });
            }
            Fault::EngineDown { node, .. } => self.engine_down(node % count, us, false),
            Fault::EngineRestart { node, .. } => self.engine_down(node % count, us, true),
            Fault::EngineHang { node, .. } => self.engine_hang(node % count, us),
            Fault::PullsFail { node, .. } => self.nodes[node % count].engine.pulls_fail_until = until,
            Fault::StartsFail { node, .. } => self.nodes[node % count].engine.starts_fail_until = until,
            Fault::RepliesLost { node, .. } => self.nodes[node % count].engine.replies_lost_until = until,
            Fault::HintsLost { node, .. } => self.nodes[node % count].engine.hints_lost_until = until,
            Fault::Clog { node, .. } => self.net.clogs.push((node % count, self.now, until)),
            Fault::Swizzle { clogs } => {
                let of = |c: &Clogging| (c.node % count, self.now + c.from_ms * MS, self.now + c.until_ms * MS);
                let clogs: Vec<_> = clogs.iter().map(of).collect();
                self.net.clogs.extend(clogs);
            }
            Fault::Narrow { bytes_per_s, .. } => {
                self.net.bytes_per_s = bytes_per_s.max(1_000);
                ends(self);
            }
            Fault::Ring { order, .. } => {
                let ring: Vec<usize> = order.iter().map(|n| n % count).collect();
                // Each node reaches this many neighbours on each side, which gives it a majority.
                let hears = (ring.len() / 2).div_ceil(2);
                let apart = |a: usize, b: usize| a.abs_diff(b).min(ring.len() - a.abs_diff(b)) > hears;
                let all = (0..ring.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
                let pairs = all.filter(|(a, b)| apart(*a, *b)).map(|(a, b)| (ring[a], ring[b])).collect();
                self.cut_pairs(number, pairs, true);
                ends(self);
            }
            Fault::Redeliver { permille, .. } => {
                self.net.redeliver_permille = permille;
                ends(self);
            }
            Fault::Suspend { node, .. } => {
                let node = node % count;
                self.probes.hit("a machine was suspended");
                self.pause(node, until);
                self.nodes[node].clock.suspend(self.now);
                self.engine_hang(node, us);
                ends(self);
            }
            Fault::Wipe { node, .. } => self.wipe(node % count, us),
            Fault::KillContainer { node, nth } => {
                let node = node % count;
                let running = self.nodes[node].engine.containers.iter().filter(|(_, c)| c.is_running());
                let running: Vec<(String, u32)> = running.map(|(name, c)| (name.clone(), c.run)).collect();
                if let Some((name, run)) = running.get(nth % running.len().max(1)) {
                    self.engine_exit(node, name, *run, 137, true);
                }
            }
        }
    }

    pub(super) fn end_fault(&mut self, number: usize) {
        match &self.plan.faults[number].fault {
            Fault::WallLeap { node, kept_ms, .. } => {
                let (node, kept_ms) = (node % self.nodes.len(), *kept_ms);
                self.end_leap(number, node, kept_ms);
            }
            Fault::Cut { .. } | Fault::CutHolder { .. } | Fault::CutHolderBounceRest { .. } => self.mend_pairs(number),
            Fault::Loss { .. } => self.net.loss_permille = self.plan.weather.loss_permille,
            Fault::Latency { .. } => self.net.extra_us = 0,
            Fault::Ring { .. } => self.mend_pairs(number),
            Fault::Narrow { .. } => self.net.bytes_per_s = 0,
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
    fn leap(&mut self, n: usize, by_ms: i64) -> bool {
        let is_ahead = by_ms > 0;
        let another = self.nodes.iter().any(|node| node.leapt_ms != 0 || node.is_refused);
        if another || self.nodes[n].core.is_none() || (is_ahead && !self.can_do_without(n, &[])) {
            return false;
        }
        self.probes.hit(if is_ahead { "a wall clock was days ahead" } else { "a wall clock was days behind" });
        self.nodes[n].clock.jump(by_ms);
        self.nodes[n].leapt_ms = by_ms;
        self.nodes[n].is_refused = is_ahead;
        true
    }

    /// Corrects the clock on the first call. After a forward jump, later calls replace the machine
    /// as soon as a quorum survives without it.
    fn end_leap(&mut self, number: usize, n: usize, kept_ms: u64) {
        if self.nodes[n].leapt_ms != 0 {
            self.set_clock(n);
            if self.nodes[n].is_refused {
                self.disturb(kept_ms * MS);
                self.push_in(kept_ms * MS, Ev::End(number));
            }
        } else if self.nodes[n].gone {
            self.nodes[n].is_refused = false;
        } else if self.nodes[n].is_refused {
            self.wipe(n, SECOND);
            if self.nodes[n].is_refused {
                // While this node leads, no voter can be added to replace it. An operator would
                // restart its agent.
                if self.healed && self.holder() == Some(n) {
                    self.restart(n, SECOND);
                }
                self.disturb(SECOND);
                self.push_in(SECOND, Ev::End(number));
            }
        }
    }

    fn set_clock(&mut self, n: usize) {
        let off = std::mem::take(&mut self.nodes[n].leapt_ms);
        self.nodes[n].clock.jump(-off);
    }

    /// Replaces a machine with an empty one, which joins under a new node id. Also checks that an
    /// agent refuses to start with the old id and an empty disk.
    fn wipe(&mut self, n: usize, us: u64) {
        if self.nodes[n].gone || self.nodes[n].life == 0 || !self.can_do_without(n, &[]) {
            return;
        }
        self.end(n, false, true);
        let now = self.now;
        let boot = self.boot(n, Default::default(), None);
        if Core::boot(boot, self.nodes[n].clock.now(now)).is_ok() {
            return self.violate("boot", || format!("n{n} started with its old id and an empty disk"));
        }
        let id = NodeId::from_u128(self.rng.draw_u128());
        let old = std::mem::replace(&mut self.nodes[n].id, id);
        self.by_id.remove(&old);
        self.replaced.push(old);
        self.forget_in_flight(n);
        self.by_id.insert(id, n);
        self.nodes[n].first = None;
        self.nodes[n].banned.clear();
        self.set_clock(n);
        self.nodes[n].clock.is_anothers();
        self.nodes[n].is_refused = false;
        self.nodes[n].disk.wipe();
        self.check.disks[n].put_back(self.nodes[n].disk.image());
        self.nodes[n].engine.wipe();
        self.check.is_another(n);
        self.probes.hit("a machine was replaced by one with an empty disk");
        self.push_in(us, Ev::Start { node: n });
    }

    fn bounce(&mut self, node: usize, us: u64, power: bool) {
        if self.nodes[node].core.is_some() {
            self.trace.say(self.now, Some(node), || if power { "POWER CUT".into() } else { "KILLED".into() });
            self.end(node, false, power);
            self.push_in(us, Ev::Start { node });
        }
    }

    fn restart(&mut self, node: usize, us: u64) {
        if self.nodes[node].core.is_none() || self.nodes[node].back_at.is_some() {
            return;
        }
        // Allow at least one second for the graceful shutdown.
        let back = self.now + us.max(SECOND);
        self.nodes[node].back_at = Some(back);
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.feed(node, Event::Request { id, request: Request::Stop });
        self.push_at(back, Ev::Start { node });
    }

    fn cut_pairs(&mut self, number: usize, pairs: Vec<(usize, usize)>, both: bool) {
        let mut cut = Vec::new();
        for (a, b) in pairs.into_iter().filter(|(a, b)| a != b) {
            cut.push((a, b));
            if both {
                cut.push((b, a));
            }
        }
        for (a, b) in &cut {
            self.cut(*a, *b);
        }
        self.cuts.insert(number, cut);
    }

    fn mend_pairs(&mut self, number: usize) {
        for (a, b) in self.cuts.remove(&number).unwrap_or_default() {
            self.mend(a, b);
        }
    }

    /// Ends the fault phase. Repairs all faults and restarts the stopped nodes. If the plan allows
    /// it, nodes that the quorum does not need stay down.
    pub(super) fn heal(&mut self) {
        self.healed = true;
        self.disturb(0);
        for number in self.cuts.keys().copied().collect::<Vec<_>>() {
            self.mend_pairs(number);
        }
        self.net.loss_permille = self.plan.weather.loss_permille;
        self.net.extra_us = 0;
        self.net.bytes_per_s = 0;
        self.net.redeliver_permille = 0;
        self.net.clogs.clear();
        let now = self.now;
        for n in 0..self.nodes.len() {
            self.nodes[n].clock.resume(now);
            self.set_clock(n);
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
            node.engine.hints_lost_until = 0;
            if !node.engine.up {
                self.engine_back(n);
            }
        }
        let down: Vec<usize> =
            (0..self.nodes.len()).filter(|n| self.nodes[*n].core.is_none() && !self.nodes[*n].gone).collect();
        let mut dead = Vec::new();
        for node in down {
            if self.plan.weather.leave_dead && self.nodes[node].life > 0 && self.can_do_without(node, &dead) {
                dead.push(node);
                self.nodes[node].gone = true;
                self.check.left_dead.insert(self.nodes[node].id);
            } else {
                self.push_in(MS, Ev::Start { node });
            }
        }
        self.trace.say(now, None, || format!("FAULTS ENDED; nodes that stay down: {dead:?}"));
        self.remove_replaced();
    }

    /// Removes the ids of replaced machines from the cluster if any disk was rolled back.
    ///
    /// A voter with a restored disk may need a response from every member, so operators are
    /// expected to remove machines that will not return. The cluster may reject the removal while
    /// other nodes are still restarting, so this runs every second.
    pub(super) fn remove_replaced(&mut self) {
        if self.replaced.is_empty() || !self.nodes.iter().any(|node| node.lost_disk) {
            return;
        }
        let Some(node) = self.answering(0) else { return };
        let Some(core) = self.nodes[node].core.as_ref() else { return };
        let is_removed = |id: &NodeId| {
            let policy = core.store().record(&Key::NodePolicy(*id)).and_then(|record| record.value.as_ref());
            matches!(policy, Some(Value::NodePolicy(policy)) if policy.removed)
        };
        let left: Vec<NodeId> = self.replaced.iter().copied().filter(|id| !is_removed(id)).collect();
        for id in left {
            self.next_request += 1;
            let request = Request::RemoveNode { id, force: true };
            self.feed(node, Event::Request { id: RequestId(self.next_request), request });
        }
    }

    /// Powers off a removed node that cannot discover its removal, as its operator would.
    ///
    /// A removed node normally finds out when a member rejects its connection. If its disk was
    /// restored to a time before any current member joined, it has no member to contact, and no
    /// member contacts it.
    pub(super) fn switch_off_stranded(&mut self) {
        let is_stranded = |(n, core): &(usize, &Core)| {
            let node = &self.nodes[*n];
            let mut others = self.nodes.iter().filter(|other| other.id != node.id && !other.gone).peekable();
            node.lost_disk
                && others.peek().is_some()
                && others.all(|other| other.banned.contains(&node.id) && core.life(other.id).is_none())
        };
        let Some((n, _)) = self.live().find(is_stranded) else { return };
        self.trace.say(self.now, Some(n), || "powered off: it was removed and has no member to contact".to_owned());
        self.nodes[n].gone = true;
        self.end(n, false, true);
    }

    /// Returns whether `node` could not recover its promises after a disk rollback.
    ///
    /// Recovery needs a response from all other voters, or from enough voters that are not
    /// recovering themselves. Neither is possible if a voter is permanently lost and too few others
    /// remain (seed 32494, profile rewind, 600 s).
    fn nobody_could_tell(&self, node: usize) -> bool {
        let lost = |voter: &NodeId| self.index_of(*voter).is_none_or(|n| self.nodes[n].gone);
        self.voters.iter().any(lost) && !self.can_do_without(node, &[])
    }

    /// Returns whether a partition separates `node` from any running node.
    ///
    /// Operators must start a restored node only when it can reach the others. Otherwise the
    /// partition may hide the only node with the forgotten state, such as a leader that has changed
    /// the voter set since. The remaining nodes could then form a majority of the old voter set
    /// (seed 82088, profile rewind, 600 s).
    pub(super) fn is_cut_from_anyone(&self, node: usize) -> bool {
        self.live().any(|(other, _)| other != node && self.net.is_cut_any(node, other))
    }

    /// Returns whether the last leader is temporarily down and its term is on neither the disk of
    /// `node` nor that of a running node. A restored node must not start in that situation either.
    pub(super) fn last_term_is_down_with_its_holder(&self, node: usize) -> bool {
        let Some((term, holder)) = self.check.holders.last() else { return false };
        let holder = &self.nodes[holder];
        let comes_back = holder.id == term.node && holder.core.is_none() && !holder.gone && !holder.put_back;
        let knows = |n: usize| self.nodes[n].disk.image().lease().is_some_and(|lease| lease.promised >= term);
        comes_back && !knows(node) && !self.live().any(|(other, _)| knows(other))
    }

    /// Returns whether every relevant voter set keeps a majority without `node` and the nodes in
    /// `dead`, and at least two nodes remain.
    ///
    /// This includes the committed voter set, because the leader reverts to it if a change is not
    /// confirmed in time (seed 30368, profile rewind, 600 s).
    fn can_do_without(&self, node: usize, dead: &[usize]) -> bool {
        let on_disk = |n: &super::world::Node| n.disk.image().lease().map(|d| d.electorate);
        let in_use = |n: &super::world::Node| n.core.as_ref().map(|c| c.electorate().clone());
        let known: Vec<Electorate> = self.nodes.iter().flat_map(|n| [on_disk(n), in_use(n)]).flatten().collect();
        let latest = known.iter().map(|e| e.id).max();
        let all_of = |e: &&Electorate| Some(e.id) == latest || e.voters.contains(&self.nodes[node].id);
        let left: Vec<_> = (0..self.nodes.len())
            .filter(|n| *n != node && !dead.contains(n) && !self.nodes[*n].gone)
            // A node with a restored disk cannot vote until it has recovered its promises.
            .filter(|n| !self.nodes[*n].put_back && self.nodes[*n].core.as_ref().is_none_or(|c| !c.is_in_doubt()))
            // A node whose writes are rejected will be replaced. A removed node is already banned
            // by others (seed 234, profile one).
            .filter(|n| !self.nodes[*n].is_refused)
            .filter(|n| !self.nodes.iter().any(|other| other.banned.contains(&self.nodes[*n].id)))
            .map(|n| self.nodes[n].id)
            .collect();
        let in_force = self.voters.iter().filter(|v| left.contains(v)).count() * 2 > self.voters.len();
        known.iter().filter(all_of).all(|e| e.is_majority(&left)) && in_force && left.len() >= 2
    }
}
