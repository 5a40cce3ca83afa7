//! Trace recorder: logs what a real agent does, so that the invariants can be checked later.
//!
//! The simulator inspects its cores directly. The *lab*, which runs real agents, reads their traces
//! instead.
//!
//! Invariant: a trace contains no content of a secret or config, no environment, no registry
//! credentials and no cluster key.

use crate::Core;
use crate::state::io::Effect;
use crate::wiring::inspect;
use peer_model::command_log::LogPosition;
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::services::Revision;
use peer_model::tasks::TaskReason;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::old_texts;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One line of a trace: the changes caused by one input event or effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TraceEntry {
    /// Microseconds on `CLOCK_BOOTTIME`, which never jumps and is shared by all agents on one
    /// machine.
    pub at: u64,
    /// The wall-clock time, for human readers only.
    pub wall: WallTime,
    /// The changes, in order.
    pub events: Vec<TraceEvent>,
}

/// A change that invariant checkers need. Secret and config contents, join secrets and registry
/// credentials are omitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TraceEvent {
    /// A generation started.
    Boot {
        /// The node's id.
        node: NodeId,
        /// The node's hostname.
        hostname: String,
        /// The highest promised ballot on disk.
        promised: Term,
    },
    /// The node acquired or renewed the lease.
    LeaseHeld {
        /// The lease's term.
        term: Term,
        /// When the lease expires unless renewed, on the clock of [`TraceEntry::at`].
        until: u64,
    },
    /// The node no longer holds the lease.
    LeaseLost {
        /// The term that ended.
        term: Term,
    },
    /// The node sent a promise or an acceptance to another node.
    Promised {
        /// The promised ballot.
        ballot: Term,
    },
    /// A record has a new version.
    Record {
        /// The record's key.
        key: Key,
        /// The new version.
        stamp: Stamp,
        /// True for a deletion. Distinguishes a deletion from an omitted value.
        tombstone: bool,
        /// The value, or `None` if it is deleted or confidential.
        value: Option<Box<Value>>,
        /// The reason of a task, which the JSON of `value` lacks. An earlier release has none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        task_reason: Option<TaskReason>,
    },
    /// A record was dropped from the store without leaving a tombstone. That is how the command log
    /// deletes a record.
    RecordPurged {
        /// The record's key.
        key: Key,
    },
    /// The node has applied the command log up to an entry. The changes of the records precede this
    /// event.
    Applied {
        /// The entry's position.
        position: LogPosition,
    },
    /// The node reported to a client that a request succeeded.
    WriteAccepted {
        /// The hybrid time of the write.
        index: Hlc,
    },
    /// The node instructed the engine to stop or remove a container.
    StopRequested {
        /// The container's task.
        task: TaskId,
    },
    /// The data plane applied a route table with a different set of backends.
    RoutesApplied {
        /// All tasks that the data plane now routes to.
        tasks: BTreeSet<TaskId>,
    },
    /// The trace file reached its size limit. Later events are missing.
    SizeLimitReached,
}

/// Produces [`TraceEntry`] values from a running core. Call [`TraceRecorder::after_event`] after
/// every event, before its effects are carried out. Then call [`TraceRecorder::on_effect`] for each
/// effect.
#[derive(Debug, Default)]
pub struct TraceRecorder {
    /// The core's change counter when the records were last compared.
    change_count: u64,
    /// The last traced version of each record.
    versions: BTreeMap<Key, Stamp>,
    /// The last traced position in the command log.
    log_position: Option<LogPosition>,
    /// The last traced lease, and when it expires.
    held_lease: Option<(Term, MonoTime)>,
    /// The backends of each published route table, by version, starting with the applied one.
    tables: BTreeMap<u64, BTreeSet<TaskId>>,
    /// The last traced backends.
    routed: BTreeSet<TaskId>,
    /// The version of the route table that the data plane had applied at the last comparison.
    applied: u64,
}

impl TraceEntry {
    /// Decodes one line of a trace.
    ///
    /// # Errors
    /// Fails if the line is no entry.
    pub fn from_json(line: &[u8]) -> serde_json::Result<Self> {
        let mut entry: Self = serde_json::from_slice(line)?;

        for event in &mut entry.events {
            if let TraceEvent::Record {
                value: Some(value),
                task_reason,
                ..
            } = event
                && let Value::Task(task) = &mut **value
            {
                task.reason = task_reason.unwrap_or_else(|| old_texts::task_reason(&task.message));
            }
        }
        Ok(entry)
    }

    fn new(events: Vec<TraceEvent>, now: Now) -> Self {
        Self {
            at: now.mono.0,
            wall: now.wall,
            events,
        }
    }
}

impl TraceRecorder {
    /// Returns the first entry of a generation, with all stored records. `promised` comes from
    /// [`inspect::PersistedState::lease`].
    pub fn boot(&mut self, core: &Core, promised: Term, now: Now) -> TraceEntry {
        let description = core.description.get();
        let boot = TraceEvent::Boot {
            node: description.id,
            hostname: description.hostname.clone(),
            promised,
        };

        let mut events = vec![boot];
        self.diff_records(core, &mut events);
        self.diff_log(core, &mut events);
        TraceEntry::new(events, now)
    }

    /// Returns the changes to records, the command log, the lease and the applied routes since the
    /// last call, if any.
    pub fn after_event(&mut self, core: &Core, now: Now) -> Option<TraceEntry> {
        let mut events = Vec::new();
        if core.change_count() != self.change_count {
            self.diff_records(core, &mut events);
        }
        self.diff_log(core, &mut events);
        self.diff_lease(core, now.mono, &mut events);
        self.diff_routes(core, &mut events);

        (!events.is_empty()).then(|| TraceEntry::new(events, now))
    }

    /// Returns the entry for an effect, if invariant checkers need one.
    pub fn on_effect(&mut self, effect: &Effect, now: Now) -> Option<TraceEntry> {
        let event = match effect {
            // A table is traced only once the data plane has applied it.
            Effect::UpdateRoutes { version, table } => {
                let tasks = table
                    .frontends()
                    .flat_map(|(_, backends)| backends.iter())
                    .map(|backend| backend.task)
                    .collect();
                self.tables.insert(*version, tasks);
                return None;
            }
            Effect::Send { to, bytes, .. } => TraceEvent::Promised {
                ballot: inspect::promise_in(*to, bytes)?,
            },
            Effect::Engine {
                operation: EngineOp::Stop { name, .. } | EngineOp::Remove { name },
                ..
            } => TraceEvent::StopRequested {
                task: task_of(name)?,
            },
            Effect::Reply {
                reply: Ok(receipt), ..
            } => TraceEvent::WriteAccepted {
                index: receipt.index,
            },
            _ => return None,
        };
        Some(TraceEntry::new(vec![event], now))
    }

    /// Adds an event for each record that differs from its last traced version.
    fn diff_records(&mut self, core: &Core, events: &mut Vec<TraceEvent>) {
        self.change_count = core.change_count();
        let store = core.inspect().store();

        for record in store.records() {
            if self.versions.get(&record.key) != Some(&record.stamp) {
                self.versions.insert(record.key.clone(), record.stamp);
                events.push(redacted_record(record));
            }
        }

        // Every stored record is now in `versions`, so a further entry is that of a purged record.
        if self.versions.len() > store.len() {
            let known = self.versions.keys();
            let purged: Vec<Key> = known
                .filter(|key| store.record(key).is_none())
                .cloned()
                .collect();
            for key in purged {
                self.versions.remove(&key);
                events.push(TraceEvent::RecordPurged { key });
            }
        }
    }

    /// Adds an event if this node has applied entries of the command log.
    fn diff_log(&mut self, core: &Core, events: &mut Vec<TraceEvent>) {
        let position = core.inspect().log().applied();
        if self.log_position != Some(position) {
            self.log_position = Some(position);
            events.push(TraceEvent::Applied { position });
        }
    }

    /// Adds an event if this node has acquired, renewed or lost the lease.
    fn diff_lease(&mut self, core: &Core, now: MonoTime, events: &mut Vec<TraceEvent>) {
        let held_lease = core.inspect().lease().held_until(now);
        if held_lease == self.held_lease {
            return;
        }

        match (self.held_lease, held_lease) {
            (_, Some((term, until))) => events.push(TraceEvent::LeaseHeld {
                term,
                until: until.0,
            }),
            (Some((term, _)), None) => events.push(TraceEvent::LeaseLost { term }),
            (None, None) => {}
        }
        self.held_lease = held_lease;
    }

    /// Adds an event if the data plane has applied a table with other backends.
    fn diff_routes(&mut self, core: &Core, events: &mut Vec<TraceEvent>) {
        let applied = core.routes.mesh_applied();
        if applied == self.applied {
            return;
        }
        self.applied = applied;

        // The older tables will never be applied.
        self.tables = self.tables.split_off(&self.applied);

        if let Some(tasks) = self.tables.get(&self.applied)
            && *tasks != self.routed
        {
            self.routed.clone_from(tasks);
            events.push(TraceEvent::RoutesApplied {
                tasks: tasks.clone(),
            });
        }
    }
}

/// Returns the event for a record, without the values that are confidential or that no checker
/// needs.
fn redacted_record(record: &Record) -> TraceEvent {
    let value = match &record.value {
        None => None,
        Some(
            Value::UnlockKey(_)
            | Value::MinProtocol(())
            | Value::Cluster(_)
            | Value::Object(_)
            | Value::Unknown(_)
            | Value::ClusterKey(_)
            | Value::KeyGrant(_)
            | Value::AcmeSettings(_)
            | Value::AcmeAccount(_)
            | Value::Certificate(_)
            | Value::CertificateOrder(_)
            | Value::Repository(_)
            | Value::Receiver(_)
            | Value::MetricsToken(_),
        ) => None,
        Some(Value::Revision(revision)) => Some(Value::Revision(Revision {
            env: None,
            registry_auth: None,
            ..revision.clone()
        })),
        Some(value) => Some(value.clone()),
    };

    TraceEvent::Record {
        task_reason: match &value {
            Some(Value::Task(task)) => Some(task.reason),
            _ => None,
        },
        key: record.key.clone(),
        stamp: record.stamp,
        tombstone: record.value.is_none(),
        value: value.map(Box::new),
    }
}

/// Extracts the task id from a container name. The id's position varies, because a service name may
/// contain dots.
fn task_of(name: &str) -> Option<TaskId> {
    name.rsplit('.').find_map(|part| part.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::RevisionId;

    #[test]
    fn task_id_is_parsed_from_container_name() {
        let task = TaskId::from_u128(77);
        assert_eq!(task_of(&format!("my.web.1.{task}")), Some(task));
        assert_eq!(task_of(&format!("web.1.{task}.2")), Some(task));
        assert_eq!(task_of("unrelated-container"), None);
    }

    #[test]
    fn trace_omits_secrets() {
        let service = peer_model::ids::ServiceId::from_u128(1);
        let id = RevisionId {
            hlc: Hlc(1),
            author: NodeId::from_u128(2),
        };
        let revision = Revision {
            service,
            service_public_id: service.public(WallTime(0)),
            id,
            spec_json: "{}".to_owned(),
            env: Some(peer_model::trust::sealed::Sealed(vec![77; 3])),
            registry_auth: Some(peer_model::trust::sealed::Sealed(vec![77; 3])),
            author: None,
            created: WallTime(0),
        };
        let settings = peer_model::record::ClusterSettings::new(WallTime(0));
        let stamp = Stamp {
            term: Term::ZERO,
            hlc: Hlc(1),
            author: NodeId::from_u128(2),
        };
        for (key, value) in [
            (Key::Revision(service, id), Value::Revision(revision)),
            (Key::Cluster, Value::Cluster(settings)),
        ] {
            let event = redacted_record(&Record {
                key,
                value: Some(value),
                stamp,
                seq: 1,
                extension: None,
            });
            let text = serde_json::to_string(&event).unwrap();
            assert!(
                !text.contains("77,77") && !text.contains("a-secret"),
                "{text}"
            );
            // The event survives a JSON round trip.
            assert_eq!(serde_json::from_str::<TraceEvent>(&text).unwrap(), event);
        }
    }
}
