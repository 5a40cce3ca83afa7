//! The state of one node, reconstructed from its trace: its records, lease and routes.

use super::references::OrderedState;
use peer_core::trace::{TraceEntry, TraceEvent};
use peer_model::command_log::LogPosition;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, RevisionId, Stamp, Term, Value};
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;
use peer_model::tasks::{Slot, Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};

/// A record as one node stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// The record's version.
    pub version: Stamp,
    /// Whether the record is a deletion marker.
    pub tombstone: bool,
    /// The record's value. `None` for a tombstone, or if the trace omits the value.
    pub value: Option<Box<Value>>,
}

/// The lease as the leader reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseState {
    /// The term of the lease.
    pub term: Term,
    /// Expiry in microseconds, on the monotonic clock that timestamps the trace entries.
    pub until: u64,
    /// Expiry in wall-clock milliseconds.
    pub until_wall: u64,
}

/// The state of one node after the trace events applied so far.
#[derive(Debug, Default)]
pub struct NodeState {
    /// The node's id. `None` before its first boot event.
    pub id: Option<NodeId>,
    /// The node's replica of the store.
    pub records: BTreeMap<Key, StoredRecord>,
    /// The last entry of the command log that the node has applied.
    pub applied: Option<LogPosition>,
    /// The lease, if this node last reported holding it. It may have expired since.
    pub lease: Option<LeaseState>,
    /// The tasks to which this node routes traffic.
    pub routed: BTreeSet<TaskId>,
    /// The highest promise that this node has sent in any generation.
    pub promised: Option<Term>,
    /// Whether the trace reached its size limit, so that later events are missing.
    pub is_truncated: bool,
}

impl NodeState {
    /// Applies one event of a trace entry.
    pub fn apply(&mut self, entry: &TraceEntry, event: &TraceEvent) {
        match event {
            TraceEvent::Boot { node, .. } => {
                // A machine that left and joined again has a new id, and its old promises no longer
                // apply.
                let promised = self.promised.filter(|_| self.id == Some(*node));
                *self = Self {
                    id: Some(*node),
                    promised,
                    is_truncated: self.is_truncated,
                    ..Self::default()
                };
            }
            TraceEvent::LeaseHeld { term, until } => {
                let until_wall = entry.wall.0 + until.saturating_sub(entry.at) / 1_000;
                self.lease = Some(LeaseState {
                    term: *term,
                    until: *until,
                    until_wall,
                });
            }
            TraceEvent::LeaseLost { .. } => self.lease = None,
            TraceEvent::Promised { ballot } => self.promised = self.promised.max(Some(*ballot)),
            TraceEvent::Record {
                key,
                stamp,
                tombstone,
                value,
                ..
            } => {
                let record = StoredRecord {
                    version: *stamp,
                    tombstone: *tombstone,
                    value: value.clone(),
                };
                self.records.insert(key.clone(), record);
            }
            TraceEvent::RecordPurged { key } => {
                self.records.remove(key);
            }
            TraceEvent::Applied { position } => self.applied = Some(*position),
            TraceEvent::RoutesApplied { tasks } => self.routed.clone_from(tasks),
            TraceEvent::SizeLimitReached => self.is_truncated = true,
            TraceEvent::WriteAccepted { .. } | TraceEvent::StopRequested { .. } => {}
        }
    }

    /// Returns the value of the record with this key.
    pub(super) fn value(&self, key: &Key) -> Option<&Value> {
        self.records.get(key)?.value.as_deref()
    }

    /// Returns the ordered records.
    pub(super) fn ordered_state(&self) -> OrderedState<'_> {
        let records = self
            .records
            .iter()
            .filter(|(key, _)| key.is_ordered())
            .map(|(key, stored)| (key, stored.value.as_deref()));
        OrderedState(records.collect())
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.records
            .values()
            .filter_map(|stored| stored.value.as_deref())
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        match self.value(&Key::Task(id))? {
            Value::Task(task) => Some(task),
            _ => None,
        }
    }

    /// Returns all tasks.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.values().filter_map(|value| match value {
            Value::Task(task) => Some(task),
            _ => None,
        })
    }

    /// Returns the tasks in one slot of a service.
    pub(super) fn tasks_in_slot(
        &self,
        service: ServiceId,
        slot: Slot,
    ) -> impl Iterator<Item = &Task> {
        self.tasks()
            .filter(move |task| task.service == service && task.slot == slot)
    }

    /// Returns the status of a task.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        match self.value(&Key::TaskStatus(id))? {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        }
    }

    /// Returns whether the task's status is `running`.
    pub fn is_reported_running(&self, id: TaskId) -> bool {
        self.status(id)
            .is_some_and(|status| status.phase == TaskPhase::Running)
    }

    /// Returns all services.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.values().filter_map(|value| match value {
            Value::Service(service) => Some(service),
            _ => None,
        })
    }

    /// Returns the service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        match self.value(&Key::Service(id))? {
            Value::Service(service) => Some(service),
            _ => None,
        }
    }

    /// Returns the rollout of a service.
    pub fn rollout(&self, id: ServiceId) -> Option<&Rollout> {
        match self.value(&Key::Rollout(id))? {
            Value::Rollout(rollout) => Some(rollout),
            _ => None,
        }
    }

    /// Returns the JSON spec of a service revision.
    pub fn spec_json(&self, service: ServiceId, revision: RevisionId) -> Option<&str> {
        match self.value(&Key::Revision(service, revision))? {
            Value::Revision(revision) => Some(&revision.spec_json),
            _ => None,
        }
    }

    /// Returns the first key whose version differs between the two nodes.
    pub fn first_difference(&self, other: &Self) -> Option<Key> {
        let mut keys = self.records.keys().chain(other.records.keys());
        keys.find(|key| self.version_of(key) != other.version_of(key))
            .cloned()
    }

    /// Returns the version of a record, and whether it is a tombstone.
    fn version_of(&self, key: &Key) -> Option<(Stamp, bool)> {
        let stored = self.records.get(key)?;
        Some((stored.version, stored.tombstone))
    }
}
