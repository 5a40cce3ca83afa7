//! Handlers for `/nodes`.

use crate::backend::SnapshotScope;
use crate::filters::Filters;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::volumes::VolumeError;
use crate::{Api, lookup, render};
use peer_api_types::{NodeRole, NodeSpec, Warning, WarningCode};
use peer_core::io::Request as CoreRequest;
use peer_model::node::Availability;
use std::collections::BTreeMap;

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

/// Handles `GET /nodes`.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    // Every node is both a manager and a worker, so a valid role filter matches all nodes.
    filters.validate("role", &["manager", "worker"])?;
    filters.validate("membership", &["accepted", "pending"])?;
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    let no_labels = BTreeMap::new();
    let matching = snapshot.nodes.iter().filter(|node| {
        let description = node.description.as_ref();
        filters.has_prefix("id", &node.id.to_string())
            && filters.has_prefix("name", description.map_or("", |description| &description.hostname))
            && filters.matches_labels("label", description.map_or(&no_labels, |description| &description.engine_labels))
            && filters.matches_labels("node.label", &node.spec.labels)
            && filters.equals("membership", "accepted")
    });
    response::ok(&matching.map(|node| render::node::node(node, &api.deps.ca)).collect::<Vec<_>>())
}

/// Handles `GET /nodes/ID`.
pub async fn inspect(api: &Api, node: &str) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    response::ok(&render::node::node(lookup::node(&snapshot, node)?, &api.deps.ca))
}

/// Handles `POST /nodes/ID/update`. Only availability and labels can change.
pub async fn update(api: &Api, node: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let spec: NodeSpec = request::json(&call.body)?;
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    let node = lookup::node(&snapshot, node)?;
    let hostname = node.description.as_ref().map_or("", |description| &description.hostname);
    if !spec.name.is_empty() && spec.name != hostname {
        return Err(ApiError::invalid_field(
            "Name",
            format!("cannot rename the node: its name is its hostname ({hostname})"),
        ));
    }
    match NodeRole::from(spec.role.as_str().to_ascii_lowercase().as_str()) {
        NodeRole::Manager => {}
        NodeRole::Worker => {
            return Err(ApiError::invalid_field(
                "Role",
                "cannot demote a node: every node is a manager, and the voters are chosen automatically; \
                 to move tasks off a node, use --availability drain",
            ));
        }
        NodeRole::Other(_) => return Err(ApiError::invalid(format!("invalid Role: {:?}", spec.role.as_str()))),
    }
    let availability: Availability = spec.availability.as_str().parse()?;
    let receipt = api
        .backend
        .request(CoreRequest::UpdateNode {
            id: node.id,
            version: Some(query.version("node", node.index)?),
            availability: Some(availability),
            labels: Some(spec.labels),
        })
        .await?;
    response::updated(receipt)
}

/// Handles `DELETE /nodes/ID`.
pub async fn remove(api: &Api, node: &str, call: &ParsedRequest) -> ApiResult {
    let force = call.query.flag("force");
    let snapshot = api.backend.snapshot(SnapshotScope::VOLUMES).await?;
    let id = lookup::node(&snapshot, node)?.id;
    let mut receipt = api.backend.request(CoreRequest::RemoveNode { id, force }).await?;
    let bound = snapshot.volumes.iter().filter(|view| view.binding.node == id);
    receipt.warnings.extend(bound.map(|view| {
        let error = VolumeError::SourceRemoved { volume: view.binding.name.clone(), host: view.hostname.clone() };
        Warning::new(WarningCode::General, error.to_string())
    }));
    response::updated(receipt)
}
