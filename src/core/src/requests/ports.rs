//! Validation and automatic assignment of published ports.

use crate::cluster::{Members, SpecCache, StoreExt};
use crate::io::RequestError;
use peer_model::ids::ServiceId;
use peer_model::limits::MAX_CLUSTER_PORTS;
use peer_model::service::Service;
use peer_model::spec::{self, PublishMode, PublishedPort, ServiceSpec};
use peer_routing::Port;
use peer_store::Store;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The range from which published ports are assigned automatically. It is the same as Swarm's.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Finds the services that publish a port. The store's index has the ports of the records, so it
/// does not apply to services whose ports an automatic rollback has changed.
struct PortUsers<'a> {
    store: &'a Store,
    rolled_back: BTreeSet<ServiceId>,
    restored: BTreeMap<Port, Vec<(&'a Service, PublishMode)>>,
}

impl<'a> PortUsers<'a> {
    fn new(store: &'a Store, specs: &SpecCache) -> Self {
        let mut users = Self {
            store,
            rolled_back: BTreeSet::new(),
            restored: BTreeMap::new(),
        };
        for service in store.services() {
            let Cow::Owned(ports) = specs.effective_ports(service, store) else {
                continue;
            };
            users.rolled_back.insert(service.id);
            for port in ports {
                users
                    .restored
                    .entry((port.protocol, port.published))
                    .or_default()
                    .push((service, port.mode));
            }
        }
        users
    }

    fn on_port(
        &self,
        protocol: spec::Protocol,
        number: u16,
    ) -> impl Iterator<Item = (&'a Service, PublishMode)> {
        let indexed = self.store.services_on_port(protocol, number);
        let restored = self
            .restored
            .get(&(protocol, number))
            .into_iter()
            .flatten()
            .copied();
        indexed
            .filter(|(service, _)| !self.rolled_back.contains(&service.id))
            .chain(restored)
    }
}

/// Assigns a number to each ingress port published as 0, reusing its previous number if
/// possible. Rejects ports that another service uses.
pub fn assign_ports(
    id: ServiceId,
    requested: &[PublishedPort],
    previous: &[PublishedPort],
    store: &Store,
    specs: &SpecCache,
    members: &Members,
) -> Result<Vec<PublishedPort>, RequestError> {
    let mut ports = requested.to_vec();
    if ports.is_empty() {
        return Ok(ports);
    }
    let users = PortUsers::new(store, specs);
    let others_on = |protocol, number| {
        users
            .on_port(protocol, number)
            .filter(|(other, _)| other.id != id)
    };
    if store.is_ingress_removed() && ports.iter().any(|port| port.mode == PublishMode::Ingress) {
        return Err(RequestError::NoIngress);
    }
    let agent_addrs = members.ids().filter_map(|node| members.address(node));
    let agent_ports: BTreeSet<u16> = agent_addrs.map(|addr| addr.port()).collect();
    let is_agent_port = |port: &&PublishedPort| {
        port.protocol == spec::Protocol::Udp && agent_ports.contains(&port.published)
    };
    if let Some(port) = ports.iter().find(is_agent_port) {
        return Err(RequestError::invalid_port(format!(
            "port {}/udp cannot be published: the agents use it for cluster traffic",
            port.published
        )));
    }
    // Skip ports that the service already has. If another node assigned the same port
    // concurrently, the service must remain updatable.
    let already_published: BTreeSet<_> = previous
        .iter()
        .map(|p| (p.protocol, p.published, p.mode))
        .collect();
    for port in ports.iter().filter(|p| {
        p.published != 0 && !already_published.contains(&(p.protocol, p.published, p.mode))
    }) {
        // Two services may both use a port in host mode. The scheduler keeps them on different
        // nodes.
        let users = others_on(port.protocol, port.published);
        if let Some((other, mode)) = users.min_by_key(|(_, mode)| *mode != PublishMode::Ingress)
            && (mode == PublishMode::Ingress || port.mode == PublishMode::Ingress)
        {
            return Err(RequestError::PortInUse {
                port: port.published,
                service: other.name.clone(),
                id: other.public_id(),
                mode,
            });
        }
    }
    let fixed: Vec<(spec::Protocol, u16)> =
        ports.iter().map(|p| (p.protocol, p.published)).collect();
    let mut chosen: BTreeSet<(spec::Protocol, u16)> = fixed.into_iter().collect();
    for port in ports
        .iter_mut()
        .filter(|p| p.mode == PublishMode::Ingress && p.published == 0)
    {
        let same = |p: &&PublishedPort| {
            p.mode == port.mode && p.protocol == port.protocol && p.target == port.target
        };
        let before = previous.iter().filter(same).map(|p| p.published);
        let free = |n: &u16| {
            others_on(port.protocol, *n).next().is_none() && !chosen.contains(&(port.protocol, *n))
        };
        let number = before.chain(DYNAMIC_PORTS).find(free);
        port.published = number.ok_or(RequestError::NoFreePort)?;
        chosen.insert((port.protocol, port.published));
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
    let count = |spec: &ServiceSpec, ports: &[PublishedPort]| {
        spec.port_groups(ports)
            .iter()
            .filter(|group| peer_routing::is_routed(group.first))
            .count()
    };
    let count_of = |service: &Service| {
        let revision = store.effective_revision(service);
        specs
            .get(revision)
            .map_or(0, |spec| count(spec, &specs.ports_of(service, revision)))
    };
    let own = count(spec, ports);
    if own <= store.service(id).map_or(0, count_of) {
        return Ok(());
    }
    if own + store.published_port_count() + PortUsers::new(store, specs).restored.len()
        <= MAX_CLUSTER_PORTS
    {
        return Ok(());
    }
    let total = own
        + store
            .services()
            .filter(|service| service.id != id)
            .map(count_of)
            .sum::<usize>();
    if total > MAX_CLUSTER_PORTS {
        return Err(RequestError::invalid_port(format!(
            "the cluster would publish {total} separate ingress ports, more than the {MAX_CLUSTER_PORTS} allowed: remove ports, or use mode=host"
        )));
    }
    Ok(())
}
