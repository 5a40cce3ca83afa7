//! Local bridge networks that implement the cluster's networks.
//!
//! A bridge is created for its first local container and removed after its last local container. A
//! bridge has the label `peer.network`. A network without that label is never modified.
//!
//! The node's [`Router`] connects its bridges to the other nodes. A container is created only after
//! the router has connected to all of the container's bridges. Without a router, bridges are local
//! to the node.
//!
//! A node-local network, such as one with the driver `macvlan`, has the same lifetime and labels as
//! a bridge, but is never connected to the router.
//!
//! A bridge has its network's name. While the engine is in a Swarm, a new bridge gets a suffix,
//! because Swarm can create an overlay of the same name on any node at any time.
//!
//! This file has the types and the queries. `creation` and `removal` change the bridges.
//!
//! A separate daemon configures the router.

mod bridges;
mod conflict;
mod creation;
mod removal;
mod state;

pub use bridges::Bridges;
pub(super) use state::NetworkState;

use super::{CALL_TIMEOUT, DockerEngine, bridge_spec, create, status, to_op_error};
use bollard::models::{
    ContainerSummary, Network, NetworkConnectRequest, NetworkCreateRequest, NetworkInspect,
};
use bollard::query_parameters::{InspectNetworkOptions, ListNetworksOptions};
use futures_util::future::BoxFuture;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, LABEL_CLUSTER, LABEL_NETWORK, LABEL_TASK, OpError,
};
use peer_model::ids::ObjectId;
use peer_model::networks::Ipv4Net;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

/// Returns the name of a network's bridge on an engine that is also in a Swarm.
pub fn name_beside_swarm(network: &str) -> String {
    format!("{network}.peer")
}

/// The result of connecting the router to a bridge.
pub type ConnectFuture = BoxFuture<'static, Result<(), Box<dyn std::error::Error + Send + Sync>>>;

/// The driver's access to the node's router.
pub struct Router {
    /// Waits until the router is connected to a network's bridge. Fails after a few seconds.
    pub connect: Box<dyn Fn(ObjectId) -> ConnectFuture + Send + Sync>,
    /// A directory for the `resolv.conf` files of containers. It must persist across reboots.
    pub resolv_conf_dir: PathBuf,
}

/// A network of the engine that implements a cluster network.
#[derive(Debug, Clone)]
pub struct Bridge {
    /// The engine's id for the bridge.
    pub id: String,
    /// The engine's name for the bridge.
    pub name: String,
    /// The cluster network, which may have been removed.
    pub network: ObjectId,
}

/// Prevents the removal of some networks until this guard is dropped.
pub struct NetworkGuard {
    engine: DockerEngine,
    /// The name of each cluster network, and the name of its bridge on the engine.
    names: Vec<(String, String)>,
}

impl NetworkGuard {
    /// Returns the name under which the engine has the cluster network `name`. Returns other names
    /// unchanged.
    pub fn engine_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.names
            .iter()
            .find(|(cluster, _)| cluster == name)
            .map_or(name, |(_, engine)| engine)
    }
}

impl Drop for NetworkGuard {
    fn drop(&mut self) {
        for (_, name) in &self.names {
            self.engine.inner.networks.release(name);
        }
    }
}

/// A network on the engine.
#[derive(Debug, Default)]
pub(super) struct EngineNetwork {
    /// The engine's id for the network.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// True if the network gives no access to the outside.
    pub internal: bool,
    /// The network's labels.
    pub labels: HashMap<String, String>,
    /// The network's IPv4 subnets.
    pub subnets: Vec<Ipv4Net>,
    /// The router's address, if this is the bridge of a cluster network.
    pub router: Option<Ipv4Addr>,
}

impl EngineNetwork {
    /// Returns true if this is a bridge of `owner`'s cluster.
    pub fn belongs_to(&self, owner: ContainerOwner) -> bool {
        self.labels.contains_key(LABEL_NETWORK)
            && self.labels.get(LABEL_CLUSTER) == Some(&owner.cluster.to_string())
    }

    /// Returns `None` unless this network implements a cluster network.
    fn bridge(&self) -> Option<Bridge> {
        Some(Bridge {
            id: self.id.clone(),
            name: self.name.clone(),
            network: self.labels.get(LABEL_NETWORK)?.parse().ok()?,
        })
    }

    /// Returns true if the label `key` has the same value here as in `request`.
    fn has_label_of(&self, request: &NetworkCreateRequest, key: &str) -> bool {
        self.labels.get(key) == request.labels.as_ref().and_then(|labels| labels.get(key))
    }
}

impl From<Network> for EngineNetwork {
    fn from(network: Network) -> Self {
        let configs = network
            .ipam
            .and_then(|ipam| ipam.config)
            .unwrap_or_default();
        let router = configs.iter().find_map(|config| {
            let auxiliary = config.auxiliary_addresses.as_ref()?;
            auxiliary.get(bridge_spec::ROUTER_ADDRESS)?.parse().ok()
        });

        Self {
            router,
            id: network.id.unwrap_or_default(),
            name: network.name.unwrap_or_default(),
            internal: network.internal.unwrap_or_default(),
            labels: network.labels.unwrap_or_default(),
            subnets: configs
                .into_iter()
                .filter_map(|config| config.subnet?.parse().ok())
                .collect(),
        }
    }
}

impl From<NetworkInspect> for EngineNetwork {
    fn from(network: NetworkInspect) -> Self {
        Self::from(Network {
            id: network.id,
            name: network.name,
            internal: network.internal,
            labels: network.labels,
            ipam: network.ipam,
            ..Default::default()
        })
    }
}

impl DockerEngine {
    pub(super) fn router(&self) -> Option<Arc<Router>> {
        self.inner.networks.router()
    }

    /// Returns the engine's network with this name, if it exists.
    async fn network(&self, name: &str) -> Result<Option<EngineNetwork>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        let network = match client
            .inspect_network(name, None::<InspectNetworkOptions>)
            .await
        {
            Ok(network) => EngineNetwork::from(network),
            Err(error) if status(&error) == Some(404) => return Ok(None),
            Err(error) => return Err(to_op_error(&error)),
        };

        // The engine also matches id prefixes, so check the name.
        Ok((network.name == name).then_some(network))
    }

    pub(super) async fn list_networks(&self) -> Result<Vec<EngineNetwork>, OpError> {
        let networks = self.list_network_details().await?;
        Ok(networks.into_iter().map(EngineNetwork::from).collect())
    }

    async fn list_network_details(&self) -> Result<Vec<Network>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        let listed = client.list_networks(None::<ListNetworksOptions>).await;
        listed.map_err(|error| to_op_error(&error))
    }

    /// Connects the container to all its networks except the one that was set at creation.
    pub(super) async fn connect_networks(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        let primary = create::primary_network(&plan.networks).map(|network| &network.name);
        for network in &plan.networks {
            if Some(&network.name) == primary {
                continue;
            }

            let endpoint_config = Some(create::endpoint(plan, network));
            let request = NetworkConnectRequest {
                container: plan.name.clone(),
                endpoint_config,
            };

            let client = self.client(CALL_TIMEOUT)?;
            match client.connect_network(&network.name, request).await {
                Err(error) if is_connected_already(&error) => {}
                other => other.map_err(|error| to_op_error(&error))?,
            }
        }
        Ok(())
    }
}

/// Returns true if the container belongs to a task.
pub(super) fn is_task(container: &ContainerSummary) -> bool {
    container
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(LABEL_TASK))
}

/// Returns the names of the networks that a listed container refers to.
pub(super) fn network_names(container: &ContainerSummary) -> Vec<String> {
    let settings = container.network_settings.as_ref();
    match settings.and_then(|settings| settings.networks.as_ref()) {
        Some(networks) => networks.keys().cloned().collect(),
        None => Vec::new(),
    }
}

fn is_connected_already(error: &bollard::errors::Error) -> bool {
    match error {
        bollard::errors::Error::DockerResponseServerError {
            status_code: 403 | 409,
            message,
        } => message.contains("already exists in network"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::creation::creation_error;
    use super::*;

    #[test]
    fn exhausted_pools_error_names_the_engine_setting() {
        let convert = |message: &str| {
            let message = message.to_owned();
            creation_error(
                "front",
                &bollard::errors::Error::DockerResponseServerError {
                    status_code: 404,
                    message,
                },
            )
        };
        for message in [
            "could not find an available, non-overlapping IPv4 address pool among the defaults to assign to the network",
            "all predefined address pools have been fully subnetted",
        ] {
            assert!(
                matches!(convert(message), OpError::Refused(text) if text.contains("default-address-pools"))
            );
        }
        assert_eq!(convert("no"), OpError::Refused("no".to_owned()));
    }
}
