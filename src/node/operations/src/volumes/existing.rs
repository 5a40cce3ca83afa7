//! The search for data that exists before any service mounts it, such as that of Docker Compose.
//!
//! The leader has no record of such data, so it could place the first task on an empty volume
//! elsewhere. The search binds each volume to the node that has its data. If it cannot tell which
//! node that is, it binds the volume to [`UNSELECTED_NODE`], and the task waits for an operator.
//!
//! A *claim* is a task's use of a volume. The claim of a writer binds its volume, and that of a
//! reader only follows a binding.

use super::placement::{mounted_names, scheduler_nodes};
use super::{Endpoint, transfer};
use crate::volumes::Coordinator;
use crate::{OperationError, Snapshot, SnapshotScope};
use futures_util::{StreamExt, stream};
use peer_core::view::NodeView;
use peer_engine::volumes::CopyState;
use peer_model::ids::NodeId;
use peer_model::spec::{self, ServiceSpec, VolumeClaim};
use peer_model::volumes::UNSELECTED_NODE;
use peer_model::volumes::names::{directory_of, is_inside};
use std::collections::BTreeSet;

/// The number of nodes that are queried at the same time.
const MAX_CONCURRENT_QUERIES: usize = 64;

/// The nodes that were queried for one volume, by their response.
#[derive(Debug, Default)]
struct Findings {
    with_data: BTreeSet<NodeId>,
    /// The nodes that have the host directory, but no file in it.
    with_empty_directory: BTreeSet<NodeId>,
    unreachable: BTreeSet<NodeId>,
}

/// Searches the nodes for the volumes that a spec is the first to use. Returns the bindings that
/// must exist before its task is placed.
pub async fn search(
    coordinator: &Coordinator,
    spec_json: &str,
) -> Result<Vec<(String, NodeId)>, OperationError> {
    // The leader reports an invalid spec.
    let Ok(spec) = spec::parse(spec_json) else {
        return Ok(Vec::new());
    };
    Search::new(coordinator).bindings_for(&spec).await
}

/// The searches for several specs. They share one copy of the cluster's state.
pub struct Search<'a> {
    coordinator: &'a Coordinator,
    /// Taken at its first use.
    snapshot: Option<Snapshot>,
}

impl<'a> Search<'a> {
    /// Prepares the searches.
    pub fn new(coordinator: &'a Coordinator) -> Self {
        Self {
            coordinator,
            snapshot: None,
        }
    }

    /// Like [`search`], for a parsed spec.
    pub async fn bindings_for(
        &mut self,
        spec: &ServiceSpec,
    ) -> Result<Vec<(String, NodeId)>, OperationError> {
        // A plain claim has no template in its name, and its data is in the volume itself.
        let mut claims = spec.plain_claims();
        claims.retain(|claim| claim.binds() || may_read_existing_volume(spec, claim));
        if claims.is_empty() {
            return Ok(Vec::new());
        }

        let scope = SnapshotScope {
            nodes: true,
            volumes: true,
            ..SnapshotScope::SERVICES
        };
        let snapshot = match &mut self.snapshot {
            Some(snapshot) => snapshot,
            none => none.insert(self.coordinator.agent.snapshot(scope).await?),
        };

        let mut bindings = Vec::new();
        for claim in claims {
            if is_known(snapshot, spec, &claim.name) {
                continue;
            }

            let findings = query_nodes(self.coordinator, snapshot, &claim.name).await;
            if let Some(node) = select_node(&claim, findings, &eligible_nodes(snapshot, spec)) {
                bindings.push((claim.name, node));
            }
        }
        Ok(bindings)
    }
}

/// Returns true if `claim`, which binds nothing, is a read-only mount of a named volume. A
/// read-only host directory needs no search, because it is usually on every node.
fn may_read_existing_volume(spec: &ServiceSpec, claim: &VolumeClaim) -> bool {
    !spec.is_labelled_stateless() && directory_of(&claim.name).is_none()
}

/// Returns true if the volume or a directory above it is bound, or a service that exists decides
/// where its data is.
fn is_known(snapshot: &Snapshot, spec: &ServiceSpec, name: &str) -> bool {
    let mut bound_names = snapshot.volumes.iter().map(|view| &view.binding.name);
    if bound_names.any(|bound| bound == name || is_inside(name, bound)) {
        return true;
    }

    snapshot.services.iter().any(|service| {
        let is_same_service = service.service.name == spec.name;
        let claims = service.spec.plain_claims();
        let binds = claims
            .iter()
            .any(|claim| claim.binds() && claim.name == name);

        binds || (is_same_service && mounted_names(service).any(|other| other == name))
    })
}

/// Returns the nodes that the service's constraints and its bound volumes allow.
fn eligible_nodes(snapshot: &Snapshot, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    let claims = spec.plain_claims();
    let bound = claims
        .iter()
        .filter_map(|claim| snapshot.volume(&claim.name))
        .map(|view| view.binding.node)
        .find(|node| *node != UNSELECTED_NODE);

    scheduler_nodes(snapshot)
        .into_values()
        .filter(|node| !node.spec.removed && node.satisfies_all(spec))
        .map(|node| node.id)
        .filter(|node| bound.is_none_or(|bound| bound == *node))
        .collect()
}

async fn query_nodes(coordinator: &Coordinator, snapshot: &Snapshot, name: &str) -> Findings {
    // A node that has never described itself has run no task.
    let nodes = snapshot
        .nodes
        .iter()
        .filter(|node| node.description.is_some());
    let queries: Vec<_> = nodes
        .map(|node| async move { (node.id, query_node(coordinator, node, name).await) })
        .collect();

    let mut findings = Findings::default();
    let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    while let Some((node, presence)) = responses.next().await {
        let nodes = match presence {
            Presence::Data => &mut findings.with_data,
            Presence::EmptyDirectory => &mut findings.with_empty_directory,
            Presence::Unknown => &mut findings.unreachable,
            Presence::Absent => continue,
        };
        nodes.insert(node);
    }
    findings
}

/// What one node has under the name of a volume.
enum Presence {
    /// A volume or a host directory that may have data.
    Data,
    /// A host directory without files.
    EmptyDirectory,
    /// Nothing that was ever in use.
    Absent,
    /// The node is down, or the query has failed.
    Unknown,
}

async fn query_node(coordinator: &Coordinator, node: &NodeView, name: &str) -> Presence {
    let Some(endpoint) = Endpoint::of(node) else {
        return Presence::Unknown;
    };
    let volume = match transfer::find(coordinator, &endpoint, name).await {
        Ok(Some(volume)) => volume,
        Ok(None) => return Presence::Absent,
        Err(_) => return Presence::Unknown,
    };

    match volume.copy {
        None => Presence::Data,
        // The engine reports an empty host directory as an unused copy.
        Some(CopyState::Unused) if directory_of(name).is_some() => Presence::EmptyDirectory,
        // A copy that a transfer has left was never in use.
        Some(_) => Presence::Absent,
    }
}

/// Returns the node to bind a volume to, or `None` if its first task may run on any node.
fn select_node(
    claim: &VolumeClaim,
    findings: Findings,
    eligible: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    // Prefer the data on the `eligible` nodes, on which the task may run. If they have none, a
    // named volume on another node counts, because its name means the same data everywhere. A host
    // directory on another node does not: the same path there is unrelated.
    let mut holders = &findings.with_data & eligible;
    if holders.is_empty() && directory_of(&claim.name).is_none() {
        holders = findings.with_data;
    }
    let has_unreachable_node = !findings.unreachable.is_disjoint(eligible);

    // A reader needs no binding if no node has the data yet, or if every eligible node has it.
    if !claim.binds() && (holders.is_empty() || eligible.is_subset(&holders)) {
        return None;
    }

    // The task can run nowhere else, and waits for that node if it is down.
    if eligible.len() == 1 && holders.is_subset(eligible) {
        return None;
    }

    // Only an operator can decide between several candidates.
    if has_unreachable_node || holders.len() > 1 {
        return Some(UNSELECTED_NODE);
    }
    if let Some(holder) = holders.first() {
        return Some(*holder);
    }

    // No node has data. If the operator has prepared the directory on some nodes only, the task
    // must run on one of them.
    let prepared = &findings.with_empty_directory & eligible;
    if prepared == *eligible {
        return None;
    }
    prepared.first().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::VolumeAccess::{Exclusive, Follower};

    const DIRECTORY: &str = "host-directory.srv.pg";
    const UNSELECTED: Option<u128> = Some(0);

    fn nodes(ids: &[u128]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::from_u128).collect()
    }

    #[test]
    fn volume_is_bound_to_its_only_data_or_waits_for_an_operator() {
        let none: &[u128] = &[];
        let all: &[u128] = &[1, 2, 3];

        for (name, access, eligible, with_data, empty, unreachable, expected) in [
            ("data", Exclusive, all, none, none, none, None),
            ("data", Exclusive, all, &[2], none, none, Some(2)),
            ("data", Exclusive, all, &[1, 2], none, none, UNSELECTED),
            ("data", Exclusive, all, none, none, &[3], UNSELECTED),
            ("data", Exclusive, all, &[2], none, &[3], UNSELECTED),
            ("data", Exclusive, &[2, 3], &[1, 2], none, none, Some(2)),
            ("data", Exclusive, &[1, 2], none, none, &[3], None),
            ("data", Exclusive, &[1], &[2], none, none, Some(2)),
            ("data", Follower, all, all, none, none, None),
            ("data", Follower, all, &[2], none, none, Some(2)),
            (DIRECTORY, Exclusive, &[1], &[2], none, none, None),
            (DIRECTORY, Exclusive, all, &[3], &[1, 2], none, Some(3)),
            (DIRECTORY, Exclusive, all, none, &[2], none, Some(2)),
            (DIRECTORY, Exclusive, all, none, all, none, None),
        ] {
            let claim = VolumeClaim {
                name: name.to_owned(),
                access,
                has_device: false,
            };
            let findings = Findings {
                with_data: nodes(with_data),
                with_empty_directory: nodes(empty),
                unreachable: nodes(unreachable),
            };

            let case = format!("{claim:?} on {eligible:?} with {findings:?}");
            let selected = select_node(&claim, findings, &nodes(eligible));
            assert_eq!(selected, expected.map(NodeId::from_u128), "{case}");
        }
    }
}
