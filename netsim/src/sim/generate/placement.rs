//! Adds volumes, rebalancing and the loss of the quorum to a plan. Each part uses its own random
//! stream, so the rest of the plan does not change.

use super::{Profile, random_service_params, random_time_ms, shuffled};
use crate::rng::Rng;
use crate::sim::plan::{Change, Fault, Op, Plan, PlannedFault, PlannedOp, ServiceParams};

/// Adds a service with bound volumes, and its operations, to a third of the plans.
pub fn add_volumes(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("volumes of {}", plan.profile));
    if !rng.permille(350) {
        return;
    }
    let (slots, nodes) = (if rng.permille(300) { 3 } else { 1 }, plan.nodes);
    let name = |slot: &str| {
        if slots == 1 {
            "data".to_owned()
        } else {
            format!("data-{slot}")
        }
    };
    let spec = ServiceParams {
        replicas: Some(slots),
        second_port: 0,
        host_port: 0,
        volume: Some(name("{{.Task.Slot}}")),
        ..random_service_params(&mut rng, 8_200)
    };
    let releases = rng.permille(250);
    let mut add = |at_ms: u64, node: usize, op: Op| {
        plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        })
    };
    // A late start makes it likely that the first binding meets a fault.
    let mut at_ms = if rng.permille(500) {
        7_000
    } else {
        rng.between(15_000, 45_000)
    };
    add(
        at_ms,
        rng.index(nodes),
        Op::Create {
            service: "db".to_owned(),
            spec: spec.clone(),
        },
    );
    for version in 2.. {
        at_ms += rng.between(2_000, 25_000);
        if at_ms + 2_000 >= plan.secs * 1_000 {
            break;
        }
        let (service, volume) = ("db".to_owned(), name(&rng.between(1, slots).to_string()));
        let op = match rng.below(12) {
            0..=2 => {
                let kind = rng
                    .pick(&["", "", "-stubborn", "-stubborn", "-bad"])
                    .unwrap_or(&"");
                Op::Update {
                    service,
                    change: Change::Image(format!("app:{version}{kind}")),
                }
            }
            3 | 4 => {
                add(
                    at_ms,
                    rng.index(nodes),
                    Op::Update {
                        service: service.clone(),
                        change: Change::Replicas(slots - 1),
                    },
                );
                at_ms += rng.between(10, 3_000);
                Op::Update {
                    service,
                    change: Change::Replicas(slots),
                }
            }
            5 => {
                add(
                    at_ms,
                    rng.index(nodes),
                    Op::RemoveService {
                        service: service.clone(),
                    },
                );
                at_ms += rng.between(10, 3_000);
                Op::Create {
                    service,
                    spec: spec.clone(),
                }
            }
            6 if releases => Op::ReleaseVolume { volume },
            _ => Op::MoveVolume {
                volume,
                target: rng.index(nodes),
                copy_ms: rng.between(0, 20_000),
            },
        };
        add(at_ms, rng.index(nodes), op);
    }
}

/// Shortens the delay of automatic rebalancing, and adds requests, in half of the plans.
pub fn add_rebalancing(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("rebalancing of {}", plan.profile));
    if !rng.permille(500) {
        return;
    }
    plan.conditions.rebalance_delay_s = Some(rng.between(10, 30));
    let policy = rng
        .pick(&["off", "spread", "even", "even"])
        .unwrap_or(&"spread");
    let mut ops = vec![(
        8_000,
        Op::RebalancePolicy {
            to: (*policy).to_owned(),
        },
    )];
    for _ in 0..rng.below(6) {
        ops.push((
            random_time_ms(plan, &mut rng),
            Op::Rebalance {
                service: format!("s{}", rng.below(2)),
            },
        ));
    }
    let node = rng.index(plan.nodes);
    plan.ops
        .extend(ops.into_iter().map(|(at_ms, op)| PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        }));
}

/// Aims faults at the operations of [`add_volumes`]. They rarely meet the random faults.
pub fn add_volume_faults(plan: &mut Plan, profile: Profile) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("volume faults of {}", plan.profile));
    let is_create = |op: &Op| matches!(op, Op::Create { spec, .. } if spec.volume.is_some());
    let Some(create) = plan.ops.iter_mut().find(|planned| is_create(&planned.op)) else {
        return;
    };
    if profile == Profile::Calm {
        return;
    }
    if rng.permille(400) {
        // Both the first leader, which is the founder, and its successor bind the volume.
        (create.node, create.retry_after_ms) = (0, Some(5_000));
        let fault = Fault::IsolateLeader {
            duration_ms: rng.between(8_000, 15_000),
            bidirectional: true,
        };
        plan.faults.push(PlannedFault {
            at_ms: create.at_ms - 1,
            fault,
        });
    }
    for planned in &plan.ops {
        if matches!(
            planned.op,
            Op::MoveVolume {
                copy_ms: 12_000..,
                ..
            }
        ) && rng.permille(300)
        {
            // The leader ends the hold while the coordinator is still copying.
            let (from, to) = (vec![planned.node], (0..plan.nodes).collect());
            let fault = Fault::Partition {
                from,
                to,
                bidirectional: true,
                duration_ms: 8_000,
            };
            plan.faults.push(PlannedFault {
                at_ms: planned.at_ms + 3_000,
                fault,
            });
        }
    }
}

/// Powers off about two thirds of the machines in some plans. In the profile `one`, this replaces
/// the other faults, so that the survivors' reaction can be checked (R2).
pub fn add_quorum_loss(plan: &mut Plan, profile: Profile) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("quorum loss of {}", plan.profile));
    if profile == Profile::Calm || !rng.permille(200) {
        return;
    }
    for n in 0..2 {
        let op = Op::Create {
            service: format!("edge{n}"),
            spec: ServiceParams::plain(2, 8_300 + n),
        };
        plan.ops.push(PlannedOp {
            at_ms: 7_500,
            node: 0,
            retry_after_ms: None,
            op,
        });
    }
    let mut times = vec![random_time_ms(plan, &mut rng)];
    if profile == Profile::One {
        plan.faults.clear();
        times = (25_000..plan.secs * 1_000).step_by(90_000).collect();
    }
    for at_ms in times {
        let survivors = shuffled(plan.nodes, &mut rng)
            .into_iter()
            .take(plan.nodes.div_ceil(3))
            .collect();
        let fault = Fault::PowerOffOthers {
            survivors,
            down_ms: rng.between(8_000, 40_000),
        };
        plan.faults.push(PlannedFault { at_ms, fault });
    }
}
