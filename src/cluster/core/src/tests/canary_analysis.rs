//! Tests of the path from the data plane's counts to the verdict, the report and the events.

use super::*;
use peer_api_types::CanaryStatus;
use peer_model::canary::traffic::{LatencyHistogram, SplitCounts, TrafficCounts};
use peer_model::canary::{CanaryReport, Verdict};
use peer_model::trust::Role::{Full, Worker};
use peer_model::wire::message::TrafficReport;

const SEC: Duration = Duration::from_secs(1);
/// The node that runs the tasks and receives the requests of operators. It is not the first leader.
const HOST: usize = 1;
const WORKER: usize = 3;

/// A cluster with a release that has reached its first step.
struct Release {
    cluster: Cluster,
    service: ServiceId,
    engines: Engines,
}

fn spec(image: &str, labels: &str) -> String {
    let task = format!(
        r#""ContainerSpec": {{"Image": "{image}"}}, "Placement": {{"Constraints": ["node.hostname==node{HOST}"]}}"#
    );
    format!(r#"{{"Name": "web", "Labels": {{{labels}}}, "TaskTemplate": {{{task}}}}}"#)
}

fn counts(requests: u64, errors: u64) -> TrafficCounts {
    let mut latency = LatencyHistogram::default();
    latency.0[LatencyHistogram::bucket(Duration::from_millis(10))] = requests;
    TrafficCounts {
        requests,
        errors,
        latency,
        ..TrafficCounts::default()
    }
}

impl Release {
    fn start(labels: &str) -> Self {
        let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
        let now = cluster.now();
        cluster.cores[HOST].enable_event_recording(now);
        cluster
            .request(
                HOST,
                Request::CreateService {
                    spec_json: spec("web:1", ""),
                    auth: None,
                    existing_volumes: Vec::new(),
                },
            )
            .unwrap();
        let service = cluster.store(HOST).services().next().unwrap().id;
        let mut release = Self {
            engines: Engines::new(&cluster),
            cluster,
            service,
        };
        release.run(3 * SEC);
        release.update("web:2", labels);
        assert_ne!(release.status().state, "starting");
        release
    }

    fn update(&mut self, image: &str, labels: &str) {
        let request = Request::UpdateService {
            id: self.service,
            version: None,
            spec_json: spec(image, labels),
            auth: None,
        };
        self.cluster.request(HOST, request).unwrap();
        self.run(3 * SEC);
    }

    fn run(&mut self, duration: Duration) {
        self.engines.run(&mut self.cluster, duration);
    }

    /// Each second, `node` sends 90 requests to the stable task and 10 to the canary, of which
    /// `errors` fail.
    fn load(&mut self, node: usize, seconds: u32, errors: u64) {
        for _ in 0..seconds {
            let store = self.cluster.store(node);
            let canary = store
                .rollout(self.service)
                .unwrap()
                .canary
                .as_ref()
                .unwrap();
            let of_task = |slot| {
                if canary.has_slot(slot) {
                    counts(10, errors)
                } else {
                    counts(90, 0)
                }
            };
            let live = store
                .tasks_of(self.service)
                .filter(|task| task.desired.is_live());
            let traffic = live.map(|task| (task.id, of_task(task.slot))).collect();
            self.cluster
                .handle(node, Event::Mesh(MeshEvent::Traffic(traffic)));
            self.run(SEC);
        }
    }

    fn status(&self) -> CanaryStatus {
        self.cluster.cores[HOST]
            .query()
            .canary(self.service)
            .unwrap()
    }

    fn report(&self) -> &CanaryReport {
        self.cluster
            .store(HOST)
            .canary_reports(self.service)
            .last()
            .unwrap()
    }

    /// Sends the leader a message of the worker. The times are in seconds.
    fn send(&mut self, generation: u64, [started, sent]: [u64; 2], counts: SplitCounts) {
        let service = self.service;
        let canary = self.report().canary;
        let started_us = started * 1_000_000;
        let sent_us = sent * 1_000_000;
        let report = TrafficReport {
            service,
            canary,
            generation,
            started_us,
            sent_us,
            counts: [(10, counts)].into(),
        };
        self.cluster.send(
            WORKER,
            self.cluster.leader().unwrap(),
            &Message::CanaryTraffic(report),
        );
    }

    fn kill_leader(&mut self) {
        let leader = self.cluster.leader().unwrap();
        assert_ne!(leader, HOST);
        self.cluster.stopped.insert(leader);
    }

    fn rollout_events(&mut self) -> Vec<ClusterEvent> {
        let now = self.cluster.now();
        let events = self.cluster.cores[HOST].take_events(now).into_iter();
        events
            .filter(|event| event.kind == cluster_events::ClusterEventKind::Rollout)
            .collect()
    }
}

const MANUAL: &str = r#""peer.canary": "10:manual,50:manual""#;

#[test]
fn errors_that_a_worker_counts_roll_the_release_back() {
    let mut release = Release::start(MANUAL);
    let step = release.rollout_events().pop().unwrap();
    assert_eq!(
        (
            step.action,
            &*step.attributes["step"],
            &*step.attributes["percent"]
        ),
        ("canary_step", "1", "10")
    );
    release.load(WORKER, 10, 0);
    let status = release.status();
    assert_eq!(
        (&*status.state, &*status.verdict, status.percent),
        ("waiting", "acceptable", 10)
    );

    release.load(WORKER, 10, 5);
    let status = release.status();
    assert_eq!(
        (&*status.state, &*status.verdict, status.percent),
        ("rolled_back", "more_errors", 0)
    );
    assert!(
        status.canary.failed > 0 && status.stable.total == 9 * status.canary.total,
        "{status:?}"
    );
    let events = release.rollout_events();
    assert!(
        events.iter().all(|event| event.action != "failure"),
        "no task has failed: {events:?}"
    );
    let [outcome] = &Vec::from_iter(
        events
            .iter()
            .filter(|event| event.action.starts_with("canary")),
    )[..] else {
        panic!("{events:?}")
    };
    assert_eq!(
        (outcome.action, &outcome.attributes["message"]),
        ("canary_rolled_back", &status.summary)
    );
    assert_eq!(
        outcome.attributes["canary.failed"],
        status.canary.failed.to_string()
    );
    assert!(
        release
            .cluster
            .cores
            .iter()
            .all(|core| core.traffic.deadline().is_none())
    );
}

#[test]
fn release_without_traffic_sends_and_writes_nothing() {
    let mut release = Release::start(MANUAL);
    release.load(WORKER, 3, 0);
    release.run(10 * SEC);
    let versions = release.cluster.store(HOST).version_vector().clone();
    release.run(30 * SEC);
    assert_eq!(*release.cluster.store(HOST).version_vector(), versions);
    assert!(release.cluster.cores[HOST].traffic.deadline().is_none());

    // Traffic changes the report, but no other record.
    let others = |release: &Release| {
        let records = release
            .cluster
            .store(HOST)
            .records()
            .filter(|r| !matches!(r.key, Key::CanaryReport(..)));
        records.map(|record| record.stamp).collect::<Vec<_>>()
    };
    let before = others(&release);
    let samples = release.report().samples.len();
    release.load(WORKER, 10, 0);
    assert_eq!(others(&release), before);
    assert!(
        (4..=5).contains(&(release.report().samples.len() - samples)),
        "{:?}",
        release.report()
    );
}

#[test]
fn repeated_reordered_and_restarted_messages_count_each_request_once() {
    let mut release = Release::start(MANUAL);
    let split = |requests| SplitCounts {
        stable: counts(requests, 0),
        canary: counts(requests, 0),
    };
    for (generation, times, requests) in [
        (1, [50, 51], 100),
        (1, [50, 51], 100),
        (1, [50, 53], 300),
        (1, [50, 52], 200),
        (2, [5, 6], 40),
        (1, [50, 54], 400),
        (2, [5, 7], 50),
    ] {
        release.send(generation, times, split(requests));
    }
    release.run(4 * SEC);
    assert_eq!(release.status().canary.total, 350);
    assert_eq!(
        release
            .status()
            .samples
            .iter()
            .map(|sample| sample.canary.total)
            .sum::<u64>(),
        350
    );
}

#[test]
fn new_leader_continues_the_counts_and_the_samples_without_a_spike() {
    let mut release = Release::start(MANUAL);
    release.load(WORKER, 20, 0);
    let before = release.status().samples;
    release.kill_leader();
    for _ in 0..20 {
        release.load(WORKER, 1, 0);
        assert_eq!(release.status().verdict, "acceptable");
    }
    release.run(4 * SEC);
    let status = release.status();
    assert_eq!(status.canary.total, 400);
    assert!(status.samples.starts_with(&before) && status.samples.len() > before.len() + 3);
    assert!(
        status
            .samples
            .iter()
            .all(|sample| sample.canary.total <= 30),
        "{:?}",
        status.samples
    );
}

#[test]
fn new_leader_rejects_a_release_only_if_earlier_errors_continue() {
    let mut release = Release::start(MANUAL);
    release.kill_leader();
    release.cluster.cut.extend([(WORKER, 1), (WORKER, 2)]);
    release.load(WORKER, 5, 5);
    release.cluster.cut.clear();
    release.run(20 * SEC);
    assert_eq!(
        (&*release.status().state, release.report().verdict),
        ("waiting", Verdict::Inconclusive)
    );
    release.load(WORKER, 3, 5);
    release.run(2 * SEC);
    assert_eq!(
        (&*release.status().state, release.report().verdict),
        ("rolled_back", Verdict::MoreErrors)
    );
}

#[test]
fn new_leader_acts_on_a_stored_verdict_and_completes_the_report() {
    let mut release = Release::start(MANUAL);
    let report = CanaryReport {
        verdict: Verdict::Slower,
        summary: "too slow".into(),
        ..release.report().clone()
    };
    let leader = release.cluster.leader().unwrap();
    let now = release.cluster.now();
    let ClusterState { store, lease, .. } = &mut release.cluster.cores[leader].cluster;
    let write = (
        Key::CanaryReport(report.service, report.canary),
        Some(Value::CanaryReport(report.into())),
    );
    store.write(vec![write], lease.held_term(now.mono).unwrap(), now);
    release.cluster.handle(leader, Event::Wake);
    release.kill_leader();
    assert_eq!(release.status().state, "waiting");
    release.run(15 * SEC);
    assert_eq!(
        release.report().outcome,
        Some(peer_model::canary::CanaryOutcome::RolledBack)
    );
    assert_eq!(release.status().summary, "too slow");
}

#[test]
fn errors_of_a_task_on_a_failed_node_are_not_counted() {
    let mut release = Release::start(MANUAL);
    let tasks: Vec<_> = release
        .cluster
        .store(WORKER)
        .tasks()
        .map(|task| (task.id, counts(10, 10)))
        .collect();
    release.cluster.stopped.insert(HOST);
    while release.cluster.cores[2]
        .cluster
        .members
        .liveness(release.cluster.cores[HOST].cluster.me())
        == Liveness::Alive
    {
        release.cluster.run(SEC / 10);
    }
    assert!(
        release
            .cluster
            .store(2)
            .rollout(release.service)
            .unwrap()
            .active_canary()
            .is_some()
    );
    release
        .cluster
        .handle(2, Event::Mesh(MeshEvent::Traffic(tasks)));
    assert!(release.cluster.cores[2].traffic.deadline().is_none());
}

#[test]
fn absurd_counts_of_a_worker_saturate() {
    let mut release = Release::start(MANUAL);
    let huge = TrafficCounts {
        latency: LatencyHistogram([u64::MAX; _]),
        connections: u64::MAX,
        ..counts(u64::MAX, 7)
    };
    for generation in [1, 2, u64::MAX] {
        release.send(
            generation,
            [1, 2],
            SplitCounts {
                stable: huge,
                canary: huge,
            },
        );
        release.load(HOST, 2, 0);
    }
    assert_eq!(
        (&*release.status().state, release.status().canary.total),
        ("waiting", u64::MAX)
    );
}

#[test]
fn timed_step_waits_for_its_own_minimum_of_requests() {
    let mut release =
        Release::start(r#""peer.canary": "10:1s,50:1s", "peer.canary.min-requests": "60""#);
    release.load(WORKER, 5, 0);
    release.run(5 * SEC);
    assert_eq!(release.status().step, 0);
    release.load(WORKER, 1, 0);
    release.run(10 * SEC);
    assert_eq!(
        (&*release.status().state, release.status().step),
        ("held", 1)
    );
    release.load(WORKER, 6, 0);
    release.run(3 * SEC);
    assert_eq!(
        (&*release.status().state, &*release.status().verdict),
        ("promoted", "acceptable")
    );
}

#[test]
fn step_without_traffic_is_held_and_its_promotion_is_reported_as_not_analyzed() {
    let mut release = Release::start(r#""peer.canary": "10:20s,50:3s""#);
    release.load(WORKER, 10, 0);
    assert_eq!(release.status().verdict, "acceptable");

    release.run(20 * SEC);
    assert_eq!(
        (&*release.status().state, release.status().step),
        ("held", 1)
    );
    let core = &release.cluster.cores[HOST];
    let text = conditions::texts(core, ConditionKind::CanaryWaiting).concat();
    assert!(text.contains("`peer service promote web`"), "{text}");

    let promotion = Request::PromoteCanary {
        id: release.service,
        change: None,
        step: None,
        full: false,
    };
    release.cluster.request(HOST, promotion).unwrap();
    release.run(10 * SEC);

    let status = release.status();
    assert_eq!(
        (&*status.state, &*status.verdict),
        ("promoted", "not_analyzed")
    );
    assert!(
        status.summary.starts_with("not analyzed at 50%"),
        "{status:?}"
    );
    let view = release.cluster.cores[HOST].query().service(release.service);
    let message = view.unwrap().rollout.unwrap().message;
    assert!(
        message.ends_with("the canary was not analyzed"),
        "{message}"
    );
    let events = release.rollout_events();
    let promoted = events
        .iter()
        .find(|event| event.action == "canary_promoted");
    assert_eq!(promoted.unwrap().attributes["verdict"], "not_analyzed");
}

#[test]
fn step_without_a_share_does_not_ask_for_more_traffic() {
    let mut release = Release::start(r#""peer.canary": "0:manual""#);
    release.run(3 * SEC);
    assert!(
        release
            .status()
            .summary
            .starts_with("a step of 0% has no traffic"),
        "{}",
        release.status().summary
    );
}

#[test]
fn history_keeps_each_release_with_its_outcome() {
    let mut release =
        Release::start(r#""peer.canary": "10:manual", "peer.canary.analysis": "off""#);
    release.load(WORKER, 10, 10);
    release.update("web:3", MANUAL);
    release
        .cluster
        .request(
            HOST,
            Request::AbortCanary {
                id: release.service,
                change: None,
            },
        )
        .unwrap();
    release.run(5 * SEC);
    release.update("web:4", "");
    let query = release.cluster.cores[HOST].query();
    let history = query
        .revisions(release.service)
        .into_iter()
        .map(|revision| revision.canary);
    let history: Vec<_> = history
        .map(|status| status.map(|s| (s.state, s.steps.len(), s.canary.failed > 0)))
        .collect();
    assert_eq!(
        history,
        [
            None,
            Some(("superseded".into(), 1, true)),
            Some(("aborted".into(), 2, false)),
            None
        ]
    );
    assert_eq!(
        query
            .service(release.service)
            .unwrap()
            .canary
            .unwrap()
            .state,
        "aborted"
    );

    release
        .cluster
        .request(
            HOST,
            Request::RemoveService {
                id: release.service,
                created: None,
            },
        )
        .unwrap();
    release.run(10 * SEC);
    assert_eq!(release.cluster.store(HOST).all_canary_reports().count(), 0);
    assert!(
        release
            .cluster
            .store(HOST)
            .canary_command(release.service)
            .is_none()
    );
}

/// The baseline of the last step must include the streams that the stable revision began in the
/// step before, because they are counted late.
#[test]
fn release_with_many_streams_passes_step_of_all_traffic() {
    const STREAM_DELAY_SECS: usize = 10;
    let mut release = Release::start(r#""peer.canary": "10:30s,100:30s""#);

    // The canary's share in each second so far.
    let mut shares: Vec<u64> = Vec::new();
    let outcome = loop {
        let store = release.cluster.store(HOST);
        let rollout = store.rollout(release.service).unwrap();
        let canary = rollout.canary.as_ref().unwrap();
        if let Some(outcome) = canary.outcome {
            break outcome;
        }
        assert!(shares.len() < 120, "{rollout:?}");

        let share = u64::from(canary.percent);
        shares.push(share);
        let earlier_share = shares.iter().rev().nth(STREAM_DELAY_SECS);

        let mut traffic = Vec::new();
        for task in store.tasks_of(release.service) {
            let rate = |share: u64| {
                if canary.has_slot(task.slot) {
                    10 * share
                } else {
                    10 * (100 - share)
                }
            };
            let streams = earlier_share.map_or(0, |share| rate(*share));
            let mut of_task = counts(rate(share) + streams, 0);
            of_task.unfinished = streams;
            traffic.push((task.id, of_task));
        }

        let event = Event::Mesh(MeshEvent::Traffic(traffic));
        release.cluster.handle(HOST, event);
        release.run(SEC);
    };

    assert_eq!(outcome, peer_model::canary::CanaryOutcome::Promoted);
    assert!(shares.contains(&100));
}
