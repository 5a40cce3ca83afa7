//! The steps of [`Router::sync`] that make an address reachable on this node: its route inside the
//! router, and its ARP announcement to the containers.
//!
//! The network table gives each address a *target*: a local container, another node, a virtual IP
//! or the host. `previous` has the changed addresses, each with its old target, or `None` if it is
//! new.

use super::links::LocalRoute;
use super::{PreviousTargets, Router, target};
use crate::read;
use peer_model::ids::ObjectId;
use peer_model::networks::bridge_name;
use peer_network::NetworkTable;
use peer_network::table::Target;
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

/// New addresses are announced with ARP only if at most this many addresses have changed at once.
/// An address that a local container just had is always announced.
const SMALL_BATCH_LEN: usize = 256;

/// The routes to set. `None` deletes the route.
type RouteChanges = BTreeMap<Ipv4Addr, Option<LocalRoute>>;

impl Router {
    /// Updates the [`LocalRoute`]s. Continues after an error, and returns the first one.
    pub(super) async fn sync_routes(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let changes = if self.are_routes_known {
            changed_routes(&read(&self.table), previous)
        } else {
            let installed = self.links.routed_addresses().await?;
            all_routes(&read(&self.table), installed)
        };

        self.are_routes_known = false;
        let mut result = Ok(());
        for (address, route) in changes {
            let updated = self.links.set_route(address, route).await;
            result = result.and(updated);
        }

        self.are_routes_known = result.is_ok();
        result
    }

    /// Announces the addresses that have become reachable through the router.
    pub(super) async fn announce(&self, previous: &PreviousTargets) -> io::Result<()> {
        let Some(announcer) = &self.announcer else {
            return Ok(());
        };

        let by_link = addresses_to_announce(&read(&self.table), previous);
        for ((network, router), addresses) in by_link {
            let Some(link) = self.links.find(&bridge_name(network)).await? else {
                continue;
            };
            for address in addresses {
                announcer.announce(link.index, router, address)?;
            }
        }

        Ok(())
    }
}

/// Returns the routes that differ between the `previous` targets and `table`.
fn changed_routes(table: &NetworkTable, previous: &PreviousTargets) -> RouteChanges {
    let mut changes = RouteChanges::new();
    for (prefix, old) in previous {
        let route = local_route(table, target(table, prefix));
        if route != local_route(table, old.as_ref()) {
            changes.insert(prefix.addr(), route);
        }
    }
    changes
}

/// Returns the changes that set every route of `table`, and delete the other `installed` routes.
fn all_routes(table: &NetworkTable, installed: Vec<Ipv4Addr>) -> RouteChanges {
    let mut changes: RouteChanges = installed
        .into_iter()
        .map(|address| (address, None))
        .collect();
    for (prefix, address) in &table.addresses {
        if let Some(route) = local_route(table, Some(&address.target)) {
            changes.insert(prefix.addr(), Some(route));
        }
    }
    changes
}

/// Returns the route that an address with this target needs outside the tunnel.
fn local_route(table: &NetworkTable, target: Option<&Target>) -> Option<LocalRoute> {
    match target? {
        // No packet takes this route. It only makes the router answer ARP requests for the address.
        Target::Virtual(_) => Some(LocalRoute::Loopback),
        // This is the ingress address of a local task, not an address of the node. The routing mesh
        // in the node's namespace forwards its packets to the container.
        Target::Host => table.ingress.map(|ingress| LocalRoute::Host(ingress.host)),
        Target::Container(_) | Target::Node(_) => None,
    }
}

/// Returns the changed addresses that are now behind the router, and for which a container may have
/// another ARP entry. They are grouped by their network and the router's address on it.
fn addresses_to_announce(
    table: &NetworkTable,
    previous: &PreviousTargets,
) -> BTreeMap<(ObjectId, Ipv4Addr), Vec<Ipv4Addr>> {
    let mut by_link: BTreeMap<_, Vec<Ipv4Addr>> = BTreeMap::new();
    for (prefix, old) in previous {
        // A block is a range of addresses. ARP can announce only a single address.
        let is_block = prefix.prefix_len() != 32;
        let may_be_cached = match old {
            // The other containers may still have the former container's MAC address.
            Some(old) => matches!(old, Target::Container(_)),
            // The address is new. Announcing a large batch of those is skipped.
            None => previous.len() <= SMALL_BATCH_LEN,
        };
        if is_block || !may_be_cached {
            continue;
        }

        let Some(address) = table.addresses.get(prefix) else {
            continue;
        };
        let is_behind_router = matches!(address.target, Target::Node(_) | Target::Virtual(_));
        if is_behind_router && let Some(subnet) = table.networks.get(&address.network) {
            let link = (subnet.network, subnet.router);
            by_link.entry(link).or_default().push(prefix.addr());
        }
    }

    by_link
}
