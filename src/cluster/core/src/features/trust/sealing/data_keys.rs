//! Selection of the data keys that another node may receive for its tasks.
//!
//! Secrets, configs, environments and registry credentials are each sealed under their own
//! [data key](super). A worker lacks the cluster key from which those keys derive, so it must
//! request them to open the values.

use super::{MAX_REQUESTED_TASKS, auth_context, env_context, field_context, object_context};
use crate::state::cluster::{ClusterState, SpecCache};
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Term};
use peer_model::spec;
use peer_model::tasks::Task;
use peer_model::trust::sealed::DataKey;
use peer_store::Store;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// A response covers no further task once it has this many keys. The others are requested again.
const MAX_RESPONSE_KEYS: usize = 4_096;

impl ClusterState {
    /// Returns the data keys of those `tasks` whose values `node` may open.
    pub fn data_keys_for(&self, node: NodeId, tasks: &[TaskId]) -> Vec<DataKey> {
        let requested = tasks
            .iter()
            .take(MAX_REQUESTED_TASKS)
            .filter_map(|id| self.store.task(*id));

        let mut keys = BTreeMap::new();
        let mut covered_revisions = BTreeSet::new();
        for task in requested.filter(|task| self.may_open_values(node, task)) {
            if keys.len() >= MAX_RESPONSE_KEYS {
                break;
            }

            // The tasks of one revision need the same keys.
            let is_new_revision = covered_revisions.insert(task.revision);
            if !is_new_revision {
                continue;
            }

            for (context, sealed) in values_of_task(task, &self.store, &self.specs) {
                if let Ok(key) = self.keys.keyring().data_key(&context, &sealed) {
                    keys.insert(key.id, key);
                }
            }
        }

        keys.into_values().collect()
    }

    /// Returns true if a leader has assigned `task` to `node`, and the task should be running. Only
    /// this node's own records decide that.
    fn may_open_values(&self, node: NodeId, task: &Task) -> bool {
        // A write that needs no leader has `Term::ZERO`. A node writes a provisional task by itself
        // while there is no leader, so such a task proves no assignment.
        let record = self.store.record(&Key::Task(task.id));
        let is_from_leader = record.is_some_and(|record| record.stamp.term != Term::ZERO);
        if !is_from_leader || task.is_provisional {
            return false;
        }

        // Only the simulator injects bugs. `is_injected` is false in production.
        let is_assigned = task.node == Some(node) || is_injected(Bug::SendsAnyDataKey);
        is_assigned && task.desired.is_live()
    }
}

/// Returns the sealed values that a task needs, each with its context.
pub fn values_of_task<'a>(
    task: &Task,
    store: &'a Store,
    specs: &SpecCache,
) -> Vec<(Vec<u8>, Cow<'a, [u8]>)> {
    let Some(revision) = store.revision(task.service, task.revision) else {
        return Vec::new();
    };
    let Some(spec) = specs.get(task.revision) else {
        return Vec::new();
    };

    let mut values = Vec::new();
    for file in &spec.task.container.files {
        if let Some(object) = store.object(file.kind, file.id.object()) {
            let context = object_context(object.kind, object.id);
            values.push((context, Cow::from(object.data.as_slice())));
        }
    }
    if let Some(env) = &revision.env {
        values.push((env_context(task.service), Cow::from(env.0.as_slice())));
    }
    if let Some(auth) = &revision.registry_auth {
        values.push((auth_context(task.service), Cow::from(auth.0.as_slice())));
    }

    // A template of the task may read a label of its service.
    for field in spec::listed_fields(&revision.spec_json) {
        if let Some(sealed) = field.ciphertext() {
            values.push((field_context(task.service), Cow::from(sealed)));
        }
    }
    values
}
