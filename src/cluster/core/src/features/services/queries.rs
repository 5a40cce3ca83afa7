//! Queries for services. The module `history` has those for their revisions.
//!
//! A service has the same id as its [predecessor](crate::features::services::commands).

mod history;

use crate::machinery::cluster_events;
use crate::machinery::planning::{node_infos, reconcile_input};
use crate::machinery::query::view::{RebalanceError, ServiceView};
use crate::machinery::query::{Query, is_id_prefix};
use crate::state::cluster::ClusterState;
use peer_model::ids::ServiceId;
use peer_model::jobs::{PreStartState, Run, RunOutcome};
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_model::services::rebalance::Moves;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use std::collections::BTreeSet;

impl Query<'_> {
    /// Returns all services whose current revision has arrived.
    pub fn services(&self) -> Vec<ServiceView> {
        self.cluster
            .store
            .services()
            .filter_map(|service| self.service(service.id))
            .collect()
    }

    /// Returns a service, or `None` if it does not exist or its current revision has not arrived.
    pub fn service(&self, id: ServiceId) -> Option<ServiceView> {
        let service = self.cluster.store.service(id)?;
        let mut counts = TaskCounts::default();
        for task in self.cluster.store.tasks_of(id) {
            self.count_task(&mut counts, task);
        }
        self.service_view(service, &counts)
    }

    /// Returns the ids of the services that satisfy `matches`, given their current spec.
    pub fn filter_services(
        &self,
        matches: impl Fn(&Service, &ServiceSpec) -> bool,
    ) -> Vec<ServiceId> {
        let ClusterState { store, specs, .. } = self.cluster;
        let mut ids = Vec::new();
        for service in store.services() {
            if let Some(spec) = specs.get(service.current)
                && matches(service, spec)
            {
                ids.push(service.id);
            }
        }
        ids
    }

    /// Returns the ids of the services that an id, a name or an id prefix can refer to. The result
    /// can include the id of a removed service, whose tasks may still exist.
    pub fn find_services(&self, reference: &str) -> Vec<ServiceId> {
        let store = &self.cluster.store;
        let by_name = ServiceId::from_name(self.cluster.id, reference);

        let mut ids = Vec::new();
        if let Ok(id) = reference.parse() {
            ids.push(id);
        }
        ids.push(by_name);

        // A name takes precedence over a prefix.
        if store.service(by_name).is_none() && is_id_prefix(reference) {
            for service in store.services() {
                if service.public_id().to_string().starts_with(reference) {
                    ids.push(service.id);
                }
            }
        }
        ids
    }

    /// Adds one task to its service's counts.
    fn count_task(&self, counts: &mut TaskCounts, task: &Task) {
        let status = self.cluster.store.status_of(task);

        let is_complete = status.is_some_and(|status| status.phase == TaskPhase::Complete);
        // `Remove` is the last desired state. Such a task is about to be deleted, and does not
        // count.
        if is_complete && task.desired < DesiredState::Remove {
            let run = RunKey {
                revision: task.revision,
                number: task.run,
            };
            counts.completed.insert((run, task.slot));
        }

        if !task.desired.is_live() {
            return;
        }

        if self.is_task_running(task) {
            counts.running += 1;
        }
        if !status.is_some_and(|status| status.has_ended() && status.will_not_restart) {
            counts.unfinished += 1;
        }
        if counts.unscheduled_reason.is_empty() {
            counts.unscheduled_reason = match task.node {
                None => task.message.clone(),
                Some(_) => self.data_wait_reason(task).unwrap_or_default(),
            };
        }
    }

    /// Returns the moves that would even out each of `services`, if they are rebalanced in this
    /// order. For a service that is being rebalanced, returns the remaining moves.
    pub fn rebalance_plan(&self, services: &[ServiceId]) -> Vec<Result<Moves, RebalanceError>> {
        let nodes = node_infos(self.cluster);
        peer_orchestrator::plan_rebalance(&reconcile_input(self.cluster, &nodes), services)
    }

    /// Builds a service's view. Returns `None` until the revision's record has arrived.
    fn service_view(&self, service: &Service, counts: &TaskCounts) -> Option<ServiceView> {
        let ClusterState { store, specs, .. } = self.cluster;
        let current = service.current;
        let revision = store.revision(service.id, current)?;
        let spec = specs.get(current)?.clone();

        // Swarm's `PreviousSpec`. The target of a rollback is reported only if it is another one.
        let previous = service.before_last_write;
        let rollback_target = service.previous.filter(|id| Some(*id) != previous);
        let spec_json_of = |id| Some(self.spec_json(store.revision(service.id, id)?));

        let desired = counts.desired(&spec);
        let current_run = self.latest_executed_run(service);
        let completed = counts.completed_slots(service, &spec, current_run);

        let virtual_ips = store.virtual_ips(service.id);
        let latest_canary = self.latest_canary(service);

        Some(ServiceView {
            service: service.clone(),
            index: self.index(&Key::Service(service.id)),
            spec_json: self.spec_json(revision),
            spec,
            previous: previous.and_then(|id| Some((id, spec_json_of(id)?))),
            rollback_json: rollback_target.and_then(spec_json_of),
            rollout: self.rollout_view(service, &counts.unscheduled_reason),
            progress: self.service_progress(service),
            running: counts.running,
            desired,
            completed,
            current_run: current_run.cloned(),
            port_conflicts: self.routes.port_conflicts_of(service.id, store),
            virtual_ips: virtual_ips
                .map(|record| record.addresses.clone())
                .unwrap_or_default(),
            remaining_moves: store.moves(service.id).map_or(0, Moves::len),
            awaited_step: match store.pre_start_state(service) {
                PreStartState::Running(step) => Some(step),
                _ => None,
            },
            canary: latest_canary.and_then(|id| self.canary_status(service, id)),
        })
    }

    /// Returns the rollout of the service's current revision, if it has started.
    fn current_rollout(&self, service: &Service) -> Option<&Rollout> {
        let rollout = self.cluster.store.rollout(service.id)?;
        (rollout.to == service.current).then_some(rollout)
    }

    /// Returns the current rollout. While it is active, its message includes why a task waits.
    fn rollout_view(&self, service: &Service, unscheduled_reason: &str) -> Option<Rollout> {
        let mut rollout = self.current_rollout(service)?.clone();
        if rollout.state.is_active() && !unscheduled_reason.is_empty() {
            rollout.message = format!("{}; waiting: {unscheduled_reason}", rollout.message);
        }

        let release = rollout.canary.as_ref();
        let status = release.and_then(|canary| self.canary_status(service, canary.id));
        if status.is_some_and(|status| status.verdict == peer_model::canary::NOT_ANALYZED) {
            rollout.message.push_str("; the canary was not analyzed");
        }
        Some(rollout)
    }

    /// Returns a service's name and the change id, as events show it, of its *requested* revision:
    /// the one that an operator selected last, even if it was rolled back automatically.
    pub fn change_of_service(&self, id: ServiceId) -> Option<(String, String)> {
        let service = self.cluster.store.service(id)?;
        let change = cluster_events::change_id(service.requested());
        Some((service.name.clone(), change))
    }
}

/// Identifies one run of a job. Only a job that keeps a record of its runs, such as a scheduled
/// one, numbers them. For any other, `number` is `None`, and each revision is one run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RunKey {
    revision: RevisionId,
    number: Option<u64>,
}

/// Task counts of one service.
#[derive(Default)]
struct TaskCounts {
    /// The number of desired tasks that are running.
    running: u32,
    /// The number of desired tasks that have not ended permanently.
    unfinished: u32,
    /// The slots that have completed successfully, in each run of a job.
    completed: BTreeSet<(RunKey, Slot)>,
    /// The reason why a task is still unscheduled, or an empty string.
    unscheduled_reason: String,
}

impl TaskCounts {
    /// Returns the number of tasks that a service with this `spec` should run now.
    fn desired(&self, spec: &ServiceSpec) -> u32 {
        // Between its runs, a scheduled job needs no task.
        if spec.schedule.is_some() {
            return self.unfinished;
        }

        match spec.mode {
            Mode::Replicated(replicas) => replicas,
            Mode::ReplicatedJob { concurrent, .. } => concurrent,
            Mode::Global | Mode::GlobalJob => self.unfinished,
        }
    }

    /// Returns the number of slots that have completed a job's `recorded_run`, or else its current
    /// revision. It is 0 for a service that is not a job.
    fn completed_slots(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        recorded_run: Option<&Run>,
    ) -> u32 {
        if let Some(run) = recorded_run {
            return self.completed_of_recorded(run, &spec.mode);
        }
        if !spec.mode.is_job() {
            return 0;
        }

        // The slots that had completed before the restore of a backup have no tasks.
        let restored = service
            .restored_progress()
            .map_or(0, |run| run.completed.len());
        let restored = u32::try_from(restored).unwrap_or(u32::MAX);
        self.completed_of(service.current, None)
            .saturating_add(restored)
    }

    /// Returns the number of slots that have completed one run of a job.
    fn completed_of(&self, revision: RevisionId, number: Option<u64>) -> u32 {
        let run = RunKey { revision, number };
        let of_run = self.completed.iter().filter(|(key, _)| *key == run);
        u32::try_from(of_run.count()).unwrap_or(u32::MAX)
    }

    /// Returns the number of slots that have completed a recorded run of a job with this `mode`.
    fn completed_of_recorded(&self, run: &Run, mode: &Mode) -> u32 {
        let counted = self.completed_of(run.revision, Some(run.number));
        let Mode::ReplicatedJob { total, .. } = *mode else {
            return counted;
        };

        // The task history may have lost the run's tasks.
        if run.outcome() == Some(RunOutcome::Succeeded) {
            return total;
        }

        // An update may have reduced the total since the run began.
        counted.min(total)
    }
}
