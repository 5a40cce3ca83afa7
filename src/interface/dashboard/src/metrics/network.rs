//! Metrics of the cluster network: the use of addresses, and the state of this node's router.

use super::scrape::{Scrape, labels};
use crate::address_use::{self, AddressUse};
use peer_netd::RouterStats;
use peer_network::NetworkTable;
use peer_operations::Snapshot;

/// The number of entries in each part of a [`NetworkTable`].
pub type TableSizes = [(&'static str, usize); 4];

/// Counts the entries of a table.
pub fn table_sizes(table: &NetworkTable) -> TableSizes {
    [
        ("peers", table.peers.len()),
        ("networks", table.networks.len()),
        ("addresses", table.addresses.len()),
        ("names", table.names.len()),
    ]
}

/// Adds the use of each network's addresses.
pub fn addresses(scrape: &mut Scrape, snapshot: &Snapshot) {
    let uses = address_use::by_network(snapshot);
    let per_network = |value: fn(&AddressUse) -> u64| {
        let mut rows = Vec::new();
        for view in &snapshot.networks {
            if let Some(addresses) = uses.get(&view.object.id) {
                rows.push((labels(&[("network", &view.object.name)]), value(addresses)));
            }
        }
        rows
    };

    scrape.gauges(
        "network_addresses_used",
        "Addresses of tasks, virtual IPs and blocks that are reserved for nodes, by `network`",
        per_network(|addresses| addresses.used),
    );
    scrape.gauges(
        "network_addresses_capacity",
        "Addresses that can be allocated, by `network`; 0 while it has no subnet",
        per_network(|addresses| addresses.capacity),
    );
}

/// Adds the state of this node's router. `stats` is `None` if there is none or it does not respond.
pub fn router(
    scrape: &mut Scrape,
    snapshot: &Snapshot,
    table: Option<TableSizes>,
    stats: Option<&RouterStats>,
) {
    let status = &snapshot.network_status;
    let is_available = status.support.available().is_some();

    scrape.gauge(
        "network_available",
        "1 if this node takes part in the cluster network",
        u64::from(is_available),
    );
    scrape.gauge(
        "network_router_failing",
        "1 while this node's router does not respond or cannot apply its configuration",
        u64::from(is_available && (status.failure.is_some() || stats.is_none())),
    );
    scrape.gauge(
        "network_unreachable_nodes",
        "Nodes that are not down but do not respond through the tunnel",
        status.unreachable.len(),
    );

    let rows = table
        .into_iter()
        .flatten()
        .map(|(kind, count)| (labels(&[("kind", kind)]), count as u64));
    scrape.gauges(
        "network_table_entries",
        "Entries in this node's network table, by `kind`",
        rows,
    );

    router_counters(scrape, stats);
}

/// Adds what the router itself reports about its tunnel and its DNS server.
fn router_counters(scrape: &mut Scrape, stats: Option<&RouterStats>) {
    let rows = stats
        .filter(|stats| !stats.tunnel.is_empty())
        .map(|stats| (labels(&[("kind", &stats.tunnel)]), 1));
    scrape.gauges(
        "network_tunnel_info",
        "Always 1; the `kind` of tunnel in use",
        rows,
    );

    let rows = stats.into_iter().flat_map(|stats| {
        [
            ("sent", stats.sent_bytes),
            ("received", stats.received_bytes),
        ]
    });
    let rows = rows.map(|(direction, bytes)| (labels(&[("direction", direction)]), bytes));
    scrape.counters(
        "network_tunnel_bytes",
        "Bytes that passed through the tunnel, by `direction`",
        rows,
    );

    let reduced = stats.map_or(0, |stats| stats.reduced_mtus.len());
    scrape.gauge(
        "network_reduced_mtu_nodes",
        "Nodes to which the path has a reduced MTU",
        reduced,
    );

    let rows = stats.into_iter().flat_map(|stats| &stats.dns_queries);
    let rows = rows.map(|(outcome, count)| (labels(&[("outcome", outcome)]), *count));
    scrape.counters(
        "network_dns_queries",
        "DNS queries from this node's containers, by `outcome`",
        rows,
    );
}
