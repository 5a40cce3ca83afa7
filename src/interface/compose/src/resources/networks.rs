//! The top-level networks of a Compose file.

use super::{ResolvedName, labels_with_namespace, resolve_name};
use crate::context::Context;
use crate::dialect::Rule;
use crate::error::ComposeError;
use crate::field::Field;
use crate::service::restrictions;
use peer_api_types::{Ipam, IpamConfig, NetworkCreateRequest, omit_empty};
use peer_model::networks::{NETWORK_MTU, OVERLAY};
use serde_json::Value;

/// The driver of a network that ends at its node. It is Docker Compose's default.
pub const BRIDGE_DRIVER: &str = "bridge";
/// A top-level network.
#[derive(Debug)]
pub struct Network {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster.
    pub name: String,
    /// Body of the create request. `None` for an external network, which must already exist.
    pub create: Option<NetworkCreateRequest>,
    /// The key `internal`, which an external network can have too.
    pub internal: Option<bool>,
    /// The key `attachable`, which an external network can have too.
    pub attachable: Option<bool>,
}

/// Converts the `networks` section, adding the `default` network if it is not declared.
pub fn networks(section: &Field<'_>, context: &Context<'_>) -> Result<Vec<Network>, ComposeError> {
    let mut entries = section.entries()?;
    if !section.map()?.contains_key("default") {
        entries.push(("default", Field::new("networks.default", &Value::Null)));
    }

    let mut networks = Vec::new();
    for (short_name, field) in entries {
        networks.push(network(short_name, &field.or_empty_mapping(), context)?);
    }
    Ok(networks)
}

/// Returns a network of the stack that the files do not declare.
pub fn implicit_network(short_name: &str, context: &Context<'_>) -> Result<Network, ComposeError> {
    let field = Field::new(short_name, &Value::Null).or_empty_mapping();
    network(short_name, &field, context)
}

fn network(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<Network, ComposeError> {
    field.expect_mapping()?;
    restrictions::check_network(field)?;

    let ResolvedName { name, is_external } = resolve_name(short_name, field, context)?;
    let create = if is_external {
        None
    } else {
        Some(network_create_request(&name, field, context)?)
    };

    Ok(Network {
        short_name: short_name.to_owned(),
        name,
        create,
        internal: field.optional("internal", Field::boolean)?,
        attachable: field.optional("attachable", Field::boolean)?,
    })
}

fn network_create_request(
    name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<NetworkCreateRequest, ComposeError> {
    let driver = field.non_empty("driver")?;

    let mut request = NetworkCreateRequest {
        name: Some(name.to_owned()),
        driver: Some(driver.as_deref().unwrap_or(OVERLAY).to_owned()),
        options: field.optional("driver_opts", Field::labels)?,
        internal: field.optional("internal", Field::boolean)?,
        attachable: field.optional("attachable", Field::boolean)?,
        ipam: field.optional("ipam", ipam)?.and_then(omit_empty),
        labels: Some(labels_with_namespace(field, context)?),
        ..NetworkCreateRequest::default()
    };

    // In a project, a bridge is the ordinary network on which all services reach each other.
    let is_bridge = driver.is_none_or(|driver| driver == BRIDGE_DRIVER);
    if context.dialect.has(Rule::ConnectsLikeCompose) && is_bridge {
        turn_into_overlay(&mut request);
    }
    Ok(request)
}

/// Makes a bridge span all nodes, without the settings that only describe one machine's device.
fn turn_into_overlay(request: &mut NetworkCreateRequest) {
    request.driver = Some(OVERLAY.to_owned());

    let mut options = request.options.take().unwrap_or_default();
    options.retain(|key, value| !is_device_option(key, value));
    request.options = omit_empty(options);

    // The key `enable_ipv6` has its own warning.
    let mut ipam = request.ipam.take().unwrap_or_default();
    let mut configs = ipam.config.take().unwrap_or_default();
    configs.retain(|config| !config.is_ipv6());
    ipam.config = omit_empty(configs);
    request.ipam = omit_empty(ipam);
}

/// Returns true for an option of a bridge that an overlay does not need. Those that restrict a
/// network have already been refused.
fn is_device_option(key: &str, value: &str) -> bool {
    match key {
        "com.docker.network.driver.mtu" => value.parse().is_ok_and(|mtu: u16| mtu > NETWORK_MTU),
        "com.docker.network.enable_ipv6" => true,
        _ => key.starts_with("com.docker.network.bridge."),
    }
}

/// Converts a network's `ipam`, which configures how its addresses are assigned.
fn ipam(field: &Field<'_>) -> Result<Ipam, ComposeError> {
    field.expect_mapping()?;
    let driver = field.non_empty("driver")?;

    let mut configs = Vec::new();
    for config in field.optional_items("config")? {
        configs.push(ipam_config(&config)?);
    }

    Ok(Ipam {
        driver,
        config: omit_empty(configs),
        ..Ipam::default()
    })
}

fn ipam_config(field: &Field<'_>) -> Result<IpamConfig, ComposeError> {
    field.expect_mapping()?;

    let mut config = IpamConfig {
        subnet: field.optional("subnet", Field::text)?,
        gateway: field.optional("gateway", Field::text)?,
        ip_range: field.optional("ip_range", Field::text)?,
        ..IpamConfig::default()
    };

    let auxiliary = field.optional("aux_addresses", Field::labels)?;
    config.set_auxiliary_addresses(auxiliary.unwrap_or_default());
    Ok(config)
}

/// Returns true if the engine provides the network with this name. Such a network has no aliases,
/// and a deploy does not look it up.
pub fn is_predefined_network(name: &str) -> bool {
    ["default", "bridge", "host", "none"].contains(&name) || name.starts_with("container:")
}
