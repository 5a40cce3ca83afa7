//! The checks that need all services of a release. The validation of one service cannot make them,
//! because it does not see what the files contain.
//!
//! A *release* is one deploy or rollback of a stack's files. A deployed service is *obsolete* if
//! the files no longer contain it. A *revision* is one version of a service's spec. Its *pre-start
//! hook* is a command that must succeed before the revision's tasks start.

use super::draft::Draft;
use super::order::{Obstacles, Transition, describe_port, fixed_ports};
use super::{Deployed, Refusal};
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{Warning, WarningCode};
use peer_model::ids::ServiceId;
use peer_model::spec::{PRE_START_LABEL, PublishMode, SHARED_LABEL, ServiceSpec, SpecError};
use peer_model::stacks::{Outcome, Phase, Release};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Fails if two services have the same route. The validation of one service accepts that, because
/// it cannot distinguish it from a route that is moving.
pub fn check_distinct_routes(transitions: &[Transition<'_>]) -> Result<(), Refusal> {
    let mut owners = BTreeMap::new();

    for Transition { new, .. } in transitions {
        for route in &new.routes {
            if let Some(other) = owners.insert((&route.host, &route.path), &new.name)
                && *other != new.name
            {
                let name = &new.name;
                let address = route.address();
                let reason = format!("services {other} and {name} both have the route {address}");
                return Err(Refusal::of_stack(
                    reason,
                    "give one of them another host or path",
                ));
            }
        }
    }
    Ok(())
}

/// Fails if a new `forward-auth` names a service that neither exists nor is in the release. Its
/// route would refuse every request.
pub fn check_auth_services(
    transitions: &[Transition<'_>],
    release: &Release,
    cluster: &ClusterState,
) -> Result<(), Refusal> {
    fn names_in(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
        let options = spec.routes.iter().flat_map(|it| &it.rules.forward_auth);
        options.map(|auth| &auth.service)
    }

    // The refusal would show a limited client which services of other stacks exist.
    let is_limited = release.grant.as_ref().is_some_and(|it| it.is_limited());
    let prefix = format!("{}_", release.stack);

    let mut known = BTreeSet::from_iter(transitions.iter().map(|it| &it.new.name));
    known.extend(
        transitions
            .iter()
            .filter_map(|it| it.old)
            .flat_map(names_in),
    );

    for name in transitions.iter().flat_map(|it| names_in(it.new)) {
        if known.contains(name) || (is_limited && !name.starts_with(&prefix)) {
            continue;
        }

        if cluster
            .store
            .service(ServiceId::from_name(cluster.id, name))
            .is_none()
        {
            return Err(Refusal::of_stack(
                format!("forward-auth names the service {name}, which does not exist"),
                "name a service of these files, or one that `peer service ls` shows",
            ));
        }
    }
    Ok(())
}

/// Returns the name of a service whose pre-start hook is not known to have succeeded in `release`.
///
/// `draft` is a planned rollback to the files that the earlier `release` deployed. A rollback runs
/// no hook, so the caller refuses it if there is such a service.
pub fn unconfirmed_hook<'a>(
    release: &Release,
    draft: &'a Draft,
    cluster: &ClusterState,
) -> Option<&'a str> {
    // A release ends as `Succeeded` only after all its services have converged, so their hooks have
    // succeeded. Other outcomes do not show that: a detached release ends without waiting.
    if release.phase == Phase::Ended(Outcome::Succeeded) {
        return None;
    }

    let services = draft.manifest.services.iter();
    let with_hook = services.filter(|service| service.spec.label(PRE_START_LABEL).is_some());
    let mut names = with_hook.map(|service| service.name());
    names.find(|name| !has_passed_hook(name, release, cluster))
}

/// Returns true if the hook is known to have succeeded for the revision that `release` selected for
/// the service `name`.
///
/// `blocked_revisions` lists every stored revision of a service whose hook is pending or has
/// failed. A stored revision that is not in the list has therefore passed its hook.
fn has_passed_hook(name: &str, release: &Release, cluster: &ClusterState) -> bool {
    let step = release.steps.iter().find(|step| step.name == name);
    let Some(revision) = step.and_then(|step| step.state.revision()) else {
        return false;
    };
    let Some(Deployed { service, .. }) = Deployed::find(name, cluster) else {
        return false;
    };

    // The list omits a deleted revision, and one of a *predecessor*: a removed service that had the
    // same name. The result of their hooks is unknown.
    let store = &cluster.store;
    if store.revision(service.id, revision).is_none()
        || service.is_revision_of_predecessor(revision)
    {
        return false;
    }

    let blocked = store.blocked_revisions(service);
    blocked.iter().all(|entry| entry.revision != revision)
}

/// Fails if the new service `new` is an `obsolete` one under another name, and would start without
/// its data.
pub fn check_renaming(
    new: &ServiceSpec,
    obsolete: &[&ServiceSpec],
    store: &Store,
) -> Result<(), SpecError> {
    let hostname_of = |volume: &str| {
        let binding = store.volume(volume);
        binding.map_or_else(String::new, |binding| store.hostname(binding.node))
    };

    for removed in obsolete {
        new.check_renaming(removed, store, &hostname_of)?;
    }
    Ok(())
}

/// Fails if the release cannot work while the `obsolete` services remain.
pub fn check_kept_services(
    transitions: &[Transition<'_>],
    obsolete: &[&ServiceSpec],
) -> Result<(), Refusal> {
    for transition in transitions.iter().filter(|it| it.old.is_none()) {
        check_renamed_writer(transition.new, obsolete)?;
    }

    let mut owners = BTreeMap::new();
    for spec in obsolete {
        for address in ingress_addresses(spec) {
            owners.insert(address, &spec.name);
        }
    }

    for Transition { new, .. } in transitions {
        for address in ingress_addresses(new) {
            if let Some(owner) = owners.get(&address) {
                let name = &new.name;
                let reason = format!(
                    "service {name} needs {address} of {owner}, which is no longer in the files"
                );
                return Err(Refusal::of_stack(
                    reason,
                    "deploy with --prune to remove it first",
                ));
            }
        }
    }
    Ok(())
}

/// Fails if a renamed service would run beside the old one on its volume.
fn check_renamed_writer(new: &ServiceSpec, obsolete: &[&ServiceSpec]) -> Result<(), Refusal> {
    if obsolete.is_empty() || new.task.container.mounts.is_empty() {
        return Ok(());
    }

    // `SHARED_LABEL` on either service permits two writers, so `second_writer` would find nothing.
    // The new service's label is ignored: files that lack the old service cannot mean that both
    // should run. The old service's label still applies.
    let mut new = new.clone();
    new.labels.remove(SHARED_LABEL);

    for old in obsolete {
        if let Some(writer) = new.second_writer(old).filter(|it| it.is_same_program) {
            let reason = format!(
                "service {} would run the same program on volume {} as {}, which is no longer in \
                 the files, and that can corrupt the data",
                new.name, writer.volume, old.name
            );
            let hint = "deploy with --prune, which removes the old service first and keeps the \
                        volume's data";
            return Err(Refusal::of_stack(reason, hint));
        }
    }
    Ok(())
}

/// Returns a warning for each `obsolete` service that remains, although it is in the way.
pub fn kept_service_warnings(
    transitions: &[Transition<'_>],
    obsolete: &[&ServiceSpec],
) -> Vec<Warning> {
    let obstacles = Obstacles::new(obsolete);

    let mut warnings = Vec::new();
    for Transition { new, .. } in transitions {
        for (owner, resource) in obstacles.resources_of(new) {
            let message = format!(
                "service {owner} is no longer in the files, but still uses {resource}, which {} \
                 needs: deploy with --prune to remove it first",
                new.name
            );
            warnings.push(Warning::new(WarningCode::General, message));
        }
    }
    warnings
}

/// Describes the ports and routes that a spec has on all nodes, such as `port 80/tcp`.
fn ingress_addresses(spec: &ServiceSpec) -> Vec<String> {
    let ports = fixed_ports(spec).filter(|port| port.mode != PublishMode::Host);
    let routes = spec.routes.iter();

    ports
        .map(describe_port)
        .chain(routes.map(|route| format!("route {}", route.address())))
        .collect()
}
