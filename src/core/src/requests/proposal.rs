//! One change of a waiting write, which the leader commits or discards.

use crate::io::{RequestError, ResourceKind};
use peer_api_types::ResourceRef;
use peer_model::lineage::{Lineage, WriteId};
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::wire::message::{CommittedVersion, Message};
use peer_store::Store;

/// A proposal of this node whose outcome is not known yet.
pub struct Proposal {
    /// The key that the proposal changes.
    pub key: Key,
    /// The write that made the proposal.
    pub write: WriteId,
    lineage: Lineage,
    /// Committed versions up to this stamp do not decide the outcome.
    undecided_up_to: Stamp,
    kind: WriteKind,
}

/// The effect of a write on an object that has a name. It determines the error if the write loses.
enum WriteKind {
    Create(ResourceRef),
    Remove(ResourceRef),
    Other,
}

/// What a committed version means for a proposal.
pub enum Outcome {
    /// The version is the proposal, or is based on it.
    Committed,
    /// The proposal can never take effect. The client gets the error that it would have received
    /// if the other write had come first.
    Lost(RequestError),
    /// The proposal is based on the version, so a later version decides.
    Later,
    /// The version decides nothing.
    Undecided,
}

impl Proposal {
    /// Describes the new proposal `record`. `old` is the result of [`resource_of`] for the value
    /// that it replaced.
    pub fn new(record: &Record, old: Option<ResourceRef>) -> Self {
        let kind = match (old, record.value.as_ref().and_then(resource_of)) {
            (None, Some(new)) => WriteKind::Create(new),
            (Some(old), None) => WriteKind::Remove(old),
            _ => WriteKind::Other,
        };
        let (key, lineage) = (record.key.clone(), record.lineage.clone());
        Self {
            key,
            write: record.write_id(),
            lineage,
            undecided_up_to: record.stamp,
            kind,
        }
    }

    /// Describes this node's `write` to `key`, which other writes may have replaced since.
    pub fn of_write(key: &Key, write: WriteId, store: &Store) -> Self {
        let (lineage, undecided_up_to) = match store.record(key) {
            Some(record) if record.is_proposal() && record.lineage.includes(write) => {
                (record.lineage.clone(), record.stamp)
            }
            _ => (
                Lineage::new(write, &[]),
                Stamp {
                    term: Term::ZERO,
                    hlc: Hlc(0),
                    author: write.author,
                },
            ),
        };
        Self {
            key: key.clone(),
            write,
            lineage,
            undecided_up_to,
            kind: WriteKind::Other,
        }
    }

    /// Returns the request for the committed version that decides the outcome.
    pub fn request(&self) -> Message {
        Message::CommitRequest {
            key: self.key.clone(),
            after: self.undecided_up_to,
        }
    }

    /// Evaluates a response of the leader, which may be late, repeated or meant for another write.
    pub fn evaluate(&mut self, version: &CommittedVersion) -> Outcome {
        if version.key != self.key || version.stamp <= self.undecided_up_to {
            return Outcome::Undecided;
        }
        if version.lineage.includes(self.write) {
            return Outcome::Committed;
        }
        if self.lineage.extends(&version.lineage) {
            self.undecided_up_to = version.stamp;
            return Outcome::Later;
        }
        if !version.lineage.excludes(self.write) {
            return Outcome::Undecided;
        }
        Outcome::Lost(match &self.kind {
            WriteKind::Create(resource) if !version.is_deleted => {
                RequestError::AlreadyExists(resource.clone())
            }
            WriteKind::Remove(resource) if version.is_deleted => {
                RequestError::NotFound(resource.clone())
            }
            _ => RequestError::OutOfSequence,
        })
    }
}

/// Returns the kind and the name of a value that operators create and remove by name.
pub fn resource_of(value: &Value) -> Option<ResourceRef> {
    match value {
        Value::Service(service) => Some(ResourceRef {
            kind: ResourceKind::Service,
            name: service.name.clone(),
        }),
        Value::Object(object) => Some(ResourceRef {
            kind: object.kind.into(),
            name: object.name.clone(),
        }),
        _ => None,
    }
}
