//! Removal of bridges, and the rule for which containers keep one.

use super::conflict::Removal;
use super::state::ChangeGuard;
use super::{EngineNetwork, is_task, network_names};
use crate::docker::{CALL_TIMEOUT, DockerEngine, to_op_error};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, NetworkDisconnectRequest,
};
use bollard::query_parameters::ListContainersOptionsBuilder;
use peer_model::engine::{ContainerOwner, OpError};
use std::collections::HashMap;

impl DockerEngine {
    /// Removes the named cluster networks that no local container uses. Errors are only logged: an
    /// idle bridge is harmless, and is removed when it is in the way.
    pub(in crate::docker) async fn remove_unused_networks(
        &self,
        owner: ContainerOwner,
        names: Vec<String>,
    ) {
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
    pub(super) async fn remove_if_idle(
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

    pub(super) async fn disconnect_and_remove(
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
