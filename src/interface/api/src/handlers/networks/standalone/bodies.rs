//! The fields of the engine's requests and responses that concern a container's networks.

use crate::render::raw_object::RawObject;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The fields of `POST /containers/create` that concern networks.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct CreateBody {
    pub(super) host_config: Option<HostConfig>,
    pub(super) networking_config: Option<NetworkingConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub(super) network_mode: Option<String>,
    pub(super) dns: Option<Vec<String>>,
    pub(super) dns_search: Option<Vec<String>>,
    pub(super) dns_options: Option<Vec<String>>,
    pub(super) binds: Option<Vec<String>>,
    pub(super) mounts: Option<Vec<RawObject>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkingConfig {
    pub(super) endpoints_config: Option<BTreeMap<String, Option<EndpointConfig>>>,
}

/// The fields of `POST /networks/{id}/connect` that concern addresses.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ConnectBody {
    pub(super) endpoint_config: Option<EndpointConfig>,
}

/// The fields of `GET /containers/{id}/json` that concern addresses.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct InspectBody {
    pub(super) network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub(super) networks: BTreeMap<String, Option<EndpointConfig>>,
}

#[derive(Deserialize)]
pub(super) struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    ipam: Option<EndpointIpam>,
}

#[derive(Deserialize)]
struct EndpointIpam {
    #[serde(rename = "IPv4Address")]
    address: Option<String>,
}

/// Returns the address that the client chose with `--ip`. The engine reports a malformed one.
pub(super) fn static_address(endpoint: Option<EndpointConfig>) -> Option<Ipv4Addr> {
    endpoint?.ipam?.address?.parse().ok()
}
