//! Validation of the requests that change the primary or the standby of volumes.
//!
//! # Invariants
//!
//! - Every change names the version of each binding that it is based on.
//! - A set changes its primary as a whole.
//! - A handover happens only under the hold with which the last snapshot was taken.
//! - A failover happens only while the primary is lost, and only to a complete snapshot.

use super::sets::{self, VolumeSet};
use crate::features::volumes::commands::{check_bind, check_not_held, find_binding};
use crate::features::volumes::queries::{data_loss, unavailability};
use crate::machinery::command::definition::{Action, Context, Definition};
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, StandbyError};
use peer_model::ids::NodeId;
use peer_model::record::{Hlc, Key, Value};
use peer_model::trust::access::ClientRole;
use peer_model::volumes::standby::{
    CompleteStandby, CopyId, EpochOrigin, Replication, StandbyChange,
};
use peer_model::volumes::{HoldPurpose, VolumeBinding};
use std::collections::BTreeSet;

/// Defines a change of the `volumes`, each of which has a name and the version of its binding.
pub fn define<'a>(volumes: &'a [(String, Hlc)], change: &'a StandbyChange) -> Definition<'a> {
    let action = match change {
        StandbyChange::Enable(_) | StandbyChange::Disable => Action::Unaudited,
        StandbyChange::Assign(_) => "volume.standby".into(),
        StandbyChange::HandOver { .. } => "volume.bind".into(),
        StandbyChange::FailOver(_) => "volume.failover".into(),
    };

    Definition::new(action, move |context| {
        let (first, _) = volumes.first().ok_or(RequestError::InvalidVolumeName)?;
        let changes = validate(volumes, change, context)?;
        Ok(ValidatedWrite::new(
            first,
            Key::Volume(first.clone()),
            changes,
        ))
    })
    .open_to(
        ClientRole::Deploy,
        volumes.iter().map(|(name, _)| Subject::Volume(name)),
    )
}

fn validate(
    volumes: &[(String, Hlc)],
    change: &StandbyChange,
    context: &Context<'_>,
) -> Result<Changes, RequestError> {
    let cluster = &*context.cluster;

    let mut bindings = Vec::new();
    for (name, version) in volumes {
        bindings.push(find_binding(name, Some(*version), cluster)?);
    }

    match change {
        StandbyChange::Enable(copy) => {
            let replication = replication_of(*copy, context)?;
            convert(&bindings, Some(replication), context)
        }
        StandbyChange::Disable => convert(&bindings, None, context),
        StandbyChange::Assign(node) => assign(&bindings, *node, cluster),
        StandbyChange::HandOver { node, standbys } => {
            hand_over(&bindings, *node, standbys, context)
        }
        StandbyChange::FailOver(node) => fail_over(&bindings, *node, context),
    }
}

/// Returns the state of a volume that joins the sender's primary `copy`.
fn replication_of(copy: CopyId, context: &Context<'_>) -> Result<Replication, RequestError> {
    let cluster = &*context.cluster;
    let Some(set) = sets::all(&cluster.store).remove(&copy) else {
        return Ok(Replication::new(copy));
    };

    if set.node != context.origin {
        return Err(RequestError::OutOfSequence);
    }
    Ok(set.replication)
}

/// Records the result of a conversion on the sender's node.
fn convert(
    bindings: &[&VolumeBinding],
    replication: Option<Replication>,
    context: &Context<'_>,
) -> Result<Changes, RequestError> {
    let mut changes = Changes::new();
    for &binding in bindings {
        if binding.node != context.origin {
            return Err(RequestError::OutOfSequence);
        }

        // Only the volume's own node takes a hold for a conversion.
        if binding.hold.map(|hold| hold.purpose) != Some(HoldPurpose::Convert) {
            check_not_held(&binding.name, binding, context.cluster)?;
        }

        changes.push(put(VolumeBinding {
            hold: None,
            replication,
            ..binding.clone()
        }));
    }
    Ok(changes)
}

fn assign(
    bindings: &[&VolumeBinding],
    node: NodeId,
    cluster: &ClusterState,
) -> Result<Changes, RequestError> {
    crate::state::cluster::check_node_exists(node, cluster)?;

    let mut changes = Changes::new();
    for set in sets_of(bindings, cluster) {
        check_set_not_held(&set, cluster)?;
        if set.node == node {
            return Err(RequestError::OutOfSequence);
        }
        changes.extend(set.assign(Some(node)));
    }
    Ok(changes)
}

/// Binds volumes to `node`. One that is in no set was copied there, as in any other move.
fn hand_over(
    bindings: &[&VolumeBinding],
    node: NodeId,
    standbys: &[CompleteStandby],
    context: &Context<'_>,
) -> Result<Changes, RequestError> {
    let cluster = &*context.cluster;

    // A volume may have joined a set since the move was planned.
    for set in sets_of(bindings, cluster) {
        if set.bindings.iter().any(|member| !bindings.contains(member)) {
            return Err(RequestError::OutOfSequence);
        }
    }

    let mut changes = Changes::new();
    for &binding in bindings {
        let version = cluster.store.index(&Key::Volume(binding.name.clone()));
        check_bind(&binding.name, version, node, cluster)?;

        let replication = match binding.replication {
            Some(old) => Some(after_handover(old, standbys)?),
            None => None,
        };
        changes.push(put(VolumeBinding {
            node,
            hold: None,
            is_unused: false,
            since: binding.since_after_move(),
            replication,
            ..binding.clone()
        }));
    }
    Ok(changes)
}

/// Returns the state of a set after one of the `standbys` has taken over from its primary.
fn after_handover(
    old: Replication,
    standbys: &[CompleteStandby],
) -> Result<Replication, RequestError> {
    let mut standbys = standbys.iter();
    let standby = standbys.find(|standby| standby.source == old.primary);
    let standby = standby.ok_or(RequestError::OutOfSequence)?;

    Ok(old.promoted(standby.copy, EpochOrigin::Handover { from: old.primary }))
}

fn fail_over(
    bindings: &[&VolumeBinding],
    node: NodeId,
    context: &Context<'_>,
) -> Result<Changes, RequestError> {
    let cluster = &*context.cluster;

    let mut changes = Changes::new();
    for set in sets_of(bindings, cluster) {
        check_set_not_held(&set, cluster)?;

        let volume = set.name().to_owned();
        if !is_primary_lost(&set, cluster) {
            let hostname = cluster.store.hostname(set.node);
            return Err(StandbyError::PrimaryIsUp { volume, hostname }.into());
        }

        let mut standbys = set.usable_standbys(cluster, context.now.mono).into_iter();
        let standby = standbys.find(|standby| standby.node == node);
        let Some(standby) = standby.filter(|_| unavailability(node, cluster).is_none()) else {
            let hostname = cluster.store.hostname(node);
            return Err(StandbyError::NoCopy { volume, hostname }.into());
        };
        changes.extend(set.fail_over(standby, context.now.wall));
    }
    Ok(changes)
}

/// Returns true if the primary cannot send its last writes: its agent or its engine does not
/// respond, or its node no longer has the data.
pub fn is_primary_lost(set: &VolumeSet<'_>, cluster: &ClusterState) -> bool {
    if !cluster.members.is_reachable(set.node) || unavailability(set.node, cluster).is_some() {
        return true;
    }

    let mut bindings = set.bindings.iter();
    bindings.any(|binding| data_loss(binding, &cluster.store).is_some())
}

/// Returns the sets that have one of the `bindings`.
fn sets_of<'a>(bindings: &[&VolumeBinding], cluster: &'a ClusterState) -> Vec<VolumeSet<'a>> {
    let replications = bindings.iter().filter_map(|binding| binding.replication);
    let primaries: BTreeSet<CopyId> = replications.map(|state| state.primary).collect();

    let all = sets::all(&cluster.store).into_values();
    all.filter(|set| primaries.contains(&set.replication.primary))
        .collect()
}

fn check_set_not_held(set: &VolumeSet<'_>, cluster: &ClusterState) -> Result<(), RequestError> {
    for binding in &set.bindings {
        check_not_held(&binding.name, binding, cluster)?;
    }
    Ok(())
}

fn put(binding: VolumeBinding) -> (Key, Option<Value>) {
    let key = Key::Volume(binding.name.clone());
    (key, Some(Value::Volume(binding)))
}
