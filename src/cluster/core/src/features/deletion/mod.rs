//! The deletion of volumes and pushed images from the engines of all nodes.
//!
//! One entry of the command log deletes the bindings and the images' records, and adds a
//! [`Deletion`] that lists all members. Each of them waits for its tasks to stop, deletes its
//! copies, and confirms that with a command. The deletion is *pending* until the last one has done
//! so, or has been removed.
//!
//! # Invariants
//!
//! These keep a deletion from reaching later data of the same name.
//!
//! - While a deletion is pending, no service mounts its volumes, and none of them has a binding.
//! - A node passes a barrier before it deletes anything. Its records may otherwise predate its own
//!   confirmation, as on a machine that was restored from a snapshot.
//! - A forced recovery cancels all deletions, because it may have discarded their confirmations.

pub(crate) mod conditions;
mod queries;

use crate::machinery::query::describe::list;
use crate::state::io::DeletionError;
use peer_model::deletion::{Data, Deletion};
use peer_model::ids::{NodeId, PublicId};
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_model::voter_set::Epoch;
use peer_store::Store;

/// Iterates over the deletions that a member still has to carry out.
pub fn pending(store: &Store) -> impl Iterator<Item = &Deletion> {
    let deletions = store.deletions();
    deletions.filter(|deletion| is_pending(deletion, store))
}

pub(crate) fn is_pending(deletion: &Deletion, store: &Store) -> bool {
    deletion.epoch == epoch(store) && remaining_nodes(deletion, store).next().is_some()
}

/// Iterates over the members that have not confirmed a deletion.
pub(crate) fn remaining_nodes(deletion: &Deletion, store: &Store) -> impl Iterator<Item = NodeId> {
    let nodes = deletion.nodes.iter().copied();
    nodes.filter(|node| !store.node_spec(*node).removed)
}

pub(crate) fn epoch(store: &Store) -> Epoch {
    match store.get(&Key::VoterSet) {
        Some(Value::VoterSet(voter_set)) => voter_set.id.epoch,
        _ => Epoch::FIRST,
    }
}

/// Fails if the volume is being deleted.
pub fn check_not_pending(volume: &str, store: &Store) -> Result<(), DeletionError> {
    match pending(store).find(|deletion| deletion.volumes.contains(volume)) {
        Some(deletion) => Err(pending_error(volume, deletion, store)),
        None => Ok(()),
    }
}

/// Fails if `spec` mounts a volume that is being deleted. `service` is `None` for a new service.
pub fn check_mounts(
    spec: &ServiceSpec,
    service: Option<&Service>,
    store: &Store,
) -> Result<(), DeletionError> {
    // No volume has the id of a new service in its name.
    let id = service.map_or(PublicId::from_u128(0), Service::public_id);

    for deletion in pending(store) {
        if let Some(volume) = spec.mounted_among(id, &deletion.volumes).first() {
            return Err(pending_error(volume, deletion, store));
        }
    }
    Ok(())
}

fn pending_error(volume: &str, deletion: &Deletion, store: &Store) -> DeletionError {
    DeletionError::Pending {
        volume: volume.to_owned(),
        hostnames: list(remaining_nodes(deletion, store).map(|node| store.hostname(node))),
    }
}

/// Returns the keys of the deletions that are not pending, and of the leftovers whose image was
/// removed.
pub fn garbage(store: &Store) -> Vec<Key> {
    let ended = store.deletions().filter(|it| !is_pending(it, store));
    let mut keys = Vec::from_iter(ended.map(|deletion| Key::Deletion(deletion.id)));

    for leftover in store.leftovers() {
        if let Data::Image(name) = &leftover.data
            && store.pushed_image(name).is_none()
        {
            keys.push(Key::Leftover(leftover.data.clone()));
        }
    }
    keys
}
