//! The status of a rollout: start, failure counting, pause, rollback and completion.
//!
//! The rollout record stores no progress. Progress is derived from the revisions that the slots
//! run. The tasks themselves are replaced in `rolling_update`.

use super::slots::Slots;
use super::*;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::START_TIMEOUT;
use peer_model::rollout::RolloutState;
use peer_model::spec::FailureAction;
use peer_model::time::Wall;

/// How long to wait for the rollback target's record to be replicated before treating it as lost.
const LOST_WAY_GRACE: Duration = Duration::from_secs(10);

impl ServicePlan<'_> {
    /// Starts a rollout if a live task does not match the current revision's spec or placement
    /// rules.
    ///
    /// A manual rollback always starts a rollout, even if no task has to change, so that the
    /// operator sees it complete.
    pub(super) fn begin_rollout(&mut self, spec: &ServiceSpec, slots: &Slots, placer: &Placer) {
        if self.rollout.is_some() {
            return;
        }
        if let Some(paused) = self.stays_paused(spec) {
            self.rollout = Some(paused);
            return;
        }
        let live = self.tasks.live().filter(|t| slots.wanted.contains(&t.slot));
        let dirty: Vec<&Task> = live
            .filter(|t| self.is_dirty(t) || self.is_sent_away(t, spec) && self.is_misplaced(t, spec, placer))
            .collect();
        let total = dirty.iter().map(|t| t.slot).collect::<BTreeSet<_>>().len();
        let manual = self.service.rolled_back;
        if dirty.is_empty() && !manual {
            return;
        }
        // The service may have been removed and recreated while its old tasks still ran. Their
        // revision is not a valid rollback target.
        let running = dirty.iter().map(|t| t.revision).find(|r| !self.service.is_of_earlier(*r));
        let from = self.proven_before().or(running);
        if !self.takes_over() {
            self.acquit_what_is_there();
        }
        self.rollout = Some(Rollout {
            service: self.service.id,
            from,
            to: self.service.current,
            state: if manual { RolloutState::RollbackStarted } else { RolloutState::Updating },
            started: self.now.wall,
            completed: None,
            message: if manual { "manually requested rollback" } else { "update in progress" }.to_owned(),
            total: u32::try_from(total).unwrap_or(u32::MAX),
            failed: BTreeSet::new(),
        });
    }

    /// Returns the paused rollout, retargeted to the current revision, if that revision only scales
    /// the service. Scaling does not retry a paused update.
    fn stays_paused(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let paused = self.rollout_before.filter(|r| r.state == RolloutState::Paused && !self.service.rolled_back)?;
        let tried = self.specs.get(&paused.to)?;
        let is_scaled = tried.mode != spec.mode && ServiceSpec { mode: tried.mode, ..spec.clone() } == **tried;
        is_scaled.then(|| Rollout { to: self.service.current, ..paused.clone() })
    }

    /// Returns whether `spec` has different placement rules than the task's revision.
    fn is_sent_away(&self, task: &Task, spec: &ServiceSpec) -> bool {
        self.specs.get(&task.revision).is_some_and(|has| has.task.placement != spec.task.placement)
    }

    /// Returns whether the task's node fails the filters of `spec`. Global tasks are excluded
    /// because their slots are removed instead.
    fn is_misplaced(&self, task: &Task, spec: &ServiceSpec, placer: &Placer) -> bool {
        let Some(node) = task.node.and_then(|id| self.nodes.get(&id)) else { return false };
        matches!(task.slot, Slot::Replica(_)) && node.is_ready() && placer.check(node.id, spec).is_err()
    }

    /// Returns whether the new rollout continues one in progress with the same task spec, as after
    /// scaling during an update. It then inherits that rollout's tasks, including failed ones.
    fn takes_over(&self) -> bool {
        let specs = |r: &Rollout| Some((self.specs.get(&self.service.current)?, self.specs.get(&r.to)?));
        let under_way = self.rollout_before.filter(|r| r.state == RolloutState::Updating);
        under_way.and_then(specs).is_some_and(|(new, old)| !new.needs_replacement(old))
    }

    /// Clears `in_rollout` on tasks that already match the target, so that their earlier failures
    /// do not count against this rollout.
    fn acquit_what_is_there(&mut self) {
        let there: Vec<Task> = self.tasks.all().filter(|t| t.in_rollout && !self.is_dirty(t)).cloned().collect();
        for task in there {
            self.tasks.put(Task { in_rollout: false, ..task });
        }
    }

    /// Returns the revision to roll back to if the new rollout fails.
    ///
    /// This is the previous revision, unless its rollout did not complete or never started. That
    /// happens when an operator scales a paused service, updates after a failed manual rollback, or
    /// when two updates follow each other immediately.
    fn proven_before(&self) -> Option<RevisionId> {
        let previous = self.service.previous?;
        let ended_well = |state| matches!(state, RolloutState::Completed | RolloutState::RollbackCompleted);
        let unproven = self.rollout_before.filter(|r| !ended_well(r.state));
        let before_that = unproven.and_then(|r| r.from).filter(|from| self.specs.contains_key(from));
        before_that.or_else(|| self.runs_instead_of(previous)).or(Some(previous))
    }

    /// Returns the revision of the oldest serving task, if no serving task matches `revision`.
    fn runs_instead_of(&self, revision: RevisionId) -> Option<RevisionId> {
        let asked = self.specs.get(&revision)?;
        let serving: Vec<&Task> = self.tasks.live().filter(|t| self.serves(t)).collect();
        let other = |t: &&Task| self.specs.get(&t.revision).is_none_or(|has| asked.needs_replacement(has));
        if !serving.iter().all(other) {
            return None;
        }
        serving.into_iter().min_by_key(|t| (t.created, t.id)).map(|t| t.revision)
    }

    /// Counts each failed task of an active rollout once, and applies the failure action if the
    /// maximum failure ratio is exceeded.
    pub(super) fn account_failures(&mut self, memory: &Memory) {
        let Some(rollout) = self.rollout.as_ref().filter(|r| r.state.is_active()).cloned() else { return };
        let target = self.target();
        let Some(spec) = self.specs.get(&target).cloned() else { return };
        let config = self.config(&spec);
        let own = |t: &Task| !is_planted(Bug::FailuresOfOthers) || t.revision == target;
        // Include tasks of earlier revisions with the same task spec, as after scaling during an
        // update.
        let of_this: Vec<Task> =
            self.tasks.live().filter(|t| t.in_rollout && !self.is_dirty(t) && own(t)).cloned().collect();
        let mut failed = rollout.failed.clone();
        let mut last = None;
        for task in of_this.iter().filter(|t| !rollout.failed.contains(&t.id)) {
            if self.has_failed(task, &spec, &config, memory) {
                failed.insert(task.id);
                last = Some(task.id);
            }
        }
        let Some(culprit) = last else { return };
        let ratio = failed.len() as f64 / f64::from(rollout.total.max(1));
        let updated = Rollout { failed, ..rollout };
        let was_rollback = updated.state.is_rollback();
        let updated =
            if ratio > config.max_failure_ratio { self.fail(updated, culprit, config.failure_action) } else { updated };
        let turned = updated.state.is_rollback() && !was_rollback;
        self.rollout = Some(updated);
        if turned {
            // Tasks that already run the rollback target were not created by the rollback.
            self.acquit_what_is_there();
        }
    }

    fn fail(&self, mut rollout: Rollout, culprit: TaskId, action: FailureAction) -> Rollout {
        let because = format!("due to failure or early termination of task {culprit}");
        let rolling_back = rollout.state.is_rollback();
        let can_roll_back = rollout.from.is_some_and(|from| self.specs.contains_key(&from));
        match action {
            FailureAction::Continue => {}
            FailureAction::Rollback if !rolling_back && can_roll_back => {
                let to = rollout.to;
                let spread = self.tasks.live().filter(|t| t.revision == to);
                rollout.total = u32::try_from(spread.count()).unwrap_or(u32::MAX);
                rollout.state = RolloutState::RollbackStarted;
                rollout.message = format!("update rolled back {because}");
                rollout.failed.clear();
            }
            // A failed rollback is never rolled back. It stays paused.
            FailureAction::Pause | FailureAction::Rollback => {
                rollout.state = if rolling_back { RolloutState::RollbackPaused } else { RolloutState::Paused };
                let what = if rolling_back { "rollback" } else { "update" };
                rollout.message = format!("{what} paused {because}");
            }
        }
        rollout
    }

    /// Pauses the update if its rollback target is still missing after a grace period.
    ///
    /// The record may only be delayed, but it can also be lost permanently. This happens when a
    /// node with stale state removes the service, and a concurrent update of a service with the
    /// same name wins. An operator must then intervene.
    pub(super) fn cant_go_back(&mut self, memory: &Memory) {
        let since = memory.lost_way_since(self.service.id);
        if !self.overdue(since, LOST_WAY_GRACE) {
            return;
        }
        let Some(old) = &self.rollout else { return };
        self.rollout = Some(Rollout {
            from: None,
            state: RolloutState::Paused,
            // A later start time makes this a new rollout, because one rollout never changes
            // direction twice.
            started: self.now.wall.max(Wall(old.started.0 + 1)),
            message: "update paused: it failed, and the previous revision is no longer available".to_owned(),
            failed: BTreeSet::new(),
            ..old.clone()
        });
    }

    /// Returns whether `task` counts as a failure of the rollout.
    fn has_failed(&mut self, task: &Task, spec: &ServiceSpec, config: &UpdateConfig, memory: &Memory) -> bool {
        // A task that was shut down or lost with its node has not failed by itself.
        let told = !task.desired.is_live();
        if told || task.node.is_some_and(|n| self.is_lost(n, memory)) {
            return false;
        }
        let proven = memory.has_run_for(task.id, config.monitor, self.now.mono);
        let Some(status) = self.tasks.status(task.id) else {
            // An unplaced task counts only if it replaces a live task. A slot that was already
            // empty, or lost its node, is no evidence against the revision.
            let old = task.replaces.and_then(|id| self.tasks.get(id));
            return old.is_some_and(|old| old.desired.is_live()) && self.has_no_place(task, memory);
        };
        if (memory.has_failed(status) || status.is_over()) && !proven {
            return true;
        }
        self.overdue(memory.starting_since(task.id), start_bound(spec))
    }

    fn has_no_place(&mut self, task: &Task, memory: &Memory) -> bool {
        self.overdue(memory.unplaced_since(task.id), START_TIMEOUT)
    }

    fn overdue(&mut self, since: Option<Mono>, bound: Duration) -> bool {
        let Some(since) = since else { return false };
        self.wake_at(since + bound);
        self.now.mono.since(since) >= bound
    }

    /// Completes the rollout once every desired slot serves the target revision and the monitor
    /// period has passed.
    ///
    /// As in Swarm, the rollout does not wait for slots whose failure was tolerated. Those slots
    /// keep being retried. It also does not wait for tasks that have ended permanently or could not
    /// be placed in time.
    pub(super) fn finish_rollout(&mut self, spec: &ServiceSpec, slots: &Slots, memory: &Memory, placer: &Placer) {
        let Some(mut rollout) = self.rollout.as_ref().filter(|r| r.state.is_active()).cloned() else { return };
        let config = self.config(spec);
        let target = self.target();
        let by_slot = self.slot_tasks(slots, memory);
        let tried = self.tasks.all().filter(|t| rollout.failed.contains(&t.id) && !self.is_dirty(t));
        let tried: BTreeSet<Slot> = tried.map(|t| t.slot).collect();
        let (mut in_vain, mut left) = (0, 0);
        for (slot, tasks) in &by_slot {
            let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else { return };
            // A node that is not ready cannot be updated now. Its task is updated when the node is
            // ready again.
            let absent =
                matches!(current.slot, Slot::Node(node) if self.nodes.get(&node).is_some_and(|n| !n.is_ready()));
            if absent {
                continue;
            }
            let sent_away = self.is_sent_away(&current, spec) && self.is_misplaced(&current, spec, placer);
            let serves = tasks.successor.is_none() && !self.is_dirty(&current) && self.serves(&current) && !sent_away;
            let latest = tasks.successor.map_or_else(|| current.clone(), |id| self.tasks[id].clone());
            // This task existed before the rollout and does not belong to it.
            let foreign = !latest.in_rollout && !self.is_dirty(&latest);
            if !serves && (tried.contains(slot) || foreign && self.has_failed(&latest, spec, &config, memory)) {
                in_vain += 1;
                continue;
            }
            // The task has passed the monitor period. Later failures do not affect this rollout.
            let has_proven = !self.is_dirty(&latest) && memory.has_run_for(latest.id, config.monitor, self.now.mono);
            if !serves && !sent_away && has_proven {
                continue;
            }
            if !serves {
                let has_ended = self.tasks.status(latest.id).is_some_and(|s| s.is_given_up());
                if !self.is_dirty(&latest) && (has_ended || self.has_no_place(&latest, memory)) {
                    left += 1;
                    continue;
                }
                // If the task's node has just gone down and the task is not replaced, it passes the
                // monitor period at this time.
                if let Some(since) = memory.running_since(latest.id) {
                    self.wake_at(since + config.monitor);
                }
                return;
            }
            let counts = current.in_rollout && current.revision == target && !tried.contains(slot);
            if let Some(since) = memory.running_since(current.id).filter(|_| counts)
                && self.now.mono.since(since) < config.monitor
            {
                self.wake_at(since + config.monitor);
                return;
            }
        }
        let rolling_back = rollout.state.is_rollback();
        rollout.state = if rolling_back { RolloutState::RollbackCompleted } else { RolloutState::Completed };
        rollout.message = if rolling_back { "rollback completed" } else { "update completed" }.to_owned();
        let tasks = |count: i32| if count == 1 { "1 task".to_owned() } else { format!("{count} tasks") };
        if in_vain > 0 {
            rollout.message += &format!("; {} failed", tasks(in_vain));
        }
        if left > 0 {
            rollout.message += &format!("; {} not running", tasks(left));
        }
        rollout.completed = Some(self.now.wall);
        self.rollout = Some(rollout);
    }
}

/// Returns how long a task may take from start to serving, including its health check.
///
/// The worker enforces its own, shorter timeout. The leader's timeout is only a fallback.
fn start_bound(spec: &ServiceSpec) -> Duration {
    (START_TIMEOUT * 2).saturating_add(spec.health_wait())
}
