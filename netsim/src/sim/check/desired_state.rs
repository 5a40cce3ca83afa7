//! Desired-state conditions that must hold after the faults end.
//!
//! - P6: the desired tasks are running, and no others.
//! - U4: no rollout is stuck.
//! - `reason`: every unscheduled task has a message that explains why.
//! - D3: a drained node is empty if its tasks can run elsewhere.
//! - E3: every node routes to exactly the serving tasks.

use super::World;
use crate::sim::engine::Kind;
use crate::sim::world::SECOND;
use peer_core::Core;
use peer_core::view::ServiceView;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::{Availability, Liveness};
use peer_model::rollout::RolloutState;
use peer_model::spec::{Mode, Protocol, PublishMode, ServiceSpec};
use peer_model::task::{Slot, Task};
use std::collections::BTreeSet;

/// Time allowed for one failing attempt in one slot: up to a minute to start, plus time to stop the
/// old task.
const TRIAL_US: u64 = 80 * SECOND;

impl World {
    pub(super) fn pending_services(&self, core: &Core) -> Option<(&'static str, String)> {
        let nodes = core.nodes();
        let takes = |id: &NodeId| {
            nodes
                .iter()
                .any(|v| v.id == *id && v.policy.availability == Availability::Active && v.liveness == Liveness::Alive)
        };
        let eligible = nodes.iter().filter(|v| takes(&v.id)).count();
        let mut wanted: BTreeSet<TaskId> = BTreeSet::new();
        if let Some(lost) = core.store().services().find(|s| core.service(s.id).is_none()) {
            return Some(("P6", format!("the spec of service {} is missing", lost.name)));
        }
        for service in core.services() {
            let name = &service.service.name;
            let good = is_good(&service.spec.task.container.image);
            let said = || self.told_of(core, service.service.id);
            let tasks: Vec<_> =
                core.store().tasks().filter(|t| t.service == service.service.id && t.desired.is_live()).collect();
            // A task with placement requirements may stay unscheduled, but it must have a reason.
            let unplaced = tasks.iter().filter(|t| t.node.is_none()).count();
            let waits = unplaced > 0 && !fits_anywhere(&service.spec);
            if let Some(rollout) = service.rollout.as_ref().filter(|r| r.state.is_active() && !waits) {
                let state = rollout.state.as_str();
                return Some((
                    "U4",
                    format!(
                        "service {name}: {state}: {}; {} failed: {:?}",
                        rollout.message,
                        rollout.failed.len(),
                        said()
                    ),
                ));
            }
            wanted.extend(tasks.iter().map(|t| t.id));
            if let Some(silent) = tasks.iter().find(|t| t.node.is_none() && t.message.is_empty()) {
                return Some(("reason", format!("task {:?} has no node and no reason", silent.id)));
            }
            let serving = tasks.iter().filter(|t| self.serves(t.id)).count();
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
                _ if fits_anywhere(&service.spec) => expected,
                Mode::Replicated(_) if serving + unplaced >= expected => serving.min(expected),
                Mode::Replicated(_) => expected,
                _ => serving.min(expected),
            };
            let paused = service.rollout.as_ref().filter(|r| r.state.is_paused());
            // While an update is paused, its failed tasks are replaced with the previous revision.
            let before = paused.filter(|r| r.state == RolloutState::Paused).and_then(|r| core.parsed(r.from?));
            let good = match paused {
                Some(_) => before.is_some_and(|spec| is_good(&spec.task.container.image) && fits_anywhere(spec)),
                None => good,
            };
            // Every task must have the current spec, except on a node that accepts no new tasks.
            let is_old = |t: &&&Task| {
                let stays = eligible == 0 || matches!(t.slot, Slot::Node(node) if !takes(&node));
                !stays && core.parsed(t.revision).is_none_or(|has| service.spec.needs_replacement(has))
            };
            if good
                && paused.is_none()
                && !waits
                && let Some(old) = tasks.iter().find(is_old)
            {
                return Some(("U4", format!("service {name}: {:?} still runs an outdated spec: {:?}", old.id, said())));
            }
            if good && serving != expected && (serving < expected || matches!(service.spec.mode, Mode::Replicated(_))) {
                return Some((
                    "P6",
                    format!("service {name}: {serving} of {expected} tasks are serving: {:?}", said()),
                ));
            }
        }
        for (n, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.gone) {
            if let Some(orphan) =
                node.engine.containers.values().find(|c| c.is_running() && !wanted.contains(&c.plan.task))
            {
                return Some((
                    "P6",
                    format!("n{n} runs a container of task {:?}, which is not desired", orphan.plan.task),
                ));
            }
        }
        None
    }

    /// Returns the extra convergence time for active rollouts of broken images, which may need one
    /// full attempt per slot.
    pub(super) fn trials_us(&self) -> u64 {
        let Some(core) = self.holder().and_then(|n| self.nodes[n].core.as_ref()) else { return 0 };
        if !core.store().rollouts().any(|r| r.state.is_active()) {
            return 0;
        }
        let tried = core.services().into_iter().filter(|s| {
            s.rollout.as_ref().is_some_and(|r| r.state.is_active()) && !is_good(&s.spec.task.container.image)
        });
        tried.map(|s| u64::from(s.desired) * TRIAL_US).sum()
    }

    fn told_of(&self, core: &Core, service: ServiceId) -> Vec<String> {
        let tasks = core.store().tasks().filter(|t| t.service == service && t.desired.is_live());
        let told = |t: &Task| {
            let status = core.store().status(t.id);
            let (slot, wants) = (t.slot, t.desired.as_str());
            let phase = status.map_or("-", |s| s.phase.as_str());
            let why = status.filter(|s| !s.error.is_empty()).map_or(t.message.as_str(), |s| s.error.as_str());
            let image = core.store().revision(service, t.revision).map_or(String::new(), |r| {
                r.spec_json
                    .split("\"Image\":\"")
                    .nth(1)
                    .and_then(|s| s.split('"').next())
                    .unwrap_or_default()
                    .to_owned()
            });
            let (rev, id, old) = (t.revision.hlc.0, t.id, t.replaces);
            let at = t.node.and_then(|n| self.index_of(n));
            let attempt = status.map_or(0, |s| s.attempt);
            let counts = if t.in_rollout { ", in the rollout" } else { "" };
            format!(
                "{id:?} {slot:?} of {image} (revision {rev:x}, replaces {old:?}{counts}) on {at:?}: desired {wants}, actual {phase} (attempt {attempt}) {why}"
            )
        };
        tasks.map(told).collect()
    }

    fn serves(&self, task: TaskId) -> bool {
        let mut containers = self.nodes.iter().flat_map(|n| n.engine.containers.values());
        containers.any(|c| c.plan.task == task && c.serves(self.now))
    }

    /// Describes a replica that is still on a drained node although it could run elsewhere (D3).
    pub(super) fn pending_drains(&self, core: &Core) -> Option<(&'static str, String)> {
        let nodes = core.nodes();
        let is = |id: &NodeId, availability: Availability| {
            nodes.iter().any(|v| v.id == *id && v.liveness == Liveness::Alive && v.policy.availability == availability)
        };
        if !nodes.iter().any(|v| is(&v.id, Availability::Active)) {
            return None;
        }
        // A task may stay if it has placement requirements, a broken image or a paused rollout.
        let moves = |s: &ServiceView| {
            let good = is_good(&s.spec.task.container.image);
            fits_anywhere(&s.spec) && good && s.rollout.as_ref().is_none_or(|r| !r.state.is_paused())
        };
        let services: BTreeSet<ServiceId> = core.services().iter().filter(|s| moves(s)).map(|s| s.service.id).collect();
        let stays = |t: &&Task| {
            let replica = matches!(t.slot, Slot::Replica(_)) && t.desired.is_live();
            replica && services.contains(&t.service) && t.node.is_some_and(|n| is(&n, Availability::Drain))
        };
        let left = core.store().tasks().find(stays)?;
        Some((
            "D3",
            format!(
                "{:?} stays on {}, which is drained",
                left.id,
                left.node.map_or_else(String::new, |n| self.name(n))
            ),
        ))
    }

    /// Describes a route table whose backends differ from the serving tasks (E3).
    pub(super) fn pending_routes(&self, core: &Core) -> Option<(&'static str, String)> {
        for service in core.services() {
            let of_service = || core.store().tasks().filter(|t| t.service == service.service.id && t.desired.is_live());
            // Skip services whose tasks keep failing, because route tables always lag behind them.
            let image = |t: &Task| core.parsed(t.revision).is_some_and(|s| is_good(&s.task.container.image));
            if !of_service().all(image) {
                continue;
            }
            let lives = |t: &&Task| t.node.and_then(|n| self.index_of(n)).is_some_and(|n| self.nodes[n].core.is_some());
            let serving: BTreeSet<TaskId> =
                of_service().filter(lives).map(|t| t.id).filter(|t| self.serves(*t)).collect();
            let ingress = service.service.ports.iter().filter(|p| p.mode == PublishMode::Ingress);
            for port in ingress.filter(|p| p.protocol == Protocol::Tcp) {
                for (n, _) in self.live() {
                    let table = self.nodes[n].mesh.table.ports.get(&(port.protocol, port.published));
                    let leads: BTreeSet<TaskId> = table.into_iter().flat_map(|b| b.iter()).map(|b| b.task).collect();
                    if leads != serving {
                        let (name, port) = (&service.service.name, port.published);
                        return Some((
                            "E3",
                            format!(
                                "n{n} routes port {port} of {name} to {leads:?}, but the serving tasks are {serving:?}"
                            ),
                        ));
                    }
                }
            }
        }
        None
    }
}

/// Returns whether the service has no reservations, constraints or host ports, so that any active
/// node can run it.
fn fits_anywhere(spec: &ServiceSpec) -> bool {
    spec.task.resources.reserve_nano_cpus == 0
        && spec.task.resources.reserve_memory == 0
        && spec.task.placement.constraints.is_empty()
        && spec.host_ports().next().is_none()
}

fn is_good(image: &str) -> bool {
    !matches!(Kind::of(image), Kind::Bad | Kind::Sick | Kind::Missing)
}
