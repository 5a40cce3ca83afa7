//! Counter of changes, which also feeds the event recorder if it is enabled.
//!
//! Readers compare the count with an earlier value to find out whether anything has changed. If
//! only tasks have, they can read just those tasks again.
//!
//! Invariant: `recent_tasks` has one entry for each of the latest changes, without a gap. Any
//! change that is not about a task therefore empties it.

use super::recorder::EventRecorder;
use super::{ClusterEvent, StartTime};
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::{Key, Term};
use peer_model::time::{MonoTime, Now};
use std::collections::{BTreeSet, VecDeque};

/// The number of changes of tasks that are remembered.
const MAX_RECENT_TASKS: usize = 2_048;

/// Tracks the changes of records, liveness and the lease in this generation.
#[derive(Default)]
pub struct ChangeTracker {
    count: u64,
    /// The task of each of the latest changes, back to the last change of anything else. Empty
    /// unless event recording is enabled.
    recent_tasks: VecDeque<TaskId>,
    /// `None` unless event recording is enabled.
    recorder: Option<EventRecorder>,
}

impl ChangeTracker {
    /// Returns the number of changes so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Counts a change of a record.
    pub fn record_changed(&mut self, key: &Key) {
        self.count += 1;
        let Some(recorder) = &mut self.recorder else {
            return;
        };
        recorder.mark_key_changed(key);

        let (Key::Task(task) | Key::TaskStatus(task)) = key else {
            self.recent_tasks.clear();
            return;
        };
        if self.recent_tasks.len() == MAX_RECENT_TASKS {
            self.recent_tasks.pop_front();
        }
        self.recent_tasks.push_back(*task);
    }

    /// Returns the tasks that have changed since the count was `count`, if nothing else has.
    pub fn tasks_changed_since(&self, count: u64) -> Option<BTreeSet<TaskId>> {
        let changes = usize::try_from(self.count.checked_sub(count)?).ok()?;

        // If the list is shorter, it has overflowed or another kind of change has emptied it.
        let first = self.recent_tasks.len().checked_sub(changes)?;
        Some(self.recent_tasks.range(first..).copied().collect())
    }

    /// Counts a change of a node's liveness.
    pub fn liveness_changed(&mut self, node: NodeId) {
        self.count += 1;
        self.recent_tasks.clear();
        if let Some(recorder) = &mut self.recorder {
            recorder.mark_node_changed(node);
        }
    }

    /// Counts a change of the lease or the voter set.
    pub fn lease_changed(&mut self) {
        self.count += 1;
        self.recent_tasks.clear();
    }

    /// Starts recording events. `cluster` is the state as of `observed_at`.
    pub fn enable_events(&mut self, cluster: &ClusterState, observed_at: MonoTime, now: Now) {
        self.recorder = Some(EventRecorder::new(cluster, now));

        // Record the existing state as the baseline and discard the resulting events.
        drop(self.take_events(cluster, observed_at, now));
    }

    /// Returns the events since the last call, with the timestamp `now`. `cluster` is the state as
    /// of `observed_at`.
    pub fn take_events(
        &mut self,
        cluster: &ClusterState,
        observed_at: MonoTime,
        now: Now,
    ) -> Vec<ClusterEvent> {
        let Some(recorder) = &mut self.recorder else {
            return Vec::new();
        };
        recorder.take_events(cluster, cluster.leader(observed_at), now)
    }

    /// Returns when the recorder first saw the leader of `term`.
    pub fn leader_since(&self, term: Term) -> Option<StartTime> {
        self.recorder.as_ref()?.leader_since(term)
    }
}
