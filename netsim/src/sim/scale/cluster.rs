//! The scale measurements. They run one after another on the same simulated cluster of real cores.

use crate::sim::plan::{Change, Op, Plan, PlannedOp, SpecKnobs, Weather};
use crate::sim::rng::Rng;
use crate::sim::world::{Ev, MS, SECOND, World};
use peer_model::ids::ServiceId;
use peer_model::node::Liveness;
use peer_model::record::{Key, Record};
use peer_model::wire::codec;
use std::collections::BTreeSet;

/// Timeout of a measurement. An event that a node has not seen by then is recorded with this
/// duration.
const UNSEEN_US: u64 = 30 * SECOND;

/// A simulated cluster for benchmarks.
pub struct Cluster {
    world: World,
    rng: Rng,
}

/// Measured durations in microseconds, sorted in ascending order.
#[derive(Debug, Clone, Default)]
pub struct Times(Vec<u64>);

impl Times {
    fn new(mut all: Vec<u64>) -> Self {
        all.sort_unstable();
        Self(all)
    }

    /// Returns the quantile `share` (0.0 to 1.0) in seconds, or 0 if there are no samples.
    pub fn at(&self, share: f64) -> f64 {
        let last = self.0.len().saturating_sub(1);
        self.0.get((last as f64 * share).round() as usize).map_or(0.0, |us| *us as f64 / 1e6)
    }
}

/// The traffic of an idle cluster, per node and second.
#[derive(Debug, Clone, Default)]
pub struct Rest {
    /// Bytes sent.
    pub bytes: f64,
    /// Messages sent.
    pub messages: f64,
    /// Bytes sent for membership, for record replication and for the lease, in that order.
    pub parts: [f64; 3],
}

fn plan(nodes: usize, seed: u64) -> Plan {
    let weather = Weather {
        floor_us: 100,
        jitter_us: 300,
        loss_permille: 0,
        double_permille: 0,
        disk_us: 1_000,
        engine_us: 20_000,
        drift_ppm: 100,
        wall_off_ms: 50,
        client_every_ms: 0,
        leave_dead: false,
        retention_s: None,
    };
    let (profile, story, guards) = ("scale".to_owned(), String::new(), String::new());
    Plan { seed, profile, story, guards, nodes, secs: u64::MAX / SECOND, weather, ops: Vec::new(), faults: Vec::new() }
}

impl Cluster {
    /// Starts one founding node, and all other nodes together one second later.
    ///
    /// Returns the cluster, the seconds until every node saw all others alive, and the seconds
    /// until every node had the records of all nodes.
    pub fn join(nodes: usize, seed: u64) -> (Self, f64, f64) {
        let mut world = World::measured(plan(nodes, seed), SECOND);
        // Disable the checks that apply only to fault-free periods. Sweeps cover those.
        world.disturbed_until = u64::MAX;
        let mut cluster = Self { world, rng: Rng::of(seed, "scale") };
        cluster.run(SECOND + 1);
        let start = cluster.world.now;
        let met = cluster.until(120 * SECOND, 50 * MS, Self::all_see_all);
        let told = cluster.until(120 * SECOND, 50 * MS, Self::all_hold_all);
        let since = |at: u64| (at - start) as f64 / 1e6;
        (cluster, since(met), since(told))
    }

    /// Starts a cluster as [`Cluster::join`] does. Returns the seconds until two nodes use a voter
    /// set with at least three members.
    pub fn comes_of_age(nodes: usize, seed: u64) -> f64 {
        let mut world = World::measured(plan(nodes, seed), SECOND);
        world.disturbed_until = u64::MAX;
        let mut cluster = Self { world, rng: Rng::of(seed, "scale") };
        cluster.run(SECOND + 1);
        let start = cluster.world.now;
        let grown = |c: &Self| c.world.live().filter(|(_, core)| core.electorate().voters.len() >= 3).count() >= 2;
        (cluster.until(120 * SECOND, 10 * MS, grown) - start) as f64 / 1e6
    }

    fn size(&self) -> usize {
        self.world.nodes.len()
    }

    /// Advances the simulation by `us` microseconds.
    pub fn run(&mut self, us: u64) {
        let end = self.world.now + us;
        self.world.run_to(end);
    }

    /// Runs until `done` returns true or the timeout expires, and returns the true time.
    fn until(&mut self, patience: u64, look: u64, done: impl Fn(&Self) -> bool) -> u64 {
        let end = self.world.now + patience;
        while self.world.now < end && !done(self) {
            self.run(look);
        }
        self.world.now
    }

    fn all_see_all(&self) -> bool {
        let up = self.world.live().count();
        self.world.live().all(|(_, core)| core.members().filter(|m| m.liveness == Liveness::Alive).count() + 1 == up)
    }

    fn all_hold_all(&self) -> bool {
        let everyone = self.size();
        self.world.live().all(|(_, core)| core.store().nodes().len() >= everyone)
    }

    /// Sets the packet loss rate of all links.
    pub fn lose(&mut self, permille: u32) {
        self.world.net.loss_permille = permille;
    }

    // One measurement per table row.

    /// Measures the traffic for `secs` seconds without operator requests.
    pub fn at_rest(&mut self, secs: u64) -> Rest {
        let before = self.world.net.traffic;
        self.run(secs * SECOND);
        let after = self.world.net.traffic;
        let per = |n: u64| n as f64 / (secs * self.size() as u64) as f64;
        let messages = after.iter().zip(&before).map(|(a, b)| per(a.0 - b.0)).sum();
        let parts: [f64; 3] = std::array::from_fn(|n| per(after[n].1 - before[n].1));
        Rest { bytes: parts.iter().sum(), messages, parts }
    }

    /// Estimates the memory used by one core's records. Uses a record's encoded length as the size
    /// of its heap data.
    pub fn record_bytes(&self) -> u64 {
        let records = self.world.live().next().into_iter().flat_map(|(_, core)| core.store().records());
        let bytes = |record: &Record| size_of::<Record>() + codec::encode(record).len();
        records.map(|record| bytes(record) as u64).sum()
    }

    fn operate(&mut self, node: usize, op: Op) {
        self.world.plan.ops.push(PlannedOp { at_ms: 0, node, again_ms: None, op });
        let number = self.world.plan.ops.len() - 1;
        self.world.operate(number);
    }

    /// Measures the time from an operator's write on a random node until each node has it.
    pub fn spread_of_updates(&mut self, updates: usize) -> Times {
        let name = "scale".to_owned();
        let spec = SpecKnobs::plain(3, 8_080);
        self.operate(0, Op::Create { service: name.clone(), spec });
        self.run(20 * SECOND);
        let key = Key::Service(ServiceId::of_name(self.world.cluster, &name));
        let mut took = Vec::new();
        for n in 0..updates {
            let node = self.rng.index(self.size());
            let image = format!("app:{}", n + 2);
            let start = self.world.now;
            self.operate(node, Op::Update { service: name.clone(), change: Change::Image(image) });
            let version = self.world.nodes[node].core.as_ref().and_then(|c| c.store().index(&key));
            self.world.watch(key.clone(), version.unwrap_or_default());
            self.run(10 * SECOND);
            let reached = self.world.gauge.as_ref().map(|g| g.reached.clone()).unwrap_or_default();
            took.extend(reached.into_iter().map(|at| at.map_or(UNSEEN_US, |at| at - start)));
        }
        self.world.watch_nothing();
        Times::new(took)
    }

    /// Powers off random nodes one at a time. Returns the times until each other node marked the
    /// crashed node down, and the number of times a healthy node was marked down.
    pub fn detection(&mut self, crashes: usize) -> (Times, usize) {
        let (mut took, mut wrong) = (Vec::new(), 0);
        for _ in 0..crashes {
            let pause = SECOND + self.rng.below(SECOND);
            self.run(pause);
            let victim = self.rng.index(self.size());
            wrong += self.false_downs();
            let id = self.world.nodes[victim].id;
            let start = self.world.now;
            self.world.end(victim, false, true);
            let others = self.size() - 1;
            let told = move |c: &Self| {
                let downs = c.world.gauge.iter().flat_map(|g| &g.downs).filter(|(.., about)| *about == id);
                downs.map(|(_, by, _)| *by).collect::<BTreeSet<_>>().len() == others
            };
            self.until(UNSEEN_US, 100 * MS, told);
            let downs = self.world.gauge.as_mut().map(|g| std::mem::take(&mut g.downs)).unwrap_or_default();
            let mut first = vec![None; self.size()];
            for (at, by, about) in downs {
                if about == id {
                    first[by].get_or_insert(at - start);
                } else {
                    wrong += 1;
                }
            }
            let seen = first.into_iter().enumerate().filter(|(n, _)| *n != victim);
            took.extend(seen.map(|(_, at)| at.unwrap_or(UNSEEN_US)));
            self.world.push_in(0, Ev::Start { node: victim });
            self.until(30 * SECOND, 100 * MS, Self::all_see_all);
        }
        (Times::new(took), wrong)
    }

    /// Returns and resets the number of "node down" notices. They are false positives if all nodes
    /// were running.
    fn false_downs(&mut self) -> usize {
        self.world.gauge.as_mut().map_or(0, |g| std::mem::take(&mut g.downs).len())
    }

    /// Runs for `secs` seconds without crashes, and returns how often a node was marked down.
    pub fn peace(&mut self, secs: u64) -> usize {
        self.false_downs();
        self.run(secs * SECOND);
        self.false_downs()
    }

    /// Pauses random nodes one at a time. Returns the number of pauses in which the node was marked
    /// down, the number of times another node was marked down, and the times from the end of each
    /// pause until every node saw all others alive.
    pub fn measure_stalls(&mut self, stalls: usize, length_ms: u64) -> (usize, usize, Times) {
        let (mut seen, mut wrong, mut back) = (0, self.false_downs(), Vec::new());
        for _ in 0..stalls {
            let node = self.rng.index(self.size());
            let id = self.world.nodes[node].id;
            self.world.nodes[node].paused_until = self.world.now + length_ms * MS;
            self.run(length_ms * MS);
            let end = self.world.now;
            back.push(self.until(30 * SECOND, 10 * MS, Self::all_see_all) - end);
            self.run(3 * SECOND);
            let downs = self.world.gauge.as_mut().map(|g| std::mem::take(&mut g.downs)).unwrap_or_default();
            seen += usize::from(downs.iter().any(|(.., about)| *about == id));
            wrong += downs.iter().filter(|(.., about)| *about != id).count();
        }
        (seen, wrong, Times::new(back))
    }

    /// Splits the cluster into two halves for `cut_secs`. Returns the seconds from the end of the
    /// partition until every node sees all others alive.
    pub fn heal_of_halves(&mut self, cut_secs: u64) -> f64 {
        let half = self.size() / 2;
        let pairs: Vec<(usize, usize)> = (0..half).flat_map(|a| (half..self.size()).map(move |b| (a, b))).collect();
        for (a, b) in &pairs {
            self.world.cut(*a, *b);
            self.world.cut(*b, *a);
        }
        self.run(cut_secs * SECOND);
        for (a, b) in &pairs {
            self.world.mend(*a, *b);
            self.world.mend(*b, *a);
        }
        let start = self.world.now;
        let healed = self.until(120 * SECOND, 50 * MS, Self::all_see_all);
        self.run(20 * SECOND);
        self.false_downs();
        (healed - start) as f64 / 1e6
    }

    /// Powers off the leader repeatedly. Returns the times until a new leader has the lease, has
    /// caught up with a majority of the voters, and can make decisions.
    pub fn new_holders(&mut self, crashes: usize) -> Times {
        let mut took = Vec::new();
        for _ in 0..crashes {
            let pause = 5 * SECOND + self.rng.below(SECOND);
            self.run(pause);
            self.until(60 * SECOND, 10 * MS, |c| c.acting().is_some());
            let Some(holder) = self.acting() else { continue };
            let start = self.world.now;
            self.world.end(holder, false, true);
            let acts = self.until(UNSEEN_US, MS, |c| c.acting().is_some());
            took.push(acts - start);
            self.run(15 * SECOND);
            self.world.push_in(0, Ev::Start { node: holder });
            self.run(5 * SECOND);
        }
        self.until(60 * SECOND, 100 * MS, Self::all_see_all);
        self.false_downs();
        Times::new(took)
    }

    fn acting(&self) -> Option<usize> {
        self.world
            .live()
            .find(|(n, core)| core.decides(self.world.nodes[*n].clock.now(self.world.now).mono))
            .map(|l| l.0)
    }

    /// Returns the violation that stopped the simulation, if any.
    pub fn violation(&self) -> Option<String> {
        self.world.violation.as_ref().map(|v| format!("{}: {}", v.id, v.text))
    }
}
