//! Tests of joins, workers and key rotations.

use crate::planned_op;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{Change, Fault, NetworkParams, Op, Plan, PlannedFault, ServiceParams};
use netsim::sim::run::{TraceLevel, run};

/// Returns a plan without faults and workers. Node 0 receives each operation at the given second.
pub fn plan(nodes: usize, secs: u64, ops: Vec<(u64, Op)>) -> Plan {
    let mut plan = generate_plan(1, Profile::Calm, RunSize { nodes, secs });
    plan.ops = ops
        .into_iter()
        .map(|(at_s, op)| planned_op(at_s * 1_000, 0, op))
        .collect();
    plan.conditions.workers.clear();
    plan
}

/// Runs a plan, and asserts that it passes and reaches each probe the given number of times.
pub fn assert_probes(plan: &Plan, probes: &[(&str, u64)]) {
    let outcome = run(plan, TraceLevel::Events);
    let log = &outcome.trace_text;
    assert_eq!(outcome.violation, None, "{log}");
    for (probe, expected) in probes {
        assert_eq!(
            outcome.coverage.0.get(probe),
            Some(expected),
            "{probe}\n{log}"
        );
    }
}

#[test]
fn tokens_admit_nodes_only_while_they_are_valid() {
    let create = |token: &str, lifetime_s, max_uses| Op::CreateToken {
        token: token.into(),
        worker: true,
        lifetime_s,
        max_uses,
    };
    let join = |token: &str| Op::AbandonedJoin {
        token: token.into(),
    };

    let mut ops = vec![
        (5, create("limited", 60, Some(2))),
        (5, create("short", 3, None)),
        (5, create("revoked", 60, None)),
        (5, create("rotated", 60, None)),
        (
            5,
            Op::ReadToken {
                token: "standing".into(),
                worker: true,
            },
        ),
        (
            10,
            Op::RevokeToken {
                token: "revoked".into(),
            },
        ),
        (12, join("revoked")),
        (15, Op::RotateTokens),
    ];
    for token in [
        "limited", "limited", "limited", "short", "rotated", "standing",
    ] {
        ops.push((10, join(token)));
    }
    for token in ["rotated", "standing"] {
        ops.push((17, join(token)));
    }

    let probes = [
        ("a worker was admitted", 4),
        ("a used-up token was refused", 1),
        ("an expired token was refused", 1),
        ("a revoked or rotated token was refused", 2),
        ("an unknown token was refused", 1),
    ];
    assert_probes(&plan(3, 20, ops), &probes);
}

#[test]
fn full_node_that_never_starts_is_removed_and_cluster_key_is_replaced() {
    let token = || "standing".to_owned();
    let ops = vec![
        (
            5,
            Op::ReadToken {
                token: token(),
                worker: false,
            },
        ),
        (6, Op::AbandonedJoin { token: token() }),
    ];
    assert_probes(
        &plan(3, 750, ops),
        &[
            ("a full node was admitted", 1),
            ("the cluster key was replaced", 1),
        ],
    );
}

/// The other nodes have keys that node 2 does not know, and node 3 is not in its list.
#[test]
fn node_that_missed_a_join_and_rotations_catches_up() {
    let join = Op::Join { token: None };
    let ops = vec![
        (12, join),
        (20, Op::RotateNodeKeys),
        (25, Op::RotateClusterKey),
        (30, Op::RotateNodeKeys),
    ];
    let mut plan = plan(3, 60, ops);
    plan.faults = vec![PlannedFault {
        at_ms: 10_000,
        fault: Fault::Crash {
            node: 2,
            down_ms: 30_000,
            power_loss: true,
        },
    }];
    assert_probes(
        &plan,
        &[
            ("a node replaced its signing key", 3 * 2 + 1),
            ("the cluster key was replaced", 1),
        ],
    );
}

/// With more than 33 nodes, records and gossip are relayed, which only the full nodes do.
#[test]
fn large_cluster_of_mostly_workers_converges_after_faults() {
    const NODES: usize = 40;
    let service = || "web".to_owned();
    let update = |change| Op::Update {
        service: service(),
        change,
    };
    let ops = vec![
        (
            8,
            Op::Create {
                service: service(),
                spec: ServiceParams {
                    parallelism: 10,
                    ..ServiceParams::plain(20, 8_000)
                },
            },
        ),
        (
            9,
            Op::CreateSecret {
                secret: "password".into(),
            },
        ),
        (12, update(Change::Secret("password".into()))),
        (25, Op::Promote { target: 10 }),
        (30, Op::RequestAllKeys { target: 1 }),
        (32, Op::Join { token: None }),
        (35, Op::Demote { target: 2 }),
        (40, Op::RotateNodeKeys),
        (45, Op::RemoveNode { target: 20 }),
        (55, update(Change::Env("1".into()))),
    ];

    let mut plan = plan(NODES, 80, ops);
    plan.conditions.workers = (3..=NODES).collect();

    let from = (30..NODES).collect();
    let to = (0..30).collect();
    let faults = [
        (
            20_000,
            Fault::Crash {
                node: 15,
                down_ms: 10_000,
                power_loss: true,
            },
        ),
        (55_100, Fault::CrashLeader { down_ms: 10_000 }),
        (
            60_000,
            Fault::Partition {
                from,
                to,
                bidirectional: true,
                duration_ms: 15_000,
            },
        ),
    ];
    plan.faults = faults
        .map(|(at_ms, fault)| PlannedFault { at_ms, fault })
        .into();

    let probes = [
        ("a worker was admitted", 1),
        ("the cluster key was replaced", 1),
        ("a node replaced its signing key", 41),
    ];
    assert_probes(&plan, &probes);
}

/// The lost worker gets another block when the network is created again. Its last report still has
/// the old address, which the routers must ignore (N4).
#[test]
fn container_of_lost_worker_has_no_route_outside_its_block() {
    const WORKER: usize = 3;

    let network = || "front".to_owned();
    let create = || Op::CreateNetwork {
        network: network(),
        spec: NetworkParams {
            attachable: true,
            ..NetworkParams::default()
        },
    };
    let run_container = |name: &str| Op::RunContainer {
        container: name.to_owned(),
        network: network(),
    };

    let mut plan = plan(4, 120, Vec::new());
    plan.conditions.workers = vec![WORKER];
    plan.ops = vec![
        planned_op(10_000, 0, create()),
        planned_op(15_000, WORKER, run_container("lost")),
        planned_op(80_000, 0, Op::RemoveNetwork { network: network() }),
        planned_op(100_000, 0, create()),
        planned_op(105_000, 0, run_container("client")),
    ];
    plan.faults = vec![PlannedFault {
        at_ms: 20_000,
        fault: Fault::ReplaceMachine {
            node: WORKER,
            down_ms: 10_000,
        },
    }];

    let probes = [
        ("a machine was replaced by one with an empty disk", 1),
        ("a standalone container got an address", 2),
    ];
    assert_probes(&plan, &probes);
}
