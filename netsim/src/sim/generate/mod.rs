//! Plan generator. It derives the operator requests and the faults of a run from a seed and a
//! profile.
//!
//! The strings passed to `Rng::for_purpose`, including the profile names, seed the random streams.
//! Changing one changes the plan of every seed.

mod canary;
mod networks;
mod placement;
mod releases;
mod trust;

use super::plan::*;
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

/// Number of fault kinds that a profile can enable. See `random_fault`.
const FAULT_KINDS: usize = 27;
const DISK_ROLLBACK_KIND: usize = 14;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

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

const RARE_FAULTS: [RareFault; 7] = [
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

impl RareFault {
    fn add_to(&self, plan: &mut Plan, profile: Profile) {
        let mut rng = Rng::for_purpose(plan.seed, &format!("{} of {}", self.purpose, plan.profile));
        let permille = match profile {
            Profile::Calm => 0,
            Profile::One => self.permille[0],
            Profile::Swarm => self.permille[1],
            Profile::Storm => self.permille[2],
            Profile::Rewind => self.permille[3],
        };
        if rng.permille(permille) {
            plan.faults.extend((self.fault)(plan, &mut rng));
        }
    }
}

/// Returns a random time within the fault phase, in milliseconds.
fn random_time_ms(plan: &Plan, rng: &mut Rng) -> u64 {
    rng.between(
        15_000,
        (plan.secs * 1_000).saturating_sub(5_000).max(15_000),
    )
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
    let (duration_ms, replace_after_ms) = (rng.between(1_000, 40_000), rng.between(1_000, 20_000));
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
    Some(PlannedFault {
        at_ms: first.at_ms + rng.below(first.fault.duration_ms()),
        ..large_clock_jump(plan, rng)?
    })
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
    let changes: Vec<&PlannedOp> = plan
        .ops
        .iter()
        .filter(|op| matches!(op.op, Op::Update { .. }))
        .collect();
    let at_ms = rng.pick(&changes)?.at_ms + rng.between(0, 20);
    let fault = Fault::IsolateLeader {
        duration_ms: rng.between(6_000, 20_000),
        bidirectional: true,
    };
    Some(PlannedFault { at_ms, fault })
}

fn random_service_params(rng: &mut Rng, port: u16) -> ServiceParams {
    ServiceParams {
        image: "app:1".to_owned(),
        replicas: if rng.permille(800) {
            Some(rng.between(1, 6))
        } else {
            None
        },
        port,
        health_check: rng.permille(300),
        start_first: rng.permille(400),
        parallelism: *rng.pick(&[1, 1, 2, 0]).unwrap_or(&1),
        on_failure: (*rng
            .pick(&["pause", "continue", "rollback"])
            .unwrap_or(&"pause"))
        .to_owned(),
        monitor_ms: *rng.pick(&[0, 1_000, 5_000]).unwrap_or(&1_000),
        restart_delay_ms: *rng.pick(&[500, 5_000]).unwrap_or(&500),
        reserve_milli_cpus: *rng.pick(&[0, 0, 0, 0, 250, 1_500]).unwrap_or(&0),
        second_port: 0,
        preview_port: 0,
        http: false,
        canary: None,
        min_requests: 0,
        host_port: if rng.permille(80) { port + 1_000 } else { 0 },
        excluded_node: if rng.permille(100) {
            Some(format!("n{}", rng.below(4)))
        } else {
            None
        },
        stop_after_disconnect_s: 0,
        omit_update_config: false,
        networks: Vec::new(),
        dns_round_robin: false,
        volume: None,
    }
}

/// Removes the update and rollback configs from about half of the stop-first services, to exercise
/// the defaults. Uses its own random stream, so the rest of the plan does not change.
fn omit_some_update_configs(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("without a policy of {}", plan.profile));
    for op in &mut plan.ops {
        if let Op::Create { spec, .. } = &mut op.op {
            spec.omit_update_config = !spec.start_first && rng.permille(500);
        }
    }
}

/// Adds an at-most-once service and its operations to a quarter of the plans. Uses its own random
/// stream, so the rest of the plan does not change.
fn add_at_most_once_service(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("at most once of {}", plan.profile));
    if !rng.permille(250) {
        return;
    }
    let service = "once".to_owned();
    let spec = ServiceParams {
        start_first: false,
        second_port: 0,
        host_port: 0,
        stop_after_disconnect_s: *rng.pick(&[10, 10, 20]).unwrap_or(&10),
        replicas: Some(rng.between(1, 3)),
        ..random_service_params(&mut rng, 8_100)
    };
    let nodes = plan.nodes;
    let mut add = |at_ms: u64, node: usize, op: Op| {
        plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        })
    };
    add(
        6_500,
        rng.index(nodes),
        Op::Create {
            service: service.clone(),
            spec: spec.clone(),
        },
    );
    let mut at_ms = 15_000;
    let mut version = 1;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let service = service.clone();
        let op = match rng.below(10) {
            0..=4 => {
                version += 1;
                let kind = if rng.permille(200) { "-stubborn" } else { "" };
                Op::Update {
                    service,
                    change: Change::Image(format!("app:{version}{kind}")),
                }
            }
            5 => Op::Update {
                service,
                change: Change::Replicas(rng.between(0, 3)),
            },
            6 => Op::Rollback { service },
            7 => {
                add(
                    at_ms,
                    rng.index(nodes),
                    Op::RemoveService {
                        service: service.clone(),
                    },
                );
                at_ms += rng.between(10, 5_000);
                Op::Create {
                    service,
                    spec: spec.clone(),
                }
            }
            _ => Op::Update {
                service,
                change: Change::Force,
            },
        };
        add(at_ms, rng.index(nodes), op);
        at_ms += rng.between(8_000, 60_000);
    }
}

/// Gives some operations a rival, which changes the same object through another node at the same
/// time or slightly later. Uses its own random stream, so the rest of the plan does not change.
fn add_racing_operators(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("races of {}", plan.profile));
    let mut rivals = Vec::new();
    for planned in &plan.ops {
        let op = match &planned.op {
            Op::Update { service, .. } | Op::Rollback { service } => Op::Update {
                service: service.clone(),
                change: Change::Force,
            },
            Op::Create { .. }
            | Op::RemoveService { .. }
            | Op::Availability { .. }
            | Op::CreateNetwork { .. }
            | Op::RemoveNetwork { .. } => planned.op.clone(),
            _ => continue,
        };
        if rng.permille(200) {
            let node = (planned.node + 1 + rng.index(plan.nodes.max(2) - 1)) % plan.nodes;
            let at_ms = planned.at_ms + rng.pick(&[0, 0, 2, 10]).unwrap_or(&0);
            rivals.push(PlannedOp {
                at_ms,
                node,
                retry_after_ms: None,
                op,
            });
        }
    }
    plan.ops.extend(rivals);
}

fn add_operations(plan: &mut Plan, rng: &mut Rng) {
    let nodes = plan.nodes;
    let services: Vec<String> = (0..rng.between(1, 3)).map(|n| format!("s{n}")).collect();
    for (n, service) in services.iter().enumerate() {
        let port = if rng.permille(800) {
            8_000 + n as u16
        } else {
            0
        };
        let op = Op::Create {
            service: service.clone(),
            spec: random_service_params(rng, port),
        };
        plan.ops.push(PlannedOp {
            at_ms: 4_000 + 500 * n as u64,
            node: rng.index(nodes),
            retry_after_ms: None,
            op,
        });
    }
    let interval_ms = rng.between(5_000, 40_000);
    let mut at_ms = 12_000;
    let mut version = 1;
    let mut removed = 0;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let service = rng.pick(&services).cloned().unwrap_or_default();
        let node = rng.index(nodes);
        let target = rng.index(nodes);
        let op = match rng.below(100) {
            0..=39 => {
                version += 1;
                let kind = match rng.below(10) {
                    0 => "-bad",
                    1 => "-sick",
                    2 => "-missing",
                    3 => "-slow",
                    4 => "-stubborn",
                    _ => "",
                };
                Op::Update {
                    service,
                    change: Change::Image(format!("app:{version}{kind}")),
                }
            }
            40..=59 => Op::Update {
                service,
                change: Change::Replicas(rng.between(0, 7)),
            },
            60..=64 => Op::Update {
                service,
                change: Change::Force,
            },
            65..=72 => Op::Rollback { service },
            73..=82 => Op::Availability {
                target,
                to: "drain".to_owned(),
            },
            83..=85 => Op::Availability {
                target,
                to: "pause".to_owned(),
            },
            86..=94 => Op::Availability {
                target,
                to: "active".to_owned(),
            },
            95..=97 => {
                // Remove the service and create it again soon afterwards.
                let remove = Op::RemoveService {
                    service: service.clone(),
                };
                plan.ops.push(PlannedOp {
                    at_ms,
                    node,
                    retry_after_ms: None,
                    op: remove,
                });
                at_ms += rng.between(10, 20_000);
                let port = 8_000 + services.iter().position(|s| *s == service).unwrap_or(0) as u16;
                Op::Create {
                    service,
                    spec: random_service_params(rng, port),
                }
            }
            _ if removed == 0 && nodes > 3 => {
                removed += 1;
                if rng.permille(500) {
                    // Like `peer leave`: the node drains itself before it is removed.
                    let drain = Op::Availability {
                        target,
                        to: "drain".to_owned(),
                    };
                    plan.ops.push(PlannedOp {
                        at_ms,
                        node: target,
                        retry_after_ms: None,
                        op: drain,
                    });
                    at_ms += rng.between(500, 25_000);
                }
                if rng.permille(500) {
                    let (at_ms, op) = (at_ms + rng.below(20_000), Op::Join { token: None });
                    plan.ops.push(PlannedOp {
                        at_ms,
                        node,
                        retry_after_ms: None,
                        op,
                    });
                }
                Op::RemoveNode { target }
            }
            _ => Op::Update {
                service,
                change: Change::Force,
            },
        };
        // Sometimes a second operator updates the same service concurrently, through a random node.
        if rng.permille(150)
            && let Op::Update { service, .. } = &op
        {
            let other = Op::Update {
                service: service.clone(),
                change: Change::Replicas(rng.between(1, 5)),
            };
            let at_ms = at_ms + rng.below(30);
            plan.ops.push(PlannedOp {
                at_ms,
                node: rng.index(nodes),
                retry_after_ms: None,
                op: other,
            });
        }
        let retry_after_ms = if rng.permille(80) {
            Some(rng.between(1, 4_000))
        } else {
            None
        };
        plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms,
            op,
        });
        at_ms += rng.between(interval_ms / 5, interval_ms * 2);
    }
    // Reactivate most nodes at the end, so that tasks can be scheduled.
    for target in 0..nodes {
        if rng.permille(700) {
            let op = Op::Availability {
                target,
                to: "active".to_owned(),
            };
            let at_ms = plan.secs * 1_000 - 1_500 + target as u64 * 10;
            plan.ops.push(PlannedOp {
                at_ms,
                node: target,
                retry_after_ms: None,
                op,
            });
        }
    }
}

fn random_fault(kind: usize, nodes: usize, rng: &mut Rng) -> Fault {
    let node = rng.index(nodes);
    let brief = rng.between(50, 6_000);
    let long = rng.between(2_000, 45_000);
    let short_or_long = if rng.permille(500) { brief } else { long };
    match kind {
        0 => Fault::Crash {
            node,
            down_ms: short_or_long,
            power_loss: false,
        },
        1 => Fault::Crash {
            node,
            down_ms: short_or_long,
            power_loss: true,
        },
        2 => Fault::CrashLeader {
            down_ms: short_or_long,
        },
        3 => Fault::Restart {
            node,
            down_ms: rng.between(1_500, 20_000),
        },
        4 => random_partition(nodes, short_or_long, rng),
        5 => Fault::IsolateLeader {
            duration_ms: short_or_long,
            bidirectional: rng.permille(600),
        },
        6 => Fault::PacketLoss {
            permille: rng.between(50, 500) as u32,
            duration_ms: short_or_long,
        },
        7 => Fault::Latency {
            extra_ms: rng.between(5, 800),
            duration_ms: short_or_long,
        },
        8 => Fault::Pause {
            node,
            duration_ms: short_or_long,
        },
        9 => Fault::PauseLeader {
            duration_ms: rng.between(500, 8_000),
        },
        10 => Fault::SlowProcess {
            node,
            cost_us: rng.between(100, 20_000),
            duration_ms: short_or_long,
        },
        11 => Fault::ClockJump {
            node,
            offset_ms: rng.between(0, 7_200_000) as i64 - 3_600_000,
        },
        12 => Fault::DiskSlow {
            node,
            extra_ms: rng.between(5, 2_000),
            duration_ms: short_or_long,
        },
        // Half of these are short enough that a waiting request still succeeds.
        13 => Fault::DiskFull {
            node,
            duration_ms: if rng.permille(500) {
                rng.between(200, 1_500)
            } else {
                short_or_long
            },
        },
        DISK_ROLLBACK_KIND => Fault::DiskRollback {
            node,
            snapshot_age_ms: rng.between(5_000, 60_000),
            down_ms: rng.between(500, 10_000),
        },
        15 => Fault::EngineDown {
            node,
            duration_ms: short_or_long,
        },
        16 => Fault::EngineRestart {
            node,
            duration_ms: brief,
        },
        17 => Fault::EngineHang {
            node,
            duration_ms: short_or_long,
        },
        18 => match rng.below(2) {
            0 => Fault::PullsFail {
                node,
                duration_ms: long,
            },
            _ => Fault::StartsFail {
                node,
                duration_ms: long,
            },
        },
        19 => match rng.below(2) {
            0 => Fault::EngineResponsesLost {
                node,
                duration_ms: long,
            },
            _ => Fault::EngineEventsLost {
                node,
                duration_ms: long,
            },
        },
        20 => Fault::IsolateLeaderCrashOthers {
            duration_ms: rng.between(1_000, 8_000),
            down_ms: rng.between(20, 600),
        },
        21 => Fault::KillContainer {
            node,
            nth: rng.index(6),
        },
        22 => match rng.below(3) {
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
        23 => Fault::RingPartition {
            order: shuffled(nodes, rng),
            duration_ms: short_or_long,
        },
        24 => Fault::Suspend {
            node,
            duration_ms: short_or_long,
        },
        25 => Fault::ReplaceMachine {
            node,
            down_ms: rng.between(1_000, 20_000),
        },
        _ => Fault::Redeliver {
            permille: rng.between(10, 300) as u32,
            duration_ms: long,
        },
    }
}

fn shuffled(nodes: usize, rng: &mut Rng) -> Vec<usize> {
    let mut order: Vec<usize> = (0..nodes).collect();
    for n in (1..nodes).rev() {
        order.swap(n, rng.index(n + 1));
    }
    order
}

/// Stalls the network of a random half of the nodes at staggered times, and releases them in a
/// different order. FoundationDB calls this "swizzle-clogging" and found it especially good at
/// exposing bugs.
fn staggered_stalls(nodes: usize, rng: &mut Rng) -> Fault {
    let half = shuffled(nodes, rng).into_iter().take(nodes.div_ceil(2));
    let stalls = half.map(|node| {
        let from_ms = rng.between(0, 4_000);
        Stall {
            node,
            from_ms,
            until_ms: rng.between(4_000, 12_000),
        }
    });
    Fault::StaggeredStalls {
        stalls: stalls.collect(),
    }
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
