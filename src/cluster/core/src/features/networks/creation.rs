//! Checks of a new cluster network.
//!
//! A setting that would fail is an error. A setting that has no effect is a warning.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind, Warning, WarningCode};
use peer_api_types::{IpamConfig, NetworkCreateRequest, Scope};
use peer_model::ids::ObjectId;
use peer_model::networks::request::{MTU, PREDEFINED_NETWORKS, ipam_driver, requested_subnets};
use peer_model::networks::{INGRESS_NETWORK, NETWORK_MTU, NetworkSpec, is_node_local};
use peer_model::secrets::ObjectKind;
use peer_model::spec::HOST_NETWORK;
use peer_model::wire::version::Feature;
use peer_network::allocator::SubnetError;
use serde_json::json;
use std::collections::BTreeMap;

/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 68;

impl Query<'_> {
    /// Checks a new network in place of a leader of the previous release, which does not. Returns the
    /// warnings that such a leader omits.
    ///
    /// # Errors
    /// Fails if that leader would accept a network that this release refuses.
    pub fn check_network_for_older_leader(
        &self,
        spec_json: &str,
    ) -> Result<Vec<Warning>, RequestError> {
        let leader = self.cluster.leader(self.now.mono);
        match leader.and_then(|(node, _)| self.cluster.store.description(node)) {
            Some(it) if it.protocol.max < Feature::LATEST.since => check(spec_json, self.cluster),
            _ => Ok(Vec::new()),
        }
    }
}

/// Checks a new cluster network. Returns warnings for its ignored settings.
pub(super) fn check(spec_json: &str, cluster: &ClusterState) -> Result<Vec<Warning>, RequestError> {
    let spec: NetworkCreateRequest = serde_json::from_str(spec_json)
        .map_err(|error| RequestError::invalid_field("", error.to_string()))?;
    check_name(&spec, cluster)?;

    let has_driver = spec.driver.as_ref().is_some_and(|it| !it.is_empty());
    if !has_driver && spec.scope == Some(Scope::Swarm) {
        let reason = "expected a name, such as overlay";
        return Err(RequestError::invalid_field("Driver", reason));
    }

    check_config_from(&spec)?;
    if is_node_local(spec_json) {
        return validate_node_local(&spec);
    }

    check_encryption(&spec, cluster)?;
    validate_overlay(&spec)
}

fn check_name(spec: &NetworkCreateRequest, cluster: &ClusterState) -> Result<(), RequestError> {
    let name = spec.name.as_deref().unwrap_or_default();
    let store = &cluster.store;

    let id = ObjectId::from_name(cluster.id, ObjectKind::Network, name);
    let ingress = store
        .custom_ingress()
        .map_or(INGRESS_NETWORK, |it| &it.name);
    let exists = store.object(ObjectKind::Network, id).is_some()
        || (name == ingress && !store.is_ingress_removed())
        || [HOST_NETWORK, "bridge"].contains(&name);
    if exists {
        return Err(RequestError::already_exists(ResourceKind::Network, name));
    }

    // The predefined names are reserved, but a removed ingress network may be created again.
    let recreates_ingress = spec.ingress == Some(true) && name == INGRESS_NETWORK;
    if PREDEFINED_NETWORKS.contains(&name) && !recreates_ingress {
        let reason = format!("operation is not permitted on predefined {name} network");
        return Err(RequestError::forbidden(reason));
    }
    Ok(())
}

/// Fails if a network has the option `encrypted`, but the cluster does not encrypt its traffic.
pub fn check_encryption(
    spec: &NetworkCreateRequest,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    let option = spec.options.as_ref().and_then(|it| it.get("encrypted"));
    if option.is_none_or(|value| value == "false") || cluster.store.network_settings().encrypted {
        return Ok(());
    }

    let reason = "this cluster does not encrypt traffic between nodes: run `peer network settings \
        --encryption on`, or remove the option";
    Err(RequestError::invalid_field("Options.encrypted", reason))
}

/// Rejects settings that conflict with `ConfigFrom`, as the engine does.
fn check_config_from(spec: &NetworkCreateRequest) -> Result<(), RequestError> {
    if !has_config_from(spec) {
        return Ok(());
    }

    let settings =
        if has_ipam_settings(spec) || spec.enable_ipv6 == Some(true) || is_set(&spec.labels) {
            "user specified configurations"
        } else if is_set(&spec.options) {
            "network driver options"
        } else {
            return Ok(());
        };
    let reason = format!(
        "{settings} are not supported if the network depends on a configuration network: set them \
         on that network"
    );
    Err(RequestError::forbidden(reason))
}

/// Validates a network with a node-local driver. Returns a warning if it has ignored settings.
fn validate_node_local(spec: &NetworkCreateRequest) -> Result<Vec<Warning>, RequestError> {
    if spec.ingress == Some(true) {
        let reason = "Ingress network can only be global scope network: use the overlay driver";
        return Err(RequestError::forbidden(reason.to_owned()));
    }

    if !has_ipam_settings(spec) && !is_set(&spec.options) {
        return Ok(Vec::new());
    }
    let message = "address settings and driver options have no effect on a node-local network: set \
        them on each node with `docker network create --config-only`, and create this network with \
        --config-from";
    Ok(vec![Warning::new(WarningCode::NoEffect, message)])
}

/// Rejects settings that would otherwise fail only when a task uses the overlay. Returns warnings
/// for ignored options.
fn validate_overlay(spec: &NetworkCreateRequest) -> Result<Vec<Warning>, RequestError> {
    let mut messages = ignored_address_settings(spec);

    let is_ingress = spec.ingress == Some(true);
    if is_ingress {
        messages.extend(check_ingress(spec)?);
    }

    for (key, value) in spec.options.iter().flatten() {
        messages.extend(check_overlay_option(key, value, is_ingress)?);
    }

    if spec.enable_ipv6 == Some(true) || requested_subnets(spec).iter().any(IpamConfig::is_ipv6) {
        messages.push(
            "IPv6 works only between containers on the same node: the cluster network carries IPv4"
                .to_owned(),
        );
    }

    Ok(messages
        .into_iter()
        .map(|message| Warning::new(WarningCode::NoEffect, message))
        .collect())
}

/// Checks the settings of an ingress network. Returns a message if some of them have no effect.
fn check_ingress(spec: &NetworkCreateRequest) -> Result<Option<String>, RequestError> {
    if spec.attachable == Some(true) {
        return Err(RequestError::invalid_field(
            "Attachable",
            "ingress network cannot be attachable",
        ));
    }

    let addresses = NetworkSpec::parse(&json!(spec).to_string()).map_err(SubnetError::from)?;
    if addresses.gateway.is_none() && addresses.range.is_none() && addresses.reserved.is_empty() {
        return Ok(None);
    }

    let message =
        "the ingress network uses all of its subnet: other address settings have no effect";
    Ok(Some(message.to_owned()))
}

/// Checks one driver option of an overlay. Returns a message if the option has no effect.
fn check_overlay_option(
    key: &str,
    value: &str,
    is_ingress: bool,
) -> Result<Option<String>, RequestError> {
    let message = match key {
        MTU if is_ingress => format!("option {key} has no effect on the ingress network"),
        MTU if is_effective_mtu(value)? => return Ok(None),
        MTU => format!(
            "option {key}={value} has no effect: the cluster network's MTU is at most {NETWORK_MTU}"
        ),
        "encrypted" => return Ok(None),
        _ => format!("option {key} has no effect"),
    };

    Ok(Some(message))
}

/// Returns whether an overlay uses the value of its MTU option. Fails if that is too small for
/// IPv4.
fn is_effective_mtu(value: &str) -> Result<bool, RequestError> {
    match value.parse::<u16>() {
        Ok(MIN_MTU..=NETWORK_MTU) => Ok(true),
        Ok(1..MIN_MTU) => Err(RequestError::invalid_field(
            "Options",
            format!("{MTU}={value}: expected at least {MIN_MTU}"),
        )),
        // Zero, too large or not a number: the option is ignored with a warning.
        _ => Ok(false),
    }
}

/// Returns a message for each address setting that an overlay ignores.
fn ignored_address_settings(spec: &NetworkCreateRequest) -> Vec<String> {
    let mut messages = Vec::new();

    if ipam_driver(spec) != "default" {
        messages.push(format!(
            "IPAM driver {} has no effect: the cluster allocates the addresses itself",
            ipam_driver(spec)
        ));
    }
    if has_config_from(spec) {
        messages.push(
            "the configuration network has no effect: an overlay has the same settings on every \
             node"
                .to_owned(),
        );
    }

    // Only the first subnet of each address family is used.
    let (ipv6, ipv4): (Vec<_>, Vec<_>) = requested_subnets(spec)
        .into_iter()
        .partition(IpamConfig::is_ipv6);
    for configs in [ipv4, ipv6] {
        let mut subnets = configs.into_iter().filter_map(|config| config.subnet);
        let first = subnets.next().unwrap_or_default();
        for subnet in subnets {
            messages.push(format!(
                "subnet {subnet} has no effect: the network uses only {first}"
            ));
        }
    }

    let ipam_options = spec.ipam.as_ref().and_then(|ipam| ipam.options.as_ref());
    for (key, _) in ipam_options.into_iter().flatten() {
        messages.push(format!("IPAM option {key} has no effect"));
    }

    messages
}

/// Returns whether the network takes its settings from a *configuration network*, which each engine
/// has created with `--config-only`.
fn has_config_from(spec: &NetworkCreateRequest) -> bool {
    spec.config_from
        .as_ref()
        .is_some_and(|from| !from.network.is_empty())
}

fn has_ipam_settings(spec: &NetworkCreateRequest) -> bool {
    let has_options = spec
        .ipam
        .iter()
        .flat_map(|ipam| &ipam.options)
        .any(|options| !options.is_empty());
    has_options || ipam_driver(spec) != "default" || !requested_subnets(spec).is_empty()
}

fn is_set(map: &Option<BTreeMap<String, String>>) -> bool {
    map.as_ref().is_some_and(|map| !map.is_empty())
}
