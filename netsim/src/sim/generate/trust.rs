//! Adds join tokens, workers, sealed values and key rotations to a plan. Each part uses its own
//! random stream, so the rest of the plan does not change.

use super::{Profile, allows_more_faults, choose, random_time_ms, shuffled, stream};
use crate::rng::Rng;
use crate::sim::plan::{Change, Fault, Op, Plan, PlannedFault};

/// Adds tokens to a quarter of the plans, and workers to another random quarter. Those plans, and a
/// fifth of the others, also get sealed values and rotations.
pub fn add_trust_operations(plan: &mut Plan, profile: Profile) {
    let first_new = plan.ops.len();

    let mut rng = stream(plan, "tokens");
    if rng.permille(250) {
        add_tokens(plan, &mut rng);
    }

    let mut rng = stream(plan, "workers");
    if rng.permille(250) && plan.nodes > 1 {
        add_workers(plan, &mut rng);
    }

    let mut rng = stream(plan, "sealing");
    if rng.permille(200) || plan.ops.len() > first_new {
        add_sealed_values(plan, &mut rng);
        add_rotations(plan, profile, &mut rng);
        add_removal(plan, &mut rng);
    }

    if profile == Profile::Rewind && !plan.conditions.workers.is_empty() {
        keep_rollbacks_of_workers(plan);
    }
    if allows_more_faults(plan, profile) {
        let mut rng = stream(plan, "trust faults");
        add_leader_faults(plan, first_new, &mut rng);
    }
}

/// Adds an operation on a random node.
fn add(plan: &mut Plan, rng: &mut Rng, at_ms: u64, op: Op) {
    plan.add_op(at_ms, rng.index(plan.nodes), op);
}

/// Obtains tokens, sometimes invalidates them, and uses each several times. At most two of those
/// uses start an agent.
fn add_tokens(plan: &mut Plan, rng: &mut Rng) {
    let mut machines_left = rng.between(1, 2);
    for n in 0..rng.between(2, 4) {
        let token = format!("t{n}");
        let created_ms = obtain_token(plan, rng, &token);

        if rng.permille(500) {
            let op = if rng.permille(500) {
                Op::RotateTokens
            } else {
                Op::RevokeToken {
                    token: token.clone(),
                }
            };
            let at_ms = created_ms + rng.between(100, 12_000);
            add(plan, rng, at_ms, op);
        }

        let mut at_ms = created_ms + rng.between(50, 5_000);
        for _ in 0..rng.between(2, 4) {
            let token = token.clone();
            let has_machine = if machines_left > 0 {
                rng.permille(300)
            } else {
                false
            };
            let op = if has_machine {
                machines_left -= 1;
                Op::Join { token: Some(token) }
            } else {
                Op::AbandonedJoin { token }
            };
            add(plan, rng, at_ms, op);

            let is_next_simultaneous = rng.permille(300);
            if !is_next_simultaneous {
                at_ms += rng.between(1, 8_000);
            }
        }
    }
}

/// Reads a standing token, or issues one with a limit of one use, two uses or none. Returns the
/// time of that operation.
fn obtain_token(plan: &mut Plan, rng: &mut Rng, name: &str) -> u64 {
    let token = name.to_owned();
    let worker = rng.permille(400);
    let at_ms = random_time_ms(plan, rng);
    let lifetime_s = choose(rng, &[8, 3_600, 3_600]);

    let op = match rng.below(4) {
        0 => Op::ReadToken { token, worker },
        uses => Op::CreateToken {
            token,
            worker,
            lifetime_s,
            max_uses: (uses < 3).then_some(uses as u32),
        },
    };
    add(plan, rng, at_ms, op);

    at_ms
}

/// Makes some of the initial nodes workers, and changes roles later.
fn add_workers(plan: &mut Plan, rng: &mut Rng) {
    // Node 0 is the founder, so it is a full node.
    let count = 1 + rng.index(plan.nodes - 1);
    plan.conditions.workers = shuffled(plan.nodes - 1, rng)
        .into_iter()
        .take(count)
        .map(|n| n + 1)
        .collect();

    let mut times = Vec::new();
    for _ in 0..rng.below(5) {
        times.push(random_time_ms(plan, rng));
    }
    times.sort_unstable();

    let mut workers = plan.conditions.workers.clone();
    for at_ms in times {
        let target = rng.index(plan.nodes);
        if workers.contains(&target) {
            workers.retain(|worker| *worker != target);
            add(plan, rng, at_ms, Op::Promote { target });
        } else {
            workers.push(target);
            add(plan, rng, at_ms, Op::Demote { target });
        }
    }

    for _ in 0..4 {
        let at_ms = random_time_ms(plan, rng);
        let target = rng.index(plan.nodes);
        add(plan, rng, at_ms, Op::RequestAllKeys { target });
    }
}

/// Removes the disk rollbacks of nodes that are ever full nodes. With few full nodes, they could
/// restore every voter's disk, which loses acknowledged writes.
fn keep_rollbacks_of_workers(plan: &mut Plan) {
    let Plan {
        ops,
        faults,
        conditions,
        ..
    } = plan;
    let is_always_worker = |node: usize| {
        conditions.workers.contains(&node)
            && ops
                .iter()
                .all(|planned| planned.op != Op::Promote { target: node })
    };

    faults.retain(|planned| match planned.fault {
        Fault::DiskRollback { node, .. } => is_always_worker(node),
        _ => true,
    });
}

/// Gives the services environment values and secrets, and changes them.
fn add_sealed_values(plan: &mut Plan, rng: &mut Rng) {
    let mut at_ms = 9_000;
    for version in 1.. {
        let service = format!("s{}", rng.below(2));
        let change = if rng.permille(500) {
            Change::Env(version.to_string())
        } else {
            let secret = format!("secret{version}");
            add(
                plan,
                rng,
                at_ms,
                Op::CreateSecret {
                    secret: secret.clone(),
                },
            );
            at_ms += rng.between(10, 2_000);
            Change::Secret(secret)
        };
        add(plan, rng, at_ms, Op::Update { service, change });

        at_ms += rng.between(2_000, 15_000 * version);
        if at_ms + 5_000 >= plan.secs * 1_000 {
            break;
        }
    }
}

/// Adds up to four rotations of the node keys or the cluster key.
fn add_rotations(plan: &mut Plan, profile: Profile, rng: &mut Rng) {
    for _ in 0..rng.below(5) {
        // A disk from before a rotation has a signing key that the other nodes refuse.
        let op = if rng.permille(500) && profile != Profile::Rewind {
            Op::RotateNodeKeys
        } else {
            Op::RotateClusterKey
        };
        let at_ms = random_time_ms(plan, rng);
        add(plan, rng, at_ms, op);
    }
}

/// Sometimes removes a node if the plan has no removal yet. A removal replaces the cluster key.
fn add_removal(plan: &mut Plan, rng: &mut Rng) {
    let has_removal = plan
        .ops
        .iter()
        .any(|planned| matches!(planned.op, Op::RemoveNode { .. }));
    if has_removal || plan.nodes <= 3 {
        return;
    }

    if rng.permille(400) {
        let at_ms = random_time_ms(plan, rng);
        let target = rng.index(plan.nodes);
        add(plan, rng, at_ms, Op::RemoveNode { target });
    }
}

/// Interrupts the leader during some of the operations from index `first` on. Each takes only a few
/// round trips, so it rarely meets a random fault.
fn add_leader_faults(plan: &mut Plan, first: usize, rng: &mut Rng) {
    for planned in &plan.ops[first..] {
        if planned.at_ms < 15_000 || matches!(planned.op, Op::Update { .. }) {
            continue;
        }
        if !rng.permille(120) {
            continue;
        }

        let fault = if rng.permille(500) {
            Fault::IsolateLeader {
                duration_ms: rng.between(4_000, 15_000),
                bidirectional: true,
            }
        } else {
            Fault::CrashLeader {
                down_ms: rng.between(500, 10_000),
            }
        };
        plan.faults.push(PlannedFault {
            at_ms: planned.at_ms + rng.below(20) - 2,
            fault,
        });
    }
}
