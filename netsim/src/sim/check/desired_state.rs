//! Desired-state conditions that must hold after the faults end.
//!
//! - P6: the desired tasks are running, and no others.
//! - U4: no rollout is stuck.
//! - `reason`: every unscheduled task has a message that explains why.
//! - D3: a drained node is empty if its tasks can run elsewhere.
//! - E3: every node routes to exactly the serving tasks.

use super::addresses::has_free_addresses;
use crate::sim::clock::SECOND;
use crate::sim::engine::ImageBehavior;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::view::ServiceView;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::{Availability, Liveness};
use peer_model::rollout::{Rollout, RolloutState};
use peer_model::spec::{Mode, Protocol, PublishMode, ServiceSpec};
use peer_model::task::{Slot, Task};
use std::collections::BTreeSet;

/// Time allowed for one failing attempt in one slot: up to a minute to start, plus time to stop the
/// old task.
const FAILING_ATTEMPT_US: u64 = 80 * SECOND;

/// Describes a service whose tasks differ from its spec (P6, U4, `reason`).
pub fn unconverged_service(nodes: &Nodes, now: u64, core: &Core) -> Option<(&'static str, String)> {
    let views = core.query().nodes();
    let accepts_tasks = |id: &NodeId| {
        views.iter().any(|v| {
            v.id == *id
                && v.spec.availability == Availability::Active
                && v.liveness == Liveness::Alive
        })
    };
    let eligible = views.iter().filter(|v| accepts_tasks(&v.id)).count();
    let mut desired_tasks: BTreeSet<TaskId> = BTreeSet::new();
    if let Some(lost) = core
        .inspect()
        .store()
        .services()
        .find(|s| core.query().service(s.id).is_none())
    {
        return Some((
            "P6",
            format!("the spec of service {} is missing", lost.name),
        ));
    }
    for service in core.query().services() {
        let name = &service.service.name;
        let image_works = is_working_image(&service.spec.task.container.image);
        let task_details = || describe_tasks(nodes, core, service.service.id);
        let tasks: Vec<_> = core
            .inspect()
            .store()
            .tasks()
            .filter(|t| t.service == service.service.id && t.desired.is_live())
            .collect();
        // A task with placement requirements may stay unscheduled, but it must have a reason.
        let unplaced = tasks.iter().filter(|t| t.node.is_none()).count();
        let awaits_capacity = unplaced > 0 && !fits_anywhere(core, &service.spec);
        // A canary release ends even without capacity. No check below can therefore meet a canary slot.
        let has_canary = |r: &Rollout| {
            r.canary
                .as_ref()
                .is_some_and(|c| c.phase.is_active() || !c.slots.is_empty())
        };
        let is_stuck = |r: &&Rollout| {
            has_canary(r)
                || r.state.is_active() && r.to == service.service.current && !awaits_capacity
        };
        if let Some(rollout) = core
            .inspect()
            .store()
            .rollout(service.service.id)
            .filter(is_stuck)
        {
            let state = rollout.state.as_str();
            return Some((
                "U4",
                format!(
                    "service {name}: {state}: {}; {} failed: {:?}",
                    rollout.message,
                    rollout.failed.len(),
                    task_details()
                ),
            ));
        }
        desired_tasks.extend(tasks.iter().map(|t| t.id));
        if let Some(unexplained) = tasks
            .iter()
            .find(|t| t.node.is_none() && t.message.is_empty())
        {
            return Some((
                "reason",
                format!("task {:?} has no node and no reason", unexplained.id),
            ));
        }
        let serving = tasks
            .iter()
            .filter(|t| serves(nodes, now, t.id, None))
            .count();
        let expected = match service.spec.mode {
            Mode::Replicated(replicas) => {
                if eligible > 0 {
                    replicas as usize
                } else {
                    serving
                }
            }
            Mode::Global => eligible,
            // Plans do not generate jobs yet.
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => continue,
        };
        let expected = match service.spec.mode {
            _ if fits_anywhere(core, &service.spec) => expected,
            Mode::Replicated(_) if serving + unplaced >= expected => serving.min(expected),
            Mode::Replicated(_) => expected,
            _ => serving.min(expected),
        };
        let paused = service.rollout.as_ref().filter(|r| r.state.is_paused());
        // While an update is paused, its failed tasks are replaced with the previous revision.
        let previous_spec = paused
            .filter(|r| r.state == RolloutState::Paused)
            .and_then(|r| core.inspect().parsed_spec(r.from?));
        let image_works = match paused {
            Some(_) => previous_spec.is_some_and(|spec| {
                is_working_image(&spec.task.container.image) && fits_anywhere(core, spec)
            }),
            None => image_works,
        };
        // Every task must have the current spec, except on a node that accepts no new tasks.
        let is_old = |t: &&&Task| {
            let stays =
                eligible == 0 || matches!(t.slot, Slot::Node(node) if !accepts_tasks(&node));
            !stays
                && core
                    .inspect()
                    .parsed_spec(t.revision)
                    .is_none_or(|task_spec| service.spec.needs_replacement(task_spec))
        };
        if image_works
            && paused.is_none()
            && !awaits_capacity
            && let Some(old) = tasks.iter().find(is_old)
        {
            return Some((
                "U4",
                format!(
                    "service {name}: {:?} still runs an outdated spec: {:?}",
                    old.id,
                    task_details()
                ),
            ));
        }
        if image_works
            && serving != expected
            && (serving < expected || matches!(service.spec.mode, Mode::Replicated(_)))
        {
            return Some((
                "P6",
                format!(
                    "service {name}: {serving} of {expected} tasks are serving: {:?}",
                    task_details()
                ),
            ));
        }
    }
    for (n, node) in nodes.iter().enumerate().filter(|(_, node)| !node.gone) {
        if let Some(orphan) = node
            .engine
            .containers
            .values()
            .find(|c| c.is_running() && !desired_tasks.contains(&c.plan.task))
        {
            return Some((
                "P6",
                format!(
                    "n{n} runs a container of task {:?}, which is not desired",
                    orphan.plan.task
                ),
            ));
        }
    }
    None
}

/// Returns the extra convergence time for active rollouts of broken images, which may need one
/// full attempt per slot.
pub fn failing_rollout_allowance_us(nodes: &Nodes, now: u64) -> u64 {
    let Some(core) = nodes.leader(now).and_then(|n| nodes[n].core.as_ref()) else {
        return 0;
    };
    if !core
        .inspect()
        .store()
        .rollouts()
        .any(|r| r.state.is_active())
    {
        return 0;
    }
    let failing = core.query().services().into_iter().filter(|s| {
        s.rollout.as_ref().is_some_and(|r| r.state.is_active())
            && !is_working_image(&s.spec.task.container.image)
    });
    failing
        .map(|s| u64::from(s.desired) * FAILING_ATTEMPT_US)
        .sum()
}

fn describe_tasks(nodes: &Nodes, core: &Core, service: ServiceId) -> Vec<String> {
    let tasks = core
        .inspect()
        .store()
        .tasks()
        .filter(|t| t.service == service && t.desired.is_live());
    let describe = |t: &Task| {
        let status = core.inspect().store().status(t.id);
        let (slot, desired) = (t.slot, t.desired.as_str());
        let phase = status.map_or("-", |s| s.phase.as_str());
        let reason = status
            .filter(|s| !s.error.is_empty())
            .map_or(t.message.as_str(), |s| s.error.as_str());
        let image =
            core.inspect()
                .store()
                .revision(service, t.revision)
                .map_or(String::new(), |r| {
                    r.spec_json
                        .split("\"Image\":\"")
                        .nth(1)
                        .and_then(|s| s.split('"').next())
                        .unwrap_or_default()
                        .to_owned()
                });
        let (rev, id, old) = (t.revision.hlc.0, t.id, t.replaces);
        let at = t.node.and_then(|n| nodes.index_of(n));
        let attempt = status.map_or(0, |s| s.attempt);
        let rollout_note = if t.in_rollout { ", in the rollout" } else { "" };
        format!(
            "{id:?} {slot:?} of {image} (revision {rev:x}, replaces {old:?}{rollout_note}) on {at:?}: desired {desired}, actual {phase} (attempt {attempt}) {reason}"
        )
    };
    tasks.map(describe).collect()
}

fn serves(nodes: &Nodes, now: u64, task: TaskId, port: Option<u16>) -> bool {
    let mut containers = nodes.iter().flat_map(|n| n.engine.containers.values());
    containers.any(|c| {
        c.plan.task == task && c.serves(now) && port.is_none_or(|port| c.opens_at(port) <= now)
    })
}

/// Describes a replica that is still on a drained node although it could run elsewhere (D3).
pub fn unfinished_drain(nodes: &Nodes, core: &Core) -> Option<(&'static str, String)> {
    let views = core.query().nodes();
    let has_availability = |id: &NodeId, availability: Availability| {
        views.iter().any(|v| {
            v.id == *id && v.liveness == Liveness::Alive && v.spec.availability == availability
        })
    };
    if !views
        .iter()
        .any(|v| has_availability(&v.id, Availability::Active))
    {
        return None;
    }
    // A task may stay if it has placement requirements, a broken image or a paused rollout.
    let can_move = |s: &ServiceView| {
        let image_works = is_working_image(&s.spec.task.container.image);
        fits_anywhere(core, &s.spec)
            && image_works
            && s.rollout.as_ref().is_none_or(|r| !r.state.is_paused())
    };
    let services: BTreeSet<ServiceId> = core
        .query()
        .services()
        .iter()
        .filter(|s| can_move(s))
        .map(|s| s.service.id)
        .collect();
    let stays = |t: &&Task| {
        let replica = matches!(t.slot, Slot::Replica(_)) && t.desired.is_live();
        replica
            && services.contains(&t.service)
            && t.node
                .is_some_and(|n| has_availability(&n, Availability::Drain))
    };
    let remaining = core.inspect().store().tasks().find(stays)?;
    Some((
        "D3",
        format!(
            "{:?} stays on {}, which is drained",
            remaining.id,
            remaining.node.map_or_else(String::new, |n| nodes.name(n))
        ),
    ))
}

/// Describes a route table whose backends differ from the serving tasks (E3).
pub fn stale_route(nodes: &Nodes, now: u64, core: &Core) -> Option<(&'static str, String)> {
    for service in core.query().services() {
        let service_tasks = || {
            core.inspect()
                .store()
                .tasks()
                .filter(|t| t.service == service.service.id && t.desired.is_live())
        };
        // Skip services whose tasks keep failing, because route tables always lag behind them.
        let has_working_image = |t: &Task| {
            core.inspect()
                .parsed_spec(t.revision)
                .is_some_and(|s| is_working_image(&s.task.container.image))
        };
        if !service_tasks().all(has_working_image) {
            continue;
        }
        let is_on_running_node = |t: &&Task| {
            t.node
                .and_then(|n| nodes.index_of(n))
                .is_some_and(|n| nodes[n].core.is_some())
        };
        let ingress = service
            .service
            .ports
            .iter()
            .filter(|p| p.mode == PublishMode::Ingress);
        for port in ingress.filter(|p| p.protocol == Protocol::Tcp) {
            let tasks = service_tasks().filter(is_on_running_node).map(|t| t.id);
            let serving: BTreeSet<TaskId> = tasks
                .filter(|t| serves(nodes, now, *t, Some(port.target)))
                .collect();
            for (n, _) in nodes.running_cores() {
                let table = nodes[n]
                    .mesh
                    .table
                    .ports
                    .get(&(port.protocol, port.published));
                let routed: BTreeSet<TaskId> = table
                    .into_iter()
                    .flat_map(|b| b.iter())
                    .map(|b| b.task)
                    .collect();
                if routed != serving {
                    let (name, port) = (&service.service.name, port.published);
                    return Some((
                        "E3",
                        format!(
                            "n{n} routes port {port} of {name} to {routed:?}, but the serving tasks are {serving:?}"
                        ),
                    ));
                }
            }
        }
    }
    None
}

/// Returns whether the service has no reservations, constraints or host ports, and its networks have
/// free addresses, so that any active node can run it. The nodes of its volumes must be active.
pub fn fits_anywhere(core: &Core, spec: &ServiceSpec) -> bool {
    let is_active = |node: NodeId| {
        core.query().node(node).is_some_and(|v| {
            (v.liveness, v.spec.availability) == (Liveness::Alive, Availability::Active)
        })
    };
    (spec.task.container.mounts.is_empty()
        || core
            .inspect()
            .store()
            .volumes()
            .all(|binding| is_active(binding.node)))
        && spec.task.resources.reserve_nano_cpus == 0
        && spec.task.resources.reserve_memory == 0
        && spec.task.placement.constraints.is_empty()
        && spec.host_ports().next().is_none()
        && has_free_addresses(core, spec)
}

/// Returns whether a simulated service is stateless. It does not use the product's own definition.
pub fn is_plainly_stateless(spec: &ServiceSpec) -> bool {
    let container = &spec.task.container;
    matches!(spec.mode, Mode::Replicated(2..))
        && container.mounts.is_empty()
        && container.stop_after_disconnect.is_none()
}

fn is_working_image(image: &str) -> bool {
    !matches!(
        ImageBehavior::from_name(image),
        ImageBehavior::Crashing | ImageBehavior::NeverReady | ImageBehavior::Missing
    )
}
