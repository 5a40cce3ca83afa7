//! Local bridge networks that implement the cluster's networks.
//!
//! A bridge is created for its first local container and removed after the last one. It has the
//! label `peer.network`. A network without that label is never modified.

use super::{CALL_LIMIT, DockerEngine, create, failed, refused, status};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, Ipam, NetworkConnectRequest, NetworkCreateRequest,
    NetworkInspect,
};
use bollard::query_parameters::{InspectNetworkOptions, ListContainersOptionsBuilder};
use peer_model::engine::{ContainerPlan, LABEL_CLUSTER, LABEL_NETWORK, LABEL_TASK, OpError, Owner};
use peer_model::ids::ClusterId;
use peer_model::object::PlannedNetwork;
use serde::Deserialize;
use std::collections::HashMap;
use std::sync::{Mutex as StdMutex, PoisonError};
use tokio::sync::Mutex;

/// The networks of containers that are being created. They must not be removed as unused before the
/// container is attached.
#[derive(Default)]
pub(super) struct InUse {
    /// Serializes the creation and removal of networks.
    turn: Mutex<()>,
    names: StdMutex<Vec<String>>,
}

impl InUse {
    fn has(&self, name: &str) -> bool {
        self.names.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|used| used == name)
    }
}

/// Prevents the removal of some networks until it is dropped.
pub struct Used {
    engine: DockerEngine,
    names: Vec<String>,
}

impl Drop for Used {
    fn drop(&mut self) {
        let mut all = self.engine.inner.networks.names.lock().unwrap_or_else(PoisonError::into_inner);
        for name in &self.names {
            if let Some(at) = all.iter().position(|used| used == name) {
                all.swap_remove(at);
            }
        }
    }
}

/// Provides the cluster's networks to standalone containers (`docker run --network`).
#[derive(Clone)]
pub struct Bridges {
    engine: DockerEngine,
    owner: Owner,
}

impl Bridges {
    /// Creates a handle that manages networks on `engine` for `owner`.
    pub fn new(engine: DockerEngine, owner: Owner) -> Self {
        Self { engine, owner }
    }

    /// Creates the missing networks. They are not removed while the returned guard exists.
    pub async fn ensure(&self, networks: &[PlannedNetwork]) -> Result<Used, OpError> {
        self.engine.use_networks(self.owner, networks).await
    }

    /// Removes the network if no local container uses it.
    pub async fn tidy(&self, name: &str) {
        self.engine.tidy_networks(self.owner, vec![name.to_owned()]).await;
    }
}

impl DockerEngine {
    /// Creates the missing networks and returns a guard that prevents their removal.
    pub(super) async fn use_networks(&self, owner: Owner, networks: &[PlannedNetwork]) -> Result<Used, OpError> {
        let names: Vec<String> = networks.iter().map(|network| network.name.clone()).collect();
        self.inner.networks.names.lock().unwrap_or_else(PoisonError::into_inner).extend(names.iter().cloned());
        let used = Used { engine: self.clone(), names };
        if !networks.is_empty() {
            let _turn = self.inner.networks.turn.lock().await;
            for network in networks {
                self.ensure_network(owner, network).await?;
            }
        }
        Ok(used)
    }

    async fn ensure_network(&self, owner: Owner, network: &PlannedNetwork) -> Result<(), OpError> {
        let Some(spec) = &network.spec_json else {
            return Err(refused(format!("network {} was removed", network.name)));
        };
        let wanted = request(owner.cluster, network, spec)?;
        for last in [false, true] {
            if let Some(found) = self.network(&network.name).await? {
                if label(&found, LABEL_NETWORK) != Some(network.id.to_string().as_str()) {
                    return Err(refused(format!(
                        "a local network named {} conflicts with the cluster network: remove or rename it",
                        network.name
                    )));
                }
                // The network may have been recreated with other settings while the old bridge
                // still exists.
                let settings = wanted.labels.as_ref().and_then(|labels| labels.get(LABEL_SETTINGS));
                if label(&found, LABEL_SETTINGS).is_none_or(|has| Some(has) == settings.map(String::as_str)) {
                    return Ok(());
                }
                if last || !self.remove_if_idle(&found).await? {
                    return Err(refused(format!(
                        "network {} has new settings, but containers on this node still use the old network",
                        network.name
                    )));
                }
            }
            match self.client(CALL_LIMIT)?.create_network(wanted.clone()).await {
                Ok(_) => return Ok(()),
                // Another agent on this engine created it first. Inspect it again.
                Err(error) if status(&error) == Some(409) && !last => {}
                Err(error) => return Err(failed(&error)),
            }
        }
        Ok(())
    }

    async fn network(&self, name: &str) -> Result<Option<NetworkInspect>, OpError> {
        match self.client(CALL_LIMIT)?.inspect_network(name, None::<InspectNetworkOptions>).await {
            // The engine also matches id prefixes, so check the name.
            Ok(found) => Ok(Some(found).filter(|n| n.name.as_deref() == Some(name))),
            Err(error) if status(&error) == Some(404) => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Connects the container to all its networks except the first, which was set at creation.
    pub(super) async fn join_networks(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        for network in plan.networks.iter().skip(1) {
            let endpoint_config = Some(create::endpoint(network));
            let request = NetworkConnectRequest { container: plan.name.clone(), endpoint_config };
            match self.client(CALL_LIMIT)?.connect_network(&network.name, request).await {
                Err(error) if is_connected_already(&error) => {}
                other => other.map_err(|error| failed(&error))?,
            }
        }
        Ok(())
    }

    /// Removes the named cluster networks that no local container uses. Errors are only logged: an
    /// idle bridge is harmless, and the next removal retries.
    pub(super) async fn tidy_networks(&self, owner: Owner, names: Vec<String>) {
        for name in names {
            let _turn = self.inner.networks.turn.lock().await;
            if self.inner.networks.has(&name) {
                continue; // Removing the new container triggers this cleanup again.
            }
            if let Err(error) = self.tidy_network(owner, &name).await {
                tracing::debug!(network = name, %error, "cannot remove the network; will retry later");
            }
        }
    }

    async fn tidy_network(&self, owner: Owner, name: &str) -> Result<(), OpError> {
        let Some(found) = self.network(name).await? else { return Ok(()) };
        let ours = label(&found, LABEL_NETWORK).is_some()
            && label(&found, LABEL_CLUSTER) == Some(owner.cluster.to_string().as_str());
        if ours { self.remove_if_idle(&found).await.map(drop) } else { Ok(()) }
    }

    /// Removes the network. Returns `false` if a container still uses it.
    async fn remove_if_idle(&self, network: &NetworkInspect) -> Result<bool, OpError> {
        let Some(id) = &network.id else { return Ok(false) };
        // Include stopped containers, which network inspection omits, because a standalone
        // container may be restarted. Ignore exited task containers, which are kept only for their
        // logs.
        let filters = HashMap::from([("network", vec![id.as_str()])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let client = self.client(CALL_LIMIT)?;
        let ended = |c: &ContainerSummary| matches!(c.state, Some(ListState::EXITED | ListState::DEAD));
        let kept = |c: &ContainerSummary| c.labels.as_ref().is_some_and(|labels| labels.contains_key(LABEL_TASK));
        let listed = client.list_containers(Some(options)).await.map_err(|error| failed(&error))?;
        if !listed.iter().all(|c| ended(c) && kept(c)) {
            return Ok(false);
        }
        client.remove_network(id).await.map_err(|error| failed(&error))?;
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
struct Wanted {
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
fn request(cluster: ClusterId, network: &PlannedNetwork, spec: &str) -> Result<NetworkCreateRequest, OpError> {
    let wanted: Wanted = serde_json::from_str(spec)
        .map_err(|error| refused(format!("network {}: cannot parse its spec: {error}", network.name)))?;
    let mut labels = wanted.labels.unwrap_or_default();
    labels.insert(LABEL_CLUSTER.to_owned(), cluster.to_string());
    labels.insert(LABEL_NETWORK.to_owned(), network.id.to_string());
    let has_subnets = |ipam: &Ipam| ipam.config.as_ref().is_some_and(|config| !config.is_empty());
    let ipam = wanted.ipam.filter(has_subnets);
    let options = wanted.options.and_then(|mut all| Some(HashMap::from([all.remove_entry(MTU)?])));
    // `Value` orders its keys consistently, so equal settings produce equal text.
    let settings = serde_json::json!({
        "internal": wanted.internal.unwrap_or_default(),
        "ipv6": wanted.enable_ipv6.unwrap_or_default(),
        "ipam": ipam,
        "options": options,
    });
    labels.insert(LABEL_SETTINGS.to_owned(), settings.to_string());
    Ok(NetworkCreateRequest {
        name: network.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: wanted.internal,
        attachable: Some(true),
        enable_ipv6: wanted.enable_ipv6,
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
        let network = PlannedNetwork { id, name: "st_front".into(), spec_json: None, aliases: Vec::new() };
        serde_json::to_value(request(ClusterId::from_u128(7), &network, spec).unwrap()).unwrap()
    }

    #[test]
    fn an_overlay_becomes_a_bridge_with_its_subnet_and_our_labels() {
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
    fn what_a_stack_sends_leaves_the_addresses_to_the_engine() {
        let sent = sent(r#"{"Name":"n","Driver":"overlay","IPAM":null,"Options":null,"Labels":null}"#);
        assert_eq!(sent.get("IPAM"), None);
        assert_eq!(sent["Name"], "st_front");
    }
}
