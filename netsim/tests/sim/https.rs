//! Tests of certificates: orders, renewals and the workers that hold keys.

use crate::trust::{assert_probes, plan};
use netsim::sim::plan::{CaParams, Fault, Op, Plan, PlannedFault, ServiceParams};
use netsim::sim::run::{TraceLevel, run};

/// Returns a plan of three nodes in which a route needs a certificate after 6 s.
fn plan_with_route(secs: u64, lifetime_s: u64, failure_permille: u32, ops: Vec<(u64, Op)>) -> Plan {
    let create = Op::Create {
        service: "web".to_owned(),
        spec: ServiceParams {
            has_route: true,
            ..ServiceParams::plain(1, 0)
        },
    };
    let ca = CaParams {
        lifetime_s,
        latency_ms: 100,
        failure_permille,
    };

    let first_ops = vec![(5, create), (6, Op::EnableAcme { ca })];
    plan(3, secs, [first_ops, ops].concat())
}

/// The renewal is due 30 to 45 s after the first order, and the next one after the faults.
#[test]
fn certificate_with_short_lifetime_is_renewed() {
    let outcome = run(&plan_with_route(60, 60, 0, Vec::new()), TraceLevel::Events);
    let log = &outcome.trace_text;

    assert_eq!(outcome.violation, None, "{log}");
    assert!(log.matches("CA: issues").count() >= 2, "{log}");
}

#[test]
fn new_leader_resumes_order_and_ca_issues_one_certificate() {
    let text = include_str!("../../seeds/injected/forgets-pending-order.toml");
    let plan = Plan::parse(text).unwrap();

    assert_probes(&plan, &[("a pending order was resumed", 1)]);
}

/// The first attempt fails after 6 s. The second is due a minute later, and succeeds because the
/// faults have ended.
#[test]
fn backoff_outlasts_leader() {
    let mut plan = plan_with_route(60, 3_600, 1_000, Vec::new());
    plan.faults = vec![PlannedFault {
        at_ms: 20_000,
        fault: Fault::CrashLeader { down_ms: 5_000 },
    }];

    assert_probes(&plan, &[("an attempt followed a backoff", 1)]);
}

/// The removal of the label exposes the first key, so the worker must not get the second one.
#[test]
fn worker_gets_keys_only_while_it_has_the_label() {
    let label = |is_set| Op::TlsLabel { target: 2, is_set };
    let ops = vec![
        (15, Op::RequestAllKeys { target: 0 }),
        (20, label(true)),
        (30, label(false)),
        (40, Op::RequestAllKeys { target: 0 }),
    ];
    let mut plan = plan_with_route(50, 3_600, 0, ops);
    plan.conditions.workers = vec![2];

    let probes = [
        ("a node received the data key of a certificate", 1),
        ("the CA issued a host another certificate", 1),
    ];
    assert_probes(&plan, &probes);
}
