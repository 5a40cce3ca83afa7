//! Conversion of whole records between their sealed and their plaintext form.

use super::{
    NO_RANDOMNESS, UNLOCK_KEY_CONTEXT, auth_context, env_context, field_context, object_context,
    open_spec,
};
use crate::state::cluster::keys::ClusterKeys;
use crate::state::io::RequestError;
use peer_crypto::{SealError, data_key_id};
use peer_model::alerts::Receiver;
use peer_model::backups::Repository;
use peer_model::https::{AcmeAccount, ExternalAccount, PendingOrder};
use peer_model::record::Value;
use peer_model::secrets::Object;
use peer_model::services::Revision;
use peer_model::spec;
use peer_model::stacks::Stack;
use peer_model::trust::access::ApiCa;
use peer_model::trust::sealed::MetricsToken;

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
            self.seal_fields(revision)?;
            self.seal_env(revision)?;
        }
        for (context, bytes) in sealed_fields(&mut value) {
            *bytes = self.keyring().seal(&context, bytes, NO_RANDOMNESS)?.0;
        }
        Ok(value)
    }

    /// Replaces the listed fields of a revision's spec with their placeholders.
    fn seal_fields(&self, revision: &mut Revision) -> Result<(), RequestError> {
        let context = field_context(revision.service);

        let mut fields = spec::listed_fields(&revision.spec_json);
        for field in &mut fields {
            let text = field.value.to_string();
            let sealed = self
                .keyring()
                .seal(&context, text.as_bytes(), NO_RANDOMNESS)?;
            field.value = field.field.placeholder(&field.value, &sealed.0);
        }

        revision.spec_json = spec::with_fields(std::mem::take(&mut revision.spec_json), fields);
        Ok(())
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
        Value::Stack(stack) => Some((
            Stack::seal_context(&stack.name),
            &mut stack.variables.as_mut()?.0,
        )),
        Value::Release(release) => Some((
            Stack::seal_context(&release.stack),
            &mut release.earlier_variables.as_mut()?.0,
        )),
        Value::ReleasePart(part) => Some((part.id.seal_context(), &mut part.bytes.0)),
        Value::CertificateOrder(order) => Some((
            PendingOrder::seal_context(&order.host),
            &mut order.pending.as_mut()?.key.0,
        )),
        _ => None,
    }
}
