//! Listening instead of asking. Who speaks to this node by itself again and again (voters to the holder of the lease, and it
//! to them) is known to live without being probed: only when it is late is it asked for a sign of life, and accused if it
//! gives none. Where that is so of everybody, and nothing is amiss, probes are there for what it leaves out, and rare.
//! One doubt, about anybody, and all are probed as usual.

use super::Membership;
use super::table::Known;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

/// So many times as slowly are all probed meanwhile.
const RARELY: u32 = 12;
/// And by whoever hears all of them anyway.
const HARDLY_EVER: u32 = 5 * RARELY;

/// Who speaks to this node by itself, and what that means for the others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Regulars {
    pub nodes: Vec<NodeId>,
    /// At least this often.
    pub every: Duration,
    /// Every member is somebody's regular: none can fall silent without being missed.
    pub are_all_missed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Listener {
    regulars: Regulars,
    /// Since when each has been waited for, in the detector's time, unless it was heard later.
    waits: BTreeMap<NodeId, Mono>,
}

impl Membership {
    pub fn listen_to(&mut self, regulars: Regulars, now: Mono) {
        if !self.enter(now) || self.listener.regulars == regulars {
            return;
        }
        let clock = self.timers.clock(self.now);
        let waits = regulars.nodes.iter().map(|node| (*node, clock)).collect();
        self.listener = Listener { regulars, waits };
        self.quicken();
    }

    /// It has just come back, perhaps by another's word: its own last one may be long ago, and would look as if this node had stood
    /// still since.
    pub(super) fn await_anew(&mut self, node: NodeId) {
        let clock = self.timers.clock(self.now);
        if let Some(waited) = self.listener.waits.get_mut(&node) {
            *waited = clock;
        }
    }

    /// When a node will have been silent for too long, in the detector's time.
    fn late_at(&self, node: NodeId, waited: Mono) -> Option<Mono> {
        let known = self.table.get(node).filter(|known| known.liveness == Liveness::Alive)?;
        let last = known.heard.map_or(waited, |heard| heard.max(waited));
        (!self.docket.is_asking(node)).then_some(last + self.listener.regulars.every + self.config.probe_rtt / 4)
    }

    /// When the first of them is late.
    pub(super) fn next_silence(&self) -> Option<Mono> {
        let first = self.listener.waits.iter().filter_map(|(node, waited)| self.late_at(*node, *waited)).min()?;
        Some(self.timers.wall(first))
    }

    pub(super) fn miss_the_late(&mut self) {
        let clock = self.timers.clock(self.now);
        let is_late =
            |(node, waited): (&NodeId, &Mono)| self.late_at(*node, *waited).filter(|at| *at <= clock).map(|_| *node);
        let late: Vec<NodeId> = self.listener.waits.iter().filter_map(is_late).collect();
        for node in &late {
            self.listener.waits.insert(*node, clock);
            // Who has given no sign of life since it was last asked, and lives by the others' word, can't be reached from here alone:
            // probes judge it, which ask the others.
            if self.table.get(*node).is_some_and(|known| known.mute) {
                self.check(*node);
            } else {
                self.doubt(*node);
            }
        }
        if !late.is_empty() && self.listener.regulars.are_all_missed {
            self.doubt_the_unheard(clock);
        }
    }

    /// Who was cut off together with a regular has nobody left on this side who would miss it before a rare probe does.
    fn doubt_the_unheard(&mut self, clock: Mono) {
        let lately = |at: Mono| clock.since(at) <= self.listener.regulars.every;
        let unheard = |(node, known): (NodeId, &Known)| {
            (known.liveness == Liveness::Alive && !known.heard.is_some_and(lately)).then_some(node)
        };
        let unheard: Vec<NodeId> = self.table.iter().filter_map(unheard).collect();
        unheard.into_iter().for_each(|node| self.doubt(node));
    }

    /// Everybody would be missed, and nobody is.
    pub(super) fn is_at_leisure(&self) -> bool {
        self.listener.regulars.are_all_missed && self.docket.is_at_peace()
    }

    /// How many times as slowly as usual to probe.
    pub(super) fn leisure(&self) -> u32 {
        match self.is_at_leisure() {
            false => 1,
            true if self.listener.regulars.nodes.len() >= self.swim.active_count() => HARDLY_EVER,
            true => RARELY,
        }
    }

    /// Something is amiss: the next probe isn't put off any longer.
    pub(super) fn quicken(&mut self) {
        if !self.is_at_leisure() {
            self.timers.hasten_probe(self.config.probe_period * self.docket.patience(), self.now);
        }
    }
}
