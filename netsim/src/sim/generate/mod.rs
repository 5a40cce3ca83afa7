//! Plan generator. It derives the operator requests and the faults of a run from a seed and a
//! profile.
//!
//! The strings passed to `Rng::for_purpose`, including the profile names, seed the random streams.
//! Changing one changes the plan of every seed. So does changing the order of the draws from a
//! stream, which includes the order of the fields in a struct expression.

mod canary;
mod faults;
mod jobs;
mod networks;
mod operations;
mod placement;
mod releases;
mod routes;
mod stacks;
mod standby;
mod trust;

use super::plan::{Conditions, Fault, Plan};
use crate::rng::Rng;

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
        Self::ALL.into_iter().find(|profile| profile.name() == text)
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
    let mut plan = Plan {
        seed,
        profile: profile.name().to_owned(),
        description: String::new(),
        invariant: String::new(),
        probe: String::new(),
        injected_bug: String::new(),
        without_exemption: None,
        nodes: size.nodes,
        secs: size.secs,
        conditions: random_conditions(profile, &mut rng),
        ops: Vec::new(),
        faults: Vec::new(),
    };

    // The order matters: most steps change, or aim at, what the earlier ones have added.
    operations::add_operations(&mut plan, &mut rng);
    operations::omit_some_update_configs(&mut plan);
    operations::add_at_most_once_service(&mut plan);
    networks::add_networks(&mut plan);
    operations::add_racing_operators(&mut plan);
    placement::add_volumes(&mut plan);
    placement::add_rebalancing(&mut plan);

    faults::add_random_faults(&mut plan, profile);
    faults::add_rare_faults(&mut plan, profile);
    placement::add_volume_faults(&mut plan, profile);

    // These add both operations and faults.
    placement::add_quorum_loss(&mut plan, profile);
    releases::add_mixed_releases(&mut plan, profile);
    trust::add_trust_operations(&mut plan, profile);
    canary::add_canary_releases(&mut plan, profile);
    jobs::add_jobs(&mut plan);
    stacks::add_stack(&mut plan, profile);
    standby::add_standby(&mut plan, profile);
    faults::add_forced_recovery(&mut plan, profile);

    // These come last, because earlier steps select services by their ports.
    routes::add_routes(&mut plan);
    routes::add_certificates(&mut plan, profile);

    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}

/// Returns random baseline conditions. The profile `calm` gets a good network and good clocks.
fn random_conditions(profile: Profile, rng: &mut Rng) -> Conditions {
    let is_calm = profile == Profile::Calm;
    let mut conditions = Conditions {
        min_latency_us: rng.between(50, 500),
        jitter_us: if is_calm {
            rng.between(50, 500)
        } else {
            choose(rng, &[100, 400, 2_000, 10_000])
        },
        loss_permille: if is_calm {
            0
        } else {
            choose(rng, &[0, 0, 5, 20, 50])
        },
        duplicate_permille: if is_calm {
            0
        } else {
            choose(rng, &[0, 10, 100])
        },
        disk_latency_us: choose(rng, &[300, 2_000, 15_000]),
        engine_latency_us: choose(rng, &[10_000, 50_000, 300_000]),
        drift_ppm: if is_calm {
            100
        } else {
            choose(rng, &[100, 1_000, 20_000])
        },
        wall_offset_ms: if is_calm {
            50
        } else {
            choose(rng, &[50, 5_000, 600_000])
        },
        wall_start_s: None,
        client_interval_ms: 100,
        keep_nodes_down: rng.permille(500),
        tombstone_retention_s: choose(rng, &[None, Some(15), Some(40)]),
        rebalance_delay_s: None,
        nodes_without_router: Vec::new(),
        router_stall_permille: 0,
        workers: Vec::new(),
        standby: None,
    };

    // A disk snapshot that is older than the retention period could bring deleted records back.
    if profile == Profile::Rewind {
        conditions.tombstone_retention_s = None;
    }

    conditions
}

/// Returns the random stream for one part of a plan.
fn stream(plan: &Plan, purpose: &str) -> Rng {
    Rng::for_purpose(plan.seed, &format!("{purpose} of {}", plan.profile))
}

/// Returns whether a part of a plan may add faults of its own.
fn allows_more_faults(plan: &Plan, profile: Profile) -> bool {
    match profile {
        Profile::Calm => false,
        // R2 is checked only if a power failure is the only recent fault.
        Profile::One => !plan
            .faults
            .iter()
            .any(|planned| matches!(planned.fault, Fault::PowerOffOthers { .. })),
        Profile::Swarm | Profile::Storm | Profile::Rewind => true,
    }
}

/// Returns a random item of a slice that is not empty.
fn choose<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.index(items.len())]
}

/// Returns a random time within the fault phase, in milliseconds.
fn random_time_ms(plan: &Plan, rng: &mut Rng) -> u64 {
    let latest_ms = (plan.secs * 1_000).saturating_sub(5_000).max(15_000);
    rng.between(15_000, latest_ms)
}

/// Returns the numbers in `0..count` in a random order.
fn shuffled(count: usize, rng: &mut Rng) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    for n in (1..count).rev() {
        order.swap(n, rng.index(n + 1));
    }

    order
}
