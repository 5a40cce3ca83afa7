//! Sealing of the environment and the registry credentials in a new revision of a service.
//!
//! The [context](super) of each value ties it to one service. The stored spec has a placeholder
//! instead of the environment's variables.

use super::{NO_RANDOMNESS, auth_context, env_context, field_context};
use crate::state::io::RequestError;
use peer_crypto::{Keyring, data_key_id};
use peer_model::ids::ServiceId;
use peer_model::services::Revision;
use peer_model::spec::{self, ListedField};
use peer_model::trust::sealed::Sealed;
use peer_store::Store;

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
    /// Seals the listed fields of a spec, and its environment `env`. Returns the spec with
    /// placeholders, and the sealed environment.
    pub fn seal_spec(
        &self,
        spec_json: String,
        env: &[String],
    ) -> Result<(String, Option<Sealed>), RequestError> {
        let spec_json = self.seal_fields(spec_json)?;
        if env.is_empty() {
            return Ok((spec_json, None));
        }

        // The client has sent back a placeholder. Sealing it would lose the real environment.
        if spec::has_env_placeholder(env) {
            return Err(placeholder_error("TaskTemplate.ContainerSpec.Env"));
        }

        let context = env_context(self.service);
        let sealed = self.seal(&context, &spec::env_json(env), |revision| &revision.env)?;
        let stored_spec = spec::with_env_placeholder(&spec_json, env, data_key_id(&sealed.0)?);
        Ok((stored_spec, Some(sealed)))
    }

    /// Replaces each listed field with its placeholder.
    fn seal_fields(&self, spec_json: String) -> Result<String, RequestError> {
        let mut fields = spec::listed_fields(&spec_json);
        if fields.is_empty() {
            return Ok(spec_json);
        }

        let revisions = self.reusable_revisions().into_iter();
        let stored = Vec::from_iter(revisions.map(|it| spec::listed_fields(&it.spec_json)));
        let context = field_context(self.service);

        for field in &mut fields {
            let text = field.value.to_string();
            if spec::has_placeholder(&text) {
                return Err(placeholder_error("TaskTemplate"));
            }

            // A leader of the previous release stores a listed field in plain text. Sealing that
            // value now would replace the tasks.
            let is_same = |old: &ListedField| old.is_same_field(field) && old.value == field.value;
            if stored
                .first()
                .is_some_and(|current| current.iter().any(is_same))
            {
                continue;
            }

            let same_fields = stored
                .iter()
                .flatten()
                .filter(|old| old.is_same_field(field));
            let mut known = same_fields.filter_map(ListedField::ciphertext).map(Sealed);
            let sealed = match known.find(|sealed| self.opens_to(sealed, &context, &text)) {
                Some(sealed) => sealed,
                None => self
                    .keyring
                    .seal(&context, text.as_bytes(), NO_RANDOMNESS)?,
            };
            field.value = field.field.placeholder(&field.value, &sealed.0);
        }
        Ok(spec::with_fields(spec_json, fields))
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

fn placeholder_error(field: &str) -> RequestError {
    let reason =
        "the spec was read from a node without the cluster key: read it again from a full node";
    RequestError::invalid_field(field, reason)
}
