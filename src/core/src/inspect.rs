//! Read-only access to the core for invariant checkers, and the trace recorder.
//!
//! The simulator uses the accessors to check each core after every step. A real agent can use a
//! [`TraceRecorder`] to write a trace that is checked later.

use super::*;
use peer_membership::Member;
use peer_model::engine::EngineOp;
use peer_model::record::{Hlc, LogId, Record, Stamp};
use peer_model::service::Revision;
use peer_model::time::WallTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::{LeaseMessage, VersionVector};
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

impl Core {
    /// Returns the local record store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the term in which this node holds the lease at `now`, by its own clock.
    pub fn held_term(&self, now: MonoTime) -> Option<Term> {
        self.lease.held_term(now)
    }

    /// Returns the term in which this node holds the lease, and when the lease expires unless it is
    /// renewed.
    pub fn held_lease(&self, now: MonoTime) -> Option<(Term, MonoTime)> {
        self.lease.held_until(now)
    }

    /// Returns true if this node is still recovering its promises and does not vote yet.
    pub fn is_recovering(&self) -> bool {
        self.lease.is_recovering()
    }

    /// Returns true if this node holds the lease and has caught up with a majority of the voters,
    /// so that it makes decisions.
    pub fn is_active_leader(&self, now: MonoTime) -> bool {
        self.lease.held_term(now).is_some() && self.leader_state.as_ref().is_some_and(|l| l.is_ready())
    }

    /// Returns this node's current voter set.
    pub fn voter_set(&self) -> &VoterSet {
        self.lease.voter_set()
    }

    /// Returns the other members in the membership table.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.membership.members()
    }

    /// Returns this node's generation number.
    pub fn generation(&self) -> u64 {
        self.membership.generation()
    }

    /// Returns a member's latest known generation number and its liveness.
    pub fn member_generation(&self, node: NodeId) -> Option<(u64, Liveness)> {
        self.membership.member_generation(node)
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn live_peer_count(&self) -> usize {
        self.membership.live_count()
    }

    /// Returns when this node next announces itself to members that it does not see as alive.
    pub fn next_announcement(&self) -> MonoTime {
        self.membership.next_announce_at()
    }

    /// Returns the nodes that are known to be removed from the cluster.
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Returns true if the node is known to be removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// Returns the highest ballot that this voter has promised. It may not be durable yet.
    pub fn promised(&self) -> Term {
        self.lease.promised()
    }

    /// Returns the term to which this voter has granted the lease, and when the grant expires.
    pub fn granted(&self, now: MonoTime) -> Option<(Term, MonoTime)> {
        self.lease.granted(now)
    }

    /// Returns the parsed spec of a revision, if its record has arrived.
    pub fn parsed_spec(&self, revision: RevisionId) -> Option<&Arc<ServiceSpec>> {
        self.specs.get(&revision)
    }

    /// Returns the changes that the leader would make if it planned again now. Must be empty
    /// directly after a plan.
    pub fn dry_run_plan(&self, now: Now) -> Vec<String> {
        let Some(leader) = self.leader_state.as_ref().filter(|l| self.lease.held_term(now.mono) == Some(l.term()))
        else {
            return Vec::new();
        };
        leader.dry_run_plan(self, now)
    }

    /// Returns the name, current size and limit of each bounded collection.
    pub fn bounded_sizes(&self) -> [(&'static str, usize, usize); 4] {
        [
            ("effects waiting for a disk write", self.outbox.gated_count(), limits::MAX_GATED_EFFECTS),
            (
                "pending route confirmations",
                self.deregistrations.pending_confirmations(),
                deregister::MAX_PENDING_CONFIRMATIONS,
            ),
            ("members", self.membership.members().count(), limits::MAX_MEMBERS),
            ("voters", self.lease.voter_set().voters.len(), peer_lease::MAX_VOTERS),
        ]
    }

    /// Returns the record key that a disk key stands for, or `None` if it is not a record's.
    pub fn key_on_disk(disk_key: &[u8]) -> Option<Key> {
        peer_store::decode_disk_record_key(disk_key)
    }

    /// Returns the version vector that an outgoing message reports as durable, if the message
    /// acknowledges a push.
    pub fn acknowledged_in(bytes: &[u8]) -> Option<VersionVector> {
        static TAG: OnceLock<u8> = OnceLock::new();
        if bytes.get(2) != Some(TAG.get_or_init(|| tag_of(&Message::PushAck { versions: VersionVector::new() }))) {
            return None;
        }
        match codec::decode(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(Message::PushAck { versions: version_vector }) => Some(version_vector),
            _ => None,
        }
    }

    /// Returns the ballot that an outgoing message promises to `to`, if it is a voter's promise,
    /// acceptance or renewal.
    pub fn promise_in(to: NodeId, bytes: &[u8]) -> Option<Term> {
        if bytes.get(2) != Some(&lease_tag()) {
            return None;
        }
        match codec::decode(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(Message::Lease(LeaseMessage::Promise { ballot } | LeaseMessage::Accepted { ballot, .. })) => {
                Some(ballot)
            }
            Ok(Message::Lease(LeaseMessage::Renewed { round, .. })) => Some(Term { round, node: to }),
            _ => None,
        }
    }
}

/// Decodes a disk's contents as the next generation would. A value that cannot be decoded counts as
/// absent.
pub trait PersistedState {
    /// Returns the raw value of a disk key.
    fn raw_value(&self, disk_key: &[u8]) -> Option<&[u8]>;

    /// Returns the persisted record for a key.
    fn record(&self, key: &Key) -> Option<Record> {
        codec::decode(self.raw_value(&peer_store::disk_record_key(key))?, limits::MAX_MESSAGE_BYTES).ok()
    }

    /// Returns the number of the last persisted write of a log.
    fn log(&self, log: LogId) -> Option<u32> {
        codec::decode(self.raw_value(&peer_store::disk_log_key(log))?, limits::MAX_MESSAGE_BYTES).ok()
    }

    /// Returns the persisted lease state, including the node's promises.
    fn lease(&self) -> Option<peer_lease::DurableState> {
        codec::decode(self.raw_value(DISK_LEASE)?, limits::MAX_MESSAGE_BYTES).ok()
    }
}

impl PersistedState for BTreeMap<Vec<u8>, Vec<u8>> {
    fn raw_value(&self, disk_key: &[u8]) -> Option<&[u8]> {
        self.get(disk_key).map(Vec::as_slice)
    }
}

/// Returns a message's variant tag, which follows the format and version bytes.
fn tag_of(message: &Message) -> u8 {
    codec::encode(message).get(2).copied().unwrap_or_default()
}

/// Returns the tag of [`Message::Lease`].
fn lease_tag() -> u8 {
    static TAG: OnceLock<u8> = OnceLock::new();
    *TAG.get_or_init(|| {
        let sample = LeaseMessage::Release { ballot: Term { round: 0, node: NodeId::from_u128(0) } };
        tag_of(&Message::Lease(sample))
    })
}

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
        /// True for a deletion. Distinguishes it from an omitted value.
        tombstone: bool,
        /// The value, or `None` if it is deleted or confidential.
        value: Option<Box<Value>>,
    },
    /// A record was dropped from the store without leaving a tombstone.
    RecordPurged {
        /// The record's key.
        key: Key,
    },
    /// The node reported to a client that it accepted a write.
    WriteAccepted {
        /// The hybrid time of the write.
        index: Hlc,
        /// True if the reply warned that a majority has not stored the write.
        pending: bool,
    },
    /// The node instructed the engine to stop or remove a container.
    StopRequested {
        /// The container's task.
        task: TaskId,
    },
    /// The data plane applied a route table with a different set of backends.
    RoutesApplied {
        /// All tasks that it now routes to.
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
    change_count: u64,
    versions: BTreeMap<Key, Stamp>,
    held_lease: Option<(Term, MonoTime)>,
    /// The backends of each published route table, by version, starting with the applied one.
    tables: BTreeMap<u64, BTreeSet<TaskId>>,
    routed: BTreeSet<TaskId>,
    applied: u64,
}

impl TraceRecorder {
    /// Returns the first entry of a generation, with all stored records. `promised` comes from
    /// [`PersistedState::lease`].
    pub fn boot(&mut self, core: &Core, promised: Term, now: Now) -> TraceEntry {
        let boot = TraceEvent::Boot { node: core.me, hostname: core.description.hostname.clone(), promised };
        let mut entry = TraceEntry { at: now.mono.0, wall: now.wall, events: vec![boot] };
        self.diff_records(core, &mut entry.events);
        entry
    }

    /// Returns the changes to records, the lease and the applied routes since the last call, if
    /// any.
    pub fn after_event(&mut self, core: &Core, now: Now) -> Option<TraceEntry> {
        let mut events = Vec::new();
        if core.change_count() != self.change_count {
            self.diff_records(core, &mut events);
        }
        self.diff_lease(core, now.mono, &mut events);
        self.diff_routes(core, &mut events);
        (!events.is_empty()).then_some(TraceEntry { at: now.mono.0, wall: now.wall, events })
    }

    /// Returns the entry for an effect, if invariant checkers need one.
    pub fn on_effect(&mut self, output: &Effect, now: Now) -> Option<TraceEntry> {
        let event = match output {
            Effect::Publish { version, table } => {
                let tasks =
                    table.ports.values().flat_map(|backends| backends.iter()).map(|backend| backend.task).collect();
                self.tables.insert(*version, tasks);
                return None;
            }
            Effect::Send { to, bytes, .. } => TraceEvent::Promised { ballot: Core::promise_in(*to, bytes)? },
            Effect::Engine { operation: EngineOp::Stop { name, .. } | EngineOp::Remove { name }, .. } => {
                TraceEvent::StopRequested { task: task_of(name)? }
            }
            Effect::Reply { reply: Ok(receipt), .. } => {
                let pending = receipt.warnings.iter().any(|w| w.starts_with("pending"));
                TraceEvent::WriteAccepted { index: receipt.index, pending }
            }
            _ => return None,
        };
        Some(TraceEntry { at: now.mono.0, wall: now.wall, events: vec![event] })
    }

    fn diff_records(&mut self, core: &Core, events: &mut Vec<TraceEvent>) {
        self.change_count = core.change_count();
        for record in core.store.records() {
            if self.versions.get(&record.key) != Some(&record.stamp) {
                self.versions.insert(record.key.clone(), record.stamp);
                events.push(redacted_record(record));
            }
        }
        if self.versions.len() > core.store.len() {
            let purged = |key: &&Key| core.store.record(key).is_none();
            let purged: Vec<Key> = self.versions.keys().filter(purged).cloned().collect();
            for key in purged {
                self.versions.remove(&key);
                events.push(TraceEvent::RecordPurged { key });
            }
        }
    }

    fn diff_lease(&mut self, core: &Core, now: MonoTime, events: &mut Vec<TraceEvent>) {
        let held_lease = core.held_lease(now);
        if held_lease == self.held_lease {
            return;
        }
        match (self.held_lease, held_lease) {
            (_, Some((term, until))) => events.push(TraceEvent::LeaseHeld { term, until: until.0 }),
            (Some((term, _)), None) => events.push(TraceEvent::LeaseLost { term }),
            (None, None) => {}
        }
        self.held_lease = held_lease;
    }

    fn diff_routes(&mut self, core: &Core, events: &mut Vec<TraceEvent>) {
        if core.routes.applied == self.applied {
            return;
        }
        self.applied = core.routes.applied;
        self.tables = self.tables.split_off(&self.applied);
        if let Some(tasks) = self.tables.get(&self.applied)
            && *tasks != self.routed
        {
            self.routed.clone_from(tasks);
            events.push(TraceEvent::RoutesApplied { tasks: tasks.clone() });
        }
    }
}

fn redacted_record(record: &Record) -> TraceEvent {
    let value = match &record.value {
        Some(Value::Cluster(_) | Value::Object(_)) | None => None,
        Some(Value::Revision(revision)) => Some(Value::Revision(Revision { registry_auth: None, ..revision.clone() })),
        Some(value) => Some(value.clone()),
    };
    let (key, tombstone) = (record.key.clone(), record.value.is_none());
    TraceEvent::Record { key, stamp: record.stamp, tombstone, value: value.map(Box::new) }
}

/// Extracts the task id from a container name. The id's position varies, because a service name may
/// contain dots.
fn task_of(name: &str) -> Option<TaskId> {
    name.rsplit('.').find_map(|part| part.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let id = RevisionId { hlc: Hlc(1), author: NodeId::from_u128(2) };
        let revision = Revision {
            service,
            id,
            spec_json: "{}".to_owned(),
            registry_auth: Some("a-login".to_owned()),
            created: WallTime(0),
        };
        let settings = peer_model::record::ClusterSettings { created: WallTime(0), join_secret: "a-secret".to_owned() };
        let stamp = Stamp { term: Term::ZERO, hlc: Hlc(1), author: NodeId::from_u128(2) };
        for (key, value) in
            [(Key::Revision(service, id), Value::Revision(revision)), (Key::Cluster, Value::Cluster(settings))]
        {
            let event = redacted_record(&Record { key, value: Some(value), stamp, seq: 1 });
            let text = serde_json::to_string(&event).unwrap();
            assert!(!text.contains("a-login") && !text.contains("a-secret"), "{text}");
            // The event survives a JSON round trip.
            assert_eq!(serde_json::from_str::<TraceEvent>(&text).unwrap(), event);
        }
    }
}
