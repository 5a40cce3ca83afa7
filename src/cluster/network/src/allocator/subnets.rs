//! Allocation of a subnet to each network.
//!
//! A bridge puts its subnet into the node's routing table. A subnet that the leader chooses
//! therefore overlaps neither another network nor any node's own routes. An operator may request one
//! inside a broader route, but none that [conflicts](route_conflicts) with a route.
//!
//! A route never moves an allocated subnet. The new subnet could hide machines that the nodes reach
//! through their default routes, and one node's route would cut them off from all nodes.
//!
//! The *address pools* are the cluster's configured ranges, from which subnets are taken.
//!
//! Existing networks keep their subnets first. The ingress network comes next, because it can move,
//! and then the networks without a subnet.

use super::{AllocatorInput, NodeInput};
use ipnet::Ipv4Net;
use peer_model::ids::ObjectId;
use peer_model::networks::{INGRESS_NETWORK, NetworkSpec, NetworkSpecError, Subnet};
use peer_model::networks::{overlaps, route_conflicts};
use peer_model::secrets::Object;
use peer_model::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The prefix length of the ingress network in a large pool. It has room for 1,000 nodes and 60,000
/// tasks with published ports.
const INGRESS_PREFIX_LEN: u8 = 16;
/// The ingress network takes at most an eighth of its pool, unless that is less than one subnet.
const INGRESS_SHARE_BITS: u8 = 3;

/// The reason why a network has no subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SubnetError {
    /// The network's spec is invalid.
    #[error(transparent)]
    Spec(#[from] NetworkSpecError),
    /// The requested subnet overlaps another network.
    #[error(
        "subnet {requested} overlaps {other} of network {network}: choose another subnet, or omit \
         it"
    )]
    OverlapsNetwork {
        /// The requested subnet.
        requested: Ipv4Net,
        /// The other network's subnet.
        other: Ipv4Net,
        /// The other network's name.
        network: String,
    },
    /// The requested subnet contains a node's address or one of its routes.
    #[error(
        "subnet {requested} overlaps {route}, which node {node} already uses: choose another \
         subnet, or omit it"
    )]
    OverlapsNode {
        /// The requested subnet.
        requested: Ipv4Net,
        /// The node's address or route.
        route: Ipv4Net,
        /// The node's hostname.
        node: String,
    },
    /// Every subnet of the address pools is in use.
    #[error(
        "the address pools have no free subnet: remove unused networks, set a subnet with \
         --subnet, or add a pool with `peer network settings --default-addr-pool`"
    )]
    PoolsExhausted,
}

/// The subnets that the networks should have.
pub struct SubnetPlan<'a> {
    /// The subnet of each network that has one.
    pub subnets: BTreeMap<ObjectId, Subnet>,
    /// The networks that cannot get a subnet, each with the reason.
    pub errors: BTreeMap<ObjectId, SubnetError>,
    /// The prefixes in `subnets`, which do not overlap, by their first address.
    taken: BTreeMap<Ipv4Addr, ObjectId>,
    /// Each address and route of a node, with the name of one node that has it.
    node_routes: BTreeMap<Ipv4Net, &'a str>,
    input: &'a AllocatorInput<'a>,
}

impl<'a> SubnetPlan<'a> {
    /// Keeps the valid subnets and allocates the missing ones. Subnets of removed networks are not
    /// included, but they are not allocated again while their records exist.
    pub fn new(input: &'a AllocatorInput<'a>) -> Self {
        let node_routes = input
            .nodes
            .values()
            .flat_map(|node| node.routes().map(|route| (route, node.hostname)));
        let mut plan = Self {
            subnets: BTreeMap::new(),
            errors: BTreeMap::new(),
            taken: BTreeMap::new(),
            node_routes: node_routes.collect(),
            input,
        };

        // Two leaders may have allocated overlapping subnets. The older network keeps its subnet.
        let mut networks = input.networks.clone();
        networks.sort_by_key(|network| (network.created, network.id));
        let mut without_subnet = Vec::new();
        for network in networks {
            match plan.valid_subnet_of(network) {
                Some(subnet) => plan.insert(subnet.clone()),
                None => without_subnet.push(network),
            }
        }

        // The ingress network is built in, so it gets the creation time 0 and the default spec.
        if let Some(prefix) = plan.ingress_prefix() {
            plan.insert(new_subnet(
                input.ingress,
                INGRESS_NETWORK,
                WallTime(0),
                prefix,
                NetworkSpec::default(),
            ));
        }

        for network in without_subnet {
            if let Err(error) = plan.allocate(network) {
                plan.errors.insert(network.id, error);
            }
        }

        plan
    }

    /// Returns the stored subnet of `network`, if the network can keep it.
    fn valid_subnet_of(&self, network: &Object) -> Option<&'a Subnet> {
        let subnet = *self.input.subnets.get(&network.id)?;

        // The record belongs to an earlier network with the same id.
        if subnet.network_created != network.created {
            return None;
        }

        self.overlapping_network(subnet.prefix)
            .is_none()
            .then_some(subnet)
    }

    /// Adds a new subnet for `network` to the plan.
    fn allocate(&mut self, network: &Object) -> Result<(), SubnetError> {
        let spec = NetworkSpec::parse(&network.spec_json)?;
        let prefix = self.choose(network.id, &spec)?;
        self.insert(new_subnet(
            network.id,
            &network.name,
            network.created,
            prefix,
            spec,
        ));
        Ok(())
    }

    /// Returns the subnet that a new network with this spec would get.
    ///
    /// # Errors
    ///
    /// Fails if the requested subnet is in use, or if none is requested and none is free.
    pub fn choose(&self, network: ObjectId, spec: &NetworkSpec) -> Result<Ipv4Net, SubnetError> {
        if let Some(requested) = spec.subnet {
            self.check(requested)?;
            return Ok(requested);
        }

        // The search starts at a position that depends on the id. Two leaders then choose different
        // subnets for different networks, and a recreated network gets its subnet back.
        let settings = &self.input.settings;
        let candidates = settings
            .search_ranges()
            .flat_map(|pool| parts(pool, settings.subnet_prefix_len, network.as_u128()));
        self.first_free(network, candidates)
            .ok_or(SubnetError::PoolsExhausted)
    }

    /// Returns the prefix of the ingress network. No container has an interface on that network, so
    /// it can move when an operator replaces it or changes the pools.
    fn ingress_prefix(&self) -> Option<Ipv4Net> {
        let settings = &self.input.settings;
        let ingress = self.input.ingress;

        // The operator's choice comes first. The request was checked against the nodes' routes.
        if let Some(requested) = self.input.ingress_subnet
            && self.overlapping_network(requested).is_none()
        {
            return Some(requested);
        }

        // Otherwise, stay in place if possible.
        let current = self.input.subnets.get(&ingress).map(|subnet| subnet.prefix);
        if let Some(current) = current {
            let pools = &settings.address_pools;
            let is_in_pool = pools.iter().any(|pool| pool.contains(&current));
            if is_in_pool && self.overlapping_network(current).is_none() {
                return Some(current);
            }
        }

        let candidates = settings.search_ranges().flat_map(|pool| {
            let len = ingress_prefix_len(pool, settings.subnet_prefix_len);
            parts(pool, len, 0)
        });
        if let Some(free) = self.first_free(ingress, candidates) {
            return Some(free);
        }

        // Nothing is free. Keep the current prefix, unless another network has taken it.
        current.filter(|prefix| self.overlapping_network(*prefix).is_none())
    }

    /// Checks that the ingress network can move to `requested`.
    ///
    /// # Errors
    ///
    /// Fails if another network or a node uses these addresses.
    pub fn check_for_ingress(mut self, requested: Ipv4Net) -> Result<(), SubnetError> {
        let ingress = self.input.ingress;
        self.taken.retain(|_, network| *network != ingress);
        self.check(requested)
    }

    /// Returns the first of `candidates` that no other network and no node uses.
    fn first_free(
        &self,
        network: ObjectId,
        mut candidates: impl Iterator<Item = Ipv4Net>,
    ) -> Option<Ipv4Net> {
        // The subnets that still have a record, but are not in the plan.
        let retired: Vec<Ipv4Net> = self
            .input
            .subnets
            .values()
            .filter(|subnet| subnet.network != network)
            .filter(|subnet| !self.subnets.contains_key(&subnet.network))
            .map(|subnet| subnet.prefix)
            .collect();

        candidates.find(|prefix| {
            self.overlapping_network(*prefix).is_none()
                && self.overlapping_route(*prefix).is_none()
                && !retired.iter().any(|other| overlaps(*other, *prefix))
        })
    }

    /// Checks that `requested` overlaps no planned subnet, and conflicts with no node's route.
    fn check(&self, requested: Ipv4Net) -> Result<(), SubnetError> {
        if let Some(other) = self.overlapping_network(requested) {
            return Err(SubnetError::OverlapsNetwork {
                requested,
                other: other.prefix,
                network: other.name.clone(),
            });
        }

        for (&route, &node) in &self.node_routes {
            if route_conflicts(route, requested) {
                return Err(SubnetError::OverlapsNode {
                    requested,
                    route,
                    node: node.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Returns a planned subnet that overlaps `prefix`.
    pub(super) fn overlapping_network(&self, prefix: Ipv4Net) -> Option<&Subnet> {
        // The planned subnets do not overlap, so only the last one that starts at or before the end
        // of `prefix` can matter.
        let (_, last) = self.taken.range(..=prefix.broadcast()).next_back()?;
        self.subnets
            .get(last)
            .filter(|subnet| overlaps(subnet.prefix, prefix))
    }

    /// Returns a node's address or route that overlaps `prefix`, with that node's name.
    pub fn overlapping_route(&self, prefix: Ipv4Net) -> Option<(Ipv4Net, &'a str)> {
        self.node_routes
            .iter()
            .map(|(route, node)| (*route, *node))
            .find(|(route, _)| overlaps(*route, prefix))
    }

    pub(super) fn insert(&mut self, subnet: Subnet) {
        self.taken.insert(subnet.prefix.network(), subnet.network);
        self.subnets.insert(subnet.network, subnet);
    }
}

impl<'a> NodeInput<'a> {
    /// Iterates over the node's routes and its own address.
    pub fn routes(&self) -> impl Iterator<Item = Ipv4Net> + use<'a> {
        let address = match self.address {
            IpAddr::V4(address) => Some(Ipv4Net::from(address)),
            IpAddr::V6(_) => None,
        };
        self.network
            .into_iter()
            .flat_map(|network| network.routes.iter().copied())
            .chain(address)
    }
}

/// Returns the prefix length of an ingress network in `pool`. The network takes its share of the
/// pool, or one ordinary subnet if that is larger, up to the size of [`INGRESS_PREFIX_LEN`].
fn ingress_prefix_len(pool: Ipv4Net, subnet_prefix_len: u8) -> u8 {
    // A longer prefix is a smaller network.
    let share = pool.prefix_len() + INGRESS_SHARE_BITS;
    share.min(subnet_prefix_len).max(INGRESS_PREFIX_LEN)
}

/// Iterates over the prefixes of length `len` in `pool`, starting at number `start` and wrapping
/// around. `len` is at most 32.
fn parts(pool: Ipv4Net, len: u8, start: u128) -> impl Iterator<Item = Ipv4Net> {
    let count = len
        .checked_sub(pool.prefix_len())
        .map_or(0, |bits| 1u128 << bits);

    (0..count).map(move |step| {
        let index = (start % count + step) % count;
        let offset = (index << (32 - len)) as u32;
        let first = Ipv4Addr::from_bits(pool.network().to_bits() + offset);
        Ipv4Net::new_assert(first, len)
    })
}

fn new_subnet(
    network: ObjectId,
    name: &str,
    network_created: WallTime,
    prefix: Ipv4Net,
    spec: NetworkSpec,
) -> Subnet {
    let NetworkSpec {
        internal,
        attachable,
        range,
        gateway,
        reserved,
        ..
    } = spec;
    let mut taken: BTreeSet<Ipv4Addr> = reserved.clone();

    // `NetworkSpec::parse` has checked that two addresses are free.
    let gateway = gateway
        .or_else(|| prefix.hosts().find(|ip| !taken.contains(ip)))
        .unwrap_or(prefix.network());
    taken.insert(gateway);

    // Each node's router forwards the containers' traffic and serves DNS at this address. Users pin
    // low addresses, so it takes the highest.
    let router = prefix
        .hosts()
        .rev()
        .find(|ip| !taken.contains(ip))
        .unwrap_or(prefix.broadcast());

    Subnet {
        network,
        name: name.to_owned(),
        network_created,
        prefix,
        range: range.unwrap_or(prefix),
        gateway,
        router,
        reserved,
        internal,
        attachable,
    }
}
