//! Adds upgrades, downgrades and the operations of the next release to a plan. Uses its own random
//! stream, so the rest of the plan does not change.

use super::{Profile, allows_more_faults, shuffled, stream};
use crate::rng::Rng;
use crate::sim::plan::{Fault, Op, Plan, PlannedFault, UnknownKind};
use crate::sim::releases::NEXT_RELEASE;

/// Mixes two releases in three of ten plans with faults.
pub fn add_mixed_releases(plan: &mut Plan, profile: Profile) {
    if !allows_more_faults(plan, profile) {
        return;
    }

    let mut rng = stream(plan, "releases");
    if rng.permille(300) {
        add_restarts(plan, &mut rng);
        add_operations(plan, &mut rng);
    }
}

/// Upgrades all nodes one by one. Then repeatedly downgrades some of them and upgrades them again.
fn add_restarts(plan: &mut Plan, rng: &mut Rng) {
    let mut nodes = shuffled(plan.total_nodes(), rng);
    let mut at_ms = 15_000;
    let mut is_upgrade = true;
    let end_ms = (plan.secs * 1_000).saturating_sub(5_000);

    while at_ms < end_ms {
        for &node in &nodes {
            let down_ms = rng.between(1_000, 3_000);
            let fault = if is_upgrade {
                Fault::Upgrade { node, down_ms }
            } else {
                Fault::Downgrade { node, down_ms }
            };
            if at_ms < end_ms {
                plan.faults.push(PlannedFault { at_ms, fault });
            }
            at_ms += down_ms + rng.between(500, 6_000);
        }

        // An upgrade covers the nodes of the previous downgrade.
        at_ms += rng.between(5_000, 90_000);
        is_upgrade = !is_upgrade;
        if !is_upgrade {
            nodes = shuffled(plan.total_nodes(), rng);
            nodes.truncate(1 + rng.index(nodes.len()));
        }
    }
}

/// Writes unknown records and sends unknown messages until the faults end.
fn add_operations(plan: &mut Plan, rng: &mut Rng) {
    let mut at_ms = 17_000;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let op = random_operation(plan, rng, at_ms);
        plan.add_op(at_ms, rng.index(plan.nodes), op);
        at_ms += rng.between(200, 6_000);
    }
}

/// Returns the operation for the time `at_ms`. Sometimes adds a related one to the plan.
fn random_operation(plan: &mut Plan, rng: &mut Rng, at_ms: u64) -> Op {
    let is_new_feature = rng.permille(500);
    let version = Some(if is_new_feature {
        NEXT_RELEASE.max
    } else {
        NEXT_RELEASE.min
    });
    let id = rng.below(3) as u32;
    let version_or_deletion = if rng.permille(650) { version } else { None };

    match rng.below(10) {
        0..=3 => {
            let kind = UnknownKind::Operator;
            if rng.permille(200) {
                let rival = Op::WriteUnknown { kind, id, version };
                plan.add_op(at_ms, rng.index(plan.nodes), rival);
            }

            Op::WriteUnknown {
                kind,
                id,
                version: version_or_deletion,
            }
        }
        4 | 5 => Op::WriteUnknown {
            kind: UnknownKind::Node,
            id: 0,
            version: version_or_deletion,
        },
        6 => {
            // An immutable record has a unique key.
            let kind = UnknownKind::Any;
            let id = at_ms as u32;

            let deleted_ms = at_ms + rng.below(60_000);
            let deletion = Op::WriteUnknown {
                kind,
                id,
                version: None,
            };
            plan.add_op(deleted_ms, rng.index(plan.nodes), deletion);

            Op::WriteUnknown { kind, id, version }
        }
        // Tags above 250 are encoded in more than one byte.
        _ => Op::SendUnknown {
            target: rng.index(plan.nodes),
            tag: rng.between(200, 300) as u32,
        },
    }
}
