//! The assignment of each published port to one service.
//!
//! If several services publish a port, the oldest is its *owner*, and the others have a *conflict*.

use super::Router;
use super::layout::PortLayout;
use super::pools::ServiceRoutes;
use crate::{Backends, Frontend, Port, PortConflicts};
use peer_model::ids::ServiceId;
use peer_model::spec::PortOptions;
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A service that publishes a port. The lowest value, which is the oldest service, gets the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Publisher {
    pub(super) created: WallTime,
    pub(super) service: ServiceId,
}

impl Router {
    /// Replaces the frontends of a service that has no endpoints.
    pub(super) fn replace_layout(&mut self, service: ServiceId, new: PortLayout) {
        let old_routes = self.service_routes.remove(&service).unwrap_or_default();
        let old = old_routes.layout;

        let old_publisher = old.publisher(service);
        for &port in old.ports.keys() {
            self.ranges.remove(&(port, old_publisher));
            if let Some(publishers) = self.publishers.get_mut(&port) {
                publishers.remove(&old_publisher);
            }
        }

        let new_publisher = new.publisher(service);
        for &port in new.ports.keys() {
            self.publishers
                .entry(port)
                .or_default()
                .insert(new_publisher);
        }
        for (port, last) in new.ranges() {
            self.ranges.insert((port, new_publisher), last);
        }

        let affected_ports = self.affected_ports(&old, &new);
        self.replace_route_targets(&old, &new);
        if !new.is_empty() {
            let routes = ServiceRoutes {
                layout: new,
                ..ServiceRoutes::default()
            };
            self.service_routes.insert(service, routes);
        }
        for port in affected_ports {
            self.assign_port(port);
        }
    }

    /// Replaces the destinations of a service's routes in the table. They have no backends yet.
    fn replace_route_targets(&mut self, old: &PortLayout, new: &PortLayout) {
        let table = Arc::make_mut(&mut self.table);

        for target in &old.route_targets {
            table.route_backends.remove(target);
            table.route_splits.remove(target);
            table.no_keep_alive.remove(&Frontend::Route(*target));
        }
        for target in &new.route_targets {
            table.route_backends.insert(*target, Backends::default());
        }
    }

    /// Returns the ports whose owner may change when a service's layout changes.
    fn affected_ports(&self, old: &PortLayout, new: &PortLayout) -> BTreeSet<Port> {
        let mut ports: BTreeSet<Port> = old.ports.keys().chain(new.ports.keys()).copied().collect();

        // The range of any other service may contain one of these ports.
        ports.extend(self.ranges.keys().map(|(first, _)| *first));

        // This service's ranges may contain the ports of others.
        for (first, last) in old.ranges().chain(new.ranges()) {
            let inside = self.publishers.range(port_range(first, last));
            ports.extend(inside.map(|(port, _)| *port));
        }

        ports
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others. A range is not routed at all if an older service publishes one of its ports.
    fn assign_port(&mut self, port: Port) {
        self.unassign_port(port);

        let mut publishers = self.publishers.get(&port).into_iter().flatten();
        let Some(owner) = publishers.next().map(|oldest| oldest.service) else {
            self.publishers.remove(&port);
            return;
        };
        for younger in publishers {
            self.conflicts.insert((port, younger.service), owner);
        }

        let Some(routes) = self.service_routes.get(&owner) else {
            return;
        };
        let Some(routed) = routes.layout.ports.get(&port) else {
            return;
        };

        // `publishers` lists a range only under its first port, so look for other overlaps.
        let (_, number) = port;
        if let Some(oldest) = self.oldest_publisher(port, routed.last.unwrap_or(number))
            && oldest != owner
        {
            self.conflicts.insert((port, owner), oldest);
            return;
        }

        let table = Arc::make_mut(&mut self.table);
        if let Some(last) = routed.last {
            table.ranges.insert(port, last);
        }
        if routed.options != PortOptions::default() {
            table.options.insert(port, routed.options);
        }
        if let Some(access) = routes.layout.access.get(&port) {
            table.access.insert(port, access.clone());
        }
        // During a migration from or to Swarm, this names the cluster that serves the port.
        if let Some(handover) = routed.handover {
            table.handovers.insert(port, handover);
        }
        routes.route(Frontend::Port(port), table);
    }

    /// Removes the routes and the conflicts of `port`.
    fn unassign_port(&mut self, port: Port) {
        let table = Arc::make_mut(&mut self.table);
        table.ports.remove(&port);
        table.splits.remove(&port);
        table.ranges.remove(&port);
        table.options.remove(&port);
        table.access.remove(&port);
        table.handovers.remove(&port);
        table.no_keep_alive.remove(&Frontend::Port(port));

        self.conflicts.retain(|(other, _), _| *other != port);
    }

    /// Returns the oldest service that publishes any port from `first` to `last`.
    fn oldest_publisher(&self, first: Port, last: u16) -> Option<ServiceId> {
        let starting_inside = self
            .publishers
            .range(port_range(first, last))
            .filter_map(|(_, publishers)| publishers.first());
        let covering_first = self
            .ranges
            .iter()
            .filter(|((start, _), end)| port_range(*start, **end).contains(&first))
            .map(|((_, publisher), _)| publisher);

        let oldest = starting_inside.chain(covering_first).min()?;
        Some(oldest.service)
    }
}

/// Returns true if `frontend` is a port that `service` has lost to another service. The destination
/// of a route belongs to one service, so it has no conflicts.
pub(super) fn is_lost(frontend: Frontend, service: ServiceId, conflicts: &PortConflicts) -> bool {
    matches!(frontend, Frontend::Port(port) if conflicts.contains_key(&(port, service)))
}

/// Returns the ports from `first` to the number `last`, with the protocol of `first`.
fn port_range(first: Port, last: u16) -> RangeInclusive<Port> {
    let (protocol, _) = first;
    first..=(protocol, last)
}
