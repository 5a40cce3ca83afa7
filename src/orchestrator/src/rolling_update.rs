//! Rolling updates, and every other kind of task replacement.
//!
//! This module fills empty slots, starts replacements within the disruption budget, and advances
//! each pair of a task and its successor until the successor has taken over. Updates, rollbacks,
//! drains and evictions all use this code.
//!
//! There are two update orders. No other step of a replacement stops a serving task.
//!
//! - **stop-first**: the successor is prepared (image pulled, container created) while the old task
//!   runs. Then the old task is stopped. The successor starts after the old task has ended.
//! - **start-first**: the successor starts while the old task runs. The old task is stopped after
//!   the successor is *observed* running.
//!
//! A stop-first replacement that keeps the spec, as in a drain, is prepared in advance. While one
//! batch of slots is replaced, the successors for the next batch pull their images. They do not
//! count against the budget, because they do not reduce availability. Spec updates are not prepared
//! in advance: the preparation time gives a bad release time to fail before it reaches the next
//! slot.
//!
//! If a service tolerates one extra replica (see [`ServiceSpec`]), a drain starts each successor
//! before it stops the old task. Several such tasks can therefore move at once.
//!
//! Start-first needs capacity for both tasks. If no node has it, a failing task that is not serving
//! is replaced stop-first. Otherwise failing tasks could occupy the nodes forever. The old task is
//! checked again before it is stopped, and is kept if it is serving by then.

use super::slots::{SlotTasks, Slots};
use super::*;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::spec::{DEFAULT_STOP_GRACE, Order};

/// Number of failures on one node after which a task is moved to another node.
const MOVE_AFTER_FAILURES: usize = 3;
/// Extra time for a container to end, beyond its drain and stop grace periods, before its slot
/// proceeds without it. The worker keeps trying to stop it. Swarm's updater waits 60 s in total.
const STOP_SLACK: Duration = Duration::from_secs(60);
/// Maximum number of surge replacements per service. These are drain replacements that start first,
/// for services with no configured update order.
const BESIDE: usize = 4;
/// Maximum number of passes over the slots per reconciliation. One pass may stop the old task and
/// the next may start its successor.
const STEPS: usize = 3;

/// The reason why a slot's task must be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Cause {
    /// The task's spec differs from the target revision.
    Updated,
    /// The task's node is being drained.
    Drained,
    /// The task's node no longer passes the scheduler's filters, for this reason.
    Unfit(String),
    /// The rollout is paused, and the task is failing and does not run the revision from before the
    /// rollout.
    FailingRelease,
    /// The task keeps failing on its node, and another node is available.
    FailingHere,
}

impl Cause {
    fn message(&self) -> String {
        match self {
            Cause::Updated => "replaced by update".to_owned(),
            Cause::Drained => "node is drained".to_owned(),
            Cause::Unfit(why) => format!("node is no longer suitable: {why}"),
            Cause::FailingRelease => "replaced by the previous revision because the update is paused".to_owned(),
            Cause::FailingHere => "failed repeatedly on this node".to_owned(),
        }
    }
}

impl ServicePlan<'_> {
    /// Reconciles the slots of a long-running service: fills empty slots, advances replacements in
    /// progress and starts new ones.
    pub(super) fn fill_and_replace(
        &mut self,
        spec: &ServiceSpec,
        slots: &Slots,
        memory: &mut Memory,
        placer: &mut Placer,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        if let Some(at) = memory.next_engine_loss(self.now.mono) {
            self.wake_at(at);
        }
        self.give_up_lost(slots, memory);
        self.give_up_undone();
        self.give_up_crowded_out();
        // Fill empty slots first, so that they count against the budget before any other task is
        // stopped.
        let mut by_slot = self.slot_tasks(slots, memory);
        self.fill(&mut by_slot, memory, placer, new_id);
        for _ in 0..STEPS {
            self.raised = false;
            let out = self.let_go_in_the_middle(slots, memory) + self.out_of_service(spec, &by_slot, memory, placer);
            let mut may_stop = self.budget(spec).saturating_sub(out);
            for (_, tasks) in &by_slot {
                self.drive(spec, tasks, &mut may_stop, memory, placer);
            }
            if !self.raised {
                break;
            }
            by_slot = self.slot_tasks(slots, memory);
        }
        self.fill(&mut by_slot, memory, placer, new_id);
        self.place_waiting(placer);
        self.start_replacements(spec, &by_slot, memory, placer, new_id);
    }

    // ---- Empty slots

    /// Shuts down tasks on lost nodes, so that their slots are filled again.
    ///
    /// The node stops the containers if it returns. A global service's task is kept and resumes
    /// when its node returns.
    pub(super) fn give_up_lost(&mut self, slots: &Slots, memory: &mut Memory) {
        let on_lost =
            |t: &&Task| t.desired.is_live() && slots.wanted.contains(&t.slot) && matches!(t.slot, Slot::Replica(_));
        let lost: Vec<(TaskId, NodeId)> =
            self.tasks.all().filter(on_lost).filter_map(|t| Some((t.id, t.node?))).collect();
        for (id, node) in lost {
            if !self.is_lost(node, memory) || self.tasks.status(id).is_some_and(|s| s.is_given_up()) {
                continue;
            }
            if let Some(until) = self.may_run(&self.tasks[id], memory) {
                self.wake_at(until);
                continue;
            }
            match memory.take_move(self.now.mono) {
                Ok(()) => self.raise(id, Desired::Shutdown, "its node is down"),
                Err(at) => self.wake_at(at),
            }
        }
    }

    /// Shuts down tasks whose records may conflict with a lost write of a previous leader.
    ///
    /// A previous leader may have assigned an inherited unplaced task to a node, so that task must
    /// not be assigned to another. A task that one leader has shut down must not be restarted by
    /// the next.
    fn give_up_undone(&mut self) {
        let stopped = |t: &Task| self.phase(t.id) == TaskPhase::Shutdown;
        let undone = |t: &&Task| t.desired.is_live() && (stopped(t) || self.inherited.contains(&t.id));
        for id in self.tasks.all().filter(undone).map(|t| t.id).collect::<Vec<_>>() {
            self.raise(id, Desired::Shutdown, "cancelled after a leader change");
        }
    }

    fn fill(
        &mut self,
        by_slot: &mut [(Slot, SlotTasks)],
        memory: &Memory,
        placer: &mut Placer,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for (slot, tasks) in by_slot.iter_mut().filter(|(_, tasks)| tasks.current.is_none()) {
            let revision = self.revision_to_make();
            let free = self.is_free(*slot, None, revision, memory);
            let desired = if free { Desired::Running } else { Desired::Ready };
            let id = new_id();
            self.create(id, *slot, revision, None, desired, placer);
            tasks.current = Some(id);
        }
    }

    pub(super) fn create(
        &mut self,
        id: TaskId,
        slot: Slot,
        revision: RevisionId,
        replaces: Option<TaskId>,
        desired: Desired,
        placer: &mut Placer,
    ) {
        // This includes a task that refills a slot after a node failure, because it also runs the
        // new revision.
        let in_rollout = self.rollout.as_ref().is_some_and(|r| r.state.is_active());
        let mut task = Task {
            id,
            service: self.service.id,
            slot,
            node: None,
            revision,
            desired,
            created: self.now.wall,
            updated: self.now.wall,
            replaces,
            in_rollout,
            message: String::new(),
        };
        if self.takes_the_old_ones_room(&task, placer) {
            task.desired = Desired::Ready;
        }
        self.place(&mut task, placer);
        self.tasks.put(task);
    }

    // ---- Occupied slots

    /// Advances one slot's replacement by one step. `may_stop` is the remaining disruption budget:
    /// the number of serving slots that may still be stopped.
    fn drive(&mut self, spec: &ServiceSpec, tasks: &SlotTasks, may_stop: &mut usize, memory: &Memory, placer: &Placer) {
        let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else { return };
        if !tasks.surplus.is_empty() && self.serves(&current) {
            for id in &tasks.surplus {
                self.raise(*id, Desired::Shutdown, "another task has its slot");
            }
        }
        let Some(successor) = tasks.successor.map(|id| self.tasks[id].clone()) else {
            return self.drive_alone(&current, memory);
        };
        if let Some(why) = self.not_wanted(spec, &current, &successor, memory, placer) {
            self.raise(successor.id, Desired::Shutdown, why);
            return;
        }
        let ready = (TaskPhase::Ready..TaskPhase::Complete).contains(&self.phase(successor.id));
        let takes_over = match successor.desired {
            Desired::Ready => ready,
            _ if is_planted(Bug::KillsForTheUnproven) => ready,
            _ => self.serves(&successor),
        };
        if takes_over {
            if self.serves(&current) && self.is_instead_of_start_first(spec, &successor) {
                return; // The old task has recovered. See `cancellation_reason`.
            }
            let cause = self.cause(spec, &current, memory, placer);
            let unbounded = is_planted(Bug::DrainIgnoresBudget) && cause == Some(Cause::Drained);
            if self.serves(&current) && !self.serves(&successor) && !unbounded {
                if self.goes_beside(&current, cause.as_ref()) {
                    return self.raise(successor.id, Desired::Running, "");
                }
                let Some(left) = may_stop.checked_sub(1) else {
                    // The budget is exhausted. A slot that holds it may be waiting for the capacity
                    // that this successor reserves, so release that capacity.
                    if self.unplaced().any(|t| !self.is_served(t.slot)) {
                        self.raise(
                            successor.id,
                            Desired::Shutdown,
                            "replacement postponed: another slot needs the capacity first",
                        );
                    }
                    return;
                };
                *may_stop = left;
            }
            let why = cause.map_or("replaced".to_owned(), |c| c.message());
            self.raise(current.id, Desired::Shutdown, &why);
        }
    }

    /// Advances a slot that has no successor. Starts its prepared task once the predecessor has
    /// stopped.
    fn drive_alone(&mut self, current: &Task, memory: &Memory) {
        if current.node.is_none() && current.revision != self.revision_to_make() {
            self.raise(current.id, Desired::Shutdown, "superseded before it was placed");
            return;
        }
        if current.desired == Desired::Ready
            && self.has_stopped(current.replaces, memory)
            && self.is_free(current.slot, Some(current.id), current.revision, memory)
        {
            self.raise(current.id, Desired::Running, "");
        }
    }

    /// Returns the live tasks that have no node yet.
    fn unplaced(&self) -> impl Iterator<Item = &Task> {
        self.tasks.all().filter(|t| t.node.is_none() && t.desired.is_live())
    }

    fn is_served(&self, slot: Slot) -> bool {
        self.tasks.all().any(|t| t.slot == slot && t.desired.is_live() && self.serves(t))
    }

    /// Returns whether a successor can stop waiting for `old`: it has ended, its node is lost, or
    /// stopping it has timed out.
    pub(super) fn has_stopped(&mut self, old: Option<TaskId>, memory: &Memory) -> bool {
        let Some(old) = old.and_then(|id| self.tasks.get(id)) else { return true };
        let Some(node) = old.node else { return true };
        if old.desired.is_live() || self.is_over(old.id) || self.is_lost(node, memory) {
            return !old.desired.is_live();
        }
        let grace = self.specs.get(&old.revision).map_or(DEFAULT_STOP_GRACE, |spec| spec.task.container.stop_grace());
        let until = memory.stopping_since(old.id).unwrap_or(self.now.mono) + grace.saturating_mul(2) + STOP_SLACK;
        self.wake_at(until);
        until <= self.now.mono
    }

    /// Returns the reason to cancel `successor`, or `None` if the replacement should continue.
    fn not_wanted(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        memory: &Memory,
        placer: &Placer,
    ) -> Option<&'static str> {
        let made_of = self.revision_to_make();
        let stale = successor.revision != made_of && {
            match (self.specs.get(&made_of), self.specs.get(&successor.revision)) {
                (Some(wanted), Some(has)) => wanted.needs_replacement(has),
                _ => true,
            }
        };
        if self.serves(successor) {
            // A serving successor takes over, unless it is outdated and the old task is still
            // serving.
            return (stale && self.serves(current)).then_some("superseded");
        }
        if stale {
            return Some("superseded");
        }
        // Between two attempts, a failing task looks like one that is starting. Cancel only if the
        // old task is actually serving.
        if self.serves(current) && self.cause(spec, current, memory, placer).is_none() {
            return Some("no longer needed");
        }
        if self.serves(current) && self.is_instead_of_start_first(spec, successor) {
            // The old task may fail again soon. Cancel only after it has run for the monitor
            // period, or if start-first has become possible.
            let monitor = self.config(spec).monitor;
            let since = memory.running_since(current.id).unwrap_or(self.now.mono);
            self.wake_at(since + monitor);
            if self.now.mono.since(since) >= monitor || self.starts_beside(successor, placer) {
                return Some("replacement cancelled: the old task is healthy again");
            }
        }
        if self.takes_the_old_ones_room(successor, placer) {
            return Some("replacement restarted as stop-first: no capacity for both tasks");
        }
        let node = successor.node.and_then(|n| self.nodes.get(&n))?;
        if node.policy.availability == Availability::Drain && !matches!(successor.slot, Slot::Node(_)) {
            return Some("node is drained");
        }
        let fails = self.phase(successor.id) >= TaskPhase::Failed;
        if fails && !self.is_dirty(current) && self.fails_here_for_good(successor, spec, placer) {
            return Some("failed repeatedly on this node");
        }
        // Preparation failed. A worker does not retry a task whose desired state is `Ready`.
        (self.is_over(successor.id) && successor.desired == Desired::Ready).then_some("could not be prepared")
    }

    /// Returns the reason why `task` must be replaced, if any.
    fn cause(&self, spec: &ServiceSpec, task: &Task, memory: &Memory, placer: &Placer) -> Option<Cause> {
        let node = self.nodes.get(&task.node?)?;
        if self.is_lost(node.id, memory) {
            return None; // Handled by `stop_tasks_on_lost_nodes`.
        }
        let paused = self.rollout.as_ref().filter(|r| r.state.is_paused());
        let status = self.tasks.status(task.id);
        if paused.is_none() && self.is_dirty(task) {
            // A global service's task cannot be updated while its node accepts no new tasks.
            let stuck = matches!(task.slot, Slot::Node(_)) && !node.is_ready();
            return (!stuck).then_some(Cause::Updated);
        }
        let failing = status.is_some_and(|s| s.phase >= TaskPhase::Failed);
        if let Some(rollout) = paused {
            // This includes tasks left by an earlier rollout, which the paused rollout will never
            // replace.
            let before = self.revision_to_make();
            let is_left_over = || self.specs.get(&before).is_some_and(|spec| self.asks_for_other_than(task, spec));
            let unproven = || task.revision != before && (task.in_rollout || is_left_over());
            if failing && unproven() && rollout.from.is_some() {
                return Some(Cause::FailingRelease);
            }
        }
        if status.is_some_and(|s| s.is_given_up()) {
            return None; // As in Swarm, the task stays down until the spec changes.
        }
        if matches!(task.slot, Slot::Node(_)) {
            return None;
        }
        if node.policy.availability == Availability::Drain {
            return Some(Cause::Drained);
        }
        if node.is_ready() {
            let own = if self.is_dirty(task) { self.specs.get(&task.revision).map(Arc::as_ref) } else { Some(spec) };
            if let Some(Err(unfit)) = own.map(|own| placer.check(node.id, own)) {
                return Some(Cause::Unfit(unfit.to_string()));
            }
        }
        (failing && self.fails_here_for_good(task, spec, placer)).then_some(Cause::FailingHere)
    }

    /// Returns whether the task has failed repeatedly and another node is available.
    ///
    /// Tasks with a restart limit are never moved. A move resets the attempt count, so the limit
    /// would never be reached.
    pub(super) fn fails_here_for_good(&self, task: &Task, spec: &ServiceSpec, placer: &Placer) -> bool {
        let repeatedly = self.tasks.status(task.id).is_some_and(|s| s.own_failures() >= MOVE_AFTER_FAILURES);
        repeatedly && spec.task.restart.max_attempts == 0 && self.has_elsewhere(task, spec, placer)
    }

    /// Returns whether another ready, eligible node has capacity and no recent failure of this
    /// revision.
    fn has_elsewhere(&self, task: &Task, spec: &ServiceSpec, placer: &Placer) -> bool {
        let avoid = self.failures_by_node(task.revision);
        let demand = Demand { service: task.service, spec, avoid: &avoid, instead_of: None };
        let is_ready = |id: &NodeId| self.nodes.get(id).is_some_and(NodeInfo::is_ready);
        let has_room = |id: &NodeId| placer.admit(*id, &demand).is_ok();
        let fit = placer.eligible(spec);
        fit.iter().any(|id| is_ready(id) && Some(*id) != task.node && !avoid.contains_key(id) && has_room(id))
    }

    fn order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
        // A global service's successor cannot bind a host port while the old task on the same node
        // holds it.
        let same_node = matches!(slot, Slot::Node(_)) && spec.host_ports().next().is_some();
        if same_node { Order::StopFirst } else { self.config(spec).order.unwrap_or(Order::StopFirst) }
    }

    /// Returns whether a serving task on a drained node is replaced start-first, although updates
    /// of its service are stop-first.
    fn goes_beside(&self, current: &Task, cause: Option<&Cause>) -> bool {
        let bears = |made_of: &Arc<ServiceSpec>| {
            made_of.bears_one_more() && !made_of.task.container.files.iter().any(|file| (self.is_template)(file))
        };
        cause == Some(&Cause::Drained)
            && self.serves(current)
            && self.specs.get(&self.revision_to_make()).is_some_and(bears)
    }

    /// Returns whether the successor waits for the old task to stop although the update order is
    /// start-first.
    fn is_instead_of_start_first(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == Desired::Ready && self.order(spec, successor.slot) == Order::StartFirst
    }

    // ---- Disruption budget

    /// Returns how many slots a planned change may make unavailable at the same time.
    fn budget(&self, spec: &ServiceSpec) -> usize {
        match self.config(spec).parallelism {
            0 => usize::MAX,
            _ if is_planted(Bug::NoBudget) => usize::MAX,
            at_once => at_once as usize,
        }
    }

    /// Counts the slots that use the disruption budget.
    ///
    /// These are slots that are not serving again yet, or that resumed less than the update delay
    /// ago. A prepared successor may have to wait for them before its old task is stopped.
    fn out_of_service(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        memory: &Memory,
        placer: &Placer,
    ) -> usize {
        let mut out = 0;
        for (_, tasks) in by_slot {
            let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else { continue };
            let served = [tasks.current, tasks.successor].iter().flatten().any(|id| self.serves(&self.tasks[*id]));
            let is_out = !served || tasks.successor.is_none();
            out += usize::from(is_out && self.in_transition(spec, &current, tasks.successor, memory, placer));
        }
        out
    }

    /// Counts the slots that were scaled down while their replaced task was still stopping.
    ///
    /// They count against the budget because the service may be scaled up again immediately.
    /// Otherwise both these slots and the next batch would be unavailable.
    fn let_go_in_the_middle(&mut self, slots: &Slots, memory: &Memory) -> usize {
        // A task that was live when its slot was scaled down has the desired state `Remove`.
        // `Shutdown` therefore means that it was replaced.
        let was_replaced = |t: &&Task| t.desired == Desired::Shutdown && !self.is_over(t.id);
        let is_let_go = |t: &&Task| matches!(t.slot, Slot::Replica(_)) && !slots.wanted.contains(&t.slot);
        let let_go: Vec<_> = self.tasks.all().filter(was_replaced).filter(is_let_go).map(|t| (t.id, t.slot)).collect();
        let stopping = let_go.into_iter().filter(|(id, _)| !self.has_stopped(Some(*id), memory));
        stopping.map(|(_, slot)| slot).collect::<BTreeSet<_>>().len()
    }

    /// Creates successors for the tasks that need replacement, as far as the disruption budget
    /// allows.
    fn start_replacements(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        memory: &Memory,
        placer: &mut Placer,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        let limit = self.budget(spec);
        let (mut in_transition, mut held_up, mut prepared, mut beside) = (0, 0, 0, 0);
        let mut waiting = Vec::new();
        for (slot, tasks) in by_slot {
            let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else { continue };
            if self.in_transition(spec, &current, tasks.successor, memory, placer) {
                let successor = tasks.successor.map(|id| &self.tasks[id]);
                let cause = successor.and_then(|_| self.cause(spec, &current, memory, placer));
                if self.goes_beside(&current, cause.as_ref()) {
                    beside += 1;
                } else if successor.is_some_and(|s| self.is_prepared(spec, &current, s)) {
                    prepared += 1;
                } else {
                    in_transition += 1;
                    held_up += usize::from(successor.is_some_and(|s| s.node.is_none()));
                }
            } else if tasks.successor.is_none()
                && let Some(cause) = self.cause(spec, &current, memory, placer)
            {
                let tried = self.failed_to_replace(&current).filter(|t| t.revision == self.revision_to_make()).count();
                waiting.push(((tried, self.serves(&current), *slot), current, cause));
            }
        }
        // Slots with fewer failed attempts go first. An attempt can take longer than a slot's
        // backoff, so other slots could otherwise starve. Among equals, slots that are not serving
        // go first.
        waiting.sort_by_key(|(order, ..)| *order);
        for ((.., slot), current, cause) in waiting {
            let unbounded = is_planted(Bug::DrainIgnoresBudget) && cause == Cause::Drained;
            // An unplaced successor may wait forever, or until a failing slot frees capacity. It
            // must therefore not block slots that are not serving.
            let goes_beside = self.goes_beside(&current, Some(&cause));
            let has_turn = match self.serves(&current) {
                true if goes_beside => beside < BESIDE,
                true => in_transition + prepared < limit,
                false => in_transition - held_up < limit,
            };
            let is_next = self.serves(&current)
                && !goes_beside
                && !self.is_dirty(&current)
                && self.order(spec, slot) == Order::StopFirst
                && in_transition.min(limit) + prepared < limit.saturating_mul(2)
                && self.unplaced().next().is_none();
            if !has_turn && !is_next && !unbounded {
                continue;
            }
            if self.cools_down(&current, spec, memory) {
                continue;
            }
            let desired = match self.order(spec, slot) {
                Order::StopFirst => Desired::Ready,
                Order::StartFirst => Desired::Running,
            };
            let (id, revision) = (new_id(), self.revision_to_make());
            self.create(id, slot, revision, Some(current.id), desired, placer);
            if !has_turn && !unbounded && self.tasks[id].node.is_none() {
                self.tasks.remove(vec![id]); // Prepare in advance only if a node is available now.
                continue;
            }
            if goes_beside {
                beside += 1;
            } else if self.is_prepared(spec, &current, &self.tasks[id]) {
                prepared += 1;
            } else {
                in_transition += 1;
                held_up += usize::from(self.tasks[id].node.is_none());
            }
        }
    }

    /// Returns whether `successor` is a stop-first replacement whose old task is still serving.
    fn is_prepared(&self, spec: &ServiceSpec, current: &Task, successor: &Task) -> bool {
        let waits = successor.desired == Desired::Ready && self.serves(current);
        waits && self.order(spec, successor.slot) == Order::StopFirst
    }

    /// Returns whether the slot is in transition and therefore counts against the disruption
    /// budget.
    ///
    /// A slot is in transition from the start of its replacement until the new task has served for
    /// the update delay. A refilled slot is also in transition until it serves, because it reduces
    /// availability too. A slot is refilled after its node is lost, or after a scale-down and
    /// scale-up while its old task was still stopping.
    fn in_transition(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: Option<TaskId>,
        memory: &Memory,
        placer: &Placer,
    ) -> bool {
        // A failed task is no longer in transition. The rollout's failure action handles it.
        let has_failed = |id: TaskId| self.tasks.status(id).is_some_and(|s| s.ever_failed());
        // A global service's task or successor on a lost node makes no progress, so it does not use
        // the budget.
        let latest = successor.map_or(current, |id| &self.tasks[id]);
        if latest.node.is_some_and(|n| self.is_lost(n, memory)) {
            return false;
        }
        if let Some(successor) = successor {
            return !has_failed(successor);
        }
        if current.desired == Desired::Ready {
            return true;
        }
        if current.replaces.is_none() {
            // An unplaced task does not count, because replacing other slots may free the capacity
            // that it needs. A task that must itself be replaced does not count either.
            let comes =
                current.node.is_some() && !self.serves(current) && self.cause(spec, current, memory, placer).is_none();
            return comes && !has_failed(current.id) && !self.is_over(current.id);
        }
        if !self.serves(current) {
            return !has_failed(current.id) && !self.is_over(current.id);
        }
        let delay = self.config(spec).delay;
        let Some(since) = memory.running_since(current.id).filter(|_| !delay.is_zero()) else { return false };
        let fresh = self.now.mono.since(since) < delay;
        if fresh {
            self.wake_at(since + delay);
        }
        fresh
    }

    /// Returns the failed successors of `current` that are still in the task history.
    fn failed_to_replace(&self, current: &Task) -> impl Iterator<Item = &Task> {
        let was_to_replace_it = move |t: &&Task| t.replaces == Some(current.id) && !t.desired.is_live();
        self.tasks.all().filter(was_to_replace_it).filter(|t| self.phase(t.id) >= TaskPhase::Failed)
    }

    /// Returns whether the slot must wait before another successor is created.
    ///
    /// The delay doubles with each failed successor. Every attempt leaves records behind, so a
    /// missing image must not be retried every few seconds forever.
    fn cools_down(&mut self, current: &Task, spec: &ServiceSpec, memory: &Memory) -> bool {
        let revision = self.revision_to_make();
        let ended: Vec<(Mono, bool)> = self
            .failed_to_replace(current)
            .filter_map(|t| Some((memory.ended_since(t.id)?, t.revision == revision)))
            .collect();
        let Some(last) = ended.iter().map(|(at, _)| *at).max() else { return false };
        // The task history limits the doublings: 0.5 s grows to 8 s, and Docker's default of 5 s to
        // over a minute.
        let doublings =
            ended.iter().filter(|(_, same)| *same).count().saturating_sub(1).min(peer_model::limits::TASK_HISTORY);
        let until = last + spec.task.restart.delay * (1 << doublings);
        self.wake_at(until);
        self.now.mono < until
    }
}
