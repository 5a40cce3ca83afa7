//! Notes about nodes whose volumes can move only with a long downtime.

use super::MAX_CONCURRENT_NODES;
use super::systems::NOTE_SEVERITY;
use crate::volumes::Endpoint;
use crate::volumes::transfer::pre_copy_obstacle;
use crate::{Api, Snapshot};
use futures_util::{StreamExt, stream};
use peer_api_types::{Check, Finding, Severity};
use peer_engine::volumes::PreCopyRole;
use std::collections::BTreeMap;

/// Returns a note for each node that has a bound volume and cannot send a pre-copy.
pub async fn notes(api: &Api, snapshot: &Snapshot) -> Vec<Finding> {
    if snapshot.nodes.len() < 2 {
        return Vec::new();
    }

    let mut sources = BTreeMap::new();
    for view in &snapshot.volumes {
        if let Ok(source) = Endpoint::of_volume(snapshot, &view.binding.name) {
            sources.insert(source.node, source);
        }
    }

    stream::iter(sources.into_values())
        .map(|source| check_source(api, source))
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .take_until(tokio::time::sleep(super::TIMEOUT))
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn check_source(api: &Api, source: Endpoint) -> Option<Finding> {
    // Other checks report a node or an engine that does not respond.
    let obstacle = pre_copy_obstacle(api, &source, PreCopyRole::Source)
        .await
        .ok()??;

    let problem = format!("`peer volume move` stops a task for the whole copy, because {obstacle}");
    let fix = "change that, or plan for the downtime";
    let note = Finding {
        severity: Severity::from(NOTE_SEVERITY),
        ..Finding::warning(Check::from("volume-move"), problem, fix)
    };
    Some(note.on(source.host))
}
