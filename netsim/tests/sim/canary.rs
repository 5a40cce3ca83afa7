//! Scripted canary releases. The invariants check each run, and the tests check how it ends.

use crate::planned_op;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{
    Change, Fault, NetworkAttachment, NetworkParams, Op, PlannedFault, ServiceParams,
};
use netsim::sim::run::{Outcome, TraceLevel, run};

const NODES: usize = 5;
/// The release starts at this time. Its first step runs less than a second later.
const START_MS: u64 = 12_000;
/// The node that receives the requests. Node 0 is the first leader.
const OPERATOR_NODE: usize = 1;

/// Creates four replicas of `app:1` and releases `image`. The times of `ops` and `faults` are
/// milliseconds after that.
fn run_release(
    image: &str,
    steps: &str,
    ops: Vec<(u64, Op)>,
    faults: Vec<(u64, Fault)>,
) -> Outcome {
    let mut plan = generate_plan(
        1,
        Profile::Calm,
        RunSize {
            nodes: NODES,
            secs: 40,
        },
    );

    let conditions = &mut plan.conditions;
    conditions.engine_latency_us = 10_000;
    conditions.disk_latency_us = 300;
    conditions.router_stall_permille = 0;
    conditions.rebalance_delay_s = None;
    conditions.keep_nodes_down = false;
    conditions.workers.clear();
    conditions.nodes_without_router.clear();

    let networks = vec![NetworkAttachment {
        network: "front".to_owned(),
        aliases: Vec::new(),
    }];
    let spec = ServiceParams {
        http: true,
        preview_port: 8_001,
        networks,
        ..ServiceParams::plain(4, 8_000)
    };
    let create_network = Op::CreateNetwork {
        network: "front".to_owned(),
        spec: NetworkParams::default(),
    };
    let create_service = Op::Create {
        service: web(),
        spec,
    };
    let setup = [
        (2_000, create_network),
        (4_000, create_service),
        (START_MS, release(image, steps)),
    ];

    plan.ops = Vec::new();
    for (at_ms, op) in setup {
        plan.ops.push(planned_op(at_ms, OPERATOR_NODE, op));
    }
    for (after_ms, op) in ops {
        plan.ops
            .push(planned_op(START_MS + after_ms, OPERATOR_NODE, op));
    }

    plan.faults = faults
        .into_iter()
        .map(|(after_ms, fault)| PlannedFault {
            at_ms: START_MS + after_ms,
            fault,
        })
        .collect();

    run(&plan, TraceLevel::Events)
}

fn web() -> String {
    "web".to_owned()
}

fn release(image: &str, steps: &str) -> Op {
    Op::Update {
        service: web(),
        change: Change::Release {
            image: image.to_owned(),
            steps: steps.to_owned(),
        },
    }
}

fn scale(replicas: u64) -> Op {
    Op::Update {
        service: web(),
        change: Change::Replicas(replicas),
    }
}

/// Asserts that the run passed, reached the probes, and ended with only these replicas.
#[track_caller]
fn assert_ends_with(outcome: &Outcome, replicas: usize, image: &str, probes: &[&str]) {
    let log = &outcome.trace_text;
    assert_eq!(outcome.violation, None, "{log}");
    assert_eq!(
        outcome.running_images,
        [(image.to_owned(), replicas)].into(),
        "{log}"
    );
    for probe in probes {
        assert!(outcome.coverage.0.contains_key(probe), "{probe}\n{log}");
    }
}

/// The first leader also runs the canary task, so its failure causes a burst of errors.
#[test]
fn good_release_completes_when_leader_is_killed_in_any_phase() {
    for (after_ms, probe) in [
        (20, "another leader continued a starting canary step"),
        (3_000, "another leader continued a running canary step"),
        // The steps are over, and the rolling update has begun.
        (9_500, "another leader continued a rollout"),
    ] {
        let outcome = run_release(
            "app:2",
            "25:4s,50:4s",
            vec![],
            vec![(after_ms, Fault::CrashLeader { down_ms: 8_000 })],
        );
        assert_ends_with(
            &outcome,
            4,
            "app:2",
            &[probe, "a canary release was promoted"],
        );
    }
}

#[test]
fn bad_release_is_rolled_back_when_leader_is_killed() {
    for (image, probe) in [
        ("app:2-flaky", "the analysis found more errors"),
        ("app:2-sluggish", "the analysis found a higher latency"),
    ] {
        let outcome = run_release(
            image,
            "10:10s",
            vec![],
            vec![(1_000, Fault::CrashLeader { down_ms: 8_000 })],
        );
        assert_ends_with(&outcome, 4, "app:1", &[probe]);
    }
}

#[test]
fn release_that_crashes_or_opens_no_port_is_rolled_back() {
    for image in ["app:2-bad", "app:2-deaf"] {
        assert_ends_with(
            &run_release(image, "25:4s", vec![], vec![]),
            4,
            "app:1",
            &["a failed canary task caused a rollback"],
        );
    }
}

/// Each node has one of the five tasks. The step of 0 % keeps a lost node from failing requests to
/// the canary, which would reject the release.
#[test]
fn release_completes_when_any_node_is_drained_or_lost() {
    let mut moves = [0, 0];
    for node in 0..NODES {
        let drain = Op::Availability {
            target: node,
            to: "drain".to_owned(),
        };
        let drained = run_release("app:2", "25:20s", vec![(3_000, drain)], vec![]);

        let loss = Fault::Crash {
            node,
            down_ms: 20_000,
            power_loss: true,
        };
        let lost = run_release("app:2", "0:15s,25:2s", vec![], vec![(3_000, loss)]);

        for outcome in [&drained, &lost] {
            assert_ends_with(outcome, 4, "app:2", &["a canary release was promoted"]);
        }
        assert_eq!(drained.failed_requests, 0, "n{node}");

        for (count, probe) in moves.iter_mut().zip([
            "a canary task was moved",
            "a stable task was moved during a release",
        ]) {
            *count += drained.coverage.0.get(probe).unwrap_or(&0);
        }
    }
    assert_eq!(moves, [1, 4]);
}

#[test]
fn scaling_keeps_release_and_rollback_returns_to_stable_revision() {
    let scaling = || vec![(3_000, scale(8)), (8_000, scale(2))];
    let outcome = run_release("app:2", "50:manual", scaling(), vec![]);
    assert_ends_with(
        &outcome,
        2,
        "app:2",
        &[
            "scaling changed the canary slots",
            "a preview port led to a canary task",
        ],
    );
    assert_eq!(outcome.failed_requests, 0);

    let ops = scaling()
        .into_iter()
        .chain([(12_000, Op::Rollback { service: web() })])
        .collect();
    assert_ends_with(
        &run_release("app:2", "50:manual", ops, vec![]),
        4,
        "app:1",
        &["a canary release was aborted"],
    );
}

#[test]
fn second_update_supersedes_release_and_keeps_stable_revision() {
    for (second, steps, result) in [
        ("app:3", "25:4s", "app:3"),
        ("app:3", "off", "app:3"),
        ("app:3-flaky", "25:9s", "app:1"),
    ] {
        let outcome = run_release(
            "app:2",
            "50:manual",
            vec![(4_000, release(second, steps))],
            vec![],
        );
        assert_ends_with(&outcome, 4, result, &[]);
    }
}

#[test]
fn abort_without_quorum_is_refused_and_never_takes_effect() {
    let outage = Fault::PowerOffOthers {
        survivors: vec![OPERATOR_NODE, 2],
        down_ms: 15_000,
    };
    let outcome = run_release(
        "app:2",
        "0:manual",
        vec![(9_000, Op::AbortCanary { service: web() })],
        vec![(3_000, outage)],
    );
    assert_ends_with(&outcome, 4, "app:2", &["a request found no quorum"]);
}
