//! Adds the faults of a profile to a plan: a series of random faults, and a few rare ones.

use super::{Profile, choose, random_time_ms, shuffled, stream};
use crate::rng::Rng;
use crate::sim::plan::{Fault, Op, Plan, PlannedFault, PlannedOp, Stall};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// A kind of fault that a profile can enable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    Crash,
    PowerLoss,
    CrashLeader,
    Restart,
    Partition,
    IsolateLeader,
    PacketLoss,
    Latency,
    Pause,
    PauseLeader,
    SlowProcess,
    ClockJump,
    DiskSlow,
    DiskFull,
    DiskRollback,
    EngineDown,
    EngineRestart,
    EngineHang,
    /// Pulls or starts fail.
    EngineRefusals,
    /// The engine's responses or events are lost.
    EngineLosses,
    IsolateLeaderCrashOthers,
    KillContainer,
    /// The network stalls, or its bandwidth is limited.
    Congestion,
    RingPartition,
    Suspend,
    ReplaceMachine,
    Redeliver,
    VmPause,
}

/// All kinds. Changing their order changes the plan of every seed.
const FAULT_KINDS: [FaultKind; 28] = [
    FaultKind::Crash,
    FaultKind::PowerLoss,
    FaultKind::CrashLeader,
    FaultKind::Restart,
    FaultKind::Partition,
    FaultKind::IsolateLeader,
    FaultKind::PacketLoss,
    FaultKind::Latency,
    FaultKind::Pause,
    FaultKind::PauseLeader,
    FaultKind::SlowProcess,
    FaultKind::ClockJump,
    FaultKind::DiskSlow,
    FaultKind::DiskFull,
    FaultKind::DiskRollback,
    FaultKind::EngineDown,
    FaultKind::EngineRestart,
    FaultKind::EngineHang,
    FaultKind::EngineRefusals,
    FaultKind::EngineLosses,
    FaultKind::IsolateLeaderCrashOthers,
    FaultKind::KillContainer,
    FaultKind::Congestion,
    FaultKind::RingPartition,
    FaultKind::Suspend,
    FaultKind::ReplaceMachine,
    FaultKind::Redeliver,
    FaultKind::VmPause,
];

/// Adds faults of the profile's kinds at random intervals.
pub fn add_random_faults(plan: &mut Plan, profile: Profile) {
    let mut rng = Rng::for_purpose(plan.seed, "faults");
    let kinds = enabled_kinds(profile, &mut rng);
    if kinds.is_empty() {
        return;
    }

    let interval_ms = rng.between(4_000, 25_000);
    let mut at_ms = 15_000;
    while at_ms + 5_000 < plan.secs * 1_000 {
        let kind = choose(&mut rng, &kinds);
        let fault = random_fault(kind, plan.nodes, &mut rng);
        plan.faults.push(PlannedFault { at_ms, fault });
        at_ms += rng.between(interval_ms / 4, interval_ms * 2);
    }
}

/// Selects the kinds of faults for one plan. Only the profile `rewind` has disk rollbacks, and it
/// always has them.
fn enabled_kinds(profile: Profile, rng: &mut Rng) -> Vec<FaultKind> {
    let permille = match profile {
        Profile::Calm => return Vec::new(),
        Profile::One => {
            // Count from the kind after the disk rollback, so that it is never chosen.
            let steps = 1 + rng.index(FAULT_KINDS.len() - 1);
            let index = (FaultKind::DiskRollback as usize + steps) % FAULT_KINDS.len();
            return vec![FAULT_KINDS[index]];
        }
        Profile::Storm => {
            let all = FAULT_KINDS.into_iter();
            return all
                .filter(|kind| *kind != FaultKind::DiskRollback)
                .collect();
        }
        Profile::Swarm => 350,
        Profile::Rewind => 150,
    };

    let mut kinds = Vec::new();
    for kind in FAULT_KINDS {
        let is_drawn = rng.permille(permille);
        let is_enabled = match kind {
            FaultKind::DiskRollback => profile == Profile::Rewind,
            _ => is_drawn,
        };
        if is_enabled {
            kinds.push(kind);
        }
    }

    kinds
}

/// Returns a fault of this kind with a random node and random parameters.
fn random_fault(kind: FaultKind, nodes: usize, rng: &mut Rng) -> Fault {
    let node = rng.index(nodes);
    let brief = rng.between(50, 6_000);
    let long = rng.between(2_000, 45_000);
    let short_or_long = if rng.permille(500) { brief } else { long };

    match kind {
        FaultKind::Crash => Fault::Crash {
            node,
            down_ms: short_or_long,
            power_loss: false,
        },
        FaultKind::PowerLoss => Fault::Crash {
            node,
            down_ms: short_or_long,
            power_loss: true,
        },
        FaultKind::CrashLeader => Fault::CrashLeader {
            down_ms: short_or_long,
        },
        FaultKind::Restart => Fault::Restart {
            node,
            down_ms: rng.between(1_500, 20_000),
        },
        FaultKind::Partition => random_partition(nodes, short_or_long, rng),
        FaultKind::IsolateLeader => Fault::IsolateLeader {
            duration_ms: short_or_long,
            bidirectional: rng.permille(600),
        },
        FaultKind::PacketLoss => Fault::PacketLoss {
            permille: rng.between(50, 500) as u32,
            duration_ms: short_or_long,
        },
        FaultKind::Latency => Fault::Latency {
            extra_ms: rng.between(5, 800),
            duration_ms: short_or_long,
        },
        FaultKind::Pause => Fault::Pause {
            node,
            duration_ms: short_or_long,
        },
        FaultKind::PauseLeader => Fault::PauseLeader {
            duration_ms: rng.between(500, 8_000),
        },
        FaultKind::SlowProcess => Fault::SlowProcess {
            node,
            cost_us: rng.between(100, 20_000),
            duration_ms: short_or_long,
        },
        FaultKind::ClockJump => Fault::ClockJump {
            node,
            offset_ms: rng.between(0, 7_200_000) as i64 - 3_600_000,
        },
        FaultKind::DiskSlow => Fault::DiskSlow {
            node,
            extra_ms: rng.between(5, 2_000),
            duration_ms: short_or_long,
        },
        // Half of these are short enough that a waiting request still succeeds.
        FaultKind::DiskFull => Fault::DiskFull {
            node,
            duration_ms: if rng.permille(500) {
                rng.between(200, 1_500)
            } else {
                short_or_long
            },
        },
        FaultKind::DiskRollback => Fault::DiskRollback {
            node,
            snapshot_age_ms: rng.between(5_000, 60_000),
            down_ms: rng.between(500, 10_000),
        },
        FaultKind::EngineDown => Fault::EngineDown {
            node,
            duration_ms: short_or_long,
        },
        FaultKind::EngineRestart => Fault::EngineRestart {
            node,
            duration_ms: brief,
        },
        FaultKind::EngineHang => Fault::EngineHang {
            node,
            duration_ms: short_or_long,
        },
        FaultKind::EngineRefusals => match rng.below(2) {
            0 => Fault::PullsFail {
                node,
                duration_ms: long,
            },
            _ => Fault::StartsFail {
                node,
                duration_ms: long,
            },
        },
        FaultKind::EngineLosses => match rng.below(2) {
            0 => Fault::EngineResponsesLost {
                node,
                duration_ms: long,
            },
            _ => Fault::EngineEventsLost {
                node,
                duration_ms: long,
            },
        },
        FaultKind::IsolateLeaderCrashOthers => Fault::IsolateLeaderCrashOthers {
            duration_ms: rng.between(1_000, 8_000),
            down_ms: rng.between(20, 600),
        },
        FaultKind::KillContainer => Fault::KillContainer {
            node,
            nth: rng.index(6),
        },
        FaultKind::Congestion => match rng.below(3) {
            0 => Fault::NetworkStall {
                node,
                duration_ms: short_or_long,
            },
            1 => staggered_stalls(nodes, rng),
            _ => Fault::BandwidthLimit {
                bytes_per_s: rng.between(2_000, 200_000),
                duration_ms: short_or_long,
            },
        },
        FaultKind::RingPartition => Fault::RingPartition {
            order: shuffled(nodes, rng),
            duration_ms: short_or_long,
        },
        FaultKind::Suspend => Fault::Suspend {
            node,
            duration_ms: short_or_long,
        },
        FaultKind::ReplaceMachine => Fault::ReplaceMachine {
            node,
            down_ms: rng.between(1_000, 20_000),
        },
        FaultKind::Redeliver => Fault::Redeliver {
            permille: rng.between(10, 300) as u32,
            duration_ms: long,
        },
        FaultKind::VmPause => Fault::VmPause {
            node: rng.permille(500).then_some(node),
            pause_ms: short_or_long,
            offline_ms: choose(rng, &[0, 0, 500, 3_000]),
        },
    }
}

/// Stalls the network of a random half of the nodes at staggered times, and releases them in a
/// different order. FoundationDB calls this "swizzle-clogging" and found it especially good at
/// exposing bugs.
fn staggered_stalls(nodes: usize, rng: &mut Rng) -> Fault {
    let mut stalls = Vec::new();
    for node in shuffled(nodes, rng).into_iter().take(nodes.div_ceil(2)) {
        stalls.push(Stall {
            node,
            from_ms: rng.between(0, 4_000),
            until_ms: rng.between(4_000, 12_000),
        });
    }

    Fault::StaggeredStalls { stalls }
}

/// Returns a one-way or two-way partition: two halves, one isolated node, two groups with a bridge
/// node, or a single pair.
fn random_partition(nodes: usize, duration_ms: u64, rng: &mut Rng) -> Fault {
    let order = shuffled(nodes, rng);
    let half = (nodes / 2).max(1);
    let (from, to) = match rng.below(4) {
        0 => (order[..half].to_vec(), order[half..].to_vec()),
        1 => (order[..1].to_vec(), order[1..].to_vec()),
        // The node at index `half` is in neither group, so it reaches both.
        2 => (
            order[..half].to_vec(),
            order[(half + 1).min(nodes)..].to_vec(),
        ),
        _ => (vec![order[0]], vec![order[nodes - 1]]),
    };

    Fault::Partition {
        from,
        to,
        bidirectional: rng.permille(650),
        duration_ms,
    }
}

/// A fault that the regular generator is unlikely to produce. Each one uses its own random stream,
/// so adding one does not change the rest of a seed's plan.
struct RareFault {
    /// Seeds the random stream. Do not change it.
    purpose: &'static str,
    /// Probability in permille that a plan contains the fault, for the profiles one, swarm, storm
    /// and rewind.
    permille: [u32; 4],
    fault: fn(&Plan, &mut Rng) -> Option<PlannedFault>,
}

const RARE_FAULTS: [RareFault; 8] = [
    RareFault {
        purpose: "wall leap",
        permille: [60, 150, 300, 150],
        fault: large_clock_jump,
    },
    RareFault {
        purpose: "very narrow",
        permille: [60, 150, 300, 100],
        fault: very_low_bandwidth,
    },
    RareFault {
        purpose: "full at work",
        permille: [60, 150, 300, 150],
        fault: disk_full_during_request,
    },
    RareFault {
        purpose: "cut at work",
        permille: [60, 150, 300, 150],
        fault: isolate_leader_during_update,
    },
    RareFault {
        purpose: "paused before update",
        permille: [60, 150, 300, 150],
        fault: pause_leader_before_update,
    },
    RareFault {
        purpose: "second clock",
        permille: [300, 300, 300, 300],
        fault: second_clock_jump,
    },
    RareFault {
        purpose: "disk pressure",
        permille: [100, 250, 400, 250],
        fault: disk_pressure_during_request,
    },
    RareFault {
        purpose: "more disk pressure",
        permille: [0, 100, 300, 100],
        fault: disk_pressure_during_request,
    },
];

/// Adds each rare fault with its probability for this profile.
pub fn add_rare_faults(plan: &mut Plan, profile: Profile) {
    for rare in RARE_FAULTS {
        rare.add_to(plan, profile);
    }
}

/// Replaces all faults of some plans of the profile `one` with the destruction of the quorum. The
/// operator's procedure requires that the survivors can reach each other.
pub fn add_forced_recovery(plan: &mut Plan, profile: Profile) {
    let mut rng = stream(plan, "forced recovery");
    if profile != Profile::One || !rng.permille(120) {
        return;
    }

    plan.faults.clear();
    for period_ms in (20_000..plan.secs * 1_000).step_by(100_000) {
        // An entry is most likely in flight just after a request.
        let earliest_ms = period_ms + rng.below(20_000);
        let next_op_ms = plan
            .ops
            .iter()
            .map(|op| op.at_ms)
            .filter(|at| *at >= earliest_ms)
            .min();
        let at_ms = next_op_ms.unwrap_or(earliest_ms) + rng.below(30);

        let fault = Fault::DestroyQuorum {
            survivor: rng.index(plan.nodes),
            down_ms: rng.between(1_000, 20_000),
        };
        plan.faults.push(PlannedFault { at_ms, fault });
    }
}

impl RareFault {
    fn add_to(&self, plan: &mut Plan, profile: Profile) {
        let mut rng = stream(plan, self.purpose);
        let [one, swarm, storm, rewind] = self.permille;
        let permille = match profile {
            Profile::Calm => 0,
            Profile::One => one,
            Profile::Swarm => swarm,
            Profile::Storm => storm,
            Profile::Rewind => rewind,
        };
        if !rng.permille(permille) {
            return;
        }

        if let Some(fault) = (self.fault)(plan, &mut rng) {
            plan.faults.push(fault);
        }
    }
}

/// Moves a wall clock by 2 to 30 days, well beyond `limits::MAX_CLOCK_DRIFT` (one day).
fn large_clock_jump(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let at_ms = random_time_ms(plan, rng);
    let offset_ms = rng.between(2 * DAY_MS, 30 * DAY_MS) as i64;
    let offset_ms = if rng.permille(600) {
        offset_ms
    } else {
        -offset_ms
    };
    let duration_ms = rng.between(1_000, 40_000);
    let replace_after_ms = rng.between(1_000, 20_000);

    let fault = Fault::LargeClockJump {
        node: rng.index(plan.nodes),
        offset_ms,
        duration_ms,
        replace_after_ms,
    };
    Some(PlannedFault { at_ms, fault })
}

/// Moves a second wall clock by days while the first one is wrong.
fn second_clock_jump(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let first = plan
        .faults
        .iter()
        .find(|planned| matches!(planned.fault, Fault::LargeClockJump { .. }))?;

    let at_ms = first.at_ms + rng.below(first.fault.duration_ms());
    let fault = large_clock_jump(plan, rng)?.fault;
    Some(PlannedFault { at_ms, fault })
}

/// Limits the bandwidth to little more than an idle cluster needs.
fn very_low_bandwidth(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let at_ms = random_time_ms(plan, rng);
    let fault = Fault::BandwidthLimit {
        bytes_per_s: rng.between(1_000, 4_000),
        duration_ms: rng.between(5_000, 30_000),
    };
    Some(PlannedFault { at_ms, fault })
}

/// Fills a node's disk just before it receives an operator request, and frees it while the request
/// is waiting.
fn disk_full_during_request(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let op = rng.pick(&plan.ops).filter(|op| !op.op.is_join())?;
    let fault = Fault::DiskFull {
        node: op.node,
        duration_ms: rng.between(50, 800),
    };
    Some(PlannedFault {
        at_ms: op.at_ms.saturating_sub(20),
        fault,
    })
}

/// Makes a node short of disk space shortly before an operator's request, which may need new tasks.
fn disk_pressure_during_request(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let at_ms = rng.pick(&plan.ops)?.at_ms.saturating_sub(rng.below(5_000));
    let fault = Fault::DiskPressure {
        node: rng.index(plan.nodes),
        duration_ms: rng.between(3_000, 60_000),
    };
    Some(PlannedFault { at_ms, fault })
}

/// Isolates the leader just after a service update, so that the next leader plans the same update
/// again.
fn isolate_leader_during_update(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let at_ms = random_update(plan, rng)?.at_ms + rng.between(0, 20);
    let fault = Fault::IsolateLeader {
        duration_ms: rng.between(6_000, 20_000),
        bidirectional: true,
    };
    Some(PlannedFault { at_ms, fault })
}

/// Pauses the leader's machine so long before a service update that the next leader decides it. The
/// paused leader then receives a rival update, while its lease is valid by its own clock.
fn pause_leader_before_update(plan: &Plan, rng: &mut Rng) -> Option<PlannedFault> {
    let lead_ms = rng.between(1_000, 6_000);
    let at_ms = random_update(plan, rng)?.at_ms.saturating_sub(lead_ms);
    let fault = Fault::VmPause {
        node: None,
        pause_ms: rng.between(6_500, 12_000),
        offline_ms: choose(rng, &[0, 0, 500, 3_000]),
    };
    Some(PlannedFault { at_ms, fault })
}

/// Returns one of the plan's service updates.
fn random_update<'a>(plan: &'a Plan, rng: &mut Rng) -> Option<&'a PlannedOp> {
    let updates: Vec<&PlannedOp> = plan
        .ops
        .iter()
        .filter(|op| matches!(op.op, Op::Update { .. }))
        .collect();
    rng.pick(&updates).copied()
}
