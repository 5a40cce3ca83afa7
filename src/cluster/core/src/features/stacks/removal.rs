//! The removal of a stack, on request or when a preview expires.

use super::Deployed;
use super::commands::stack_write;
use super::data::leftovers_of_service;
use super::data::{self, StackData};
use super::history::History;
use super::storage::open_manifest;
use crate::features::deletion;
use crate::features::secrets;
use crate::features::services::commands::ServiceValidator;
use crate::features::services::commands::queue_subject;
use crate::machinery::command::definition::Definition;
use crate::machinery::permissions::Subject;
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, StackError, Warning, WarningCode};
use peer_api_types::VERSION_OF_LABEL;
use peer_model::ids::ObjectId;
use peer_model::ids::ServiceId;
use peer_model::record::Key;
use peer_model::secrets::ObjectKind;
use peer_model::spec::STACK_LABEL;
use peer_model::stacks::{EXTERNAL_LABEL, Stack};
use peer_model::time::Now;
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;
use peer_store::Store;
use std::collections::BTreeSet;

/// Validates the removal. It also ends the stack's releases, and rolls nothing back.
pub fn remove(
    stack: &str,
    with_data: bool,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    check_exists(stack, with_data, cluster)?;

    let services = Deployed::in_stack(stack, cluster).into_iter();
    let services = Vec::from_iter(services.map(|deployed| deployed.service.id));
    let mut objects = objects_of(stack, with_data, &cluster.store);
    let mut kept = Vec::new();
    if !with_data {
        let external = external_objects(stack, cluster);
        (kept, objects) = objects.into_iter().partition(|it| external.contains(it));
    }

    // Only the services show which data is the stack's.
    let mut trial = Trial::new(cluster);
    if with_data {
        delete_data(stack, &mut trial, now)?;
    } else {
        keep_data(stack, &mut trial, now);
    }

    // The services go before the other objects, because they use them.
    let mut warnings = Vec::new();
    for id in services {
        let write = ServiceValidator::new(trial.cluster).remove(id, None)?;
        warnings.extend(write.warnings);
        trial.apply(write.changes);
    }

    for (kind, id) in objects {
        match secrets::commands::remove(kind, id, None, trial.cluster) {
            Ok(write) => trial.apply(write.changes),
            Err(error) => warnings.insert(0, Warning::new(WarningCode::InUse, error.to_string())),
        }
    }

    // A repeated removal finds no files that declare them.
    for (kind, id) in kept {
        let write = mark_as_external(kind, id, &trial.cluster.store, now)?;
        trial.apply(write.changes);
    }

    let records = forget(stack, with_data, &trial.cluster.store);
    trial.apply(records);
    Ok(stack_write(stack, trial.into_changes()).warn(warnings))
}

/// Fails if the removal has nothing to do.
pub fn check_exists(
    stack: &str,
    with_data: bool,
    cluster: &ClusterState,
) -> Result<(), StackError> {
    let store = &cluster.store;
    let has_objects = store.stack(stack).is_some()
        || !Deployed::in_stack(stack, cluster).is_empty()
        || !objects_of(stack, with_data, store).is_empty();
    let has_data = store.leftovers().any(|leftover| leftover.stack == stack)
        || deletion::pending(store).any(|it| it.stack.as_deref() == Some(stack));

    if has_objects || (with_data && has_data) {
        return Ok(());
    }
    Err(StackError::NoStack(stack.to_owned()))
}

/// Starts the deletion of the stack's data, and gives up the data that must stay.
fn delete_data(stack: &str, trial: &mut Trial<'_>, now: Now) -> Result<(), RequestError> {
    let selection = StackData::select(stack, trial.cluster, now.wall)?.deleted;
    let changes = crate::features::volumes::deletion::start(selection, trial.cluster, now);
    trial.apply(changes);

    let leftovers = trial.cluster.store.leftovers();
    let own = leftovers.filter(|leftover| leftover.stack == stack);
    let changes = Changes::from_iter(own.map(|it| (Key::Leftover(it.data.clone()), None)));
    trial.apply(changes);
    Ok(())
}

/// Records the stack's data for a later removal.
fn keep_data(stack: &str, trial: &mut Trial<'_>, now: Now) {
    let services = Deployed::in_stack(stack, trial.cluster);
    trial.apply(data::leftovers(stack, &services, trial.cluster, now.wall));
}

/// Returns the secrets, configs and networks of a stack. Those that an earlier removal has kept count
/// only `with_data`.
fn objects_of(stack: &str, with_data: bool, store: &Store) -> Vec<(ObjectKind, ObjectId)> {
    [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network]
        .into_iter()
        .flat_map(|kind| store.objects(kind))
        .filter(|object| object.labels.get(STACK_LABEL).is_some_and(|it| it == stack))
        .filter(|object| with_data || !object.labels.contains_key(EXTERNAL_LABEL))
        .map(|object| (object.kind, object.id))
        .collect()
}

fn mark_as_external(
    kind: ObjectKind,
    id: ObjectId,
    store: &Store,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let Some(stored) = store.object(kind, id) else {
        return Err(RequestError::not_found(kind, id));
    };

    let mut labels = stored.labels.clone();
    labels.insert(EXTERNAL_LABEL.to_owned(), true.to_string());
    secrets::commands::relabel(stored, labels, store, now)
}

/// Returns the secrets and configs that the stack's files declare as external, with all versions.
/// They may have the stack's label, but no deploy would create them again.
fn external_objects(stack: &str, cluster: &ClusterState) -> BTreeSet<(ObjectKind, ObjectId)> {
    let files = History::of(stack, &cluster.store).current_files();
    let manifest = files.and_then(|release| open_manifest(release.id, cluster).ok());

    let declared = manifest.into_iter().flat_map(|it| it.objects);
    let external = declared.filter(|it| it.spec.is_none());
    let names = BTreeSet::from_iter(external.map(|it| (ObjectKind::from(it.kind), it.name)));

    let mut objects = BTreeSet::new();
    for kind in [ObjectKind::Secret, ObjectKind::Config] {
        for object in cluster.store.objects(kind) {
            let base = object.labels.get(VERSION_OF_LABEL).unwrap_or(&object.name);
            if names.contains(&(kind, base.clone())) {
                objects.insert((kind, object.id));
            }
        }
    }
    objects
}

/// Returns the deletions of a stack's releases and its own record. The variables stay as long as the
/// volumes, because they may have the only copy of a database's password.
pub fn forget(name: &str, with_data: bool, store: &Store) -> Changes {
    let mut changes = History::of(name, store).clear();

    match store.stack(name) {
        Some(stack) if stack.variables.is_some() && !with_data => {
            let kept = Stack {
                expires: None,
                ..stack.clone()
            };
            changes.push(kept.into_change());
        }
        Some(_) => changes.push((Key::Stack(name.to_owned()), None)),
        None => {}
    }
    changes
}

/// Defines the removal of a service. If `created` is given, the service must have that creation
/// time, so that the request does not remove a later service of the same name.
pub fn define_remove_service(id: ServiceId, created: Option<WallTime>) -> Definition<'static> {
    Definition::new("service.remove", move |context| {
        let write = ServiceValidator::new(context.cluster).remove(id, created)?;
        let leftovers = leftovers_of_service(id, context.cluster, context.now.wall);
        Ok(write.with(leftovers, Vec::new()))
    })
    .open_to(ClientRole::Deploy, [Subject::Service(id)])
    .queueable(move |cluster| Ok(queue_subject(id, &cluster.store)))
}
