//! Validation and automatic assignment of published ports.

use crate::cluster::Members;
use crate::io::RequestError;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::service::Service;
use peer_model::spec::{self, PublishMode, PublishedPort, ServiceSpec};
use peer_store::Store;
use std::collections::BTreeSet;

/// The range from which published ports are assigned automatically. It is the same as Swarm's.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Rejects ports that the data plane cannot serve. The spec parser does not check this, because
/// existing records with such ports must still load.
pub fn check_ports(spec: &ServiceSpec) -> Result<(), RequestError> {
    let is_unsupported = |p: &&PublishedPort| p.mode == PublishMode::Ingress && p.protocol == spec::Protocol::Sctp;
    let Some(port) = spec.ports.iter().find(is_unsupported) else { return Ok(()) };
    let protocol = port.protocol.as_str();
    Err(RequestError::invalid_port(format!(
        "{protocol} ports in ingress mode are not supported yet ({}/{protocol}): publish it with mode=host",
        port.target
    )))
}

/// Assigns a number to each ingress port published as 0, reusing its previous number if
/// possible. Rejects ports that another service uses.
pub fn assign_ports(
    id: ServiceId,
    requested: &[PublishedPort],
    previous: &[PublishedPort],
    store: &Store,
    members: &Members,
) -> Result<Vec<PublishedPort>, RequestError> {
    let others = || store.services().filter(|s| s.id != id);
    let mut ports = requested.to_vec();
    let is_agent_port = |port: &&PublishedPort| {
        let listens_on_port = |node: &NodeId| members.address(*node).is_some_and(|addr| addr.port() == port.published);
        port.protocol == spec::Protocol::Udp && members.liveness().keys().any(listens_on_port)
    };
    if let Some(port) = ports.iter().find(is_agent_port) {
        return Err(RequestError::invalid_port(format!(
            "port {}/udp cannot be published: the agents use it for cluster traffic",
            port.published
        )));
    }
    // Skip ports that the service already has. If another node assigned the same port
    // concurrently, the service must remain updatable.
    let already_published = |port: &&PublishedPort| {
        previous.iter().any(|previous| {
            (previous.protocol, previous.published, previous.mode) == (port.protocol, port.published, port.mode)
        })
    };
    for port in ports.iter().filter(|p| p.published != 0 && !already_published(p)) {
        let same = |p: &&PublishedPort| (p.protocol, p.published) == (port.protocol, port.published);
        // Two services may both use a port in host mode. The scheduler keeps them on different
        // nodes.
        let conflicts = |p: &&PublishedPort| p.mode == PublishMode::Ingress || port.mode == PublishMode::Ingress;
        let conflicting_mode = |s: &Service| s.ports.iter().filter(same).find(conflicts).map(|p| p.mode);
        if let Some((other, mode)) = others().find_map(|s| Some((s, conflicting_mode(s)?))) {
            return Err(RequestError::PortInUse {
                port: port.published,
                service: other.name.clone(),
                id: other.id,
                mode,
            });
        }
    }
    let taken: BTreeSet<(spec::Protocol, u16)> =
        others().flat_map(|s| &s.ports).map(|p| (p.protocol, p.published)).collect();
    let fixed: Vec<(spec::Protocol, u16)> = ports.iter().map(|p| (p.protocol, p.published)).collect();
    let mut chosen: BTreeSet<(spec::Protocol, u16)> = fixed.into_iter().collect();
    for port in ports.iter_mut().filter(|p| p.mode == PublishMode::Ingress && p.published == 0) {
        let same = |p: &&PublishedPort| p.mode == port.mode && p.protocol == port.protocol && p.target == port.target;
        let before = previous.iter().find(same).map(|p| p.published);
        let free = |n: &u16| !taken.contains(&(port.protocol, *n)) && !chosen.contains(&(port.protocol, *n));
        let number = before.into_iter().chain(DYNAMIC_PORTS).find(free);
        port.published = number.ok_or(RequestError::NoFreePort)?;
        chosen.insert((port.protocol, port.published));
    }
    Ok(ports)
}
