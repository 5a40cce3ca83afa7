//! The state of the ports' sockets, which the listeners record for the kernel data plane and for
//! the view.

use super::RoutingState;
use peer_routing::Port;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

impl RoutingState {
    /// Replaces the set of ports that cannot be bound, each with its error.
    pub fn set_blocked(&self, blocked: BTreeMap<Port, String>) {
        self.lock().blocked = blocked;
    }

    /// Replaces the ports whose `listen` option matches no address. Returns true if they changed.
    pub fn set_unmatched(&self, ports: &BTreeSet<Port>) -> bool {
        let previous = std::mem::replace(&mut self.lock().unmatched, ports.clone());
        previous != *ports
    }

    /// Records the addresses of open ports on which another program listens.
    pub fn set_taken_addresses(&self, taken: BTreeSet<(Port, IpAddr)>) {
        self.lock().taken = taken;
    }

    /// Returns the value of the last [`Self::set_taken_addresses`].
    pub fn taken_addresses(&self) -> BTreeSet<(Port, IpAddr)> {
        self.lock().taken.clone()
    }

    /// Returns the published ports, except those that could not be bound.
    pub fn open_ports(&self) -> BTreeSet<Port> {
        let inner = self.lock();
        inner
            .table
            .ports
            .keys()
            .filter(|port| !inner.blocked.contains_key(port))
            .copied()
            .collect()
    }
}
