//! Conversion of the orchestrator's changes into writes of records.
//!
//! The states of tasks and rollouts only move forward. Debug builds assert this.

use crate::features::services::migration;
use crate::state::io::Notice;
use crate::state::outbox::Outbox;
use peer_model::canary::STEP_ACTION;
use peer_model::invariants;
use peer_model::record::{Key, Value};
use peer_model::services::rebalance::Moves;
use peer_model::services::rollout::Rollout;
use peer_model::tasks::Task;
use peer_network::allocator::Writes;
use peer_orchestrator::{Change, RollbackRequest};
use peer_store::Store;

/// The writes of one plan, grouped by the way in which they are written.
#[derive(Default)]
pub(super) struct PlanWrites {
    /// Changes of the leader's own records, which are written under its term.
    pub(super) decisions: Writes,
    /// Changes of records that operators write too. They go through the command log.
    pub(super) ordered: Vec<(Key, Value)>,
    /// Requests for automatic rollbacks. They are validated once all log entries are committed.
    pub(super) rollbacks: Vec<RollbackRequest>,
    /// Deletions of task statuses. Statuses belong to other nodes, so these have no term.
    pub(super) status_deletions: Writes,
}

impl PlanWrites {
    /// Adds the writes for one change, and logs the change if it concerns the operator.
    pub(super) fn add(&mut self, change: Change, store: &Store, outbox: &mut Outbox) {
        match change {
            Change::PutTask(task) => {
                debug_assert_task_moves_forward(&task, store);
                self.decisions
                    .push((Key::Task(task.id), Some(Value::Task(task))));
            }
            Change::RemoveTask(id) => {
                self.decisions.push((Key::Task(id), None));
                self.status_deletions.push((Key::TaskStatus(id), None));
            }
            Change::PutRollout(rollout) => {
                debug_assert_rollout_moves_forward(&rollout, store);
                log_rollout_state(&rollout, store, outbox);

                let rollout = migration::stored_form(rollout, store);
                let key = Key::Rollout(rollout.service);
                self.decisions.push((key, Some(Value::Rollout(rollout))));
            }
            Change::RemoveRollout(service) => self.decisions.push((Key::Rollout(service), None)),
            Change::PutVolume(binding) => {
                let key = Key::Volume(binding.name.clone());
                self.ordered.push((key, Value::Volume(binding)));
            }
            Change::RollBack(request) => self.rollbacks.push(request),
            Change::PutRuns(runs) => {
                let key = runs.key();
                self.ordered.push((key, Value::JobRuns(Box::new(runs))));
            }
            Change::PutRebalance(rebalance) => {
                let service = rebalance.service;
                let moves = rebalance.moves.len();
                let was_idle = store.moves(service).is_none_or(Moves::is_empty);
                if moves > 0 && was_idle {
                    outbox.notice(Notice::RebalanceStarted { service, moves });
                }

                let key = Key::Rebalance(service);
                self.ordered.push((key, Value::Rebalance(rebalance)));
            }
        }
    }
}

fn debug_assert_task_moves_forward(task: &Task, store: &Store) {
    debug_assert!(
        store
            .task(task.id)
            .is_none_or(|old| invariants::task_moves_forward(old, task)),
        "task state regressed from {:?} to {task:?}",
        store.task(task.id)
    );
}

fn debug_assert_rollout_moves_forward(rollout: &Rollout, store: &Store) {
    debug_assert!(
        store
            .rollout(rollout.service)
            .is_none_or(|old| invariants::rollout_moves_forward(old, rollout)),
        "rollout state regressed from {:?} to {rollout:?}",
        store.rollout(rollout.service)
    );
}

/// Logs a rollout's new state, and the start of a step of its canary release.
fn log_rollout_state(rollout: &Rollout, store: &Store, outbox: &mut Outbox) {
    let old = store.rollout(rollout.service);

    if old.is_none_or(|old| old.state != rollout.state) {
        outbox.notice(Notice::RolloutState {
            service: rollout.service,
            state: rollout.state.as_str(),
            message: rollout.message.clone(),
        });
    }

    if rollout.newly_running_step(old).is_some() {
        outbox.notice(Notice::RolloutState {
            service: rollout.service,
            state: STEP_ACTION,
            message: rollout.message.clone(),
        });
    }
}
