//! The cluster-wide network settings, and their validation.

use super::{
    Ipv4Net, NetworkSpecError, PREFERRED_POOL, SUBNET_PREFIX_LENGTHS, SWARM_POOL, check_prefix,
};
use crate::limits::MAX_ADDRESS_POOLS;
use peer_api_types::ClusterNetworkSettings;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;

/// Cluster-wide network settings. Operators write them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The ranges from which subnets are allocated, in order of preference.
    pub address_pools: Vec<Ipv4Net>,
    /// The prefix length of an allocated subnet.
    pub subnet_prefix_len: u8,
    /// True if nodes are connected with WireGuard, and false for unencrypted VXLAN.
    pub encrypted: bool,
    /// True if nodes forward published ports to each other's addresses, and not over the ingress
    /// network. This is faster, but requires that `encrypted` is false.
    pub direct_ports: bool,
}

impl Default for NetworkSettings {
    /// The second pool is for machines that have a route to all of `10.0.0.0/8`.
    fn default() -> Self {
        let address_pools = vec![
            PREFERRED_POOL,
            Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13),
        ];
        Self {
            address_pools,
            subnet_prefix_len: 20,
            encrypted: true,
            direct_ports: false,
        }
    }
}

impl NetworkSettings {
    /// Returns the ranges in which the allocator searches for a free subnet, in order.
    pub fn search_ranges(&self) -> impl Iterator<Item = Ipv4Net> {
        self.address_pools.iter().flat_map(|&pool| {
            // Within Swarm's default pool, `PREFERRED_POOL` is searched first.
            let preferred = (pool == SWARM_POOL).then_some(PREFERRED_POOL);
            preferred.into_iter().chain([pool])
        })
    }

    /// Checks that each pool is a usable prefix with room for a subnet, and that an encrypted
    /// cluster does not use direct ports.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting, under its name in Docker's API.
    pub fn validate(&self) -> Result<(), NetworkSpecError> {
        if self.direct_ports && self.encrypted {
            let reason =
                "direct ports are not encrypted: turn off either encryption or direct ports"
                    .to_owned();
            return Err(NetworkSpecError {
                field: "DirectPorts".to_owned(),
                reason,
            });
        }

        check_subnet_size(self.subnet_prefix_len.into())?;

        if !(1..=MAX_ADDRESS_POOLS).contains(&self.address_pools.len()) {
            return Err(invalid_pool(format!(
                "expected 1 to {MAX_ADDRESS_POOLS} pools, found {}",
                self.address_pools.len()
            )));
        }

        for pool in &self.address_pools {
            check_prefix(*pool).map_err(invalid_pool)?;
            if pool.prefix_len() >= self.subnet_prefix_len {
                return Err(invalid_pool(format!(
                    "pool {pool} is too small for the ingress network and a /{} subnet: \
                     use a larger pool or a longer mask",
                    self.subnet_prefix_len
                )));
            }
        }

        Ok(())
    }
}

/// A change of the [`NetworkSettings`]. A field that is `None` keeps its value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkSettingsChange {
    /// Replaces [`NetworkSettings::address_pools`].
    pub address_pools: Option<Vec<Ipv4Net>>,
    /// Replaces [`NetworkSettings::subnet_prefix_len`].
    pub subnet_prefix_len: Option<u8>,
    /// Replaces [`NetworkSettings::encrypted`].
    pub encrypted: Option<bool>,
    /// Replaces [`NetworkSettings::direct_ports`].
    pub direct_ports: Option<bool>,
}

impl NetworkSettingsChange {
    /// Parses the API's form of a change.
    ///
    /// # Errors
    ///
    /// Fails if a pool is not an IPv4 prefix, or if the mask length is out of range.
    pub fn parse(settings: &ClusterNetworkSettings) -> Result<Self, NetworkSpecError> {
        let address_pools = settings
            .default_addr_pool
            .as_deref()
            .map(parse_pools)
            .transpose()?;

        Ok(Self {
            address_pools,
            subnet_prefix_len: settings.subnet_size.map(check_subnet_size).transpose()?,
            encrypted: settings.encrypted,
            direct_ports: settings.direct_ports,
        })
    }

    /// Returns `settings` with this change applied.
    ///
    /// # Errors
    ///
    /// Fails if the result is invalid. See [`NetworkSettings::validate`].
    pub fn apply_to(&self, settings: NetworkSettings) -> Result<NetworkSettings, NetworkSpecError> {
        let changed = NetworkSettings {
            address_pools: self.address_pools.clone().unwrap_or(settings.address_pools),
            subnet_prefix_len: self.subnet_prefix_len.unwrap_or(settings.subnet_prefix_len),
            encrypted: self.encrypted.unwrap_or(settings.encrypted),
            direct_ports: self.direct_ports.unwrap_or(settings.direct_ports),
        };
        changed.validate()?;
        Ok(changed)
    }
}

fn parse_pools(texts: &[String]) -> Result<Vec<Ipv4Net>, NetworkSpecError> {
    let mut pools = Vec::new();
    for text in texts {
        let Ok(pool) = text.parse() else {
            return Err(invalid_pool(format!(
                "invalid pool {text}: expected an IPv4 prefix, such as 10.20.0.0/16"
            )));
        };
        pools.push(pool);
    }
    Ok(pools)
}

fn invalid_pool(reason: String) -> NetworkSpecError {
    NetworkSpecError {
        field: "DefaultAddrPool".to_owned(),
        reason,
    }
}

/// Returns `size` if it is one of the [`SUBNET_PREFIX_LENGTHS`].
fn check_subnet_size(size: u32) -> Result<u8, NetworkSpecError> {
    if let Ok(prefix_len) = u8::try_from(size)
        && SUBNET_PREFIX_LENGTHS.contains(&prefix_len)
    {
        return Ok(prefix_len);
    }

    let (shortest, longest) = SUBNET_PREFIX_LENGTHS.into_inner();
    Err(NetworkSpecError {
        field: "SubnetSize".to_owned(),
        reason: format!("expected a mask length from {shortest} to {longest}, found {size}"),
    })
}
