//! Read-only access to the core for invariant checkers, and decoders for its messages and its disk.
//! Only the simulator and the tests use this module.
//!
//! The checks themselves are in `netsim`, and `docs/internals/invariants.md` lists them.

use crate::Core;
use crate::machinery::routing::MAX_PENDING_CONFIRMATIONS;
use crate::state::disk;
use peer_lease::Lease;
use peer_membership::Membership;
use peer_model::command_log::LogPosition;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::limits;
use peer_model::record::{Key, LogId, Record, RevisionId, Term, Value};
use peer_model::services::Service;
use peer_model::spec::{PublishedPort, Route, ServiceSpec};
use peer_model::time::{MonoTime, Now};
use peer_model::trust::sealed::{ClusterKey, DataKeyId};
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message, VersionVector, traffic_category};
use peer_store::Store;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// The position of the variant's tag in an encoded message, after the format and version bytes.
const TAG_OFFSET: usize = 2;

/// A read-only view of a core's internal state, returned by [`Core::inspect`]. The simulator uses
/// this view to check each core after every step.
#[derive(Clone, Copy)]
pub struct Inspector<'a> {
    pub(crate) core: &'a Core,
}

impl<'a> Inspector<'a> {
    /// Returns this node's id.
    pub fn id(self) -> NodeId {
        self.core.cluster.me()
    }

    /// Returns the cluster's id.
    pub fn cluster_id(self) -> ClusterId {
        self.core.cluster.id
    }

    /// Returns the local record store.
    pub fn store(self) -> &'a Store {
        &self.core.cluster.store
    }

    /// Returns the ports of a service's current revision.
    pub fn ports(self, service: &Service) -> Vec<PublishedPort> {
        service.ports.clone()
    }

    /// Returns the routes of a service's current revision.
    pub fn routes(self, service: &Service) -> &'a [Route] {
        let specs = &self.core.cluster.specs;
        specs.routes(service)
    }

    /// Returns this node's part in the election of a leader.
    pub fn lease(self) -> &'a Lease {
        &self.core.cluster.lease
    }

    /// Returns this node's command log.
    pub fn log(self) -> &'a peer_command_log::Log {
        &self.core.cluster.log
    }

    /// Returns the failure detector.
    pub fn membership(self) -> &'a Membership {
        &self.core.cluster.members.detector
    }

    /// Returns true if this node holds the lease and has read the records of a majority of the
    /// voters, so that it makes decisions.
    pub fn is_active_leader(self, now: MonoTime) -> bool {
        self.core.cluster.lease.held_term(now).is_some() && self.core.leader.is_ready()
    }

    /// Returns true if this node was the active leader when it handled its last event.
    pub fn is_leading(self) -> bool {
        self.is_active_leader(self.core.last_now.mono)
    }

    /// Returns the record of the cluster key that encrypts new values.
    pub fn current_key(self) -> Option<&'a ClusterKey> {
        crate::state::cluster::keys::current_key(&self.core.cluster.store)
    }

    /// Decrypts the encrypted fields of a stored value with this node's cluster keys.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks the key, or if a field is damaged.
    pub fn open_value(self, value: Value) -> Result<Value, peer_crypto::SealError> {
        self.core.cluster.keys.open_value(value)
    }

    /// Returns true if this node is the active leader and has planned since its records last
    /// changed.
    pub fn has_planned(self, now: MonoTime) -> bool {
        self.is_active_leader(now) && !self.core.leader.has_pending_plan(now)
    }

    /// Returns the container of a local task's current attempt, as the executor last observed it.
    pub fn current_container(
        self,
        task: peer_model::ids::TaskId,
    ) -> Option<&'a peer_model::engine::ObservedContainer> {
        self.core.local.executor.current_container(task)
    }

    /// Returns the parsed spec of a revision, if its record has arrived.
    pub fn parsed_spec(self, revision: RevisionId) -> Option<&'a Arc<ServiceSpec>> {
        self.core.cluster.specs.get(revision)
    }

    /// Returns the changes that the leader would make if it planned again now. Must be empty
    /// directly after a plan.
    pub fn dry_run_plan(self, now: Now) -> Vec<String> {
        self.core.leader.dry_run_plan(&self.core.cluster, now)
    }

    /// Returns the name, current size and limit of each bounded collection.
    pub fn bounded_sizes(self) -> [(&'static str, usize, usize); 4] {
        [
            (
                "effects waiting for a disk write",
                self.core.outbox.gated_count(),
                limits::MAX_GATED_EFFECTS,
            ),
            (
                "pending route confirmations",
                self.core.deregistrations.pending_confirmations(),
                MAX_PENDING_CONFIRMATIONS,
            ),
            (
                "members",
                self.core.cluster.members.detector.members().count(),
                limits::MAX_MEMBERS,
            ),
            (
                "voters",
                self.core.cluster.lease.voter_set().voters.len(),
                peer_lease::MAX_VOTERS,
            ),
        ]
    }
}

/// Returns the record key that a disk key stands for, or `None` if the disk key does not belong to
/// a record.
pub fn key_on_disk(disk_key: &[u8]) -> Option<Key> {
    peer_store::decode_disk_record_key(disk_key)
}

/// Returns the position of the last entry of the command log among the keys and values of a disk,
/// or `None` if the log cannot be loaded.
pub fn last_log_position<'a>(
    disk: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Option<LogPosition> {
    // All disk keys of the command log start with `L`.
    let values: BTreeMap<Vec<u8>, Vec<u8>> = disk
        .filter(|(key, _)| key.starts_with(b"L"))
        .map(|(key, value)| (key.to_vec(), value.to_vec()))
        .collect();

    // The node's id and the seed do not affect what is loaded.
    let log = peer_command_log::Log::load(NodeId::from_u128(0), 0, &values).ok()?;
    Some(log.last())
}

/// Returns the version vector that an outgoing message reports as durable, if the message
/// acknowledges a push.
pub fn acknowledged_in(bytes: &[u8]) -> Option<VersionVector> {
    static TAG: LazyLock<u8> = LazyLock::new(|| {
        tag_of(&Message::PushAck {
            versions: VersionVector::new(),
        })
    });

    match decode_if_tagged(bytes, *TAG) {
        Some(Message::PushAck { versions }) => Some(versions),
        _ => None,
    }
}

/// Returns the ids of the data keys in an outgoing message.
pub fn data_keys_in(bytes: &[u8]) -> Vec<DataKeyId> {
    static TAG: LazyLock<u8> = LazyLock::new(|| tag_of(&Message::DataKeys { keys: Vec::new() }));

    match decode_if_tagged(bytes, *TAG) {
        Some(Message::DataKeys { keys }) => keys.iter().map(|key| key.id).collect(),
        _ => Vec::new(),
    }
}

/// Returns the ballot that an outgoing message promises to `to`, if it is a voter's promise,
/// acceptance or renewal.
pub fn promise_in(to: NodeId, bytes: &[u8]) -> Option<Term> {
    if traffic_category(bytes) != "lease" {
        return None;
    }
    let Message::Lease(message) = decode(bytes)? else {
        return None;
    };

    match message {
        LeaseMessage::Promise { ballot } | LeaseMessage::Accepted { ballot, .. } => Some(ballot),
        // A renewal omits the ballot's node, which is always the recipient.
        LeaseMessage::Renewed { round, .. } => Some(Term { round, node: to }),
        _ => None,
    }
}

/// Decodes a disk's contents as the agent's next start would. A value that cannot be decoded counts
/// as absent.
pub trait PersistedState {
    /// Returns the raw value of a disk key.
    fn raw_value(&self, disk_key: &[u8]) -> Option<&[u8]>;

    /// Returns the persisted record for a key.
    fn record(&self, key: &Key) -> Option<Record> {
        decode(self.raw_value(&peer_store::disk_record_key(key))?)
    }

    /// Returns the number of the last persisted write of `log`, which is one run of one agent.
    fn log(&self, log: LogId) -> Option<u32> {
        decode(self.raw_value(&peer_store::disk_log_key(log))?)
    }

    /// Returns the persisted lease state, including the node's votes.
    fn lease(&self) -> Option<peer_lease::DurableState> {
        decode(self.raw_value(disk::LEASE)?)
    }
}

impl PersistedState for BTreeMap<Vec<u8>, Vec<u8>> {
    fn raw_value(&self, disk_key: &[u8]) -> Option<&[u8]> {
        self.get(disk_key).map(Vec::as_slice)
    }
}

/// Returns a message's variant tag.
fn tag_of(message: &Message) -> u8 {
    codec::encode(message)
        .get(TAG_OFFSET)
        .copied()
        .unwrap_or_default()
}

/// Decodes a message only if it has the variant `tag`. The simulator inspects every message, and
/// decoding all of them would be slow.
fn decode_if_tagged(bytes: &[u8], tag: u8) -> Option<Message> {
    if bytes.get(TAG_OFFSET) != Some(&tag) {
        return None;
    }

    decode(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    codec::decode(bytes, limits::MAX_MESSAGE_BYTES).ok()
}
