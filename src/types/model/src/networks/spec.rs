//! Parser for the addresses in a network's spec.

use super::{Ipv4Net, NetworkSpecError, check_prefix, is_host_address};
use ipnet::IpNet;
use peer_api_types::NetworkCreateRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The validated parts of Docker's `POST /networks/create` that affect addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NetworkSpec {
    /// True if the network gives no access to the outside.
    pub internal: bool,
    /// True if standalone containers may attach.
    pub attachable: bool,
    /// The IPv4 subnet that the operator chose. With `None`, the leader allocates one.
    pub subnet: Option<Ipv4Net>,
    /// The part of `subnet` from which addresses are allocated.
    pub range: Option<Ipv4Net>,
    /// The gateway's address within `subnet`.
    pub gateway: Option<Ipv4Addr>,
    /// Addresses within `subnet` that are never allocated (`--aux-address`).
    pub reserved: BTreeSet<Ipv4Addr>,
}

impl NetworkSpec {
    /// The maximum number of auxiliary addresses.
    const MAX_RESERVED: usize = 64;

    /// Parses the body of `POST /networks/create`. Only the first IPv4 subnet is used. The others
    /// are checked for syntax only.
    ///
    /// # Errors
    ///
    /// Fails if an address is malformed or outside its subnet.
    pub fn parse(spec_json: &str) -> Result<Self, NetworkSpecError> {
        let invalid = |reason| NetworkSpecError {
            field: "IPAM.Config".to_owned(),
            reason,
        };
        let request: NetworkCreateRequest =
            serde_json::from_str(spec_json).map_err(|e| invalid(e.to_string()))?;

        let mut spec = Self {
            internal: request.internal == Some(true),
            attachable: request.attachable == Some(true),
            ..Self::default()
        };

        let configs = request
            .ipam
            .and_then(|ipam| ipam.config)
            .unwrap_or_default();
        for config in &configs {
            spec.add_subnet(config).map_err(invalid)?;
        }

        Ok(spec)
    }

    /// Applies one entry of `IPAM.Config`, unless it is for IPv6 or a subnet is already set.
    fn add_subnet(&mut self, config: &peer_api_types::IpamConfig) -> Result<(), String> {
        let range = non_empty(&config.ip_range);
        let gateway = non_empty(&config.gateway);
        let Some(text) = non_empty(&config.subnet) else {
            return match range.or(gateway) {
                Some(setting) => Err(format!("{setting} needs a subnet: set --subnet too")),
                None => Ok(()),
            };
        };

        let subnet = match text.parse() {
            Ok(IpNet::V4(subnet)) if self.subnet.is_none() => subnet,
            Ok(_) => return Ok(()),
            Err(_) => {
                return Err(format!(
                    "invalid subnet {text}: expected ADDRESS/BITS, such as 10.9.0.0/24"
                ));
            }
        };
        check_prefix(subnet)?;
        self.subnet = Some(subnet);

        if let Some(text) = gateway {
            self.gateway = Some(parse_host_address("gateway", text, subnet)?);
        }
        if let Some(text) = range {
            self.range = Some(parse_range(text, subnet)?);
        }
        for text in config.auxiliary_addresses.iter().flat_map(BTreeMap::values) {
            let address = parse_host_address("auxiliary address", text, subnet)?;
            self.reserved.insert(address);
        }

        // The gateway and the router need an address each, and one must remain for allocation.
        let room = subnet
            .hosts()
            .count()
            .saturating_sub(3)
            .min(Self::MAX_RESERVED);
        if self.reserved.len() > room {
            return Err(format!(
                "{subnet} allows at most {room} auxiliary addresses"
            ));
        }

        Ok(())
    }
}

/// Treats an empty string as absent.
fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Parses a host address in `subnet`. `role` is the name of the address in the error.
fn parse_host_address(role: &str, text: &str, subnet: Ipv4Net) -> Result<Ipv4Addr, String> {
    match text.parse() {
        Ok(address) if is_host_address(subnet, address) => Ok(address),
        _ => Err(format!(
            "invalid {role} {text}: expected a host address in {subnet}"
        )),
    }
}

/// Parses a prefix within `subnet`, and clears its host bits.
fn parse_range(text: &str, subnet: Ipv4Net) -> Result<Ipv4Net, String> {
    match text.parse::<Ipv4Net>().map(|range| range.trunc()) {
        Ok(range) if subnet.contains(&range) => Ok(range),
        _ => Err(format!(
            "invalid IP range {text}: expected a part of {subnet}"
        )),
    }
}
