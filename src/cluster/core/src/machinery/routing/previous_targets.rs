//! The rule that a route moves to a new [target](crate::machinery::routing) only once a task has
//! opened that port.
//!
//! A service's routes change at once, but its tasks are replaced one by one. Until a task has
//! opened a route's new target, it receives the route's requests on a previous target. An update
//! can therefore move an application to another port, and a wrong target takes no requests away
//! from the tasks that still run.
//!
//! A revision has *converged* once its rollout has succeeded.
//!
//! # Invariants
//!
//! - A task receives requests on a previous target only if a probe has found that port open.
//! - A target that a converged revision has replaced is no previous target.

use crate::state::cluster::SpecCache;
use peer_model::ids::ServiceId;
use peer_model::limits::MAX_ROUTE_TARGETS;
use peer_model::record::RevisionId;
use peer_model::services::progress::{Outcome, RolloutVerdict};
use peer_model::spec::Route;
use peer_model::tasks::Task;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// A change of the port to which routes forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetMove {
    /// The target in an earlier revision.
    pub from: u16,
    /// The target in the current revision.
    pub to: u16,
}

/// Returns the previous target of each current target that `task` has not opened yet, if it has
/// one. This is the value of [`peer_routing::Endpoint::previous_targets`].
pub fn previous_targets(task: &Task, store: &Store, specs: &SpecCache) -> BTreeMap<u16, u16> {
    let mut targets = BTreeMap::new();
    let Some(status) = store.status_of(task) else {
        return targets;
    };

    for TargetMove { from, to } in target_moves(task, store, specs) {
        if status.has_opened(from) && !status.has_opened(to) {
            targets.entry(to).or_insert(from);
        }
    }
    targets
}

/// Returns the moves from the targets that `task` may still serve, newest first, and at most
/// [`MAX_ROUTE_TARGETS`]. The task's node must probe those targets.
pub fn target_moves(task: &Task, store: &Store, specs: &SpecCache) -> Vec<TargetMove> {
    let mut moves = Vec::new();
    let Some(service) = store.service(task.service) else {
        return moves;
    };
    let Some(own_spec) = specs.get(task.revision) else {
        return moves;
    };
    let routes = specs.routes(service);
    if routes.is_empty() {
        return moves;
    }

    for revision in recent_revisions(service.id, store) {
        // A predecessor is a removed service that had the same name, and therefore the same id.
        if revision == service.current || service.is_revision_of_predecessor(revision) {
            continue;
        }

        let Some(spec) = specs.get(revision).filter(|spec| spec.routes != routes) else {
            continue;
        };

        // This revision describes another container than the task has, so its targets may lead to
        // anything there.
        if spec.needs_replacement(own_spec) {
            continue;
        }

        for target_move in moves_between(&spec.routes, routes) {
            if !moves.contains(&target_move) {
                moves.push(target_move);
            }
        }
    }

    moves.truncate(MAX_ROUTE_TARGETS);
    moves
}

/// Returns the revision of `service` that has converged most recently.
pub fn last_converged_revision(service: ServiceId, store: &Store) -> Option<RevisionId> {
    let outcome = outcomes_until_converged(service, store).last()?;
    Some(outcome.revision)
}

/// Returns the outcomes of the service's rollouts, in their order, up to the last converged one.
fn outcomes_until_converged(service: ServiceId, store: &Store) -> &[Outcome] {
    let Some(progress) = store.progress(service) else {
        return &[];
    };

    let has_converged = |outcome: &Outcome| outcome.verdict == RolloutVerdict::Converged;
    match progress.outcomes.iter().rposition(has_converged) {
        Some(last) => &progress.outcomes[..=last],
        None => &[],
    }
}

/// Returns the last converged revision and those that were selected after it, newest first.
fn recent_revisions(service: ServiceId, store: &Store) -> Vec<RevisionId> {
    let mut revisions: Vec<RevisionId> = store.revisions(service).map(|each| each.id).collect();
    revisions.reverse();

    let outcomes = outcomes_until_converged(service, store);
    let Some(converged) = outcomes.last() else {
        return revisions;
    };

    // After a rollback, the converged revision is older than the failed ones before it. Only a
    // revision that is newer than all in `outcomes` can therefore have been selected later.
    let newest_ended = outcomes.iter().map(|outcome| outcome.revision).max();
    revisions.retain(|id| Some(*id) > newest_ended || *id == converged.revision);
    revisions
}

/// Returns a move for each target of the `new` routes that was another port in the `old` ones.
///
/// Routes with one target share their backends. A target therefore has no move if its routes come
/// from different ports, or if one of them is new or has changed its protocol.
pub fn moves_between(old: &[Route], new: &[Route]) -> Vec<TargetMove> {
    let old_proxies: BTreeMap<_, _> = old
        .iter()
        .filter_map(|route| Some(((&route.host, &route.path), route.proxy()?)))
        .collect();

    // For each new target, the old target of its first route.
    let mut origins = BTreeMap::new();
    // The new targets that get no move.
    let mut excluded = BTreeSet::new();
    for route in new {
        // A redirect has no target.
        let Some(proxy) = route.proxy() else {
            continue;
        };
        let Some(old_proxy) = old_proxies.get(&(&route.host, &route.path)) else {
            excluded.insert(proxy.target);
            continue;
        };

        let origin = *origins.entry(proxy.target).or_insert(old_proxy.target);
        if origin != old_proxy.target || proxy.options.protocol != old_proxy.options.protocol {
            excluded.insert(proxy.target);
        }
    }

    origins
        .into_iter()
        .filter(|(to, from)| to != from && !excluded.contains(to))
        .map(|(to, from)| TargetMove { from, to })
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
        let moved = |new: &[&str]| moves_between(&old, &routes(new));
        let to_nine = [TargetMove { from: 1, to: 9 }];

        assert_eq!(moved(&["a.test,target=9", "b.test,target=9"]), to_nine);
        assert_eq!(moved(&["a.test,target=9", "b.test,target=1"]), to_nine);

        assert_eq!(moved(&["a.test,target=9", "c.test,target=9"]), []);
        assert_eq!(moved(&["a.test,target=2", "c.test,target=2"]), []);
        assert_eq!(moved(&["a.test,target=9,protocol=h2c"]), []);
        assert_eq!(moved(&["a.test,target=9", "new.test,target=9"]), []);
    }
}
