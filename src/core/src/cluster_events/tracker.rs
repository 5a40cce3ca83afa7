//! Counter of changes, which also feeds the event recorder if it is enabled.

use super::recorder::EventRecorder;
use super::{ClusterEvent, StartTime};
use crate::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term};
use peer_model::time::{MonoTime, Now, WallTime};

/// Tracks the changes of records, liveness and the lease in this generation.
pub struct ChangeTracker {
    started: WallTime,
    count: u64,
    /// The value of `count` at the last call of [`ChangeTracker::take_activity`].
    reported_count: u64,
    /// `None` unless event recording is enabled.
    recorder: Option<EventRecorder>,
}

impl ChangeTracker {
    /// Creates the tracker of a generation that starts at the given time.
    pub fn new(started: WallTime) -> Self {
        Self { started, count: 0, reported_count: 0, recorder: None }
    }

    /// Returns when this generation started.
    pub fn started(&self) -> WallTime {
        self.started
    }

    /// Returns the number of changes so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns true if anything has changed since the last call.
    pub fn take_activity(&mut self) -> bool {
        std::mem::replace(&mut self.reported_count, self.count) != self.count
    }

    /// Counts a change of a record.
    pub fn record_changed(&mut self, key: &Key) {
        self.count += 1;
        if let Some(recorder) = &mut self.recorder {
            recorder.mark_key_changed(key);
        }
    }

    /// Counts a change of a node's liveness.
    pub fn liveness_changed(&mut self, node: NodeId) {
        self.count += 1;
        if let Some(recorder) = &mut self.recorder {
            recorder.mark_node_changed(node);
        }
    }

    /// Counts a change of the lease or the voter set.
    pub fn lease_changed(&mut self) {
        self.count += 1;
    }

    /// Starts recording events. `cluster` is the state as of `observed_at`.
    pub fn enable_events(&mut self, cluster: &ClusterState, observed_at: MonoTime, now: Now) {
        self.recorder = Some(EventRecorder::new(cluster, now));
        // Record the existing state as the baseline and discard the resulting events.
        drop(self.take_events(cluster, observed_at, now));
    }

    /// Returns the events since the last call, with the timestamp `now`. `cluster` is the state as
    /// of `observed_at`.
    pub fn take_events(&mut self, cluster: &ClusterState, observed_at: MonoTime, now: Now) -> Vec<ClusterEvent> {
        let Some(recorder) = &mut self.recorder else { return Vec::new() };
        recorder.take_events(cluster, cluster.leader(observed_at), now)
    }

    /// Returns when the recorder first saw the leader of `term`.
    pub fn leader_since(&self, term: Term) -> Option<StartTime> {
        self.recorder.as_ref()?.leader_since(term)
    }
}
