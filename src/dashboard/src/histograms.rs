//! Latency histograms and traffic counters, accumulated since the agent started.
//!
//! All label values are constants in the code, so the number of series is bounded.

use super::metrics::{MetricsText, labels};
use peer_core::cluster_events::{ClusterEvent, ClusterEventKind};
use peer_core::io::{Reply, RequestId};
use peer_model::engine::{EngineEvent, EngineOp, OpId};
use peer_model::wire::message::traffic_category;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// Bucket bounds in seconds. Most engine calls take milliseconds, but a pull can take minutes.
const ENGINE_BOUNDS: &[f64] = &[0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 300.0];
/// Bucket bounds in seconds, from one fsync and round trip up to the timeout after which a write is
/// pending.
const REQUEST_BOUNDS: &[f64] = &[0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 1.5, 2.5];
const ROLLOUT_BOUNDS: &[f64] = &[1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0];

struct Histogram {
    bounds: &'static [f64],
    /// The count for each bucket. Not cumulative.
    counts: Vec<u64>,
    count: u64,
    sum: f64,
}

impl Histogram {
    fn new(bounds: &'static [f64]) -> Self {
        Self { bounds, counts: vec![0; bounds.len()], count: 0, sum: 0.0 }
    }

    fn observe(&mut self, seconds: f64) {
        if let Some(bucket) = self.bounds.iter().position(|bound| seconds <= *bound) {
            self.counts[bucket] += 1;
        }
        self.count += 1;
        self.sum += seconds;
    }

    fn write(&self, text: &mut MetricsText, name: &str, label: (&str, &str)) {
        let mut cumulative = 0;
        for (bound, count) in self.bounds.iter().zip(&self.counts) {
            cumulative += count;
            text.sample(&format!("{name}_bucket"), &labels(&[label, ("le", &bound.to_string())]), cumulative);
        }
        text.sample(&format!("{name}_bucket"), &labels(&[label, ("le", "+Inf")]), self.count);
        text.sample(&format!("{name}_sum"), &labels(&[label]), format!("{:.6}", self.sum));
        text.sample(&format!("{name}_count"), &labels(&[label]), self.count);
    }
}

/// Records the latency of engine calls, requests and rollouts, and the traffic between nodes.
#[derive(Default)]
pub struct MetricsRecorder(Mutex<Measurements>);

#[derive(Default)]
struct Measurements {
    calls: BTreeMap<&'static str, Histogram>,
    call_errors: BTreeMap<&'static str, u64>,
    /// Engine calls in flight, with their name and start time. The core bounds their number.
    calls_in_flight: BTreeMap<OpId, (&'static str, Instant)>,
    requests: BTreeMap<&'static str, Histogram>,
    requests_in_flight: BTreeMap<RequestId, Instant>,
    /// Message and byte counts by direction and message family.
    traffic: BTreeMap<(&'static str, &'static str), (u64, u64)>,
    rollouts: BTreeMap<&'static str, Histogram>,
    rollout_failures: u64,
    leader_changes: u64,
}

impl MetricsRecorder {
    fn with_state<T>(&self, update: impl FnOnce(&mut Measurements) -> T) -> T {
        update(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Counts an encoded message sent to another node.
    pub fn record_sent(&self, bytes: &[u8]) {
        self.with_state(|measurements| measurements.count_message("sent", bytes));
    }

    /// Counts an encoded message received from another node.
    pub fn record_received(&self, bytes: &[u8]) {
        self.with_state(|measurements| measurements.count_message("received", bytes));
    }

    /// Starts timing an engine call.
    pub fn start_engine_call(&self, op: OpId, operation: &EngineOp) {
        self.with_state(|measurements| measurements.calls_in_flight.insert(op, (call_name(operation), Instant::now())));
    }

    /// Records the duration and result of an engine call if `event` completes one.
    pub fn record_engine_event(&self, event: &EngineEvent) {
        let EngineEvent::Done { op, result } = event else { return };
        self.with_state(|measurements| {
            let Some((name, since)) = measurements.calls_in_flight.remove(op) else { return };
            let calls = measurements.calls.entry(name).or_insert_with(|| Histogram::new(ENGINE_BOUNDS));
            calls.observe(since.elapsed().as_secs_f64());
            *measurements.call_errors.entry(name).or_default() += u64::from(result.is_err());
        });
    }

    /// Starts timing a write request.
    pub fn start_request(&self, id: RequestId) {
        self.with_state(|measurements| measurements.requests_in_flight.insert(id, Instant::now()));
    }

    /// Records the duration of a write request, labelled by its result.
    pub fn finish_request(&self, id: RequestId, reply: &Reply) {
        let result = match reply {
            Ok(accepted) if accepted.pending().is_some() => "pending",
            Ok(_) => "acknowledged",
            Err(_) => "refused",
        };
        self.with_state(|measurements| {
            let Some(since) = measurements.requests_in_flight.remove(&id) else { return };
            let requests = measurements.requests.entry(result).or_insert_with(|| Histogram::new(REQUEST_BOUNDS));
            requests.observe(since.elapsed().as_secs_f64());
        });
    }

    /// Updates the lease and rollout metrics from cluster events.
    pub fn record_events(&self, events: &[ClusterEvent]) {
        for event in events {
            match (event.kind, event.action) {
                (ClusterEventKind::Lease, "acquire") => {
                    self.with_state(|measurements| measurements.leader_changes += 1)
                }
                (ClusterEventKind::Rollout, "failure") => {
                    self.with_state(|measurements| measurements.rollout_failures += 1)
                }
                (ClusterEventKind::Rollout, state) => {
                    let seconds = event.attributes.get("seconds").and_then(|text| text.parse().ok());
                    if let Some(seconds) = seconds {
                        self.with_state(|measurements| {
                            let rollouts = measurements.rollouts.entry(state);
                            rollouts.or_insert_with(|| Histogram::new(ROLLOUT_BOUNDS)).observe(seconds);
                        });
                    }
                }
                _ => {}
            }
        }
    }

    pub(super) fn write(&self, text: &mut MetricsText) {
        self.with_state(|measurements| measurements.write(text));
    }
}

impl Measurements {
    fn count_message(&mut self, direction: &'static str, bytes: &[u8]) {
        let (messages, total) = self.traffic.entry((direction, traffic_category(bytes))).or_default();
        *messages += 1;
        *total += bytes.len() as u64;
    }

    fn write(&self, text: &mut MetricsText) {
        text.header(
            "engine_call_seconds",
            "histogram",
            "Duration of calls to this node's engine, including queueing time.",
        );
        self.calls.iter().for_each(|(name, calls)| calls.write(text, "engine_call_seconds", ("call", name)));
        let errors = self.call_errors.iter().map(|(name, count)| (labels(&[("call", name)]), *count));
        text.metric("engine_call_errors_total", "counter", "Calls to this node's engine that failed.", errors);

        text.header(
            "request_seconds",
            "histogram",
            "Duration of write requests to this node, by result: acknowledged by a majority of the voters, pending, or refused.",
        );
        self.requests
            .iter()
            .for_each(|(result, histogram)| histogram.write(text, "request_seconds", ("result", result)));

        let traffic = |select: fn(&(u64, u64)) -> u64| {
            let row = move |((direction, family), amount): (&(&'static str, &'static str), &(u64, u64))| {
                (labels(&[("direction", direction), ("family", family)]), select(amount))
            };
            self.traffic.iter().map(row).collect::<Vec<_>>()
        };
        text.metric(
            "messages_total",
            "counter",
            "Messages exchanged with other nodes, by direction and message family.",
            traffic(|amount| amount.0),
        );
        text.metric(
            "message_bytes_total",
            "counter",
            "Bytes exchanged with other nodes, excluding encryption overhead and retransmissions.",
            traffic(|amount| amount.1),
        );

        text.header(
            "rollout_seconds",
            "histogram",
            "Duration of rollouts that this node saw end, by final state. Every node counts each rollout.",
        );
        self.rollouts.iter().for_each(|(state, histogram)| histogram.write(text, "rollout_seconds", ("state", state)));
        text.scalar(
            "rollout_task_failures_total",
            "counter",
            "Task failures observed during rollouts. Every node counts them.",
            self.rollout_failures,
        );

        text.scalar("leader_changes_total", "counter", "Leader changes that this node observed.", self.leader_changes);
    }
}

fn call_name(operation: &EngineOp) -> &'static str {
    match operation {
        EngineOp::Pull { .. } => "pull",
        EngineOp::Create(_) => "create",
        EngineOp::Start { .. } => "start",
        EngineOp::Stop { .. } => "stop",
        EngineOp::Remove { .. } => "remove",
        EngineOp::Probe { .. } => "probe",
        EngineOp::List => "list",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::io::{RequestError, Warning, WarningCode};

    #[test]
    fn histogram_buckets_are_cumulative() {
        let mut histogram = Histogram::new(&[0.1, 1.0]);
        [0.05, 0.1, 0.5, 7.0].into_iter().for_each(|seconds| histogram.observe(seconds));
        let mut text = MetricsText::default();
        histogram.write(&mut text, "x_seconds", ("call", "a"));
        let expected = [
            "peer_x_seconds_bucket{call=\"a\",le=\"0.1\"} 2",
            "peer_x_seconds_bucket{call=\"a\",le=\"1\"} 3",
            "peer_x_seconds_bucket{call=\"a\",le=\"+Inf\"} 4",
            "peer_x_seconds_sum{call=\"a\"} 7.650000",
            "peer_x_seconds_count{call=\"a\"} 4",
        ];
        assert_eq!(text.0.lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn requests_are_labelled_by_result() {
        let recorder = MetricsRecorder::default();
        let accepted = |codes: &[WarningCode]| {
            let warnings = codes.iter().map(|code| Warning::new(code.clone(), "")).collect();
            Ok(peer_core::io::WriteReceipt { id: String::new(), index: Default::default(), warnings })
        };
        let replies = [
            accepted(&[]),
            accepted(&[WarningCode::PortConflict]),
            accepted(&[WarningCode::Pending]),
            Err(RequestError::OutOfSequence),
        ];
        for (n, reply) in replies.iter().enumerate() {
            recorder.start_request(RequestId(n as u64));
            recorder.finish_request(RequestId(n as u64), reply);
        }
        let mut text = MetricsText::default();
        recorder.write(&mut text);
        for (result, count) in [("acknowledged", 2), ("pending", 1), ("refused", 1)] {
            let line = format!("peer_request_seconds_count{{result=\"{result}\"}} {count}\n");
            assert!(text.0.contains(&line), "{}", text.0);
        }
    }
}
