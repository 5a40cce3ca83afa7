//! How many addresses of each network are in use, for the metrics and the web UI.

use peer_model::ids::ObjectId;
use peer_model::networks::{Ipv4Net, Subnet};
use peer_operations::Snapshot;
use std::collections::{BTreeMap, BTreeSet};

/// The addresses of one network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AddressUse {
    /// The addresses of unfinished tasks, virtual IPs and the nodes' blocks.
    pub used: u64,
    /// The addresses that the leader can allocate. Zero for a network without a subnet.
    pub capacity: u64,
}

/// Returns the address use of every network. The snapshot must include services and tasks.
pub fn by_network(snapshot: &Snapshot) -> BTreeMap<ObjectId, AddressUse> {
    let mut uses = BTreeMap::new();
    for view in &snapshot.networks {
        let used = view.blocks.values().copied().map(size).sum();
        let capacity = view.subnet.as_ref().map_or(0, capacity);
        uses.insert(view.object.id, AddressUse { used, capacity });
    }

    let tasks = snapshot
        .tasks
        .iter()
        .filter(|view| !view.task.is_finished(view.status.as_ref()));
    let owners = tasks
        .map(|view| &view.task.addresses)
        .chain(snapshot.services.iter().map(|view| &view.virtual_ips));
    for network in owners.flat_map(BTreeMap::keys) {
        if let Some(addresses) = uses.get_mut(network) {
            addresses.used += 1;
        }
    }

    uses
}

fn size(prefix: Ipv4Net) -> u64 {
    1 << (32 - prefix.prefix_len())
}

/// Returns the number of addresses in a subnet's range that are neither fixed nor reserved.
fn capacity(subnet: &Subnet) -> u64 {
    let fixed = [
        subnet.prefix.network(),
        subnet.prefix.broadcast(),
        subnet.gateway,
        subnet.router,
    ];
    let excluded: BTreeSet<_> = fixed
        .iter()
        .chain(&subnet.reserved)
        .filter(|ip| subnet.range.contains(*ip))
        .collect();
    size(subnet.range) - excluded.len() as u64
}
