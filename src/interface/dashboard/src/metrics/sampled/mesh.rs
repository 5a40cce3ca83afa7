//! Metrics of this node's published ports, read from the data plane.

use crate::metrics::scrape::{Labels, Scrape, labels};
use peer_mesh::{MeshView, PortView};
use peer_model::spec::Protocol;
use peer_operations::Snapshot;
use std::collections::BTreeMap;

/// Adds the traffic metrics of this node's published ports, by service, port and protocol.
pub fn mesh(scrape: &mut Scrape, view: &MeshView, snapshot: &Snapshot) {
    let owners = snapshot.port_owners();
    let per_port = |value: fn(&PortView) -> u64| {
        let rows = view
            .ports
            .iter()
            .map(|port| (port_labels(port, &owners), value(port)));
        rows.collect::<Vec<_>>()
    };

    let mut counter = |name, help, value| scrape.counters(name, help, per_port(value));
    counter(
        "mesh_connections",
        "Connections (on an HTTP-aware port: requests) sent to replicas through this node's port",
        |port| port.totals.connections,
    );
    counter("mesh_retries", "Retries on another replica", |port| {
        port.totals.retries
    });
    counter(
        "mesh_failures",
        "Client connections that could not be routed to a replica",
        |port| port.totals.failures,
    );
    counter(
        "mesh_sent_bytes",
        "Bytes sent to replicas. HTTP-aware ports count only bodies",
        |port| port.totals.sent_bytes,
    );
    counter(
        "mesh_received_bytes",
        "Bytes received from replicas",
        |port| port.totals.received_bytes,
    );

    scrape.gauges(
        "mesh_connections_open",
        "Connections (on an HTTP-aware port: requests) that are open",
        per_port(|port| port.totals.open),
    );
    scrape.gauges(
        "mesh_port_blocked",
        "1 while the port cannot be opened on this node",
        per_port(|port| u64::from(port.blocked.is_some())),
    );
}

fn port_labels(port: &PortView, owners: &BTreeMap<(Protocol, u16), &str>) -> Labels {
    let service = owners.get(&(port.protocol, port.port)).copied();

    labels(&[
        ("service", service.unwrap_or_default()),
        ("port", &port.port.to_string()),
        ("protocol", port.protocol.as_str()),
    ])
}
