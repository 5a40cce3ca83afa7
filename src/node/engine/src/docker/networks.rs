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

mod conflict;
mod state;

pub(super) use state::NetworkState;

use super::attachments::{self, NetworkClaim, NetworkRequest};
use super::bridge_spec;
use super::stale_bridges;
use super::{CALL_TIMEOUT, DockerEngine, create, refused, routes, status, to_op_error};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, LocalNodeState, Mount, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest, NetworkInspect,
};
use bollard::query_parameters::{
    InspectNetworkOptions, ListContainersOptionsBuilder, ListNetworksOptions,
};
use conflict::{Conflict, Removal};
use futures_util::future::{BoxFuture, try_join_all};
use peer_io_util::task;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, LABEL_CLUSTER, LABEL_NETWORK, LABEL_TASK, OpError,
};
use peer_model::ids::ObjectId;
use peer_model::networks::{Attachments, Ipv4Net, is_node_local, overlaps};
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::DnsConfig;
use state::{ChangeGuard, Lookup};
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The only overlay driver option that also applies to a bridge.
pub const MTU: &str = "com.docker.network.driver.mtu";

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

/// Connects the engine's bridges to the cluster network, and provides them to standalone containers
/// (`docker run --network`).
#[derive(Clone)]
pub struct Bridges {
    engine: DockerEngine,
    owner: ContainerOwner,
}

impl Bridges {
    /// Creates a handle that manages networks on `engine` for `owner`.
    pub fn new(engine: DockerEngine, owner: ContainerOwner) -> Self {
        Self { engine, owner }
    }

    /// Sets the node's router, and sends the node's standalone containers to `reports` until `stop`
    /// is cancelled. Call this before any container is created.
    pub fn start(
        &self,
        router: Option<Router>,
        reports: mpsc::Sender<Attachments>,
        stop: CancellationToken,
    ) {
        self.engine.inner.networks.set_router(router);

        if self.has_router() {
            let watcher = attachments::watch(self.engine.clone(), self.owner, reports);
            task::spawn(stop.run_until_cancelled_owned(watcher));
        } else {
            // An earlier run may have had a router. Fails only if the agent has exited.
            let _ = reports.try_send(Attachments::default());
        }
    }

    /// Returns true if the node takes part in the cluster network.
    pub fn has_router(&self) -> bool {
        self.engine.router().is_some()
    }

    /// Reports `network` as in use, so that the leader allocates this node's addresses on it.
    pub fn request(&self, network: ObjectId) -> NetworkRequest {
        NetworkRequest::new(self.engine.clone(), network)
    }

    /// Reports that a container is starting on `network`.
    pub fn claim(&self, network: ObjectId) -> NetworkClaim {
        NetworkClaim::new(self.engine.clone(), network)
    }

    /// Creates the missing networks. They are not removed while the returned guard exists.
    pub async fn ensure(&self, networks: &[ResolvedNetwork]) -> Result<NetworkGuard, OpError> {
        self.engine.reserve_networks(self.owner, networks).await
    }

    /// Returns the mount of a `resolv.conf` if a container with the settings `own` needs one to
    /// resolve the names on `networks`.
    pub fn resolv_conf_mount(
        &self,
        networks: &[ResolvedNetwork],
        own: &DnsConfig,
    ) -> Result<Option<Mount>, OpError> {
        self.engine.resolv_conf_mount(networks, own)
    }

    /// Returns the name of the existing bridge of the cluster network `name`, or else `name`.
    pub async fn engine_name(&self, name: &str) -> String {
        match self.engine.network(&name_beside_swarm(name)).await {
            Ok(Some(bridge)) if bridge.belongs_to(self.owner) => bridge.name,
            _ => name.to_owned(),
        }
    }

    /// Lists the engine's bridges.
    pub async fn list(&self) -> Result<Vec<Bridge>, OpError> {
        let networks = self.engine.list_networks().await?;
        Ok(networks.iter().filter_map(EngineNetwork::bridge).collect())
    }

    /// Returns the cluster network of the current or recently removed bridge with the engine's `id`.
    ///
    /// # Errors
    /// Fails if `id` is new, and the engine does not list its networks.
    pub async fn network_of(&self, id: &str) -> Result<Option<ObjectId>, OpError> {
        let state = &self.engine.inner.networks;
        match state.look_up(id) {
            Lookup::Bridge(network) => return Ok(Some(network)),
            Lookup::OtherNetwork => return Ok(None),
            Lookup::Unknown => {}
        }

        let networks = self.engine.list_networks().await?;
        Ok(state.record_listing(networks, id))
    }

    /// Removes the network if no local container uses it.
    pub async fn remove_if_unused(&self, name: &str) {
        self.engine
            .remove_unused_networks(self.owner, vec![name.to_owned(), name_beside_swarm(name)])
            .await;
    }

    /// Disconnects all containers from the cluster's bridges and removes those. Does nothing
    /// without a router, because other agents may then share the engine.
    pub async fn remove_all(&self) -> Result<(), OpError> {
        let Some(router) = self.engine.router() else {
            return Ok(());
        };

        // The directory exists only if a container has needed it.
        let _ = std::fs::remove_dir_all(&router.resolv_conf_dir);

        let _changes = self.engine.inner.networks.lock_changes().await;

        // After a failure, the other bridges are still removed. The first error is returned.
        let mut result = Ok(());
        for network in self.engine.list_networks().await? {
            if network.belongs_to(self.owner) {
                let removed = self
                    .engine
                    .disconnect_and_remove(self.owner, &network)
                    .await;
                result = result.and(removed);
            }
        }
        result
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

/// What became of the network that had the name of a required bridge.
enum Existing {
    /// It can serve as the bridge.
    Kept,
    /// It was in conflict with the bridge, and has been removed.
    Removed,
}

impl DockerEngine {
    pub(super) fn router(&self) -> Option<Arc<Router>> {
        self.inner.networks.router()
    }

    /// Creates the missing networks, waits for the router to connect to them, and returns a guard
    /// that prevents their removal.
    pub(super) async fn reserve_networks(
        &self,
        owner: ContainerOwner,
        networks: &[ResolvedNetwork],
    ) -> Result<NetworkGuard, OpError> {
        let state = &self.inner.networks;
        let mut guard = NetworkGuard {
            engine: self.clone(),
            names: Vec::new(),
        };
        if networks.is_empty() {
            return Ok(guard);
        }

        // One lock for all networks lets each container start as soon as its own bridges exist.
        let changes = state.lock_changes().await;
        for network in networks {
            let name = self.choose_name(&network.name).await?;
            let renamed = ResolvedNetwork {
                name: name.clone(),
                ..network.clone()
            };
            self.ensure_network(&changes, owner, &renamed).await?;

            state.reserve(&changes, name.clone());
            guard.names.push((network.name.clone(), name));
        }
        drop(changes);

        let routed = networks.iter().filter(|network| network.overlay.is_some());
        try_join_all(routed.map(|network| self.connect_router(network))).await?;
        Ok(guard)
    }

    /// Returns the name of the existing bridge of a cluster network, or the name for a new one.
    async fn choose_name(&self, name: &str) -> Result<String, OpError> {
        let is_bridge = |found: EngineNetwork| found.labels.contains_key(LABEL_NETWORK);
        if self.network(name).await?.is_some_and(is_bridge) {
            return Ok(name.to_owned());
        }

        let suffixed = name_beside_swarm(name);
        if self.network(&suffixed).await?.is_some_and(is_bridge) {
            return Ok(suffixed);
        }

        let info = self.system_info().await?;
        let state = info.swarm.and_then(|swarm| swarm.local_node_state);
        let is_in_swarm = !matches!(
            state,
            None | Some(LocalNodeState::EMPTY | LocalNodeState::INACTIVE)
        );
        Ok(if is_in_swarm {
            suffixed
        } else {
            name.to_owned()
        })
    }

    /// Waits until the router is connected to the network's bridge. Fails with a timeout, which the
    /// worker retries.
    async fn connect_router(&self, network: &ResolvedNetwork) -> Result<(), OpError> {
        let Some(router) = self.router() else {
            return Ok(());
        };
        (router.connect)(network.id).await.map_err(|error| {
            OpError::TimedOut(format!(
                "the router has not connected to network {}: {error}",
                network.name
            ))
        })
    }

    /// Creates a network unless a usable one exists.
    async fn ensure_network(
        &self,
        changes: &ChangeGuard<'_>,
        owner: ContainerOwner,
        network: &ResolvedNetwork,
    ) -> Result<(), OpError> {
        let Some(spec) = &network.spec_json else {
            return Err(refused(format!("network {} was removed", network.name)));
        };

        let request = if is_node_local(spec) {
            let config = match bridge_spec::config_from(network, spec)? {
                Some(name) => self.config_network(&name).await?,
                None => Network::default(),
            };
            bridge_spec::node_local_request(owner.cluster, network, spec, config)?
        } else {
            bridge_spec::request(owner.cluster, network, spec)?
        };

        for is_last_attempt in [false, true] {
            if let Some(existing) = self.network(&network.name).await? {
                let resolved = self.resolve_conflict(changes, &existing, network, &request);
                match resolved.await? {
                    Existing::Kept => return Ok(()),
                    Existing::Removed => {}
                }
            }
            if let Some(overlay) = &network.overlay {
                self.make_room(changes, network, overlay.subnet.prefix)
                    .await?;
            }

            let client = self.client(CALL_TIMEOUT)?;
            match client.create_network(request.clone()).await {
                Ok(_) => return Ok(()),
                // Another agent on this engine created the network first. Inspect the network
                // again.
                Err(error) if status(&error) == Some(409) && !is_last_attempt => {}
                Err(error) => return Err(creation_error(&network.name, &error)),
            }
        }
        Ok(())
    }

    /// Returns the engine's configuration network with this name.
    async fn config_network(&self, name: &str) -> Result<Network, OpError> {
        // The name is not validated, so it must not become a part of a request's path.
        let networks = self.list_network_details().await?;
        let found = networks
            .into_iter()
            .find(|found| found.config_only == Some(true) && found.name.as_deref() == Some(name));

        found.ok_or_else(|| {
            refused(format!(
                "configuration network {name:?} does not exist: create it on this node with \
                 `docker network create --config-only`"
            ))
        })
    }

    /// Removes `existing` if it differs from the bridge that `network` needs. Fails if it can be
    /// neither removed nor used.
    async fn resolve_conflict(
        &self,
        changes: &ChangeGuard<'_>,
        existing: &EngineNetwork,
        network: &ResolvedNetwork,
        request: &NetworkCreateRequest,
    ) -> Result<Existing, OpError> {
        let has_router = self.router().is_some();
        let Some(conflict) = Conflict::find(existing, network, request, has_router) else {
            return Ok(Existing::Kept);
        };

        if let Some(removal) = conflict.removal() {
            let was_removed = self.remove_if_idle(changes, existing, removal).await?;
            if was_removed {
                return Ok(Existing::Removed);
            }
        }

        conflict.check_tolerable(network)?;
        Ok(Existing::Kept)
    }

    /// Removes stale bridge devices, and idle cluster bridges that overlap `subnet`. Fails if a
    /// route or a bridge in use conflicts with it.
    async fn make_room(
        &self,
        changes: &ChangeGuard<'_>,
        network: &ResolvedNetwork,
        subnet: Ipv4Net,
    ) -> Result<(), OpError> {
        let name = &network.name;

        // Only a node with a router has the engine to itself, and in its own namespace.
        if self.router().is_some() {
            let networks = self.list_network_details().await?;
            stale_bridges::remove(&networks, network, subnet).await?;
        }

        if !routes::has_overlap(subnet) {
            return Ok(());
        }

        for other in self.list_networks().await? {
            let overlapping = other
                .subnets
                .iter()
                .find(|prefix| overlaps(**prefix, subnet));
            let Some(prefix) = overlapping else {
                continue;
            };

            let conflict = format!(
                "subnet {subnet} of network {name} overlaps {prefix} of network {} on this node: \
                 remove that network, or choose another subnet",
                other.name
            );
            let is_cluster_bridge = other.labels.contains_key(LABEL_NETWORK);
            if !is_cluster_bridge {
                return Err(OpError::Refused(conflict));
            }

            let was_removed = self
                .remove_if_idle(changes, &other, Removal::Obsolete)
                .await?;
            if !was_removed {
                return Err(OpError::Busy(conflict));
            }
        }

        if let Some((route, interface)) = routes::find_conflict(subnet) {
            return Err(refused(format!(
                "subnet {subnet} of network {name} overlaps this node's route to {route} on \
                 {interface}: remove that route, or choose another subnet"
            )));
        }
        Ok(())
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

    /// Removes the named cluster networks that no local container uses. Errors are only logged: an
    /// idle bridge is harmless, and is removed when it is in the way.
    pub(super) async fn remove_unused_networks(&self, owner: ContainerOwner, names: Vec<String>) {
        for name in names {
            let changes = self.inner.networks.lock_changes().await;
            if let Err(error) = self.remove_unused_network(&changes, owner, &name).await {
                tracing::debug!(
                    network = name,
                    %error,
                    "cannot remove the network; will retry later"
                );
            }
        }
    }

    async fn remove_unused_network(
        &self,
        changes: &ChangeGuard<'_>,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<(), OpError> {
        if let Some(network) = self.network(name).await?
            && network.belongs_to(owner)
        {
            self.remove_if_idle(changes, &network, Removal::Optional)
                .await?;
        }
        Ok(())
    }

    /// Removes the network. Returns `false` if a container uses it or is about to.
    async fn remove_if_idle(
        &self,
        changes: &ChangeGuard<'_>,
        network: &EngineNetwork,
        removal: Removal,
    ) -> Result<bool, OpError> {
        let state = &self.inner.networks;
        if state.is_reserved(changes, &network.name) {
            return Ok(false);
        }

        let containers = self.containers_on(network).await?;
        if containers
            .iter()
            .any(|container| keeps_bridge(container, removal))
        {
            return Ok(false);
        }

        state.record_removal(network);
        self.client(CALL_TIMEOUT)?
            .remove_network(&network.id)
            .await
            .map_err(|error| to_op_error(&error))?;
        Ok(true)
    }

    async fn disconnect_and_remove(
        &self,
        owner: ContainerOwner,
        network: &EngineNetwork,
    ) -> Result<(), OpError> {
        let client = self.client(CALL_TIMEOUT)?;

        let containers = self.containers_on(network).await?;
        let connected = containers
            .into_iter()
            .filter(|container| keeps_bridge(container, Removal::Optional));
        for container in connected.filter_map(|container| container.id) {
            let request = NetworkDisconnectRequest {
                container: container.clone(),
                force: Some(true),
            };
            // The removal below fails if the container is still connected.
            let _ = client.disconnect_network(&network.name, request).await;

            if let Err(error) = self.inspect_and_update_rules(owner, &container).await {
                tracing::warn!(container, %error, "cannot update a container's rules");
            }
        }

        client
            .remove_network(&network.id)
            .await
            .map_err(|error| to_op_error(&error))
    }

    /// Lists a network's containers, including the stopped ones that network inspection omits.
    async fn containers_on(
        &self,
        network: &EngineNetwork,
    ) -> Result<Vec<ContainerSummary>, OpError> {
        // A container that has never started refers to its networks only by name.
        let filters =
            HashMap::from([("network", vec![network.id.as_str(), network.name.as_str()])]);
        let options = ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&filters)
            .build();
        let listed = self
            .client(CALL_TIMEOUT)?
            .list_containers(Some(options))
            .await;
        let mut listed = listed.map_err(|error| to_op_error(&error))?;

        // The engine also matches the name as a prefix of network ids.
        listed.retain(|container| {
            let names = network_names(container);
            names.contains(&network.name) || names.contains(&network.id)
        });
        Ok(listed)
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

/// Returns true if `container` prevents this kind of removal of its bridge.
///
/// A running container always does. A task's container also does before its start, but not after
/// its exit. A standalone container that does not run prevents only an optional removal.
fn keeps_bridge(container: &ContainerSummary, removal: Removal) -> bool {
    match container.state {
        // An exited task container is kept only for its logs.
        Some(ListState::EXITED | ListState::DEAD) => {
            !is_task(container) && removal == Removal::Optional
        }
        Some(ListState::CREATED) => is_task(container) || removal == Removal::Optional,
        _ => true,
    }
}

/// Converts the error of creating a bridge. Without a router, the engine selects the subnet, and
/// its default pools hold only about 30.
fn creation_error(name: &str, error: &bollard::errors::Error) -> OpError {
    // The engine has no code for this error. The second text is that of Docker 27 and later.
    const POOLS_EXHAUSTED: [&str; 2] = [
        "non-overlapping IPv4 address pool",
        "address pools have been fully subnetted",
    ];

    match to_op_error(error) {
        OpError::Refused(message) if POOLS_EXHAUSTED.iter().any(|text| message.contains(text)) => {
            refused(format!(
                "cannot create network {name}: the Docker Engine on this node has no free subnet; \
                 set smaller subnets with default-address-pools in its daemon.json, or create the \
                 network with --subnet"
            ))
        }
        other => other,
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
