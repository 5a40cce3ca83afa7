//! Scripted automatic rollbacks. The invariants check each run, and the tests check how it ends.

use crate::planned_op;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{Change, Fault, Op, Plan, PlannedFault, ServiceParams};
use netsim::sim::run::{Outcome, TraceLevel, run};

const OLD_PORT: u16 = 8_000;
const UPDATE_MS: u64 = 8_000;
/// The node that receives the requests. Node 0 is the first leader.
const OPERATOR_NODE: usize = 1;

/// Creates three replicas, and updates them to another port and an image that never gets healthy.
fn failing_update() -> Plan {
    let mut plan = generate_plan(1, Profile::Calm, RunSize { nodes: 5, secs: 40 });
    plan.conditions.rebalance_delay_s = None;
    plan.conditions.workers.clear();

    let create = Op::Create {
        service: "web".to_owned(),
        spec: ServiceParams {
            health_check: true,
            on_failure: "rollback".to_owned(),
            ..ServiceParams::plain(3, OLD_PORT)
        },
    };
    let update = Op::Update {
        service: "web".to_owned(),
        change: Change::ImageAndPort {
            image: "app:2-sick".to_owned(),
            port: OLD_PORT + 1,
        },
    };
    plan.ops = vec![
        planned_op(2_000, OPERATOR_NODE, create),
        planned_op(UPDATE_MS, OPERATOR_NODE, update),
    ];
    plan
}

#[track_caller]
fn run_without_violation(plan: &Plan) -> Outcome {
    let outcome = run(plan, TraceLevel::Events);
    assert_eq!(outcome.violation, None, "{}", outcome.trace_text);
    outcome
}

fn has_reached(outcome: &Outcome, probe: &str) -> bool {
    outcome.coverage.0.contains_key(probe)
}

#[test]
fn update_pauses_when_its_rollback_needs_a_taken_port() {
    let mut plan = failing_update();
    let take_port = Op::Create {
        service: "other".to_owned(),
        spec: ServiceParams::plain(1, OLD_PORT),
    };
    plan.ops
        .push(planned_op(UPDATE_MS + 100, OPERATOR_NODE, take_port));

    let outcome = run_without_violation(&plan);

    assert!(!has_reached(&outcome, "a rollback started automatically"));
    assert!(has_reached(&outcome, "an update paused"));
}

#[test]
fn rollback_completes_when_leader_is_killed_at_any_time() {
    for after_ms in (0..8_000).step_by(500) {
        let mut plan = failing_update();
        plan.faults = vec![PlannedFault {
            at_ms: UPDATE_MS + 200 + after_ms,
            fault: Fault::CrashLeader { down_ms: 8_000 },
        }];

        let outcome = run_without_violation(&plan);

        assert!(has_reached(&outcome, "a rollback started automatically"));
        assert_eq!(outcome.running_images, [("app:1".to_owned(), 3)].into());
    }
}
