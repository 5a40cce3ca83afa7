//! Handlers for `/nodes`.

use super::volumes::standby;
use crate::filters::Filters;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult, FAILED_PRECONDITION};
use crate::{Api, lookup, render};
use peer_api_types::{NodeRole, StringMap, Warning, WarningCode};
use peer_core::io::{Reply, Request as CoreRequest, RequestError};
use peer_core::view::{NodeView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::record::Hlc;
use peer_model::trust::Role;
use peer_operations::volumes::VolumeError;
use peer_operations::{Selection, Snapshot, SnapshotScope};
use serde::Deserialize;
use std::collections::BTreeMap;

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

/// The body of an update: a `NodeSpec` without its unknown keys.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct UpdateBody {
    name: String,
    labels: StringMap,
    role: String,
    availability: String,
}

/// Handles `GET /nodes`.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    filters.validate("role", &["manager", "full", "worker"])?;
    filters.validate("membership", &["accepted", "pending"])?;

    let snapshot = api.agent.snapshot(SnapshotScope::NODES).await?;
    let nodes: Vec<_> = snapshot
        .nodes
        .iter()
        .filter(|node| matches(&filters, node))
        .map(|node| render::nodes::node(node, &snapshot.cluster.trust_root))
        .collect();
    response::ok(&nodes)
}

/// Returns whether a node passes the filters. A role has Docker's name and peer's.
fn matches(filters: &Filters, node: &NodeView) -> bool {
    let description = node.description.as_ref();
    let hostname = description.map_or("", |description| &description.hostname);
    let no_labels = BTreeMap::new();
    let engine_labels = description.map_or(&no_labels, |description| &description.engine_labels);
    let has_role = filters.equals("role", render::nodes::role(node.role).as_str())
        || filters.equals("role", node.role.as_str());

    has_role
        && filters.has_prefix("id", &node.id.to_string())
        && filters.has_prefix("name", hostname)
        && filters.matches_labels("label", engine_labels)
        && filters.matches_labels("node.label", &node.spec.labels)
        // Every listed node is accepted, so `membership=pending` matches none.
        && filters.equals("membership", "accepted")
}

/// Handles `GET /nodes/ID`.
pub async fn inspect(api: &Api, node: &str) -> ApiResult {
    let snapshot = api
        .agent
        .select(SnapshotScope::NODES, Selection::node(node))
        .await?;
    let node = lookup::node(&snapshot, node)?;
    response::ok(&render::nodes::node(node, &snapshot.cluster.trust_root))
}

/// Handles `POST /nodes/ID/update`. With the parameter `force`, it skips the check of a drain.
pub async fn update(api: &Api, node: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let spec: UpdateBody = request::json(&call.body)?;
    let snapshot = api
        .agent
        .select(SnapshotScope::NODES, Selection::node(node))
        .await?;
    let node = lookup::node(&snapshot, node)?;

    let role = match NodeRole::from(spec.role.to_ascii_lowercase().as_str()) {
        NodeRole::Manager => Role::Full,
        NodeRole::Worker => Role::Worker,
        NodeRole::Other(_) => {
            return Err(ApiError::invalid(format!("invalid Role: {:?}", spec.role)));
        }
    };

    let availability = spec.availability.as_str();
    let swarm_text = format!("invalid Availability: {availability:?}");
    let availability = availability
        .parse::<Availability>()
        .map_err(|e| ApiError::from(e).with_swarm_prefix(&swarm_text))?;

    if availability == Availability::Drain && !query.flag("force") {
        let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;
        if let Some(reason) = peer_operations::drain::refusal(&cluster, node.id) {
            return Err(ApiError::invalid(reason));
        }
    }

    let receipt = api
        .agent
        .request(CoreRequest::UpdateNode {
            id: node.id,
            version: Some(query.version("node", node.index)?),
            availability: Some(availability),
            labels: Some(spec.labels),
            name: Some(spec.name),
            role: Some(role),
        })
        .await?;
    response::updated(receipt)
}

/// Handles `DELETE /nodes/ID`. With the parameter `version`, it fails if the node has changed.
pub async fn remove(api: &Api, node: &str, call: &ParsedRequest) -> ApiResult {
    let force = call.query.flag("force");
    let snapshot = api.agent.snapshot(SnapshotScope::VOLUMES).await?;
    let node = lookup::node(&snapshot, node)?;
    let id = node.id;
    let version = call.query.optional_version("node", node.index)?;

    // The agent stops if it removes its own node, so these queries come first.
    let trust_warnings =
        super::trust::tokens::removal_warnings(api, snapshot.cluster.id, node).await?;
    let https_warnings = api
        .agent
        .query(move |core| core.query().https_removal_warnings(id))
        .await?;
    let removed = request_removal(api, id, version, force).await;
    let mut receipt = removed.map_err(|error| removal_error(id, error))?;

    // Warn about each volume whose data is on the removed node.
    for view in &snapshot.volumes {
        if view.binding.node == id {
            let warning = Warning::new(WarningCode::General, lost_volume_advice(view, &snapshot));
            receipt.warnings.push(warning);
        }
    }
    receipt.warnings.extend(trust_warnings);
    receipt.warnings.extend(https_warnings);

    response::updated(receipt)
}

/// Explains how to continue with a volume whose node has just been removed.
fn lost_volume_advice(view: &VolumeView, snapshot: &Snapshot) -> String {
    if let Some(advice) = standby::lost_primary_advice(view, snapshot) {
        return advice;
    }

    let error = VolumeError::SourceRemoved {
        volume: view.binding.name.clone(),
        host: view.hostname.clone(),
    };
    error.to_string()
}

/// Removes the node `id`, unless it no longer has the given `version`.
async fn request_removal(api: &Api, id: NodeId, version: Option<Hlc>, force: bool) -> Reply {
    if let Some(version) = version {
        let request = CoreRequest::remove_unchanged_node(id, version, force);
        let reply = api.agent.request(request).await;

        // A leader of an older release cannot check the version, and gets the plain request below.
        if !matches!(reply, Err(RequestError::UnknownRequest)) {
            return reply;
        }
    }

    let request = CoreRequest::RemoveNode { id, force };
    api.agent.request(request).await
}

/// Adds Swarm's text to the error for a node that the cluster cannot do without.
fn removal_error(id: NodeId, error: RequestError) -> ApiError {
    match error {
        RequestError::LastNode { .. } | RequestError::RemovesLastFullNode { .. } => {
            ApiError::from(error).with_swarm_prefix(&format!(
                "{FAILED_PRECONDITION}node {id} is a cluster manager and is a member of the raft \
                 cluster. It must be demoted to worker before removal"
            ))
        }
        other => other.into(),
    }
}

/// Handles `GET /peer/nodes/ID/drain-plan`.
pub async fn plan_drain(api: &Api, reference: &str) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let node = lookup::node(&snapshot, reference)?.id;
    response::ok(&peer_operations::drain::plan(&snapshot, node))
}
