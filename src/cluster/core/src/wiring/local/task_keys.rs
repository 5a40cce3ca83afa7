//! The keys that decrypt the secrets, configs, environments and registry credentials of this node's
//! tasks. See [`crate::features::trust::sealing`].
//!
//! A full node uses its cluster keys. A worker has none. It requests data keys from a full node,
//! each of which opens one sealed value.
//!
//! Invariant: data keys are kept only in memory, so a worker's disk opens nothing.

use crate::features::trust::key_requests::KeyRequests;
use crate::features::trust::sealing;
use crate::features::trust::sealing::{MAX_REQUESTED_TASKS, auth_context, object_context};
use crate::state::cluster::{ClusterState, SpecCache};
use crate::state::outbox::Outbox;
use peer_crypto::{Keyring, SealError, data_key_id, open_with};
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::RevisionId;
use peer_model::secrets::{FileContent, ResolvedFile};
use peer_model::services::Revision;
use peer_model::spec::{self, ServiceSpec};
use peer_model::tasks::Task;
use peer_model::time::MonoTime;
use peer_model::trust::sealed::{DataKey, DataKeyId};
use peer_model::wire::message::Message;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// The keys for this node's tasks, and the tasks that wait for one.
#[derive(Default)]
pub struct TaskKeys {
    /// The cluster keys. Empty on a worker.
    keyring: Keyring,
    data_keys: BTreeMap<DataKeyId, DataKey>,
    /// The specs with their environments. The tasks of one revision share a spec.
    opened_specs: BTreeMap<RevisionId, Weak<ServiceSpec>>,
    /// The tasks whose sealed values this node cannot open.
    waiting: BTreeSet<TaskId>,
    requests: KeyRequests,
}

/// The plaintext of a task's sealed values, except for its files.
pub struct OpenedTask {
    /// The spec with its environment.
    pub spec: Arc<ServiceSpec>,
    /// The registry credentials.
    pub auth: Option<String>,
}

impl TaskKeys {
    /// Returns the tasks that wait for a key. The caller retries them when keys arrive.
    pub fn waiting(&self) -> impl Iterator<Item = TaskId> {
        self.waiting.iter().copied()
    }

    /// Returns when [`TaskKeys::send_requests`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        (!self.waiting.is_empty()).then_some(self.requests.deadline())
    }

    /// Replaces the cluster keys.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.keyring = keyring;
    }

    /// Records that a task waits for a key. If that is new, a request is due at once.
    pub fn start_waiting(&mut self, task: TaskId, now: MonoTime) {
        let is_new = self.waiting.insert(task);
        if is_new {
            self.requests.restart(now);
        }
    }

    /// Records that a task does not wait for a key.
    pub fn stop_waiting(&mut self, task: TaskId) {
        self.waiting.remove(&task);
    }

    /// Opens a task's `files` in place, and returns its other values. `spec` is the stored spec.
    pub fn open_task(
        &mut self,
        task: &Task,
        spec: &Arc<ServiceSpec>,
        files: &mut [ResolvedFile],
        store: &Store,
    ) -> Result<OpenedTask, SealError> {
        for ResolvedFile { file, content, .. } in files {
            if let FileContent::Encrypted(sealed) = content {
                let context = object_context(file.kind, file.id.object());
                *content = FileContent::Plain(self.open(&context, sealed)?);
            }
        }

        // Without the revision's record, the task gets no registry credentials.
        let revision = store.revision(task.service, task.revision);
        let auth = match revision.and_then(|revision| revision.registry_auth.as_ref()) {
            Some(sealed) => {
                let plaintext = self.open(&auth_context(task.service), &sealed.0)?;
                Some(sealing::into_text(plaintext)?)
            }
            None => None,
        };

        // The stored spec has placeholders in place of its sealed values.
        let container = &spec.task.container;
        let is_sealed = spec::has_env_placeholder(&container.env)
            || container.has_sealed_fields()
            || spec.labels.contains_key(spec::SEALED_LABEL);
        let spec = if is_sealed {
            self.open_spec(task.revision, revision)?
        } else {
            spec.clone()
        };

        Ok(OpenedTask { spec, auth })
    }

    /// Returns the spec of the revision `id` with its environment. `revision` is its record.
    fn open_spec(
        &mut self,
        id: RevisionId,
        revision: Option<&Revision>,
    ) -> Result<Arc<ServiceSpec>, SealError> {
        if let Some(spec) = self.opened_specs.get(&id).and_then(Weak::upgrade) {
            return Ok(spec);
        }

        // A missing record is reported like a missing key, because it is no sign of damage.
        let revision = revision.ok_or(SealError::NoKey)?;
        let open = |context: &[u8], sealed: &[u8]| self.open(context, sealed);
        let spec_json = sealing::open_spec_with(revision, open)?;
        let spec = Arc::new(spec::parse(&spec_json).map_err(|_| SealError::Damaged)?);

        // Forget the specs that no task uses any more.
        self.opened_specs.retain(|_, spec| spec.strong_count() > 0);
        self.opened_specs.insert(id, Arc::downgrade(&spec));
        Ok(spec)
    }

    /// Opens a value with its data key, or else with the cluster keys.
    ///
    /// `context` identifies the object or service that the value was sealed for. The value opens
    /// with no other context.
    fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        match self.data_keys.get(&data_key_id(sealed)?) {
            Some(key) => open_with(key, context, sealed),
            None => self.keyring.open(context, sealed),
        }
    }

    /// Stores received keys, and drops the keys that no live task of `me` needs.
    pub fn add_data_keys(
        &mut self,
        keys: Vec<DataKey>,
        me: NodeId,
        store: &Store,
        specs: &SpecCache,
    ) {
        for key in keys {
            self.data_keys.insert(key.id, key);
        }

        let needed = needed_data_keys(me, store, specs);
        self.data_keys.retain(|id, _| needed.contains(id));
    }

    /// Requests the keys of the waiting tasks, if that is due.
    pub fn send_requests(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }

        if let Some(node) = self.requests.next_recipient(cluster, now) {
            let waiting: Vec<TaskId> = self.waiting().collect();
            for tasks in waiting.chunks(MAX_REQUESTED_TASKS) {
                let request = Message::DataKeyRequest {
                    tasks: tasks.to_vec(),
                };
                cluster.members.send(node, &request, outbox);
            }
        }
    }
}

/// Returns the ids of the data keys that the live tasks of `me` need.
fn needed_data_keys(me: NodeId, store: &Store, specs: &SpecCache) -> BTreeSet<DataKeyId> {
    // The tasks of one revision need the same keys, so one task stands for all of them.
    let task_by_revision: BTreeMap<RevisionId, &Task> = store
        .tasks_on(me)
        .filter(|task| task.desired.is_live())
        .map(|task| (task.revision, task))
        .collect();

    task_by_revision
        .into_values()
        .flat_map(|task| sealing::values_of_task(task, store, specs))
        .filter_map(|(_context, sealed)| data_key_id(&sealed).ok())
        .collect()
}

/// Returns the status message of a task whose values cannot be opened.
pub fn waiting_reason(error: SealError) -> String {
    match error {
        SealError::NoKey => {
            "waiting for a full node to send the keys of its secrets, configs and environment"
                .into()
        }
        error => format!("cannot decrypt its secrets, configs or environment: {error}"),
    }
}
