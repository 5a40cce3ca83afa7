//! Changes of a [`NetworkTable`]: how one is applied, and which ones lie between two tables.

use super::{Address, Ingress, Name, NetworkTable, Peer, Split, StartingTasks, Target, Transport};
use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::Subnet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// A change of one entry of a [`NetworkTable`]. A value of `None` removes the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets [`NetworkTable::transport`].
    Transport(Option<Transport>),
    /// Sets [`NetworkTable::ingress`].
    Ingress(Option<Ingress>),
    /// Changes [`NetworkTable::peers`].
    Peer(NodeId, Option<Peer>),
    /// Changes [`NetworkTable::networks`].
    Network(ObjectId, Option<Subnet>),
    /// Changes [`NetworkTable::addresses`].
    Address(Ipv4Net, Option<Address>),
    /// Changes `splits`: the share of a virtual IP's connections that a canary release gets.
    Split(Ipv4Addr, Option<Split>),
    /// Changes `waiting`: the starting tasks behind a virtual IP that has no ready one.
    Waiting(Ipv4Addr, Option<StartingTasks>),
    /// Changes [`NetworkTable::names`].
    Name(Name, Option<Vec<Ipv4Addr>>),
    /// Adds or removes one backend of an existing virtual IP.
    Backend {
        /// The virtual IP.
        virtual_ip: Ipv4Addr,
        /// The task's address.
        backend: Ipv4Addr,
        /// False if the backend is removed.
        is_present: bool,
    },
    /// Adds or removes one address of an existing name.
    NameAddress {
        /// The name.
        name: Name,
        /// The address that the name resolves to.
        address: Ipv4Addr,
        /// False if the address is removed.
        is_present: bool,
    },
}

impl NetworkTable {
    /// Applies `change` and returns its inverse, which holds the entry's previous value.
    pub fn apply(&mut self, change: Change) -> Change {
        match change {
            Change::Transport(transport) => {
                Change::Transport(std::mem::replace(&mut self.transport, transport))
            }
            Change::Ingress(ingress) => {
                Change::Ingress(std::mem::replace(&mut self.ingress, ingress))
            }
            Change::Peer(node, peer) => Change::Peer(node, set(&mut self.peers, &node, peer)),
            Change::Network(id, subnet) => {
                Change::Network(id, set(&mut self.networks, &id, subnet))
            }
            Change::Address(prefix, address) => {
                Change::Address(prefix, set(&mut self.addresses, &prefix, address))
            }
            Change::Split(virtual_ip, split) => {
                Change::Split(virtual_ip, set(&mut self.splits, &virtual_ip, split))
            }
            Change::Waiting(virtual_ip, starting) => {
                Change::Waiting(virtual_ip, set(&mut self.waiting, &virtual_ip, starting))
            }
            Change::Name(name, addresses) => {
                let previous = set(&mut self.names, &name, addresses);
                Change::Name(name, previous)
            }
            Change::Backend {
                virtual_ip,
                backend,
                is_present,
            } => Change::Backend {
                virtual_ip,
                backend,
                is_present: self.set_backend(virtual_ip, backend, is_present),
            },
            Change::NameAddress {
                name,
                address,
                is_present,
            } => {
                let was_present = match self.names.get_mut(&name) {
                    Some(addresses) => set_member(addresses, address, is_present),
                    // The change has no effect, so it is its own inverse.
                    None => is_present,
                };
                Change::NameAddress {
                    name,
                    address,
                    is_present: was_present,
                }
            }
        }
    }

    /// Adds or removes one backend of a virtual IP, and returns whether it was present before. If
    /// the virtual IP does not exist, changes nothing and returns `is_present`.
    fn set_backend(&mut self, virtual_ip: Ipv4Addr, backend: Ipv4Addr, is_present: bool) -> bool {
        if let Some(address) = self.addresses.get_mut(&Ipv4Net::from(virtual_ip))
            && let Target::Virtual(backends) = &mut address.target
        {
            return set_member(backends, backend, is_present);
        }

        is_present
    }

    /// Returns the changes that turn this table into `target`. It visits both tables.
    pub fn changes_to(&self, target: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        if self.transport != target.transport {
            changes.push(Change::Transport(target.transport));
        }
        if self.ingress != target.ingress {
            changes.push(Change::Ingress(target.ingress));
        }

        for (node, peer) in differences(&self.peers, &target.peers) {
            changes.push(Change::Peer(node, peer));
        }
        for (id, subnet) in differences(&self.networks, &target.networks) {
            changes.push(Change::Network(id, subnet));
        }
        for (prefix, address) in differences(&self.addresses, &target.addresses) {
            changes.push(Change::Address(prefix, address));
        }
        for (virtual_ip, split) in differences(&self.splits, &target.splits) {
            changes.push(Change::Split(virtual_ip, split));
        }
        for (virtual_ip, starting) in differences(&self.waiting, &target.waiting) {
            changes.push(Change::Waiting(virtual_ip, starting));
        }
        for (name, addresses) in differences(&self.names, &target.names) {
            changes.push(Change::Name(name, addresses));
        }

        changes
    }
}

/// Sets or removes the entry for `key`. Returns its previous value.
fn set<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}

/// Adds `address` to a sorted list, or removes it. Returns whether it was present before.
fn set_member(sorted: &mut Vec<Ipv4Addr>, address: Ipv4Addr, is_present: bool) -> bool {
    let position = sorted.binary_search(&address);
    match position {
        Ok(index) if !is_present => {
            sorted.remove(index);
        }
        Err(index) if is_present => sorted.insert(index, address),
        _ => {}
    }
    position.is_ok()
}

/// Iterates over the keys whose values differ, each with its value in `new`.
pub(crate) fn differences<'a, K: Ord + Clone, V: PartialEq + Clone>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (K, Option<V>)> + 'a {
    let removed = old
        .keys()
        .filter(|key| !new.contains_key(key))
        .map(|key| (key.clone(), None));
    let changed = new
        .iter()
        .filter(|(key, value)| old.get(key) != Some(value))
        .map(|(key, value)| (key.clone(), Some(value.clone())));
    removed.chain(changed)
}
