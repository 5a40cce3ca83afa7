//! Validation of the requests that start and confirm a deletion.

use crate::features::deletion::{check_not_pending, epoch, is_pending};
use crate::features::volumes::commands::{check_not_held, unbind};
use crate::machinery::command::definition::{Action, Definition, Sender};
use crate::machinery::ownership::stack_of;
use crate::machinery::permissions::Subject;
use crate::machinery::query::Query;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{DeletionError, RequestError};
use peer_model::backups::Target;
use peer_model::deletion::{Data, Deletion, DeletionRequest};
use peer_model::ids::NodeId;
use peer_model::record::{Hlc, Key};
use peer_model::time::Now;
use peer_model::trust::access::ClientRole;
use peer_model::volumes::is_valid_volume_name;
use peer_model::volumes::names::directory_of;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The data that one deletion covers.
#[derive(Debug, Default)]
pub struct Selection {
    /// The stack, if this is a part of its removal.
    pub stack: Option<String>,
    /// The names of volumes that no remaining service mounts.
    pub volumes: BTreeSet<String>,
    /// The names of pushed images that no remaining service uses.
    pub images: BTreeSet<String>,
}

/// Defines a command for a deletion.
pub fn define(request: &DeletionRequest) -> Definition<'_> {
    match request {
        DeletionRequest::DeleteVolume(name) => Definition::new("volume.remove", move |context| {
            delete_volume(name, context.cluster, context.now)
        })
        .open_to(ClientRole::Deploy, [Subject::Volume(name)]),
        DeletionRequest::Confirm(id) => Definition::new(Action::Unaudited, move |context| {
            Ok(confirm(*id, context.origin, &context.cluster.store))
        })
        .sent_by(Sender::AnyMember),
    }
}

fn delete_volume(
    name: &str,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let volumes = BTreeSet::from([name.to_owned()]);
    check_volumes(&volumes, cluster)?;

    let selection = Selection {
        volumes,
        ..Selection::default()
    };
    let changes = start(selection, cluster, now);
    Ok(ValidatedWrite::new(
        name,
        Key::Volume(name.to_owned()),
        changes,
    ))
}

/// Checks that an operator may delete these volumes.
pub(super) fn check_volumes(
    volumes: &BTreeSet<String>,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    for volume in volumes {
        if !is_valid_volume_name(volume) {
            return Err(RequestError::InvalidVolumeName);
        }
        if let Some(path) = directory_of(volume) {
            return Err(DeletionError::HostDirectory(path).into());
        }
        check_not_copied(volume, cluster)?;
    }

    match mounting_services(volumes, None, cluster).pop_first() {
        Some((volume, service)) => Err(DeletionError::Mounted { volume, service }.into()),
        None => Ok(()),
    }
}

/// Fails during a move, an export, an import, a restore or a backup of the volume.
pub fn check_not_copied(volume: &str, cluster: &ClusterState) -> Result<(), RequestError> {
    let store = &cluster.store;
    if let Some(binding) = store.volume(volume) {
        check_not_held(volume, binding, cluster)?;
    }

    // A backup that waits, or that lets the task run, has no hold.
    let target = Target::Volume(volume.to_owned());
    for repository in store.repositories() {
        let work = store.repository_work(&repository.name).into_iter();
        let mut operations = work.flat_map(|work| work.unfinished());

        if operations.any(|operation| operation.job.targets().contains(&target)) {
            let volume = volume.to_owned();
            let repository = repository.name.clone();
            return Err(DeletionError::BackupRuns { volume, repository }.into());
        }
    }
    Ok(())
}

/// Returns the name of one service for each of the `volumes` that a service mounts. It ignores the
/// services of `removed_stack`.
pub fn mounting_services(
    volumes: &BTreeSet<String>,
    removed_stack: Option<&str>,
    cluster: &ClusterState,
) -> BTreeMap<String, String> {
    let ClusterState { store, specs, .. } = cluster;

    let mut services = BTreeMap::new();
    for service in store.listed_services() {
        if removed_stack.is_some() && stack_of(service, cluster) == removed_stack {
            continue;
        }

        // The tasks of an earlier revision run until an update has replaced them.
        let live_tasks = store.tasks_of(service.id).filter(|it| it.desired.is_live());
        let mut revisions = BTreeSet::from_iter(live_tasks.map(|task| task.revision));
        revisions.retain(|revision| !service.is_revision_of_predecessor(*revision));
        revisions.insert(service.current);

        for spec in revisions.into_iter().filter_map(|id| specs.get(id)) {
            for volume in spec.mounted_among(service.public_id(), volumes) {
                services.insert(volume, service.name.clone());
            }
        }
    }
    services
}

/// Returns the changes that delete the records of the selected data, and start its deletion on all
/// members. Backups in repositories stay.
pub fn start(selection: Selection, cluster: &mut ClusterState, now: Now) -> Changes {
    let Selection {
        stack,
        mut volumes,
        images: image_names,
    } = selection;
    let store = &cluster.store;
    let mut changes = Changes::new();

    volumes.retain(|volume| check_not_pending(volume, store).is_ok());
    for volume in &volumes {
        changes.extend(unbind(volume, store));
        changes.push((Key::Leftover(Data::Volume(volume.clone())), None));
    }

    let mut images = BTreeSet::new();
    for image in image_names.iter().filter_map(|it| store.pushed_image(it)) {
        let versions = image.previous.iter().chain([&image.current]);
        images.extend(versions.map(|version| format!("{}@{}", image.name, version.id)));
        changes.push((Key::PushedImage(image.name.clone()), None));
    }

    changes.retain(|(key, _)| store.get(key).is_some());
    if volumes.is_empty() && images.is_empty() {
        return changes;
    }

    let mut nodes = BTreeSet::from_iter(store.nodes());
    nodes.retain(|node| cluster.is_member(*node));

    let deletion = Deletion {
        epoch: epoch(store),
        id: cluster.store.next_version(now),
        stack,
        volumes,
        images,
        nodes,
    };
    changes.push(deletion.into_change());
    changes
}

/// Takes `node` off a deletion. A repeated confirmation changes nothing.
fn confirm(id: Hlc, node: NodeId, store: &Store) -> ValidatedWrite {
    let key = Key::Deletion(id);
    let mut changes = Changes::new();

    let stored = store.deletions().find(|deletion| deletion.id == id);
    if let Some(stored) = stored.filter(|deletion| deletion.nodes.contains(&node)) {
        let mut deletion = stored.clone();
        deletion.nodes.remove(&node);

        changes.push(if is_pending(&deletion, store) {
            deletion.into_change()
        } else {
            (key.clone(), None)
        });
    }
    ValidatedWrite::new(id.0, key, changes)
}

impl Query<'_> {
    /// Checks that an operator may delete these volumes, as the leader would.
    pub fn check_deletable(&self, volumes: &BTreeSet<String>) -> Result<(), RequestError> {
        check_volumes(volumes, self.cluster)
    }
}
