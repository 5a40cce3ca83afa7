//! Invariants of tasks and their placement.
//!
//! - P2: a task runs on one node only.
//! - P4: a task's node satisfies its constraints and has capacity for it.
//! - P5: a task has at most one running container.
//! - P8: a slot of an at-most-once service has at most one running container.
//! - E2: two tasks on one node never bind the same host port.
//! - U3: a paused update creates no new tasks, and only a rollback returns a slot to the old
//!   revision.

use super::Violation;
use peer_model::ids::TaskId;
use peer_model::record::RevisionId;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{NodeAttribute, Protocol, ServiceSpec};
use peer_model::tasks::Task;
use std::collections::BTreeSet;

/// Checks P2 and P5 for a task that runs on `node`. `container_nodes` lists the node of each
/// running container of the task, including this one.
pub fn check_single_container(
    task: TaskId,
    node: usize,
    container_nodes: impl IntoIterator<Item = usize>,
) -> Option<Violation> {
    let (here, elsewhere): (Vec<usize>, Vec<usize>) = container_nodes
        .into_iter()
        .partition(|container_node| *container_node == node);

    if here.len() > 1 {
        let text = format!("n{node} runs {} containers of task {task:?}", here.len());
        return Some(Violation::new("P5", text));
    }

    if let Some(other) = elsewhere.first() {
        let text = format!("task {task:?} runs on n{node} and on n{other}");
        return Some(Violation::new("P2", text));
    }

    None
}

/// Checks P8 after a container of `task` started on `node` in an at-most-once slot. `others` lists
/// the task and the node of each running container in that slot.
pub fn check_at_most_once(
    task: TaskId,
    node: usize,
    others: impl IntoIterator<Item = (TaskId, usize)>,
) -> Option<Violation> {
    let (other, other_node) = others.into_iter().find(|(other, _)| *other != task)?;

    let text = format!(
        "task {task:?} started on n{node} while {other:?} of the same at-most-once slot runs on \
         n{other_node}"
    );
    Some(Violation::new("P8", text))
}

/// Returns whether `task` uses the revision of a paused rollout although the previous revision is
/// available (U3).
///
/// `current` is the service's desired revision. `spec` returns the spec of a revision that still
/// exists. Two revisions count as the same if switching between them would not replace containers.
pub fn uses_paused_revision(
    task: &Task,
    rollout: Option<&Rollout>,
    current: Option<RevisionId>,
    spec: impl Fn(RevisionId) -> Option<ServiceSpec>,
) -> bool {
    let Some(rollout) = rollout else {
        return false;
    };
    if !rollout.state.is_paused() || Some(rollout.to) != current || task.revision != rollout.to {
        return false;
    }

    // Without another revision to use, the task has no alternative.
    let Some(previous) = rollout.from.filter(|from| *from != rollout.to) else {
        return false;
    };

    match (spec(previous), spec(rollout.to)) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(previous), Some(paused)) => paused.needs_replacement(&previous),
    }
}

/// Returns whether `task` replaces a task of the rollout's target revision with the previous
/// revision, although the rollout is neither paused nor rolling back (U3).
pub fn reverts_without_rollback(
    task: &Task,
    replaced: Option<&Task>,
    rollout: Option<&Rollout>,
    current: Option<RevisionId>,
) -> bool {
    let (Some(replaced), Some(rollout)) = (replaced, rollout) else {
        return false;
    };

    // The rollout is outdated, or it is expected to use the previous revision.
    if Some(rollout.to) != current || rollout.state.is_rollback() || rollout.state.is_paused() {
        return false;
    }

    let uses_previous_revision = rollout.from == Some(task.revision) && task.revision != rollout.to;
    uses_previous_revision && replaced.revision == rollout.to
}

/// Returns the first hostname constraint that the node does not satisfy. Simulated services use no
/// other constraints.
pub fn unmet_constraint(spec: &ServiceSpec, hostname: &str) -> Option<String> {
    for constraint in &spec.task.placement.constraints {
        if constraint.attribute != NodeAttribute::Hostname {
            continue;
        }

        let is_equal = constraint.value.eq_ignore_ascii_case(hostname);
        if is_equal != constraint.equal {
            let operator = if constraint.equal { "==" } else { "!=" };
            return Some(format!("node.hostname {operator} {}", constraint.value));
        }
    }
    None
}

/// The resources and host ports that the tasks of one node reserve.
#[derive(Debug, Default)]
pub struct Reservations {
    nano_cpus: u64,
    memory: u64,
    ports: BTreeSet<(Protocol, u16)>,
    duplicate_port: Option<u16>,
}

impl Reservations {
    /// Adds the reservations of one task.
    pub fn add(&mut self, spec: &ServiceSpec) {
        self.nano_cpus += spec.task.resources.reserve_nano_cpus;
        self.memory += spec.task.resources.reserve_memory;

        for port in spec.host_ports().filter(|port| port.published != 0) {
            let is_new = self.ports.insert((port.protocol, port.published));
            if !is_new {
                self.duplicate_port = Some(port.published);
            }
        }
    }

    /// Like [`Self::check_capacity`] after adding one task, but only for the resources and the
    /// ports that this task reserves. A task cannot exceed what it does not use.
    pub fn check_addition(
        mut self,
        spec: &ServiceSpec,
        nano_cpus: u64,
        memory: u64,
    ) -> Option<(&'static str, String)> {
        let resources = &spec.task.resources;
        if resources.reserve_nano_cpus == 0 {
            self.nano_cpus = 0;
        }
        if resources.reserve_memory == 0 {
            self.memory = 0;
        }
        self.duplicate_port = None;

        self.add(spec);
        self.check_capacity(nano_cpus, memory)
    }

    /// Returns the invariant id and a message if a port is bound twice (E2) or the reservations
    /// exceed the capacity (P4). A capacity of 0 means unknown and is not checked.
    pub fn check_capacity(&self, nano_cpus: u64, memory: u64) -> Option<(&'static str, String)> {
        if let Some(port) = self.duplicate_port {
            return Some(("E2", format!("two tasks bind host port {port}")));
        }

        let text = describe_excess("nano CPUs", self.nano_cpus, nano_cpus)
            .or_else(|| describe_excess("bytes", self.memory, memory))?;
        Some(("P4", text))
    }
}

/// Returns a message if more than a known `capacity` is reserved.
fn describe_excess(unit: &str, reserved: u64, capacity: u64) -> Option<String> {
    if capacity == 0 || reserved <= capacity {
        return None;
    }

    Some(format!(
        "{reserved} {unit} are reserved, but the capacity is {capacity}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_container_of_task_is_a_violation() {
        let invariant_id = |container_nodes: &[usize]| {
            check_single_container(
                TaskId::from_u128(1),
                container_nodes[0],
                container_nodes.iter().copied(),
            )
            .map(|violation| violation.invariant)
        };
        assert_eq!(invariant_id(&[3]), None);
        assert_eq!(invariant_id(&[3, 3]), Some("P5"));
        assert_eq!(invariant_id(&[3, 4]), Some("P2"));
    }

    #[test]
    fn second_container_in_at_most_once_slot_violates_p8() {
        let task = TaskId::from_u128;
        assert_eq!(check_at_most_once(task(1), 0, [(task(1), 0)]), None);
        assert_eq!(
            check_at_most_once(task(1), 0, [(task(1), 0), (task(2), 3)]).map(|v| v.invariant),
            Some("P8")
        );
    }
}
