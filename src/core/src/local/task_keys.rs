//! The keys that open the sealed values of this node's tasks.
//!
//! A full node uses its cluster keys. A worker requests the data keys of its tasks from a full node
//! and keeps them only in memory, so its disk opens nothing.

use crate::cluster::sealing::{
    self, MAX_REQUESTED_TASKS, auth_context, env_context, object_context,
};
use crate::cluster::{ClusterState, SpecCache};
use crate::outbox::Outbox;
use peer_crypto::{Keyring, SealError, data_key_id, open_with};
use peer_model::ids::{NodeId, TaskId};
use peer_model::object::{FileContent, ResolvedFile};
use peer_model::record::RevisionId;
use peer_model::sealed::{DataKey, DataKeyId};
use peer_model::service::Revision;
use peer_model::spec::{self, ServiceSpec};
use peer_model::task::Task;
use peer_model::time::MonoTime;
use peer_model::wire::message::Message;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The delay before the first repetition of a request. It doubles up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The keys for this node's tasks, and the tasks that wait for one.
#[derive(Default)]
pub struct TaskKeys {
    keyring: Keyring,
    data_keys: BTreeMap<DataKeyId, DataKey>,
    /// The specs with their environments. The tasks of one revision share a spec.
    opened_specs: BTreeMap<RevisionId, Weak<ServiceSpec>>,
    waiting: BTreeSet<TaskId>,
    request_at: MonoTime,
    /// The number of requests since a task last began to wait.
    attempts: u32,
}

impl TaskKeys {
    /// Returns the tasks that wait for a key.
    pub fn waiting(&self) -> impl Iterator<Item = TaskId> {
        self.waiting.iter().copied()
    }

    /// Returns when [`TaskKeys::send_requests`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        (!self.waiting.is_empty()).then_some(self.request_at)
    }

    /// Replaces the cluster keys.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.keyring = keyring;
    }

    /// Records whether a task waits for a key.
    pub fn set_waiting(&mut self, task: TaskId, is_waiting: bool, now: MonoTime) {
        if !is_waiting {
            self.waiting.remove(&task);
        } else if self.waiting.insert(task) {
            (self.request_at, self.attempts) = (now, 0);
        }
    }

    /// Opens a task's `files` in place. Returns its spec with the environment, and its registry
    /// credentials. `spec` is the stored spec.
    pub fn open_task(
        &mut self,
        task: &Task,
        spec: &Arc<ServiceSpec>,
        files: &mut [ResolvedFile],
        store: &Store,
    ) -> Result<(Arc<ServiceSpec>, Option<String>), SealError> {
        for ResolvedFile { file, content, .. } in files {
            if let FileContent::Encrypted(sealed) = content {
                *content = FileContent::Plain(
                    self.open(&object_context(file.kind, file.id.object()), sealed)?,
                );
            }
        }
        let revision = store.revision(task.service, task.revision);
        let auth = revision.and_then(|revision| revision.registry_auth.as_ref());
        let auth = auth
            .map(|auth| sealing::into_text(self.open(&auth_context(task.service), &auth.0)?))
            .transpose()?;
        let is_sealed = spec::has_env_placeholder(&spec.task.container.env);
        Ok((
            if is_sealed {
                self.open_spec(task.revision, revision)?
            } else {
                spec.clone()
            },
            auth,
        ))
    }

    fn open_spec(
        &mut self,
        id: RevisionId,
        revision: Option<&Revision>,
    ) -> Result<Arc<ServiceSpec>, SealError> {
        if let Some(spec) = self.opened_specs.get(&id).and_then(Weak::upgrade) {
            return Ok(spec);
        }
        let revision = revision.ok_or(SealError::NoKey)?;
        let env = self.open(
            &env_context(revision.service),
            &revision.env.as_ref().ok_or(SealError::Damaged)?.0,
        )?;
        let spec = Arc::new(
            spec::parse(&sealing::restore_env(revision, env)?).map_err(|_| SealError::Damaged)?,
        );
        self.opened_specs.retain(|_, spec| spec.strong_count() > 0);
        self.opened_specs.insert(id, Arc::downgrade(&spec));
        Ok(spec)
    }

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
        let live = store.tasks_on(me).filter(|task| task.desired.is_live());
        let tasks: BTreeMap<RevisionId, &Task> = live.map(|task| (task.revision, task)).collect();
        let values = tasks
            .into_values()
            .flat_map(|task| sealing::values_of_task(task, store, specs));
        let needed: BTreeSet<DataKeyId> = values
            .filter_map(|(_, sealed)| data_key_id(sealed).ok())
            .collect();
        self.data_keys
            .extend(keys.into_iter().map(|key| (key.id, key)));
        self.data_keys.retain(|id, _| needed.contains(id));
    }

    /// Requests the keys of the waiting tasks, if that is due. The first request goes to the leader,
    /// which is certain to have the tasks' records. Later ones go to each full node in turn.
    pub fn send_requests(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }
        let leader = cluster
            .leader(now)
            .map(|(leader, _)| leader)
            .filter(|leader| *leader != cluster.me());
        let next_full_node = || {
            let nodes: Vec<NodeId> = cluster
                .members
                .reachable()
                .filter(|node| cluster.is_full_member(*node))
                .collect();
            // Each node starts at another position, which spreads the load.
            let position = usize::from(cluster.me().as_u128() as u16) + self.attempts as usize;
            position.checked_rem(nodes.len()).map(|index| nodes[index])
        };
        if let Some(node) = leader
            .filter(|_| self.attempts == 0)
            .or_else(next_full_node)
        {
            let waiting: Vec<TaskId> = self.waiting().collect();
            for tasks in waiting.chunks(MAX_REQUESTED_TASKS) {
                cluster.members.send(
                    node,
                    &Message::DataKeyRequest {
                        tasks: tasks.to_vec(),
                    },
                    outbox,
                );
            }
        }
        self.request_at = now
            + FIRST_RETRY_DELAY
                .saturating_mul(2u32.saturating_pow(self.attempts))
                .min(MAX_RETRY_DELAY);
        self.attempts = self.attempts.wrapping_add(1);
    }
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
