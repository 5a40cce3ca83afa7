//! The index of a service's slots, which lets a reconciliation skip the unchanged slots.
//!
//! Slots depend on each other only through a few totals, such as the number of slots that use the
//! disruption budget. Each total is the size of a set of slots with one [`Mark`]. A reconciliation
//! recomputes the marks of the slots that it visits, and then reads the totals of all slots.
//!
//! Invariant: a slot's entries are up to date, or the slot is on the worklist to be visited.

use peer_model::ids::NodeId;
use peer_model::record::RevisionId;
use peer_model::tasks::Slot;
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A property of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    /// The service should have the slot. Live tasks in any other slot are stopped.
    Desired,
    /// The slot waits for other slots of its service. Every reconciliation of the service visits
    /// it.
    Blocked,
    /// The slot's next step depends on the capacity of the nodes. It is visited when that changes.
    AwaitsCapacity,
    /// A live task of the slot has no node.
    Unplaced,
    /// A live task of the slot has no node, and no task of the slot is serving.
    Starved,
    /// The slot uses the disruption budget. The number of these slots limits when a serving task is
    /// stopped. The next four marks limit when a successor is created.
    Unavailable,
    /// The slot is in transition, and neither `Prepared` nor `Surging`.
    InTransition,
    /// The slot is `InTransition`, and its successor has no node.
    SuccessorUnplaced,
    /// The slot's stop-first successor is prepared while the old task is serving.
    Prepared,
    /// The slot's task is replaced by a surge.
    Surging,
    /// The rollout cannot complete yet because of the slot.
    RolloutPending,
    /// The rollout has tolerated a failure in the slot.
    RolloutFailed,
    /// The slot's updated task has ended permanently or could not be placed in time.
    RolloutNotRunning,
    /// The verdict on the service waits for the slot.
    Pending,
    /// The slot's task has completed successfully.
    Completed,
    /// The slot is `Completed`, but its task has exited soon after it replaced a server.
    ExitedEarly,
    /// The task that the latest rollout has replaced in the slot had to be killed.
    PredecessorKilled,
    /// The verdict on the service leaves the slot out, because its node cannot run the task now.
    Skipped,
    /// The job's slot counts against the number of concurrent tasks.
    JobBusy,
    /// The job's slot needs a task.
    JobOpen,
}

/// The part of the disruption budget that a slot's replacement waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    /// The task is not serving.
    NotServing,
    /// The task is serving.
    Serving,
    /// The task is serving, and its successor may be prepared in advance.
    Preparable,
    /// The task is serving, and is replaced by a surge.
    Surge,
}

impl Queue {
    const ALL: [Self; 4] = [
        Self::NotServing,
        Self::Serving,
        Self::Preparable,
        Self::Surge,
    ];
}

/// The order in which slots start their replacements. The lowest value goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    /// An attempt can take longer than a slot's backoff. Slots with fewer failed attempts go first,
    /// because they could otherwise starve.
    pub failed_attempts: usize,
    /// A slot that is not serving goes first, because its replacement costs no availability.
    pub is_serving: bool,
    pub slot: Slot,
}

/// A task that has crashed at least once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failure {
    pub revision: RevisionId,
    pub node: NodeId,
    /// When the task entered its current phase, unless it is failed now.
    pub recovered_at: Option<WallTime>,
}

/// What earlier reconciliations have computed about the slots of one service.
#[derive(Debug, Clone, Default)]
pub(super) struct SlotIndex {
    /// The slots with each mark, indexed by [`Mark`].
    marked: [BTreeSet<Slot>; Mark::JobOpen as usize + 1],
    /// The slots that wait for their replacement to start, indexed by [`Queue`].
    queues: [BTreeSet<Priority>; Queue::ALL.len()],
    /// The entry that each slot has in `queues`. A slot has at most one.
    queued: BTreeMap<Slot, (Queue, Priority)>,
    /// The failures of each slot that has any.
    pub failures: BTreeMap<Slot, Vec<Failure>>,
    /// The error of each slot whose verdict is a failure.
    pub errors: BTreeMap<Slot, String>,
    /// The slots that have claimed each volume.
    pub volumes: BTreeMap<String, BTreeSet<Slot>>,
}

impl SlotIndex {
    pub fn slots(&self, mark: Mark) -> &BTreeSet<Slot> {
        &self.marked[mark as usize]
    }

    pub fn count(&self, mark: Mark) -> usize {
        self.slots(mark).len()
    }

    /// Gives `mark` to the slot, or removes it if `is_set` is false.
    pub fn set(&mut self, mark: Mark, slot: Slot, is_set: bool) {
        let slots = &mut self.marked[mark as usize];
        if is_set {
            slots.insert(slot);
        } else {
            slots.remove(&slot);
        }
    }

    /// Gives `mark` to exactly these slots.
    pub fn replace(&mut self, mark: Mark, slots: BTreeSet<Slot>) {
        self.marked[mark as usize] = slots;
    }

    /// Removes the entries of a slot that is about to be visited, except for [`Mark::Desired`].
    pub fn forget(&mut self, slot: Slot) {
        // `Desired` is the first mark.
        for slots in &mut self.marked[Mark::Desired as usize + 1..] {
            slots.remove(&slot);
        }
        self.failures.remove(&slot);
        self.errors.remove(&slot);
        self.dequeue(slot);
    }

    /// Records that a slot waits for its replacement to start.
    pub fn enqueue(&mut self, queue: Queue, priority: Priority) {
        self.dequeue(priority.slot);
        self.queued.insert(priority.slot, (queue, priority));
        self.queues[queue as usize].insert(priority);
    }

    pub fn dequeue(&mut self, slot: Slot) {
        if let Some((queue, priority)) = self.queued.remove(&slot) {
            self.queues[queue as usize].remove(&priority);
        }
    }

    /// Returns the first entry after `after` in the queues for which `is_open` returns true.
    pub fn next_queued(
        &self,
        after: Option<Priority>,
        is_open: impl Fn(Queue) -> bool,
    ) -> Option<(Priority, Queue)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);

        Queue::ALL
            .into_iter()
            .filter(|queue| is_open(*queue))
            .filter_map(|queue| {
                let mut remaining = self.queues[queue as usize].range((start, Bound::Unbounded));
                Some((*remaining.next()?, queue))
            })
            .min()
    }
}
