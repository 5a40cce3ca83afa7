//! Read-only access to the core for invariant checkers, and the trace recorder.
//!
//! The simulator uses the accessors to check each core after every step. A real agent can use a
//! [`TraceRecorder`] to write a trace that is checked later.

use super::*;
use peer_membership::Member;
use peer_model::engine::EngineOp;
use peer_model::voter_set::Electorate;
use peer_model::record::{Hlc, Log, Record, Stamp};
use peer_model::service::Revision;
use peer_model::time::Wall;
use peer_model::wire::message::{Digest, LeaseMessage};
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

impl Core {
    /// Returns the local record store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the term in which this node holds the lease at `now`, by its own clock.
    pub fn held(&self, now: Mono) -> Option<Term> {
        self.lease.held(now)
    }

    /// Returns the term in which this node holds the lease, and when the lease expires unless it is
    /// renewed.
    pub fn held_until(&self, now: Mono) -> Option<(Term, Mono)> {
        self.lease.held_until(now)
    }

    /// Returns true if this node is still recovering its promises and does not vote yet.
    pub fn is_in_doubt(&self) -> bool {
        self.lease.is_in_doubt()
    }

    /// Returns true if this node holds the lease and has caught up with a majority of the voters,
    /// so that it makes decisions.
    pub fn decides(&self, now: Mono) -> bool {
        self.lease.held(now).is_some() && self.leading.as_ref().is_some_and(|l| l.is_ready())
    }

    /// Returns this node's current voter set.
    pub fn electorate(&self) -> &Electorate {
        self.lease.electorate()
    }

    /// Returns the other members in the membership table.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.membership.members()
    }

    /// Returns this node's generation number.
    pub fn bump(&self) -> u64 {
        self.membership.bump()
    }

    /// Returns a member's latest known generation number and its liveness.
    pub fn life(&self, node: NodeId) -> Option<(u64, Liveness)> {
        self.membership.life(node)
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn live_others(&self) -> usize {
        self.membership.live_count()
    }

    /// Returns when this node next announces itself to members that it does not see as alive.
    pub fn announces_at(&self) -> Mono {
        self.membership.announces_at()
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
    pub fn granted(&self, now: Mono) -> Option<(Term, Mono)> {
        self.lease.granted(now)
    }

    /// Returns the parsed spec of a revision, if its record has arrived.
    pub fn parsed(&self, revision: RevisionId) -> Option<&Arc<ServiceSpec>> {
        self.specs.get(&revision)
    }

    /// Returns the changes that the leader would make if it planned again now. Must be empty
    /// directly after a plan.
    pub fn second_thoughts(&self, now: Now) -> Vec<String> {
        let Some(leading) = self.leading.as_ref().filter(|l| self.lease.held(now.mono) == Some(l.term())) else {
            return Vec::new();
        };
        leading.would_change(self, now)
    }

    /// Returns the name, current size and limit of each bounded collection.
    pub fn sizes(&self) -> [(&'static str, usize, usize); 4] {
        [
            ("effects waiting for a disk write", self.outbox.gated(), limits::MAX_GATED_EFFECTS),
            ("pending route confirmations", self.withdrawals.questions(), deregister::MAX_WAITING_QUESTIONS),
            ("members", self.membership.members().count(), limits::MAX_MEMBERS),
            ("voters", self.lease.electorate().voters.len(), peer_lease::MAX_VOTERS),
        ]
    }

    /// Returns the record key that a disk key stands for, or `None` if it is not a record's.
    pub fn key_on_disk(entry: &[u8]) -> Option<Key> {
        peer_store::key_on_disk(entry)
    }

    /// Returns the version vector that an outgoing message reports as durable, if the message
    /// acknowledges a push.
    pub fn acknowledged_in(bytes: &[u8]) -> Option<Digest> {
        static TAG: OnceLock<u8> = OnceLock::new();
        if bytes.get(2) != Some(TAG.get_or_init(|| tag_of(&Message::PushAck { held: Digest::new() }))) {
            return None;
        }
        match codec::decode(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(Message::PushAck { held }) => Some(held),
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
pub trait OnDisk {
    /// Returns the raw value of a disk key.
    fn bytes_of(&self, entry: &[u8]) -> Option<&[u8]>;

    /// Returns the persisted record for a key.
    fn record(&self, key: &Key) -> Option<Record> {
        codec::decode(self.bytes_of(&peer_store::disk_record_key(key))?, limits::MAX_MESSAGE_BYTES).ok()
    }

    /// Returns the number of the last persisted write of a log.
    fn log(&self, log: Log) -> Option<u32> {
        codec::decode(self.bytes_of(&peer_store::disk_log_key(log))?, limits::MAX_MESSAGE_BYTES).ok()
    }

    /// Returns the persisted lease state, including the node's promises.
    fn lease(&self) -> Option<peer_lease::Durable> {
        codec::decode(self.bytes_of(DISK_LEASE)?, limits::MAX_MESSAGE_BYTES).ok()
    }
}

impl OnDisk for BTreeMap<Vec<u8>, Vec<u8>> {
    fn bytes_of(&self, entry: &[u8]) -> Option<&[u8]> {
        self.get(entry).map(Vec::as_slice)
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
pub struct Look {
    /// Microseconds on `CLOCK_BOOTTIME`, which never jumps and is shared by all agents on one
    /// machine.
    pub at: u64,
    /// The wall-clock time, for human readers only.
    pub wall: Wall,
    /// The changes, in order.
    pub seen: Vec<Seen>,
}

/// A change that invariant checkers need. Secret and config contents, join secrets and registry
/// credentials are omitted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Seen {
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
    Holds {
        /// The lease's term.
        term: Term,
        /// When the lease expires unless renewed, on the clock of [`TraceEntry::at`].
        until: u64,
    },
    /// The node no longer holds the lease.
    Lost {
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
    Gone {
        /// The record's key.
        key: Key,
    },
    /// The node reported to a client that it accepted a write.
    Accepted {
        /// The hybrid time of the write.
        index: Hlc,
        /// True if the reply warned that a majority has not stored the write.
        pending: bool,
    },
    /// The node instructed the engine to stop or remove a container.
    Stops {
        /// The container's task.
        task: TaskId,
    },
    /// The data plane applied a route table with a different set of backends.
    Routed {
        /// All tasks that it now routes to.
        tasks: BTreeSet<TaskId>,
    },
    /// The trace file reached its size limit. Later events are missing.
    Full,
}

/// Produces [`TraceEntry`] values from a running core. Call [`TraceRecorder::after_event`] after
/// every event, before its effects are carried out. Then call [`TraceRecorder::on_effect`] for each
/// effect.
#[derive(Debug, Default)]
pub struct Witness {
    changes: u64,
    versions: BTreeMap<Key, Stamp>,
    holds: Option<(Term, Mono)>,
    /// The backends of each published route table, by version, starting with the applied one.
    tables: BTreeMap<u64, BTreeSet<TaskId>>,
    routed: BTreeSet<TaskId>,
    applied: u64,
}

impl Witness {
    /// Returns the first entry of a generation, with all stored records. `promised` comes from
    /// [`PersistedState::lease`].
    pub fn boot(&mut self, core: &Core, promised: Term, now: Now) -> Look {
        let boot = Seen::Boot { node: core.me, hostname: core.fact.hostname.clone(), promised };
        let mut look = Look { at: now.mono.0, wall: now.wall, seen: vec![boot] };
        self.records(core, &mut look.seen);
        look
    }

    /// Returns the changes to records, the lease and the applied routes since the last call, if
    /// any.
    pub fn look(&mut self, core: &Core, now: Now) -> Option<Look> {
        let mut seen = Vec::new();
        if core.changes() != self.changes {
            self.records(core, &mut seen);
        }
        self.lease(core, now.mono, &mut seen);
        self.routes(core, &mut seen);
        (!seen.is_empty()).then_some(Look { at: now.mono.0, wall: now.wall, seen })
    }

    /// Returns the entry for an effect, if invariant checkers need one.
    pub fn effect(&mut self, output: &Effect, now: Now) -> Option<Look> {
        let seen = match output {
            Effect::Publish { version, table } => {
                let tasks =
                    table.ports.values().flat_map(|backends| backends.iter()).map(|backend| backend.task).collect();
                self.tables.insert(*version, tasks);
                return None;
            }
            Effect::Send { to, bytes, .. } => Seen::Promised { ballot: Core::promise_in(*to, bytes)? },
            Effect::Engine { what: EngineOp::Stop { name, .. } | EngineOp::Remove { name }, .. } => {
                Seen::Stops { task: task_of(name)? }
            }
            Effect::Reply { reply: Ok(accepted), .. } => {
                let pending = accepted.warnings.iter().any(|w| w.starts_with("pending"));
                Seen::Accepted { index: accepted.index, pending }
            }
            _ => return None,
        };
        Some(Look { at: now.mono.0, wall: now.wall, seen: vec![seen] })
    }

    fn records(&mut self, core: &Core, seen: &mut Vec<Seen>) {
        self.changes = core.changes();
        for record in core.store.records() {
            if self.versions.get(&record.key) != Some(&record.stamp) {
                self.versions.insert(record.key.clone(), record.stamp);
                seen.push(shown(record));
            }
        }
        if self.versions.len() > core.store.len() {
            let gone = |key: &&Key| core.store.record(key).is_none();
            let gone: Vec<Key> = self.versions.keys().filter(gone).cloned().collect();
            for key in gone {
                self.versions.remove(&key);
                seen.push(Seen::Gone { key });
            }
        }
    }

    fn lease(&mut self, core: &Core, now: Mono, seen: &mut Vec<Seen>) {
        let holds = core.held_until(now);
        if holds == self.holds {
            return;
        }
        match (self.holds, holds) {
            (_, Some((term, until))) => seen.push(Seen::Holds { term, until: until.0 }),
            (Some((term, _)), None) => seen.push(Seen::Lost { term }),
            (None, None) => {}
        }
        self.holds = holds;
    }

    fn routes(&mut self, core: &Core, seen: &mut Vec<Seen>) {
        if core.routes.applied == self.applied {
            return;
        }
        self.applied = core.routes.applied;
        self.tables = self.tables.split_off(&self.applied);
        if let Some(tasks) = self.tables.get(&self.applied)
            && *tasks != self.routed
        {
            self.routed.clone_from(tasks);
            seen.push(Seen::Routed { tasks: tasks.clone() });
        }
    }
}

fn shown(record: &Record) -> Seen {
    let value = match &record.value {
        Some(Value::Cluster(_) | Value::Object(_)) | None => None,
        Some(Value::Revision(revision)) => Some(Value::Revision(Revision { registry_auth: None, ..revision.clone() })),
        Some(value) => Some(value.clone()),
    };
    let (key, tombstone) = (record.key.clone(), record.value.is_none());
    Seen::Record { key, stamp: record.stamp, tombstone, value: value.map(Box::new) }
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
    fn a_container_names_its_task() {
        let task = TaskId::from_u128(77);
        assert_eq!(task_of(&format!("my.web.1.{task}")), Some(task));
        assert_eq!(task_of(&format!("web.1.{task}.2")), Some(task));
        assert_eq!(task_of("unrelated-container"), None);
    }

    #[test]
    fn nothing_secret_is_shown() {
        let service = peer_model::ids::ServiceId::from_u128(1);
        let id = RevisionId { hlc: Hlc(1), author: NodeId::from_u128(2) };
        let revision = Revision {
            service,
            id,
            spec_json: "{}".to_owned(),
            registry_auth: Some("a-login".to_owned()),
            created: Wall(0),
        };
        let settings = peer_model::record::ClusterSettings { created: Wall(0), join_secret: "a-secret".to_owned() };
        let stamp = Stamp { term: Term::ZERO, hlc: Hlc(1), author: NodeId::from_u128(2) };
        for (key, value) in
            [(Key::Revision(service, id), Value::Revision(revision)), (Key::Cluster, Value::Cluster(settings))]
        {
            let seen = shown(&Record { key, value: Some(value), stamp, seq: 1 });
            let text = serde_json::to_string(&seen).unwrap();
            assert!(!text.contains("a-login") && !text.contains("a-secret"), "{text}");
            // The event survives a JSON round trip.
            assert_eq!(serde_json::from_str::<Seen>(&text).unwrap(), seen);
        }
    }
}
