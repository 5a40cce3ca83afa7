//! The write that carries out a request, before and after it is applied to the store.
//!
//! A change of a record that operators share, such as a service or a secret, is stored as a
//! *proposal*: it takes effect on this node at once, and the leader confirms it later. A proposal
//! *loses* if the leader confirms another write that is based on the same version. A new revision
//! and the removal of a node cannot conflict, so they are written directly.

use super::proposal::{Proposal, resource_of};
use crate::io::{RequestError, RequestId, Warning, WriteReceipt};
use peer_model::audit::AuditEntry;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::{Hlc, Key, Value};
use peer_model::time::Now;
use peer_store::Store;
use std::collections::BTreeSet;

/// Records to write (`Some`) or delete (`None`).
pub type Changes = Vec<(Key, Option<Value>)>;

/// The result of validating a request: the records to write and the contents of the reply.
pub struct ValidatedWrite {
    /// The id of the affected object.
    pub object: String,
    /// The key whose version is returned to the client.
    pub key: Key,
    /// The records, which are written atomically.
    pub changes: Changes,
    /// Warnings for the client.
    pub warnings: Vec<Warning>,
    /// Set if the request starts a local operation instead of writing records. The core takes it
    /// and starts that operation before it calls [`ValidatedWrite::apply`].
    pub action: Option<Action>,
    /// The entry of the audit log, which is written atomically with the records.
    pub audit_entry: Option<AuditEntry>,
}

/// An operation that a request starts on this node without writing a record.
pub enum Action {
    /// Forms a new voter set from these nodes.
    Recover(BTreeSet<NodeId>),
    /// Shuts the agent down.
    Stop,
}

/// A write that is in the local store.
pub struct AppliedWrite {
    /// The request to reply to.
    pub request: RequestId,
    /// The reply if the write succeeds.
    pub receipt: WriteReceipt,
    /// The key of the affected object.
    pub key: Key,
    /// The changes that the leader has not decided yet.
    pub proposals: Vec<Proposal>,
    /// False if the request only starts an operation on this node.
    pub has_records: bool,
}

impl ValidatedWrite {
    /// Creates a write whose reply carries the id `object` and the new version of `key`.
    pub fn new(object: impl ToString, key: Key, changes: Changes) -> Self {
        Self {
            object: object.to_string(),
            key,
            changes,
            warnings: Vec::new(),
            action: None,
            audit_entry: None,
        }
    }

    /// Creates a write that sets one record. The reply carries the id `object`.
    pub fn put(object: impl ToString, key: Key, value: Value) -> Self {
        Self::new(object, key.clone(), vec![(key, Some(value))])
    }

    /// Creates a write that deletes one record. The reply carries the id `object`.
    pub fn delete(object: impl ToString, key: Key) -> Self {
        Self::new(object, key.clone(), vec![(key, None)])
    }

    /// Creates a write without records.
    pub fn action(object: impl ToString, key: Key, action: Action) -> Self {
        Self {
            action: Some(action),
            ..Self::new(object, key, Vec::new())
        }
    }

    /// Adds warnings for the client.
    pub fn warn(self, warnings: Vec<Warning>) -> Self {
        self.with(Vec::new(), warnings)
    }

    /// Adds further changes to the same write, and their warnings.
    pub fn with(mut self, changes: Changes, warnings: Vec<Warning>) -> Self {
        self.changes.extend(changes);
        self.warnings.extend(warnings);
        self
    }

    /// Checks that no record exceeds the size limit.
    pub fn check_size(&self) -> Result<(), RequestError> {
        let sizes = self
            .changes
            .iter()
            .filter_map(|(_, value)| value.as_ref())
            .map(Value::encoded_len);
        match sizes.max() {
            Some(bytes) if bytes > limits::MAX_RECORD_BYTES => {
                Err(RequestError::RecordTooLarge { bytes })
            }
            _ => Ok(()),
        }
    }

    /// Writes the records and the audit entry to the local store, and prepares the reply. It
    /// ignores the `action`.
    pub fn apply(self, request: RequestId, store: &mut Store, now: Now) -> AppliedWrite {
        let Self {
            object,
            key,
            changes,
            warnings,
            audit_entry,
            ..
        } = self;
        let has_records = !changes.is_empty();

        // Keep the kind and the name of each object before the write. If a proposal loses, its
        // client gets "already exists" for a creation, and "not found" for a removal.
        let old_resources: Vec<_> = changes
            .iter()
            .map(|(key, _)| (key.clone(), store.get(key).and_then(resource_of)))
            .collect();
        store.propose_audited(changes, audit_entry, now);

        // Only some changes become proposals. The others need no decision by the leader.
        let mut proposals = Vec::new();
        for (changed_key, old) in old_resources {
            if let Some(record) = store.record(&changed_key)
                && record.is_proposal()
            {
                proposals.push(Proposal::new(record, old));
            }
        }

        // Docker's `Version.Index` is the hybrid time of the write. A request without changes may
        // name a key that has no record, and then reports 0.
        let index = store
            .record(&key)
            .map_or(Hlc(0), |record| record.write_id().hlc);
        AppliedWrite {
            request,
            receipt: WriteReceipt {
                id: object,
                index,
                warnings,
            },
            key,
            proposals,
            has_records,
        }
    }
}
