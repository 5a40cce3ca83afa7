//! Adds volumes, rebalancing and the loss of the quorum to a plan. Each part uses its own random
//! stream, so the rest of the plan does not change.

use super::operations::{create, random_service_params, remove, update};
use super::{Profile, choose, random_time_ms, shuffled, stream};
use crate::rng::Rng;
use crate::sim::plan::VolumeKind;
use crate::sim::plan::{Change, Fault, Op, Plan, PlannedFault, ServiceParams};

/// The service with volumes.
const SERVICE: &str = "db";

/// Adds a service with bound volumes, and its operations, to a third of the plans.
pub fn add_volumes(plan: &mut Plan) {
    let mut rng = stream(plan, "volumes");
    if !rng.permille(350) {
        return;
    }

    let slots = if rng.permille(300) { 3 } else { 1 };

    // Only a single replica keeps an anonymous volume.
    use VolumeKind::{Anonymous, Directory, Image, Named};
    let kinds: &[VolumeKind] = match slots {
        1 => &[Named, Directory, Anonymous, Image],
        _ => &[Named, Directory],
    };
    let volume_kind = kinds[stream(plan, "volume kind").index(kinds.len())];

    let spec = ServiceParams {
        volume_kind,
        replicas: Some(slots),
        second_port: 0,
        host_port: 0,
        volume: Some(volume_name(slots, "{{.Task.Slot}}")),
        ..random_service_params(&mut rng, 8_200)
    };
    add_volume_operations(plan, &mut rng, &spec, slots);
}

/// Returns the name of a slot's volume in a service with this many `slots`.
fn volume_name(slots: u64, slot: &str) -> String {
    if slots == 1 {
        "data".to_owned()
    } else {
        format!("data-{slot}")
    }
}

/// Creates the service, and then changes it and moves its volumes until the faults end.
fn add_volume_operations(plan: &mut Plan, rng: &mut Rng, spec: &ServiceParams, slots: u64) {
    let nodes = plan.nodes;
    let releases_volumes = rng.permille(250);

    // A late start makes it likely that the first binding meets a fault.
    let mut at_ms = if rng.permille(500) {
        7_000
    } else {
        rng.between(15_000, 45_000)
    };
    plan.add_op(at_ms, rng.index(nodes), create(SERVICE, spec.clone()));

    for version in 2.. {
        at_ms += rng.between(2_000, 25_000);
        if at_ms + 2_000 >= plan.secs * 1_000 {
            break;
        }

        let volume = volume_name(slots, &rng.between(1, slots).to_string());
        let volume = spec.volume_kind.volume_name(SERVICE, &volume);
        let op = match rng.below(12) {
            0..=2 => {
                let suffix = choose(rng, &["", "", "-stubborn", "-stubborn", "-bad"]);
                update(SERVICE, Change::Image(format!("app:{version}{suffix}")))
            }
            3 | 4 => {
                let scale_down = update(SERVICE, Change::Replicas(slots - 1));
                plan.add_op(at_ms, rng.index(nodes), scale_down);
                at_ms += rng.between(10, 3_000);
                update(SERVICE, Change::Replicas(slots))
            }
            5 => {
                plan.add_op(at_ms, rng.index(nodes), remove(SERVICE));
                at_ms += rng.between(10, 3_000);
                create(SERVICE, spec.clone())
            }
            6 if releases_volumes => Op::ReleaseVolume { volume },
            _ => Op::MoveVolume {
                volume,
                target: rng.index(nodes),
                copy_ms: rng.between(0, 20_000),
            },
        };
        plan.add_op(at_ms, rng.index(nodes), op);
    }
}

/// Shortens the delay of automatic rebalancing, and adds requests, in half of the plans.
pub fn add_rebalancing(plan: &mut Plan) {
    let mut rng = stream(plan, "rebalancing");
    if !rng.permille(500) {
        return;
    }

    plan.conditions.rebalance_delay_s = Some(rng.between(10, 30));
    let to = choose(&mut rng, &["off", "spread", "even", "even"]).to_owned();
    let mut ops = vec![(8_000, Op::RebalancePolicy { to })];
    for _ in 0..rng.below(6) {
        let at_ms = random_time_ms(plan, &mut rng);
        let service = format!("s{}", rng.below(2));
        ops.push((at_ms, Op::Rebalance { service }));
    }

    let node = rng.index(plan.nodes);
    for (at_ms, op) in ops {
        plan.add_op(at_ms, node, op);
    }
}

/// Aims faults at the operations of [`add_volumes`]. They rarely meet the random faults.
pub fn add_volume_faults(plan: &mut Plan, profile: Profile) {
    if profile == Profile::Calm {
        return;
    }

    let mut rng = stream(plan, "volume faults");
    let is_create = |op: &Op| matches!(op, Op::Create { spec, .. } if spec.volume.is_some());
    let Some(creation) = plan.ops.iter_mut().find(|planned| is_create(&planned.op)) else {
        return;
    };

    if rng.permille(400) {
        // Both the first leader, which is the founder, and its successor bind the volume.
        creation.node = 0;
        creation.retry_after_ms = Some(5_000);
        let fault = Fault::IsolateLeader {
            duration_ms: rng.between(8_000, 15_000),
            bidirectional: true,
        };
        plan.faults.push(PlannedFault {
            at_ms: creation.at_ms - 1,
            fault,
        });
    }

    for planned in &plan.ops {
        let is_long_move =
            matches!(planned.op, Op::MoveVolume { copy_ms, .. } if copy_ms >= 12_000);
        if !is_long_move {
            continue;
        }

        if rng.permille(300) {
            // The leader ends the hold while the coordinator is still copying.
            let fault = Fault::Partition {
                from: vec![planned.node],
                to: (0..plan.nodes).collect(),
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
    if profile == Profile::Calm {
        return;
    }

    let mut rng = stream(plan, "quorum loss");
    if !rng.permille(200) {
        return;
    }

    // These services are stateless, so they can get provisional replicas.
    for n in 0..2 {
        let op = create(&format!("edge{n}"), ServiceParams::plain(2, 8_300 + n));
        plan.add_op(7_500, 0, op);
    }

    let mut times = vec![random_time_ms(plan, &mut rng)];
    if profile == Profile::One {
        plan.faults.clear();
        times = (25_000..plan.secs * 1_000).step_by(90_000).collect();
    }

    for at_ms in times {
        let mut survivors = shuffled(plan.nodes, &mut rng);
        survivors.truncate(plan.nodes.div_ceil(3));
        let fault = Fault::PowerOffOthers {
            survivors,
            down_ms: rng.between(8_000, 40_000),
        };
        plan.faults.push(PlannedFault { at_ms, fault });
    }
}
