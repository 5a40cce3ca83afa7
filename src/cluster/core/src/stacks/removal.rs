//! The removal of a stack, on request or when a preview expires.

use super::Deployed;
use super::commands::stack_write;
use super::history::History;
use super::trial::Trial;
use crate::cluster::{Changes, ClusterState};
use crate::command::write::ValidatedWrite;
use crate::io::{RequestError, StackError, Warning, WarningCode};
use crate::secrets;
use crate::services::commands::ServiceValidator;
use peer_model::ids::ObjectId;
use peer_model::record::Key;
use peer_model::secrets::ObjectKind;
use peer_model::spec::STACK_LABEL;
use peer_model::stacks::Stack;
use peer_model::time::Now;
use peer_store::Store;

/// Validates the removal. It also ends the stack's releases, and rolls nothing back.
pub fn remove(
    stack: &str,
    with_data: bool,
    cluster: &mut ClusterState,
    _now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let services = Deployed::in_stack(stack, cluster).into_iter();
    let services = Vec::from_iter(services.map(|deployed| deployed.service.id));
    let objects = objects_of(stack, &cluster.store);

    let is_missing =
        services.is_empty() && objects.is_empty() && cluster.store.stack(stack).is_none();
    if is_missing && !with_data {
        return Err(StackError::NoStack(stack.to_owned()).into());
    }

    // The services come first, because they use the other objects.
    let mut trial = Trial::new(cluster);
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

    let records = forget(stack, with_data, &trial.cluster.store);
    trial.apply(records);
    Ok(stack_write(stack, trial.into_changes()).warn(warnings))
}

/// Returns the secrets, configs and networks of a stack.
fn objects_of(stack: &str, store: &Store) -> Vec<(ObjectKind, ObjectId)> {
    [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network]
        .into_iter()
        .flat_map(|kind| store.objects(kind))
        .filter(|object| object.labels.get(STACK_LABEL).is_some_and(|it| it == stack))
        .map(|object| (object.kind, object.id))
        .collect()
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
