//! A sequence of writes, each of which is validated against the result of the earlier ones.
//!
//! Invariant: nothing outside a trial sees its writes. They are neither persisted nor announced, and
//! the trial takes them back when it is dropped.

use crate::state::cluster::{Changes, ClusterState};
use peer_model::record::{RevisionId, Value};
use peer_store::Displaced;

/// The cluster's state with writes that are not committed.
pub struct Trial<'a> {
    /// The state after the writes so far.
    pub cluster: &'a mut ClusterState,
    changes: Changes,
    /// The encoded size of the values in `changes`.
    bytes: usize,
    /// What each of `changes` has replaced in the store.
    displaced: Vec<Displaced>,
    /// The specs that were added to the cache.
    new_specs: Vec<RevisionId>,
}

impl<'a> Trial<'a> {
    /// Starts a trial without writes.
    pub fn new(cluster: &'a mut ClusterState) -> Self {
        Self {
            cluster,
            changes: Changes::new(),
            bytes: 0,
            displaced: Vec::new(),
            new_specs: Vec::new(),
        }
    }

    /// Applies the changes of one valid write.
    pub fn apply(&mut self, changes: Changes) {
        self.bytes += encoded_len(&changes);

        for (key, value) in &changes {
            if let Some(Value::Revision(revision)) = value
                && self.cluster.specs.stage(revision)
            {
                self.new_specs.push(revision.id);
            }

            let displaced = self.cluster.store.stage(key.clone(), value.clone());
            self.displaced.push(displaced);
        }
        self.changes.extend(changes);
    }

    /// Returns the encoded size of the values that were written.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Ends the trial, and returns its changes in order.
    pub fn into_changes(mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        while let Some(displaced) = self.displaced.pop() {
            self.cluster.store.unstage(displaced);
        }
        for id in &self.new_specs {
            self.cluster.specs.unstage(*id);
        }
    }
}

/// Returns the encoded size of the values in `changes`.
pub fn encoded_len(changes: &Changes) -> usize {
    let values = changes.iter().filter_map(|(_, value)| value.as_ref());
    values.map(Value::encoded_len).sum()
}
