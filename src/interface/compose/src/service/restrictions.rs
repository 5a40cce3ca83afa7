//! Refusal of the restrictions that a cluster cannot apply.
//!
//! A value is refused if the tasks could have more rights or more access without it.
//! [`crate::keys`] refuses whole keys.

use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::volumes::split_short_syntax;
use std::net::IpAddr;

/// The options of a mount in the short syntax that are applied, or that restrict nothing.
const MOUNT_OPTIONS: [&str; 14] = [
    "ro",
    "rw",
    "nocopy",
    "rprivate",
    "private",
    "rshared",
    "shared",
    "rslave",
    "slave",
    "z",
    "Z",
    "cached",
    "delegated",
    "consistent",
];

/// The options of Docker's bridge driver that can restrict a network, each with the values that do
/// not.
const BRIDGE_OPTIONS: [(&str, &[&str]); 4] = [
    ("com.docker.network.bridge.enable_icc", &["true", "1"]),
    (
        "com.docker.network.bridge.enable_ip_masquerade",
        &["true", "1"],
    ),
    (
        "com.docker.network.bridge.gateway_mode_ipv4",
        &["nat", "nat-unprotected"],
    ),
    ("com.docker.network.bridge.host_binding_ipv4", &["0.0.0.0"]),
];

/// Fails if one of the service's ignored values restricts it.
pub fn check_service(service: &Field<'_>) -> Result<(), ComposeError> {
    // The agent ignores such a server, and the tasks would then use those of their node.
    for server in service.one_or_many("dns")? {
        let address = server.text()?;
        if !address.is_empty() && address.parse::<IpAddr>().is_err() {
            return Err(server.error(KeyError::InvalidAddress(address)));
        }
    }

    // An unknown option may be a misspelled `ro`.
    for mount in service.optional_items("volumes")? {
        let parts = split_short_syntax(mount.value.as_str().unwrap_or_default());
        if let [_, _, options] = parts.as_slice() {
            for option in options.split(',') {
                check_value(&mount, option, &MOUNT_OPTIONS)?;
            }
        }
    }

    Ok(())
}

/// Fails if one of the network's ignored `driver_opts` restricts it.
pub fn check_network(network: &Field<'_>) -> Result<(), ComposeError> {
    let Some(options) = network.get("driver_opts") else {
        return Ok(());
    };

    for (key, harmless) in BRIDGE_OPTIONS {
        if let Some(field) = options.get(key) {
            check_value(&field, &field.text()?, harmless)?;
        }
    }
    Ok(())
}

/// Fails unless `value`, which is a part of `field`, is empty or one of `harmless`.
fn check_value(field: &Field<'_>, value: &str, harmless: &[&str]) -> Result<(), ComposeError> {
    if value.is_empty() || harmless.contains(&value) {
        return Ok(());
    }

    Err(field.error(KeyError::UnappliedRestriction(value.to_owned())))
}
