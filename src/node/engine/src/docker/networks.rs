//! Local bridge networks that implement the cluster's networks.
//!
//! A bridge is created for its first local container and removed after its last local container. A
//! bridge has the label `peer.network`. A network without that label is never modified.
//!
//! On a node with a [`Router`], a container is created only after the router has connected to all
//! of its bridges. Without one, bridges are local to the node.
//!
//! A node-local network, such as one with the driver `macvlan`, has the same lifetime and labels as
//! a bridge, but is never connected to the router.
//!
//! A bridge has its network's name. While the engine is in a Swarm, a new bridge gets a suffix,
//! because Swarm can create an overlay of the same name on any node at any time.

use super::attachments::{self, NetworkClaim, NetworkRequest};
use super::bridge_spec::{self, LABEL_BLOCK, LABEL_SETTINGS};
use super::stale_bridges;
use super::{CALL_TIMEOUT, DockerEngine, create, lock, refused, routes, status, to_op_error};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, LocalNodeState, Mount, Network,
    NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest, NetworkInspect,
};
use bollard::query_parameters::{
    InspectNetworkOptions, ListContainersOptionsBuilder, ListNetworksOptions,
};
use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex as StdMutex;
use peer_io_util::task;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, LABEL_CLUSTER, LABEL_NETWORK, LABEL_TASK, OpError,
};
use peer_model::ids::ObjectId;
use peer_model::networks::{Attachments, Ipv4Net, bridge_name, is_node_local, overlaps};
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::DnsConfig;
use std::collections::{HashMap, VecDeque};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

/// The only overlay driver option that also applies to a bridge.
pub const MTU: &str = "com.docker.network.driver.mtu";

/// How many removed bridges [`Bridges::network_of`] still recognizes. The engine keeps this many
/// events.
const MAX_REMOVED_BRIDGES: usize = 256;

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

/// The driver's state for managing bridges.
#[derive(Default)]
pub(super) struct NetworkState {
    /// Serializes the creation and removal of networks.
    change_lock: Mutex<()>,
    /// The networks of containers that are being created. They must not be removed as unused before
    /// the container is attached. Names are added only under `change_lock`.
    reserved: StdMutex<Vec<String>>,
    router: StdMutex<Option<Arc<Router>>>,
    /// The latest bridges that were removed, oldest first.
    removed: StdMutex<VecDeque<Bridge>>,
    /// The ids of the engine's networks when [`Bridges::network_of`] last listed them. A bridge has
    /// its cluster network, which never changes.
    listed: StdMutex<HashMap<String, Option<ObjectId>>>,
}

impl NetworkState {
    fn network_of_removed(&self, id: &str) -> Option<ObjectId> {
        let removed = lock(&self.removed);
        let bridge = removed.iter().find(|bridge| bridge.id == id)?;
        Some(bridge.network)
    }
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
        let mut reservations = lock(&self.engine.inner.networks.reserved);
        for (_, name) in &self.names {
            if let Some(index) = reservations.iter().position(|reserved| reserved == name) {
                reservations.swap_remove(index);
            }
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
        *lock(&self.engine.inner.networks.router) = router.map(Arc::new);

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
        let cached = lock(&state.listed).get(id).copied();
        if let Some(network) = cached {
            return Ok(network);
        }
        if let Some(network) = state.network_of_removed(id) {
            return Ok(Some(network));
        }

        let mut listed = HashMap::new();
        for network in self.engine.list_networks().await? {
            let cluster_network = network.bridge().map(|bridge| bridge.network);
            listed.insert(network.id, cluster_network);
        }

        // A bridge is recorded before it is removed, so it is in at least one of the two lists.
        let network = *listed
            .entry(id.to_owned())
            .or_insert_with(|| state.network_of_removed(id));
        *lock(&state.listed) = listed;
        Ok(network)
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

        let _lock = self.engine.inner.networks.change_lock.lock().await;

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

/// Why a bridge is removed. This decides whether stopped standalone containers keep it: they cannot
/// start again without it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// Its network may still exist, so they keep it.
    Optional,
    /// Its network was removed or replaced, so they do not.
    Obsolete,
}

impl DockerEngine {
    pub(super) fn router(&self) -> Option<Arc<Router>> {
        lock(&self.inner.networks.router).clone()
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
        let change_lock = state.change_lock.lock().await;
        for network in networks {
            let name = self.choose_name(&network.name).await?;
            let renamed = ResolvedNetwork {
                name: name.clone(),
                ..network.clone()
            };
            self.ensure_network(owner, &renamed).await?;

            lock(&state.reserved).push(name.clone());
            guard.names.push((network.name.clone(), name));
        }
        drop(change_lock);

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

    /// Creates a network unless a usable one exists. The caller must hold the change lock.
    async fn ensure_network(
        &self,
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
                let was_kept = self.keep_or_remove(&existing, network, &request).await?;
                if was_kept {
                    return Ok(());
                }
            }
            if let Some(overlay) = &network.overlay {
                self.make_room(network, overlay.subnet.prefix).await?;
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

    /// Returns true if `existing` can serve as the bridge of `network`. Otherwise removes it, or
    /// fails if that is not possible.
    async fn keep_or_remove(
        &self,
        existing: &EngineNetwork,
        network: &ResolvedNetwork,
        request: &NetworkCreateRequest,
    ) -> Result<bool, OpError> {
        let name = &network.name;

        // Another network has the same name.
        if !existing.has_label_of(request, LABEL_NETWORK) {
            // A node with a router has the engine to itself, so such a bridge is left from an
            // earlier cluster.
            if network.overlay.is_some() && existing.labels.contains_key(LABEL_NETWORK) {
                let was_removed = self.remove_if_idle(existing, Removal::Obsolete).await?;
                if was_removed {
                    return Ok(false);
                }
            }
            return Err(refused(format!(
                "a local network named {name} conflicts with the cluster network: remove or rename \
                 it, for example with `docker compose down`"
            )));
        }

        // The network was created again with other settings.
        if !existing.has_label_of(request, LABEL_SETTINGS) {
            let was_removed = self.remove_if_idle(existing, Removal::Obsolete).await?;
            if was_removed {
                return Ok(false);
            }
            return Err(OpError::Busy(format!(
                "network {name} has new settings, but containers on this node still use the old \
                 network: stop them; `docker network inspect {name}` on the node lists them"
            )));
        }

        // The engine creates a deleted bridge device again only with the network.
        let is_routed = network.overlay.is_some() && self.router().is_some();
        if is_routed && routes::lacks_device(&bridge_name(network.id)) {
            let was_removed = self.remove_if_idle(existing, Removal::Obsolete).await?;
            if was_removed {
                return Ok(false);
            }
            return Err(OpError::Busy(format!(
                "the bridge device of network {name} was deleted, but containers on this node \
                 still use the network: stop them; `docker network inspect {name}` on the node \
                 lists them"
            )));
        }

        // This node has another block of addresses for standalone containers.
        if !existing.has_label_of(request, LABEL_BLOCK) {
            let was_removed = self.remove_if_idle(existing, Removal::Optional).await?;
            if was_removed {
                return Ok(false);
            }

            // A static address does not depend on the block.
            let needs_block = network
                .overlay
                .as_ref()
                .is_some_and(|overlay| overlay.address.is_none());
            if needs_block {
                return Err(refused(format!(
                    "this node has new addresses on network {name}, which it can use once it has \
                     no container on that network: set --ip, or use another node"
                )));
            }
        }

        Ok(true)
    }

    /// Removes stale bridge devices, and idle cluster bridges that overlap `subnet`. Fails if a
    /// route or a bridge in use conflicts with it. The caller must hold the change lock.
    async fn make_room(&self, network: &ResolvedNetwork, subnet: Ipv4Net) -> Result<(), OpError> {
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

            let was_removed = self.remove_if_idle(&other, Removal::Obsolete).await?;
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
            let _lock = self.inner.networks.change_lock.lock().await;
            if let Err(error) = self.remove_unused_network(owner, &name).await {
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
        owner: ContainerOwner,
        name: &str,
    ) -> Result<(), OpError> {
        if let Some(network) = self.network(name).await?
            && network.belongs_to(owner)
        {
            self.remove_if_idle(&network, Removal::Optional).await?;
        }
        Ok(())
    }

    /// Removes the network. Returns `false` if a container uses it or is about to. The caller must
    /// hold the change lock.
    async fn remove_if_idle(
        &self,
        network: &EngineNetwork,
        removal: Removal,
    ) -> Result<bool, OpError> {
        let is_reserved = lock(&self.inner.networks.reserved).contains(&network.name);
        if is_reserved {
            return Ok(false);
        }

        let containers = self.containers_on(network).await?;
        if containers
            .iter()
            .any(|container| keeps_bridge(container, removal))
        {
            return Ok(false);
        }

        self.record_removal(network);
        self.client(CALL_TIMEOUT)?
            .remove_network(&network.id)
            .await
            .map_err(|error| to_op_error(&error))?;
        Ok(true)
    }

    /// Remembers a bridge, because the engine's events about it have no labels.
    fn record_removal(&self, network: &EngineNetwork) {
        let mut removed = lock(&self.inner.networks.removed);
        removed.extend(network.bridge());
        if removed.len() > MAX_REMOVED_BRIDGES {
            removed.pop_front();
        }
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
