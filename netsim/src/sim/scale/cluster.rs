//! The scale measurements. They run one after another on the same simulated cluster of real cores.

use crate::rng::Rng;
use crate::sim::clock::{MS, SECOND};
use crate::sim::event::SimEvent;
use crate::sim::plan::{Change, Conditions, Op, Plan, ServiceParams};
use crate::sim::world::World;
use peer_model::ids::ServiceId;
use peer_model::node::Liveness;
use peer_model::record::{Key, Record};
use peer_model::wire::codec;
use std::collections::BTreeSet;

/// Timeout of a measurement. An event that a node has not seen by then is recorded with this
/// duration.
const TIMEOUT_US: u64 = 30 * SECOND;

/// A simulated cluster for benchmarks.
pub struct BenchCluster {
    world: World,
    rng: Rng,
}

/// Measured durations in microseconds, sorted in ascending order.
#[derive(Debug, Clone, Default)]
pub struct Durations(Vec<u64>);

impl Durations {
    fn new(mut samples: Vec<u64>) -> Self {
        samples.sort_unstable();
        Self(samples)
    }

    /// Returns the quantile `share` (0.0 to 1.0) in seconds, or 0 if there are no samples.
    pub fn quantile(&self, share: f64) -> f64 {
        let last = self.0.len().saturating_sub(1);
        self.0
            .get((last as f64 * share).round() as usize)
            .map_or(0.0, |us| *us as f64 / 1e6)
    }
}

/// The traffic of an idle cluster, per node and second.
#[derive(Debug, Clone, Default)]
pub struct IdleTraffic {
    /// Bytes sent.
    pub bytes: f64,
    /// Messages sent.
    pub messages: f64,
    /// Bytes sent for membership, for record replication and for the lease, in that order.
    pub parts: [f64; 3],
    /// Handshakes started.
    pub dials: f64,
    /// The highest number of links that one node has at the end. This is not a rate.
    pub max_links: usize,
}

/// Returns a plan without operations and faults.
pub(super) fn plan(nodes: usize, seed: u64) -> Plan {
    let conditions = Conditions {
        min_latency_us: 100,
        jitter_us: 300,
        loss_permille: 0,
        duplicate_permille: 0,
        disk_latency_us: 1_000,
        engine_latency_us: 20_000,
        drift_ppm: 100,
        wall_offset_ms: 50,
        client_interval_ms: 0,
        keep_nodes_down: false,
        tombstone_retention_s: None,
        // Every table lists every node, so thousands of them do not fit into one process.
        rebalance_delay_s: None,
        nodes_without_router: (0..nodes).collect(),
        router_stall_permille: 0,
        workers: Vec::new(),
    };
    let (profile, description, invariant) = ("scale".to_owned(), String::new(), String::new());
    Plan {
        without_exemption: None,
        seed,
        profile,
        description,
        invariant,
        nodes,
        secs: u64::MAX / SECOND,
        conditions,
        ops: Vec::new(),
        faults: Vec::new(),
    }
}

impl BenchCluster {
    /// Starts one founding node, and all other nodes together one second later.
    ///
    /// Returns the cluster, the seconds until every node saw all others alive, and the seconds
    /// until every node had the records of all nodes.
    pub fn join(nodes: usize, seed: u64) -> (Self, f64, f64) {
        let world = World::for_benchmark(&plan(nodes, seed), SECOND);
        let mut cluster = Self {
            world,
            rng: Rng::for_purpose(seed, "scale"),
        };
        cluster.run(SECOND + 1);
        let start = cluster.world.ctx.now;
        let membership_converged =
            cluster.run_until(120 * SECOND, 50 * MS, Self::membership_is_complete);
        let records_converged =
            cluster.run_until(120 * SECOND, 50 * MS, Self::all_have_node_records);
        let since = |at: u64| (at - start) as f64 / 1e6;
        (
            cluster,
            since(membership_converged),
            since(records_converged),
        )
    }

    /// Starts a cluster as [`BenchCluster::join`] does. Returns the seconds until two nodes use a
    /// voter set with at least three members.
    pub fn time_to_three_voters(nodes: usize, seed: u64) -> f64 {
        let world = World::for_benchmark(&plan(nodes, seed), SECOND);
        let mut cluster = Self {
            world,
            rng: Rng::for_purpose(seed, "scale"),
        };
        cluster.run(SECOND + 1);
        let start = cluster.world.ctx.now;
        let grown = |c: &Self| {
            c.world
                .cluster
                .nodes
                .running_cores()
                .filter(|(_, core)| core.inspect().lease().voter_set().voters.len() >= 3)
                .count()
                >= 2
        };
        (cluster.run_until(120 * SECOND, 10 * MS, grown) - start) as f64 / 1e6
    }

    /// Removes a service from a cluster that keeps tombstones for only 10 s. Returns the seconds
    /// until all nodes have collected the tombstones of its tasks, or `None` after ten minutes.
    pub fn time_to_collect_tombstones(nodes: usize, seed: u64) -> Option<f64> {
        let mut plan = plan(nodes, seed);
        plan.conditions.tombstone_retention_s = Some(10);
        let mut cluster = Self {
            world: World::for_benchmark(&plan, SECOND),
            rng: Rng::for_purpose(seed, "scale"),
        };
        let has_task_records = |c: &Self| {
            let is_task = |record: &Record| matches!(record.key, Key::Task(_));
            c.world
                .cluster
                .nodes
                .running_cores()
                .any(|(_, core)| core.inspect().store().records().any(is_task))
        };
        cluster.run(10 * SECOND);
        cluster.run_operation(
            0,
            Op::Create {
                service: "scale".to_owned(),
                spec: ServiceParams::plain(3, 8_080),
            },
        );
        cluster.run_until(TIMEOUT_US, SECOND, has_task_records);
        cluster.run_operation(
            0,
            Op::RemoveService {
                service: "scale".to_owned(),
            },
        );
        let start = cluster.world.ctx.now;
        let end = cluster.run_until(600 * SECOND, SECOND, |c| !has_task_records(c));
        (!has_task_records(&cluster)).then(|| (end - start) as f64 / 1e6)
    }

    fn size(&self) -> usize {
        self.world.cluster.nodes.len()
    }

    /// Advances the simulation by `us` microseconds.
    pub fn run(&mut self, us: u64) {
        let end = self.world.ctx.now + us;
        self.world.run_to(end);
    }

    /// Runs until `done` returns true or the timeout expires, and returns the true time.
    fn run_until(
        &mut self,
        timeout_us: u64,
        poll_interval_us: u64,
        done: impl Fn(&Self) -> bool,
    ) -> u64 {
        let end = self.world.ctx.now + timeout_us;
        while self.world.ctx.now < end && !done(self) {
            self.run(poll_interval_us);
        }
        self.world.ctx.now
    }

    fn membership_is_complete(&self) -> bool {
        let up = self.world.cluster.nodes.running_cores().count();
        self.world.cluster.nodes.running_cores().all(|(_, core)| {
            core.inspect()
                .membership()
                .members()
                .filter(|m| m.liveness == Liveness::Alive)
                .count()
                + 1
                == up
        })
    }

    fn all_have_node_records(&self) -> bool {
        let node_count = self.size();
        self.world
            .cluster
            .nodes
            .running_cores()
            .all(|(_, core)| core.inspect().store().nodes().len() >= node_count)
    }

    /// Sets the packet loss rate of all links.
    pub fn set_packet_loss(&mut self, permille: u32) {
        self.world.cluster.net.loss_permille = permille;
    }

    // One measurement per table row.

    /// Measures the traffic for `secs` seconds without operator requests.
    pub fn measure_idle_traffic(&mut self, secs: u64) -> IdleTraffic {
        let (before, dials_before) = (self.world.cluster.net.traffic, self.world.cluster.net.dials);
        self.run(secs * SECOND);
        let after = self.world.cluster.net.traffic;
        let per_node_second = |n: u64| n as f64 / (secs * self.size() as u64) as f64;
        let messages = after
            .iter()
            .zip(&before)
            .map(|(a, b)| per_node_second(a.0 - b.0))
            .sum();
        let parts: [f64; 3] = std::array::from_fn(|n| per_node_second(after[n].1 - before[n].1));
        let (net, nodes) = (&self.world.cluster.net, &self.world.cluster.nodes);
        let links_of = |from| {
            (0..nodes.len())
                .filter(|to| net.is_open(nodes, from, *to, self.world.ctx.now))
                .count()
        };
        let max_links = (0..nodes.len()).map(links_of).max().unwrap_or(0);
        let dials = per_node_second(net.dials - dials_before);
        IdleTraffic {
            bytes: parts.iter().sum(),
            messages,
            parts,
            dials,
            max_links,
        }
    }

    /// Estimates the memory used by one core's records. Uses a record's encoded length as the size
    /// of its heap data.
    pub fn record_bytes(&self) -> u64 {
        let records = self
            .world
            .cluster
            .nodes
            .running_cores()
            .next()
            .into_iter()
            .flat_map(|(_, core)| core.inspect().store().records());
        let bytes = |record: &Record| size_of::<Record>() + codec::encode(record).len();
        records.map(|record| bytes(record) as u64).sum()
    }

    fn run_operation(&mut self, node: usize, op: Op) {
        self.world
            .workload
            .run_unplanned(&mut self.world.ctx, &mut self.world.cluster, node, op);
    }

    /// Measures the time from an operator's write on a random node until each node has it.
    pub fn measure_update_propagation(&mut self, updates: usize) -> Durations {
        let name = "scale".to_owned();
        let spec = ServiceParams::plain(3, 8_080);
        self.run_operation(
            0,
            Op::Create {
                service: name.clone(),
                spec,
            },
        );
        self.run(20 * SECOND);
        let key = Key::Service(ServiceId::from_name(self.world.cluster.id, &name));
        let mut durations = Vec::new();
        for n in 0..updates {
            let node = self.rng.index(self.size());
            let image = format!("app:{}", n + 2);
            let start = self.world.ctx.now;
            self.run_operation(
                node,
                Op::Update {
                    service: name.clone(),
                    change: Change::Image(image),
                },
            );
            let version = self.world.cluster.nodes[node]
                .core
                .as_ref()
                .and_then(|c| c.inspect().store().index(&key));
            if let Some(metrics) = &mut self.world.cluster.metrics {
                metrics.watch(
                    &self.world.cluster.nodes,
                    start,
                    key.clone(),
                    version.unwrap_or_default(),
                );
            }
            self.run(10 * SECOND);
            let reached = self
                .world
                .cluster
                .metrics
                .as_ref()
                .map(|m| m.reached.clone())
                .unwrap_or_default();
            durations.extend(
                reached
                    .into_iter()
                    .map(|at| at.map_or(TIMEOUT_US, |at| at - start)),
            );
        }
        if let Some(metrics) = &mut self.world.cluster.metrics {
            metrics.unwatch();
        }
        Durations::new(durations)
    }

    /// Powers off random nodes one at a time. Returns the times until each other node marked the
    /// crashed node down, and the number of times a healthy node was marked down.
    pub fn measure_crash_detection(&mut self, crashes: usize) -> (Durations, usize) {
        let (mut durations, mut false_positives) = (Vec::new(), 0);
        for _ in 0..crashes {
            let pause = SECOND + self.rng.below(SECOND);
            self.run(pause);
            let victim = self.rng.index(self.size());
            false_positives += self.take_down_count();
            let id = self.world.cluster.nodes[victim].id;
            let start = self.world.ctx.now;
            self.world
                .cluster
                .stop_process(&mut self.world.ctx, victim, false, true);
            let others = self.size() - 1;
            let all_detected = move |c: &Self| {
                let downs = c
                    .world
                    .cluster
                    .metrics
                    .iter()
                    .flat_map(|m| &m.downs)
                    .filter(|(.., subject)| *subject == id);
                downs
                    .map(|(_, observer, _)| *observer)
                    .collect::<BTreeSet<_>>()
                    .len()
                    == others
            };
            self.run_until(TIMEOUT_US, 100 * MS, all_detected);
            let downs = self
                .world
                .cluster
                .metrics
                .as_mut()
                .map(|m| std::mem::take(&mut m.downs))
                .unwrap_or_default();
            let mut first = vec![None; self.size()];
            for (at, observer, subject) in downs {
                if subject == id {
                    first[observer].get_or_insert(at - start);
                } else {
                    false_positives += 1;
                }
            }
            let detections = first.into_iter().enumerate().filter(|(n, _)| *n != victim);
            durations.extend(detections.map(|(_, at)| at.unwrap_or(TIMEOUT_US)));
            self.world
                .ctx
                .schedule_in(0, SimEvent::Start { node: victim });
            self.run_until(30 * SECOND, 100 * MS, Self::membership_is_complete);
        }
        (Durations::new(durations), false_positives)
    }

    /// Returns and resets the number of "node down" notices. They are false positives if all nodes
    /// were running.
    fn take_down_count(&mut self) -> usize {
        self.world
            .cluster
            .metrics
            .as_mut()
            .map_or(0, |m| std::mem::take(&mut m.downs).len())
    }

    /// Runs for `secs` seconds without crashes, and returns how often a node was marked down.
    pub fn measure_false_positives(&mut self, secs: u64) -> usize {
        self.take_down_count();
        self.run(secs * SECOND);
        self.take_down_count()
    }

    /// Makes every event take `cost_ms` on every node for `secs` seconds, and then lets the nodes
    /// catch up. Returns how often a node was marked down.
    pub fn measure_overload(&mut self, cost_ms: u64, secs: u64) -> usize {
        let until = self.world.ctx.now + secs * SECOND;
        for node in self.world.cluster.nodes.iter_mut() {
            // Nodes with equal costs would run in lockstep.
            (node.slow_until, node.slow_cost_us) =
                (until, self.rng.between(cost_ms * 750, cost_ms * 1_250));
        }
        self.measure_false_positives(secs + 30)
    }

    /// Pauses random nodes one at a time. Returns the number of pauses in which the node was marked
    /// down, the number of times another node was marked down, and the times from the end of each
    /// pause until every node saw all others alive.
    pub fn measure_stalls(&mut self, stalls: usize, length_ms: u64) -> (usize, usize, Durations) {
        let (mut detected, mut false_positives, mut recovery_times) =
            (0, self.take_down_count(), Vec::new());
        for _ in 0..stalls {
            let node = self.rng.index(self.size());
            let id = self.world.cluster.nodes[node].id;
            self.world.cluster.nodes[node].paused_until = self.world.ctx.now + length_ms * MS;
            self.run(length_ms * MS);
            let end = self.world.ctx.now;
            recovery_times
                .push(self.run_until(30 * SECOND, 10 * MS, Self::membership_is_complete) - end);
            self.run(3 * SECOND);
            let downs = self
                .world
                .cluster
                .metrics
                .as_mut()
                .map(|m| std::mem::take(&mut m.downs))
                .unwrap_or_default();
            detected += usize::from(downs.iter().any(|(.., subject)| *subject == id));
            false_positives += downs.iter().filter(|(.., subject)| *subject != id).count();
        }
        (detected, false_positives, Durations::new(recovery_times))
    }

    /// Separates the first `count` nodes from the others for `us` microseconds.
    fn partition(&mut self, count: usize, us: u64) {
        let pairs: Vec<(usize, usize)> = (0..count)
            .flat_map(|a| (count..self.size()).map(move |b| (a, b)))
            .collect();
        for (a, b) in &pairs {
            self.world.cluster.net.cut(&mut self.world.ctx, *a, *b);
            self.world.cluster.net.cut(&mut self.world.ctx, *b, *a);
        }
        self.run(us);
        for (a, b) in &pairs {
            self.world.cluster.net.reconnect(
                &mut self.world.ctx,
                &self.world.cluster.nodes,
                *a,
                *b,
            );
            self.world.cluster.net.reconnect(
                &mut self.world.ctx,
                &self.world.cluster.nodes,
                *b,
                *a,
            );
        }
    }

    /// Cuts off a sixth of the nodes for `cut_ms`. Returns how often one of the other nodes marked
    /// another of them down, until 20 s after the partition.
    pub fn measure_false_positives_in_majority(&mut self, cut_ms: u64) -> usize {
        let majority = self.size() - self.size() / 6;
        self.take_down_count();
        self.partition(majority, cut_ms * MS);
        self.run(20 * SECOND);
        let is_in_majority = |id| {
            self.world
                .cluster
                .nodes
                .index_of(id)
                .is_some_and(|n| n < majority)
        };
        let downs = self
            .world
            .cluster
            .metrics
            .iter()
            .flat_map(|metrics| &metrics.downs);
        downs
            .filter(|(_, observer, subject)| *observer < majority && is_in_majority(*subject))
            .count()
    }

    /// Splits the cluster into two halves for `cut_secs`. Returns the seconds from the end of the
    /// partition until every node sees all others alive.
    pub fn measure_partition_recovery(&mut self, cut_secs: u64) -> f64 {
        self.partition(self.size() / 2, cut_secs * SECOND);
        let start = self.world.ctx.now;
        let healed = self.run_until(120 * SECOND, 50 * MS, Self::membership_is_complete);
        self.run(20 * SECOND);
        self.take_down_count();
        (healed - start) as f64 / 1e6
    }

    /// Powers off the leader repeatedly. Returns the times until a new leader has the lease, has
    /// caught up with a majority of the voters, and can make decisions.
    pub fn measure_failover(&mut self, crashes: usize) -> Durations {
        let mut durations = Vec::new();
        for _ in 0..crashes {
            let pause = 5 * SECOND + self.rng.below(SECOND);
            self.run(pause);
            self.run_until(60 * SECOND, 10 * MS, |c| c.active_leader().is_some());
            let Some(leader) = self.active_leader() else {
                continue;
            };
            let start = self.world.ctx.now;
            self.world
                .cluster
                .stop_process(&mut self.world.ctx, leader, false, true);
            let recovered_at = self.run_until(TIMEOUT_US, MS, |c| c.active_leader().is_some());
            durations.push(recovered_at - start);
            self.run(15 * SECOND);
            self.world
                .ctx
                .schedule_in(0, SimEvent::Start { node: leader });
            self.run(5 * SECOND);
        }
        self.run_until(60 * SECOND, 100 * MS, Self::membership_is_complete);
        self.take_down_count();
        Durations::new(durations)
    }

    fn active_leader(&self) -> Option<usize> {
        self.world
            .cluster
            .nodes
            .running_cores()
            .find(|(n, core)| {
                core.inspect().is_active_leader(
                    self.world.cluster.nodes[*n]
                        .clock
                        .now(self.world.ctx.now)
                        .mono,
                )
            })
            .map(|(n, _)| n)
    }

    /// Returns the violation that stopped the simulation, if any.
    pub fn violation(&self) -> Option<String> {
        self.world
            .ctx
            .violation
            .as_ref()
            .map(|v| format!("{}: {}", v.invariant, v.message))
    }
}
