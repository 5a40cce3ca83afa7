//! The sealed fields of records, and their conversion from and to plaintext.
//!
//! A value is sealed under a *data key*, which is derived from the cluster key for that one value.
//!
//! A service's environment is sealed apart from its spec, and the stored spec has a *placeholder*
//! instead of the variables. Other fields are sealed in place if the spec
//! [lists](spec::SEALED_LABEL) them. A worker has no cluster key. It requests the data keys of its
//! own tasks from the other nodes.
//!
//! A value's *context* names the object that it belongs to. This file has the contexts, and opens
//! single values. `revisions` seals a service's new revision, `records` converts whole records, and
//! `data_keys` selects the keys that a worker receives.
//!
//! # Invariants
//!
//! - A sealed value is bound to its context, and opens in no other: a secret or config to its id,
//!   and an environment, a field or registry credentials to their service.
//! - A node receives data keys only for the live tasks that a leader has assigned to it, and for
//!   certificates as [`crate::features::https::key_holders`] describes.

mod data_keys;
mod records;
mod revisions;

pub use data_keys::values_of_task;
pub use revisions::RevisionSealer;

use peer_crypto::{Keyring, SealError};
use peer_model::https::SecretText;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::Revision;
use peer_model::spec;
use peer_model::trust::sealed::Sealed;
use peer_model::wire::codec;
use serde::de::DeserializeOwned;

/// The context of the sealed unlock key.
pub const UNLOCK_KEY_CONTEXT: &[u8] = b"unlock key";
/// The maximum number of tasks in a request for data keys.
pub const MAX_REQUESTED_TASKS: usize = 256;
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

/// Returns the context of the other sealed fields of a service's specs.
pub fn field_context(service: ServiceId) -> Vec<u8> {
    [&b"field"[..], &service.as_u128().to_be_bytes()].concat()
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

/// Returns a revision's spec with its environment and its sealed fields.
pub fn open_spec(revision: &Revision, keyring: &Keyring) -> Result<String, SealError> {
    open_spec_with(revision, |context, sealed| keyring.open(context, sealed))
}

/// Like [`open_spec`], with a function that opens one value in its context.
pub fn open_spec_with(
    revision: &Revision,
    open: impl Fn(&[u8], &[u8]) -> Result<Vec<u8>, SealError>,
) -> Result<String, SealError> {
    let spec_json = match &revision.env {
        Some(env) => {
            let env_json = into_text(open(&env_context(revision.service), &env.0)?)?;
            spec::with_restored_env(&revision.spec_json, &env_json).ok_or(SealError::Damaged)?
        }
        None => revision.spec_json.clone(),
    };

    let context = field_context(revision.service);
    let mut fields = spec::listed_fields(&spec_json);
    for field in &mut fields {
        if let Some(sealed) = field.ciphertext() {
            let json = open(&context, &sealed)?;
            field.value = serde_json::from_slice(&json).map_err(|_| SealError::Damaged)?;
        }
    }
    Ok(spec::with_fields(spec_json, fields))
}

/// Opens a script from a stored label of `service`, if it is a placeholder. A placeholder that does
/// not open stays, and fails as a command.
pub fn open_script(script: &mut Option<String>, service: ServiceId, keyring: &Keyring) {
    if let Some(sealed) = script.as_deref().and_then(spec::ciphertext_in)
        && let Ok(json) = keyring.open(&field_context(service), &sealed)
        && let Ok(text) = serde_json::from_slice(&json)
    {
        *script = Some(text);
    }
}

/// Returns the content of an object. Empty content is not sealed.
pub fn open_content(object: &Object, keyring: &Keyring) -> Result<Vec<u8>, SealError> {
    if object.data.is_empty() {
        return Ok(Vec::new());
    }

    keyring.open(&object_context(object.kind, object.id), &object.data)
}
