//! Conversion of `links`, which let a service reach another one under an alias.
//!
//! Each link becomes a network alias of its target. Linked services with `network_mode: bridge`
//! first move to a cluster network, because the engine's bridge does not reach other nodes.

use crate::context::Context;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{self, Network, is_predefined_network};
use crate::service::Service;
use peer_api_types::NetworkAttachmentConfig;
use peer_model::spec::BRIDGE_NETWORK;

/// The short name of the network that connects linked services with `network_mode: bridge`.
const BRIDGE_LINKS_NETWORK: &str = "bridge-links";

/// One entry of `links`.
struct Link<'a> {
    /// The index of the service that has the entry.
    source: usize,
    /// The index of the service that it names.
    target: usize,
    alias: String,
    entry: Field<'a>,
}

/// Makes the name of each link resolve. `section` has the definitions of `services`.
pub fn apply(
    section: &Field<'_>,
    services: &mut [Service],
    networks: &mut Vec<Network>,
    context: &Context<'_>,
) -> Result<(), ComposeError> {
    let links = parse(section, services)?;

    move_off_bridge(&links, services, networks, context)?;

    for link in &links {
        add_alias(link, services, networks)?;
    }
    Ok(())
}

/// Moves linked services from the engine's bridge, which ends at its node, to a cluster network.
fn move_off_bridge(
    links: &[Link<'_>],
    services: &mut [Service],
    networks: &mut Vec<Network>,
    context: &Context<'_>,
) -> Result<(), ComposeError> {
    let mut on_bridge = Vec::new();
    for link in links {
        let ends = [link.source, link.target];
        if ends
            .iter()
            .all(|&end| is_on(&services[end], BRIDGE_NETWORK))
        {
            on_bridge.extend(ends);
        }
    }
    if !on_bridge.is_empty() {
        let network = resources::implicit_network(BRIDGE_LINKS_NETWORK, context)?;
        for index in on_bridge {
            services[index].spec.task_mut().networks = Some(vec![NetworkAttachmentConfig {
                target: Some(network.name.clone()),
                ..Default::default()
            }]);
        }
        networks.push(network);
    }
    Ok(())
}

/// Returns the links between `services`. `depends_on` reports a service that is missing.
fn parse<'a>(section: &Field<'a>, services: &[Service]) -> Result<Vec<Link<'a>>, ComposeError> {
    let mut links = Vec::new();
    for (source, service) in services.iter().enumerate() {
        let Some(field) = section.get(&service.short_name) else {
            continue;
        };

        for entry in field.optional_items("links")? {
            let text = entry.text()?;
            let (name, alias) = text.split_once(':').unwrap_or((&text, &text));

            if let Some(target) = services.iter().position(|other| other.short_name == name) {
                links.push(Link {
                    source,
                    target,
                    alias: alias.to_owned(),
                    entry,
                });
            }
        }
    }
    Ok(links)
}

/// Gives the link's target its alias on one network that both ends share. Fails if that would
/// change what the name means for any service.
fn add_alias(
    link: &Link<'_>,
    services: &mut [Service],
    networks: &[Network],
) -> Result<(), ComposeError> {
    let target = &services[link.target];
    let shared = networks
        .iter()
        .filter(|network| !is_predefined_network(&network.name))
        .filter(|network| is_on(&services[link.source], &network.name))
        .filter(|network| is_on(target, &network.name));

    // Prefer a network that the project creates (`false` sorts first), because other stacks could
    // see the alias on an external one. As in Docker, a link without a shared network has no
    // effect.
    let Some(network) = shared.min_by_key(|network| network.create.is_none()) else {
        return Ok(());
    };
    if has_alias(target, &network.name, &link.alias) {
        return Ok(());
    }

    if let Some(other) = services
        .iter()
        .find(|other| has_alias(other, &network.name, &link.alias))
    {
        return Err(link.entry.error(KeyError::AmbiguousLink {
            alias: link.alias.clone(),
            other: other.short_name.clone(),
        }));
    }

    let task = services[link.target].spec.task_mut();
    for attachment in task.networks.iter_mut().flatten() {
        if attachment.target.as_ref() == Some(&network.name) {
            let aliases = attachment.aliases.get_or_insert_default();
            aliases.push(link.alias.clone());
        }
    }
    Ok(())
}

fn attachment<'a>(service: &'a Service, network: &str) -> Option<&'a NetworkAttachmentConfig> {
    let attachments = service.spec.task_template.as_ref()?.networks.as_ref()?;
    attachments
        .iter()
        .find(|attachment| attachment.target.as_deref() == Some(network))
}

/// Returns true if `service` is attached to the network with this name.
pub fn is_on(service: &Service, network: &str) -> bool {
    attachment(service, network).is_some()
}

fn has_alias(service: &Service, network: &str, alias: &str) -> bool {
    let aliases = attachment(service, network).and_then(|network| network.aliases.as_ref());
    aliases.is_some_and(|aliases| aliases.iter().any(|other| other == alias))
}
