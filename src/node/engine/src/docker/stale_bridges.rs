//! Removal of bridge devices that belong to no network of the engine.
//!
//! The engine leaves its bridges in the kernel when it stops. If it then starts with other state, as
//! after a change of `data-root` or `userns-remap`, they remain with their routes. The engine would
//! adopt one for a new network, but would never delete it, because it did not create it.
//!
//! A stale bridge is kept while it has a port other than the router's. Such a port can belong to a
//! running container, for example of another engine on the node.

use super::bridge_spec::BRIDGE_NAME;
use super::{refused, routes};
use bollard::models::Network;
use peer_io_util::task;
use peer_model::engine::OpError;
use peer_model::ids::ObjectId;
use peer_model::networks::{BRIDGE_PREFIX, Ipv4Net, bridge_name, overlaps};
use peer_model::secrets::ResolvedNetwork;
use std::io;

/// Deletes the bridge devices of cluster networks that none of the engine's `networks` uses. Fails
/// if one that is still in use blocks the bridge of `new`, whose subnet is `subnet`.
///
/// The engine must be in this network namespace, and no bridge may be created meanwhile.
pub async fn remove(
    networks: &[Network],
    new: &ResolvedNetwork,
    subnet: Ipv4Net,
) -> Result<(), OpError> {
    let devices = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();

    for device in find(&devices, networks) {
        let ports = foreign_ports(device).await.map_err(|error| {
            refused(format!(
                "cannot list the ports of the leftover bridge {device}: {error}"
            ))
        })?;

        if !ports.is_empty() {
            if device == bridge_name(new.id) || has_overlapping_route(device, subnet) {
                return Err(OpError::Busy(format!(
                    "network {} is blocked by the bridge {device}, which this node's Docker Engine \
                     does not manage and which has ports in use ({}): stop the containers on it, \
                     which may belong to another engine, or run `ip link del {device}` on the node",
                    new.name,
                    ports.join(", ")
                )));
            }
            continue;
        }

        if let Err(error) = delete_device(device).await {
            return Err(refused(format!(
                "cannot delete the leftover bridge {device}: {error}; run `ip link del {device}` \
                 on the node"
            )));
        }
        tracing::warn!(device, "deleted a bridge that the engine no longer has");
    }
    Ok(())
}

/// Returns the stale bridges in the text of `/proc/net/dev`.
fn find<'a>(devices: &'a str, networks: &[Network]) -> Vec<&'a str> {
    let in_use: Vec<&str> = networks
        .iter()
        .filter_map(|network| network.options.as_ref()?.get(BRIDGE_NAME))
        .map(String::as_str)
        .collect();

    routes::device_names(devices)
        .filter(|device| is_bridge_name(device) && !in_use.contains(device))
        .collect()
}

/// Returns true if `device` has the form of a [`bridge_name`].
fn is_bridge_name(device: &str) -> bool {
    let Some(id) = device.strip_prefix(BRIDGE_PREFIX) else {
        return false;
    };

    // All bridge names have the same length, so any id serves to measure it.
    let length = bridge_name(ObjectId::from_u128(0)).len();
    device.len() == length && id.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Returns true if a route to `device` overlaps `subnet`.
fn has_overlapping_route(device: &str, subnet: Ipv4Net) -> bool {
    let routes = routes::list().unwrap_or_default();
    routes
        .iter()
        .any(|(route, interface)| interface == device && overlaps(*route, subnet))
}

/// Returns the names of the ports of `bridge`, except the one that leads to the router.
#[cfg(target_os = "linux")]
async fn foreign_ports(bridge: &str) -> io::Result<Vec<String>> {
    use rtnetlink::packet_route::link::LinkAttribute;

    let links = list_links().await?;

    // The engine may have been removing the device.
    let name = LinkAttribute::IfName(bridge.to_owned());
    let Some(device) = links.iter().find(|link| link.attributes.contains(&name)) else {
        return Ok(Vec::new());
    };

    let membership = LinkAttribute::Controller(device.header.index);
    let ports = links
        .iter()
        .filter(|link| link.attributes.contains(&membership));

    let mut names = Vec::new();
    for attribute in ports.flat_map(|port| &port.attributes) {
        if let LinkAttribute::IfName(port) = attribute
            && !port.starts_with(peer_linux::ROUTER_PORT_PREFIX)
        {
            names.push(port.clone());
        }
    }
    Ok(names)
}

/// Lists the node's network devices.
#[cfg(target_os = "linux")]
async fn list_links() -> io::Result<Vec<rtnetlink::packet_route::link::LinkMessage>> {
    use futures_util::TryStreamExt;

    const MAX_ATTEMPTS: usize = 10;

    let mut attempts = 0;
    loop {
        // A socket refuses another dump while the rest of an interrupted one is unread.
        let (connection, handle, _) = rtnetlink::new_connection()?;
        task::spawn(connection);

        attempts += 1;
        match handle.link().dump().execute().try_collect().await {
            // The kernel interrupts a dump when a device appears or disappears, as it does for each
            // container.
            Err(rtnetlink::Error::IncompleteDump) if attempts < MAX_ATTEMPTS => {}
            result => return result.map_err(|error| io::Error::other(error.to_string())),
        }
    }
}

#[cfg(not(target_os = "linux"))]
async fn foreign_ports(_bridge: &str) -> io::Result<Vec<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Deletes a network device. Succeeds if it does not exist.
#[cfg(target_os = "linux")]
async fn delete_device(name: &str) -> io::Result<()> {
    use futures_util::TryStreamExt;

    let (connection, handle, _) = rtnetlink::new_connection()?;
    task::spawn(connection);

    let mut links = std::pin::pin!(handle.link().dump().match_name(name).execute());
    let result = match links.try_next().await {
        Ok(Some(link)) => handle.link().del_ifindex(link.header.index).execute().await,
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };

    // The engine may have been removing the device too.
    match result {
        Err(error) if !routes::lacks_device(name) => Err(io::Error::other(error.to_string())),
        _ => Ok(()),
    }
}

#[cfg(not(target_os = "linux"))]
async fn delete_device(_name: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    #[test]
    fn only_cluster_bridges_without_a_network_are_stale() {
        let used = bridge_name(ObjectId::from_u128(1));
        let stale = bridge_name(ObjectId::from_u128(2));
        let devices = format!("docker0: 0\n pb-lan: 0\n{used}: 0\n{stale}: 0\n");
        let network = Network {
            options: Some(HashMap::from([(BRIDGE_NAME.to_owned(), used)])),
            ..Network::default()
        };

        assert_eq!(find(&devices, &[network]), [stale.as_str()]);
    }
}
