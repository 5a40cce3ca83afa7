//! The rule that a route moves to a new target port only once a task has opened that port.
//!
//! A service's routes change at once, but its tasks are replaced one by one. Until a task has
//! opened a route's new target, it receives the route's requests on the *previous* target. An
//! update can therefore move an application to another port, and a wrong target fails the change
//! but no request.

use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::ServiceId;
use peer_model::progress::RolloutVerdict;
use peer_model::record::RevisionId;
use peer_model::service::Service;
use peer_model::spec::{Route, ServiceSpec};
use peer_model::task::Task;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the value of [`peer_routing::Endpoint::previous_targets`] for `task`.
pub fn previous_targets(task: &Task, cluster: &ClusterState) -> BTreeMap<u16, u16> {
    let ClusterState { store, specs, .. } = cluster;
    let Some(service) = store.service(task.service) else {
        return BTreeMap::new();
    };
    let Some(status) = store.status_of(task) else {
        return BTreeMap::new();
    };

    let routes = specs.effective_routes(service, store);
    if routes.is_empty() {
        return BTreeMap::new();
    }
    let Some(previous) = previous_spec(task, service, cluster) else {
        return BTreeMap::new();
    };

    let mut targets = moved_targets(&previous.routes, routes);
    targets.retain(|new, _| !status.has_opened(*new));
    targets
}

/// Returns the revision of `service` that has converged most recently.
pub fn last_converged_revision(service: ServiceId, store: &Store) -> Option<RevisionId> {
    let outcomes = &store.progress(service)?.outcomes;
    let outcome = outcomes
        .iter()
        .rfind(|outcome| outcome.verdict == RolloutVerdict::Converged)?;
    Some(outcome.revision)
}

/// Returns the spec whose routes `task` has served so far, unless it is the effective one.
fn previous_spec<'a>(
    task: &Task,
    service: &Service,
    cluster: &'a ClusterState,
) -> Option<&'a ServiceSpec> {
    let ClusterState { store, specs, .. } = cluster;
    let effective = store.effective_revision(service);
    let own_spec = specs.get(task.revision)?;
    let is_kept_by = |revision: RevisionId| {
        let spec = specs.get(revision);
        spec.is_some_and(|spec| !spec.needs_replacement(own_spec))
    };

    // A rollback restores targets that the tasks which it keeps have served before.
    if service.rolled_back && is_kept_by(effective) {
        return None;
    }

    // A change of only a route keeps the tasks, so their own revision can have an older target.
    let previous = match last_converged_revision(service.id, store) {
        Some(converged) if converged == task.revision || is_kept_by(converged) => converged,
        _ => task.revision,
    };
    if previous == effective {
        return None;
    }

    specs.get(previous).map(AsRef::as_ref)
}

/// Maps each target of the `new` routes to the port from which those routes have moved.
///
/// Routes with one target share their backends. A target therefore has no entry if its routes come
/// from different ports, or if one of them has changed its protocol.
fn moved_targets(old: &[Route], new: &[Route]) -> BTreeMap<u16, u16> {
    let old_proxies: BTreeMap<_, _> = old
        .iter()
        .filter_map(|route| Some(((&route.host, &route.path), route.proxy()?)))
        .collect();

    let mut origins = BTreeMap::new();
    let mut excluded = BTreeSet::new();
    for route in new {
        let Some(proxy) = route.proxy() else {
            continue;
        };
        let Some(old_proxy) = old_proxies.get(&(&route.host, &route.path)) else {
            continue;
        };

        let origin = *origins.entry(proxy.target).or_insert(old_proxy.target);
        if origin != old_proxy.target || proxy.options.protocol != old_proxy.options.protocol {
            excluded.insert(proxy.target);
        }
    }

    origins
        .into_iter()
        .filter(|(target, origin)| target != origin && !excluded.contains(target))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(texts: &[&str]) -> Vec<Route> {
        let parse = |text: &&str| Route::parse(&format!("host={text}")).unwrap();
        texts.iter().map(parse).collect()
    }

    #[test]
    fn target_has_an_origin_only_if_all_its_routes_agree() {
        let old = routes(&["a.test,target=1", "b.test,target=1", "c.test,target=2"]);
        let moved = |new: &[&str]| Vec::from_iter(moved_targets(&old, &routes(new)));

        assert_eq!(moved(&["a.test,target=9", "b.test,target=9"]), [(9, 1)]);
        assert_eq!(moved(&["a.test,target=9", "b.test,target=1"]), [(9, 1)]);

        assert_eq!(moved(&["a.test,target=9", "c.test,target=9"]), []);
        assert_eq!(moved(&["a.test,target=2", "c.test,target=2"]), []);
        assert_eq!(moved(&["a.test,target=9,protocol=h2c"]), []);
        assert_eq!(moved(&["a.test,path=/new,target=9"]), []);
    }
}
