//! The orchestrator, which reconciles the desired state of services with their observed state.
//!
//! The leader calls [`Orchestrator::reconcile`], which performs no I/O and returns the records to
//! write.
//!
//! A new spec, a rollback, a drain, a changed constraint, a rebalancing, a failed node and a task
//! that keeps failing on its node all lead to the same action: replace the task. They share one
//! disruption budget per service.
//!
//! All state that must survive a leader change is stored in replicated records. [`Orchestrator`]
//! holds only what a new leader can rebuild from the records or by waiting.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - A slot is **loaded** if the current reconciliation has read its tasks.
//! - A rollout is an **update** or a **rollback**.
//! - A **plan** is the result of one call to [`Orchestrator::reconcile`].
//! - A task is **live** if its desired state is `Ready` or `Running`. It is **serving** if it is
//!   reported as running and its node is not down. Neither implies the other.
//! - A task is **placed** if it has a node. With the desired state `Ready` it is only **prepared**:
//!   its node pulls the image and creates the container, but does not start it.
//! - An **attempt** is one run of a task's container. A restart on the same node is a new attempt.
//! - A task has **completed** if it exited with code 0, and [`ServiceSpec::may_complete`] holds.
//!   That is a success. Every other exit is a failure.
//! - An **at-most-once** task has `--stop-after-disconnect`, and runs only while it has a run
//!   permit.
//! - A node is **lost** if it is down or removed, or if its engine has stayed unreachable.
//! - A slot's **current** task serves it, or is expected to. Its **successor** is replacing it.
//! - The **target** revision is the one that all slots should run in the end. A task is
//!   **outdated** if it must be replaced in order to run the revision of its slot.
//! - A **hook** is a pre-start job that must succeed before the tasks of a revision start.
//! - A job with **recorded runs** has a schedule, or is a hook or a one-off command. Each of its
//!   tasks starts only with a **grant**: an entry in the job's committed record.
//! - **Soft state** is what the leader keeps only in memory, such as timers and run permits.
//!
//! # Incremental reconciliation
//!
//! The unit of work is the slot. A change of a task or of its status puts only that task's slot on
//! the `worklist`, and so does a timer. `slot_index` has the totals that a slot needs from the
//! other slots of its service, and `reservations` has the state of the scheduler. A change of a
//! service or of its rollout makes all of its slots due. A change of a node makes all services due.
//!
//! A decision that depends on the time must therefore set a timer for its slot. For this reason,
//! some checks take `&mut self`.
//!
//! # Invariants
//!
//! - Reconciliation is idempotent: `reconcile(apply(reconcile(x)))` contains no changes.
//! - Reconciling the due slots gives the same changes as reconciling all slots.
//! - A task's desired state only advances.
//! - A task's node never changes once it is set.
//! - The last serving task of a slot is stopped only after its successor was observed serving
//!   (start-first) or ready to start (stop-first).
//!
//! # Modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | `rolling_update` | Fills the slots of long-running services and replaces their tasks |
//! | `replacement_rules` | Why a task is replaced, and in which update order |
//! | `disruption_budget` | How many tasks are replaced at the same time |
//! | `job` | Services that run to completion |
//! | `runs` | The recorded runs of a job: its schedule, its grants, its timeout and its result |
//! | `pre_start` | Holds a rollout back until its pre-start hook has succeeded |
//! | `slots` | Selects the slots that a service should have, and groups their tasks by role |
//! | `placement` | Assigns tasks to nodes |
//! | `slot_revisions` | Which revision each slot should run |
//! | `observed_state` | Queries about the state of tasks and nodes |
//! | `task_overlay` | Collects the changes of tasks |
//! | `rollout_status` | Starts, pauses and completes an update |
//! | `rollback` | Requests the automatic rollback of a failed update, and starts its rollout |
//! | `served_ports`, `route_targets` | The ports that a release must open |
//! | `failing_disk` | Withdraws the tasks that a node cannot start |
//! | `progress` | The verdict on a service: in progress, converged or failed |
//! | `canary`, `analysis` | The steps of a canary release, and the comparison of its traffic |
//! | `fencing` | Run permits of at-most-once tasks |
//! | `volumes`, `volume_groups` | Keep tasks with their data |
//! | `rebalance` | Evens out a service's tasks over the nodes |
//! | `task_reaper` | Deletes old tasks |
//! | `provisional` | Starts replicas while there is no leader. The rest runs on the leader |

pub mod analysis;
mod canary;
mod disruption_budget;
mod failing_disk;
mod fencing;
mod input;
mod job;
mod nested_directories;
mod observed_state;
mod one_shot;
mod orchestrator;
mod placement;
mod pre_start;
mod progress;
mod provisional;
mod rebalance;
mod replacement_rules;
mod reservations;
mod rollback;
mod rolling_update;
mod rollout_status;
mod route_targets;
mod runs;
mod served_ports;
mod slot_index;
mod slot_revisions;
mod slots;
mod soft_state;
mod task_overlay;
mod task_reaper;
#[cfg(test)]
mod tests;
mod unbound_data;
mod volume_groups;
mod volumes;
mod worklist;

pub use canary::stable_revision_of_slot;
pub use fencing::PermitTable;
pub use input::{
    AddressShortage, Assessment, Assessor, ReconcileInput, Records, Specs, TaskFilter,
};
pub use orchestrator::Orchestrator;
pub use provisional::provisional_tasks;
pub use rebalance::{RebalanceError, plan_rebalance};
pub use replacement_rules::moves_at_shutdown;
pub use rollback::{RollbackFailure, RollbackRequest};

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::jobs::{JobRuns, PreStartState, Run};
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::Progress;
use peer_model::services::rebalance::{Moves, Rebalance};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::time::{MonoTime, Now};
use peer_model::volumes::VolumeBinding;
use peer_scheduler::{NodeInfo, Scheduler};
use reservations::Reservations;
use slot_index::{Mark, SlotIndex};
use soft_state::SoftState;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use task_overlay::TaskOverlay;
use volumes::VolumeTable;
use worklist::{Scope, Worklist};

/// An engine that is unreachable for this long is treated like a down node. The value is close to
/// the time needed to detect a node failure, and long enough for a quick engine restart that keeps
/// its containers running. A task with local data waits for [`peer_model::limits::RESTART_GRACE`].
const ENGINE_GRACE: Duration = Duration::from_secs(2);

/// The result of [`Orchestrator::reconcile`].
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// The records to write or delete. There is at most one change per task.
    pub changes: Vec<Change>,
    /// The verdicts on services that have changed. They must be written after `changes`.
    pub progress: Vec<Progress>,
    /// The time at which to reconcile again, even if nothing has changed.
    pub wake_at: Option<MonoTime>,
    /// The number of tasks in the slots that were reconciled.
    pub visited_tasks: usize,
    /// True if all services became due, after a change of the cluster or periodically.
    pub is_resync: bool,
}

/// A write to the replicated store.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// Creates or updates a task's assignment.
    PutTask(Task),
    /// Deletes a task's assignment and status.
    RemoveTask(TaskId),
    /// Creates or updates a service's rollout record.
    PutRollout(Rollout),
    /// Deletes a service's rollout record.
    RemoveRollout(ServiceId),
    /// Creates or updates a volume's binding. The caller stores it only once it is committed.
    PutVolume(VolumeBinding),
    /// Starts a rebalancing, or updates its remaining moves.
    PutRebalance(Rebalance),
    /// Updates the runs of a job. The caller stores them only once they are committed.
    PutRuns(JobRuns),
    /// Requests an automatic rollback. The service is not reconciled until the caller has committed
    /// it, or has called [`Orchestrator::rollback_failed`].
    RollBack(RollbackRequest),
}

/// The state that the services of one plan share.
struct PlanContext<'a> {
    input: &'a ReconcileInput<'a>,
    reservations: &'a mut Reservations,
    worklist: &'a mut Worklist,
    volumes: VolumeTable,
    now: Now,
}

/// Reconciles some slots of one service. Decisions accumulate in an overlay and are emitted as
/// changes at the end.
struct ServiceReconciler<'a> {
    input: &'a ReconcileInput<'a>,
    service: &'a Service,
    specs: &'a Specs,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    /// The tasks of the loaded slots, including the changes so far.
    tasks: TaskOverlay<'a>,
    /// True if all slots are loaded.
    has_all_slots: bool,
    index: &'a mut SlotIndex,
    reservations: &'a mut Reservations,
    worklist: &'a mut Worklist,
    /// Set when any task's desired state advances. The rolling update clears it before each pass.
    desired_state_changed: bool,
    /// Caches whether a task of the second revision must be replaced in order to run the first.
    needs_replacement: RefCell<BTreeMap<(RevisionId, RevisionId), bool>>,
    /// Caches the results of [`Self::failures_by_node`].
    failures_by_node: RefCell<BTreeMap<RevisionId, Rc<BTreeMap<NodeId, u32>>>>,
    /// The service's rollout record before this reconciliation. It may be for an earlier revision.
    stored_rollout: Option<&'a Rollout>,
    /// The rollout of the service's current revision, including the changes so far.
    rollout: Option<Rollout>,
    /// The automatic rollback that this reconciliation requests in place of all other changes.
    rollback_request: Option<RollbackRequest>,
    /// Why the caller has just refused the automatic rollback of the current revision, if it has.
    rollback_refusal: Option<String>,
    volumes: &'a mut VolumeTable,
    /// The remaining moves of the service's rebalancing, including the changes so far.
    moves: Moves,
    /// True for a job that runs only what its [`JobRuns`] list.
    has_recorded_runs: bool,
    /// The active run in the committed record.
    active_run: Option<&'a Run>,
    /// The next version of that record, if it must change.
    changed_runs: Option<JobRuns>,
    /// The state of the hook that the current revision waits for.
    pre_start: PreStartState,
    now: Now,
}

/// Error for a change that affects the whole service while only some slots are loaded. The caller
/// must reconcile the service again with all slots.
struct NeedsAllSlots;

/// Returns whether the node is ready and has disk space for a new task.
fn accepts_new_tasks(node: &NodeInfo) -> bool {
    node.is_ready() && !node.has_disk_pressure
}

impl<'a> ServiceReconciler<'a> {
    /// Loads the slots in `scope`, and those that wait for other slots.
    fn new(
        service: &'a Service,
        scope: Scope,
        index: &'a mut SlotIndex,
        context: &'a mut PlanContext<'_>,
    ) -> Self {
        let PlanContext {
            input,
            reservations,
            worklist,
            volumes,
            now,
        } = context;

        let moves = input.moves(service.id).cloned().unwrap_or_default();
        let moving_slots: Vec<Slot> = moves
            .keys()
            .filter_map(|id| Some(input.records.task(*id)?.slot))
            .collect();

        // The reconciliation recomputes the index entries and timers of the slots that it loads.
        let mut tasks = TaskOverlay::new(input.records, service.id);
        let has_all_slots = scope == Scope::All;
        if let Scope::Slots(mut slots) = scope {
            slots.extend(index.slots(Mark::Blocked));
            slots.extend(&moving_slots);
            for slot in &slots {
                index.forget(*slot);
                tasks.load(*slot);
            }
            worklist.cancel_timers(service.id, &Scope::Slots(slots));
        } else {
            *index = SlotIndex::default();
            tasks.load_all();
            worklist.cancel_timers(service.id, &Scope::All);
        }

        // Every reconciliation visits the blocked slots, and so continues the rebalancing.
        for slot in moving_slots {
            index.set(Mark::Blocked, slot, true);
        }

        Self {
            input,
            service,
            specs: input.specs,
            nodes: input.nodes,
            tasks,
            has_all_slots,
            index,
            reservations,
            worklist,
            desired_state_changed: false,
            needs_replacement: RefCell::default(),
            failures_by_node: RefCell::default(),
            stored_rollout: input.records.rollout(service.id),
            rollout: input.current_rollout(service).cloned(),
            rollback_request: None,
            rollback_refusal: None,
            volumes,
            moves,
            has_recorded_runs: input.has_recorded_runs(service),
            active_run: input.job_runs(service).and_then(JobRuns::active),
            changed_runs: None,
            pre_start: input.pre_start_state(service),
            now: *now,
        }
    }

    /// Reconciles the loaded slots and appends the changes to `plan`. After an error, `plan` is
    /// unchanged.
    fn run(
        mut self,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
        plan: &mut Plan,
    ) -> Result<(), NeedsAllSlots> {
        // The decisions of a canary release or of a recorded run depend on all of its slots.
        let had_canary = self.canary_in_progress().is_some();
        if (had_canary || self.has_recorded_runs) && !self.has_all_slots {
            return Err(NeedsAllSlots);
        }

        // A requested rollback waits for the command log. The update must not continue meanwhile.
        if self.awaits_rollback(soft_state) {
            return Ok(());
        }
        // Before any decision, read the result of a requested rollback and the tasks' failures.
        self.take_rollback_result(soft_state);

        self.index_failures();
        let initial_state = self.rollout_state();
        self.pause_if_stable_spec_missing(soft_state);

        // Wait until the specs that the slots need have been replicated to this node.
        let Some(spec) = self.specs.get(&self.target_revision()) else {
            return Ok(());
        };
        if self.is_stable_spec_missing() {
            return Ok(());
        }

        if self.has_recorded_runs {
            self.reconcile_runs(spec, soft_state, new_id);
        } else if spec.mode.is_job() {
            self.reconcile_job(spec, soft_state, new_id);
        } else {
            let rollback =
                self.reconcile_long_running(spec, had_canary, initial_state, soft_state, new_id)?;
            if let Some(request) = rollback {
                soft_state.await_rollback(&request);
                plan.changes.push(Change::RollBack(request));
                return Ok(());
            }
        }

        // The remaining steps delete old tasks, and record what the decisions above have led to.
        self.reap(soft_state);
        self.index_capacity_waits();
        self.index_volumes();

        plan.progress.extend(self.judge(spec, soft_state));
        self.emit(plan);
        Ok(())
    }

    /// Advances the rollout of a service that is not a job, and then reconciles its slots. Returns
    /// early with a request if the rollout must be rolled back.
    ///
    /// `had_canary` and `initial_state` describe the rollout at the start of this reconciliation.
    fn reconcile_long_running(
        &mut self,
        spec: &ServiceSpec,
        had_canary: bool,
        initial_state: Option<RolloutState>,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) -> Result<Option<RollbackRequest>, NeedsAllSlots> {
        // Whether a rollout begins depends on the tasks in the desired slots, so select those
        // first.
        self.settle_canary_tasks();
        self.update_desired_slots(spec)?;
        self.begin_rollout(spec, soft_state);
        self.require_all_slots_if_rollout_changed(initial_state)?;

        // These steps can pause the rollout, request its rollback, or end a canary release.
        let has_canary = had_canary || self.active_canary().is_some();
        self.follow_pre_start(spec);
        self.advance_canary(spec, soft_state);
        self.count_failures(soft_state);
        if let Some(request) = self.rollback_request.take() {
            return Ok(Some(request));
        }
        self.require_all_slots_if_rollout_changed(initial_state)?;

        // A canary release has its own slots. Recompute them before stopping any task.
        if has_canary {
            self.update_desired_slots(spec)?;
        }

        self.stop_undesired_slots(spec);
        self.reconcile_slots(spec, soft_state, new_id);
        self.bind_volumes();
        self.release_canary_slots(soft_state);
        self.finish_rollout(spec, soft_state);
        Ok(None)
    }

    /// Fails if the rollout has left `initial_state` and some slots are not loaded. The state of
    /// the rollout affects every slot.
    fn require_all_slots_if_rollout_changed(
        &self,
        initial_state: Option<RolloutState>,
    ) -> Result<(), NeedsAllSlots> {
        if self.has_all_slots || self.rollout_state() == initial_state {
            Ok(())
        } else {
            Err(NeedsAllSlots)
        }
    }

    /// Appends the differences from the stored records to `plan`.
    fn emit(self, plan: &mut Plan) {
        plan.visited_tasks += self.tasks.count();

        // The rollout comes first, because nodes apply the records in order. They must have the
        // canary slots before the tasks in them, and a promotion before the stop of the stable
        // tasks.
        match (self.stored_rollout, self.rollout) {
            (Some(old), Some(new)) if *old == new => {}
            (None, None) => {}
            (_, Some(new)) => plan.changes.push(Change::PutRollout(new)),
            (Some(_), None) => plan.changes.push(Change::RemoveRollout(self.service.id)),
        }

        let stored_moves = self.input.moves(self.service.id);
        if stored_moves.is_some_and(|stored| *stored != self.moves) {
            plan.changes.push(Change::PutRebalance(Rebalance {
                service: self.service.id,
                moves: self.moves,
                is_automatic: true,
            }));
        }

        plan.changes.extend(self.changed_runs.map(Change::PutRuns));
        plan.changes.extend(self.tasks.into_changes());
    }

    fn scheduler(&self) -> &Scheduler {
        self.reservations.scheduler()
    }

    // ---- Timers

    /// Reconciles `slot` again at this time. Without a slot, reconciles the whole service. Does
    /// nothing if the time has already been reached.
    fn wake_at(&mut self, slot: impl Into<Option<Slot>>, at: MonoTime) {
        if at > self.now.mono {
            self.worklist.set_timer(self.service.id, slot.into(), at);
        }
    }

    /// Returns whether `timeout` has passed since `since`. If not, sets a timer for `slot`, as in
    /// [`Self::wake_at`]. A `since` of `None` means that the timeout has not started.
    fn is_overdue(
        &mut self,
        slot: Option<Slot>,
        since: Option<MonoTime>,
        timeout: Duration,
    ) -> bool {
        let Some(since) = since else { return false };

        self.wake_at(slot, since + timeout);
        self.now.mono.since(since) >= timeout
    }

    // ---- Changes of tasks

    /// Lets a prepared task start.
    fn start(&mut self, id: TaskId) {
        self.advance_desired_state(id, DesiredState::Running, TaskReason::Other, "");
    }

    /// Sets the task's desired state to `Shutdown`, unless it is already stopping.
    fn shut_down(&mut self, id: TaskId, message: &str) {
        self.shut_down_for(id, TaskReason::Other, message);
    }

    /// Like [`Self::shut_down`], for a reason that programs distinguish.
    fn shut_down_for(&mut self, id: TaskId, reason: TaskReason, message: &str) {
        self.advance_desired_state(id, DesiredState::Shutdown, reason, message);
    }

    /// Advances a task's desired state and records the reason. Never moves the state backward.
    fn advance_desired_state(
        &mut self,
        id: TaskId,
        desired: DesiredState,
        reason: TaskReason,
        message: &str,
    ) {
        let Some(task) = self.tasks.get(id) else {
            return;
        };
        if task.desired >= desired {
            return;
        }

        self.desired_state_changed = true;
        self.tasks.put(Task {
            desired,
            updated: self.now.wall,
            reason,
            message: message.to_owned(),
            ..task.clone()
        });
    }
}
