//! Conditions of services, and of the operations that replace their tasks: rollouts and drains.
//!
//! A service has at most one condition of each kind. It names one task as an example, so the length
//! of the list does not depend on the number of replicas.
//!
//! `survey` classifies a service's slots in one pass. `replicas`, `ports`, `rollouts` and `drains`
//! turn the result into conditions.
//!
//! [`crate::features::tasks::health`] finds the obstacle that keeps one task from running.

mod drains;
mod ports;
mod replicas;
mod rollouts;
mod survey;

use crate::features::tasks::health::{Obstacle, PROGRESS_GRACE, replacement_pause};
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use crate::state::cluster::ClusterState;
use drains::drained_nodes;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::NodeId;
use peer_model::jobs::PreStartState;
use peer_model::services::Service;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

/// Adds the conditions of all services, and of the drains that they block.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let ClusterState { store, specs, .. } = query.cluster;
    let drained = drained_nodes(query);

    for service in store.services() {
        let Some(spec) = specs.get(service.current) else {
            continue;
        };

        let survey = ServiceSurvey::new(*query, service, spec);
        for node in survey.nodes.intersection(&drained) {
            conditions.extend(survey.stuck_drain(*node));
        }

        // The internal job of a hook or a one-off command gets none of the conditions below.
        if service.owner.is_some() {
            continue;
        }
        conditions.extend(paused_task(query, service));
        conditions.extend(misplaced_labels(service, spec));

        // A scheduled job has no tasks between its runs. `jobs` reports their results.
        if spec.schedule.is_some() {
            continue;
        }

        conditions.extend(survey.crash_loop());
        conditions.extend(survey.failed_job());
        conditions.extend(survey.missing_replicas());
        conditions.extend(survey.provisional_replicas());
        conditions.extend(survey.closed_ports());
        conditions.extend(survey.port_conflict());
        conditions.extend(survey.paused_rollout());
        conditions.extend(survey.stuck_rollout(&drained));
        conditions.extend(survey.outdated_tasks());
        conditions.extend(survey.rollback());
        conditions.extend(survey.waiting_canary());
    }
}

/// Reports service labels among the container's labels. Not every client prints the warning that it
/// gets when it creates such a service.
fn misplaced_labels(service: &Service, spec: &ServiceSpec) -> Option<Condition> {
    Some(Condition::warning(
        ConditionKind::LabelMisplaced,
        Subject::service(&service.name),
        spec.misplaced_labels()?,
        format!(
            "use `deploy.labels` in the Compose file, or run `peer service update \
             --container-label-rm KEY --label-add KEY=VALUE {}`",
            service.name
        ),
    ))
}

/// Reports the first of a service's tasks whose container is paused.
fn paused_task(query: &Query<'_>, service: &Service) -> Option<Condition> {
    let store = &query.cluster.store;
    let task = store.tasks_of(service.id).find(|task| {
        task.desired.is_live() && store.status_of(task).is_some_and(|status| status.is_paused)
    })?;

    let container = store.status_of(task)?.container_id.as_deref()?;
    let hostname = &store.description(task.node?)?.hostname;
    Some(Condition::warning(
        ConditionKind::TaskPaused,
        Subject::service(&service.name),
        format!(
            "the container of task {} is paused",
            task.name(&service.name)
        ),
        format!("unless a backup is running, run `docker unpause {container:.12}` on {hostname}"),
    ))
}

/// The slots that share a fault.
#[derive(Default)]
struct Tally {
    count: usize,
    /// The first of the most serious obstacles.
    example: Option<Obstacle>,
}

impl Tally {
    fn add(&mut self, obstacle: Obstacle) {
        self.count += 1;

        // The lower of two severities is the more serious one.
        let example = self.example.as_ref();
        if example.is_none_or(|example| obstacle.severity < example.severity) {
            self.example = Some(obstacle);
        }
    }
}

/// The result of one pass over a service's tasks.
struct ServiceSurvey<'a> {
    query: Query<'a>,
    service: &'a Service,
    /// The spec of the current revision.
    spec: &'a ServiceSpec,
    /// The state of the hook that holds back the current revision.
    hook: PreStartState,
    /// The owned job that has one of the service's volumes to itself.
    volume_borrower: Option<&'a str>,
    /// The number of slots that have a live task, or a completed one of a job.
    slots: usize,
    crash_loops: Tally,
    /// The slots of a job that have no attempts left.
    failed_slots: Tally,
    /// The other slots that have no ready task.
    missing: Tally,
    /// Why a running task has no ready successor, by the node of the running task.
    blocked_successors: BTreeMap<NodeId, Obstacle>,
    /// Why the last successor of a task has failed, by the node of that task. The slot has no live
    /// successor while the leader waits to try again.
    failed_successors: BTreeMap<NodeId, Obstacle>,
    /// One of `failed_successors` whose node no longer meets the service's placement rules.
    misplaced: Option<Obstacle>,
    /// The slots that only a task of an earlier revision fills.
    outdated: Tally,
    /// The nodes on which tasks are running.
    nodes: BTreeSet<NodeId>,
    /// Those of `nodes` on which the restart policy keeps a task.
    unmovable: BTreeSet<NodeId>,
    /// The container ports on which a running task accepts no connections.
    closed_ports: BTreeSet<u16>,
    has_starting_task: bool,
    has_provisional_task: bool,
    /// When the service or one of its tasks last changed.
    last_change: WallTime,
}

impl ServiceSurvey<'_> {
    fn subject(&self) -> Subject {
        Subject::service(&self.service.name)
    }

    /// Returns the number of slots that should have a task now.
    fn desired_slots(&self) -> usize {
        let required = match self.spec.mode {
            Mode::Replicated(replicas) => replicas,
            Mode::ReplicatedJob { concurrent, total } => concurrent.min(total),
            Mode::Global | Mode::GlobalJob => 0,
        };
        self.slots.max(required as usize)
    }

    /// Returns the condition of the slots in `tally`. `verb` describes what they have in common.
    fn describe(&self, kind: ConditionKind, tally: &Tally, verb: &str) -> Option<Condition> {
        let example = tally.example.as_ref()?;
        let summary = format!("{} of {} tasks {verb}", tally.count, self.desired_slots());
        Some(with_obstacle(kind, self.subject(), &summary, example))
    }

    /// Returns true if no task has changed for longer than the pauses of a replacement can explain.
    fn is_idle(&self) -> bool {
        if self.has_starting_task {
            return false;
        }

        let pause = PROGRESS_GRACE.saturating_add(replacement_pause(self.spec));
        age(&self.query, self.last_change) >= pause
    }
}

/// Returns a condition whose cause is `summary`, followed by the task that shows it.
fn with_obstacle(
    kind: ConditionKind,
    subject: Subject,
    summary: &str,
    obstacle: &Obstacle,
) -> Condition {
    Condition {
        severity: obstacle.severity.clone(),
        kind,
        subject,
        cause: format!("{summary}: {}", obstacle.cause),
        fix: obstacle.fix.clone(),
    }
}
