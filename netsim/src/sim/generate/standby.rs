//! Adds a service with a standby to a plan, and faults that are aimed at its copies. Uses its own
//! random streams, so the rest of the plan does not change.

use super::operations::{create, remove, update};
use super::{Profile, allows_more_faults, choose, stream};
use crate::rng::Rng;
use crate::sim::plan::{
    Change, CopyFault, Fault, Op, Plan, PlannedFault, ServiceParams, StandbyConditions,
};
use peer_model::spec::STANDBY_LABEL;

const SERVICE: &str = "till";
const VOLUME: &str = "orders";
/// A volume that an update adds to the service, and so to its set.
const SECOND_VOLUME: &str = "orders-log";

/// Adds the service and its operations to a fifth of the plans.
pub fn add_standby(plan: &mut Plan, profile: Profile) {
    // The seed decides, so that the lowest seeds, which detect the injected bugs, are not affected.
    if !matches!(plan.seed % 20, 9 | 14 | 17 | 18) {
        return;
    }

    let mut rng = stream(plan, "standby");
    let mut conditions = StandbyConditions {
        volumes: vec![VOLUME.to_owned(), SECOND_VOLUME.to_owned()],
        full_copy_ms: choose(&mut rng, &[0, 2_000, 8_000]),
        conversion_failure_permille: choose(&mut rng, &[0, 0, 300]),
        nodes_without_btrfs: Vec::new(),
    };
    if rng.permille(200) {
        conditions.nodes_without_btrfs.push(rng.index(plan.nodes));
    }
    plan.conditions.standby = Some(conditions);

    let spec = random_service(&mut rng);
    plan.add_op(8_000, rng.index(plan.nodes), create(SERVICE, spec.clone()));
    add_operations(plan, &mut rng, &spec);

    if allows_more_faults(plan, profile) {
        add_faults(plan, &mut stream(plan, "standby faults"));
    }
}

fn random_service(rng: &mut Rng) -> ServiceParams {
    let mut spec = ServiceParams {
        image: choose(rng, &["till:1", "till:1-stubborn"]).to_owned(),
        on_failure: choose(rng, &["pause", "rollback"]).to_owned(),
        volume: Some(VOLUME.to_owned()),
        ..ServiceParams::plain(1, 8_900)
    };

    if let Some(mode) = choose(rng, &[None, Some("manual"), Some("auto"), Some("auto")]) {
        spec.labels
            .insert(STANDBY_LABEL.to_owned(), mode.to_owned());
    }
    spec
}

/// Changes the service and moves its volumes until the faults end.
fn add_operations(plan: &mut Plan, rng: &mut Rng, spec: &ServiceParams) {
    let mut at_ms = 15_000;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let op = match rng.below(16) {
            0..=2 => set_mode("auto"),
            3 | 4 => set_mode("manual"),
            5 => update(SERVICE, Change::RemoveLabel(STANDBY_LABEL.to_owned())),
            6 => update(SERVICE, Change::AddVolume(SECOND_VOLUME.to_owned())),
            7 | 8 => {
                let suffix = choose(rng, &["", "", "-stubborn", "-bad"]);
                update(SERVICE, Change::Image(format!("till:{at_ms}{suffix}")))
            }
            9 => {
                plan.add_op(at_ms, rng.index(plan.nodes), remove(SERVICE));
                at_ms += rng.between(10, 3_000);
                create(SERVICE, spec.clone())
            }
            10..=12 => fail_over(),
            _ => Op::MoveVolume {
                volume: VOLUME.to_owned(),
                target: rng.index(plan.nodes),
                copy_ms: choose(rng, &[500, 500, 12_000]),
            },
        };

        plan.add_op(at_ms, rng.index(plan.nodes), op);
        at_ms += rng.between(2_000, 35_000);
    }
}

/// Aims faults at the primary and the standby. An operator reacts to some of them.
fn add_faults(plan: &mut Plan, rng: &mut Rng) {
    const EFFECTS: [CopyFault; 8] = [
        CopyFault::PowerOffPrimary,
        CopyFault::PowerOffPrimary,
        CopyFault::IsolatePrimary,
        CopyFault::IsolatePrimary,
        CopyFault::KillPrimaryAgent,
        CopyFault::SeparateCopies,
        CopyFault::PowerOffStandby,
        CopyFault::FillStandby,
    ];

    let mut at_ms = rng.between(15_000, 50_000);
    while at_ms + 5_000 < plan.secs * 1_000 {
        let effect = choose(rng, &EFFECTS);
        let duration_ms = match effect {
            // The standby falls far behind, and the next fault may hit the primary meanwhile.
            CopyFault::SeparateCopies => rng.between(20_000, 130_000),
            _ => rng.between(5_000, 45_000),
        };
        let fault = Fault::VolumeCopy {
            volume: VOLUME.to_owned(),
            effect,
            duration_ms,
        };
        plan.faults.push(PlannedFault { at_ms, fault });

        if rng.permille(500) {
            let reacts_at_ms = at_ms + rng.between(3_000, 15_000);
            plan.add_op(reacts_at_ms, rng.index(plan.nodes), fail_over());
        }
        at_ms += rng.between(15_000, 100_000);
    }
}

fn set_mode(mode: &str) -> Op {
    let change = Change::Label {
        key: STANDBY_LABEL.to_owned(),
        value: mode.to_owned(),
    };
    update(SERVICE, change)
}

fn fail_over() -> Op {
    Op::FailOverVolume {
        volume: VOLUME.to_owned(),
    }
}
