//! Compares the networks of a stack with the cluster. An existing network cannot be changed.
//!
//! A network's `short_name` is its key in the Compose file. Its `create` is the request that would
//! create it, which an external network lacks.

use super::with_filter;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{ClusterNetworkSettings, Ipam, Network, NetworkCreateRequest};
use peer_compose::{RESERVATION_PREFIX, Stack, is_predefined_network};
use peer_model::networks::OVERLAY;
use std::collections::BTreeMap;

/// Fails if a network would be less restricted than in the files.
pub async fn check_networks(
    stack: &Stack,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    check_encryption(stack, client).await?;

    let networks: Vec<Network> = client
        .get(&with_filter("/networks", "scope", "swarm"))
        .await?;
    let existing = BTreeMap::from_iter(networks.iter().map(|network| (&network.name, network)));

    for network in &stack.networks {
        if let Some(existing) = existing.get(&network.name)
            // The engine itself provides such networks as `host` and `bridge`.
            && !is_predefined_network(&network.name)
        {
            check_existing_network(existing, network, console)?;
        }
    }
    Ok(())
}

/// Fails if a network has the option `encrypted`, but the cluster does not encrypt its traffic.
async fn check_encryption(stack: &Stack, client: &Client) -> Result<(), CliError> {
    let Some(network) = stack
        .networks
        .iter()
        .find(|network| requires_encryption(network))
    else {
        return Ok(());
    };

    let settings: ClusterNetworkSettings = client.get("/peer/network/settings").await?;
    if settings.encrypted != Some(false) {
        return Ok(());
    }

    let message = format!(
        "networks.{}.driver_opts: cannot apply encrypted, because this cluster does not encrypt \
         traffic between nodes",
        network.short_name
    );
    Err(CliError::new(message)
        .hint("delete the option, or run: peer network settings --encryption on"))
}

fn requires_encryption(network: &peer_compose::Network) -> bool {
    let options = network
        .create
        .as_ref()
        .and_then(|create| create.options.as_ref());
    let value = options.and_then(|options| options.get("encrypted"));
    value.is_some_and(|value| value != "false")
}

/// Compares a network of the files with the `existing` one, which cannot be changed. Fails if the
/// services would be unreachable, lack their address or be less isolated than in the files. Warns
/// about other differences.
fn check_existing_network(
    existing: &Network,
    network: &peer_compose::Network,
    console: &mut Console,
) -> Result<(), CliError> {
    // On a bridge, services reach each other only if they happen to share a node.
    let create = network.create.as_ref();
    let driver = create.and_then(|create| create.driver.as_deref());
    if existing.driver == "bridge" && driver == Some(OVERLAY) {
        let key = &network.short_name;
        let name = &network.name;
        let message = format!(
            "networks.{key}: network {name} exists as a bridge, which does not connect services on \
             different nodes"
        );
        return Err(CliError::new(message).hint(format!(
            "add `name: {name}-2` to networks.{key}; the services then move to a new network and \
             keep their data"
        )));
    }

    if let Some((service, address)) = missing_reservation(existing, network) {
        let message = format!(
            "services.{service}: cannot apply the ipv4_address {address}, because network {} was \
             created without it",
            network.name
        );
        let hint = "delete the key, or run `peer stack rm` first, which keeps the volumes";
        return Err(CliError::new(message).hint(hint));
    }

    if let Some(setting) = missing_restriction(existing, network) {
        let message = format!(
            "networks.{}: cannot apply {setting}, because network {} already exists without it",
            network.short_name, network.name
        );
        let hint = "give the network a new name, to which its services then move";
        return Err(CliError::new(message).hint(hint));
    }

    let changed = network
        .create
        .as_ref()
        .map(|wanted| changed_settings(existing, wanted))
        .unwrap_or_default();
    if !changed.is_empty() {
        console.warn_once(&format!(
            "networks.{}: the change of {} is not applied, because network {} already exists: give \
             the network a new name, or remove the stack first",
            network.short_name,
            changed.join(" and "),
            network.name
        ));
    }

    Ok(())
}

/// Returns a service and its fixed address, if the `existing` network does not reserve that address.
fn missing_reservation<'a>(
    existing: &Network,
    wanted: &'a peer_compose::Network,
) -> Option<(&'a str, &'a String)> {
    let reserved = Vec::from_iter(auxiliary_addresses(&existing.ipam).map(|(_, address)| address));

    // A fixed address is an auxiliary address whose name is the prefix and the service's name.
    auxiliary_addresses(wanted.create.as_ref()?.ipam.as_ref()?)
        .filter(|(_, address)| !reserved.contains(address))
        .find_map(|(name, address)| Some((name.strip_prefix(RESERVATION_PREFIX)?, address)))
}

fn auxiliary_addresses(ipam: &Ipam) -> impl Iterator<Item = (&String, &String)> {
    let subnets = ipam.config.iter().flatten();
    subnets.flat_map(|subnet| subnet.auxiliary_addresses.iter().flatten())
}

/// Returns a setting that isolates `wanted`, as it is written in a file, if `existing` lacks it.
fn missing_restriction(existing: &Network, wanted: &peer_compose::Network) -> Option<&'static str> {
    if wanted.internal == Some(true) && !existing.internal {
        return Some("internal: true");
    }
    if wanted.attachable == Some(false) && existing.attachable {
        return Some("attachable: false");
    }
    None
}

/// Returns the Compose keys of the settings that differ.
fn changed_settings(existing: &Network, wanted: &NetworkCreateRequest) -> Vec<&'static str> {
    let mut keys = Vec::new();
    if wanted
        .driver
        .as_ref()
        .is_some_and(|driver| *driver != existing.driver)
    {
        keys.push("driver");
    }
    if existing.internal != wanted.internal.unwrap_or(false) {
        keys.push("internal");
    }
    if existing.attachable != wanted.attachable.unwrap_or(false) {
        keys.push("attachable");
    }

    let existing_subnets = subnets(&existing.ipam);
    let wanted_subnets = wanted.ipam.as_ref().map(subnets).unwrap_or_default();
    let lacks_subnet = wanted_subnets
        .iter()
        .any(|subnet| !existing_subnets.contains(subnet));
    if existing.driver == OVERLAY && lacks_subnet {
        keys.push("ipam");
    }

    keys
}

fn subnets(ipam: &Ipam) -> Vec<&str> {
    ipam.config
        .iter()
        .flatten()
        .filter_map(|config| config.subnet.as_deref())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn network_differs_only_in_settings_that_the_file_changes() {
        let subnet = |subnet: &str| json!({ "Config": [{ "Subnet": subnet }] });
        let existing: Network = from_json(
            json!({ "Driver": "overlay", "Attachable": true, "IPAM": subnet("10.9.0.0/24") }),
        );
        let changed = |wanted| changed_settings(&existing, &from_json(wanted));
        assert!(changed(json!({ "Attachable": true })).is_empty());
        assert!(changed(json!({ "Attachable": true, "IPAM": subnet("10.9.0.0/24") })).is_empty());
        let all =
            changed(json!({ "Driver": "bridge", "Internal": true, "IPAM": subnet("10.8.0.0/24") }));
        assert_eq!(all, ["driver", "internal", "attachable", "ipam"]);
    }
}
