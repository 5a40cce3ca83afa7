//! Validation of the requests that change secrets, configs and networks.

use super::write::ValidatedWrite;
use crate::cluster::ClusterState;
use crate::cluster::sealing::object_context;
use crate::io::RequestError;
use peer_model::ids::ObjectId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::object::{Object, ObjectKind, parse_object_meta};
use peer_model::record::{Hlc, Key, Value};
use peer_model::time::Now;
use peer_store::Store;

/// Validates a new object, and seals its content.
pub fn new(
    kind: ObjectKind,
    spec_json: String,
    data: Vec<u8>,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<Object, RequestError> {
    let meta = parse_object_meta(&spec_json)?;
    check_size(kind, &spec_json, data.len())?;
    let id = ObjectId::from_name(cluster.id, kind, &meta.name);
    if cluster.store.object(kind, id).is_some() || id == ObjectId::ingress(cluster.id) {
        return Err(RequestError::already_exists(kind, &meta.name));
    }
    let is_plain = data.is_empty() || is_injected(Bug::StoresPlaintextSecret);
    let data = if is_plain {
        data
    } else {
        cluster.seal(&object_context(kind, id), &data)?.0
    };
    Ok(Object {
        id,
        kind,
        name: meta.name,
        labels: meta.labels,
        spec_json,
        data,
        created: now.wall,
        updated: now.wall,
    })
}

/// Validates a change of an object's labels.
pub fn update(
    kind: ObjectKind,
    id: ObjectId,
    version: Option<Hlc>,
    spec_json: String,
    store: &Store,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let old = find(kind, id, store)?;
    if version.is_some() && version != store.index(&Key::Object(kind, id)) {
        return Err(RequestError::OutOfSequence);
    }
    let meta = parse_object_meta(&spec_json)?;
    if meta.name != old.name {
        return Err(RequestError::ObjectRenamed);
    }
    check_size(kind, &spec_json, old.content_len())?;
    Ok(write(Object {
        labels: meta.labels,
        spec_json,
        updated: now.wall,
        ..old
    }))
}

/// Validates the removal of an object. `users` are the names of the services that use it.
pub fn remove(object: Object, users: Vec<String>) -> Result<ValidatedWrite, RequestError> {
    let (kind, id) = (object.kind, object.id);
    if !users.is_empty() {
        return Err(RequestError::ObjectInUse {
            kind,
            name: object.name,
            services: users,
        });
    }
    Ok(ValidatedWrite::new(
        object.public_id(),
        Key::Object(kind, id),
        vec![(Key::Object(kind, id), None)],
    ))
}

/// Returns an existing object.
pub fn find(kind: ObjectKind, id: ObjectId, store: &Store) -> Result<Object, RequestError> {
    let object = store.object(kind, id).cloned();
    object.ok_or_else(|| RequestError::not_found(kind, id))
}

/// Returns the write that stores an object.
pub fn write(object: Object) -> ValidatedWrite {
    let key = Key::Object(object.kind, object.id);
    ValidatedWrite::new(
        object.public_id(),
        key.clone(),
        vec![(key, Some(Value::Object(object)))],
    )
}

fn check_size(kind: ObjectKind, spec_json: &str, content_len: usize) -> Result<(), RequestError> {
    if content_len > kind.max_bytes() {
        return Err(RequestError::DataTooLarge(kind));
    }
    let max_spec_bytes =
        limits::MAX_CONFIG_BYTES - content_len.min(limits::MAX_CONFIG_BYTES) + 32 * 1024;
    if spec_json.len() > max_spec_bytes {
        return Err(RequestError::LabelsTooLarge {
            kind,
            bytes: spec_json.len(),
        });
    }
    Ok(())
}
