//! The last hour of this node's CPU and memory usage, for the machine and for each service.
//!
//! The history is kept in memory only, and its size is bounded. Every series receives one point per
//! interval, so the newest points of all nodes are less than one interval apart. Readers align the
//! series at that end and need no synchronized clocks.

use super::Usage;
use super::machine::UsageSampler;
use crate::agent_handle::AgentHandle;
use parking_lot::{Mutex, MutexGuard};
use peer_core::view::RunningContainer;
use peer_engine::AnyEngine;
use peer_engine::usage::ContainerUsage;
use peer_model::ids::{NodeId, PublicId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// The time between two points.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// The number of points in one hour.
pub const MAX_POINTS: usize = 360;
/// Maximum number of services with a history on one node. Each takes 6 kB.
pub(super) const MAX_SERVICES: usize = 1_000;

/// The usage during one interval. An unavailable value is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UsagePoint {
    /// The average CPU usage.
    pub millicores: Option<u32>,
    /// The memory in use at the end of the interval, in KiB.
    pub memory_kib: Option<u32>,
}

impl UsagePoint {
    fn new(millicores: Option<u64>, memory_bytes: Option<u64>) -> Self {
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        Self {
            millicores: millicores.map(narrow),
            memory_kib: memory_bytes.map(|bytes| narrow(bytes / 1024)),
        }
    }

    fn has_value(&self) -> bool {
        *self != Self::default()
    }
}

/// The usage of a machine, or of a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UsageHistory {
    /// One point per interval, oldest first.
    pub points: Vec<UsagePoint>,
    /// True if the built-in engine has simulated the values.
    pub is_simulated: bool,
}

impl UsageHistory {
    /// Adds the usage on another node. The result has at most one hour of points.
    pub fn add(&mut self, other: &Self) {
        // The series are aligned at their newest points, so a shorter one is extended at its start.
        let missing = other
            .points
            .len()
            .min(MAX_POINTS)
            .saturating_sub(self.points.len());
        self.points
            .splice(..0, std::iter::repeat_n(UsagePoint::default(), missing));

        for (point, other) in self.points.iter_mut().rev().zip(other.points.iter().rev()) {
            point.millicores = sum(point.millicores, other.millicores, u32::saturating_add);
            point.memory_kib = sum(point.memory_kib, other.memory_kib, u32::saturating_add);
        }
        self.is_simulated |= other.is_simulated;
    }
}

/// Returns the sum of the available values.
fn sum<T>(first: Option<T>, second: Option<T>, add: fn(T, T) -> T) -> Option<T> {
    first.into_iter().chain(second).reduce(add)
}

/// One reading of a running container.
struct Reading {
    service: PublicId,
    container: String,
    usage: ContainerUsage,
}

/// The histories of this machine and of its services, each with the oldest point first.
#[derive(Default)]
struct Series {
    machine: VecDeque<UsagePoint>,
    services: BTreeMap<PublicId, VecDeque<UsagePoint>>,
    /// The CPU time of each container at the previous reading.
    cpu_times: BTreeMap<String, Duration>,
}

impl Series {
    /// Records the readings that were taken `elapsed` after the previous ones.
    fn record(&mut self, elapsed: Duration, machine: Usage, readings: Vec<Reading>) {
        // A process that was suspended has missed intervals.
        let intervals = (elapsed + INTERVAL / 2).as_secs() / INTERVAL.as_secs();
        for _ in 1..intervals.min(MAX_POINTS as u64) {
            self.push(UsagePoint::default(), BTreeMap::new());
        }

        let machine = UsagePoint::new(
            machine.cpu.map(|cpu| cpu.used),
            machine.memory.map(|memory| memory.used),
        );

        let millicores = |used: Duration| (used.div_duration_f64(elapsed) * 1_000.0).round() as u64;
        let mut services = BTreeMap::new();
        for (service, total) in self.sum_by_service(readings) {
            let point = UsagePoint::new(total.cpu_time.map(millicores), total.memory);
            services.insert(service, point);
        }

        self.push(machine, services);
    }

    /// Returns each service's memory, and the CPU time that it has used since the previous
    /// readings. Stores the containers' CPU times for the next call.
    fn sum_by_service(&mut self, readings: Vec<Reading>) -> BTreeMap<PublicId, ContainerUsage> {
        let previous = std::mem::take(&mut self.cpu_times);
        let mut totals: BTreeMap<PublicId, ContainerUsage> = BTreeMap::new();

        for Reading {
            service,
            container,
            usage,
        } in readings
        {
            let used = usage
                .cpu_time
                .and_then(|now| now.checked_sub(*previous.get(&container)?));
            let total = totals.entry(service).or_default();
            total.cpu_time = sum(total.cpu_time, used, Duration::saturating_add);
            total.memory = sum(total.memory, usage.memory, u64::saturating_add);

            if let Some(time) = usage.cpu_time {
                self.cpu_times.insert(container, time);
            }
        }

        totals
    }

    /// Appends one point to every series, and removes the services that have no value left.
    fn push(&mut self, machine: UsagePoint, services: BTreeMap<PublicId, UsagePoint>) {
        append(&mut self.machine, machine);

        // A service gets a series with its first value.
        for (service, point) in &services {
            if point.has_value() && self.services.len() < MAX_SERVICES {
                self.services.entry(*service).or_default();
            }
        }

        for (service, points) in &mut self.services {
            append(points, services.get(service).copied().unwrap_or_default());
        }
        self.services
            .retain(|_, points| points.iter().rev().any(UsagePoint::has_value));
    }
}

/// Appends a point, and drops the oldest one if the series is full.
fn append(points: &mut VecDeque<UsagePoint>, point: UsagePoint) {
    if points.len() == MAX_POINTS {
        points.pop_front();
    }

    // Growing by doubling would allocate more than a series ever needs.
    points.reserve_exact(MAX_POINTS - points.len());
    points.push_back(point);
}

/// Samples the local machine and its tasks, and stores the results.
pub(super) struct HistoryRecorder {
    pub engine: AnyEngine,
    machine: UsageSampler,
    series: Mutex<Series>,
    /// The last two samples, oldest first.
    baselines: Mutex<VecDeque<CpuSample>>,
}

/// The CPU times of containers at one instant.
pub(super) struct CpuSample {
    pub at: Instant,
    pub cpu_times: BTreeMap<String, Duration>,
}

impl HistoryRecorder {
    pub(super) fn new(engine: AnyEngine) -> Self {
        Self {
            engine,
            machine: UsageSampler::default(),
            series: Mutex::default(),
            baselines: Mutex::default(),
        }
    }

    /// Samples until the agent stops.
    pub(super) async fn run(self: Arc<Self>, node: NodeId, agent: AgentHandle) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut previous = Instant::now();

        loop {
            ticks.tick().await;
            let Ok(containers) = agent
                .query(move |core| core.query().running_containers(node))
                .await
            else {
                return;
            };

            let now = Instant::now();
            let elapsed = now - previous;
            previous = now;

            let recorder = self.clone();
            let sampling =
                tokio::task::spawn_blocking(move || recorder.sample(containers, elapsed));
            if sampling.await.is_err() {
                return;
            }
        }
    }

    /// Reads the usage of the machine and of `containers`, and records it. This reads files, so it
    /// blocks.
    fn sample(&self, containers: Vec<RunningContainer>, elapsed: Duration) {
        let machine = self.machine.usage();

        let at = Instant::now();
        let mut readings = Vec::new();
        for container in containers {
            readings.push(Reading {
                usage: self.engine.container_usage(&container.id, container.pid),
                service: container.service,
                container: container.id,
            });
        }

        let mut series = self.series();
        series.record(elapsed, machine, readings);

        let mut baselines = self.baselines.lock();
        if baselines.len() == 2 {
            baselines.pop_front();
        }
        let cpu_times = series.cpu_times.clone();
        baselines.push_back(CpuSample { at, cpu_times });
    }

    /// Returns the time of the oldest kept sample of a container, and its CPU time then.
    pub(super) fn baseline(&self, container: &str) -> Option<(Instant, Duration)> {
        let baselines = self.baselines.lock();
        let mut samples = baselines.iter();
        samples.find_map(|sample| Some((sample.at, *sample.cpu_times.get(container)?)))
    }

    /// Returns the history of a service's local tasks, or that of the machine.
    pub(super) fn history(&self, service: Option<PublicId>) -> UsageHistory {
        let series = self.series();
        let points = match service {
            Some(service) => series.services.get(&service),
            None => Some(&series.machine),
        };

        UsageHistory {
            points: points.into_iter().flatten().copied().collect(),
            is_simulated: service.is_some() && matches!(self.engine, AnyEngine::Demo(_)),
        }
    }

    fn series(&self) -> MutexGuard<'_, Series> {
        self.series.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: PublicId = PublicId::from_u128(1);

    fn reading(container: &str, cpu_seconds: u64) -> Reading {
        let usage = ContainerUsage {
            cpu_time: Some(Duration::from_secs(cpu_seconds)),
            memory: Some(1024),
        };
        Reading {
            service: WEB,
            container: container.to_owned(),
            usage,
        }
    }

    fn point(millicores: Option<u32>, memory_kib: Option<u32>) -> UsagePoint {
        UsagePoint {
            millicores,
            memory_kib,
        }
    }

    #[test]
    fn service_points_sum_containers_and_keep_gaps() {
        let mut series = Series::default();
        series.record(
            Duration::ZERO,
            Usage::default(),
            vec![reading("a", 100), reading("b", 7)],
        );
        series.record(
            INTERVAL,
            Usage::default(),
            vec![reading("a", 105), reading("b", 8), reading("new", 50)],
        );
        series.record(INTERVAL * 2, Usage::default(), vec![reading("a", 107)]);
        let expected = [
            point(None, Some(2)),
            point(Some(600), Some(3)),
            point(None, None),
            point(Some(100), Some(1)),
        ];
        assert_eq!(series.services[&WEB], expected);
    }

    #[test]
    fn stopped_service_is_removed_after_one_hour() {
        let mut series = Series::default();
        series.record(INTERVAL, Usage::default(), vec![reading("a", 1)]);
        for _ in 0..MAX_POINTS {
            assert!(series.services.contains_key(&WEB));
            series.record(INTERVAL, Usage::default(), Vec::new());
        }
        assert_eq!(
            (
                series.services.len(),
                series.cpu_times.len(),
                series.machine.len()
            ),
            (0, 0, MAX_POINTS)
        );
    }

    #[test]
    fn histories_are_added_at_their_newest_points() {
        let history = |points| UsageHistory {
            points,
            is_simulated: false,
        };
        let mut total = history(vec![point(Some(1), None)]);
        total.add(&history(vec![
            point(Some(10), None),
            point(Some(20), Some(5)),
        ]));
        assert_eq!(
            total.points,
            [point(Some(10), None), point(Some(21), Some(5))]
        );
        total.add(&history(vec![UsagePoint::default(); 2 * MAX_POINTS]));
        assert_eq!(total.points.len(), MAX_POINTS);
    }
}
