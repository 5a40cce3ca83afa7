//! Notes about nodes that make the downtime of a volume's move long.
//!
//! A [pre-copy](crate::volumes) needs direct access to the files on both nodes.

use super::MAX_CONCURRENT_NODES;
use super::systems::NOTE_SEVERITY;
use crate::Snapshot;
use crate::volumes::transfer::pre_copy_obstacle;
use crate::volumes::{Coordinator, Endpoint};
use futures_util::{StreamExt, stream};
use peer_api_types::{Check, Finding, Severity};
use peer_engine::volumes::PreCopyRole;
use std::collections::BTreeSet;

/// Returns a note for each node that prevents the pre-copy of a bound volume.
pub async fn notes(coordinator: &Coordinator, snapshot: &Snapshot) -> Vec<Finding> {
    if snapshot.nodes.len() < 2 || snapshot.volumes.is_empty() {
        return Vec::new();
    }

    let sources = BTreeSet::from_iter(snapshot.volumes.iter().map(|view| view.binding.node));

    let mut checks = Vec::new();
    for node in &snapshot.nodes {
        let Some(description) = &node.description else {
            continue;
        };
        let endpoint = Endpoint {
            node: node.id,
            addr: description.addr,
            host: description.hostname.clone(),
        };

        // A source must also meet all conditions for a destination.
        let role = if sources.contains(&node.id) {
            PreCopyRole::Source
        } else {
            PreCopyRole::Destination
        };
        checks.push(check_node(coordinator, endpoint, role));
    }

    stream::iter(checks)
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .take_until(tokio::time::sleep(super::TIMEOUT))
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn check_node(
    coordinator: &Coordinator,
    node: Endpoint,
    role: PreCopyRole,
) -> Option<Finding> {
    // Other checks report a node or an engine that does not respond.
    let obstacle = pre_copy_obstacle(coordinator, &node, role).await.ok()??;

    let problem = format!("`peer volume move` stops a task for the whole copy, because {obstacle}");
    let fix = "change that, or plan for the downtime";
    let note = Finding {
        severity: Severity::from(NOTE_SEVERITY),
        ..Finding::warning(Check::from("volume-move"), problem, fix)
    };
    Some(note.on(node.host))
}
