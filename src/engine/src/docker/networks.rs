//! Local bridge networks that implement the cluster's networks.
//!
//! A bridge is created for its first local container and removed after its last local container. A
//! bridge has the label `peer.network`. A network without that label is never modified.

use super::{CALL_TIMEOUT, DockerEngine, create, refused, status, to_op_error};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, Ipam, NetworkConnectRequest, NetworkCreateRequest,
    NetworkInspect,
};
use bollard::query_parameters::{InspectNetworkOptions, ListContainersOptionsBuilder};
use peer_model::engine::{ContainerOwner, ContainerPlan, LABEL_CLUSTER, LABEL_NETWORK, LABEL_TASK, OpError};
use peer_model::ids::ClusterId;
use peer_model::object::ResolvedNetwork;
use serde::Deserialize;
use std::collections::HashMap;
use std::sync::{Mutex as StdMutex, PoisonError};
use tokio::sync::Mutex;

/// The networks of containers that are being created. They must not be removed as unused before the
/// container is attached.
#[derive(Default)]
pub(super) struct NetworkReservations {
    /// Serializes the creation and removal of networks.
    change_lock: Mutex<()>,
    names: StdMutex<Vec<String>>,
}

impl NetworkReservations {
    fn contains(&self, name: &str) -> bool {
        self.names.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|reserved| reserved == name)
    }
}

/// Prevents the removal of some networks until this guard is dropped.
pub struct NetworkGuard {
    engine: DockerEngine,
    names: Vec<String>,
}

impl Drop for NetworkGuard {
    fn drop(&mut self) {
        let mut reservations = self.engine.inner.networks.names.lock().unwrap_or_else(PoisonError::into_inner);
        for name in &self.names {
            if let Some(index) = reservations.iter().position(|reserved| reserved == name) {
                reservations.swap_remove(index);
            }
        }
    }
}

/// Provides the cluster's networks to standalone containers (`docker run --network`).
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

    /// Creates the missing networks. They are not removed while the returned guard exists.
    pub async fn ensure(&self, networks: &[ResolvedNetwork]) -> Result<NetworkGuard, OpError> {
        self.engine.reserve_networks(self.owner, networks).await
    }

    /// Removes the network if no local container uses it.
    pub async fn remove_if_unused(&self, name: &str) {
        self.engine.remove_unused_networks(self.owner, vec![name.to_owned()]).await;
    }
}

impl DockerEngine {
    /// Creates the missing networks and returns a guard that prevents their removal.
    pub(super) async fn reserve_networks(
        &self,
        owner: ContainerOwner,
        networks: &[ResolvedNetwork],
    ) -> Result<NetworkGuard, OpError> {
        let names: Vec<String> = networks.iter().map(|network| network.name.clone()).collect();
        self.inner.networks.names.lock().unwrap_or_else(PoisonError::into_inner).extend(names.iter().cloned());
        let guard = NetworkGuard { engine: self.clone(), names };
        if !networks.is_empty() {
            let _guard = self.inner.networks.change_lock.lock().await;
            for network in networks {
                self.ensure_network(owner, network).await?;
            }
        }
        Ok(guard)
    }

    async fn ensure_network(&self, owner: ContainerOwner, network: &ResolvedNetwork) -> Result<(), OpError> {
        let Some(spec) = &network.spec_json else {
            return Err(refused(format!("network {} was removed", network.name)));
        };
        let create_request = request(owner.cluster, network, spec)?;
        for is_last_attempt in [false, true] {
            if let Some(existing) = self.network(&network.name).await? {
                if label(&existing, LABEL_NETWORK) != Some(network.id.to_string().as_str()) {
                    return Err(refused(format!(
                        "a local network named {} conflicts with the cluster network: remove or rename it",
                        network.name
                    )));
                }
                // The network may have been recreated with other settings while the old bridge
                // still exists.
                let settings = create_request.labels.as_ref().and_then(|labels| labels.get(LABEL_SETTINGS));
                if label(&existing, LABEL_SETTINGS).is_none_or(|current| Some(current) == settings.map(String::as_str))
                {
                    return Ok(());
                }
                if is_last_attempt || !self.remove_if_idle(&existing).await? {
                    return Err(refused(format!(
                        "network {} has new settings, but containers on this node still use the old network",
                        network.name
                    )));
                }
            }
            match self.client(CALL_TIMEOUT)?.create_network(create_request.clone()).await {
                Ok(_) => return Ok(()),
                // Another agent on this engine created the network first. Inspect the network
                // again.
                Err(error) if status(&error) == Some(409) && !is_last_attempt => {}
                Err(error) => return Err(to_op_error(&error)),
            }
        }
        Ok(())
    }

    async fn network(&self, name: &str) -> Result<Option<NetworkInspect>, OpError> {
        match self.client(CALL_TIMEOUT)?.inspect_network(name, None::<InspectNetworkOptions>).await {
            // The engine also matches id prefixes, so check the name.
            Ok(existing) => Ok(Some(existing).filter(|n| n.name.as_deref() == Some(name))),
            Err(error) if status(&error) == Some(404) => Ok(None),
            Err(error) => Err(to_op_error(&error)),
        }
    }

    /// Connects the container to all its networks except the first, which was set at creation.
    pub(super) async fn connect_networks(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        for network in plan.networks.iter().skip(1) {
            let endpoint_config = Some(create::endpoint(network));
            let request = NetworkConnectRequest { container: plan.name.clone(), endpoint_config };
            match self.client(CALL_TIMEOUT)?.connect_network(&network.name, request).await {
                Err(error) if is_connected_already(&error) => {}
                other => other.map_err(|error| to_op_error(&error))?,
            }
        }
        Ok(())
    }

    /// Removes the named cluster networks that no local container uses. Errors are only logged: an
    /// idle bridge is harmless, and the next removal retries.
    pub(super) async fn remove_unused_networks(&self, owner: ContainerOwner, names: Vec<String>) {
        for name in names {
            let _guard = self.inner.networks.change_lock.lock().await;
            if self.inner.networks.contains(&name) {
                continue; // Removing the new container triggers this cleanup again.
            }
            if let Err(error) = self.remove_unused_network(owner, &name).await {
                tracing::debug!(network = name, %error, "cannot remove the network; will retry later");
            }
        }
    }

    async fn remove_unused_network(&self, owner: ContainerOwner, name: &str) -> Result<(), OpError> {
        let Some(existing) = self.network(name).await? else { return Ok(()) };
        let is_cluster_network = label(&existing, LABEL_NETWORK).is_some()
            && label(&existing, LABEL_CLUSTER) == Some(owner.cluster.to_string().as_str());
        if is_cluster_network { self.remove_if_idle(&existing).await.map(drop) } else { Ok(()) }
    }

    /// Removes the network. Returns `false` if a container still uses it.
    async fn remove_if_idle(&self, network: &NetworkInspect) -> Result<bool, OpError> {
        let Some(id) = &network.id else { return Ok(false) };
        // Include stopped containers, which network inspection omits, because a standalone
        // container may be restarted. Ignore exited task containers, which are kept only for their
        // logs.
        let filters = HashMap::from([("network", vec![id.as_str()])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let client = self.client(CALL_TIMEOUT)?;
        let has_exited = |c: &ContainerSummary| matches!(c.state, Some(ListState::EXITED | ListState::DEAD));
        let is_task = |c: &ContainerSummary| c.labels.as_ref().is_some_and(|labels| labels.contains_key(LABEL_TASK));
        let listed = client.list_containers(Some(options)).await.map_err(|error| to_op_error(&error))?;
        if !listed.iter().all(|c| has_exited(c) && is_task(c)) {
            return Ok(false);
        }
        client.remove_network(id).await.map_err(|error| to_op_error(&error))?;
        Ok(true)
    }
}

fn label<'a>(network: &'a NetworkInspect, key: &str) -> Option<&'a str> {
    network.labels.as_ref()?.get(key).map(String::as_str)
}

fn is_connected_already(error: &bollard::errors::Error) -> bool {
    matches!(error, bollard::errors::Error::DockerResponseServerError { status_code: 403 | 409, message }
        if message.contains("already exists in network"))
}

/// The fields of an overlay network's spec that also apply to a bridge.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BridgeSpec {
    #[serde(default)]
    internal: Option<bool>,
    #[serde(default, rename = "EnableIPv6")]
    enable_ipv6: Option<bool>,
    #[serde(default, rename = "IPAM")]
    ipam: Option<Ipam>,
    #[serde(default)]
    labels: Option<HashMap<String, String>>,
    #[serde(default)]
    options: Option<HashMap<String, String>>,
}

/// Label that records a bridge's settings. A network's id is derived from its name, so the id
/// cannot identify a recreated network.
const LABEL_SETTINGS: &str = "peer.network.settings";

/// The only overlay driver option that also applies to a bridge.
pub const MTU: &str = "com.docker.network.driver.mtu";

/// Builds the request that creates the bridge for `network`.
fn request(cluster: ClusterId, network: &ResolvedNetwork, spec: &str) -> Result<NetworkCreateRequest, OpError> {
    let bridge_spec: BridgeSpec = serde_json::from_str(spec)
        .map_err(|error| refused(format!("network {}: cannot parse its spec: {error}", network.name)))?;
    let mut labels = bridge_spec.labels.unwrap_or_default();
    labels.insert(LABEL_CLUSTER.to_owned(), cluster.to_string());
    labels.insert(LABEL_NETWORK.to_owned(), network.id.to_string());
    let has_subnets = |ipam: &Ipam| ipam.config.as_ref().is_some_and(|config| !config.is_empty());
    let ipam = bridge_spec.ipam.filter(has_subnets);
    let options = bridge_spec.options.and_then(|mut options| Some(HashMap::from([options.remove_entry(MTU)?])));
    // `Value` orders its keys consistently, so equal settings produce equal text.
    let settings = serde_json::json!({
        "internal": bridge_spec.internal.unwrap_or_default(),
        "ipv6": bridge_spec.enable_ipv6.unwrap_or_default(),
        "ipam": ipam,
        "options": options,
    });
    labels.insert(LABEL_SETTINGS.to_owned(), settings.to_string());
    Ok(NetworkCreateRequest {
        name: network.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: bridge_spec.internal,
        attachable: Some(true),
        enable_ipv6: bridge_spec.enable_ipv6,
        ipam,
        options,
        labels: Some(labels),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{ClusterId, ObjectId};
    use serde_json::{Value, json};

    fn sent(spec: &str) -> Value {
        let id = ObjectId::from_u128(9);
        let network =
            ResolvedNetwork { id, name: "st_front".into(), spec_json: None, aliases: Vec::new(), overlay: None };
        serde_json::to_value(request(ClusterId::from_u128(7), &network, spec).unwrap()).unwrap()
    }

    #[test]
    fn overlay_spec_becomes_bridge_with_subnet_and_labels() {
        let spec = r#"{"Name":"st_front","Driver":"overlay","Internal":true,"Options":{"encrypted":"","com.docker.network.driver.mtu":"1400"},
            "IPAM":{"Driver":"default","Config":[{"Subnet":"10.9.0.0/24"}]},
            "Labels":{"com.docker.stack.namespace":"st","peer.network":"forged"}}"#;
        let sent = sent(spec);
        assert_eq!((&sent["Driver"], &sent["Internal"]), (&json!("bridge"), &json!(true)));
        assert_eq!(sent["IPAM"]["Config"][0]["Subnet"], "10.9.0.0/24");
        assert_eq!(sent["Labels"]["peer.network"], ObjectId::from_u128(9).to_string());
        assert_eq!(sent["Labels"]["com.docker.stack.namespace"], "st");
        assert_eq!(sent["Options"], json!({ "com.docker.network.driver.mtu": "1400" }));
    }

    #[test]
    fn spec_without_subnet_omits_ipam() {
        let sent = sent(r#"{"Name":"n","Driver":"overlay","IPAM":null,"Options":null,"Labels":null}"#);
        assert_eq!(sent.get("IPAM"), None);
        assert_eq!(sent["Name"], "st_front");
    }
}
