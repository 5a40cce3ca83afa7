//! Validation of a service that writes to the bound volume of another service.
//!
//! There are two checks. The first refuses a *split*: two services name one volume but run on
//! different nodes, so one of them would get a second, empty volume of that name.
//!
//! The second check is for a *second writer*: two services write to the same data at once.
//!
//! - Different programs may do that, as in Docker Compose.
//! - The *same program* is the same image in any version, with the same command, and with the
//!   volume at the same path. A second instance of it can corrupt the data, and is refused.
//! - The exception is two services of one stack that run the program in different *roles*: they
//!   differ in their environment, hostname, secrets, configs, ports, routes or placement
//!   constraints. They get only a warning.
//!
//! The label `SHARED_LABEL` on either service turns the second check off.
//!
//! A volume is *bound* if a record names the node that has its data. A service *claims* the volumes
//! that it mounts. Two services are *kept apart* if their placement rules allow no common node.

use super::spec_changes::MOUNTS_FIELD;
use crate::cluster::SpecCache;
use crate::io::{RequestError, Warning, WarningCode};
use crate::trust::sealing::open_spec;
use peer_crypto::Keyring;
use peer_model::ids::NodeId;
use peer_model::services::Service;
use peer_model::spec::{self, SHARED_LABEL, ServiceSpec, VolumeClaim};
use peer_model::volumes::names::directory_of;
use peer_scheduler::{NodeInfo, are_kept_apart};
use peer_store::Store;
use std::collections::BTreeMap;

/// Checks the change of a service from `old` to `new` against every other service. `old` is `None`
/// for a new service. Only a problem that this change introduces is reported, so a service that
/// already has one can still be updated.
pub fn check_writers(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    store: &Store,
    specs: &SpecCache,
    keyring: &Keyring,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<Option<Warning>, RequestError> {
    if new.task.container.mounts.is_empty() {
        return Ok(None);
    }

    let mut warning = None;
    for service in store.services() {
        let Some(other) = specs.get(service.current) else {
            continue;
        };
        if service.name == new.name {
            continue;
        }

        // The internal job of a hook or a one-off command has the volumes of the service that owns
        // it, which is checked itself.
        if service.owner.is_some() {
            continue;
        }

        check_no_split(new, old, service, other, nodes)?;
        if let Some(found) = check_second_writer(new, old, service, other, store, keyring, nodes)? {
            warning = Some(found);
        }
    }

    Ok(warning)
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

/// Checks a change that may make `new` a second writer beside another `service`, whose spec is
/// `other`. Fails for a second instance of one program, and warns about one in another role.
fn check_second_writer(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    service: &Service,
    other: &ServiceSpec,
    store: &Store,
    keyring: &Keyring,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<Option<Warning>, RequestError> {
    // `second_writer` finds a volume that both services write to, whatever programs they run.
    let Some(writer) = new.second_writer(other) else {
        return Ok(None);
    };

    // Two machines can use the same path for different data.
    if are_kept_apart(new, other, nodes) {
        return Ok(None);
    }

    // The services already shared the volume in this way before the change.
    let was_reported = old.is_some_and(|old| {
        old.second_writer(other).as_ref() == Some(&writer) && !are_kept_apart(old, other, nodes)
    });
    if was_reported {
        return Ok(None);
    }

    let name = &service.name;
    // `conflicting_volume` narrows `second_writer` to the case that is refused: the same program,
    // unless it has different roles in one stack. Comparing the roles needs the other service's
    // real environment, which is stored encrypted.
    let opened = spec_with_env(service, store, keyring);
    if let Some(volume) = new.conflicting_volume(opened.as_ref().unwrap_or(other)) {
        let reason = format!(
            "service {name} already runs the same program on volume {volume}, and a second \
             instance can corrupt the data: run `peer service rm {name}` first, use another \
             volume, or set the service label {SHARED_LABEL}=true"
        );
        return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
    }

    // Two allowed cases remain. Different programs need no warning, but the same program in another
    // role gets one.
    if !writer.is_same_program {
        return Ok(None);
    }
    let reason = format!(
        "service {name} runs the same program on volume {}, in another role: if they can share \
         the files, set the service label {SHARED_LABEL}=true",
        writer.volume
    );
    Ok(Some(Warning::for_field(
        WarningCode::General,
        MOUNTS_FIELD,
        &reason,
    )))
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

/// Returns the spec that a service should run, with its decrypted environment. The stored spec has
/// only a placeholder there. Returns `None` if the spec is missing or cannot be read.
fn spec_with_env(service: &Service, store: &Store, keyring: &Keyring) -> Option<ServiceSpec> {
    let revision = store.revision(service.id, service.current)?;
    let json = open_spec(revision, keyring).ok()?;
    spec::parse(&json).ok()
}
