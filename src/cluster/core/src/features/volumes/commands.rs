//! Validation of the requests that change the bindings of volumes.
//!
//! A *series* is the backups of one volume's data.
//!
//! # Invariants
//!
//! - Every change of a binding names the version that it is based on.
//! - A binding moves to another node only while it is held. Together with the version check, this
//!   ensures that no task has written to the volume since the copy began.
//! - A held volume is neither held again nor unbound.

mod rebalancing;

pub use rebalancing::{define_rebalance, define_set_rebalance_policy};

use crate::features::backup_policies::status_change;
use crate::features::deletion::check_not_pending;
use crate::machinery::command::definition::Definition;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::check_node_exists;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, ResourceKind, VolumeChange};
use peer_model::backups::{BackupStatus, Target};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::Availability;
use peer_model::record::{Hlc, Key, Value};
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;
use peer_model::volumes::{
    HoldPurpose, UNSELECTED_NODE, VolumeBinding, VolumeHold, is_valid_volume_name,
};
use peer_store::Store;

/// Defines a change of bindings.
pub fn define_update_volumes(
    volumes: &[(String, Option<Hlc>)],
    change: VolumeChange,
) -> Definition<'_> {
    let action = match change {
        VolumeChange::Hold(HoldPurpose::Move | HoldPurpose::Rebind) => "volume.move",
        VolumeChange::Hold(HoldPurpose::PreCopy) => "volume.pre-copy",
        VolumeChange::Hold(HoldPurpose::Export) => "volume.export",
        VolumeChange::Hold(HoldPurpose::Import) => "volume.import",
        VolumeChange::Hold(HoldPurpose::Backup) => "volume.hold",
        VolumeChange::Hold(HoldPurpose::Convert) => "volume.convert",
        VolumeChange::Resume => "volume.resume",
        VolumeChange::Bind(_) => "volume.bind",
        VolumeChange::Unbind => "volume.release",
    };
    Definition::new(action, move |context| {
        update_volumes(
            volumes.to_vec(),
            change,
            context.origin,
            context.cluster,
            context.now.wall,
        )
    })
    .open_to(
        ClientRole::Deploy,
        volumes.iter().map(|(name, _)| Subject::Volume(name)),
    )
}

/// Validates the same change of several bindings. It is applied to all of them or to none. A new
/// hold belongs to the node `origin`, which runs the copy.
fn update_volumes(
    volumes: Vec<(String, Option<Hlc>)>,
    change: VolumeChange,
    origin: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    // The reply reports the version of the first volume.
    let mut volumes = volumes.into_iter();
    let (name, version) = volumes.next().ok_or(RequestError::InvalidVolumeName)?;
    let mut write = update_volume(name, version, change, origin, cluster, now)?;

    for (name, version) in volumes {
        let next = update_volume(name, version, change, origin, cluster, now)?;
        write.changes.extend(next.changes);
    }
    Ok(write)
}

/// Returns the bindings of those `volumes` that have none yet. Each already exists on its node.
pub fn existing_bindings(
    volumes: &[(String, NodeId)],
    cluster: &ClusterState,
    now: WallTime,
) -> Result<Changes, RequestError> {
    let mut changes = Changes::new();
    for (name, node) in volumes {
        if cluster.store.volume(name).is_some() {
            continue;
        }

        // The data may be on a node that accepts no task. The task then waits for its move.
        if *node != UNSELECTED_NODE {
            check_node_exists(*node, cluster)?;
        }
        changes.extend(bind(name.clone(), *node, cluster, now)?.changes);
    }
    Ok(changes)
}

/// Validates the change of one binding. `version` is `None` if the client expects no binding.
fn update_volume(
    name: String,
    version: Option<Hlc>,
    change: VolumeChange,
    origin: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    match change {
        VolumeChange::Bind(node) => {
            check_bind(&name, version, node, cluster)?;
            bind(name, node, cluster, now)
        }
        VolumeChange::Resume => {
            let old = find_binding(&name, version, cluster)?;
            Ok(write_binding(old.clone(), None))
        }
        VolumeChange::Hold(purpose) => {
            let old = find_binding(&name, version, cluster)?;

            // A move may take over the hold of its own first copy, made while the tasks ran.
            let continues_move = purpose == HoldPurpose::Move
                && old.hold == Some(new_hold(HoldPurpose::PreCopy, origin, cluster));
            if !continues_move {
                check_not_held(&name, old, cluster)?;
            }

            let hold = new_hold(purpose, origin, cluster);
            Ok(write_binding(old.clone(), Some(hold)))
        }
        VolumeChange::Unbind => {
            let old = find_binding(&name, version, cluster)?;
            check_not_held(&name, old, cluster)?;

            let key = Key::Volume(name.clone());
            let changes = unbind(&name, &cluster.store);
            Ok(ValidatedWrite::new(name, key, changes))
        }
    }
}

/// Returns the binding of a volume. Fails if there is none, or if it does not have `version`.
pub fn find_binding<'a>(
    name: &str,
    version: Option<Hlc>,
    cluster: &'a ClusterState,
) -> Result<&'a VolumeBinding, RequestError> {
    let Some(binding) = cluster.store.volume(name) else {
        return Err(RequestError::not_found(ResourceKind::Volume, name));
    };
    if version != cluster.store.index(&Key::Volume(name.to_owned())) {
        return Err(RequestError::OutOfSequence);
    }

    Ok(binding)
}

/// Fails if the `binding` of the volume `name` has a hold.
pub fn check_not_held(
    name: &str,
    binding: &VolumeBinding,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    match binding.hold {
        Some(hold) => Err(RequestError::VolumeHeld {
            name: name.to_owned(),
            purpose: hold.purpose,
            hostname: cluster.store.hostname(hold.node),
        }),
        None => Ok(()),
    }
}

/// Returns the write that binds a volume to data that `node` has.
fn bind(
    name: String,
    node: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    if !is_valid_volume_name(&name) {
        return Err(RequestError::InvalidVolumeName);
    }
    check_not_pending(&name, &cluster.store)?;

    let old = cluster.store.volume(&name);
    let separate = old.map(|old| old.separate.clone()).unwrap_or_default();
    let new_series = Vec::from_iter(old.and_then(|old| new_series(old, cluster, now)));
    let moved = old.filter(|old| old.hold.is_some_and(|it| it.purpose == HoldPurpose::Move));
    let binding = VolumeBinding {
        name,
        separate,
        node,
        hold: None,
        is_unused: false,
        since: moved.map_or(now, VolumeBinding::since_after_move),
        replication: None,
    };
    Ok(write_binding(binding, None).with(new_series, Vec::new()))
}

/// Returns the changes that delete the binding of a volume.
pub fn unbind(name: &str, store: &Store) -> Changes {
    let mut changes = vec![(Key::Volume(name.to_owned()), None)];

    // The next volume with this name has other data, so it starts a new series of backups.
    let status = Key::BackupStatus(Target::Volume(name.to_owned()));
    if store.get(&status).is_some() {
        changes.push((status, None));
    }
    changes
}

/// Starts a new series of backups for a volume that gets other data, which may be empty or old.
fn new_series(
    held: &VolumeBinding,
    cluster: &ClusterState,
    now: WallTime,
) -> Option<(Key, Option<Value>)> {
    // A move brings the same data to the new node, so its series continues.
    if held.hold?.purpose == HoldPurpose::Move {
        return None;
    }

    let status = cluster
        .store
        .backup_status(&Target::Volume(held.name.clone()))?;
    Some(status_change(BackupStatus {
        series: now,
        ..status.clone()
    }))
}

/// Checks that a volume may be bound to `node`: it has no binding, or it is still under the hold
/// with which the client has copied it.
pub fn check_bind(
    name: &str,
    version: Option<Hlc>,
    node: NodeId,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    let is_stale = version != cluster.store.index(&Key::Volume(name.to_owned()));
    let is_in_use = cluster
        .store
        .volume(name)
        .is_some_and(|old| old.stopping_hold().is_none());
    if (is_stale || is_in_use) && !is_injected(Bug::MovesStaleVolumeCopy) {
        return Err(RequestError::OutOfSequence);
    }

    // A new binding may leave the choice of the node to an operator.
    if node == UNSELECTED_NODE && version.is_none() {
        return Ok(());
    }
    check_node_exists(node, cluster)?;

    // A drain that began during the copy has not seen this volume, and would leave it behind.
    let is_new_node = cluster
        .store
        .volume(name)
        .is_none_or(|old| old.node != node);
    if is_new_node && cluster.store.node_spec(node).availability != Availability::Active {
        return Err(RequestError::DestinationInactive {
            name: name.to_owned(),
            hostname: cluster.store.hostname(node),
        });
    }

    Ok(())
}

/// Returns a hold by the agent of `node`. The boot id lets the leader end the hold if that agent
/// restarts.
fn new_hold(purpose: HoldPurpose, node: NodeId, cluster: &ClusterState) -> VolumeHold {
    let description = cluster.store.description(node);
    VolumeHold {
        node,
        boot_id: description.map_or(0, |description| description.boot_id),
        purpose,
    }
}

fn write_binding(mut binding: VolumeBinding, hold: Option<VolumeHold>) -> ValidatedWrite {
    binding.hold = hold;

    let name = binding.name.clone();
    let key = Key::Volume(name.clone());
    ValidatedWrite::put(name, key, Value::Volume(binding))
}
