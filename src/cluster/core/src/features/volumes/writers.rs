//! Validation of a service that writes to the data of another service.
//!
//! There are three checks:
//!
//! - The data of another stack needs the consent that [`super::owners`] describes.
//! - A *split* is refused: two services name one volume but run on different nodes, so one of them
//!   would get a second, empty volume of that name.
//! - A *second writer* is refused: two servers write to the same data at once. It is accepted if
//!   one stack's files have both, or if one of them has `SHARED_LABEL`.
//!
//! A service *claims* the volumes that it mounts. Two services are *kept apart* if their placement
//! rules allow no common node.

use super::owners::{Owners, is_guest_of, may_share_data};
use super::spec_changes::MOUNTS_FIELD;
use crate::state::io::RequestError;
use peer_model::ids::NodeId;
use peer_model::services::Service;
use peer_model::spec::{MountedData, SHARED_LABEL, ServiceSpec, VolumeClaim};
use peer_model::volumes::names::directory_of;
use peer_scheduler::{NodeInfo, are_kept_apart};
use std::collections::BTreeMap;

/// The services beside which a changed service may write without `SHARED_LABEL`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Companions {
    /// The request has one service, so nothing shows that another one is meant to run beside it.
    None,
    /// The other services of its stack. A release has checked them against the stack's files, and
    /// a rollback returns to a spec that has run beside them.
    OwnStack,
}

/// Checks the change of a service from `old` to `new` against every other service. `old` is `None`
/// for a new service. Only a problem that this change introduces is reported, so a service that
/// already has one can still be updated.
pub fn check_writers(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    companions: Companions,
    owners: Owners<'_>,
) -> Result<(), RequestError> {
    if new.task.container.mounts.is_empty() {
        return Ok(());
    }
    owners.check(new, old)?;

    // The internal job of a hook or a one-off command is not listed. It has the volumes of the
    // service that owns it, which is checked itself.
    for service in owners.store.listed_services() {
        let Some(other) = owners.specs.get(service.current) else {
            continue;
        };
        if service.name == new.name || !may_share_data(new, other) {
            continue;
        }

        check_no_split(new, old, service, other, owners.nodes)?;
        if companions == Companions::None || !new.is_in_stack_of(other) {
            check_second_writer(new, old, other, owners.nodes)?;
        }
    }

    Ok(())
}

/// Refuses a change that would give `new` a second, empty copy of a volume of another `service`,
/// whose spec is `other`.
fn check_no_split(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    service: &Service,
    other: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<(), RequestError> {
    let Some(volume) = newly_split_volume(new, old, other, nodes) else {
        return Ok(());
    };

    let name = &service.name;
    let reason = format!(
        "service {name} also has volume {volume}, but the two do not run on the same nodes, so \
         each would see other data: use two names, or run both on one node"
    );
    Err(RequestError::invalid_field(MOUNTS_FIELD, reason))
}

/// Refuses a change that makes `new` a second writer beside `other`.
fn check_second_writer(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    other: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<(), RequestError> {
    let Some(data) = second_writer(new, other, nodes) else {
        return Ok(());
    };

    // The files of a release have paired them, or they were paired before the change.
    let was_paired = |old: &ServiceSpec| {
        let has_common_data = old.common_data(other).is_some();
        (has_common_data && old.is_in_stack_of(other)) || second_writer(old, other, nodes).is_some()
    };
    if old.is_some_and(was_paired) {
        return Ok(());
    }

    let reason = format!(
        "service {} already writes to {data}, and a second writer can corrupt a database: use \
         another volume, or set the service label {SHARED_LABEL}=true if they can share the files",
        other.name
    );
    Err(RequestError::invalid_field(MOUNTS_FIELD, reason))
}

/// Returns data to which both services keep writing, although no label allows that.
fn second_writer(
    first: &ServiceSpec,
    second: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Option<MountedData> {
    if is_guest_of(first, second) || is_guest_of(second, first) {
        return None;
    }

    // Two machines can use the same path for different data.
    let data = first.second_writer(second)?;
    (data.is_remote || !are_kept_apart(first, second, nodes)).then_some(data)
}

/// Like [`split_volume`] for `new` and `other`, but only if the change from `old` causes the split.
fn newly_split_volume(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    other: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Option<String> {
    let volume = split_volume(new, other, nodes)?;
    let Some(old) = old else {
        return Some(volume);
    };

    // The service already mounts the volume, so its tasks stay tied to the node with the data. If
    // the new placement excludes that node, they wait until an operator runs `peer volume move`. No
    // empty volume is created.
    if has_claim(old, &volume) {
        return None;
    }

    let was_already_split = split_volume(old, other, nodes).is_some();
    (!was_already_split).then_some(volume)
}

/// Returns a named volume that one of the services writes to, and that would exist twice because
/// they run on different nodes.
fn split_volume(
    first: &ServiceSpec,
    second: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Option<String> {
    for (writer, other) in [(first, second), (second, first)] {
        // A plain claim has no template in its name, and its data is in the volume itself. It
        // `binds` if the service writes data that matters to the volume. Each service takes the
        // part of `writer` once, so a volume is skipped only if neither has such data in it.
        let claims = writer.plain_claims().into_iter().filter(VolumeClaim::binds);
        // `directory_of` recognizes the claims of host directories, which do not count.
        for claim in claims.filter(|claim| directory_of(&claim.name).is_none()) {
            let name = claim.name;
            // A global service has its own copy of the volume on each node.
            let is_per_node = other.per_node_volumes().contains(name.as_str());
            if is_per_node || (has_claim(other, &name) && are_kept_apart(writer, other, nodes)) {
                return Some(name);
            }
        }
    }

    None
}

fn has_claim(spec: &ServiceSpec, volume: &str) -> bool {
    spec.plain_claims().iter().any(|claim| claim.name == volume)
}
