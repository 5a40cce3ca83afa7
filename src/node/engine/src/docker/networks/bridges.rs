//! The handle through which other crates manage the engine's bridges.

use super::state::Lookup;
use super::{Bridge, EngineNetwork, NetworkGuard, Router, name_beside_swarm};
use crate::docker::DockerEngine;
use crate::docker::attachments::{self, NetworkClaim, NetworkRequest};
use bollard::models::Mount;
use peer_io_util::task;
use peer_model::engine::{ContainerOwner, OpError};
use peer_model::ids::ObjectId;
use peer_model::networks::Attachments;
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::DnsConfig;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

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

    /// Returns the cluster network of the current or recently removed bridge with the engine's
    /// `id`.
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
