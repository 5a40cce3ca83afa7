//! Conversion of a cluster network to the body of Docker's `POST /networks/create`.
//!
//! An *overlay*, which spans nodes, becomes a bridge on each node: see [`request`]. The node's
//! router connects that bridge to the other nodes. A *node-local* network, such as a macvlan, keeps
//! its driver: see [`node_local_request`]. A *block* is the part of an overlay's subnet that the
//! leader has allocated to this node's standalone containers.

use super::refused;
use bollard::models::{ConfigReference, Ipam, IpamConfig, Network, NetworkCreateRequest};
use peer_model::engine::{LABEL_CLUSTER, LABEL_NETWORK, OpError};
use peer_model::ids::ClusterId;
use peer_model::networks::request::MTU;
use peer_model::networks::{Ipv4Net, NETWORK_MTU, OverlayAttachment, Subnet, bridge_name};
use peer_model::secrets::ResolvedNetwork;
use serde::Deserialize;
use std::collections::{HashMap, HashSet};

/// Label that records a bridge's settings. The id in a bridge's labels is derived from the
/// network's name, so it cannot identify a recreated network.
pub const LABEL_SETTINGS: &str = "peer.network.settings";
/// Label that records the range from which the engine takes the addresses of standalone containers.
/// Only bridges that are connected to the router have it.
pub const LABEL_BLOCK: &str = "peer.network.block";

pub const BRIDGE_NAME: &str = "com.docker.network.bridge.name";

/// The fields of a cluster network's spec that apply on a node.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BridgeSpec {
    #[serde(default)]
    driver: Option<String>,
    #[serde(default)]
    config_from: Option<ConfigReference>,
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

/// Builds the request that creates the bridge for the overlay `network`.
pub fn request(
    cluster: ClusterId,
    network: &ResolvedNetwork,
    spec: &str,
) -> Result<NetworkCreateRequest, OpError> {
    let spec = parse(network, spec)?;
    // This is `None` if the bridge stays local to this node, without a link to the router.
    let overlay = network.overlay.as_ref();

    let mut ipam = spec.ipam.unwrap_or_default();
    ipam.config = ipam.config.map(one_subnet_per_ip_version);
    if let Some(overlay) = overlay {
        // The cluster allocates the IPv4 subnet. IPv6 subnets stay local to each node.
        let configs = ipam.config.get_or_insert_default();
        configs.retain(|config| config.subnet.as_deref().is_some_and(is_ipv6));
        configs.insert(0, ipv4_config(&overlay.subnet));
    }

    let options = bridge_options(network, spec.options.unwrap_or_default());

    // `Value` orders its keys consistently, so equal settings produce equal text.
    let settings = serde_json::json!({
        "internal": spec.internal.unwrap_or_default(),
        "ipv6": spec.enable_ipv6.unwrap_or_default(),
        "subnets": ipam.config.as_deref().unwrap_or_default(),
        "options": options,
    });

    let mut labels = labels(spec.labels, cluster, network, &settings);
    // The block is not part of the settings, because tasks can use a bridge with an outdated block.
    // The first entry is the IPv4 subnet from above.
    if let Some(overlay) = overlay
        && let Some(config) = ipam.config.iter_mut().flatten().next()
    {
        let range = standalone_range(overlay).to_string();
        labels.insert(LABEL_BLOCK.to_owned(), range.clone());
        config.ip_range = Some(range);
    }

    let has_subnets = ipam
        .config
        .as_ref()
        .is_some_and(|config| !config.is_empty());
    Ok(NetworkCreateRequest {
        name: network.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: spec.internal,
        // Containers can attach to any bridge. `docker swarm leave` on the engine would disconnect
        // them from every network that has this flag.
        attachable: Some(false),
        enable_ipv6: spec.enable_ipv6,
        ipam: has_subnets.then(|| Ipam {
            driver: Some("default".to_owned()),
            ..ipam
        }),
        options: Some(options),
        labels: Some(labels),
        ..Default::default()
    })
}

fn parse(network: &ResolvedNetwork, spec: &str) -> Result<BridgeSpec, OpError> {
    serde_json::from_str(spec).map_err(|error| {
        refused(format!(
            "network {}: cannot parse its spec: {error}",
            network.name
        ))
    })
}

/// Returns the name of the configuration network that a spec refers to.
pub fn config_from(network: &ResolvedNetwork, spec: &str) -> Result<Option<String>, OpError> {
    let reference = parse(network, spec)?.config_from;
    let name = reference.and_then(|reference| reference.network);
    Ok(name.filter(|name| !name.is_empty()))
}

/// Builds the request that creates a node-local network. As in Swarm, its subnets and options come
/// only from `config`, the node's configuration network.
///
/// The request copies `config` and does not refer to it, because the engine would then refuse the
/// labels that identify the network.
pub fn node_local_request(
    cluster: ClusterId,
    network: &ResolvedNetwork,
    spec: &str,
    config: Network,
) -> Result<NetworkCreateRequest, OpError> {
    let spec = parse(network, spec)?;
    let enable_ipv6 = config.enable_ipv6.or(spec.enable_ipv6);

    let settings = serde_json::json!({
        "driver": spec.driver,
        "internal": spec.internal.unwrap_or_default(),
        "ipv6": enable_ipv6.unwrap_or_default(),
        "ipam": config.ipam,
        "options": config.options,
    });

    Ok(NetworkCreateRequest {
        name: network.name.clone(),
        driver: spec.driver,
        internal: spec.internal,
        attachable: Some(false),
        enable_ipv4: config.enable_ipv4,
        enable_ipv6,
        ipam: config.ipam,
        options: config.options,
        labels: Some(labels(
            config.labels.or(spec.labels),
            cluster,
            network,
            &settings,
        )),
        ..Default::default()
    })
}

/// Adds the labels that identify a cluster network to the operator's labels.
fn labels(
    own: Option<HashMap<String, String>>,
    cluster: ClusterId,
    network: &ResolvedNetwork,
    settings: &serde_json::Value,
) -> HashMap<String, String> {
    let mut labels = own.unwrap_or_default();
    labels.insert(LABEL_CLUSTER.to_owned(), cluster.to_string());
    labels.insert(LABEL_NETWORK.to_owned(), network.id.to_string());
    labels.insert(LABEL_SETTINGS.to_owned(), settings.to_string());
    labels.remove(LABEL_BLOCK);
    labels
}

fn is_ipv6(subnet: &str) -> bool {
    subnet.contains(':')
}

/// Keeps the first subnet of each IP version, because a bridge has at most one. Also keeps the
/// entries without a subnet.
fn one_subnet_per_ip_version(configs: Vec<IpamConfig>) -> Vec<IpamConfig> {
    let mut seen_versions = HashSet::new();
    let mut kept = Vec::new();
    for config in configs {
        if let Some(subnet) = &config.subnet
            && !subnet.is_empty()
        {
            let is_first = seen_versions.insert(is_ipv6(subnet));
            if !is_first {
                continue;
            }
        }
        kept.push(config);
    }
    kept
}

/// Converts the driver options of the overlay `network` to those of its bridge.
fn bridge_options(
    network: &ResolvedNetwork,
    mut options: HashMap<String, String>,
) -> HashMap<String, String> {
    options.retain(|key, _| key == MTU);
    if network.overlay.is_none() {
        return options;
    }

    let requested_mtu = options.get(MTU).and_then(|text| text.parse().ok());
    let mtu = requested_mtu
        .filter(|mtu| (1..NETWORK_MTU).contains(mtu))
        .unwrap_or(NETWORK_MTU);

    options.insert(MTU.to_owned(), mtu.to_string());
    options.insert(BRIDGE_NAME.to_owned(), bridge_name(network.id));
    options
}

/// Returns the range from which the engine takes the addresses of standalone containers.
fn standalone_range(overlay: &OverlayAttachment) -> Ipv4Net {
    // With a range that holds only the gateway, the engine accepts only static addresses.
    overlay
        .block
        .unwrap_or(Ipv4Net::from(overlay.subnet.gateway))
}

/// The name of the router's address among a bridge's auxiliary addresses.
pub const ROUTER_ADDRESS: &str = "router";

/// Describes a cluster subnet to the engine, which never assigns its auxiliary addresses.
fn ipv4_config(subnet: &Subnet) -> IpamConfig {
    let mut auxiliary = HashMap::from([(ROUTER_ADDRESS.to_owned(), subnet.router.to_string())]);
    for address in &subnet.reserved {
        if *address != subnet.gateway && *address != subnet.router {
            auxiliary.insert(format!("reserved-{address}"), address.to_string());
        }
    }

    IpamConfig {
        subnet: Some(subnet.prefix.to_string()),
        ip_range: None,
        gateway: Some(subnet.gateway.to_string()),
        auxiliary_addresses: Some(auxiliary),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use peer_model::ids::ObjectId;
    use peer_model::networks::OverlayAttachment;
    use peer_model::time::WallTime;
    use serde_json::{Value, json};
    use std::net::Ipv4Addr;

    /// Returns the network `10.0.NUMBER.0/24`, on which a task has the address that ends in 5.
    pub fn overlay(name: &str, number: u8, internal: bool) -> ResolvedNetwork {
        let id = ObjectId::from_u128(number.into());
        let host = |last| Ipv4Addr::new(10, 0, number, last);
        let prefix = Ipv4Net::new_assert(host(0), 24);
        let subnet = Subnet {
            network: id,
            name: name.to_owned(),
            network_created: WallTime(0),
            prefix,
            range: prefix,
            gateway: host(1),
            router: host(254),
            reserved: [host(7)].into(),
            internal,
            attachable: true,
        };
        let overlay = Some(OverlayAttachment {
            subnet,
            block: None,
            address: Some(host(5)),
        });
        ResolvedNetwork {
            id,
            name: name.to_owned(),
            spec_json: Some("{}".to_owned()),
            aliases: Vec::new(),
            driver_options: Default::default(),
            overlay,
        }
    }

    fn sent_for(network: &ResolvedNetwork, spec: &str) -> Value {
        serde_json::to_value(request(ClusterId::from_u128(7), network, spec).unwrap()).unwrap()
    }

    fn sent(spec: &str) -> Value {
        sent_for(
            &ResolvedNetwork {
                overlay: None,
                ..overlay("st_front", 9, false)
            },
            spec,
        )
    }

    #[test]
    fn routed_bridge_has_allocated_addresses_and_keeps_ipv6() {
        let network = overlay("front", 9, false);
        let spec = r#"{"EnableIPv6": true, "IPAM": {"Config": [
            {"Subnet": "fd00::/64"}, {"Subnet": "10.0.9.0/24", "IPRange": "10.0.9.0/25"}]}}"#;
        let sent = sent_for(&network, spec);
        let ipv4 = json!({"Subnet": "10.0.9.0/24", "Gateway": "10.0.9.1", "IPRange": "10.0.9.1/32",
            "AuxiliaryAddresses": {"router": "10.0.9.254", "reserved-10.0.9.7": "10.0.9.7"}});
        assert_eq!(
            sent["IPAM"]["Config"],
            json!([ipv4, {"Subnet": "fd00::/64"}])
        );
        assert_eq!(
            sent["Options"],
            json!({MTU: "1400", BRIDGE_NAME: bridge_name(network.id)})
        );
        assert_eq!(sent["EnableIPv6"], true);
    }

    #[test]
    fn routed_bridge_keeps_only_a_lower_mtu() {
        for (requested, expected) in [
            ("1300", "1300"),
            ("9000", "1400"),
            ("0", "1400"),
            ("many", "1400"),
        ] {
            let spec = json!({"Options": {MTU: requested}}).to_string();
            assert_eq!(
                sent_for(&overlay("front", 9, false), &spec)["Options"][MTU],
                expected,
                "{requested}"
            );
        }
    }

    #[test]
    fn new_block_changes_range_but_not_settings() {
        let mut network = overlay("front", 9, false);
        let before = sent_for(&network, "{}");
        network.overlay.as_mut().unwrap().block = "10.0.9.224/28".parse().ok();
        let after = sent_for(&network, "{}");
        assert_eq!(after["IPAM"]["Config"][0]["IPRange"], "10.0.9.224/28");
        assert_eq!(after["Labels"][LABEL_BLOCK], "10.0.9.224/28");
        assert_eq!(
            after["Labels"][LABEL_SETTINGS],
            before["Labels"][LABEL_SETTINGS]
        );
        network.overlay.as_mut().unwrap().subnet.router = Ipv4Addr::new(10, 0, 9, 2);
        assert_ne!(
            sent_for(&network, "{}")["Labels"][LABEL_SETTINGS],
            before["Labels"][LABEL_SETTINGS]
        );
    }

    #[test]
    fn overlay_spec_becomes_bridge_with_subnet_and_labels() {
        let spec = r#"{"Name":"st_front","Driver":"overlay","Internal":true,"Options":{"encrypted":"","com.docker.network.driver.mtu":"1400"},
            "IPAM":{"Driver":"default","Config":[{"Subnet":"10.9.0.0/24"}]},
            "Labels":{"com.docker.stack.namespace":"st","peer.network":"forged"}}"#;
        let sent = sent(spec);
        assert_eq!(
            (&sent["Driver"], &sent["Internal"]),
            (&json!("bridge"), &json!(true))
        );
        assert_eq!(sent["IPAM"]["Config"][0]["Subnet"], "10.9.0.0/24");
        assert_eq!(
            sent["Labels"]["peer.network"],
            ObjectId::from_u128(9).to_string()
        );
        assert_eq!(sent["Labels"]["com.docker.stack.namespace"], "st");
        assert_eq!(
            sent["Options"],
            json!({ "com.docker.network.driver.mtu": "1400" })
        );
    }

    #[test]
    fn bridge_gets_first_subnet_and_default_ipam_driver() {
        let sent = sent(
            r#"{"IPAM":{"Driver":"x","Config":[{"Subnet":"10.9.0.0/24"},{"Subnet":"10.8.0.0/24"}]}}"#,
        );
        assert_eq!(
            sent["IPAM"],
            json!({ "Driver": "default", "Config": [{ "Subnet": "10.9.0.0/24" }] })
        );
    }

    #[test]
    fn node_local_network_copies_the_configuration_network() {
        let network = ResolvedNetwork {
            overlay: None,
            ..overlay("lan", 9, false)
        };
        let spec = r#"{"Driver":"macvlan","Internal":true,"ConfigFrom":{"Network":"conf"}}"#;
        let config = json!({ "IPAM": { "Config": [{ "Subnet": "10.9.0.0/24" }] }, "Options": { "parent": "eth0" } });
        let inspected = serde_json::from_value(config.clone()).unwrap();
        let sent =
            json!(node_local_request(ClusterId::from_u128(7), &network, spec, inspected).unwrap());
        assert_eq!(
            (&sent["Driver"], &sent["Internal"]),
            (&json!("macvlan"), &json!(true))
        );
        assert_eq!(
            (&sent["IPAM"], &sent["Options"]),
            (&config["IPAM"], &config["Options"])
        );
        assert_eq!(sent["Labels"][LABEL_NETWORK], network.id.to_string());
    }

    #[test]
    fn spec_without_subnet_omits_ipam() {
        let sent =
            sent(r#"{"Name":"n","Driver":"overlay","IPAM":null,"Options":null,"Labels":null}"#);
        assert_eq!(sent.get("IPAM"), None);
        assert_eq!(sent["Name"], "st_front");
    }
}
