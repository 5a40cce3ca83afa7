//! Creation of the bridges that a container needs, after the removal of what is in their way.
//!
//! A node without a router has only local bridges.

use super::conflict::{Conflict, Removal};
use super::state::ChangeGuard;
use super::{EngineNetwork, NetworkGuard, name_beside_swarm};
use crate::docker::{
    CALL_TIMEOUT, DockerEngine, bridge_spec, refused, routes, stale_bridges, status, to_op_error,
};
use bollard::models::{LocalNodeState, Network, NetworkCreateRequest};
use futures_util::future::try_join_all;
use peer_model::engine::{ContainerOwner, LABEL_NETWORK, OpError};
use peer_model::networks::{Ipv4Net, is_node_local, overlaps};
use peer_model::secrets::ResolvedNetwork;

impl DockerEngine {
    /// Creates the missing networks, waits for the router to connect to them, and returns a guard
    /// that prevents their removal.
    pub(in crate::docker) async fn reserve_networks(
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

        // Only a network with `overlay` is connected to the router.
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

        // While the engine is in a swarm, a new bridge gets a suffix to avoid the swarm's names.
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
    /// core's executor retries.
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

        let mut result = self
            .create_unless_usable(changes, network, &request)
            .await?;
        if matches!(&result, Err(error) if status(error) == Some(409)) {
            // Another agent on this engine created the network first. Inspect the network again.
            result = self
                .create_unless_usable(changes, network, &request)
                .await?;
        }
        result.map_err(|error| creation_error(&network.name, &error))
    }

    /// Makes one attempt to provide `network`. The outer error means that a check before the
    /// creation has failed. The inner result is the engine's response to the creation, or `Ok` if a
    /// usable network exists.
    async fn create_unless_usable(
        &self,
        changes: &ChangeGuard<'_>,
        network: &ResolvedNetwork,
        request: &NetworkCreateRequest,
    ) -> Result<Result<(), bollard::errors::Error>, OpError> {
        if let Some(existing) = self.network(&network.name).await? {
            let resolved = self.resolve_conflict(changes, &existing, network, request);
            match resolved.await? {
                Existing::Kept => return Ok(Ok(())),
                Existing::Removed => {}
            }
        }
        if let Some(overlay) = &network.overlay {
            self.make_room(changes, network, overlay.subnet.prefix)
                .await?;
        }

        let client = self.client(CALL_TIMEOUT)?;
        Ok(client.create_network(request.clone()).await.map(drop))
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
}

/// What became of the network that had the name of a required bridge.
enum Existing {
    /// It can serve as the bridge.
    Kept,
    /// It was in conflict with the bridge, and has been removed.
    Removed,
}

/// Converts the error of creating a bridge. Without a router, the engine selects the subnet, and
/// its default pools hold only about 30.
pub(super) fn creation_error(name: &str, error: &bollard::errors::Error) -> OpError {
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
