//! Adds the basic operator requests to a plan: services, their updates, drains and removals.

use super::{choose, stream};
use crate::rng::Rng;
use crate::sim::plan::{Change, Op, Plan, PlannedOp, ServiceParams};

/// The published port of the first service. Each further service uses the next one.
const FIRST_PORT: u16 = 8_000;

/// Returns the operation that applies a change to a service.
pub fn update(service: &str, change: Change) -> Op {
    Op::Update {
        service: service.to_owned(),
        change,
    }
}

/// Returns the operation that creates a service.
pub fn create(service: &str, spec: ServiceParams) -> Op {
    Op::Create {
        service: service.to_owned(),
        spec,
    }
}

/// Returns the operation that removes a service.
pub fn remove(service: &str) -> Op {
    Op::RemoveService {
        service: service.to_owned(),
    }
}

/// Returns the operation that sets the availability of node `target`.
pub fn set_availability(target: usize, to: &str) -> Op {
    Op::Availability {
        target,
        to: to.to_owned(),
    }
}

/// Returns random settings for a service that publishes `port`.
pub fn random_service_params(rng: &mut Rng, port: u16) -> ServiceParams {
    ServiceParams {
        replicas: if rng.permille(800) {
            Some(rng.between(1, 6))
        } else {
            None
        },
        health_check: rng.permille(300),
        start_first: rng.permille(400),
        parallelism: choose(rng, &[1, 1, 2, 0]),
        on_failure: choose(rng, &["pause", "continue", "rollback"]).to_owned(),
        monitor_ms: choose(rng, &[0, 1_000, 5_000]),
        restart_delay_ms: choose(rng, &[500, 5_000]),
        reserve_milli_cpus: choose(rng, &[0, 0, 0, 0, 250, 1_500]),
        host_port: if rng.permille(80) { port + 1_000 } else { 0 },
        excluded_node: if rng.permille(100) {
            Some(format!("n{}", rng.below(4)))
        } else {
            None
        },
        ..ServiceParams::plain(0, port)
    }
}

/// Decides whether a client sends its request a second time, and after which delay.
pub fn random_retry_ms(rng: &mut Rng) -> Option<u64> {
    if rng.permille(80) {
        Some(rng.between(1, 4_000))
    } else {
        None
    }
}

/// Adds one to three services, named `s0` and so on, and random operations until the faults end.
pub fn add_operations(plan: &mut Plan, rng: &mut Rng) {
    let services = (0..rng.between(1, 3)).map(|n| format!("s{n}")).collect();
    let mut generator = Generator {
        plan,
        rng,
        services,
        at_ms: 12_000,
        version: 1,
        has_removed_node: false,
    };

    generator.create_services();
    generator.add_changes();
    generator.reactivate_nodes();
}

struct Generator<'a> {
    plan: &'a mut Plan,
    rng: &'a mut Rng,
    services: Vec<String>,
    /// The time of the next change.
    at_ms: u64,
    /// The number in the name of the latest image.
    version: u32,
    has_removed_node: bool,
}

impl Generator<'_> {
    fn random_node(&mut self) -> usize {
        self.rng.index(self.plan.nodes)
    }

    fn create_services(&mut self) {
        for n in 0..self.services.len() {
            let port = if self.rng.permille(800) {
                FIRST_PORT + n as u16
            } else {
                0
            };
            let op = create(&self.services[n], random_service_params(self.rng, port));
            let node = self.random_node();
            self.plan.add_op(4_000 + 500 * n as u64, node, op);
        }
    }

    fn add_changes(&mut self) {
        let interval_ms = self.rng.between(5_000, 40_000);
        while self.at_ms + 2_000 < self.plan.secs * 1_000 {
            let service_index = self.rng.index(self.services.len());
            let node = self.random_node();
            let op = self.random_change(service_index, node);

            // Sometimes a second operator updates the same service concurrently, through a random
            // node.
            if self.rng.permille(150)
                && let Op::Update { service, .. } = &op
            {
                let other = update(service, Change::Replicas(self.rng.between(1, 5)));
                let at_ms = self.at_ms + self.rng.below(30);
                let node = self.random_node();
                self.plan.add_op(at_ms, node, other);
            }

            self.plan.ops.push(PlannedOp {
                at_ms: self.at_ms,
                node,
                retry_after_ms: random_retry_ms(self.rng),
                op,
            });
            self.at_ms += self.rng.between(interval_ms / 5, interval_ms * 2);
        }
    }

    /// Returns the next operation for `node`. If it needs earlier ones, adds those to the plan and
    /// advances the time.
    fn random_change(&mut self, service_index: usize, node: usize) -> Op {
        let service = self.services[service_index].clone();
        let target = self.random_node();

        match self.rng.below(100) {
            0..=39 => update(&service, Change::Image(self.next_image())),
            40..=59 => update(&service, Change::Replicas(self.rng.between(0, 7))),
            60..=64 => update(&service, Change::Force),
            65..=72 => Op::Rollback { service },
            73..=82 => set_availability(target, "drain"),
            83..=85 => set_availability(target, "pause"),
            86..=94 => set_availability(target, "active"),
            95..=97 => {
                // Remove the service and create it again soon afterwards.
                self.plan.add_op(self.at_ms, node, remove(&service));
                self.at_ms += self.rng.between(10, 20_000);
                let port = FIRST_PORT + service_index as u16;
                create(&service, random_service_params(self.rng, port))
            }
            _ if !self.has_removed_node && self.plan.nodes > 3 => self.remove_node(node, target),
            _ => update(&service, Change::Force),
        }
    }

    /// Returns a new image name. Half of the images have a special behaviour.
    fn next_image(&mut self) -> String {
        self.version += 1;
        let suffix = match self.rng.below(10) {
            0 => "-bad",
            1 => "-sick",
            2 => "-missing",
            3 => "-slow",
            4 => "-stubborn",
            _ => "",
        };

        format!("app:{}{suffix}", self.version)
    }

    /// Returns the removal of `target`. Sometimes adds a drain before it, and a join after it.
    fn remove_node(&mut self, node: usize, target: usize) -> Op {
        self.has_removed_node = true;

        if self.rng.permille(500) {
            // Like `peer leave`: the node drains itself before it is removed.
            let drain = set_availability(target, "drain");
            self.plan.add_op(self.at_ms, target, drain);
            self.at_ms += self.rng.between(500, 25_000);
        }
        if self.rng.permille(500) {
            let at_ms = self.at_ms + self.rng.below(20_000);
            self.plan.add_op(at_ms, node, Op::Join { token: None });
        }

        Op::RemoveNode { target }
    }

    /// Reactivates most nodes at the end, so that tasks can be scheduled.
    fn reactivate_nodes(&mut self) {
        for target in 0..self.plan.nodes {
            if self.rng.permille(700) {
                let at_ms = self.plan.secs * 1_000 - 1_500 + target as u64 * 10;
                let op = set_availability(target, "active");
                self.plan.add_op(at_ms, target, op);
            }
        }
    }
}

/// Removes the update and rollback configs from about half of the stop-first services, to exercise
/// the defaults. Uses its own random stream, so the rest of the plan does not change.
pub fn omit_some_update_configs(plan: &mut Plan) {
    let mut rng = stream(plan, "without a policy");
    for planned in &mut plan.ops {
        if let Op::Create { spec, .. } = &mut planned.op
            && !spec.start_first
        {
            spec.omit_update_config = rng.permille(500);
        }
    }
}

/// Adds an at-most-once service and its operations to a quarter of the plans. Uses its own random
/// stream, so the rest of the plan does not change.
pub fn add_at_most_once_service(plan: &mut Plan) {
    const SERVICE: &str = "once";

    add_service_without_restarts(plan);

    let mut rng = stream(plan, "at most once");
    if !rng.permille(250) {
        return;
    }

    let spec = ServiceParams {
        start_first: false,
        second_port: 0,
        host_port: 0,
        stop_after_disconnect_s: choose(&mut rng, &[10, 10, 20]),
        replicas: Some(rng.between(1, 3)),
        ..random_service_params(&mut rng, 8_100)
    };
    plan.add_op(6_500, rng.index(plan.nodes), create(SERVICE, spec.clone()));

    let mut at_ms = 15_000;
    let mut version = 1;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let op = match rng.below(10) {
            0..=4 => {
                version += 1;
                let suffix = if rng.permille(200) { "-stubborn" } else { "" };
                update(SERVICE, Change::Image(format!("app:{version}{suffix}")))
            }
            5 => update(SERVICE, Change::Replicas(rng.between(0, 3))),
            6 => Op::Rollback {
                service: SERVICE.to_owned(),
            },
            7 => {
                plan.add_op(at_ms, rng.index(plan.nodes), remove(SERVICE));
                at_ms += rng.between(10, 5_000);
                create(SERVICE, spec.clone())
            }
            _ => update(SERVICE, Change::Force),
        };

        plan.add_op(at_ms, rng.index(plan.nodes), op);
        at_ms += rng.between(8_000, 60_000);
    }
}

/// Gives some operations a rival, which changes the same object through another node at the same
/// time or slightly later. Uses its own random stream, so the rest of the plan does not change.
pub fn add_racing_operators(plan: &mut Plan) {
    let mut rng = stream(plan, "races");
    for planned in plan.ops.clone() {
        let Some(rival) = rival_of(planned.op) else {
            continue;
        };

        if rng.permille(200) {
            let other_node = (planned.node + 1 + rng.index(plan.nodes.max(2) - 1)) % plan.nodes;
            let at_ms = planned.at_ms + choose(&mut rng, &[0, 0, 2, 10]);
            plan.add_op(at_ms, other_node, rival);
        }
    }
}

/// Returns an operation that competes with `op`, or `None` if that kind gets no rivals.
fn rival_of(op: Op) -> Option<Op> {
    match op {
        Op::Update { service, .. } | Op::Rollback { service } => {
            Some(update(&service, Change::Force))
        }
        Op::Create { .. }
        | Op::RemoveService { .. }
        | Op::Availability { .. }
        | Op::CreateNetwork { .. }
        | Op::RemoveNetwork { .. } => Some(op),
        _ => None,
    }
}

/// Sometimes adds a service whose tasks must not start a second time.
fn add_service_without_restarts(plan: &mut Plan) {
    let mut rng = stream(plan, "no restarts");
    if !rng.permille(150) {
        return;
    }

    let spec = ServiceParams {
        never_restarts: true,
        ..ServiceParams::plain(rng.between(1, 3), 0)
    };
    plan.add_op(6_800, rng.index(plan.nodes), create("batch", spec));
}
