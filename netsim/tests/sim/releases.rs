//! Tests of clusters whose nodes run different releases.

use crate::planned_op;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{Fault, Op, PlannedFault, UnknownKind};
use netsim::sim::run::{TraceLevel, run};
use peer_model::wire::version::VersionRange;

/// Node 0 is the first leader and is upgraded last. Node 2 writes, and is the only node that is not
/// downgraded. The second downgrade of node 1 follows the first use of the new feature.
#[test]
fn unknown_records_survive_upgrade_and_downgrade_until_they_are_deleted() {
    const KINDS: [UnknownKind; 3] = [UnknownKind::Operator, UnknownKind::Node, UnknownKind::Any];
    let mut plan = generate_plan(
        1,
        Profile::Calm,
        RunSize {
            nodes: 3,
            secs: 270,
        },
    );
    plan.conditions.tombstone_retention_s = Some(15);
    plan.conditions.workers.clear();

    let upgrade = |node| Fault::Upgrade {
        node,
        down_ms: 1_500,
    };
    let downgrade = |node| Fault::Downgrade {
        node,
        down_ms: 1_500,
    };
    let faults = [
        (10, upgrade(2)),
        (25, upgrade(1)),
        (35, upgrade(0)),
        (45, downgrade(0)),
        (55, downgrade(1)),
        (70, upgrade(0)),
        (80, upgrade(1)),
        (95, downgrade(1)),
    ];
    plan.faults = faults
        .map(|(at_s, fault)| PlannedFault {
            at_ms: at_s * 1_000,
            fault,
        })
        .into();

    let write = |kind, version| Op::WriteUnknown {
        kind,
        id: 0,
        version,
    };
    let mut ops = vec![(
        19,
        Op::SendUnknown {
            target: 0,
            tag: 200,
        },
    )];
    ops.extend(KINDS.map(|kind| (20, write(kind, Some(1)))));
    // All nodes support the feature at 90 s.
    for at_s in [22, 32, 65, 90] {
        let new_version = VersionRange::CURRENT.max + 1;
        ops.push((at_s, write(UnknownKind::Operator, Some(new_version))));
    }
    ops.extend(KINDS.map(|kind| (105, write(kind, None))));
    plan.ops = ops
        .into_iter()
        .map(|(at_s, op)| planned_op(at_s * 1_000, 2, op))
        .collect();

    let outcome = run(&plan, TraceLevel::Events);
    let log = &outcome.trace_text;
    assert_eq!(outcome.violation, None, "{log}");
    for (probe, expected) in [
        ("a node sent a message with an unknown tag", 1),
        ("an older leader decided an unknown record", 1),
        ("a new feature was refused", 3),
        // The final check uses the feature once more through each node.
        ("a new feature was accepted", 1 + 3),
        ("an outdated agent refused to start", 1),
        (
            "an older node restarted with an unknown record on its disk",
            2 * 3,
        ),
        // The ordered kind has no tombstone.
        ("the tombstone of an unknown record was collected", 2 * 3),
    ] {
        assert_eq!(
            outcome.coverage.0.get(probe),
            Some(&expected),
            "{probe}\n{log}"
        );
    }
}
