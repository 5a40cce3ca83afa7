//! The choice of the rules that a container gets, from its networks and its DNS servers.

use super::{Redirect, Rules};
use crate::docker::attachments::routed_id;
use crate::docker::dns::is_hiding_link;
use crate::docker::networks::EngineNetwork;
use bollard::models::ContainerInspectResponse;
use peer_model::engine::{ContainerOwner, LABEL_TASK};
use peer_model::networks::{Ipv4Net, manages_own_network, outside_dns_servers};
use std::net::Ipv4Addr;

/// The engine's default network, on which it resolves no names.
const DEFAULT_NETWORK: &str = "bridge";

impl Rules {
    /// Returns `None` if the container must have no rules.
    pub(super) fn new(
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
        networks: &[EngineNetwork],
    ) -> Option<Self> {
        let host = inspect.host_config.as_ref()?;
        let cap_add = host.cap_add.as_deref().unwrap_or_default();
        let sysctls = host.sysctls.iter().flat_map(|sysctls| sysctls.keys());
        if manages_own_network(host.privileged == Some(true), cap_add, sysctls) {
            return None;
        }

        let endpoints = Endpoints::read(owner, inspect, networks)?;

        // Prefer a network that is not internal. Until the router has the container's record, it
        // forwards only the queries from such a network to the outside.
        let chosen = endpoints
            .routed
            .iter()
            .min_by_key(|routed| (routed.is_internal, routed.redirect.router))?;

        let servers = host.dns.as_deref().unwrap_or_default();
        let needs_engine = endpoints.needs_engine_resolver(is_task(inspect), servers, chosen);
        Some(Self {
            redirect: (!needs_engine).then_some(chosen.redirect),
            sources: endpoints.sources,
        })
    }
}

/// Returns true if the container's rules depend on the settings of one of its networks.
pub(super) fn has_named_network(inspect: &ContainerInspectResponse) -> bool {
    let settings = inspect.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    networks.is_some_and(|networks| networks.keys().any(|name| name != DEFAULT_NETWORK))
}

fn is_task(inspect: &ContainerInspectResponse) -> bool {
    let config = inspect.config.as_ref();
    let labels = config.and_then(|config| config.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(LABEL_TASK))
}

/// A container's connections to its networks.
#[derive(Default)]
struct Endpoints {
    /// The container's addresses, sorted.
    sources: Vec<Ipv4Addr>,
    routed: Vec<RoutedEndpoint>,
    /// The subnets of its cluster networks.
    subnets: Vec<Ipv4Net>,
    /// True if it has a `--link` that the agent did not add.
    has_user_links: bool,
}

/// A container's connection to a cluster network.
struct RoutedEndpoint {
    is_internal: bool,
    redirect: Redirect,
}

impl Endpoints {
    /// Returns `None` if the container lacks an IPv4 address on a network. Also returns `None` if
    /// it is on a named network without the router, whose names only the engine resolves.
    fn read(
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
        networks: &[EngineNetwork],
    ) -> Option<Self> {
        let mut endpoints = Self::default();
        for (name, endpoint) in inspect.network_settings.as_ref()?.networks.as_ref()? {
            let source: Ipv4Addr = endpoint.ip_address.as_ref()?.parse().ok()?;
            endpoints.sources.push(source);

            let mut links = endpoint.links.iter().flatten();
            if links.any(|link| !is_hiding_link(link)) {
                endpoints.has_user_links = true;
            }
            if name == DEFAULT_NETWORK {
                continue;
            }

            let network = networks.iter().find(|network| network.name == *name)?;
            let _cluster_network = routed_id(network, owner)?;
            let router = network.router?;
            endpoints.routed.push(RoutedEndpoint {
                is_internal: network.internal,
                redirect: Redirect { source, router },
            });
            endpoints.subnets.extend_from_slice(&network.subnets);
        }

        endpoints.sources.sort_unstable();
        Some(endpoints)
    }

    /// Returns true if the router at `chosen` cannot answer all queries of a container whose DNS
    /// servers are `servers`.
    fn needs_engine_resolver(
        &self,
        is_task: bool,
        servers: &[String],
        chosen: &RoutedEndpoint,
    ) -> bool {
        if self.has_user_links {
            return true;
        }

        let mut own_servers = servers.to_vec();
        own_servers.retain(|server| !self.is_router(server));
        if own_servers.is_empty() {
            return false;
        }

        // The router queries a container's own servers only for a task that reaches the outside
        // through overlays.
        let has_only_overlays = self.routed.len() == self.sources.len();
        let router_queries_own_servers = is_task
            && has_only_overlays
            && !chosen.is_internal
            && outside_dns_servers(&own_servers, &self.subnets).is_some();
        !router_queries_own_servers
    }

    fn is_router(&self, server: &str) -> bool {
        let mut routers = self.routed.iter().map(|routed| routed.redirect.router);
        routers.any(|router| router.to_string() == server)
    }
}
