//! Validation of the requests that change *objects*: secrets, configs and networks.
//!
//! To *rotate* a secret or config is to create a new one and to switch all services to it in the
//! same write.
//!
//! Each `define_` function returns the `Definition` of a command, with these options:
//!
//! - `queueable`: the command may wait in a queue while there is no quorum. Its *subject* is the
//!   name and the records that it changes.
//! - `pinned_to`: it fails if one of these objects is replaced before the leader decides it.
//! - `confidential`: its stored reply is encrypted, because it may quote a service's environment.
//!
//! # Invariants
//!
//! - An object's content is sealed before it is stored. An update changes only the labels.
//! - An object is not removed while a service uses it.

use crate::features::networks;
use crate::features::services::commands::ServiceValidator;
use crate::features::trust::sealing::object_context;
use crate::machinery::command::definition::{Action, Definition, QueueSubject};
use crate::machinery::command::pins::PinTarget;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_model::ids::ObjectId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::record::{Hlc, Key, Value};
use peer_model::secrets::{Object, ObjectKind, parse_object_meta};
use peer_model::time::{Now, WallTime};
use peer_model::trust::access::ClientRole;
use peer_store::Store;
use std::collections::BTreeSet;

/// The size that an object's spec may have even if its content has the maximum size.
const MIN_SPEC_BYTES: usize = 32 * 1024;

/// Defines the creation of an object.
pub fn define_create<'a>(kind: ObjectKind, spec_json: &'a str, data: &'a [u8]) -> Definition<'a> {
    Definition::new(action(kind, "create"), move |context| {
        create(
            kind,
            spec_json.to_owned(),
            data.to_vec(),
            context.cluster,
            context.now,
        )
    })
    .open_to(ClientRole::Deploy, [Subject::ObjectSpec(kind, spec_json)])
    .queueable(move |cluster| new_subject(kind, spec_json, cluster))
}

/// Validates the creation of an object.
pub(crate) fn create(
    kind: ObjectKind,
    spec_json: String,
    data: Vec<u8>,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let object = new_object(kind, spec_json, data, cluster, now)?;
    let warnings = if kind == ObjectKind::Network {
        networks::commands::check(&object, cluster)?
    } else {
        Vec::new()
    };
    Ok(write(object).warn(warnings))
}

/// Defines the rotation of secrets or configs, which also updates services.
pub fn define_rotate<'a>(
    kind: ObjectKind,
    old: &'a BTreeSet<ObjectId>,
    spec_json: &'a str,
    data: &'a [u8],
) -> Definition<'a> {
    Definition::new(action(kind, "rotate"), move |context| {
        rotate(
            kind,
            old,
            spec_json.to_owned(),
            data.to_vec(),
            context.cluster,
            context.now,
        )
    })
    .open_to(
        ClientRole::Deploy,
        old.iter()
            .map(|id| Subject::Object(kind, *id))
            .chain([Subject::ObjectSpec(kind, spec_json)]),
    )
    .pinned_to(old.iter().map(|id| PinTarget::Object(kind, *id)))
    .queueable(move |cluster| {
        let mut subject = new_subject(kind, spec_json, cluster)?;
        let replaced = old.iter().map(|id| Key::Object(kind, *id));
        subject.keys.extend(replaced);
        Ok(subject)
    })
    .confidential()
}

/// Validates the creation of a secret or config that replaces the `old` ones in all services.
fn rotate(
    kind: ObjectKind,
    old: &BTreeSet<ObjectId>,
    spec_json: String,
    data: Vec<u8>,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    for id in old {
        find(kind, *id, &cluster.store)?;
    }

    let object = new_object(kind, spec_json, data, cluster, now)?;
    crate::features::https::commands::rules::check_rotation(&object, cluster)?;
    let (changes, warnings) = ServiceValidator::new(cluster).switch_to_object(old, &object, now)?;
    Ok(write(object).with(changes, warnings))
}

/// Validates a new object, and seals its content.
fn new_object(
    kind: ObjectKind,
    spec_json: String,
    data: Vec<u8>,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<Object, RequestError> {
    let meta = parse_object_meta(&spec_json)?;
    check_size(kind, &spec_json, data.len())?;

    // The id is derived from the name. The ingress network has no object record, but owns its id.
    let id = ObjectId::from_name(cluster.id, kind, &meta.name);
    if cluster.store.object(kind, id).is_some() || id == ObjectId::ingress(cluster.id) {
        return Err(RequestError::already_exists(kind, &meta.name));
    }

    // A network has no content to seal. Only tests inject the bug.
    let is_plain = data.is_empty() || is_injected(Bug::StoresPlaintextSecret);
    let data = if is_plain {
        data
    } else {
        cluster.keys.seal(&object_context(kind, id), &data)?.0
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

/// Defines the update of an object.
pub fn define_update(
    kind: ObjectKind,
    id: ObjectId,
    version: Option<Hlc>,
    spec_json: &str,
) -> Definition<'_> {
    Definition::new(action(kind, "update"), move |context| {
        let store = &context.cluster.store;
        update(kind, id, version, spec_json.to_owned(), store, context.now)
    })
    .open_to(ClientRole::Deploy, [Subject::Object(kind, id)])
    // A `version` detects a replacement too, so only an update without one needs the pin.
    .pinned_to(PinTarget::Object(kind, id).unless_versioned(version))
    .queueable(move |cluster| Ok(existing_subject(kind, id, &cluster.store)))
}

/// Validates a change of an object's labels.
pub(crate) fn update(
    kind: ObjectKind,
    id: ObjectId,
    version: Option<Hlc>,
    spec_json: String,
    store: &Store,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let old = find(kind, id, store)?;
    // `version` is the one that the client has read. Without one, the update is unconditional.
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

/// Validates the replacement of a secret's or config's labels.
pub(crate) fn relabel(
    stored: &Object,
    labels: peer_api_types::StringMap,
    store: &Store,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let spec = peer_api_types::ObjectSpec {
        labels: Some(labels),
        ..serde_json::from_str(&stored.spec_json).unwrap_or_default()
    };

    let spec_json = serde_json::json!(spec).to_string();
    update(stored.kind, stored.id, None, spec_json, store, now)
}

/// Defines the removal of an object. If `created` is given, the object must have that creation
/// time, so that the request does not remove a later object of the same name.
pub fn define_remove(
    kind: ObjectKind,
    id: ObjectId,
    created: Option<WallTime>,
) -> Definition<'static> {
    Definition::new(action(kind, "remove"), move |context| {
        remove(kind, id, created, context.cluster)
    })
    .open_to(ClientRole::Deploy, [Subject::Object(kind, id)])
    .queueable(move |cluster| Ok(existing_subject(kind, id, &cluster.store)))
}

/// Validates the removal of an object.
pub(crate) fn remove(
    kind: ObjectKind,
    id: ObjectId,
    created: Option<WallTime>,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let object = find(kind, id, &cluster.store)?;
    if created.is_some_and(|created| created != object.created) {
        return Err(RequestError::not_found(kind, &object.name));
    }

    let services = ServiceValidator::new(cluster).services_using(&object);
    if !services.is_empty() {
        return Err(RequestError::ObjectInUse {
            kind,
            name: object.name,
            services,
        });
    }
    if kind == ObjectKind::Network {
        networks::commands::check_unused(&object, cluster)?;
    }

    Ok(ValidatedWrite::delete(
        object.public_id(),
        Key::Object(kind, id),
    ))
}

/// Returns the audit action of an operation on an object, such as `secret.create`.
fn action(kind: ObjectKind, operation: &str) -> Action<'static> {
    Action::Named(format!("{}.{operation}", kind.as_str()))
}

/// Returns the subject of a queued command that creates an object.
fn new_subject(
    kind: ObjectKind,
    spec_json: &str,
    cluster: &ClusterState,
) -> Result<QueueSubject, RequestError> {
    let name = parse_object_meta(spec_json)?.name;
    let id = ObjectId::from_name(cluster.id, kind, &name);
    Ok(QueueSubject::new(name, Key::Object(kind, id)))
}

/// Returns the subject of a queued command for an existing object.
fn existing_subject(kind: ObjectKind, id: ObjectId, store: &Store) -> QueueSubject {
    let object = store.object(kind, id);
    let name = object.map_or_else(|| id.to_string(), |object| object.name.clone());
    QueueSubject::new(name, Key::Object(kind, id))
}

/// Returns an existing object.
fn find(kind: ObjectKind, id: ObjectId, store: &Store) -> Result<Object, RequestError> {
    let object = store.object(kind, id).cloned();
    object.ok_or_else(|| RequestError::not_found(kind, id))
}

/// Returns the write that stores an object.
fn write(object: Object) -> ValidatedWrite {
    let key = Key::Object(object.kind, object.id);
    ValidatedWrite::put(object.public_id(), key, Value::Object(object))
}

/// Checks the size limits of the content and of the spec, which holds the labels.
fn check_size(kind: ObjectKind, spec_json: &str, content_len: usize) -> Result<(), RequestError> {
    if content_len > kind.max_bytes() {
        return Err(RequestError::DataTooLarge(kind));
    }

    // The spec and the content share one record, so the spec may use what the content leaves free.
    let unused_bytes = limits::MAX_CONFIG_BYTES.saturating_sub(content_len);
    if spec_json.len() > MIN_SPEC_BYTES + unused_bytes {
        return Err(RequestError::LabelsTooLarge {
            kind,
            bytes: spec_json.len(),
        });
    }

    Ok(())
}
