//! The checks of a stack's data, before a deploy changes anything.
//!
//! A volume is *bound* once the cluster has tied it to the node that has its data. A deploy would
//! *hide* that data if it started a service on an empty volume in place of the bound one.

mod groups;

pub use groups::label_volume_groups;

use super::validate::parse;
use crate::client::Client;
use crate::error::{CliError, combine_errors};
use crate::error_paths::compose_keys::spec_error;
use crate::transfer::volumes::volume_path;
use peer_api_types::{Service, Volume, VolumeList, VolumeState};
use peer_compose::Stack;
use peer_model::spec::{ServiceSpec, SpecError};
use std::collections::{BTreeMap, BTreeSet};

/// The hostnames of the bound volumes, by volume name.
type Hostnames = BTreeMap<String, String>;

/// Fails with one error for each service that would split or hide data. `deployed` has the current
/// services by name, and `obsolete` those that the files no longer define.
pub async fn check_data(
    stack: &Stack,
    deployed: &BTreeMap<String, Service>,
    obsolete: &[Service],
    client: &Client,
) -> Result<(), CliError> {
    let obsolete = Vec::from_iter(obsolete.iter().filter_map(parse_deployed));

    let mut hostnames = None;
    let mut errors = Vec::new();
    for service in &stack.services {
        // An invalid spec fails when it is written, or in `check_services`.
        let Some(new) = parse_new(service, stack) else {
            continue;
        };

        let old = deployed.get(&service.name).and_then(parse_deployed);
        if old.as_ref().is_some_and(|old| has_same_data(&new, old)) {
            continue;
        }

        // The leader checks the replicas too, but only after the deploy has run its migrations.
        let previous = deployed.get(&service.name).and_then(parse_previous);
        if let Err(error) = new.check_replicas(&Vec::from_iter(old.iter().chain(&previous))) {
            errors.push(spec_error(&error, &service.short_name));
            continue;
        }

        // The list queries every node, so it is read at most once, and only if it is needed.
        let hostnames = match &hostnames {
            Some(hostnames) => hostnames,
            None => hostnames.insert(bound_volumes(client).await?),
        };
        if let Err(error) = check_service(&new, old.as_ref(), &obsolete, hostnames) {
            errors.push(spec_error(&error, &service.short_name));
        }
    }

    combine_errors(errors)
}

/// Parses the spec that the deploy would give a service of `stack`.
fn parse_new(service: &peer_compose::Service, stack: &Stack) -> Option<ServiceSpec> {
    let image = service.spec.image();
    let mut spec = parse(service.spec.clone(), stack.builds_image(image)).ok()?;

    // `parse` has replaced the name of a built image with a placeholder.
    image.clone_into(&mut spec.task.container.image);
    Some(spec)
}

fn parse_deployed(service: &Service) -> Option<ServiceSpec> {
    parse(service.spec.clone(), false).ok()
}

/// Parses the spec that a deployed service had before its last update.
fn parse_previous(service: &Service) -> Option<ServiceSpec> {
    parse(service.previous_spec.clone()?, false).ok()
}

/// Returns true if both specs have the same mode and mounts, and treat anonymous volumes alike.
fn has_same_data(new: &ServiceSpec, old: &ServiceSpec) -> bool {
    let mounts = |spec: &ServiceSpec| {
        let mounts = spec.task.container.mounts.iter();
        Vec::from_iter(mounts.map(|mount| (mount.source.clone(), mount.target.clone())))
    };

    new.mode == old.mode
        && new.keeps_anonymous_volumes() == old.keeps_anonymous_volumes()
        && mounts(new) == mounts(old)
}

/// Returns the node of each volume that is bound to one. This queries every node.
async fn bound_volumes(client: &Client) -> Result<Hostnames, CliError> {
    let list: VolumeList = client.get("/peer/volumes").await?;
    let volumes = list.volumes.into_iter();
    let bound = volumes.filter(|volume| volume.state != VolumeState::Unbound);
    Ok(bound.map(|volume| (volume.name, volume.hostname)).collect())
}

/// Fails if `new` would hide the data of a bound volume, as an update of `old` or as the new name
/// of an `obsolete` service.
fn check_service(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    obsolete: &[ServiceSpec],
    hostnames: &Hostnames,
) -> Result<(), SpecError> {
    let bound = BTreeSet::from_iter(hostnames.keys().cloned());
    let hostname_of = |volume: &str| hostnames.get(volume).cloned().unwrap_or_default();

    new.check_hides_no_volume(old, &bound, &hostname_of)?;

    if old.is_none() {
        for removed in obsolete {
            new.check_renaming(removed, &bound, &hostname_of)?;
        }
    }
    Ok(())
}

/// Fails if no node has an external volume of the stack. The engine would create an empty one.
pub async fn check_external_volumes(stack: &Stack, client: &Client) -> Result<(), CliError> {
    for name in stack
        .external_volumes
        .iter()
        .filter(|name| !name.contains("{{"))
    {
        match client.get::<Volume>(&volume_path(name)).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let message = format!(
                    "volume {name:?} is declared as external, but no reachable node has it"
                );
                let hint = format!(
                    "correct its name, create it on a node with `docker volume create {name}`, or \
                     delete `external`"
                );
                return Err(CliError::new(message).hint(hint));
            }
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
}
