//! Checks of the list of conditions in a cluster that is at rest.
//!
//! - O1: if a service or a drain is not in its desired state, every node has a condition that names
//!   the subject and the cause.
//! - O2: no node has such a condition for a service that is in its desired state.
//!
//! The state of a service comes from the simulated containers, not from the tasks' statuses.

use super::desired_state::{awaits_hook, has_broken_image, is_paused};
use super::live_tasks_of;
use super::runs::RunChecker;
use crate::invariants::Violation;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::view::ServiceView;
use peer_model::nodes::{Availability, Liveness};
use peer_model::problem::{ConditionKind, Subject};
use peer_model::spec::Mode;
use peer_model::tasks::{Slot, Task};
use std::collections::BTreeSet;

/// The kinds that explain a slot without a serving task.
const SHORTAGE_KINDS: [ConditionKind; 2] =
    [ConditionKind::ReplicasMissing, ConditionKind::CrashLoop];
/// The further kinds that explain a job's slot that no task has completed.
const JOB_KINDS: [ConditionKind; 2] = [ConditionKind::JobFailed, ConditionKind::RunFailed];
/// The kinds that explain a hook that has ended without success.
const HOOK_KINDS: [ConditionKind; 2] = [
    ConditionKind::PreStartFailed,
    ConditionKind::PreStartUnknown,
];
/// The kinds that a service in its desired state must not have.
const FAULT_KINDS: [ConditionKind; 7] = [
    ConditionKind::ReplicasMissing,
    ConditionKind::CrashLoop,
    ConditionKind::JobFailed,
    ConditionKind::PreStartFailed,
    ConditionKind::PreStartUnknown,
    ConditionKind::RolloutPaused,
    ConditionKind::RolloutStuck,
];

/// A condition that every node must have.
#[derive(Debug)]
struct Requirement {
    subject: Subject,
    /// The condition has one of these kinds.
    kinds: Vec<ConditionKind>,
    /// Its cause contains one of these texts. Any cause is accepted if there are none.
    causes: Vec<String>,
}

/// Describes a node whose list lacks a condition (O1), or has a false one (O2).
pub fn wrong_conditions(nodes: &Nodes, runs: &RunChecker, now: u64) -> Option<Violation> {
    let (_, leader) = nodes.leader_core(now)?;

    let mut required = Vec::new();
    let mut healthy = BTreeSet::new();
    for service in &leader.query().services() {
        let state = ServiceTruth::new(nodes, runs, now, leader, service);
        required.extend(state.requirements());
        if state.is_healthy() {
            healthy.insert(state.subject());
        }
    }

    for (n, core) in nodes.running_cores() {
        let conditions = core.query().conditions();

        for requirement in &required {
            let is_met = conditions.iter().any(|condition| {
                let mut causes = requirement.causes.iter();
                let has_cause = requirement.causes.is_empty()
                    || causes.any(|cause| condition.cause.contains(cause.as_str()));
                condition.subject == requirement.subject
                    && requirement.kinds.contains(&condition.kind)
                    && has_cause
            });
            if !is_met {
                let message = format!("n{n} lacks {requirement:?}; it has {conditions:?}");
                return Some(Violation::new("O1", message));
            }
        }

        let false_alarm = conditions.iter().find(|condition| {
            healthy.contains(&condition.subject) && FAULT_KINDS.contains(&condition.kind)
        });
        if let Some(condition) = false_alarm {
            let message = format!("n{n} reports a healthy service: {condition}");
            return Some(Violation::new("O2", message));
        }
    }

    None
}

/// The live tasks of one service, by whether their containers serve.
struct ServiceTruth<'a> {
    leader: &'a Core,
    service: &'a ServiceView,
    serving: Vec<&'a Task>,
    /// The other tasks, except those of a global service on nodes that are down, and those that
    /// have completed their part of a job.
    idle: Vec<&'a Task>,
}

impl<'a> ServiceTruth<'a> {
    fn new(
        nodes: &Nodes,
        runs: &RunChecker,
        now: u64,
        leader: &'a Core,
        service: &'a ServiceView,
    ) -> Self {
        let mut serving = Vec::new();
        let mut idle = Vec::new();

        for task in live_tasks_of(leader, service.service.id) {
            if service.spec.mode.is_job() && runs.has_completed(task.id) {
                continue;
            }

            // The pending task of a global service has its node only in its slot.
            let node = match task.slot {
                Slot::Node(node) => Some(node),
                Slot::Replica(_) => task.node,
            };
            let node = node.and_then(|node| leader.query().node(node));
            let is_down = node.is_some_and(|node| node.liveness == Liveness::Down);
            if is_down && service.spec.mode == Mode::Global {
                continue;
            }

            let mut containers = nodes.iter().flat_map(|node| node.engine.running(task.id));
            if !is_down && containers.any(|container| container.serves(now)) {
                serving.push(task);
            } else {
                idle.push(task);
            }
        }

        Self {
            leader,
            service,
            serving,
            idle,
        }
    }

    fn subject(&self) -> Subject {
        Subject::service(&self.service.service.name)
    }

    fn is_rolling(&self) -> bool {
        let rollout = self.service.rollout.as_ref();
        rollout.is_some_and(|rollout| rollout.state.is_active())
    }

    fn is_healthy(&self) -> bool {
        let may_fail = self.serving.iter().any(|task| {
            let spec = self.leader.inspect().parsed_spec(task.revision);
            spec.is_none_or(|spec| has_broken_image(spec))
        });
        if may_fail || self.is_rolling() || is_paused(self.service) || !self.idle.is_empty() {
            return false;
        }
        if awaits_hook(self.leader, self.service) {
            return false;
        }

        match self.service.spec.mode {
            Mode::Replicated(replicas) => self.serving.len() == replicas as usize,
            _ => !self.serving.is_empty(),
        }
    }

    /// Returns the kinds that explain a paused rollout.
    fn pause_kinds(&self) -> Vec<ConditionKind> {
        let mut kinds = vec![ConditionKind::RolloutPaused];
        if self.service.service.pre_start.is_some() {
            kinds.extend(HOOK_KINDS);
        }

        kinds
    }

    fn requirements(&self) -> Vec<Requirement> {
        let mut required = Vec::new();

        let filled: BTreeSet<_> = self.serving.iter().map(|task| task.slot).collect();
        let mut unfilled = self.idle.clone();
        unfilled.retain(|task| !filled.contains(&task.slot));
        if !unfilled.is_empty() {
            let mut kinds = Vec::from(SHORTAGE_KINDS);
            if self.service.spec.mode.is_job() {
                kinds.extend(JOB_KINDS);
            }
            required.push(Requirement {
                subject: self.subject(),
                kinds,
                causes: pending_reasons(&unfilled),
            });
        }

        if awaits_hook(self.leader, self.service) {
            required.push(Requirement {
                subject: self.subject(),
                kinds: HOOK_KINDS.into(),
                causes: Vec::new(),
            });
        }

        if is_paused(self.service) {
            required.push(Requirement {
                subject: self.subject(),
                kinds: self.pause_kinds(),
                causes: Vec::new(),
            });
        } else if self.is_rolling() {
            let mut kinds = Vec::from(SHORTAGE_KINDS);
            kinds.push(ConditionKind::RolloutStuck);
            required.push(Requirement {
                subject: self.subject(),
                kinds,
                causes: pending_reasons(&self.idle),
            });
        }

        for task in &self.serving {
            required.extend(self.stuck_drain(task));
        }
        required
    }

    /// Returns the requirement for a serving task, if its node is drained.
    fn stuck_drain(&self, task: &Task) -> Option<Requirement> {
        let query = self.leader.query();
        let node = query.node(task.node?)?;
        if node.spec.availability != Availability::Drain {
            return None;
        }

        Some(Requirement {
            subject: Subject::node(query.hostname(node.id)),
            kinds: vec![ConditionKind::DrainStuck],
            causes: pending_reasons(&self.idle),
        })
    }
}

/// Returns the scheduler's reasons, without their advice, if none of the `tasks` has a node.
fn pending_reasons(tasks: &[&Task]) -> Vec<String> {
    if tasks.iter().any(|task| task.node.is_some()) {
        return Vec::new();
    }

    tasks
        .iter()
        .filter_map(|task| task.message.split(": ").next())
        .map(str::to_owned)
        .collect()
}
