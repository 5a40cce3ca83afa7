//! Compares the networks of a manifest with those that exist, which cannot be changed.

use crate::features::networks::creation::check_encryption;
use crate::features::stacks::Refusal;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StackError, Warning, WarningCode};
use peer_api_types::{Ipam, ManifestNetwork, NetworkCreateRequest};
use peer_model::networks::OVERLAY;
use peer_model::networks::request::RESERVATION_PREFIX;
use peer_model::secrets::Object;

/// Fails if the services on the `stored` network would be unreachable, lack their address, or be less
/// isolated than in the files. Returns a warning about other differences.
pub(super) fn check_existing(
    stored: &Object,
    network: &ManifestNetwork,
    cluster: &ClusterState,
) -> Result<Option<Warning>, Refusal> {
    let ManifestNetwork { key, name, .. } = network;
    let part = format!("networks.{key}");
    let existing: NetworkCreateRequest =
        serde_json::from_str(&stored.spec_json).unwrap_or_default();

    if let Some(setting) = missing_restriction(&existing, network) {
        let reason =
            format!("cannot apply {setting}, because network {name} already exists without it");
        let hint = "give the network a new name, to which its services then move";
        return Err(refusal(part, reason, hint));
    }

    let Some(wanted) = &network.spec else {
        return Ok(None);
    };
    check_encryption(wanted, cluster).map_err(|error| Refusal::of_part(part.clone(), error))?;

    // On a bridge, services reach each other only if they happen to share a node.
    if driver(&existing) == "bridge" && wanted.driver.as_deref() == Some(OVERLAY) {
        let reason = format!(
            "network {name} exists as a bridge, which does not connect services on different nodes"
        );
        let hint = format!(
            "add `name: {name}-2` to networks.{key}; the services then move to a new network and \
             keep their data"
        );
        return Err(refusal(part, reason, &hint));
    }

    if let Some((service, address)) = missing_reservation(&existing, wanted) {
        let reason = format!(
            "cannot apply the ipv4_address {address}, because network {name} was created without it"
        );
        let hint = "delete the key, or run `peer stack rm` first, which keeps the volumes";
        return Err(refusal(format!("services.{service}"), reason, hint));
    }

    let allocated = cluster
        .store
        .subnet(stored.id)
        .map(|it| it.prefix.to_string());
    let changed = changed_settings(&existing, allocated.as_deref(), wanted);
    if changed.is_empty() {
        return Ok(None);
    }

    let message = format!(
        "the change of {} is not applied, because network {name} already exists: give the network \
         a new name, or remove the stack first",
        changed.join(" and ")
    );
    Ok(Some(Warning::new(WarningCode::NoEffect, message)))
}

fn refusal(part: String, reason: String, hint: &str) -> Refusal {
    Refusal {
        hint: hint.to_owned(),
        ..Refusal::of_part(part, RequestError::from(StackError::Refused(reason)))
    }
}

fn driver(spec: &NetworkCreateRequest) -> &str {
    spec.driver.as_deref().unwrap_or(OVERLAY)
}

/// Returns a service and its fixed address, if the `existing` network does not reserve that address.
fn missing_reservation<'a>(
    existing: &NetworkCreateRequest,
    wanted: &'a NetworkCreateRequest,
) -> Option<(&'a str, &'a String)> {
    let reserved = existing.ipam.iter().flat_map(auxiliary_addresses);
    let reserved = Vec::from_iter(reserved.map(|(_, address)| address));

    auxiliary_addresses(wanted.ipam.as_ref()?)
        .filter(|(_, address)| !reserved.contains(address))
        .find_map(|(name, address)| Some((name.strip_prefix(RESERVATION_PREFIX)?, address)))
}

fn auxiliary_addresses(ipam: &Ipam) -> impl Iterator<Item = (&String, &String)> {
    let subnets = ipam.config.iter().flatten();
    subnets.flat_map(|subnet| subnet.auxiliary_addresses.iter().flatten())
}

/// Returns a setting that isolates `wanted`, as it is written in a file, if `existing` lacks it.
fn missing_restriction(
    existing: &NetworkCreateRequest,
    wanted: &ManifestNetwork,
) -> Option<&'static str> {
    // A manifest of an earlier release has this setting only in its spec.
    let internal = wanted.internal.or_else(|| wanted.spec.as_ref()?.internal);
    if internal == Some(true) && existing.internal != Some(true) {
        return Some("internal: true");
    }
    if wanted.attachable == Some(false) && existing.attachable == Some(true) {
        return Some("attachable: false");
    }
    None
}

/// Returns the Compose keys of the settings that differ. `existing` has got the subnet `allocated`.
fn changed_settings(
    existing: &NetworkCreateRequest,
    allocated: Option<&str>,
    wanted: &NetworkCreateRequest,
) -> Vec<&'static str> {
    let mut keys = Vec::new();
    if wanted
        .driver
        .as_ref()
        .is_some_and(|wanted| wanted != driver(existing))
    {
        keys.push("driver");
    }
    if existing.internal.unwrap_or(false) != wanted.internal.unwrap_or(false) {
        keys.push("internal");
    }
    if existing.attachable.unwrap_or(false) != wanted.attachable.unwrap_or(false) {
        keys.push("attachable");
    }

    let existing_subnets = Vec::from_iter(existing.ipam.iter().flat_map(subnets).chain(allocated));
    let wanted_subnets = wanted.ipam.as_ref().map(subnets).unwrap_or_default();
    let lacks_subnet = wanted_subnets
        .iter()
        .any(|subnet| !existing_subnets.contains(subnet));
    if driver(existing) == OVERLAY && lacks_subnet {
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
    use serde_json::json;

    fn from_json(json: serde_json::Value) -> NetworkCreateRequest {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn network_differs_only_in_settings_that_the_file_changes() {
        let subnet = |subnet: &str| json!({ "Config": [{ "Subnet": subnet }] });
        let existing = from_json(json!({ "Driver": "overlay", "Attachable": true }));
        let changed = |wanted| changed_settings(&existing, Some("10.9.0.0/24"), &from_json(wanted));
        assert!(changed(json!({ "Attachable": true })).is_empty());
        assert!(changed(json!({ "Attachable": true, "IPAM": subnet("10.9.0.0/24") })).is_empty());
        let all =
            changed(json!({ "Driver": "bridge", "Internal": true, "IPAM": subnet("10.8.0.0/24") }));
        assert_eq!(all, ["driver", "internal", "attachable", "ipam"]);
    }
}
