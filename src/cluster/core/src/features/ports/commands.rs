//! Validation and automatic assignment of published ports.
//!
//! An *ingress* port is open on every node, so it belongs to one service. A port in *host* mode is
//! open only on the nodes of its tasks, so several services may share it.
//!
//! A [dynamic](crate::features::ports::published) ingress port, which the spec publishes as 0, gets
//! a free number here.

use crate::features::ports::published::reserved_ports;
use crate::state::cluster::{Members, SpecCache};
use crate::state::io::RequestError;
use peer_model::ids::ServiceId;
use peer_model::limits::MAX_CLUSTER_PORTS;
use peer_model::services::Service;
use peer_model::spec::{self, PublishMode, PublishedPort, ServiceSpec};
use peer_routing::Port;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The range from which published ports are assigned automatically. It is the same as Swarm's.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Finds the services that publish a port, or have reserved it for a rollback.
struct PortUsers<'a> {
    store: &'a Store,
    reserved: BTreeMap<Port, Vec<(&'a Service, PublishMode)>>,
}

impl<'a> PortUsers<'a> {
    fn new(store: &'a Store) -> Self {
        let mut reserved: BTreeMap<Port, Vec<_>> = BTreeMap::new();
        for service in store.services() {
            for port in reserved_ports(service, store) {
                let users = reserved.entry((port.protocol, port.published)).or_default();
                users.push((service, port.mode));
            }
        }

        Self { store, reserved }
    }

    /// Returns the services other than `own` that publish a port, each with its mode.
    fn others_on(
        &self,
        (protocol, number): Port,
        own: ServiceId,
    ) -> impl Iterator<Item = (&'a Service, PublishMode)> {
        let reserved = self.reserved.get(&(protocol, number)).into_iter().flatten();

        self.store
            .services_on_port(protocol, number)
            .chain(reserved.copied())
            .filter(move |(service, _)| service.id != own)
    }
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
    if requested.is_empty() {
        return Ok(Vec::new());
    }

    let needs_ingress = requested
        .iter()
        .any(|port| port.mode == PublishMode::Ingress);
    if needs_ingress && store.is_ingress_removed() {
        return Err(RequestError::NoIngress);
    }
    check_agent_ports(requested, members)?;

    // The ports that the service already has are not checked. If another service has the same
    // port (see `services::migration`), this one must remain updatable.
    let users = PortUsers::new(store);
    let already_published: BTreeSet<_> = previous
        .iter()
        .map(|port| (port.protocol, port.published, port.mode))
        .collect();
    for port in requested {
        let is_new = !already_published.contains(&(port.protocol, port.published, port.mode));
        if is_new && port.published != 0 {
            check_port_is_free(port, id, &users)?;
        }
    }

    assign_dynamic_ports(id, requested, previous, &users)
}

/// Rejects a UDP port on which any agent listens.
fn check_agent_ports(ports: &[PublishedPort], members: &Members) -> Result<(), RequestError> {
    let agent_addrs = members.ids().filter_map(|node| members.address(node));
    let agent_ports: BTreeSet<u16> = agent_addrs.map(|addr| addr.port()).collect();

    for port in ports {
        if port.protocol == spec::Protocol::Udp && agent_ports.contains(&port.published) {
            return Err(RequestError::invalid_port(format!(
                "port {}/udp cannot be published: the agents use it for cluster traffic",
                port.published
            )));
        }
    }
    Ok(())
}

/// Rejects a port that conflicts with that of a service other than `id`.
fn check_port_is_free(
    port: &PublishedPort,
    id: ServiceId,
    users: &PortUsers,
) -> Result<(), RequestError> {
    // If several services have the port, pick one in ingress mode, which always conflicts.
    let others = users.others_on((port.protocol, port.published), id);
    // The key is `false` for that mode, and `false` sorts first.
    let Some((other, mode)) = others.min_by_key(|(_, mode)| *mode != PublishMode::Ingress) else {
        return Ok(());
    };

    // Two services may both use a port in host mode. The scheduler keeps them on different nodes.
    if mode == PublishMode::Host && port.mode == PublishMode::Host {
        return Ok(());
    }

    Err(RequestError::PortInUse {
        port: port.published,
        service: other.name.clone(),
        id: other.public_id(),
        mode,
    })
}

/// Returns `requested` with a free number for each ingress port that has none.
fn assign_dynamic_ports(
    id: ServiceId,
    requested: &[PublishedPort],
    previous: &[PublishedPort],
    users: &PortUsers,
) -> Result<Vec<PublishedPort>, RequestError> {
    let mut ports = requested.to_vec();
    let mut taken: BTreeSet<Port> = ports
        .iter()
        .map(|port| (port.protocol, port.published))
        .collect();
    // These are the ports of the HTTP and HTTPS listeners.
    let edge_ports = users.store.edge_settings().ports();

    for port in &mut ports {
        if port.mode != PublishMode::Ingress || port.published != 0 {
            continue;
        }

        // A port keeps its number across updates, because clients depend on it.
        let previous_numbers = previous
            .iter()
            .filter(|old| old.mode == port.mode && old.protocol == port.protocol)
            .filter(|old| old.target == port.target)
            .map(|old| old.published);
        let is_free =
            |key: Port| !taken.contains(&key) && users.others_on(key, id).next().is_none();
        let new_numbers = DYNAMIC_PORTS.filter(|number| !edge_ports.contains(number));
        let number = previous_numbers
            .chain(new_numbers)
            .find(|number| is_free((port.protocol, *number)))
            .ok_or(RequestError::NoFreePort)?;

        port.published = number;
        taken.insert((port.protocol, number));
    }
    Ok(ports)
}

/// Rejects a service's new `ports` if they would raise the number of the cluster's ingress ports
/// above its limit. A change that adds no port always passes.
pub fn check_cluster_ports(
    id: ServiceId,
    spec: &ServiceSpec,
    ports: &[PublishedPort],
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    let new_count = count_ingress_ports(spec, ports);
    let old_count = store
        .service(id)
        .map_or(0, |service| count_published(service, specs));
    if new_count <= old_count {
        return Ok(());
    }

    // An upper bound is cheaper than the exact count, and is usually far below the limit.
    let upper_bound = new_count + store.published_port_count();
    if upper_bound <= MAX_CLUSTER_PORTS {
        return Ok(());
    }

    let others_count: usize = store
        .services()
        .filter(|service| service.id != id)
        .map(|service| count_published(service, specs))
        .sum();
    let total = new_count + others_count;
    if total > MAX_CLUSTER_PORTS {
        return Err(RequestError::invalid_port(format!(
            "the cluster would publish {total} separate ingress ports, more than the \
             {MAX_CLUSTER_PORTS} allowed: remove ports, or use mode=host"
        )));
    }
    Ok(())
}

/// Returns the number of separate ingress ports. A group of [`ServiceSpec::port_groups`] counts as
/// one. SCTP ports and ports without a number are not routed, and do not count.
fn count_ingress_ports(spec: &ServiceSpec, ports: &[PublishedPort]) -> usize {
    spec.port_groups(ports)
        .iter()
        .filter(|group| peer_routing::is_routed(group.first))
        .count()
}

/// Returns the number of separate ingress ports that a service publishes now.
fn count_published(service: &Service, specs: &SpecCache) -> usize {
    match specs.get(service.current) {
        Some(spec) => count_ingress_ports(spec, &service.ports),
        None => 0,
    }
}
