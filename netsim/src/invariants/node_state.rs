//! The state of one node, reconstructed from its trace: its records, lease and routes.

use super::records::{Version, version};
use peer_core::inspect::{Look, Seen};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::service::Service;
use peer_model::task::{Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};

/// A record as one node stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The record's version.
    pub version: Version,
    /// Whether the record is a deletion marker.
    pub tombstone: bool,
    /// The record's value. `None` for a tombstone, or if the trace omits the value.
    pub value: Option<Box<Value>>,
}

/// The lease as its holder reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holds {
    /// The term of the lease.
    pub term: Term,
    /// Expiry in microseconds, on the monotonic clock that timestamps the trace entries.
    pub until: u64,
    /// Expiry in wall-clock milliseconds.
    pub until_wall: u64,
}

/// The state of one node after the trace events applied so far.
#[derive(Debug, Default)]
pub struct Seat {
    /// The node's id. `None` before its first boot event.
    pub id: Option<NodeId>,
    /// The node's replica of the store.
    pub records: BTreeMap<Key, Held>,
    /// The lease, if this node last reported holding it. It may have expired since.
    pub holds: Option<Holds>,
    /// The tasks to which this node routes traffic.
    pub routed: BTreeSet<TaskId>,
    /// The highest promise that this node has sent in any generation.
    pub promised: Option<Term>,
    /// Whether the trace reached its size limit, so that later events are missing.
    pub full: bool,
}

impl Seat {
    /// Applies one event of a trace entry.
    pub fn take(&mut self, look: &Look, seen: &Seen) {
        match seen {
            Seen::Boot { node, .. } => {
                // A machine that left and joined again has a new id, and its old promises no longer
                // apply.
                let promised = self.promised.filter(|_| self.id == Some(*node));
                *self = Self { id: Some(*node), promised, full: self.full, ..Self::default() };
            }
            Seen::Holds { term, until } => {
                let until_wall = look.wall.0 + until.saturating_sub(look.at) / 1_000;
                self.holds = Some(Holds { term: *term, until: *until, until_wall });
            }
            Seen::Lost { .. } => self.holds = None,
            Seen::Promised { ballot } => self.promised = self.promised.max(Some(*ballot)),
            Seen::Record { key, stamp, tombstone, value } => {
                let version = version(value.as_deref(), *stamp);
                self.records.insert(key.clone(), Held { version, tombstone: *tombstone, value: value.clone() });
            }
            Seen::Gone { key } => drop(self.records.remove(key)),
            Seen::Routed { tasks } => self.routed.clone_from(tasks),
            Seen::Full => self.full = true,
            Seen::Accepted { .. } | Seen::Stops { .. } => {}
        }
    }

    fn value(&self, key: &Key) -> Option<&Value> {
        self.records.get(key)?.value.as_deref()
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.records.values().filter_map(|held| held.value.as_deref())
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.value(&Key::Task(id)).and_then(|v| if let Value::Task(task) = v { Some(task) } else { None })
    }

    /// Returns all tasks.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.values().filter_map(|v| if let Value::Task(task) = v { Some(task) } else { None })
    }

    /// Returns the status of a task.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        let status = self.value(&Key::TaskStatus(id))?;
        if let Value::TaskStatus(status) = status { Some(status) } else { None }
    }

    /// Returns whether the task's status is `running`.
    pub fn says_running(&self, id: TaskId) -> bool {
        self.status(id).is_some_and(|s| s.phase == TaskPhase::Running)
    }

    /// Returns all services.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.values().filter_map(|v| if let Value::Service(service) = v { Some(service) } else { None })
    }

    /// Returns the service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        let service = self.value(&Key::Service(id))?;
        if let Value::Service(service) = service { Some(service) } else { None }
    }

    /// Returns the rollout of a service.
    pub fn rollout(&self, id: ServiceId) -> Option<&Rollout> {
        let rollout = self.value(&Key::Rollout(id))?;
        if let Value::Rollout(rollout) = rollout { Some(rollout) } else { None }
    }

    /// Returns the JSON spec of a service revision.
    pub fn spec_json(&self, service: ServiceId, revision: RevisionId) -> Option<&str> {
        let revision = self.value(&Key::Revision(service, revision))?;
        if let Value::Revision(revision) = revision { Some(&revision.spec_json) } else { None }
    }

    /// Returns the first key whose version differs between the two nodes.
    pub fn differs(&self, other: &Self) -> Option<Key> {
        let all = self.records.keys().chain(other.records.keys());
        let version = |seat: &Self, key: &Key| seat.records.get(key).map(|held| (held.version, held.tombstone));
        all.into_iter().find(|key| version(self, key) != version(other, key)).cloned()
    }
}
