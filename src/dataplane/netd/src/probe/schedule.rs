//! The state machine that decides which probes to send, and evaluates the replies.
//!
//! A probe shows whether a peer is reachable, and how large a packet may be on the way there (the
//! path MTU).
//!
//! Time is counted in ticks, and a peer is unreachable only after a number of unanswered probes.
//! A stalled process therefore causes no false alarm. The durations in the comments assume five
//! ticks per second.
//!
//! The schedule is *active* shortly after container traffic, a new peer or a lost probe. Otherwise
//! it is *idle*: it probes one peer at a time, rarely, so its cost does not depend on their number.
//!
//! The search for the path MTU follows RFC 8899. A padded probe that was not answered is repeated
//! together with a small *control* probe. It counts as too large only if the control probe is
//! answered, so an outage does not reduce the MTU.

mod mtu_search;

use super::Report;
use mtu_search::Search;
use peer_model::ids::NodeId;
use peer_model::networks::NETWORK_MTU;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Ticks between the probes of a peer that responds, while the schedule is active (2 s).
const ACTIVE_INTERVAL: u64 = 10;
/// Ticks for which the schedule stays active (10 s).
const ACTIVE_PERIOD: u64 = 50;
/// Ticks between any two probes of responding peers, while the schedule is idle (10 s).
const IDLE_INTERVAL: u64 = 50;
/// Ticks between the probes of a peer that is new or unreachable (1 s).
const RECOVERY_INTERVAL: u64 = 5;
/// Ticks for which a new peer may be silent (9 s). It may not have this node's key yet, and
/// WireGuard repeats a handshake only every five seconds.
const GRACE_PERIOD: u64 = 45;
/// The number of consecutive unanswered probes, one per tick, that make a peer unreachable. With
/// 20 % loss in each direction, that happens by chance once in ten million times.
const MAX_UNANSWERED: u32 = 16;
/// Ticks after which a probe counts as lost, even on a long path (0.6 s).
const SLOW_REPLY_TICKS: u32 = 3;
/// Ticks between the checks of a peer's MTU, while the schedule is active (30 s).
const MTU_INTERVAL: u64 = 150;
/// The smallest MTU that is reported. Every IPv4 host accepts packets of this size.
const MIN_MTU: u16 = 576;

/// The maximum numbers of probes in one tick.
#[derive(Debug, Clone, Copy)]
pub(super) struct Budget {
    /// Periodic probes, which are the only traffic while nothing changes.
    pub(super) periodic: usize,
    /// Probes that confirm a failure or search for an MTU. At least two.
    pub(super) follow_up: usize,
}

/// The purpose of a probe, which its reply repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// A small packet.
    Small,
    /// An IP packet of this size.
    Padded(u16),
    /// A small packet that directly follows a padded probe of this size.
    Control(u16),
}

/// The probing state of all peers.
#[derive(Debug)]
pub(super) struct Schedule {
    budget: Budget,
    /// The current tick.
    now: u64,
    /// The tick at which the schedule becomes idle.
    active_until: u64,
    /// The tick from which an idle schedule may probe the next responding peer.
    next_idle_probe: u64,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Debug)]
struct Peer {
    /// The tick until which silence is ignored. The first reply ends that period.
    grace_until: u64,
    /// The number of small probes since the last reply.
    unanswered: u32,
    is_unreachable: bool,
    /// The tick at which the next periodic probe is due.
    next_probe: u64,
    /// The result of the last completed search.
    mtu: Option<u16>,
    /// The tick of the next search. `None` before the first reply.
    next_search: Option<u64>,
    search: Option<Search>,
}

impl Schedule {
    pub(super) fn new(budget: Budget) -> Self {
        Self {
            budget,
            now: 0,
            active_until: 0,
            next_idle_probe: 0,
            peers: BTreeMap::new(),
        }
    }

    /// Adds a peer, or resets its state.
    pub(super) fn insert(&mut self, node: NodeId) {
        let peer = Peer {
            grace_until: self.now + GRACE_PERIOD,
            unanswered: 0,
            is_unreachable: false,
            next_probe: self.now,
            mtu: None,
            next_search: None,
            search: None,
        };
        self.peers.insert(node, peer);
        self.activate();
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Probes all peers at the full rate for a while.
    pub(super) fn activate(&mut self) {
        self.active_until = self.now + ACTIVE_PERIOD;
    }

    /// Returns true if the next tick is not urgent, so that the caller may [skip](Self::skip) some.
    pub(super) fn can_skip(&self) -> bool {
        self.now >= self.active_until && self.peers.values().all(Peer::is_settled)
    }

    /// Advances the time without any probe.
    pub(super) fn skip(&mut self, ticks: u64) {
        self.now += ticks;
    }

    /// Advances the time, and returns the probes to send in this order.
    pub(super) fn tick(&mut self) -> Vec<(NodeId, Probe)> {
        self.now += 1;

        // Whatever has lost a probe to one peer may affect the other peers too.
        if self
            .peers
            .values()
            .any(|peer| peer.unanswered > SLOW_REPLY_TICKS)
        {
            self.activate();
        }

        for peer in self.peers.values_mut() {
            if peer.unanswered >= MAX_UNANSWERED {
                peer.is_unreachable = true;
                peer.unanswered = 0;
                peer.search = None;
            }
        }

        let mut probes = self.follow_up_probes();
        probes.extend(self.periodic_probes());
        probes
    }

    /// Returns the probes for the peers that are silent or whose MTU is being searched.
    fn follow_up_probes(&mut self) -> Vec<(NodeId, Probe)> {
        // The longest silence comes first, so that a large partition is confirmed peer by peer.
        let mut busy: Vec<_> = self
            .peers
            .iter_mut()
            .filter(|(_, peer)| peer.unanswered > 0 || peer.search.is_some())
            .collect();
        busy.sort_by_key(|(_, peer)| Reverse(peer.unanswered));

        let mut probes = Vec::new();
        for (node, peer) in busy {
            // A peer needs up to two probes.
            if probes.len() + 2 > self.budget.follow_up {
                break;
            }
            for probe in peer.follow_up(self.now) {
                probes.push((*node, probe));
            }
        }
        probes
    }

    /// Returns the probes for the peers that have been due longest.
    fn periodic_probes(&mut self) -> Vec<(NodeId, Probe)> {
        let mut due: Vec<_> = self
            .peers
            .iter_mut()
            .filter(|(_, peer)| peer.next_probe <= self.now)
            .collect();
        due.sort_by_key(|(_, peer)| peer.next_probe);

        let is_active = self.now < self.active_until;
        let mut probes = Vec::new();
        for (node, peer) in due {
            if probes.len() == self.budget.periodic {
                break;
            }

            // An idle schedule probes only one settled peer per `IDLE_INTERVAL`.
            if !is_active && peer.is_settled() {
                if self.now < self.next_idle_probe {
                    continue;
                }
                self.next_idle_probe = self.now + IDLE_INTERVAL;
            }
            probes.push((*node, peer.periodic(self.now, is_active)));
        }
        probes
    }

    /// Records the reply to a probe.
    pub(super) fn receive(&mut self, node: NodeId, probe: Probe) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        if peer.is_unreachable || peer.next_search.is_none() {
            // The path is new, or it may have changed.
            peer.start_search(self.now);
        }
        peer.is_unreachable = false;
        peer.unanswered = 0;
        peer.grace_until = 0;

        let Some(search) = &mut peer.search else {
            return;
        };
        if let Some(mtu) = search.receive(probe, peer.mtu.unwrap_or(NETWORK_MTU)) {
            peer.mtu = Some(mtu);
            peer.search = None;
        }
    }

    /// Returns the peer's MTU, once a search has finished.
    pub(super) fn mtu(&self, node: NodeId) -> Option<u16> {
        self.peers.get(&node)?.mtu
    }

    /// Returns the size up to which the current search has found the path to work.
    pub(super) fn mtu_lower_bound(&self, node: NodeId) -> Option<u16> {
        Some(self.peers.get(&node)?.search.as_ref()?.low)
    }

    pub(super) fn report(&self) -> Report {
        let mut report = Report::default();
        for (node, peer) in &self.peers {
            if peer.is_unreachable {
                report.unreachable.insert(*node);
            }
            if let Some(mtu) = peer.mtu
                && mtu < NETWORK_MTU
            {
                report.reduced_mtus.insert(*node, mtu);
            }
        }
        report
    }
}

impl Peer {
    /// Returns true if the peer responds, and its MTU is known.
    fn is_settled(&self) -> bool {
        let responds = !self.is_unreachable && self.unanswered == 0;
        responds && self.mtu.is_some() && self.search.is_none()
    }

    /// Returns the periodic probe that is due, and schedules the next one.
    fn periodic(&mut self, now: u64, is_active: bool) -> Probe {
        // Silence is expected in these states, so the probe does not count as unanswered.
        if self.is_unreachable || now < self.grace_until {
            self.next_probe = now + RECOVERY_INTERVAL;
            return Probe::Small;
        }
        self.next_probe = now + ACTIVE_INTERVAL;

        let is_search_due = self.next_search.is_some_and(|tick| tick <= now);
        if is_active && is_search_due && self.search.is_none() {
            let search = self.start_search(now);
            search.needs_control = true;
            return Probe::Padded(search.size);
        }

        self.unanswered += 1;
        Probe::Small
    }

    /// Returns the probes that continue the search for the MTU, or that check a silent peer.
    fn follow_up(&mut self, now: u64) -> Vec<Probe> {
        self.next_probe = now + ACTIVE_INTERVAL;

        // A search pauses while small probes are unanswered.
        let Some(search) = self.search.as_mut().filter(|_| self.unanswered == 0) else {
            self.unanswered += 1;
            return vec![Probe::Small];
        };

        if !search.needs_control {
            search.needs_control = true;
            return vec![Probe::Padded(search.size)];
        }

        // Only the control probe counts as unanswered, because the padded one may be too large.
        self.unanswered += 1;
        vec![Probe::Padded(search.size), Probe::Control(search.size)]
    }

    fn start_search(&mut self, now: u64) -> &mut Search {
        self.next_search = Some(now + MTU_INTERVAL);
        let size = self.mtu.unwrap_or(NETWORK_MTU);
        self.search.insert(Search {
            low: MIN_MTU,
            high: NETWORK_MTU,
            size,
            needs_control: false,
            losses: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::BACKGROUND_BUDGET;
    use super::*;
    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt, SeedableRng};
    use std::collections::VecDeque;

    const SECOND: usize = 5;
    const NODE: NodeId = NodeId::from_u128(0);

    /// A schedule whose peers all have the same path.
    struct Simulation {
        schedule: Schedule,
        random: ChaCha8Rng,
        mtu: u16,
        /// The probability that a probe or its reply is lost.
        loss: f64,
        /// The replies of each tick. The initial length is the round-trip time in ticks.
        in_flight: VecDeque<Vec<(NodeId, Probe)>>,
        sent: Vec<Probe>,
        has_traffic: bool,
    }

    impl Simulation {
        fn new(peers: u128) -> Self {
            let mut schedule = Schedule::new(BACKGROUND_BUDGET);
            (0..peers).for_each(|node| schedule.insert(NodeId::from_u128(node)));
            let random = ChaCha8Rng::seed_from_u64(1);
            Self {
                schedule,
                random,
                mtu: 1_500,
                loss: 0.0,
                in_flight: VecDeque::new(),
                sent: Vec::new(),
                has_traffic: true,
            }
        }

        fn run(&mut self, ticks: usize) -> Report {
            for _ in 0..ticks {
                if self.has_traffic {
                    self.schedule.activate();
                }

                let mut probes = self.schedule.tick();
                assert!(probes.len() <= BACKGROUND_BUDGET.periodic + BACKGROUND_BUDGET.follow_up);
                self.sent.extend(probes.iter().map(|(_, probe)| *probe));
                probes
                    .retain(|(_, probe)| !matches!(probe, Probe::Padded(size) if *size > self.mtu));
                probes.retain(|_| !self.random.random_bool(self.loss));
                self.in_flight.push_back(probes);
                for (node, probe) in self.in_flight.pop_front().unwrap() {
                    self.schedule.receive(node, probe);
                }
            }
            self.schedule.report()
        }
    }

    #[test]
    fn silent_peer_is_unreachable_in_five_seconds_and_recovers_in_one() {
        for phase in 1..40 * SECOND {
            let mut simulation = Simulation::new(2);
            simulation.run(phase);
            simulation.loss = 1.0;
            assert_eq!(
                simulation.run(3 * SECOND),
                Report::default(),
                "phase {phase}"
            );
            assert_eq!(
                simulation.run(2 * SECOND + 2).unreachable.len(),
                2,
                "phase {phase}"
            );
            simulation.run(10 * SECOND);
            simulation.loss = 0.0;
            assert_eq!(simulation.run(SECOND), Report::default(), "phase {phase}");
        }
    }

    #[test]
    fn new_peer_is_unreachable_only_after_the_grace_period() {
        let mut simulation = Simulation::new(1);
        simulation.loss = 1.0;
        assert_eq!(simulation.run(11 * SECOND), Report::default());
        assert!(simulation.run(2 * SECOND).unreachable.contains(&NODE));
        simulation.schedule.remove(NODE);
        assert_eq!(simulation.run(1), Report::default());
    }

    #[test]
    fn loss_in_both_directions_causes_no_false_alarm() {
        let mut simulation = Simulation::new(4);
        simulation.loss = 1.0 - 0.8 * 0.8;
        for _ in 0..3_600 * SECOND {
            assert_eq!(simulation.run(1), Report::default());
        }
    }

    #[test]
    fn outage_during_a_search_does_not_reduce_the_mtu() {
        for phase in 28 * SECOND..34 * SECOND {
            let mut simulation = Simulation::new(1);
            simulation.run(phase);
            simulation.loss = 1.0;
            simulation.run(3 * SECOND);
            simulation.loss = 0.0;
            assert_eq!(
                simulation.run(20 * SECOND),
                Report::default(),
                "phase {phase}"
            );
        }
    }

    #[test]
    fn search_follows_decreases_and_increases_at_any_round_trip_time() {
        for (round_trip, seconds) in [(0, 42), (3, 90)] {
            let mut simulation = Simulation::new(1);
            simulation.in_flight.resize(round_trip, Vec::new());
            for mtu in [1_250, 1_251, 700, 1_399, 100, 1_400] {
                simulation.mtu = mtu;
                let report = simulation.run(seconds * SECOND);
                let expected = (mtu < NETWORK_MTU).then_some(mtu.max(MIN_MTU));
                assert_eq!(
                    (
                        report.reduced_mtus.get(&NODE).copied(),
                        report.unreachable.len()
                    ),
                    (expected, 0)
                );
            }
        }
    }

    /// Returns a simulation whose containers have sent nothing for a while.
    fn idle(peers: u128) -> Simulation {
        let mut simulation = Simulation::new(peers);
        simulation.has_traffic = false;
        simulation.run(120 * SECOND);
        simulation.sent.clear();
        simulation
    }

    #[test]
    fn idle_node_sends_six_small_probes_per_minute_to_any_number_of_peers() {
        for peers in [1, 4, 300] {
            let mut simulation = idle(peers);

            simulation.run(60 * SECOND);

            assert_eq!(simulation.sent, [Probe::Small; 6], "{peers} peers");
            assert!(simulation.schedule.can_skip());
        }
    }

    #[test]
    fn one_lost_probe_makes_idle_node_probe_all_peers() {
        let mut simulation = idle(4);

        simulation.loss = 1.0;
        assert_eq!(simulation.run(15 * SECOND).unreachable.len(), 4);
        simulation.run(60 * SECOND);
        assert!(!simulation.schedule.can_skip());

        simulation.loss = 0.0;
        assert_eq!(simulation.run(SECOND), Report::default());
    }

    #[test]
    fn traffic_after_idle_period_finds_reduced_mtu() {
        let mut simulation = idle(1);
        simulation.mtu = 1_250;

        simulation.has_traffic = true;

        assert_eq!(simulation.run(12 * SECOND).reduced_mtus[&NODE], 1_250);
    }

    #[test]
    fn active_peer_gets_one_padded_probe_in_thirty_seconds() {
        let mut simulation = Simulation::new(1);
        simulation.run(10 * SECOND);
        simulation.sent.clear();
        simulation.run(30 * SECOND);
        assert_eq!(simulation.sent.len(), 15);
        simulation.sent.retain(|probe| *probe != Probe::Small);
        assert_eq!(simulation.sent, [Probe::Padded(NETWORK_MTU)]);
    }

    #[test]
    fn large_cluster_is_probed_completely_within_the_budget() {
        let mut simulation = Simulation::new(300);
        assert_eq!(simulation.run(60 * SECOND), Report::default());
        simulation.sent.clear();
        simulation.run(10 * SECOND);
        assert_eq!(simulation.sent.len(), 100);
        simulation.loss = 1.0;
        assert_eq!(simulation.run(150 * SECOND).unreachable.len(), 300);
        simulation.loss = 0.0;
        assert_eq!(simulation.run(31 * SECOND), Report::default());
    }
}
