//! Hides the engine's copies of cluster networks from clients.
//!
//! A [bridge](super) has another id than the cluster network, and outlives it until its last
//! container has stopped. A client that saw the bridge would take it for a local network of the
//! same name.

use crate::Api;
use crate::render::networks::driver;
use crate::render::raw_object::RawObject;
use peer_api_types::{Network, percent_encode};
use peer_model::engine::LABEL_NETWORK;
use peer_operations::SnapshotScope;
use peer_operations::engine_proxy::EngineProxy;
use std::collections::BTreeSet;

/// Returns whether an entry of the engine's network list is a bridge.
pub fn is_bridge(network: &RawObject) -> bool {
    let labels = network.object("Labels").unwrap_or_default();
    labels.get(LABEL_NETWORK).is_some()
}

/// Returns whether the engine resolves `reference` to a bridge.
pub async fn names_bridge(api: &Api, reference: &str) -> bool {
    let Some(engine) = &api.engine else {
        return false;
    };

    let path = format!("/networks/{}", percent_encode(reference));
    let found = engine.get_json::<RawObject>(&path).await;
    found.is_ok_and(|network| is_bridge(&network))
}

/// Returns the names of the engine's bridges, or nothing if the engine does not respond.
pub async fn names(engine: &EngineProxy) -> BTreeSet<String> {
    let networks: Vec<Network> = engine.get_json("/networks").await.unwrap_or_default();
    networks
        .into_iter()
        .filter(|network| network.labels.contains_key(LABEL_NETWORK))
        .map(|network| network.name)
        .collect()
}

/// Rewrites the events about bridges among the engine's event `lines`.
pub async fn translate_events(api: &Api, lines: &str) -> String {
    let mut translated = String::new();
    for line in lines.lines() {
        if let Some(event) = translate_event(api, line).await {
            translated.push_str(&event);
            translated.push('\n');
        }
    }
    translated
}

/// Returns the event as clients see it, or `None` to drop it. A container's connection to a bridge
/// is reported for the cluster network. All other events about a bridge are dropped.
async fn translate_event(api: &Api, line: &str) -> Option<String> {
    let mut event = RawObject::parse(line).unwrap_or_default();
    let network = match (&api.deps.bridges, network_id(&event)) {
        // If the lookup fails, the network may be a bridge, so `?` drops the event.
        (Some(bridges), Some(id)) => bridges.network_of(&id).await.ok()?,
        _ => None,
    };
    let Some(network) = network else {
        // The event is not about a bridge.
        return Some(line.to_owned());
    };

    if !matches!(
        event.get("Action"),
        Some(r#""connect""# | r#""disconnect""#)
    ) {
        return None;
    }

    let snapshot = api.agent.snapshot(SnapshotScope::NETWORKS).await.ok()?;
    let networks = snapshot.networks;
    let view = networks.iter().find(|view| view.object.id == network)?;
    event.edit_object("Actor", |actor| {
        actor.set("ID", &view.object.public_id().to_string());
        actor.edit_object("Attributes", |attributes| {
            attributes.set("name", &view.object.name);
            attributes.set("type", &driver(view));
        });
    });
    serde_json::to_string(&event).ok()
}

/// Returns the engine's id of the network that an event is about.
fn network_id(event: &RawObject) -> Option<String> {
    if event.get("Type") != Some(r#""network""#) {
        return None;
    }

    let actor = event.object("Actor")?;
    serde_json::from_str(actor.get("ID")?).ok()
}
