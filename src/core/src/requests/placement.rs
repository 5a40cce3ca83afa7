//! Validation of the requests that change where tasks run: volume bindings and rebalancing.

use super::nodes::check_node_exists;
use super::write::ValidatedWrite;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{RequestError, ResourceKind, VolumeChange};
use peer_model::ids::ServiceId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::rebalance::{Moves, Rebalance, RebalancePolicy};
use peer_model::record::{Hlc, Key, Value};
use peer_model::volume::{VolumeBinding, VolumeHold, is_valid_volume_name};

/// Validates the same change of several bindings. It is applied to all of them or to none.
pub fn update_volumes(
    volumes: Vec<(String, Option<Hlc>)>,
    change: VolumeChange,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let mut writes = volumes
        .into_iter()
        .map(|(name, version)| update_volume(name, version, change, cluster));
    let first = writes.next().ok_or(RequestError::InvalidVolumeName)??;
    writes.try_fold(first, |all, write| Ok(all.with(write?.changes, Vec::new())))
}

fn update_volume(
    name: String,
    version: Option<Hlc>,
    change: VolumeChange,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if !is_valid_volume_name(&name) {
        return Err(RequestError::InvalidVolumeName);
    }
    let (store, key) = (&cluster.store, Key::Volume(name.clone()));
    let old = store.volume(&name);
    if old.is_none() && !matches!(change, VolumeChange::Bind(_)) {
        return Err(RequestError::not_found(ResourceKind::Volume, name));
    }
    let ignores_hold =
        is_injected(Bug::MovesStaleVolumeCopy) && matches!(change, VolumeChange::Bind(_));
    if version != store.index(&key) && !ignores_hold {
        return Err(RequestError::OutOfSequence);
    }
    let location = match (change, old.map(|old| (old.node, old.hold))) {
        (
            VolumeChange::Hold(_) | VolumeChange::Release,
            Some((_, Some(VolumeHold { node, purpose, .. }))),
        ) => {
            return Err(RequestError::VolumeHeld {
                name,
                purpose,
                hostname: store.hostname(node),
            });
        }
        (VolumeChange::Bind(_), Some((_, None))) if !ignores_hold => {
            return Err(RequestError::OutOfSequence);
        }
        (VolumeChange::Bind(node), _) => {
            check_node_exists(node, cluster).map(|()| Some((node, None)))?
        }
        (VolumeChange::Hold(purpose), Some((node, None))) => {
            let boot_id = store
                .description(cluster.me())
                .map_or(0, |description| description.boot_id);
            Some((
                node,
                Some(VolumeHold {
                    node: cluster.me(),
                    boot_id,
                    purpose,
                }),
            ))
        }
        (VolumeChange::Resume, Some((node, _))) => Some((node, None)),
        (VolumeChange::Release, _) | (_, None) => None,
    };
    let binding = location.map(|(node, hold)| VolumeBinding {
        name: name.clone(),
        node,
        hold,
        is_automatic: false,
    });
    Ok(ValidatedWrite::new(
        name,
        key.clone(),
        vec![(key, binding.map(Value::Volume))],
    ))
}

/// Validates the start of a rebalancing.
pub fn rebalance(
    id: ServiceId,
    moves: Moves,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    cluster
        .store
        .service(id)
        .ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))?;
    let value = Value::Rebalance(Rebalance {
        service: id,
        moves,
        is_automatic: false,
    });
    Ok(ValidatedWrite::new(
        id,
        Key::Rebalance(id),
        vec![(Key::Rebalance(id), Some(value))],
    ))
}

/// Returns the write of a new rebalancing policy.
pub fn set_rebalance_policy(policy: RebalancePolicy, cluster: &ClusterState) -> ValidatedWrite {
    let change = (Key::RebalancePolicy, Some(Value::RebalancePolicy(policy)));
    ValidatedWrite::new(cluster.id, Key::RebalancePolicy, vec![change])
}
