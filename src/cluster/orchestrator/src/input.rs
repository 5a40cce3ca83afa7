//! The cluster state that the orchestrator reads.

use peer_model::canary::{Canary, CanaryCommand, Verdict};
use peer_model::ids::ObjectId;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::jobs::{JobRuns, PreStartRun, PreStartState};
use peer_model::record::RevisionId;
use peer_model::secrets::FileRef;
use peer_model::services::Service;
use peer_model::services::progress::Progress;
use peer_model::services::rebalance::{Moves, RebalancePolicy};
use peer_model::services::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task, TaskStatus};
use peer_model::volumes::{Bindings, VolumeBinding};
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Lookups in the replicated records. The cost of each lookup must be proportional to its result.
pub trait Records {
    /// Iterates over all services in id order.
    fn services(&self) -> Box<dyn Iterator<Item = &Service> + '_>;
    /// Returns a service, unless it was removed.
    fn service(&self, id: ServiceId) -> Option<&Service>;
    /// Returns a service's latest rollout.
    fn rollout(&self, service: ServiceId) -> Option<&Rollout>;
    /// Returns the stored verdicts on a service: whether it is in progress, converged or failed.
    fn progress(&self, service: ServiceId) -> Option<&Progress>;
    /// Returns the requests of operators for a service's canary release.
    fn canary_command(&self, service: ServiceId) -> Option<&CanaryCommand>;
    /// Returns the remaining moves of a service's rebalancing.
    fn moves(&self, service: ServiceId) -> Option<&Moves>;
    /// Iterates over the committed runs of the jobs that a service owns, and over its own if it has
    /// a schedule.
    fn runs_owned_by(&self, owner: ServiceId) -> Box<dyn Iterator<Item = &JobRuns> + '_>;

    /// Iterates over the tasks that match `filter`, in a deterministic order.
    fn tasks(&self, filter: TaskFilter) -> Box<dyn Iterator<Item = &Task> + '_>;
    /// Returns a task.
    fn task(&self, id: TaskId) -> Option<&Task>;
    /// Returns the latest status that the task's node has reported.
    fn status(&self, task: &Task) -> Option<&TaskStatus>;
    /// Iterates over the bindings of all volumes.
    fn volumes(&self) -> Box<dyn Iterator<Item = &VolumeBinding> + '_>;
    /// Returns a volume's binding.
    fn volume(&self, name: &str) -> Option<&VolumeBinding>;
    /// Returns the lookups that a spec needs to find its bound volumes.
    fn bindings(&self) -> &dyn Bindings;
    /// Returns whether a secret or config is a template that is rendered separately for each task.
    /// Such a file can give a slot an identity, so the orchestrator does not run two of its tasks
    /// at once by its own choice.
    fn is_template(&self, file: &FileRef) -> bool;
}

/// Selects tasks for [`Records::tasks`].
#[derive(Debug, Clone, Copy)]
pub enum TaskFilter {
    /// All tasks, including those of removed services.
    All,
    /// The tasks of one service.
    Service(ServiceId),
    /// The tasks of one slot.
    Slot(ServiceId, Slot),
    /// The tasks that are assigned to one node.
    Node(NodeId),
}

/// The parsed spec of each revision. Revisions that are missing from the local store are omitted.
pub type Specs = BTreeMap<RevisionId, Arc<ServiceSpec>>;

/// The cluster state that [`Orchestrator::reconcile`](crate::Orchestrator::reconcile) reads.
pub struct ReconcileInput<'a> {
    /// The services, tasks and volumes.
    pub records: &'a dyn Records,
    /// The specs of all services.
    pub specs: &'a Specs,
    /// All nodes.
    pub nodes: &'a BTreeMap<NodeId, NodeInfo>,
    /// Number of ended tasks to keep per slot.
    pub history_limit: usize,
    /// Returns whether a previous leader wrote the task's record. If such a task has no node, that
    /// leader may have assigned one in a write that this node has not received.
    pub is_inherited: Box<dyn Fn(TaskId) -> bool + 'a>,
    /// Returns a network on which a new task with this spec cannot get an address, and the reason.
    pub address_shortage: AddressShortage<'a>,
    /// Returns the result of the traffic analysis for a service's active canary release.
    pub assess_canary: Assessor<'a>,
    /// When to rebalance services without a request.
    pub rebalance_policy: RebalancePolicy,
    /// How long a node must have been ready before tasks are moved to it without a request.
    pub rebalance_delay: Duration,
}

/// The type of [`ReconcileInput::address_shortage`].
pub type AddressShortage<'a> = Box<dyn Fn(&ServiceSpec) -> Option<(ObjectId, String)> + 'a>;

/// The type of [`ReconcileInput::assess_canary`].
pub type Assessor<'a> = Box<dyn Fn(ServiceId, &Canary) -> Assessment + 'a>;

/// The result of the traffic analysis of a canary release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assessment {
    /// How the new revision compares with the stable one. If [`Verdict::is_worse`] is true, the
    /// release is rolled back.
    pub verdict: Verdict,
    /// One sentence that explains the verdict. It becomes part of the message of a rollback.
    pub summary: String,
    /// True if the current step has had enough traffic for the policy's analysis, and has reached
    /// its `min_requests`.
    pub has_enough_traffic: bool,
}

impl<'a> ReconcileInput<'a> {
    /// Iterates over a service's tasks, each with its latest status.
    pub(super) fn tasks_of(
        &self,
        service: ServiceId,
    ) -> impl Iterator<Item = (&'a Task, Option<&'a TaskStatus>)> {
        let records = self.records;
        records
            .tasks(TaskFilter::Service(service))
            .map(move |task| (task, records.status(task)))
    }

    /// Returns the rollout of the service's current revision. Any other rollout is obsolete.
    pub(super) fn current_rollout(&self, service: &Service) -> Option<&'a Rollout> {
        self.records
            .rollout(service.id)
            .filter(|rollout| rollout.to == service.current)
    }

    /// Returns whether the service is a job that runs only what its [`JobRuns`] list.
    pub(super) fn has_recorded_runs(&self, service: &Service) -> bool {
        let spec = self.specs.get(&service.current);
        // Only the job of a pre-start hook or of a one-off command has an owner.
        service.owner.is_some() || spec.is_some_and(|spec| spec.schedule.is_some())
    }

    /// Returns the committed runs of a job.
    pub(super) fn job_runs(&self, job: &Service) -> Option<&'a JobRuns> {
        self.runs_of(job.owner.unwrap_or(job.id), job.id)
    }

    fn runs_of(&self, owner: ServiceId, job: ServiceId) -> Option<&'a JobRuns> {
        let mut owned = self.records.runs_owned_by(owner);
        owned.find(|runs| runs.job == job)
    }

    /// Returns the state of the hook (the pre-start job) that the service's current revision waits
    /// for.
    pub(super) fn pre_start_state(&self, service: &Service) -> PreStartState {
        self.hook_state(service, service.pre_start)
    }

    /// Returns the state of one of the service's hooks. The absence of a hook counts as passed.
    pub(super) fn hook_state(&self, service: &Service, hook: Option<PreStartRun>) -> PreStartState {
        match hook {
            Some(hook) if !is_injected(Bug::IgnoresPreStart) => {
                hook.state(self.runs_of(service.id, hook.job))
            }
            _ => PreStartState::Passed,
        }
    }

    /// Returns the remaining moves of a service's rebalancing, if there are any.
    pub(super) fn moves(&self, service: ServiceId) -> Option<&'a Moves> {
        self.records
            .moves(service)
            .filter(|moves| !moves.is_empty())
    }
}
