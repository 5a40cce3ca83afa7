//! The scale measurements. They run one after another on the same simulated cluster of real cores.

use crate::rng::Rng;
use crate::sim::clock::{MS, SECOND};
use crate::sim::event::SimEvent;
use crate::sim::metrics::DownNotice;
use crate::sim::net::Degradation;
use crate::sim::node::{Nodes, ProcessEnd};
use crate::sim::plan::{Change, Conditions, Op, Plan, ServiceParams};
use crate::sim::world::World;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::Liveness;
use peer_model::record::{Hlc, Key, Record};
use peer_model::wire::codec;
use std::collections::BTreeSet;

/// Timeout of a measurement. An event that a node has not seen by then is recorded with this
/// duration.
const TIMEOUT_US: u64 = 30 * SECOND;

/// The name of the service that the measurements create.
const SERVICE: &str = "scale";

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

/// The effect of pausing one node at a time.
#[derive(Debug, Clone)]
pub struct StallResult {
    /// The number of pauses in which the paused node was marked down.
    pub detected: usize,
    /// The number of times another node was marked down.
    pub false_positives: usize,
    /// The times from the end of each pause until every node saw all others alive.
    pub recovery_times: Durations,
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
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
        wall_start_s: None,
        client_interval_ms: 0,
        keep_nodes_down: false,
        tombstone_retention_s: None,
        rebalance_delay_s: None,
        // Every table lists every node, so thousands of them do not fit into one process.
        nodes_without_router: (0..nodes).collect(),
        router_stall_permille: 0,
        workers: Vec::new(),
        standby: None,
    };

    Plan {
        without_exemption: None,
        seed,
        profile: "scale".to_owned(),
        description: String::new(),
        invariant: String::new(),
        probe: String::new(),
        injected_bug: String::new(),
        nodes,
        secs: u64::MAX / SECOND,
        conditions,
        ops: Vec::new(),
        faults: Vec::new(),
    }
}

impl BenchCluster {
    fn new(plan: &Plan) -> Self {
        Self {
            world: World::for_benchmark(plan, SECOND),
            rng: Rng::for_purpose(plan.seed, "scale"),
        }
    }

    /// Starts one founding node, and all other nodes together one second later.
    ///
    /// Returns the cluster, the seconds until every node saw all others alive, and the seconds
    /// until every node had the records of all nodes.
    pub fn join(nodes: usize, seed: u64) -> (Self, f64, f64) {
        let mut cluster = Self::new(&plan(nodes, seed));
        cluster.run(SECOND + 1);

        let start = cluster.now();
        let members_at = cluster.run_until(120 * SECOND, 50 * MS, Self::membership_is_complete);
        let records_at = cluster.run_until(120 * SECOND, 50 * MS, Self::all_have_node_records);

        (
            cluster,
            seconds(members_at - start),
            seconds(records_at - start),
        )
    }

    /// Starts a cluster as [`BenchCluster::join`] does. Returns the seconds until two nodes use a
    /// voter set with at least three members.
    pub fn time_to_three_voters(nodes: usize, seed: u64) -> f64 {
        let mut cluster = Self::new(&plan(nodes, seed));
        cluster.run(SECOND + 1);

        let start = cluster.now();
        let end = cluster.run_until(120 * SECOND, 10 * MS, Self::has_three_voters);
        seconds(end - start)
    }

    /// Removes a service from a cluster that keeps tombstones for only 10 s. Returns the seconds
    /// until all nodes have collected the tombstones of its tasks, or `None` after ten minutes.
    pub fn time_to_collect_tombstones(nodes: usize, seed: u64) -> Option<f64> {
        let mut plan = plan(nodes, seed);
        plan.conditions.tombstone_retention_s = Some(10);
        let mut cluster = Self::new(&plan);
        cluster.run(10 * SECOND);

        cluster.create_service();
        cluster.run_until(TIMEOUT_US, SECOND, Self::has_task_records);

        let service = SERVICE.to_owned();
        cluster.run_operation(0, Op::RemoveService { service });
        let start = cluster.now();
        let end = cluster.run_until(600 * SECOND, SECOND, |cluster| !cluster.has_task_records());

        (!cluster.has_task_records()).then(|| seconds(end - start))
    }

    fn now(&self) -> u64 {
        self.world.ctx.now
    }

    fn nodes(&self) -> &Nodes {
        &self.world.cluster.nodes
    }

    fn size(&self) -> usize {
        self.nodes().len()
    }

    /// Advances the simulation by `us` microseconds.
    pub fn run(&mut self, us: u64) {
        let end = self.now() + us;
        self.world.run_to(end);
    }

    /// Runs until `done` returns true or the timeout expires, and returns the true time.
    fn run_until(
        &mut self,
        timeout_us: u64,
        poll_interval_us: u64,
        done: impl Fn(&Self) -> bool,
    ) -> u64 {
        let end = self.now() + timeout_us;
        while self.now() < end && !done(self) {
            self.run(poll_interval_us);
        }

        self.now()
    }

    /// Returns whether every running node sees as many nodes alive as there are other running ones.
    fn membership_is_complete(&self) -> bool {
        let running = self.nodes().running_cores().count();
        self.nodes().running_cores().all(|(_, core)| {
            let members = core.inspect().membership().members();
            let alive = members.filter(|member| member.liveness == Liveness::Alive);
            alive.count() + 1 == running
        })
    }

    fn all_have_node_records(&self) -> bool {
        let node_count = self.size();
        self.nodes()
            .running_cores()
            .all(|(_, core)| core.inspect().store().nodes().len() >= node_count)
    }

    /// Returns whether two nodes use a voter set with at least three members.
    fn has_three_voters(&self) -> bool {
        let grown = self
            .nodes()
            .running_cores()
            .filter(|(_, core)| core.inspect().lease().voter_set().voters.len() >= 3);
        grown.count() >= 2
    }

    /// Returns whether any node has a task or the tombstone of one.
    fn has_task_records(&self) -> bool {
        self.nodes()
            .running_cores()
            .flat_map(|(_, core)| core.inspect().store().records())
            .any(|record| matches!(record.key, Key::Task(_)))
    }

    /// Sets the packet loss rate of all links.
    pub fn set_packet_loss(&mut self, permille: u32) {
        let degradation = Degradation {
            loss_permille: Some(permille),
            ..Degradation::default()
        };
        let World { ctx, cluster, .. } = &mut self.world;
        cluster.net.degrade(ctx, degradation);
    }

    // One measurement per table row.

    /// Measures the traffic for `secs` seconds without operator requests.
    pub fn measure_idle_traffic(&mut self, secs: u64) -> IdleTraffic {
        let before = self.world.cluster.net.traffic;
        let dials_before = self.world.cluster.net.dials;
        self.run(secs * SECOND);

        let net = &self.world.cluster.net;
        let per_node_second = |count: u64| count as f64 / (secs * self.size() as u64) as f64;
        let mut messages = 0.0;
        let mut parts = [0.0; 3];
        for (kind, after) in net.traffic.iter().enumerate() {
            messages += per_node_second(after.messages - before[kind].messages);
            parts[kind] = per_node_second(after.bytes - before[kind].bytes);
        }

        let dials = per_node_second(net.dials - dials_before);
        let max_links = (0..self.size())
            .map(|node| self.open_links(node))
            .max()
            .unwrap_or(0);
        IdleTraffic {
            bytes: parts.iter().sum(),
            messages,
            parts,
            dials,
            max_links,
        }
    }

    fn open_links(&self, from: usize) -> usize {
        let net = &self.world.cluster.net;
        (0..self.size())
            .filter(|to| net.is_open(self.nodes(), from, *to, self.now()))
            .count()
    }

    /// Estimates the memory used by one core's records. Uses a record's encoded length as the size
    /// of its heap data.
    pub fn record_bytes(&self) -> u64 {
        let Some((_, core)) = self.nodes().running_cores().next() else {
            return 0;
        };

        let records = core.inspect().store().records();
        records
            .map(|record| (size_of::<Record>() + codec::encode(record).len()) as u64)
            .sum()
    }

    fn run_operation(&mut self, node: usize, op: Op) {
        let World {
            ctx,
            cluster,
            workload,
            ..
        } = &mut self.world;
        workload.run_unplanned(ctx, cluster, node, op);
    }

    fn create_service(&mut self) {
        let op = Op::Create {
            service: SERVICE.to_owned(),
            spec: ServiceParams::plain(3, 8_080),
        };
        self.run_operation(0, op);
    }

    fn power_off(&mut self, node: usize) {
        let World { ctx, cluster, .. } = &mut self.world;
        cluster.stop_process(ctx, node, ProcessEnd::PowerLoss);
    }

    fn power_on(&mut self, node: usize) {
        self.world.ctx.schedule_in(0, SimEvent::Start { node });
    }

    /// Measures the time from an operator's write on a random node until each node has it.
    pub fn measure_update_propagation(&mut self, updates: usize) -> Durations {
        self.create_service();
        self.run(20 * SECOND);

        let mut durations = Vec::new();
        for n in 0..updates {
            let node = self.rng.index(self.size());
            let start = self.now();
            let op = Op::Update {
                service: SERVICE.to_owned(),
                change: Change::Image(format!("app:{}", n + 2)),
            };

            self.watch_service(node);
            self.run_operation(node, op);
            self.run(10 * SECOND);

            if let Some(metrics) = &self.world.cluster.metrics {
                for reached_at in &metrics.reached {
                    durations.push(reached_at.map_or(TIMEOUT_US, |at| at - start));
                }
            }
        }

        if let Some(metrics) = &mut self.world.cluster.metrics {
            metrics.unwatch();
        }
        Durations::new(durations)
    }

    /// Starts recording when each node receives a later version of the service than `node` has.
    fn watch_service(&mut self, node: usize) {
        let World { ctx, cluster, .. } = &mut self.world;
        let key = Key::Service(ServiceId::from_name(cluster.id, SERVICE));
        let core = cluster.nodes[node].core.as_ref();
        let version = core.and_then(|core| core.inspect().store().index(&key));

        if let Some(metrics) = &mut cluster.metrics {
            let next = Hlc(version.unwrap_or_default().0 + 1);
            metrics.watch(&cluster.nodes, ctx.now, key, next);
        }
    }

    /// Powers off random nodes one at a time. Returns the times until each other node marked the
    /// crashed node down, and the number of times a healthy node was marked down.
    pub fn measure_crash_detection(&mut self, crashes: usize) -> (Durations, usize) {
        let mut durations = Vec::new();
        let mut false_positives = 0;
        for _ in 0..crashes {
            let pause = SECOND + self.rng.below(SECOND);
            self.run(pause);
            false_positives += self.take_downs().len();

            let victim = self.rng.index(self.size());
            let id = self.nodes()[victim].id;
            let start = self.now();
            self.power_off(victim);
            self.run_until(TIMEOUT_US, 100 * MS, |cluster| {
                cluster.is_down_everywhere(id)
            });

            // Only the first notice of each observer counts.
            let mut detection_times = vec![None; self.size()];
            for notice in self.take_downs() {
                if notice.node == id {
                    detection_times[notice.observer].get_or_insert(notice.at - start);
                } else {
                    false_positives += 1;
                }
            }
            detection_times.remove(victim);
            for time in detection_times {
                durations.push(time.unwrap_or(TIMEOUT_US));
            }

            self.power_on(victim);
            self.run_until(30 * SECOND, 100 * MS, Self::membership_is_complete);
        }

        (Durations::new(durations), false_positives)
    }

    /// Returns whether all other nodes have marked a node down since the notices were last taken.
    fn is_down_everywhere(&self, id: NodeId) -> bool {
        let notices = self.downs().iter().filter(|notice| notice.node == id);
        let observers: BTreeSet<usize> = notices.map(|notice| notice.observer).collect();
        observers.len() == self.size() - 1
    }

    /// Returns the "node down" notices since they were last taken.
    fn downs(&self) -> &[DownNotice] {
        match &self.world.cluster.metrics {
            Some(metrics) => &metrics.downs,
            None => &[],
        }
    }

    /// Removes and returns the "node down" notices. They are false positives if all nodes were
    /// running.
    fn take_downs(&mut self) -> Vec<DownNotice> {
        match &mut self.world.cluster.metrics {
            Some(metrics) => std::mem::take(&mut metrics.downs),
            None => Vec::new(),
        }
    }

    /// Runs for `secs` seconds without crashes, and returns how often a node was marked down.
    pub fn measure_false_positives(&mut self, secs: u64) -> usize {
        self.take_downs();
        self.run(secs * SECOND);
        self.take_downs().len()
    }

    /// Makes every event take `cost_ms` on every node for `secs` seconds, and then lets the nodes
    /// catch up. Returns how often a node was marked down.
    pub fn measure_overload(&mut self, cost_ms: u64, secs: u64) -> usize {
        let until = self.now() + secs * SECOND;
        for node in self.world.cluster.nodes.iter_mut() {
            node.slow_until = until;
            // Nodes with equal costs would run in lockstep.
            node.slow_cost_us = self.rng.between(cost_ms * 750, cost_ms * 1_250);
        }

        self.measure_false_positives(secs + 30)
    }

    /// Pauses random nodes one at a time, each for `length_ms`.
    pub fn measure_stalls(&mut self, stalls: usize, length_ms: u64) -> StallResult {
        let mut detected = 0;
        let mut false_positives = self.take_downs().len();
        let mut recovery_times = Vec::new();
        for _ in 0..stalls {
            let node = self.rng.index(self.size());
            let id = self.nodes()[node].id;
            let end = self.now() + length_ms * MS;
            self.world.cluster.nodes[node].paused_until = end;
            self.run(length_ms * MS);

            let recovered_at = self.run_until(30 * SECOND, 10 * MS, Self::membership_is_complete);
            recovery_times.push(recovered_at - end);
            self.run(3 * SECOND);

            let downs = self.take_downs();
            if downs.iter().any(|notice| notice.node == id) {
                detected += 1;
            }
            false_positives += downs.iter().filter(|notice| notice.node != id).count();
        }

        StallResult {
            detected,
            false_positives,
            recovery_times: Durations::new(recovery_times),
        }
    }

    /// Separates the first `count` nodes from the others for `us` microseconds.
    fn partition(&mut self, count: usize, us: u64) {
        let mut cuts = Vec::new();
        for first in 0..count {
            for other in count..self.size() {
                cuts.push((first, other));
                cuts.push((other, first));
            }
        }

        for (from, to) in &cuts {
            self.world.cluster.net.cut(&mut self.world.ctx, *from, *to);
        }
        self.run(us);

        let World { ctx, cluster, .. } = &mut self.world;
        for (from, to) in cuts {
            cluster.net.reconnect(ctx, &cluster.nodes, from, to);
        }
    }

    /// Cuts off a sixth of the nodes for `cut_ms`. Returns how often one of the other nodes marked
    /// another of them down, until 20 s after the partition.
    pub fn measure_false_positives_in_majority(&mut self, cut_ms: u64) -> usize {
        let majority = self.size() - self.size() / 6;
        self.take_downs();
        self.partition(majority, cut_ms * MS);
        self.run(20 * SECOND);

        let is_in_majority = |id| self.nodes().index_of(id).is_some_and(|n| n < majority);
        self.downs()
            .iter()
            .filter(|notice| notice.observer < majority && is_in_majority(notice.node))
            .count()
    }

    /// Splits the cluster into two halves for `cut_secs`. Returns the seconds from the end of the
    /// partition until every node sees all others alive.
    pub fn measure_partition_recovery(&mut self, cut_secs: u64) -> f64 {
        self.partition(self.size() / 2, cut_secs * SECOND);

        let start = self.now();
        let healed_at = self.run_until(120 * SECOND, 50 * MS, Self::membership_is_complete);

        // Keep the partition's notices out of the next measurement.
        self.run(20 * SECOND);
        self.take_downs();

        seconds(healed_at - start)
    }

    /// Powers off the leader repeatedly. Returns the times until a new leader has the lease, has
    /// caught up with a majority of the voters, and can make decisions.
    pub fn measure_failover(&mut self, crashes: usize) -> Durations {
        let mut durations = Vec::new();
        for _ in 0..crashes {
            let pause = 5 * SECOND + self.rng.below(SECOND);
            self.run(pause);
            self.run_until(60 * SECOND, 10 * MS, Self::has_active_leader);
            let Some(leader) = self.active_leader() else {
                continue;
            };

            let start = self.now();
            self.power_off(leader);
            let recovered_at = self.run_until(TIMEOUT_US, MS, Self::has_active_leader);
            durations.push(recovered_at - start);

            self.run(15 * SECOND);
            self.power_on(leader);
            self.run(5 * SECOND);
        }

        self.run_until(60 * SECOND, 100 * MS, Self::membership_is_complete);
        self.take_downs();
        Durations::new(durations)
    }

    fn active_leader(&self) -> Option<usize> {
        let (leader, _) = self.nodes().running_cores().find(|(n, core)| {
            let now = self.nodes()[*n].clock.now(self.now());
            core.inspect().is_active_leader(now.mono)
        })?;
        Some(leader)
    }

    fn has_active_leader(&self) -> bool {
        self.active_leader().is_some()
    }

    /// Returns the violation that stopped the simulation, if any.
    pub fn violation(&self) -> Option<String> {
        let violation = self.world.ctx.violation.as_ref()?;
        Some(format!("{}: {}", violation.invariant, violation.message))
    }
}
