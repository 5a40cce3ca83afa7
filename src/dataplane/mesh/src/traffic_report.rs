//! Periodic reports of the [`crate::traffic`] counters, as [`MeshEvent::Traffic`].
//!
//! A request that gets no response from a replica on another node is ambiguous, because a dead node
//! looks like a task that hangs. It is reported after [`CONFIRMATION_DELAY`], and only if the task
//! is still in the route table by then.

use super::MeshEventSender;
use super::routing::RoutingState;
use peer_model::canary::traffic::TrafficCounts;
use peer_model::ids::TaskId;
use peer_routing::{Frontend, MeshEvent};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request without a response from another node is withheld. The failure detector
/// normally suspects a dead node sooner.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(4);

/// Requests to a remote task that got no response, and are withheld from the reports.
struct UnconfirmedCounts {
    report_at: Instant,
    frontend: Frontend,
    task: TaskId,
    counts: TrafficCounts,
}

/// Turns the counters into reports.
#[derive(Default)]
struct Reporter {
    /// Oldest first.
    unconfirmed: VecDeque<UnconfirmedCounts>,
}

impl Reporter {
    /// Returns the counts of each task since the previous call.
    fn collect(&mut self, routing: &RoutingState, now: Instant) -> Vec<(TaskId, TrafficCounts)> {
        let mut by_task = BTreeMap::<TaskId, TrafficCounts>::new();
        for ((frontend, task), counters) in routing.traffic_counters() {
            by_task
                .entry(task)
                .or_default()
                .add(&counters.take_confirmed());

            let counts = counters.take_unconfirmed();
            if counts.requests > 0 {
                self.unconfirmed.push_back(UnconfirmedCounts {
                    report_at: now + CONFIRMATION_DELAY,
                    frontend,
                    task,
                    counts,
                });
            }
        }

        for withheld in std::mem::take(&mut self.unconfirmed) {
            // The task has left the table, so its node may have caused the failures.
            if !routing.is_routable(withheld.frontend, withheld.task) {
                continue;
            }

            if withheld.report_at <= now {
                by_task
                    .entry(withheld.task)
                    .or_default()
                    .add(&withheld.counts);
            } else {
                self.unconfirmed.push_back(withheld);
            }
        }

        by_task
            .into_iter()
            .filter(|(_, counts)| *counts != TrafficCounts::default())
            .collect()
    }
}

/// Sends [`MeshEvent::Traffic`] until `events` is closed. Does not wake up while nothing is
/// counted.
pub async fn report(routing: Arc<RoutingState>, events: MeshEventSender) {
    let mut reporter = Reporter::default();
    loop {
        // Subscribe before reading the table, so that no update is missed.
        let table_changed = routing.next_table_change();
        if !routing.is_counting() {
            reporter.unconfirmed.clear();
            table_changed.await;
        }

        tokio::time::sleep(REPORT_INTERVAL).await;
        let counts = reporter.collect(&routing, Instant::now());
        if counts.is_empty() {
            continue;
        }
        if events.send(MeshEvent::Traffic(counts)).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{LOCALHOST, table, with_split};
    use crate::traffic::{Attempt, RequestOutcome};
    use peer_model::spec::Protocol;
    use peer_routing::{Backend, BackendAddress, Port};
    use std::io;
    use std::net::SocketAddr;

    const PORT: Port = (Protocol::Tcp, 80);
    const TASK: TaskId = TaskId::from_u128(1);

    /// Returns a routing state in which [`PORT`] has a split, and its only task is remote.
    fn remote_routing() -> Arc<RoutingState> {
        let mut routes = Arc::unwrap_or_clone(table(PORT.1, &[80]));
        let address = BackendAddress::Remote {
            agent: SocketAddr::new(LOCALHOST, 1),
            ingress_ip: None,
        };
        let backend = Backend {
            address,
            ..routes.ports[&PORT].get(TASK).unwrap().clone()
        };
        routes.ports.insert(PORT, [backend].into());
        let routing = RoutingState::new();
        drop(routing.replace_table(with_split(routes.into(), 1, 100)));
        routing
    }

    fn start_attempt(routing: &Arc<RoutingState>) -> Attempt {
        Attempt::start(routing.select(PORT, LOCALHOST, &[]).unwrap().traffic)
    }

    fn requests_and_errors(report: &[(TaskId, TrafficCounts)]) -> Vec<(u64, u64)> {
        report
            .iter()
            .map(|(_, counts)| (counts.requests, counts.errors))
            .collect()
    }

    #[test]
    fn remote_task_is_charged_for_a_refusal_but_not_for_a_failed_tunnel() {
        let routing = remote_routing();
        for kind in [
            io::ErrorKind::ConnectionRefused,
            io::ErrorKind::TimedOut,
            io::ErrorKind::Other,
        ] {
            start_attempt(&routing).fail_to_connect(&kind.into());
            routing
                .select(PORT, LOCALHOST, &[])
                .unwrap()
                .traffic
                .unwrap()
                .record_connection(Some(&kind.into()));
        }
        let mut reporter = Reporter::default();
        let now = Instant::now();
        let report = reporter.collect(&routing, now);
        assert_eq!(requests_and_errors(&report), [(1, 1)]);
        assert_eq!(
            (report[0].1.connections, report[0].1.failed_connections),
            (1, 1)
        );
        assert_eq!(reporter.collect(&routing, now + CONFIRMATION_DELAY), []);
    }

    #[test]
    fn unanswered_remote_request_counts_only_if_its_task_stays_routable() {
        for (stays_routable, expected) in [(true, vec![(1, 1)]), (false, vec![])] {
            let routing = remote_routing();
            let mut reporter = Reporter::default();
            let now = Instant::now();
            start_attempt(&routing).finish_broken();
            assert_eq!(reporter.collect(&routing, now), []);
            if !stays_routable {
                drop(routing.replace_table(with_split(table(PORT.1, &[]), 0, 100)));
            }
            assert_eq!(
                requests_and_errors(&reporter.collect(&routing, now + CONFIRMATION_DELAY)),
                expected
            );
            assert!(reporter.unconfirmed.is_empty());
        }
    }

    #[test]
    fn counters_outlive_the_split_only_until_their_requests_are_reported() {
        let routing = remote_routing();
        let mut reporter = Reporter::default();
        let mut in_flight = start_attempt(&routing);
        drop(routing.replace_table(table(PORT.1, &[80])));
        assert!(
            !start_attempt(&routing).is_pending(),
            "a port without a split is not counted"
        );
        assert_eq!(reporter.collect(&routing, Instant::now()), []);
        in_flight.finish(RequestOutcome::Success);
        assert_eq!(
            requests_and_errors(&reporter.collect(&routing, Instant::now())),
            [(1, 0)]
        );
        assert!(!routing.is_counting());
    }
}
