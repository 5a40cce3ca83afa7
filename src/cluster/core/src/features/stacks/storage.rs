//! The sealed records of a stack: the parts of its releases, and its variables.

use super::draft::{Draft, decode_manifest};
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, StackError};
use peer_api_types::{Manifest, WriteScope};
use peer_model::limits::MAX_VARIABLES_BYTES;
use peer_model::record::{Key, Value};
use peer_model::stacks::{Part, PlainPart, ReleaseId, Section, Stack, Variables};
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;
use peer_store::Store;

/// Returns the changes that store `parts`.
pub fn seal_parts(
    parts: &[PlainPart],
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<Changes, RequestError> {
    let mut changes = Changes::new();
    for PlainPart { id, bytes } in parts {
        let part = Part {
            id: *id,
            created: now,
            bytes: cluster.keys.seal(&id.seal_context(), bytes)?,
        };
        changes.push((Key::ReleasePart(*id), Some(Value::ReleasePart(part))));
    }
    Ok(changes)
}

/// Returns the input of a release that has not ended.
pub fn open_draft(release: ReleaseId, cluster: &ClusterState) -> Result<Draft, RequestError> {
    let manifest = open_section(release, Section::Manifest, cluster)?;
    let contents = open_section(release, Section::Contents, cluster)?;
    Draft::decode(&manifest, &contents)
}

/// Returns the manifest of any release that has one, with the whole spec of each of its services.
pub fn open_manifest(release: ReleaseId, cluster: &ClusterState) -> Result<Manifest, RequestError> {
    let bytes = open_section(release, Section::Manifest, cluster)?;
    let mut manifest = decode_manifest(&bytes)?;

    for service in std::mem::take(&mut manifest.untouched_services) {
        manifest.disabled_services.remove(service.name());
        manifest.services.push(service);
    }
    for service in &mut manifest.services {
        service.scope = WriteScope::Whole;
    }
    Ok(manifest)
}

/// Returns the plaintext of one section. It is empty if the release has none.
pub fn open_section(
    release: ReleaseId,
    section: Section,
    cluster: &ClusterState,
) -> Result<Vec<u8>, RequestError> {
    let mut bytes = Vec::new();
    for part in cluster.store.release_parts(release) {
        if part.id.section == section {
            let keyring = cluster.keys.keyring();
            bytes.extend(keyring.open(&part.id.seal_context(), &part.bytes)?);
        }
    }
    Ok(bytes)
}

/// Returns the deletions of a release's parts in `sections`.
pub fn delete_parts(release: ReleaseId, sections: &[Section], store: &Store) -> Changes {
    store
        .release_parts(release)
        .filter(|part| sections.contains(&part.id.section))
        .map(|part| (Key::ReleasePart(part.id), None))
        .collect()
}

/// Returns the stored record of a stack, or a new one.
pub fn stack_record(name: &str, store: &Store) -> Stack {
    let stored = store.stack(name).cloned();
    stored.unwrap_or_else(|| Stack::new(name))
}

/// Returns the plaintext of a stack's variables. `None` stands for no variables.
pub fn open_variables(
    stack: &str,
    sealed: Option<&Sealed>,
    cluster: &ClusterState,
) -> Result<Variables, RequestError> {
    let Some(sealed) = sealed else {
        return Ok(Variables::new());
    };

    let keyring = cluster.keys.keyring();
    let json = keyring.open(&Stack::seal_context(stack), sealed)?;
    serde_json::from_slice(&json).map_err(|_| peer_crypto::SealError::Damaged.into())
}

/// Validates and seals the variables of a stack.
pub fn seal_variables(
    stack: &str,
    values: &Variables,
    cluster: &mut ClusterState,
) -> Result<Sealed, RequestError> {
    if let Some(name) = values.keys().find(|name| !is_variable_name(name)) {
        return Err(StackError::InvalidVariable(name.escape_debug().to_string()).into());
    }

    let json = serde_json::json!(values).to_string();
    if json.len() > MAX_VARIABLES_BYTES {
        return Err(StackError::VariablesTooLarge(json.len()).into());
    }

    let context = Stack::seal_context(stack);
    cluster.keys.seal(&context, json.as_bytes())
}

/// Makes `values` the variables of `stack`.
pub fn set_variables(
    stack: &mut Stack,
    values: &Variables,
    cluster: &mut ClusterState,
) -> Result<(), RequestError> {
    let sealed = seal_variables(&stack.name, values, cluster)?;

    stack.variables = (!values.is_empty()).then_some(sealed);
    stack.variables_version += 1;
    Ok(())
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}
