//! The sealed fields of records, and their conversion from and to plaintext.
//!
//! To *seal* a value is to encrypt it under a *data key*, which is derived from the cluster key for
//! that one value.
//!
//! To *open* a sealed value is to decrypt it. A service's environment is sealed apart from its
//! spec, and the stored spec has a *placeholder* instead of the variables. A worker has no cluster
//! key, and requests the data keys of its own tasks from a full node.
//!
//! The [crate's documentation](crate#terms) defines *leader*, *term* and *provisional replica*.
//!
//! # Invariants
//!
//! - A sealed value is bound to its *context*, and opens in no other: a secret or config to its id,
//!   and an environment or registry credentials to their service.
//! - A node receives data keys only for the live tasks that a leader has assigned to it, and for
//!   certificates as [`crate::https::key_holders`] describes.

use crate::cluster::keys::ClusterKeys;
use crate::cluster::{ClusterState, SpecCache};
use crate::io::RequestError;
use peer_crypto::{Keyring, SealError, data_key_id};
use peer_model::alerts::Receiver;
use peer_model::backups::Repository;
use peer_model::https::{AcmeAccount, ExternalAccount, PendingOrder, SecretText};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Term, Value};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::Revision;
use peer_model::spec;
use peer_model::tasks::Task;
use peer_model::trust::access::ApiCa;
use peer_model::trust::sealed::{DataKey, MetricsToken, Sealed};
use peer_model::wire::codec;
use peer_store::Store;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

/// The context of the sealed unlock key.
pub const UNLOCK_KEY_CONTEXT: &[u8] = b"unlock key";
/// The maximum number of tasks in a request for data keys.
pub const MAX_REQUESTED_TASKS: usize = 256;
/// A response covers no further task once it has this many keys. The others are requested again.
const MAX_RESPONSE_KEYS: usize = 4_096;
/// Sealing with constant random bytes reveals only that two values in one context are equal. This
/// makes equal environments of one service equal in sealed form.
const NO_RANDOMNESS: [u8; 16] = [0; 16];

/// Returns the context of the content of a secret or config.
pub fn object_context(kind: ObjectKind, id: ObjectId) -> Vec<u8> {
    [kind.as_str().as_bytes(), &id.as_u128().to_be_bytes()].concat()
}

/// Returns the context of a service's environments.
pub fn env_context(service: ServiceId) -> Vec<u8> {
    [&b"environment"[..], &service.as_u128().to_be_bytes()].concat()
}

/// Returns the context of a service's registry credentials.
pub fn auth_context(service: ServiceId) -> Vec<u8> {
    [&b"registry"[..], &service.as_u128().to_be_bytes()].concat()
}

/// Converts an opened value to the text that was sealed.
pub fn into_text(plaintext: Vec<u8>) -> Result<String, SealError> {
    String::from_utf8(plaintext).map_err(|_| SealError::Damaged)
}

/// Opens a key that was sealed as text.
pub fn open_secret_text(
    context: &[u8],
    sealed: &Sealed,
    keyring: &Keyring,
) -> Result<SecretText, SealError> {
    into_text(keyring.open(context, sealed)?).map(SecretText)
}

/// Opens a value that was sealed in the encoding of [`codec::encode_nested`].
pub fn open_encoded<T: DeserializeOwned>(
    context: &[u8],
    sealed: &Sealed,
    keyring: &Keyring,
) -> Result<T, SealError> {
    codec::decode_nested(&keyring.open(context, sealed)?).map_err(|_| SealError::Damaged)
}

/// Returns a revision's spec with its environment, given the plaintext of [`Revision::env`].
pub fn restore_env(revision: &Revision, plaintext: Vec<u8>) -> Result<String, SealError> {
    let env_json = into_text(plaintext)?;
    spec::with_restored_env(&revision.spec_json, &env_json).ok_or(SealError::Damaged)
}

/// Returns a revision's spec with its environment.
pub fn open_spec(revision: &Revision, keyring: &Keyring) -> Result<String, SealError> {
    match &revision.env {
        Some(env) => restore_env(revision, keyring.open(&env_context(revision.service), env)?),
        None => Ok(revision.spec_json.clone()),
    }
}

/// Returns the content of an object. Empty content is not sealed.
pub fn open_content(object: &Object, keyring: &Keyring) -> Result<Vec<u8>, SealError> {
    if object.data.is_empty() {
        return Ok(Vec::new());
    }

    keyring.open(&object_context(object.kind, object.id), &object.data)
}

/// Seals the environments and the credentials of one service.
///
/// Invariant: the stored revisions of a service have one sealed value for each distinct plaintext.
/// An update therefore replaces no task merely because the cluster key has changed.
pub struct RevisionSealer<'a> {
    /// The service.
    pub service: ServiceId,
    /// The stored revisions.
    pub store: &'a Store,
    /// The keys of this node.
    pub keyring: &'a Keyring,
}

impl RevisionSealer<'_> {
    /// Seals the environment `env` of a spec. Returns the spec with a placeholder instead of the
    /// environment, and the sealed environment.
    pub fn seal_spec(
        &self,
        spec_json: String,
        env: &[String],
    ) -> Result<(String, Option<Sealed>), RequestError> {
        if env.is_empty() {
            return Ok((spec_json, None));
        }

        // The client has sent back a placeholder. Sealing it would lose the real environment.
        if spec::has_env_placeholder(env) {
            let reason = "the spec was read from a node without the cluster key: read it again \
                from a full node";
            return Err(RequestError::invalid_field(
                "TaskTemplate.ContainerSpec.Env",
                reason,
            ));
        }

        let context = env_context(self.service);
        let sealed = self.seal(&context, &spec::env_json(env), |revision| &revision.env)?;
        let stored_spec = spec::with_env_placeholder(&spec_json, env, data_key_id(&sealed.0)?);
        Ok((stored_spec, Some(sealed)))
    }

    /// Seals registry credentials.
    pub fn seal_auth(&self, auth: Option<String>) -> Result<Option<Sealed>, RequestError> {
        let Some(auth) = auth else {
            return Ok(None);
        };

        let context = auth_context(self.service);
        let sealed = self.seal(&context, &auth, |revision| &revision.registry_auth)?;
        Ok(Some(sealed))
    }

    /// Seals `text`, unless `field` of a stored revision already holds it. That value is reused.
    fn seal(
        &self,
        context: &[u8],
        text: &str,
        field: fn(&Revision) -> &Option<Sealed>,
    ) -> Result<Sealed, RequestError> {
        for revision in self.reusable_revisions() {
            if let Some(sealed) = field(revision)
                && self.opens_to(sealed, context, text)
            {
                return Ok(sealed.clone());
            }
        }

        Ok(self.keyring.seal(context, text.as_bytes(), NO_RANDOMNESS)?)
    }

    /// Returns the revisions whose sealed values may be reused, the preferred one first.
    fn reusable_revisions(&self) -> Vec<&Revision> {
        let Some(service) = self.store.service(self.service) else {
            return Vec::new();
        };

        // The running tasks use the sealed value of the current revision, so it comes first.
        let current = self.store.revision(service.id, service.current);

        // A *predecessor* is a removed service with the same name, and therefore the same id. It
        // may have sealed the same value under a cluster key that has since been replaced.
        let own = self
            .store
            .revisions(self.service)
            .filter(|revision| !service.is_revision_of_predecessor(revision.id));

        current.into_iter().chain(own).collect()
    }

    /// Returns true if `text` is the plaintext of `sealed`.
    fn opens_to(&self, sealed: &Sealed, context: &[u8], text: &str) -> bool {
        // Comparing the lengths first avoids most decryptions.
        if sealed.0.len() != text.len() + Sealed::OVERHEAD {
            return false;
        }

        let plaintext = self.keyring.open(context, sealed);
        plaintext.is_ok_and(|plaintext| plaintext == text.as_bytes())
    }
}

impl ClusterKeys {
    /// Converts a stored value to its plaintext form, for a backup or an invariant checker. That
    /// form must never be written to the store or replicated.
    ///
    /// In that form, a revision's spec has its environment, and every other sealed field holds its
    /// plaintext. A value without such fields is returned unchanged.
    pub fn open_value(&self, mut value: Value) -> Result<Value, SealError> {
        if let Value::Revision(revision) = &mut value {
            revision.spec_json = open_spec(revision, self.keyring())?;
            revision.env = None;
        }
        for (context, bytes) in sealed_fields(&mut value) {
            *bytes = self.keyring().open(&context, bytes)?;
        }
        Ok(value)
    }

    /// Reverses [`ClusterKeys::open_value`], for the initial records of a new cluster, such as
    /// those that are restored from a backup.
    pub fn seal_value(&self, mut value: Value) -> Result<Value, RequestError> {
        if let Value::Revision(revision) = &mut value {
            self.seal_env(revision)?;
        }
        for (context, bytes) in sealed_fields(&mut value) {
            *bytes = self.keyring().seal(&context, bytes, NO_RANDOMNESS)?.0;
        }
        Ok(value)
    }

    /// Moves the environment from a revision's spec into its sealed field.
    fn seal_env(&self, revision: &mut Revision) -> Result<(), RequestError> {
        let env = spec::parse(&revision.spec_json)?.task.container.env;
        if env.is_empty() {
            return Ok(());
        }

        let context = env_context(revision.service);
        let env_json = spec::env_json(&env);
        let sealed = self
            .keyring()
            .seal(&context, env_json.as_bytes(), NO_RANDOMNESS)?;

        let key_id = data_key_id(&sealed.0)?;
        revision.spec_json = spec::with_env_placeholder(&revision.spec_json, &env, key_id);
        revision.env = Some(sealed);
        Ok(())
    }
}

/// Returns the context and the bytes of each sealed field of a value, other than an environment.
fn sealed_fields(value: &mut Value) -> Vec<(Vec<u8>, &mut Vec<u8>)> {
    match value {
        Value::AcmeAccount(account) => {
            let context = AcmeAccount::seal_context(&account.directory);
            let AcmeAccount {
                registration,
                next_key,
                ..
            } = &mut **account;

            let mut fields = Vec::new();
            if let Some(registration) = registration {
                fields.push((context.clone(), &mut registration.key.0));
            }
            if let Some(next) = next_key {
                fields.push((context, &mut next.key.0));
            }
            fields
        }
        other => Vec::from_iter(sealed_field(other)),
    }
}

/// Like [`sealed_fields`], for the values that have at most one.
fn sealed_field(value: &mut Value) -> Option<(Vec<u8>, &mut Vec<u8>)> {
    match value {
        Value::Object(Object { kind, id, data, .. }) if !data.is_empty() => {
            Some((object_context(*kind, *id), data))
        }
        Value::Revision(revision) => Some((
            auth_context(revision.service),
            &mut revision.registry_auth.as_mut()?.0,
        )),
        Value::MetricsToken(token) => {
            Some((MetricsToken::SEAL_CONTEXT.to_vec(), &mut token.token.0))
        }
        Value::UnlockKey(Some(key)) => Some((UNLOCK_KEY_CONTEXT.to_vec(), &mut key.0)),
        Value::ApiCa(ca) => Some((ApiCa::SEAL_CONTEXT.to_vec(), &mut ca.key.0)),
        Value::AcmeSettings(settings) => Some((
            ExternalAccount::SEAL_CONTEXT.to_vec(),
            &mut settings.eab.as_mut()?.key.0,
        )),
        Value::Certificate(certificate) => {
            Some((certificate.id.seal_context(), &mut certificate.key.0))
        }
        Value::Repository(repository) => Some((
            Repository::seal_context(&repository.name),
            &mut repository.access.0,
        )),
        Value::Receiver(receiver) => Some((
            Receiver::seal_context(&receiver.settings.name),
            &mut receiver.webhook.0,
        )),
        Value::CertificateOrder(order) => Some((
            PendingOrder::seal_context(&order.host),
            &mut order.pending.as_mut()?.key.0,
        )),
        _ => None,
    }
}

/// Returns the sealed values that a task needs, each with its context.
pub fn values_of_task<'a>(
    task: &Task,
    store: &'a Store,
    specs: &SpecCache,
) -> Vec<(Vec<u8>, &'a [u8])> {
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
            values.push((context, object.data.as_slice()));
        }
    }
    if let Some(env) = &revision.env {
        values.push((env_context(task.service), env.as_ref()));
    }
    if let Some(auth) = &revision.registry_auth {
        values.push((auth_context(task.service), auth.as_ref()));
    }
    values
}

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
                if let Ok(key) = self.keys.keyring().data_key(&context, sealed) {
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
