//! Plan generator. It derives the operator requests and the faults of a run from a seed and a
//! profile.
//!
//! The strings passed to `Rng::for_purpose`, including the profile names, seed the random streams.
//! Changing one changes the plan of every seed.

mod canary;
mod faults;
mod networks;
mod operations;
mod placement;
mod releases;
mod trust;

use super::plan::*;
use crate::rng::Rng;
use faults::{DISK_ROLLBACK_KIND, FAULT_KINDS, RARE_FAULTS, random_fault};
use operations::{
    add_at_most_once_service, add_operations, add_racing_operators, omit_some_update_configs,
    random_service_params,
};

/// Selects which kinds of faults a generated plan contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// No faults.
    Calm,
    /// One kind of fault, repeated.
    One,
    /// A random subset of the fault kinds ("swarm testing", unrelated to Docker Swarm).
    Swarm,
    /// All fault kinds except disk rollback.
    Storm,
    /// Disks restored from old snapshots, plus a few other fault kinds.
    Rewind,
}

impl Profile {
    /// Every profile.
    pub const ALL: [Profile; 5] = [
        Profile::Calm,
        Profile::One,
        Profile::Swarm,
        Profile::Storm,
        Profile::Rewind,
    ];

    /// Returns the name used on the command line and in plan files.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Calm => "calm",
            Profile::One => "one",
            Profile::Swarm => "swarm",
            Profile::Storm => "storm",
            Profile::Rewind => "rewind",
        }
    }

    /// Returns the profile with this name.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|p| p.name() == text)
    }
}

/// The size of a generated run.
#[derive(Debug, Clone, Copy)]
pub struct RunSize {
    /// Number of nodes at the start.
    pub nodes: usize,
    /// Length of the fault phase in simulated seconds.
    pub secs: u64,
}

impl Default for RunSize {
    fn default() -> Self {
        Self {
            nodes: 5,
            secs: 300,
        }
    }
}

/// Generates the plan for a seed. The same arguments always produce the same plan.
pub fn generate_plan(seed: u64, profile: Profile, size: RunSize) -> Plan {
    let mut rng = Rng::for_purpose(seed, "plan");
    let fault_free = profile == Profile::Calm;
    let conditions = Conditions {
        min_latency_us: rng.between(50, 500),
        jitter_us: if fault_free {
            rng.between(50, 500)
        } else {
            *rng.pick(&[100, 400, 2_000, 10_000]).unwrap_or(&400)
        },
        loss_permille: if fault_free {
            0
        } else {
            *rng.pick(&[0, 0, 5, 20, 50]).unwrap_or(&0)
        },
        duplicate_permille: if fault_free {
            0
        } else {
            *rng.pick(&[0, 10, 100]).unwrap_or(&0)
        },
        disk_latency_us: *rng.pick(&[300, 2_000, 15_000]).unwrap_or(&300),
        engine_latency_us: *rng.pick(&[10_000, 50_000, 300_000]).unwrap_or(&10_000),
        drift_ppm: if fault_free {
            100
        } else {
            *rng.pick(&[100, 1_000, 20_000]).unwrap_or(&100)
        },
        wall_offset_ms: if fault_free {
            50
        } else {
            *rng.pick(&[50, 5_000, 600_000]).unwrap_or(&50)
        },
        client_interval_ms: 100,
        keep_nodes_down: rng.permille(500),
        // A disk snapshot that is older than the retention period could bring deleted records back.
        tombstone_retention_s: rng
            .pick(&[None, Some(15), Some(40)])
            .copied()
            .flatten()
            .filter(|_| profile != Profile::Rewind),
        rebalance_delay_s: None,
        nodes_without_router: Vec::new(),
        router_stall_permille: 0,
        workers: Vec::new(),
    };
    let mut plan = Plan {
        seed,
        profile: profile.name().to_owned(),
        description: String::new(),
        invariant: String::new(),
        without_exemption: None,
        nodes: size.nodes,
        secs: size.secs,
        conditions,
        ops: Vec::new(),
        faults: Vec::new(),
    };
    add_operations(&mut plan, &mut rng);
    omit_some_update_configs(&mut plan);
    add_at_most_once_service(&mut plan);
    networks::add_networks(&mut plan);
    add_racing_operators(&mut plan);
    placement::add_volumes(&mut plan);
    placement::add_rebalancing(&mut plan);
    let mut rng = Rng::for_purpose(seed, "faults");
    let enabled: Vec<bool> = match profile {
        Profile::Calm => vec![false; FAULT_KINDS],
        Profile::One => {
            let chosen = (DISK_ROLLBACK_KIND + 1 + rng.index(FAULT_KINDS - 1)) % FAULT_KINDS;
            (0..FAULT_KINDS).map(|k| k == chosen).collect()
        }
        Profile::Swarm => (0..FAULT_KINDS).map(|_| rng.permille(350)).collect(),
        Profile::Storm => vec![true; FAULT_KINDS],
        Profile::Rewind => (0..FAULT_KINDS).map(|_| rng.permille(150)).collect(),
    };
    let restores_disks = profile == Profile::Rewind;
    let kinds: Vec<usize> = (0..FAULT_KINDS)
        .filter(|k| {
            if *k == DISK_ROLLBACK_KIND {
                restores_disks
            } else {
                enabled[*k]
            }
        })
        .collect();
    let interval_ms = rng.between(4_000, 25_000);
    let mut at_ms = 15_000;
    while at_ms + 5_000 < size.secs * 1_000 && !kinds.is_empty() {
        if let Some(kind) = rng.pick(&kinds).copied() {
            let fault = random_fault(kind, size.nodes, &mut rng);
            plan.faults.push(PlannedFault { at_ms, fault });
        }
        at_ms += rng.between(interval_ms / 4, interval_ms * 2);
    }
    for rare in RARE_FAULTS {
        rare.add_to(&mut plan, profile);
    }
    placement::add_volume_faults(&mut plan, profile);
    placement::add_quorum_loss(&mut plan, profile);
    releases::add_mixed_releases(&mut plan, profile);
    trust::add_trust_operations(&mut plan, profile);
    canary::add_canary_releases(&mut plan, profile);
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}

/// Returns a random time within the fault phase, in milliseconds.
fn random_time_ms(plan: &Plan, rng: &mut Rng) -> u64 {
    rng.between(
        15_000,
        (plan.secs * 1_000).saturating_sub(5_000).max(15_000),
    )
}

fn shuffled(nodes: usize, rng: &mut Rng) -> Vec<usize> {
    let mut order: Vec<usize> = (0..nodes).collect();
    for n in (1..nodes).rev() {
        order.swap(n, rng.index(n + 1));
    }
    order
}
