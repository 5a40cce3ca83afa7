//! Adds the basic operator requests to a plan: services, their updates, drains and removals.

use crate::rng::Rng;
use crate::sim::plan::{Change, Op, Plan, PlannedOp, ServiceParams};

pub fn random_service_params(rng: &mut Rng, port: u16) -> ServiceParams {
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
pub fn omit_some_update_configs(plan: &mut Plan) {
    let mut rng = Rng::for_purpose(plan.seed, &format!("without a policy of {}", plan.profile));
    for op in &mut plan.ops {
        if let Op::Create { spec, .. } = &mut op.op {
            spec.omit_update_config = !spec.start_first && rng.permille(500);
        }
    }
}

/// Adds an at-most-once service and its operations to a quarter of the plans. Uses its own random
/// stream, so the rest of the plan does not change.
pub fn add_at_most_once_service(plan: &mut Plan) {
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
pub fn add_racing_operators(plan: &mut Plan) {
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

pub fn add_operations(plan: &mut Plan, rng: &mut Rng) {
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
