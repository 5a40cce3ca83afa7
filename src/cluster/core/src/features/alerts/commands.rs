//! Validation of the requests about the receivers of alerts.
//!
//! A *receiver* is a webhook to which the cluster sends alerts. Its *incidents* are the alerts that
//! the leader has opened for it. They are recorded, so that the next leader continues them.

use crate::machinery::command::definition::{Action, Definition};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use peer_model::alerts::{AlertRequest, Receiver, ReceiverSettings, Webhook};
use peer_model::limits::MAX_RECEIVERS;
use peer_model::record::{Key, Value};
use peer_model::spec::check_setting_name;
use peer_model::wire::codec;

/// Defines a command about a receiver or its incidents.
pub fn define(request: &AlertRequest) -> Definition<'_> {
    let action = match request {
        AlertRequest::Add { .. } => "alert.add".into(),
        AlertRequest::Remove(_) => "alert.remove".into(),
        AlertRequest::Record { .. } => Action::Unaudited,
    };
    Definition::new(action, move |context| {
        validate(request.clone(), context.cluster)
    })
}

/// Returns the write that carries out a request.
fn validate(
    request: AlertRequest,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    match request {
        AlertRequest::Add { settings, webhook } => add(settings, &webhook, cluster),
        AlertRequest::Remove(name) => remove(name, cluster),
        AlertRequest::Record {
            receiver,
            version,
            incidents,
        } => {
            existing_key(&receiver, cluster)?;

            // A former leader must not open an incident that its successor already has.
            let key = Key::Incidents(receiver.clone());
            if cluster.store.index(&key) != version {
                return Err(RequestError::OutOfSequence);
            }

            let value = Value::Incidents(incidents);
            Ok(ValidatedWrite::put(receiver, key, value))
        }
    }
}

/// Validates the removal of a receiver, together with its incidents.
fn remove(name: String, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let mut write = ValidatedWrite::delete(&name, existing_key(&name, cluster)?);

    let incidents = Key::Incidents(name);
    if cluster.store.get(&incidents).is_some() {
        write.changes.push((incidents, None));
    }
    Ok(write)
}

/// Returns the key of the receiver `name`. Fails if there is no such receiver.
fn existing_key(name: &str, cluster: &ClusterState) -> Result<Key, RequestError> {
    let key = Key::Receiver(name.to_owned());
    match cluster.store.get(&key) {
        Some(_) => Ok(key),
        None => Err(RequestError::not_found(ResourceKind::Receiver, name)),
    }
}

fn add(
    settings: ReceiverSettings,
    webhook: &Webhook,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let name = settings.name.clone();
    check_setting_name("Name", &name)?;

    if existing_key(&name, cluster).is_ok() {
        return Err(RequestError::already_exists(ResourceKind::Receiver, &name));
    }
    if cluster.store.receivers().count() >= MAX_RECEIVERS {
        let reason = format!("a cluster has at most {MAX_RECEIVERS} receivers: remove one");
        return Err(RequestError::invalid_field("Name", reason));
    }

    let context = Receiver::seal_context(&name);
    let webhook = cluster
        .keys
        .seal(&context, &codec::encode_nested(webhook))?;
    let value = Value::Receiver(Box::new(Receiver { settings, webhook }));
    Ok(ValidatedWrite::put(
        &name,
        Key::Receiver(name.clone()),
        value,
    ))
}
