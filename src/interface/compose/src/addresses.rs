//! The `ipv4_address` of a project's services.
//!
//! Tasks move and overlap during an update, so they cannot keep one address. The address becomes the
//! service's virtual IP instead. Its network reserves it, so that no task gets it first.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::Network;
use crate::service::Service;
use peer_api_types::IpamConfig;
use peer_model::networks::{FIXED_ADDRESSES_LABEL, OVERLAY, is_host_address};
use serde_json::json;
use std::net::Ipv4Addr;

/// The start of the name under which a network reserves the address of a service.
pub const RESERVATION_PREFIX: &str = "service:";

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
        let has_virtual_ip = definition.value["deploy"]["endpoint_mode"] != "dnsrr";

        let mut fixed = Vec::new();
        for (network, field) in requests(&definition) {
            let text = field.text()?;
            let address = text
                .parse()
                .map_err(|_| field.error(KeyError::InvalidAddress(text)))?;

            match subnets_of(network, networks).filter(|_| has_virtual_ip) {
                Some(subnets) => {
                    reserve(address, &owner, subnets).map_err(|reason| field.error(reason))?;
                    fixed.push(address.to_string());
                }
                None => leave_out(address, &owner, &field, services, report)?,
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
fn requests<'a>(service: &Field<'a>) -> Vec<(&'a str, Field<'a>)> {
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

/// Returns the subnets of a network, if the project creates it and it has virtual IPs.
fn subnets_of<'a>(short_name: &str, networks: &'a mut [Network]) -> Option<&'a mut [IpamConfig]> {
    let network = networks
        .iter_mut()
        .find(|network| network.short_name == short_name)?;
    let request = network.create.as_mut()?;
    if request.driver.as_deref() != Some(OVERLAY) {
        return None;
    }

    let subnets = request
        .ipam
        .as_mut()
        .and_then(|ipam| ipam.config.as_deref_mut());
    Some(subnets.unwrap_or_default())
}

/// Makes `address` an auxiliary address of the subnet that has it.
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

/// Warns that `owner` does not get `address`. Fails if a service is configured with it, because that
/// service would reach nothing, or a wrong task.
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
