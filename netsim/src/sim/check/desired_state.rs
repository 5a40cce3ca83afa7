//! Desired-state conditions that must hold after the faults end.
//!
//! - P6: the desired tasks are running, and no others.
//! - U4: no rollout is stuck, and a service that runs as desired has a verdict.
//! - `reason`: every unscheduled task has a message that explains why.
//! - D3: a drained node is empty if its tasks can run elsewhere.
//! - E3: every node routes to exactly the serving tasks.

use super::addresses::has_free_addresses;
use super::standby::{can_have_copy, suitable_nodes};
use super::{live_tasks, live_tasks_of};
use crate::invariants::Violation;
use crate::sim::clock::SECOND;
use crate::sim::engine::ImageBehavior;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::view::{NodeView, ServiceView};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::jobs::PreStartState;
use peer_model::nodes::{Availability, Liveness};
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::{Mode, Protocol, PublishMode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_routing::{Frontend, RouteTarget};
use std::collections::BTreeSet;

/// Time allowed for one failing attempt in one slot: up to a minute to start, plus time to stop the
/// old task.
const FAILING_ATTEMPT_US: u64 = 80 * SECOND;

/// Describes a service whose tasks differ from its spec (P6, U4, `reason`).
pub fn unconverged_service(nodes: &Nodes, now: u64, core: &Core) -> Option<Violation> {
    let store = core.inspect().store();
    let lost = store
        .services()
        .find(|service| core.query().service(service.id).is_none());
    if let Some(lost) = lost {
        let message = format!("the spec of service {} is missing", lost.name);
        return Some(Violation::new("P6", message));
    }

    let eligible = alive_nodes(&core.query().nodes(), Availability::Active);
    let mut desired_tasks: BTreeSet<TaskId> = BTreeSet::new();
    for service in &core.query().services() {
        let state = ServiceState {
            nodes,
            core,
            service,
            tasks: live_tasks_of(core, service.service.id).collect(),
            eligible: &eligible,
        };
        if let Some(violation) = state.unmet_condition(now) {
            return Some(violation);
        }
        desired_tasks.extend(state.tasks.iter().map(|task| task.id));
    }

    undesired_container(nodes, &desired_tasks)
}

/// Returns the nodes that are alive and have this availability.
fn alive_nodes(views: &[NodeView], availability: Availability) -> BTreeSet<NodeId> {
    views
        .iter()
        .filter(|view| view.liveness == Liveness::Alive && view.spec.availability == availability)
        .map(|view| view.id)
        .collect()
}

/// One service in the records of the leader.
struct ServiceState<'a> {
    nodes: &'a Nodes,
    core: &'a Core,
    service: &'a ServiceView,
    /// The service's live tasks.
    tasks: Vec<&'a Task>,
    /// The nodes that accept new tasks.
    eligible: &'a BTreeSet<NodeId>,
}

impl ServiceState<'_> {
    fn unmet_condition(&self, now: u64) -> Option<Violation> {
        // A canary release ends even without capacity. No later check can therefore meet a canary
        // slot.
        if let Some(violation) = self.stuck_rollout() {
            return Some(violation);
        }

        // A task with placement requirements may stay unscheduled, but it must have a reason.
        let unexplained = self
            .tasks
            .iter()
            .find(|task| task.node.is_none() && task.message.is_empty());
        if let Some(task) = unexplained {
            let message = format!("task {:?} has no node and no reason", task.id);
            return Some(Violation::new("reason", message));
        }

        // A job keeps no task running. J4 checks that its runs have finished.
        if matches!(
            self.service.spec.mode,
            Mode::ReplicatedJob { .. } | Mode::GlobalJob
        ) {
            return None;
        }
        if !self.can_serve() || never_restarts(&self.service.spec) {
            return None;
        }

        self.outdated_task()
            .or_else(|| self.wrong_task_count(now))
            .or_else(|| self.missing_verdict())
    }

    /// Describes a service whose tasks all run, but for which a client would wait forever.
    fn missing_verdict(&self) -> Option<Violation> {
        let service = &self.service.service;
        if self.service.running as usize != self.tasks.len() {
            return None;
        }

        let progress = self.core.inspect().store().progress(service.id);
        let has_verdict = progress.is_some_and(|progress| {
            progress.is_about(service) && progress.rollout != RolloutVerdict::InProgress
        });
        (!has_verdict).then(|| {
            let message = format!("service {} has no verdict: {progress:?}", service.name);
            Violation::new("U4", message)
        })
    }

    fn unplaced_count(&self) -> usize {
        self.tasks.iter().filter(|task| task.node.is_none()).count()
    }

    /// Returns whether a task has no node, and the service's requirements can explain that.
    fn awaits_capacity(&self) -> bool {
        self.unplaced_count() > 0 && !fits_anywhere(self.core, &self.service.spec)
    }

    /// Returns whether the spec from which the service gets new tasks is expected to work.
    fn can_serve(&self) -> bool {
        // A service has no tasks until its first hook has succeeded.
        if self.service.service.previous.is_none() && awaits_hook(self.core, self.service) {
            return false;
        }

        let rollout = self.service.rollout.as_ref();
        let Some(paused) = rollout.filter(|rollout| rollout.state.is_paused()) else {
            return !has_broken_image(&self.service.spec);
        };

        // The number of tasks is not checked while a rollback is paused.
        if paused.state != RolloutState::Paused {
            return false;
        }

        // While an update is paused, its failed tasks are replaced with the previous revision.
        let previous = paused
            .from
            .and_then(|from| self.core.inspect().parsed_spec(from));
        previous.is_some_and(|spec| !has_broken_image(spec) && fits_anywhere(self.core, spec))
    }

    /// Checks U4: the canary release has ended, and so has a rollout that has enough capacity.
    fn stuck_rollout(&self) -> Option<Violation> {
        let service = &self.service.service;
        let rollout = self.core.inspect().store().rollout(service.id)?;
        let has_canary = rollout
            .canary
            .as_ref()
            .is_some_and(|canary| canary.phase.is_active() || !canary.slots.is_empty());
        let is_rolling = rollout.state.is_active() && rollout.to == service.current;
        let is_stuck = has_canary || (is_rolling && !self.awaits_capacity());
        if !is_stuck {
            return None;
        }

        let message = format!(
            "service {}: {}: {}; {} failed: {:?}",
            service.name,
            rollout.state.as_str(),
            rollout.message,
            rollout.failed.len(),
            self.describe_tasks()
        );
        Some(Violation::new("U4", message))
    }

    /// Checks U4: every task has the current spec, unless the rollout is paused or lacks capacity.
    fn outdated_task(&self) -> Option<Violation> {
        if is_paused(self.service) || self.awaits_capacity() {
            return None;
        }

        let old = self.tasks.iter().find(|task| self.must_be_replaced(task))?;
        let message = format!(
            "service {}: {:?} still runs an outdated spec: {:?}",
            self.service.service.name,
            old.id,
            self.describe_tasks()
        );
        Some(Violation::new("U4", message))
    }

    fn must_be_replaced(&self, task: &Task) -> bool {
        // A task stays if no node accepts its replacement.
        let has_eligible_node = match task.slot {
            Slot::Replica(_) => !self.eligible.is_empty(),
            Slot::Node(node) => self.eligible.contains(&node),
        };
        if !has_eligible_node {
            return false;
        }

        let spec = self.core.inspect().parsed_spec(task.revision);
        spec.is_none_or(|spec| self.service.spec.needs_replacement(spec))
    }

    /// Checks P6: the expected number of tasks is serving.
    fn wrong_task_count(&self, now: u64) -> Option<Violation> {
        let serving = self
            .tasks
            .iter()
            .filter(|task| serves(self.nodes, now, task.id, None))
            .count();
        let expected = self.expected_count(serving);

        // A global service also keeps its tasks on nodes that accept no new ones.
        let is_replicated = matches!(self.service.spec.mode, Mode::Replicated(_));
        let is_right = if is_replicated {
            serving == expected
        } else {
            serving >= expected
        };
        if is_right {
            return None;
        }

        let message = format!(
            "service {}: {serving} of {expected} tasks are serving: {:?}",
            self.service.service.name,
            self.describe_tasks()
        );
        Some(Violation::new("P6", message))
    }

    /// Returns the number of tasks that must be serving, if `serving` of them are.
    fn expected_count(&self, serving: usize) -> usize {
        let spec = &self.service.spec;
        let desired = match spec.mode {
            Mode::Replicated(_) if self.eligible.is_empty() => serving,
            Mode::Replicated(replicas) => replicas as usize,
            _ => self.eligible.len(),
        };
        if fits_anywhere(self.core, spec) {
            return desired;
        }

        // With placement requirements, fewer tasks may serve. Each missing replica must then be
        // waiting for a node.
        let is_replicated = matches!(spec.mode, Mode::Replicated(_));
        let waiting = self.unplaced_count() + self.kept_on_lost_nodes_count();
        if is_replicated && serving + waiting < desired {
            return desired;
        }

        serving.min(desired)
    }

    /// Returns the number of tasks on down nodes, if no other node can run a replacement. The
    /// leader keeps such a task in place of an unplaced one, so that it can continue.
    fn kept_on_lost_nodes_count(&self) -> usize {
        let spec = &self.service.spec;
        let mut nodes = self.eligible.iter();
        if nodes.any(|node| can_run_another_task(self.core, *node, spec)) {
            return 0;
        }

        self.tasks
            .iter()
            .filter_map(|task| self.core.query().node(task.node?))
            .filter(|node| node.liveness == Liveness::Down)
            .count()
    }

    fn describe_tasks(&self) -> Vec<String> {
        self.tasks
            .iter()
            .map(|task| describe_task(self.nodes, self.core, task))
            .collect()
    }
}

/// Returns whether a node meets all requirements that a plan can give a service: a constraint on
/// the hostname, a host-mode port and a reservation of CPUs.
fn can_run_another_task(core: &Core, node: NodeId, spec: &ServiceSpec) -> bool {
    let Some(description) = core.query().node(node).and_then(|view| view.description) else {
        return false;
    };

    for constraint in &spec.task.placement.constraints {
        if (constraint.value == description.hostname) != constraint.equal {
            return false;
        }
    }

    let placed_specs = live_tasks(core)
        .filter(|task| task.node == Some(node))
        .filter_map(|task| core.inspect().parsed_spec(task.revision));
    let mut needed_nano_cpus = spec.task.resources.reserve_nano_cpus;
    for placed in placed_specs {
        if have_common_host_port(placed, spec) {
            return false;
        }
        needed_nano_cpus += placed.task.resources.reserve_nano_cpus;
    }

    spec.task.resources.reserve_nano_cpus == 0 || needed_nano_cpus <= description.nano_cpus
}

fn have_common_host_port(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    first.host_ports().any(|port| {
        let mut others = second.host_ports();
        others.any(|other| other.published == port.published)
    })
}

/// Describes a running container whose task is not desired (P6).
fn undesired_container(nodes: &Nodes, desired_tasks: &BTreeSet<TaskId>) -> Option<Violation> {
    for node in nodes.iter().filter(|node| !node.gone) {
        for container in node.engine.containers.values() {
            let task = container.plan.task;
            if container.is_running() && !desired_tasks.contains(&task) {
                let n = node.index;
                let message =
                    format!("n{n} runs a container of task {task:?}, which is not desired");
                return Some(Violation::new("P6", message));
            }
        }
    }

    None
}

/// Returns the extra convergence time for active rollouts of broken images, which may need one
/// full attempt per slot.
pub fn failing_rollout_allowance_us(nodes: &Nodes, now: u64) -> u64 {
    let Some((_, core)) = nodes.leader_core(now) else {
        return 0;
    };

    // Service views are expensive to build.
    let store = core.inspect().store();
    if !store.rollouts().any(|rollout| rollout.state.is_active()) {
        return 0;
    }

    let mut allowance_us = 0;
    for service in core.query().services() {
        let rollout = service.rollout.as_ref();
        let is_rolling = rollout.is_some_and(|rollout| rollout.state.is_active());
        if is_rolling && has_broken_image(&service.spec) {
            allowance_us += u64::from(service.desired) * FAILING_ATTEMPT_US;
        }
    }

    allowance_us
}

fn describe_task(nodes: &Nodes, core: &Core, task: &Task) -> String {
    let store = core.inspect().store();
    let Task {
        id, slot, replaces, ..
    } = task;
    let revision = task.revision.hlc.0;
    let image = store
        .revision(task.service, task.revision)
        .and_then(|revision| image_in(&revision.spec_json))
        .unwrap_or_default();
    let rollout_note = if task.in_rollout {
        ", in the rollout"
    } else {
        ""
    };
    let node = task.node.and_then(|node| nodes.index_of(node));
    let desired = task.desired.as_str();

    let status = store.status(task.id);
    let phase = status.map_or("-", |status| status.phase.as_str());
    let attempt = status.map_or(0, |status| status.attempt);
    let reason = match status {
        Some(status) if !status.error.is_empty() => &status.error,
        _ => &task.message,
    };

    format!(
        "{id:?} {slot:?} of {image} (revision {revision:x}, replaces {replaces:?}{rollout_note}) \
         on {node:?}: desired {desired}, actual {phase} (attempt {attempt}) {reason}"
    )
}

/// Returns the image name in the JSON text of a service spec.
fn image_in(spec_json: &str) -> Option<&str> {
    let rest = spec_json.split("\"Image\":\"").nth(1)?;
    rest.split('"').next()
}

/// Returns whether a container of `task` is serving, and has opened `port` if one is given.
fn serves(nodes: &Nodes, now: u64, task: TaskId, port: Option<u16>) -> bool {
    nodes
        .iter()
        .flat_map(|node| node.engine.running(task))
        .filter(|container| container.serves(now))
        .any(|container| port.is_none_or(|port| container.opens_at(port) <= now))
}

/// Describes a replica that is still on a drained node although it could run elsewhere (D3).
pub fn unfinished_drain(nodes: &Nodes, core: &Core) -> Option<Violation> {
    let views = core.query().nodes();
    if alive_nodes(&views, Availability::Active).is_empty() {
        return None;
    }

    let drained = alive_nodes(&views, Availability::Drain);
    let movable: BTreeSet<ServiceId> = core
        .query()
        .services()
        .iter()
        .filter(|service| can_move(core, service))
        .map(|service| service.service.id)
        .collect();

    for task in live_tasks(core) {
        // A job's completed task is only a record of its result, and must not run again.
        let status = core.inspect().store().status(task.id);
        let spec = core.inspect().parsed_spec(task.revision);
        let is_complete = status.is_some_and(|status| status.phase == TaskPhase::Complete);
        if is_complete && spec.is_some_and(|spec| spec.mode.is_job()) {
            continue;
        }

        let is_movable = matches!(task.slot, Slot::Replica(_)) && movable.contains(&task.service);
        if is_movable
            && let Some(node) = task.node
            && drained.contains(&node)
        {
            let name = nodes.name(node);
            let message = format!("{:?} stays on {name}, which is drained", task.id);
            return Some(Violation::new("D3", message));
        }
    }

    None
}

/// Returns whether a drain must move the tasks of a service. They may stay if the service has
/// placement requirements, a broken image or a paused rollout.
fn can_move(core: &Core, service: &ServiceView) -> bool {
    if never_restarts(&service.spec) {
        return false;
    }

    fits_anywhere(core, &service.spec) && !has_broken_image(&service.spec) && !is_paused(service)
}

/// Returns whether the hook of the service's current revision has not succeeded.
pub fn awaits_hook(core: &Core, service: &ServiceView) -> bool {
    core.inspect().store().pre_start_state(&service.service) != PreStartState::Passed
}

/// Returns whether the service's update or rollback is paused.
pub fn is_paused(service: &ServiceView) -> bool {
    let rollout = service.rollout.as_ref();
    rollout.is_some_and(|rollout| rollout.state.is_paused())
}

/// Describes a route table whose backends differ from the serving tasks (E3).
pub fn stale_route(nodes: &Nodes, now: u64, core: &Core) -> Option<Violation> {
    for view in core.query().services() {
        let service = &view.service;
        let tasks: Vec<&Task> = live_tasks_of(core, service.id).collect();

        // Skip services whose tasks keep failing, because route tables always lag behind them.
        let may_fail = tasks.iter().any(|task| {
            let spec = core.inspect().parsed_spec(task.revision);
            spec.is_none_or(|spec| has_broken_image(spec))
        });
        if may_fail {
            continue;
        }

        for (frontend, target) in tcp_frontends(&view) {
            let serving: BTreeSet<TaskId> = tasks
                .iter()
                .filter(|task| has_running_agent(nodes, task))
                .map(|task| task.id)
                .filter(|task| serves(nodes, now, *task, Some(target)))
                .collect();
            if let Some(violation) = wrong_backends(nodes, &service.name, frontend, &serving) {
                return Some(violation);
            }
        }
    }

    None
}

/// Returns a service's TCP ingress ports and its routes, each with the container's port.
fn tcp_frontends(view: &ServiceView) -> Vec<(Frontend, u16)> {
    let mut frontends = Vec::new();

    for port in &view.service.ports {
        if port.mode == PublishMode::Ingress && port.protocol == Protocol::Tcp {
            frontends.push((Frontend::Port((port.protocol, port.published)), port.target));
        }
    }
    for route in &view.spec.routes {
        if let Some(to) = RouteTarget::of(view.service.id, route) {
            frontends.push((Frontend::Route(to), to.target));
        }
    }

    frontends
}

fn has_running_agent(nodes: &Nodes, task: &Task) -> bool {
    let node = task.node.and_then(|node| nodes.index_of(node));
    node.is_some_and(|n| nodes[n].core.is_some())
}

/// Describes a node that does not route a frontend of the service `name` to exactly the `serving`
/// tasks.
fn wrong_backends(
    nodes: &Nodes,
    name: &str,
    frontend: Frontend,
    serving: &BTreeSet<TaskId>,
) -> Option<Violation> {
    for (n, _) in nodes.running_cores() {
        let table = &nodes[n].mesh.table;
        let routed: BTreeSet<TaskId> = match table.backends(frontend) {
            Some(backends) => backends.iter().map(|backend| backend.task).collect(),
            None => BTreeSet::new(),
        };

        if routed != *serving {
            let message = format!(
                "n{n} routes {frontend} of {name} to {routed:?}, \
                 but the serving tasks are {serving:?}"
            );
            return Some(Violation::new("E3", message));
        }
    }

    None
}

/// Returns whether the service has no reservations, constraints or host ports, and its networks
/// have free addresses, so that any active node can run it. Its volumes must be on one active
/// node for each task.
pub fn fits_anywhere(core: &Core, spec: &ServiceSpec) -> bool {
    let resources = &spec.task.resources;
    if resources.reserve_nano_cpus != 0 || resources.reserve_memory != 0 {
        return false;
    }
    if !spec.task.placement.constraints.is_empty() || spec.host_ports().next().is_some() {
        return false;
    }
    if crate::sim::spec::has_volume(spec) && !are_volume_nodes_active(core) {
        return false;
    }
    if nodes_of_volumes(core, spec).len() > 1 {
        return false;
    }
    if spec.standby().is_some() && !can_have_primary(core, spec) {
        return false;
    }

    has_free_addresses(core, spec)
}

/// Returns whether the nodes of the service's volumes can have a primary, as can an active node.
fn can_have_primary(core: &Core, spec: &ServiceSpec) -> bool {
    let mut nodes = nodes_of_volumes(core, spec).into_iter();
    nodes.all(|node| can_have_copy(core, node)) && !suitable_nodes(core).is_empty()
}

/// Returns the nodes to which the named volumes of a spec are bound.
fn nodes_of_volumes(core: &Core, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    let store = core.inspect().store();
    let mounts = spec.task.container.mounts.iter();
    let bindings = mounts.filter_map(|mount| store.volume(mount.source.as_ref()?));
    bindings.map(|binding| binding.node).collect()
}

/// Returns whether every volume in the cluster is bound to a node that is alive and active.
fn are_volume_nodes_active(core: &Core) -> bool {
    core.inspect().store().volumes().all(|binding| {
        core.query().node(binding.node).is_some_and(|view| {
            view.liveness == Liveness::Alive && view.spec.availability == Availability::Active
        })
    })
}

/// Returns whether a simulated service is stateless. It does not use the product's own definition.
pub fn is_plainly_stateless(spec: &ServiceSpec) -> bool {
    let container = &spec.task.container;
    matches!(spec.mode, Mode::Replicated(2..))
        && !never_restarts(spec)
        && container.mounts.is_empty()
        && container.stop_after_disconnect.is_none()
}

/// Returns whether the tasks of a spec fail in every attempt.
pub fn has_broken_image(spec: &ServiceSpec) -> bool {
    ImageBehavior::from_name(&spec.task.container.image).is_broken()
}

/// Returns whether a task of the spec that has ended or was lost leaves its slot without a replica.
pub fn never_restarts(spec: &ServiceSpec) -> bool {
    spec.task.restart.condition == peer_model::spec::RestartCondition::None
}
