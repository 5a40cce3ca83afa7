//! The checks that need all services of a release. The validation of one service cannot make them,
//! because it does not see what the files contain.

use super::draft::Draft;
use super::order::{Transition, describe_port, fixed_ports};
use super::writer::{has_run_on_volume, may_upgrade_data};
use super::{Deployed, Refusal};
use crate::features::services::guards::{lifted_guard, needed_routes};
use crate::features::volumes::hidden::{self, Successors};
use crate::state::cluster::ClusterState;
use peer_model::ids::ServiceId;
use peer_model::networks::fixed_addresses;
use peer_model::spec::{PRE_START_LABEL, PublishMode, ServiceSpec};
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

/// Fails if a new service could be an `obsolete` one under another name, and would start without its
/// data.
pub fn check_renaming(
    transitions: &[Transition<'_>],
    obsolete: &[&ServiceSpec],
    successors: Successors,
    store: &Store,
) -> Result<(), Refusal> {
    let kept = Vec::from_iter(transitions.iter().map(|it| it.new));
    let added = transitions.iter().filter(|it| it.old.is_none());
    let added = Vec::from_iter(added.map(|it| it.new));

    for removed in obsolete {
        hidden::check_renaming(removed, &added, &kept, successors, store)
            .map_err(|reason| Refusal::of_stack(reason, ""))?;
    }
    Ok(())
}

/// Fails if data would pass from one service of the files to another one. The new writer could start
/// while the old one still runs.
pub fn check_handovers(transitions: &[Transition<'_>]) -> Result<(), Refusal> {
    for giver in transitions {
        let Some(old) = giver.old.filter(|old| !hidden::is_stopped(old)) else {
            continue;
        };
        if old.shares_volumes() || old.task.container.mounts == giver.new.task.container.mounts {
            continue;
        }

        for taker in transitions.iter().filter(|it| it.new.name != old.name) {
            if let Some(data) = taker.joins_data_of(old)
                && taker.new.common_data(giver.new).is_none()
            {
                let giver = &old.name;
                return Err(Refusal::of_stack(
                    format!(
                        "{} would write to {data} before {giver} has stopped",
                        taker.new.name
                    ),
                    format!("first run `peer service scale {giver}=0`"),
                ));
            }
        }
    }
    Ok(())
}

/// Fails if a rollback would create a service again on data that one of the `removed` services may
/// have upgraded since.
pub fn check_no_downgrade(
    transitions: &[Transition<'_>],
    removed: &[&ServiceSpec],
    cluster: &ClusterState,
) -> Result<(), Refusal> {
    for successor in removed {
        let Some(Deployed { service, .. }) = Deployed::find(&successor.name, cluster) else {
            continue;
        };

        for transition in transitions {
            if let Some(data) = transition.joins_data_of(successor)
                && may_upgrade_data(transition.new, successor)
                && has_run_on_volume(service, cluster)
            {
                let reason = format!(
                    "service {} cannot return, because {} may have upgraded the data in {data}",
                    transition.new.name, successor.name
                );
                let hint = "to return to it anyway, deploy the earlier files";
                return Err(Refusal::of_stack(reason, hint));
            }
        }
    }
    Ok(())
}

/// Fails if `release`, whose steps are written, has lifted a restriction of the specs `before` it. A
/// step keeps the restrictions that it finds, but an earlier step can have removed their service.
pub fn check_guards(
    release: &Release,
    before: &[ServiceSpec],
    cluster: &ClusterState,
) -> Result<(), Refusal> {
    if before.is_empty() {
        return Ok(());
    }

    let steps = release.steps.iter();
    let written = steps.filter(|step| step.state.is_lasting_change());
    for Deployed { spec, .. } in written.filter_map(|step| Deployed::find(&step.name, cluster)) {
        if let Some(guard) = lifted_guard(spec, before) {
            let reason = format!("the rollback would open {} to more clients", guard.subject);
            let hint = "deploy the earlier files instead, with the restriction if it should stay";
            return Err(Refusal::of_stack(reason, hint));
        }
    }
    Ok(())
}

/// Returns why a rollback must leave the service `name`, although the earlier files lack it. `files`
/// has the services of those files.
pub fn reason_to_leave(
    name: &str,
    files: &[Transition<'_>],
    cluster: &ClusterState,
) -> Option<String> {
    let ClusterState { store, specs, .. } = cluster;
    let service = Deployed::find(name, cluster)?.service;

    // A returning route takes over the restrictions for its own address.
    let mut returning = Vec::from_iter(files.iter().flat_map(|it| it.new.routes.iter().cloned()));
    let own = specs.routes(service);
    returning.retain(|route| own.iter().any(|it| it.address() == route.address()));
    if let Some(guard) = needed_routes(service, &returning, store, specs).first() {
        return Some(format!("it restricts {}", guard.subject));
    }

    let mut routes = specs.all_routes(store);
    let (_, route) = routes.find(|(other, route)| {
        let auth = route.rules.forward_auth.as_ref();
        other.id != service.id && auth.is_some_and(|auth| auth.service == name)
    })?;
    Some(format!("it approves the requests for {}", route.address()))
}

/// Fails if the release cannot work while the `obsolete` services remain.
pub fn check_kept_services(
    transitions: &[Transition<'_>],
    obsolete: &[&ServiceSpec],
) -> Result<(), Refusal> {
    if let Some((reason, _)) = obsolete_writer(transitions, obsolete) {
        let hint = "deploy with --prune, which removes the old service first and keeps the \
                    volume's data";
        return Err(Refusal::of_stack(reason, hint));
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

/// Fails if a rollback would return a service to data that one of the `left` services keeps writing.
pub fn check_left_writers(
    transitions: &[Transition<'_>],
    left: &[&ServiceSpec],
) -> Result<(), Refusal> {
    let running = Vec::from_iter(left.iter().copied().filter(|it| !hidden::is_stopped(it)));
    let Some((reason, writer)) = obsolete_writer(transitions, &running) else {
        return Ok(());
    };

    let hint = format!("first run `peer service scale {}=0`", writer.name);
    Err(Refusal::of_stack(reason, hint))
}

/// Describes a service that would start to write beside an `obsolete` one, and returns the latter.
/// Only the label of that one allows it, because files that lack a service cannot mean that it
/// should run.
fn obsolete_writer<'a>(
    transitions: &[Transition<'_>],
    obsolete: &[&'a ServiceSpec],
) -> Option<(String, &'a ServiceSpec)> {
    for old in obsolete.iter().filter(|old| !old.shares_volumes()) {
        for transition in transitions {
            if let Some(data) = transition.joins_data_of(old) {
                let reason = format!(
                    "service {} would write to {data} beside {}, which is no longer in the files",
                    transition.new.name, old.name
                );
                return Some((reason, old));
            }
        }
    }
    None
}

/// Describes the ports, addresses and routes that a spec has on all nodes, such as `port 80/tcp`.
fn ingress_addresses(spec: &ServiceSpec) -> Vec<String> {
    let ports = fixed_ports(spec).filter(|port| port.mode != PublishMode::Host);
    let addresses = fixed_addresses(&spec.labels).into_iter();
    let routes = spec.routes.iter();

    ports
        .map(describe_port)
        .chain(addresses.map(|address| format!("address {address}")))
        .chain(routes.map(|route| format!("route {}", route.address())))
        .collect()
}
