//! Latency histograms and traffic counters, accumulated since the agent started.
//!
//! All label values are constants in the code, so the number of series is bounded.

use super::scrape::Scrape;
use parking_lot::Mutex;
use peer_core::cluster_events::{ClusterEvent, ClusterEventKind};
use peer_core::io::{Reply, RequestError, RequestId};
use peer_model::canary::CanaryOutcome;
use peer_model::engine::{EngineEvent, EngineOp, OpError, OpId};
use peer_model::wire::message::traffic_category;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::BTreeMap;
use std::time::Instant;

/// Bucket bounds in seconds. Most engine calls take milliseconds, but a pull can take minutes.
const ENGINE_BOUNDS: &[f64] = &[0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 300.0];
/// Bucket bounds in seconds, from one fsync and round trip up to a command that waits through a
/// change of leader.
const REQUEST_BOUNDS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
const ROLLOUT_BOUNDS: &[f64] = &[1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0];

/// One label, as name and value.
type Label = (&'static str, &'static str);

/// Records the latency of engine calls, requests and rollouts, and the traffic between nodes.
pub struct MetricsRecorder {
    calls: Family<[Label; 1], Histogram>,
    call_errors: Family<[Label; 1], Counter>,
    /// Engine calls in flight, with their name and start time. The core bounds their number.
    calls_in_flight: Mutex<BTreeMap<OpId, (&'static str, Instant)>>,
    requests: Family<[Label; 1], Histogram>,
    requests_in_flight: Mutex<BTreeMap<RequestId, Instant>>,
    messages: Family<[Label; 2], Counter>,
    message_bytes: Family<[Label; 2], Counter>,
    rollouts: Family<[Label; 1], Histogram>,
    rollout_failures: Counter,
    canaries: Family<[Label; 1], Counter>,
    leader_changes: Counter,
}

impl Default for MetricsRecorder {
    fn default() -> Self {
        let histograms = |new: fn() -> Histogram| Family::new_with_constructor(new);

        // The series exist from the start, so that the first release is visible as an increase.
        let canaries = Family::default();
        for outcome in CanaryOutcome::ALL {
            drop(canaries.get_or_create(&[("outcome", outcome.as_str())]));
        }

        Self {
            calls: histograms(|| Histogram::new(ENGINE_BOUNDS.iter().copied())),
            call_errors: Family::default(),
            calls_in_flight: Mutex::default(),
            requests: histograms(|| Histogram::new(REQUEST_BOUNDS.iter().copied())),
            requests_in_flight: Mutex::default(),
            messages: Family::default(),
            message_bytes: Family::default(),
            rollouts: histograms(|| Histogram::new(ROLLOUT_BOUNDS.iter().copied())),
            rollout_failures: Counter::default(),
            canaries,
            leader_changes: Counter::default(),
        }
    }
}

impl MetricsRecorder {
    /// Counts an encoded message sent to another node.
    pub fn record_sent(&self, bytes: &[u8]) {
        self.count_message("sent", bytes);
    }

    /// Counts an encoded message received from another node.
    pub fn record_received(&self, bytes: &[u8]) {
        self.count_message("received", bytes);
    }

    fn count_message(&self, direction: &'static str, bytes: &[u8]) {
        let labels = [
            ("direction", direction),
            ("family", traffic_category(bytes)),
        ];
        self.messages.get_or_create(&labels).inc();
        self.message_bytes
            .get_or_create(&labels)
            .inc_by(bytes.len() as u64);
    }

    /// Starts timing an engine call.
    pub fn start_engine_call(&self, op: OpId, operation: &EngineOp) {
        self.calls_in_flight
            .lock()
            .insert(op, (call_name(operation), Instant::now()));
    }

    /// Records the duration and result of an engine call if `event` completes one.
    pub fn record_engine_event(&self, event: &EngineEvent) {
        let EngineEvent::Done { op, result } = event else {
            return;
        };
        let Some((name, since)) = self.calls_in_flight.lock().remove(op) else {
            return;
        };

        let labels = [("call", name)];
        self.calls
            .get_or_create(&labels)
            .observe(since.elapsed().as_secs_f64());

        // A success creates the series too, so that the first error is visible as an increase.
        let failed = !matches!(result, Ok(()) | Err(OpError::PortsClosed(_)));
        self.call_errors
            .get_or_create(&labels)
            .inc_by(u64::from(failed));
    }

    /// Starts timing a command.
    pub fn start_request(&self, id: RequestId) {
        self.requests_in_flight.lock().insert(id, Instant::now());
    }

    /// Records the duration of a command, labelled by its result.
    pub fn finish_request(&self, id: RequestId, reply: &Reply) {
        let result = match reply {
            Ok(_) => "applied",
            Err(RequestError::NoQuorum { .. }) => "no_quorum",
            Err(RequestError::OutcomeUnknown { .. }) => "unknown",
            Err(RequestError::Queued { .. }) => "queued",
            Err(_) => "refused",
        };
        let Some(since) = self.requests_in_flight.lock().remove(&id) else {
            return;
        };

        self.requests
            .get_or_create(&[("result", result)])
            .observe(since.elapsed().as_secs_f64());
    }

    /// Updates the lease and rollout metrics from cluster events.
    pub fn record_events(&self, events: &[ClusterEvent]) {
        for event in events {
            match (event.kind, event.action) {
                (ClusterEventKind::Lease, "acquire") => {
                    self.leader_changes.inc();
                }
                (ClusterEventKind::Rollout, "failure") => {
                    self.rollout_failures.inc();
                }
                (ClusterEventKind::Rollout, _) => self.record_rollout(event),
                _ => {}
            }
        }
    }

    /// Records the outcome of a canary release and the duration of a rollout, if `event` has them.
    fn record_rollout(&self, event: &ClusterEvent) {
        let state = event.action;

        let mut outcomes = CanaryOutcome::ALL.into_iter();
        if let Some(outcome) = outcomes.find(|outcome| outcome.action() == state) {
            let labels = [("outcome", outcome.as_str())];
            self.canaries.get_or_create(&labels).inc();
        }

        if let Some(text) = event.attributes.get("seconds")
            && let Ok(seconds) = text.parse()
        {
            let labels = [("state", state)];
            self.rollouts.get_or_create(&labels).observe(seconds);
        }
    }

    pub(super) fn add_to(&self, scrape: &mut Scrape) {
        scrape.add(
            "engine_call_seconds",
            "Duration of calls to this node's engine, including queueing time, by `call`",
            self.calls.clone(),
        );
        scrape.add(
            "engine_call_errors",
            "Calls to this node's engine that failed, by `call`",
            self.call_errors.clone(),
        );

        scrape.add(
            "request_seconds",
            "Duration of the commands that this node sent, by `result`: applied, refused, \
             no_quorum, unknown or queued",
            self.requests.clone(),
        );

        scrape.add(
            "messages",
            "Messages exchanged with other nodes, by `direction` and `family`",
            self.messages.clone(),
        );
        scrape.add(
            "message_bytes",
            "Bytes exchanged with other nodes, excluding encryption overhead and retransmissions, \
             by `direction` and `family`",
            self.message_bytes.clone(),
        );

        scrape.add(
            "rollout_seconds",
            "Duration of rollouts that this node saw end, by final `state`. Every node counts \
             each rollout",
            self.rollouts.clone(),
        );
        scrape.add(
            "rollout_task_failures",
            "Task failures observed during rollouts. Every node counts them",
            self.rollout_failures.clone(),
        );
        scrape.add(
            "canary_releases",
            "Canary releases that this node saw end, by `outcome`. Every node counts each release",
            self.canaries.clone(),
        );

        scrape.add(
            "leader_changes",
            "Leader changes that this node observed",
            self.leader_changes.clone(),
        );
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
    use peer_core::io::{Warning, WarningCode};

    #[test]
    fn requests_are_labelled_by_result() {
        let recorder = MetricsRecorder::default();
        let accepted = |codes: &[WarningCode]| {
            let warnings = codes
                .iter()
                .map(|code| Warning::new(code.clone(), ""))
                .collect();
            Ok(peer_core::io::WriteReceipt {
                id: String::new(),
                index: Default::default(),
                revision: None,
                warnings,
            })
        };
        let replies = [
            accepted(&[]),
            accepted(&[WarningCode::PortConflict]),
            Err(RequestError::NoQuorum {
                missing: Vec::new(),
                voters: 3,
            }),
            Err(RequestError::OutOfSequence),
        ];
        for (n, reply) in replies.iter().enumerate() {
            recorder.start_request(RequestId(n as u64));
            recorder.finish_request(RequestId(n as u64), reply);
        }
        let mut scrape = Scrape::new();
        recorder.add_to(&mut scrape);
        let text = scrape.encode();
        for (result, count) in [("applied", 2), ("no_quorum", 1), ("refused", 1)] {
            let line = format!("peer_request_seconds_count{{result=\"{result}\"}} {count}\n");
            assert!(text.contains(&line), "{text}");
        }
    }
}
