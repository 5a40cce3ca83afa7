//! The names and addresses of a standalone container, and its record for the cluster.
//!
//! The router is the cluster's DNS server.

use super::{NetworksByName, routed_id};
use crate::docker::observe;
use bollard::models::ContainerInspectResponse;
use peer_model::engine::ContainerOwner;
use peer_model::networks::StandaloneContainer;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The maximum number of a container's further names on one network.
const MAX_ALIASES: usize = 16;
const MAX_NAME_BYTES: usize = 253;
/// The length of the id prefix that the engine resolves as a name.
const SHORT_ID_LEN: usize = 12;

/// The parts of a container's inspection that affect the cluster network.
#[derive(Debug, Default)]
pub(super) struct Inspection {
    name: String,
    is_running: bool,
    dns_servers: Vec<String>,
    /// The container's endpoints, by the name of the network.
    endpoints: BTreeMap<String, Endpoint>,
}

/// A container's connection to one network.
#[derive(Debug)]
struct Endpoint {
    address: Option<Ipv4Addr>,
    /// The container's further DNS names.
    aliases: Vec<String>,
}

impl Inspection {
    pub(super) fn network_names(&self) -> Vec<String> {
        self.endpoints.keys().cloned().collect()
    }

    /// Returns the container's record, if it is running on a cluster network.
    pub(super) fn to_record(
        &self,
        networks: &NetworksByName,
        owner: ContainerOwner,
    ) -> Option<StandaloneContainer> {
        if !self.is_running || self.name.len() > MAX_NAME_BYTES {
            return None;
        }

        let mut addressed = BTreeMap::new();
        let mut has_external_network = false;
        for (name, endpoint) in &self.endpoints {
            let Some(network) = networks.get(name.as_str()) else {
                continue;
            };

            if !network.internal {
                has_external_network = true;
            }
            if let Some(id) = routed_id(network, owner)
                && let Some(address) = endpoint.address
            {
                addressed.insert(id, (address, endpoint.aliases.clone()));
            }
        }
        if addressed.is_empty() {
            return None;
        }

        // The router is the first DNS server. Any further one is the container's own.
        let has_own_dns = self.dns_servers.len() > 1;
        Some(StandaloneContainer {
            name: self.name.clone(),
            networks: addressed,
            forwards_dns: has_external_network && !has_own_dns,
            has_own_dns,
        })
    }
}

impl From<ContainerInspectResponse> for Inspection {
    fn from(inspect: ContainerInspectResponse) -> Self {
        let is_running = observe::is_running(&inspect);
        let name = inspect
            .name
            .unwrap_or_default()
            .trim_start_matches('/')
            .to_owned();
        let hostname = inspect.config.and_then(|config| config.hostname);
        let id = inspect.id.unwrap_or_default();
        let short_id = id.get(..SHORT_ID_LEN).map(str::to_owned);

        let networks = inspect
            .network_settings
            .and_then(|settings| settings.networks);
        let mut endpoints = BTreeMap::new();
        for (network, settings) in networks.unwrap_or_default() {
            let aliases = settings.aliases.iter().flatten();
            let candidates = hostname.iter().chain(aliases).chain(&short_id);
            let endpoint = Endpoint {
                aliases: select_aliases(&name, candidates),
                address: settings.ip_address.and_then(|address| address.parse().ok()),
            };
            endpoints.insert(network, endpoint);
        }

        Self {
            name,
            is_running,
            dns_servers: inspect
                .host_config
                .and_then(|host| host.dns)
                .unwrap_or_default(),
            endpoints,
        }
    }
}

/// Returns the first [`MAX_ALIASES`] distinct and valid `candidates` that differ from `name`.
fn select_aliases<'a>(name: &str, candidates: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut aliases = Vec::new();
    for alias in candidates {
        let is_new = alias != name && !aliases.contains(alias);
        let has_valid_length = (1..=MAX_NAME_BYTES).contains(&alias.len());
        if is_new && has_valid_length && aliases.len() < MAX_ALIASES {
            aliases.push(alias.clone());
        }
    }
    aliases
}
