//! The `ipv4_address` of services, as `peer deploy` converts it.
//!
//! Tasks move and overlap during an update, so they cannot keep one address. An entry therefore has
//! one of these outcomes:
//!
//! - The address becomes the service's virtual IP. Its network reserves it, so that no task gets it
//!   first. The load fails if the address is taken or outside the subnet.
//! - If the service cannot have such a virtual IP, the address is left out with a warning. The load
//!   fails instead if the address appears in a container's settings, such as its environment.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::Network;
use crate::service::Service;
use peer_api_types::IpamConfig;
use peer_model::networks::request::RESERVATION_PREFIX;
use peer_model::networks::{FIXED_ADDRESSES_LABEL, OVERLAY, is_host_address};
use serde_json::json;
use std::net::Ipv4Addr;

/// Applies each `ipv4_address` in `section`, which has the definitions of `services`.
pub fn apply(
    section: &Field<'_>,
    services: &mut [Service],
    networks: &mut [Network],
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    for index in 0..services.len() {
        let owner = services[index].short_name.clone();
        let Some(definition) = section.get(&owner) else {
            continue;
        };

        let mut fixed = Vec::new();
        for (network, field) in requested_addresses(&definition) {
            let text = field.text()?;
            let address = text
                .parse()
                .map_err(|_| field.error(KeyError::InvalidAddress(text)))?;

            match virtual_ip_support(&definition, network, networks) {
                VirtualIp::FromSubnets(subnets) => {
                    reserve(address, &owner, subnets).map_err(|reason| field.error(reason))?;
                    fixed.push(address.to_string());
                }
                VirtualIp::Impossible => leave_out(address, &owner, &field, services, report)?,
            }
        }

        if !fixed.is_empty() {
            let labels = services[index].spec.labels_mut();
            labels.insert(FIXED_ADDRESSES_LABEL.to_owned(), fixed.join(","));
        }
    }
    Ok(())
}

/// Returns each `ipv4_address` of a service with the short name of its network.
fn requested_addresses<'a>(service: &Field<'a>) -> Vec<(&'a str, Field<'a>)> {
    let networks = service.get("networks").and_then(|all| all.entries().ok());

    let mut requests = Vec::new();
    for (name, options) in networks.unwrap_or_default() {
        let address = options
            .get("ipv4_address")
            .filter(|field| field.value != "");
        requests.extend(address.map(|address| (name, address)));
    }
    requests
}

/// Whether a service can have a fixed virtual IP on one network.
enum VirtualIp<'a> {
    /// It can, and one of these subnets must contain the address.
    FromSubnets(&'a mut [IpamConfig]),
    Impossible,
}

/// Decides whether `service` can have a fixed virtual IP on the network `short_name`.
fn virtual_ip_support<'a>(
    service: &Field<'_>,
    short_name: &str,
    networks: &'a mut [Network],
) -> VirtualIp<'a> {
    // With DNS round robin, the service has no virtual IP.
    if service.value["deploy"]["endpoint_mode"] == "dnsrr" {
        return VirtualIp::Impossible;
    }

    // The list omits a network to which no service is attached.
    let Some(network) = networks
        .iter_mut()
        .find(|network| network.short_name == short_name)
    else {
        return VirtualIp::Impossible;
    };

    // The project does not create an external network, so it cannot reserve an address there.
    let Some(request) = &mut network.create else {
        return VirtualIp::Impossible;
    };

    // Only an overlay has virtual IPs.
    if request.driver.as_deref() != Some(OVERLAY) {
        return VirtualIp::Impossible;
    }

    let subnets = request
        .ipam
        .as_mut()
        .and_then(|ipam| ipam.config.as_deref_mut());
    VirtualIp::FromSubnets(subnets.unwrap_or_default())
}

/// Reserves `address` for the service `owner`, as an *auxiliary address*: one that the subnet never
/// assigns to a task.
fn reserve(address: Ipv4Addr, owner: &str, subnets: &mut [IpamConfig]) -> Result<(), KeyError> {
    // The cluster uses only the first IPv4 subnet.
    let first = subnets.iter_mut().find_map(|config| {
        let prefix = config.subnet.as_ref()?.parse().ok()?;
        Some((prefix, config))
    });
    let Some((_, config)) = first.filter(|(prefix, _)| is_host_address(*prefix, address)) else {
        return Err(KeyError::AddressOutsideSubnet(address));
    };

    let text = address.to_string();
    let reserved = config.auxiliary_addresses.get_or_insert_default();
    if config.gateway.as_ref() == Some(&text) || reserved.values().any(|other| *other == text) {
        return Err(KeyError::AddressTaken(address));
    }

    reserved.insert(format!("{RESERVATION_PREFIX}{owner}"), text);
    Ok(())
}

/// Warns that `owner` does not get `address`. Fails if the container settings of any service
/// contain the address, because that service would reach nothing, or a wrong task.
fn leave_out(
    address: Ipv4Addr,
    owner: &str,
    field: &Field<'_>,
    services: &[Service],
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let address = address.to_string();
    if let Some(user) = services.iter().find(|user| mentions(user, &address)) {
        return Err(field.error(KeyError::FixedAddressInUse {
            address,
            owner: owner.to_owned(),
            user: user.short_name.clone(),
        }));
    }

    report.warn(
        &field.path,
        "left out, so the service has other addresses; reach it by its name",
    );
    Ok(())
}

/// Returns true if a setting of the service's containers contains the IPv4 address.
fn mentions(service: &Service, address: &str) -> bool {
    let settings = json!(service.spec.container()).to_string();
    settings
        .split(|c: char| !c.is_ascii_digit() && c != '.')
        .any(|number| number == address)
}
