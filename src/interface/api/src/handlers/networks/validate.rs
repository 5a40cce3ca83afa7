//! Checks of a new cluster network.
//!
//! A setting that would fail is an error. A setting that has no effect is a warning. An *overlay*
//! connects the nodes. With any other driver the network is *node-local*: each node has a separate
//! one. The *ingress* network is the overlay that carries published ports.

use super::PREDEFINED;
use crate::Api;
use crate::render::networks::{ipam_driver, requested_subnets};
use crate::response::ApiError;
use axum::http::StatusCode;
use peer_api_types::{IpamConfig, NetworkCreateRequest, Warning, WarningCode};
use peer_core::io::RequestError;
use peer_core::view::NetworkView;
use peer_engine::docker::networks::MTU;
use peer_model::networks::{INGRESS_NETWORK, NETWORK_MTU, NetworkSpec, OVERLAY};
use peer_operations::SnapshotScope;
use serde_json::json;
use std::collections::BTreeMap;

/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 68;
const ENCRYPTION_IS_OFF: &str = "this cluster does not encrypt traffic between nodes: run `peer \
    network settings --encryption on`, or remove the option";

/// Checks a new cluster network. Returns warnings for its ignored settings.
pub(super) async fn validate_cluster_network(
    api: &Api,
    spec: &NetworkCreateRequest,
    existing: &[NetworkView],
) -> Result<Vec<Warning>, ApiError> {
    let driver = spec.driver.as_deref().unwrap_or_default();
    if driver.is_empty() {
        let swarm_text = "rpc error: code = InvalidArgument desc = driver name: if driver is \
            specified name is required";
        let error = ApiError::invalid_field("Driver", "expected a name, such as overlay");
        return Err(error.with_swarm_prefix(swarm_text));
    }

    check_config_from(spec)?;
    let ignored = if driver == OVERLAY {
        let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
        validate_overlay(spec, snapshot.network_status.settings.encrypted)?
    } else {
        validate_node_local(spec)?
    };

    let is_ingress = spec.ingress == Some(true);
    if is_ingress && let Some(view) = existing.iter().find(|view| view.is_ingress) {
        let id = view.object.public_id();
        let swarm_text = format!(
            "rpc error: code = AlreadyExists desc = ingress network ({id}) is already present"
        );
        return Err(ApiError::from(RequestError::IngressExists).with_swarm_prefix(&swarm_text));
    }

    let name = spec.name.as_deref().unwrap_or_default();
    // The predefined names are reserved, but a removed ingress network may be created again.
    let recreates_ingress = is_ingress && name == INGRESS_NETWORK;
    if PREDEFINED.contains(&name) && !recreates_ingress {
        let reason = format!("operation is not permitted on predefined {name} network");
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    Ok(ignored)
}

/// Rejects settings that conflict with `ConfigFrom`, as the engine does.
fn check_config_from(spec: &NetworkCreateRequest) -> Result<(), ApiError> {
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
    Err(ApiError::new(StatusCode::FORBIDDEN, reason))
}

/// Validates a network with a node-local driver. Returns a warning if it has ignored settings.
fn validate_node_local(spec: &NetworkCreateRequest) -> Result<Vec<Warning>, ApiError> {
    if spec.ingress == Some(true) {
        let reason = "Ingress network can only be global scope network: use the overlay driver";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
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
/// for ignored options. The core validates the addresses.
fn validate_overlay(
    spec: &NetworkCreateRequest,
    is_encrypted: bool,
) -> Result<Vec<Warning>, ApiError> {
    let mut messages = ignored_address_settings(spec);

    let is_ingress = spec.ingress == Some(true);
    if is_ingress {
        messages.extend(check_ingress(spec)?);
    }

    for (key, value) in spec.options.iter().flatten() {
        messages.extend(check_overlay_option(key, value, is_ingress, is_encrypted)?);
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
fn check_ingress(spec: &NetworkCreateRequest) -> Result<Option<String>, ApiError> {
    if spec.attachable == Some(true) {
        return Err(ApiError::invalid_field(
            "Attachable",
            "ingress network cannot be attachable",
        ));
    }

    let addresses = NetworkSpec::parse(&json!(spec).to_string())?;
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
    is_encrypted: bool,
) -> Result<Option<String>, ApiError> {
    let message = match key {
        MTU if is_ingress => format!("option {key} has no effect on the ingress network"),
        MTU if is_effective_mtu(value)? => return Ok(None),
        MTU => format!(
            "option {key}={value} has no effect: the cluster network's MTU is at most {NETWORK_MTU}"
        ),
        "encrypted" if is_encrypted => return Ok(None),
        "encrypted" => {
            return Err(ApiError::invalid_field(
                "Options.encrypted",
                ENCRYPTION_IS_OFF,
            ));
        }
        _ => format!("option {key} has no effect"),
    };

    Ok(Some(message))
}

/// Returns whether an overlay uses the value of its MTU option. Fails if that is too small for
/// IPv4.
fn is_effective_mtu(value: &str) -> Result<bool, ApiError> {
    match value.parse::<u16>() {
        Ok(MIN_MTU..=NETWORK_MTU) => Ok(true),
        Ok(1..MIN_MTU) => Err(ApiError::invalid_field(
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
