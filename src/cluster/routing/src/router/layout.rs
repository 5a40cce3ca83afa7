//! A service's layout: the set of its frontends, with the settings of each.

use super::endpoint::LocalTarget;
use super::port_owners::Publisher;
use crate::{Endpoint, Frontend, Port, PortOwner, RouteTarget, ServicePorts, is_routed};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::spec::{
    PortAccess, PortOptions, Protocol, PublishedPort, group_ports, probed_ports,
};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

/// The frontends of one service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortLayout {
    created: WallTime,
    pub(super) ports: BTreeMap<Port, RoutedPort>,
    pub(super) route_targets: BTreeSet<RouteTarget>,
    pub(super) access: BTreeMap<Port, PortAccess>,
}

/// A single published port, a range, or the destination of routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RoutedPort {
    /// The container's port.
    pub(super) target: u16,
    /// The last port, if this is a range.
    pub(super) last: Option<u16>,
    /// True if a probe of the target port decides whether a task without a health check is ready.
    pub(super) is_probed: bool,
    pub(super) is_private: bool,
    /// While the service moves from or to Swarm, the cluster that serves the port.
    pub(super) handover: Option<PortOwner>,
    pub(super) options: PortOptions,
}

impl From<RouteTarget> for RoutedPort {
    fn from(route: RouteTarget) -> Self {
        Self {
            target: route.target,
            last: None,
            is_probed: true,
            is_private: false,
            handover: None,
            options: route.options,
        }
    }
}

impl PortLayout {
    pub(super) fn new(service: ServiceId, published: &ServicePorts<'_>) -> Self {
        let probed = probed_ports(published.ports);
        let has_options = |port: &PublishedPort| {
            published.options_of(port) != PortOptions::default() || published.is_private(port)
        };

        let mut ports = BTreeMap::new();
        for group in group_ports(published.ports, has_options) {
            let port = group.first;
            if !is_routed(port) {
                continue;
            }

            let routed = RoutedPort {
                target: port.target,
                last: group.last,
                is_probed: port.protocol == Protocol::Tcp && probed.contains(&port.target),
                is_private: published.is_private(port),
                handover: published.handover,
                options: published.options_of(port),
            };
            ports.insert((port.protocol, port.published), routed);
        }

        let routes = published.routes.iter();
        let auth_ports = published.auth_ports.iter();
        let layout = Self {
            created: published.created,
            ports,
            access: published.access.clone(),
            route_targets: routes
                .filter_map(|route| RouteTarget::of(service, route))
                .chain(auth_ports.map(|port| RouteTarget::for_auth(service, *port)))
                .collect(),
        };

        if layout.is_empty() {
            return Self::default();
        }
        layout
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.route_targets.is_empty()
    }

    /// Iterates over the ports, and then over the destinations of the routes.
    pub(super) fn frontends(&self) -> impl Iterator<Item = (Frontend, RoutedPort)> {
        let ports = self.ports.iter();
        let targets = self.route_targets.iter();

        ports
            .map(|(port, routed)| (Frontend::Port(*port), *routed))
            .chain(targets.map(|target| (Frontend::Route(*target), RoutedPort::from(*target))))
    }

    /// Returns the target of each frontend, if the container of `endpoint` runs on the node `me`.
    pub(super) fn local_targets(
        &self,
        endpoint: Option<&Endpoint>,
        me: NodeId,
    ) -> Vec<LocalTarget> {
        let Some(endpoint) = endpoint else {
            return Vec::new();
        };

        self.frontends()
            .filter_map(|(frontend, routed)| endpoint.local_target(frontend, &routed, me))
            .collect()
    }

    pub(super) fn is_preview(&self, frontend: Frontend) -> bool {
        match frontend {
            Frontend::Port(port) => self
                .ports
                .get(&port)
                .is_some_and(|routed| routed.options.preview),
            Frontend::Route(target) => target.options.preview,
        }
    }

    /// Iterates over the first and the last port of each range.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (Port, u16)> {
        self.ports
            .iter()
            .filter_map(|(port, routed)| Some((*port, routed.last?)))
    }

    pub(super) fn publisher(&self, service: ServiceId) -> Publisher {
        Publisher {
            created: self.created,
            service,
        }
    }
}

impl ServicePorts<'_> {
    fn options_of(&self, port: &PublishedPort) -> PortOptions {
        let options = self.options.get(&(port.protocol, port.published));
        options.copied().unwrap_or_default()
    }

    fn is_private(&self, port: &PublishedPort) -> bool {
        self.access.contains_key(&(port.protocol, port.published))
    }
}
