//! The search for volumes that exist before any service mounts them, such as those of Docker Compose.
//!
//! The leader has no record of them, so it could place the first task on an empty volume elsewhere.

use super::placement::{mounted_names, scheduler_nodes};
use super::{Endpoint, transfer};
use crate::response::ApiError;
use crate::{Api, Snapshot, SnapshotScope};
use futures_util::{StreamExt, stream};
use peer_api_types::{Warning, WarningCode};
use peer_model::ids::NodeId;
use peer_model::spec::{self, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The number of nodes that are queried at the same time.
const MAX_CONCURRENT_QUERIES: usize = 64;
/// The longest delay of the service's write.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a search.
#[derive(Default)]
pub struct ExistingVolumes {
    /// The volumes that a new service can bind, all on one node.
    pub bindings: Vec<(String, NodeId)>,
    /// The reasons why the task may still start without its data.
    pub warnings: Vec<Warning>,
}

/// Searches the nodes that are up for the volumes that a spec is the first to use. If the service
/// exists, the result has only warnings.
pub async fn search(api: &Api, spec_json: &str) -> Result<ExistingVolumes, ApiError> {
    let mut found = ExistingVolumes::default();

    // The leader reports an invalid spec.
    let Ok(spec) = spec::parse(spec_json) else {
        return Ok(found);
    };
    let mut names = BTreeSet::from_iter(spec.plain_volumes());
    if names.is_empty() {
        return Ok(found);
    }

    let scope = SnapshotScope {
        nodes: true,
        volumes: true,
        ..SnapshotScope::SERVICES
    };
    let snapshot = api.backend.snapshot(scope).await?;
    names.retain(|name| !is_known(&snapshot, name));
    if names.is_empty() {
        return Ok(found);
    }

    let holders = find_holders(api, &snapshot, &names, &mut found.warnings).await;
    let eligible = eligible_nodes(&snapshot, &spec);
    let eligible_holders = &BTreeSet::from_iter(holders.values().flatten().copied()) & &eligible;
    let is_new = snapshot
        .services
        .iter()
        .all(|view| view.service.name != spec.name);

    for (name, nodes) in holders {
        if !spec.plain_claims().contains(&name.as_str()) {
            if !eligible.is_subset(&nodes) {
                let fix = "several tasks are not bound to a volume, so add a placement constraint";
                found.warnings.push(warning(&snapshot, &name, &nodes, fix));
            }
            continue;
        }

        let only_choice = nodes
            .intersection(&eligible)
            .next()
            .filter(|_| eligible_holders.len() == 1);

        match only_choice {
            // The task can run nowhere else.
            Some(_) if eligible.len() == 1 => {}
            Some(node) if is_new => found.bindings.push((name, *node)),
            _ => {
                let fix = format!(
                    "check `peer volume ls`, and select the data with `peer volume move --no-copy \
                     {name} NODE`"
                );
                found.warnings.push(warning(&snapshot, &name, &nodes, &fix));
            }
        }
    }
    Ok(found)
}

/// Returns true if the volume is bound, or a service already mounts it.
fn is_known(snapshot: &Snapshot, name: &str) -> bool {
    let mut mounted = snapshot.services.iter().flat_map(mounted_names);
    snapshot.volume(name).is_some() || mounted.any(|other| other == name)
}

/// Returns the nodes that the service's constraints and its bound volumes allow.
fn eligible_nodes(snapshot: &Snapshot, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    let bound = spec
        .plain_claims()
        .into_iter()
        .find_map(|name| snapshot.volume(name));

    scheduler_nodes(snapshot)
        .into_values()
        .filter(|node| node.is_ready() && node.satisfies_all(spec))
        .filter(|node| bound.is_none_or(|view| view.binding.node == node.id))
        .map(|node| node.id)
        .collect()
}

/// Returns the nodes that have each of the volumes. Warns about the nodes that do not respond.
async fn find_holders(
    api: &Api,
    snapshot: &Snapshot,
    names: &BTreeSet<&str>,
    warnings: &mut Vec<Warning>,
) -> BTreeMap<String, BTreeSet<NodeId>> {
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let mut unchecked = Vec::new();
    let mut queries = Vec::new();
    for node in &snapshot.nodes {
        let Some(endpoint) = Endpoint::of(node) else {
            unchecked.push(snapshot.hostname(node.id));
            continue;
        };

        queries.push(async move {
            let listed = timeout_at(deadline, transfer::list(api, &endpoint)).await;
            (endpoint, listed)
        });
    }

    let mut holders: BTreeMap<String, BTreeSet<NodeId>> = BTreeMap::new();
    let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    while let Some((endpoint, listed)) = responses.next().await {
        let Ok(Ok(volumes)) = listed else {
            unchecked.push(endpoint.host);
            continue;
        };

        // A copy that a transfer has left was never in use.
        for volume in volumes {
            if volume.copy.is_none() && names.contains(volume.name.as_str()) {
                holders
                    .entry(volume.name)
                    .or_default()
                    .insert(endpoint.node);
            }
        }
    }

    if !unchecked.is_empty() {
        let message = format!(
            "cannot check whether the service's volumes already exist on {}: see `peer volume ls`",
            unchecked.join(", ")
        );
        warnings.push(Warning::new(WarningCode::General, message));
    }
    holders
}

fn warning(snapshot: &Snapshot, name: &str, nodes: &BTreeSet<NodeId>, fix: &str) -> Warning {
    let mut hostnames = Vec::from_iter(nodes.iter().map(|node| snapshot.hostname(*node)));
    hostnames.sort();

    let message = format!(
        "volume {name} already exists on {}, but a task may start without that data: {fix}",
        hostnames.join(", ")
    );
    Warning::new(WarningCode::General, message)
}
