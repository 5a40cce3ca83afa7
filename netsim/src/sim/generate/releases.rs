//! Adds upgrades, downgrades and the operations of the next release to a plan. Uses its own random
//! stream, so the rest of the plan does not change.

use super::{Profile, shuffled};
use crate::rng::Rng;
use crate::sim::plan::{Fault, Op, Plan, PlannedFault, PlannedOp, UnknownKind};
use crate::sim::releases::NEXT_RELEASE;

/// Mixes two releases in three of ten plans with faults.
pub fn add_mixed_releases(plan: &mut Plan, profile: Profile) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("releases of {}", plan.profile));
    // R2 is checked only if a power failure is the only recent fault.
    let checks_survivors = profile == Profile::One
        && plan
            .faults
            .iter()
            .any(|f| matches!(f.fault, Fault::PowerOffOthers { .. }));
    if profile != Profile::Calm && !checks_survivors && rng.permille(300) {
        add_restarts(plan, &mut rng);
        add_operations(plan, &mut rng);
    }
}

/// Upgrades all nodes one by one. Then repeatedly downgrades some of them and upgrades them again.
fn add_restarts(plan: &mut Plan, rng: &mut Rng) {
    let mut nodes = shuffled(plan.total_nodes(), rng);
    let (mut at_ms, mut is_upgrade) = (15_000, true);
    let end_ms = (plan.secs * 1_000).saturating_sub(5_000);
    while at_ms < end_ms {
        for &node in &nodes {
            let down_ms = rng.between(1_000, 3_000);
            let fault = if is_upgrade {
                Fault::Upgrade { node, down_ms }
            } else {
                Fault::Downgrade { node, down_ms }
            };
            plan.faults
                .extend((at_ms < end_ms).then_some(PlannedFault { at_ms, fault }));
            at_ms += down_ms + rng.between(500, 6_000);
        }
        at_ms += rng.between(5_000, 90_000);
        is_upgrade = !is_upgrade;
        if !is_upgrade {
            nodes = shuffled(plan.total_nodes(), rng);
            nodes.truncate(1 + rng.index(nodes.len()));
        }
    }
}

fn add_operations(plan: &mut Plan, rng: &mut Rng) {
    let (nodes, end_ms) = (plan.nodes, plan.secs * 1_000);
    let mut add = |at_ms: u64, node: usize, op: Op| {
        plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        })
    };
    let mut at_ms = 17_000;
    while at_ms + 2_000 < end_ms {
        let version = Some(if rng.permille(500) {
            NEXT_RELEASE.max
        } else {
            NEXT_RELEASE.min
        });
        let (id, version_or_deletion) =
            (rng.below(3) as u32, version.filter(|_| rng.permille(650)));
        let op = match rng.below(10) {
            0..=3 => {
                let kind = UnknownKind::Operator;
                if rng.permille(200) {
                    add(
                        at_ms,
                        rng.index(nodes),
                        Op::WriteUnknown { kind, id, version },
                    );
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
                let (kind, id) = (UnknownKind::Any, at_ms as u32);
                add(
                    at_ms + rng.below(60_000),
                    rng.index(nodes),
                    Op::WriteUnknown {
                        kind,
                        id,
                        version: None,
                    },
                );
                Op::WriteUnknown { kind, id, version }
            }
            // Tags above 250 are encoded in more than one byte.
            _ => Op::SendUnknown {
                target: rng.index(nodes),
                tag: rng.between(200, 300) as u32,
            },
        };
        add(at_ms, rng.index(nodes), op);
        at_ms += rng.between(200, 6_000);
    }
}
