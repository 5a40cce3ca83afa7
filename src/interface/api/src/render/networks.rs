//! Docker's `NetworkResource`, and the addresses of services and tasks.

use super::version;
use peer_api_types::{
    Ipam, IpamConfig, IpamOptions, Network, NetworkAttachment, NetworkCreateRequest, NetworkDriver,
    Scope, SwarmIpamConfig, SwarmNetwork, SwarmNetworkSpec, VirtualIp, omit_empty,
};
use peer_core::view::NetworkView;
use peer_model::ids::ObjectId;
use peer_model::networks::request::{ipam_driver, requested_subnets};
use peer_model::networks::{Addresses, OVERLAY, is_node_local};
use peer_model::secrets::NetworkRef;
use std::collections::BTreeMap;

/// Renders Docker's `NetworkResource`.
pub fn network(view: &NetworkView) -> Network {
    let spec = spec(view);

    // Swarm omits the settings that a node-local network does not use.
    let (ipam, options) = if is_node_local(&view.object.spec_json) {
        let ipam = Ipam {
            driver: Some(String::new()),
            ..Ipam::docker_default()
        };
        (ipam, None)
    } else {
        let ipam = Ipam {
            driver: Some(ipam_driver(&spec).to_owned()),
            config: Some(allocated_subnets(view, &spec)),
            options: spec.ipam.and_then(|ipam| ipam.options).and_then(omit_empty),
            ..Ipam::docker_default()
        };
        (ipam, Some(spec.options.unwrap_or_default()))
    };

    Network {
        name: view.object.name.clone(),
        id: view.object.public_id().to_string(),
        created: view.object.created.rfc3339(),
        scope: Scope::Swarm,
        driver: driver(view),
        enable_ipv4: spec.enable_ipv4.unwrap_or(true),
        enable_ipv6: spec.enable_ipv6.unwrap_or(false),
        ipam,
        internal: spec.internal.unwrap_or(false),
        attachable: spec.attachable.unwrap_or(false),
        ingress: view.is_ingress,
        config_from: spec.config_from.unwrap_or_default(),
        options,
        labels: spec.labels.unwrap_or_default(),
        peer_subnet_error: view.subnet_error.clone(),
        ..Network::default()
    }
}

/// Renders the predefined network `host` or `bridge`, which Swarm also reports with scope `swarm`.
pub fn predefined_network(name: &str) -> Network {
    Network {
        name: name.to_owned(),
        id: name.to_owned(),
        created: "0001-01-01T00:00:00Z".to_owned(),
        scope: Scope::Swarm,
        driver: name.to_owned(),
        enable_ipv4: true,
        ipam: Ipam::docker_default(),
        options: Some(BTreeMap::new()),
        ..Network::default()
    }
}

fn spec(view: &NetworkView) -> NetworkCreateRequest {
    serde_json::from_str(&view.object.spec_json).unwrap_or_default()
}

/// Returns the name of a network's driver.
pub fn driver(view: &NetworkView) -> String {
    spec(view).driver.unwrap_or_else(|| OVERLAY.to_owned())
}

/// Returns the requested subnets, with the IPv4 subnet and gateway that the leader has allocated.
fn allocated_subnets(view: &NetworkView, spec: &NetworkCreateRequest) -> Vec<IpamConfig> {
    let (ipv6, mut ipv4): (Vec<_>, Vec<_>) = requested_subnets(spec)
        .into_iter()
        .partition(IpamConfig::is_ipv6);

    // Only the first IPv4 entry is used. A request without one gets an entry for the allocation.
    if let Some(allocated) = &view.subnet {
        if ipv4.is_empty() {
            ipv4.push(IpamConfig::default());
        }
        ipv4[0].subnet = Some(allocated.prefix.to_string());
        ipv4[0].gateway = Some(allocated.gateway.to_string());
    }

    [ipv4, ipv6].concat()
}

/// Renders the form of a network that Swarm embeds in a task.
fn swarm_network(view: &NetworkView) -> SwarmNetwork {
    let spec = spec(view);
    let driver = NetworkDriver {
        name: driver(view),
        options: spec.options.clone().unwrap_or_default(),
    };
    let has_ipam = spec.ipam.is_some() || view.is_ingress;

    // Swarm omits the settings that a node-local network does not use.
    let (driver_state, allocated) = if is_node_local(&view.object.spec_json) {
        let name_only = NetworkDriver {
            name: driver.name.clone(),
            ..NetworkDriver::default()
        };
        (name_only, IpamOptions::default())
    } else {
        let subnets = allocated_subnets(view, &spec);
        (driver.clone(), ipam_options(&spec, subnets))
    };

    SwarmNetwork {
        id: view.object.public_id().to_string(),
        version: version(view.index),
        created_at: view.object.created.rfc3339(),
        updated_at: view.object.updated.rfc3339(),
        spec: SwarmNetworkSpec {
            name: view.object.name.clone(),
            labels: view.object.labels.clone(),
            driver_configuration: driver,
            internal: spec.internal.unwrap_or(false),
            attachable: spec.attachable.unwrap_or(false),
            ingress: view.is_ingress,
            config_from: spec
                .config_from
                .clone()
                .filter(|from| !from.network.is_empty()),
            ipam_options: has_ipam.then(|| ipam_options(&spec, requested_subnets(&spec))),
            scope: Scope::Swarm,
        },
        driver_state,
        ipam_options: allocated,
    }
}

/// Renders `subnets` with the IPAM driver of `spec`, in Swarm's form.
fn ipam_options(spec: &NetworkCreateRequest, subnets: Vec<IpamConfig>) -> IpamOptions {
    let configs = subnets.into_iter().map(|config| SwarmIpamConfig {
        subnet: config.subnet,
        range: config.ip_range,
        gateway: config.gateway,
    });

    IpamOptions {
        driver: NetworkDriver {
            name: ipam_driver(spec).to_owned(),
            ..NetworkDriver::default()
        },
        configs: configs.collect(),
    }
}

/// The networks by id, for rendering the addresses of many services or tasks.
#[derive(Default)]
pub struct NetworkIndex<'a> {
    views: BTreeMap<ObjectId, &'a NetworkView>,
    /// The node-local networks, by the name and by the id with which a spec can refer to them.
    node_local: BTreeMap<String, &'a NetworkView>,
    /// Cache of the networks that tasks embed.
    rendered: BTreeMap<ObjectId, SwarmNetwork>,
}

impl<'a> NetworkIndex<'a> {
    /// Indexes `networks`.
    pub fn new(networks: &'a [NetworkView]) -> Self {
        let mut node_local = BTreeMap::new();
        for view in networks {
            if is_node_local(&view.object.spec_json) {
                node_local.insert(view.object.name.clone(), view);
                node_local.insert(view.object.public_id().to_string(), view);
            }
        }

        Self {
            views: networks.iter().map(|view| (view.object.id, view)).collect(),
            node_local,
            rendered: BTreeMap::new(),
        }
    }

    /// Renders a service's `Endpoint.VirtualIPs`.
    pub fn virtual_ips(&self, addresses: &Addresses, references: &[NetworkRef]) -> Vec<VirtualIp> {
        self.resolve(addresses, references)
            .into_iter()
            .map(|(view, addr)| VirtualIp {
                network_id: view.object.public_id().to_string(),
                addr,
            })
            .collect()
    }

    /// Renders a task's `NetworksAttachments`.
    pub fn attachments(
        &mut self,
        addresses: &Addresses,
        references: &[NetworkRef],
    ) -> Vec<NetworkAttachment> {
        let mut attachments = Vec::new();
        for (view, address) in self.resolve(addresses, references) {
            let network = self
                .rendered
                .entry(view.object.id)
                .or_insert_with(|| swarm_network(view))
                .clone();
            attachments.push(NetworkAttachment {
                network,
                addresses: Vec::from_iter(omit_empty(address)),
            });
        }
        attachments
    }

    /// Returns each address in CIDR notation with its network. As in Swarm, the ingress network
    /// comes first. Addresses on removed networks are omitted. The node-local networks among
    /// `references` have an empty address.
    fn resolve(
        &self,
        addresses: &Addresses,
        references: &[NetworkRef],
    ) -> Vec<(&'a NetworkView, String)> {
        let mut resolved = Vec::new();

        for (id, address) in addresses {
            if let Some(view) = self.views.get(id)
                && let Some(subnet) = &view.subnet
                && subnet.prefix.contains(address)
            {
                resolved.push((*view, format!("{address}/{}", subnet.prefix.prefix_len())));
            }
        }

        for reference in references {
            if let Some(view) = self.node_local.get(&reference.target) {
                resolved.push((*view, String::new()));
            }
        }

        resolved.sort_by_key(|(view, _)| (!view.is_ingress, &view.object.name));
        resolved
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::views;
    use serde_json::json;

    const SPEC: &str =
        r#"{"Name":"front","Driver":"overlay","IPAM":null,"Options":null,"Attachable":true}"#;

    #[test]
    fn network_has_all_docker_fields() {
        let network = json!(network(&views::network(SPEC, 1)));
        assert_eq!(
            (&network["Scope"], &network["Driver"]),
            (&json!("swarm"), &json!("overlay"))
        );
        let config = json!([{ "Subnet": "10.200.1.0/24", "Gateway": "10.200.1.1" }]);
        assert_eq!(
            network["IPAM"],
            json!({ "Driver": "default", "Options": null, "Config": config })
        );
        assert_eq!(
            (&network["Attachable"], &network["Options"]),
            (&json!(true), &json!({}))
        );
        // These fields appear in a response recorded from Swarm.
        for key in [
            "Name",
            "Id",
            "Created",
            "EnableIPv6",
            "Internal",
            "Ingress",
            "ConfigFrom",
            "ConfigOnly",
            "Containers",
        ] {
            assert!(network.get(key).is_some(), "{key}");
        }
    }

    #[test]
    fn requested_range_and_ipv6_subnet_are_kept() {
        let spec = r#"{"Name":"n","IPAM":{"Config":[{"Subnet":"fd00::/64"},{"Subnet":"10.200.1.0/24","IPRange":"10.200.1.0/25"}]}}"#;
        let ipv4 = json!({ "Subnet": "10.200.1.0/24", "IPRange": "10.200.1.0/25", "Gateway": "10.200.1.1" });
        assert_eq!(
            json!(network(&views::network(spec, 1)).ipam.config),
            json!([ipv4, { "Subnet": "fd00::/64" }])
        );
    }

    #[test]
    fn addresses_match_recorded_swarm_response() {
        let networks = [views::network(SPEC, 1), views::ingress()];
        let [front, ingress] = [0, 1].map(|n| networks[n].object.id);
        let addresses = [
            (front, [10, 200, 1, 7]),
            (ingress, [10, 200, 0, 9]),
            (ObjectId::from_u128(1), [10, 9, 9, 9]),
        ];
        let addresses = addresses
            .map(|(network, address)| (network, address.into()))
            .into();
        let mut index = NetworkIndex::new(&networks);
        assert_eq!(
            json!(index.virtual_ips(&addresses, &[])),
            json!([{ "NetworkID": ingress.public(views::NOW).to_string(), "Addr": "10.200.0.9/24" },
                { "NetworkID": front.public(views::NOW).to_string(), "Addr": "10.200.1.7/24" }])
        );
        let attachments = json!(index.attachments(&addresses, &[]));
        assert_eq!(attachments[0]["Network"]["Spec"]["Ingress"], true);
        let time = views::NOW.rfc3339();
        let default = json!({ "Name": "default" });
        let network = json!({
            "ID": front.public(views::NOW).to_string(), "Version": { "Index": networks[0].index.0 }, "CreatedAt": time, "UpdatedAt": time,
            "Spec": { "Name": "front", "Labels": {}, "DriverConfiguration": { "Name": "overlay" }, "Attachable": true,
                "Scope": "swarm" },
            "DriverState": { "Name": "overlay" },
            "IPAMOptions": { "Driver": default, "Configs": [{ "Subnet": "10.200.1.0/24", "Gateway": "10.200.1.1" }] },
        });
        assert_eq!(
            attachments[1],
            json!({ "Network": network, "Addresses": ["10.200.1.7/24"] })
        );
    }
}
