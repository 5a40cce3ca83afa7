//! Handlers for `/nodes`.

use crate::backend::Want;
use crate::filters::Filters;
use crate::request::{self, Call};
use crate::response::{self, Answer, Failure};
use crate::{Api, lookup, render};
use peer_core::io::Request as CoreRequest;
use peer_model::node::Availability;
use serde::Deserialize;
use std::collections::BTreeMap;

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

/// Handles `GET /nodes`.
pub async fn list(api: &Api, call: &Call) -> Answer {
    let filters = Filters::of(&call.query, FILTERS)?;
    // Every node is both a manager and a worker, so a valid role filter matches all nodes.
    filters.check("role", &["manager", "worker"])?;
    filters.check("membership", &["accepted", "pending"])?;
    let snapshot = api.backend.snapshot(Want::NODES).await?;
    let no_labels = BTreeMap::new();
    let shown = snapshot.nodes.iter().filter(|node| {
        let fact = node.fact.as_ref();
        filters.begins("id", &node.id.to_string())
            && filters.begins("name", fact.map_or("", |fact| &fact.hostname))
            && filters.labels("label", fact.map_or(&no_labels, |fact| &fact.engine_labels))
            && filters.labels("node.label", &node.policy.labels)
            && filters.equals("membership", "accepted")
    });
    response::ok(&shown.map(|node| render::node::node(node, &api.extra.ca)).collect::<Vec<_>>())
}

/// Handles `GET /nodes/ID`.
pub async fn inspect(api: &Api, node: &str) -> Answer {
    let snapshot = api.backend.snapshot(Want::NODES).await?;
    response::ok(&render::node::node(lookup::node(&snapshot, node)?, &api.extra.ca))
}

/// Docker's `NodeSpec`: the body of a node update.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeSpec {
    #[serde(default)]
    name: String,
    labels: Option<BTreeMap<String, String>>,
    #[serde(default)]
    role: String,
    #[serde(default)]
    availability: String,
}

/// Handles `POST /nodes/ID/update`. Only availability and labels can change.
pub async fn update(api: &Api, node: &str, call: &Call) -> Answer {
    let query = &call.query;
    let spec: NodeSpec = request::json(&call.body)?;
    let snapshot = api.backend.snapshot(Want::NODES).await?;
    let node = lookup::node(&snapshot, node)?;
    let hostname = node.fact.as_ref().map_or("", |fact| &fact.hostname);
    if !spec.name.is_empty() && spec.name != hostname {
        return Err(Failure::invalid(format!(
            "Name: a node's name is its host name ({hostname}), which can't be changed here"
        )));
    }
    match spec.role.to_ascii_lowercase().as_str() {
        "manager" => {}
        "worker" => {
            return Err(Failure::invalid(
                "Role: there is nothing to demote: every node can lead, and the voters are chosen among the live nodes; \
                 to keep tasks off a node use --availability drain",
            ));
        }
        _ => return Err(Failure::invalid(format!("invalid Role: {:?}", spec.role))),
    }
    let availability: Availability = spec.availability.parse().map_err(Failure::invalid)?;
    let accepted = api
        .backend
        .request(CoreRequest::UpdateNode {
            id: node.id,
            version: Some(query.version("node", node.index)?),
            availability: Some(availability),
            labels: Some(spec.labels.unwrap_or_default()),
        })
        .await?;
    response::updated(&accepted)
}

/// Handles `DELETE /nodes/ID`.
pub async fn remove(api: &Api, node: &str, call: &Call) -> Answer {
    let force = call.query.flag("force");
    let snapshot = api.backend.snapshot(Want::NODES).await?;
    let id = lookup::node(&snapshot, node)?.id;
    response::updated(&api.backend.request(CoreRequest::RemoveNode { id, force }).await?)
}
