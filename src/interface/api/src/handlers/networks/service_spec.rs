//! Resolution of the networks that a service's spec names.

use super::list_cluster_networks;
use crate::Api;
use crate::handlers::service_error;
use crate::response::ApiError;
use peer_core::view::NetworkView;
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK, SpecError, SwarmError};

/// Replaces network names in a service spec with network ids, as the Docker daemon does. Fails if
/// the spec names the ingress network.
pub async fn resolve_network_ids(api: &Api, targets: Vec<&mut String>) -> Result<(), ApiError> {
    if targets.is_empty() {
        return Ok(());
    }

    let cluster_networks = list_cluster_networks(api).await?;
    for target in targets {
        if [HOST_NETWORK, BRIDGE_NETWORK].contains(&target.as_str()) {
            continue;
        }
        // The core rejects an unknown network when it validates the spec.
        let Some(view) = find_target(&cluster_networks, target) else {
            continue;
        };

        if view.is_ingress {
            return Err(explicit_ingress_error(&view.object.name));
        }
        *target = view.object.public_id().to_string();
    }

    Ok(())
}

/// Returns the network with the name `target`, or else the only one whose id starts with it.
fn find_target<'a>(networks: &'a [NetworkView], target: &str) -> Option<&'a NetworkView> {
    if let Some(view) = networks.iter().find(|view| view.object.name == target) {
        return Some(view);
    }

    let has_prefix = |view: &&NetworkView| view.object.public_id().to_string().starts_with(target);
    match networks.iter().filter(has_prefix).collect::<Vec<_>>()[..] {
        [only] => Some(only),
        _ => None,
    }
}

/// Returns the error for a service whose spec names the ingress network.
fn explicit_ingress_error(name: &str) -> ApiError {
    let swarm_text =
        format!("Service cannot be explicitly attached to the ingress network {name:?}");
    let error = SpecError::new(
        "TaskTemplate.Networks",
        "the ingress network is built in: publish a port instead",
    );
    service_error::to_api_error(
        error
            .in_swarm(SwarmError::InvalidArgument, swarm_text)
            .into(),
    )
}
