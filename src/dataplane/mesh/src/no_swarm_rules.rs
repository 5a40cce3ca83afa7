//! Stub of `swarm_rules` for platforms without netfilter.

use peer_routing::Port;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Returns no port, because Swarm has no rules on this platform.
pub async fn ports_served_by_swarm(_ports: &BTreeSet<Port>) -> BTreeMap<Port, String> {
    BTreeMap::new()
}

/// Does nothing, because this platform has no connection tracking.
pub fn delete_swarm_udp_flows(_: &BTreeSet<u16>) -> io::Result<()> {
    Ok(())
}
