//! The write that carries out a valid request.

use crate::state::cluster::Changes;
use crate::state::io::{RequestError, Warning, WriteReceipt};
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::{Hlc, Key, Value};
use peer_store::Store;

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
    /// A node that the write removes, or demotes to a worker. It must leave the voter set before
    /// the write.
    pub departing: Option<NodeId>,
}

impl ValidatedWrite {
    /// Creates a write whose reply carries the id `object` and the new version of `key`.
    pub fn new(object: impl ToString, key: Key, changes: Changes) -> Self {
        Self {
            object: object.to_string(),
            key,
            changes,
            warnings: Vec::new(),
            departing: None,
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

    /// Splits the write into its records and its reply. `version` is the timestamp that the records
    /// get, which Docker's API reports as `Version.Index`.
    pub fn into_parts(self, version: Hlc, store: &Store) -> (Changes, WriteReceipt) {
        let is_changed = self.changes.iter().any(|(key, _)| *key == self.key);
        let index = if is_changed {
            version
        } else {
            store.index(&self.key).unwrap_or_default()
        };

        let revision = self.changes.iter().find_map(|(key, value)| match value {
            Some(Value::Service(service)) if *key == self.key => Some(service.current.number()),
            _ => None,
        });

        let receipt = WriteReceipt {
            id: self.object,
            index,
            revision,
            warnings: self.warnings,
        };
        (self.changes, receipt)
    }
}
