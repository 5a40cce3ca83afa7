//! Conversion of a service's `networks` and `network_mode`.
//!
//! [`Rule`] lists the differences between a project and a stack.

use super::{DeclaredResources, UsedResources};
use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::ports::ServicePorts;
use crate::resources::is_predefined_network;
use crate::syntax::Port;
use peer_api_types::{NetworkAttachmentConfig, PublishMode};
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK};
use std::collections::BTreeMap;

/// Returns the service's network attachments. Removes the `ports` that its mode makes pointless.
pub fn attachments(
    short_name: &str,
    service: &Field<'_>,
    ports: &mut ServicePorts,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
    let mode = service.get("network_mode").filter(|mode| mode.value != "");
    let has_networks = service.get("networks").is_some();

    let connects_like_compose = context.dialect.has(Rule::ConnectsLikeCompose);
    // The engine's own network (`host` or `bridge`), if `network_mode` selects one. It replaces all
    // cluster networks.
    let of_engine = match mode {
        None => None,
        Some(mode) if connects_like_compose => Some(mode_in_project(&mode, has_networks, ports)?),
        Some(mode) => mode_in_stack(&mode, has_networks, ports, report)?,
    };
    if let Some(network) = of_engine {
        return Ok(vec![NetworkAttachmentConfig {
            target: Some(network.to_owned()),
            ..Default::default()
        }]);
    }

    // In a project, the name that Docker Compose would give the container resolves too.
    let mut names = vec![short_name.to_owned()];
    if connects_like_compose {
        let default = format!("{}-{short_name}-1", context.stack);
        names.push(service.non_empty("container_name")?.unwrap_or(default));
        names.dedup();
    }
    networks(&names, service, declared, used)
}

/// Returns the engine's network that a project's `network_mode` selects.
fn mode_in_project(
    mode: &Field<'_>,
    has_networks: bool,
    ports: &mut ServicePorts,
) -> Result<&'static str, ComposeError> {
    match mode.text()?.as_str() {
        HOST_NETWORK if has_networks => Err(mode.error(KeyError::HostModeWithNetworks)),
        HOST_NETWORK => {
            // The engine discards such ports too.
            ports.all.retain(|port| !needs_forwarding(port));
            Ok(HOST_NETWORK)
        }
        BRIDGE_NETWORK | "default" if !has_networks => Ok(BRIDGE_NETWORK),
        other => Err(mode.error(refusal_of(other))),
    }
}

/// Returns the engine's network that a stack's `network_mode` selects, if it can be applied.
fn mode_in_stack(
    mode: &Field<'_>,
    has_networks: bool,
    ports: &ServicePorts,
    report: &mut LoadReport,
) -> Result<Option<&'static str>, ComposeError> {
    let text = mode.text()?;
    if text != HOST_NETWORK {
        return Err(mode.error(refusal_of(&text)));
    }

    // `record_skipped` only warns: the mode is ignored, as by `docker stack deploy`.
    if has_networks {
        report.record_skipped(mode.error(KeyError::HostModeWithNetworks));
        return Ok(None);
    }
    if ports.all.iter().any(needs_forwarding) {
        report.record_skipped(mode.error(KeyError::HostModeWithPorts));
        return Ok(None);
    }

    report.warn(
        &mode.path,
        "the tasks use their node's network, so every port that they listen on is open on that \
         node",
    );
    report.record_applied(&mode.path);
    Ok(Some(HOST_NETWORK))
}

/// Returns the reason why a mode is refused. Ignoring one can send traffic past a VPN.
fn refusal_of(mode: &str) -> KeyError {
    match mode.split_once(':') {
        Some(("service" | "container", name)) => KeyError::SharedNetworkMode(name.to_owned()),
        _ => KeyError::UnsupportedNetworkMode(mode.to_owned()),
    }
}

/// Returns true unless the published port is the port on which a task on the host network listens.
fn needs_forwarding(port: &Port) -> bool {
    port.mode != PublishMode::Host || port.published != port.target
}

/// Returns the attachments for `networks`, ordered by network as in Docker. `names` become aliases.
fn networks(
    names: &[String],
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
    let mut attachments = requested_attachments(field)?;
    if attachments.is_empty() {
        attachments.insert("default".to_owned(), Default::default());
    }

    let mut networks = Vec::new();
    for (name, mut attachment) in attachments {
        let Some(resource) = declared
            .networks
            .iter()
            .find(|network| network.short_name == name)
        else {
            return Err(field.error(KeyError::UndefinedNetwork(name)));
        };
        used.networks.insert(name);

        if !is_predefined_network(&resource.name) {
            attachment
                .aliases
                .get_or_insert_default()
                .extend_from_slice(names);
        }
        attachment.target = Some(resource.name.clone());
        networks.push(attachment);
    }

    networks.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(networks)
}

/// Returns the entries of the service's `networks` by short name. Their targets are not set yet.
fn requested_attachments(
    service: &Field<'_>,
) -> Result<BTreeMap<String, NetworkAttachmentConfig>, ComposeError> {
    let mut attachments = BTreeMap::new();
    let Some(networks) = service.get("networks") else {
        return Ok(attachments);
    };

    if networks.value.is_array() {
        for name in networks.texts()? {
            attachments.insert(name, NetworkAttachmentConfig::default());
        }
        return Ok(attachments);
    }

    for (name, network) in networks.entries()? {
        let attachment = NetworkAttachmentConfig {
            aliases: network.optional("aliases", Field::texts)?,
            driver_opts: network.optional("driver_opts", Field::labels)?,
            ..Default::default()
        };
        attachments.insert(name.to_owned(), attachment);
    }
    Ok(attachments)
}
