//! Indexes of the executor's tasks: by timer, by engine operation and by volume.
//!
//! Each task's [`IndexKeys`] are derived from its state machine after every step, so the state
//! machine itself maintains no index.

use super::TaskContainers;
use super::state_machine::TaskMachine;
use peer_model::engine::OpId;
use peer_model::ids::TaskId;
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// The indexed properties of one task. The default value is in no index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct IndexKeys {
    /// The address of the current container.
    pub address: Option<IpAddr>,
    timer: Option<MonoTime>,
    op: Option<OpId>,
    /// The task waits for a new listing.
    needs_listing: bool,
    /// A listing can advance the task even if its own containers are unchanged.
    watches_listings: bool,
    /// The task needs a permit, or its spec has not arrived yet.
    may_need_permit: bool,
    disconnect_timeout: Option<Duration>,
    /// The volumes that the task or one of its containers may write to.
    volumes: BTreeSet<String>,
}

impl IndexKeys {
    /// Returns the keys of a task that has no state machine.
    pub fn of_orphan(containers: &TaskContainers) -> Self {
        Self {
            volumes: written_volumes(containers),
            ..Self::default()
        }
    }
}

fn written_volumes(containers: &TaskContainers) -> BTreeSet<String> {
    containers
        .values()
        .flat_map(|container| container.written_volumes.iter().cloned())
        .collect()
}

impl TaskMachine {
    pub(super) fn index_keys(&self, containers: &TaskContainers) -> IndexKeys {
        let mut volumes = written_volumes(containers);
        if let Some(assignment) = &self.assignment {
            volumes.extend(assignment.volumes.iter().cloned());
        }

        IndexKeys {
            address: self
                .current_container(containers)
                .and_then(|container| container.address),
            timer: self.next_timer(),
            op: self.ops.pending().map(|pending| pending.op),
            needs_listing: self.needs_listing(),
            watches_listings: self.watches_listings(containers),
            may_need_permit: self.may_need_permit(),
            disconnect_timeout: self.disconnect_timeout(),
            volumes,
        }
    }
}

/// Finds tasks by their [`IndexKeys`].
#[derive(Debug, Default)]
pub(super) struct TaskIndex {
    keys: BTreeMap<TaskId, IndexKeys>,
    timers: BTreeSet<(MonoTime, TaskId)>,
    ops: BTreeSet<(OpId, TaskId)>,
    needs_listing: BTreeSet<TaskId>,
    watches_listings: BTreeSet<TaskId>,
    may_need_permit: BTreeSet<TaskId>,
    disconnect_timeouts: BTreeSet<(Duration, TaskId)>,
    volumes: BTreeSet<(String, TaskId)>,
}

impl TaskIndex {
    /// Replaces the keys of a task, and returns the previous ones.
    pub fn replace(&mut self, task: TaskId, new: IndexKeys) -> IndexKeys {
        let old = self.keys.remove(&task).unwrap_or_default();

        update_key(&mut self.timers, task, old.timer, new.timer);
        update_key(&mut self.ops, task, old.op, new.op);
        update_key(
            &mut self.disconnect_timeouts,
            task,
            old.disconnect_timeout,
            new.disconnect_timeout,
        );
        update_flag(
            &mut self.needs_listing,
            task,
            old.needs_listing,
            new.needs_listing,
        );
        update_flag(
            &mut self.watches_listings,
            task,
            old.watches_listings,
            new.watches_listings,
        );
        update_flag(
            &mut self.may_need_permit,
            task,
            old.may_need_permit,
            new.may_need_permit,
        );

        if old.volumes != new.volumes {
            for name in &old.volumes {
                self.volumes.remove(&(name.clone(), task));
            }
            for name in &new.volumes {
                self.volumes.insert((name.clone(), task));
            }
        }

        if new != IndexKeys::default() {
            self.keys.insert(task, new);
        }
        old
    }

    /// Returns the earliest timer of any task.
    pub fn next_timer(&self) -> Option<MonoTime> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns the tasks whose timer is due.
    pub fn due(&self, now: MonoTime) -> Vec<TaskId> {
        self.timers
            .iter()
            .take_while(|(at, _)| *at <= now)
            .map(|(_, task)| *task)
            .collect()
    }

    /// Returns the task that is waiting for this operation.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        tasks_with(&self.ops, op).next()
    }

    /// Iterates over the tasks that may write to the volume.
    pub fn users_of(&self, volume: &str) -> impl Iterator<Item = TaskId> {
        tasks_with(&self.volumes, volume.to_owned())
    }

    /// Returns true if any task is waiting for a new container listing.
    pub fn needs_listing(&self) -> bool {
        !self.needs_listing.is_empty()
    }

    /// Returns the tasks for which [`TaskMachine::watches_listings`] is true.
    pub fn listing_watchers(&self) -> &BTreeSet<TaskId> {
        &self.watches_listings
    }

    /// Returns the tasks for which [`TaskMachine::may_need_permit`] is true.
    pub fn permit_candidates(&self) -> &BTreeSet<TaskId> {
        &self.may_need_permit
    }

    /// Returns the shortest `stop-after-disconnect` timeout of any task.
    pub fn disconnect_timeout(&self) -> Option<Duration> {
        self.disconnect_timeouts
            .first()
            .map(|(timeout, _)| *timeout)
    }
}

/// Moves a task from the key `old` to the key `new` in an index. `None` is not in the index.
fn update_key<K: Ord>(
    index: &mut BTreeSet<(K, TaskId)>,
    task: TaskId,
    old: Option<K>,
    new: Option<K>,
) {
    if old == new {
        return;
    }

    if let Some(old) = old {
        index.remove(&(old, task));
    }
    if let Some(new) = new {
        index.insert((new, task));
    }
}

/// Updates the set of the tasks that have a flag.
fn update_flag(tasks: &mut BTreeSet<TaskId>, task: TaskId, was_set: bool, is_set: bool) {
    if is_set && !was_set {
        tasks.insert(task);
    } else if was_set && !is_set {
        tasks.remove(&task);
    }
}

/// Iterates over the tasks that have `key` in an index.
fn tasks_with<K: Ord + Clone>(
    index: &BTreeSet<(K, TaskId)>,
    key: K,
) -> impl Iterator<Item = TaskId> {
    let first = (key.clone(), TaskId::from_u128(0));
    let last = (key, TaskId::from_u128(u128::MAX));
    index.range(first..=last).map(|(_, task)| *task)
}
