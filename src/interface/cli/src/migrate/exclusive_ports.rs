//! Ingress ports that only one cluster can publish at a time.
//!
//! Since Docker 29.8, an ingress port is an ordinary port mapping, which needs the host's socket. If
//! that is taken, the engine publishes none of the service's ports, and only logs the error. It tries
//! again when a task of the service changes.
//!
//! A service with such ports therefore stops in one cluster before it starts in the other. Swarm's
//! API does not report the ports, so a revert connects to them.

use super::Migration;
use super::cluster_client::Deadline;
use super::nodes::is_ready;
use super::service::ServicePlan;
use crate::error::CliError;
use futures_util::future::join_all;
use peer_api_types::Node;
use peer_model::spec::{Protocol, PublishMode};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The first version of the engine that needs the socket, as its major and minor number.
const EXCLUSIVE_SINCE: (u32, u32) = (29, 8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for the agents to close the ports that this command cannot test, such as those of UDP.
const CLOSE_MARGIN: Duration = Duration::from_secs(1);

/// What a connection attempt shows about a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortState {
    Open,
    Closed,
    /// A firewall may drop this machine's connections.
    Unknown,
}

/// Returns true if the engine of a Swarm node publishes an ingress port only while it is free.
pub fn needs_free_ports(node: &Node) -> bool {
    let version = &node.description.engine.engine_version;
    let mut numbers = version.split('.').map_while(|part| part.parse().ok());
    numbers.next().zip(numbers.next()) >= Some(EXCLUSIVE_SINCE)
}

/// Waits until the agents have closed the exclusive ports of a service that was removed from peer.
pub async fn wait_until_closed(
    migration: &Migration,
    service: &ServicePlan,
) -> Result<(), CliError> {
    if !service.has_exclusive_ports {
        return Ok(());
    }

    sleep(CLOSE_MARGIN).await;
    let addresses = addresses(migration, service);
    let deadline = Deadline::after(migration.timeout);
    while let Some(address) = find_in_state(&addresses, PortState::Open).await {
        let message = format!(
            "{address} is still in use, so Swarm could not publish the ports of {}",
            service.name
        );
        deadline.sleep_or_fail(message).await?;
    }

    Ok(())
}

/// Waits until Swarm serves the exclusive ports of a service that has returned to it.
pub async fn wait_until_open(migration: &Migration, service: &ServicePlan) -> Result<(), CliError> {
    if !service.has_exclusive_ports || service.journal.running == 0 {
        return Ok(());
    }

    let name = &service.name;
    let addresses = addresses(migration, service);
    let deadline = Deadline::after(migration.timeout);
    while let Some(address) = find_in_state(&addresses, PortState::Closed).await {
        let message = format!(
            "{name} runs in Swarm, but {address} refuses connections: run docker service update \
             --force {name}"
        );
        deadline.sleep_or_fail(message).await?;
    }

    Ok(())
}

/// Returns the service's ingress ports of TCP, on each ready node of Swarm.
fn addresses(migration: &Migration, service: &ServicePlan) -> Vec<SocketAddr> {
    let nodes = migration.plan.nodes.swarm_nodes();
    let ips = nodes
        .filter(|node| is_ready(node))
        .filter_map(|node| node.status.addr.parse().ok());

    let mut addresses = Vec::new();
    for ip in ips {
        for port in service.parsed.iter().flat_map(|spec| &spec.ports) {
            if port.mode == PublishMode::Ingress && port.protocol == Protocol::Tcp {
                addresses.push(SocketAddr::new(ip, port.published));
            }
        }
    }
    addresses
}

async fn find_in_state(addresses: &[SocketAddr], state: PortState) -> Option<SocketAddr> {
    let states = join_all(addresses.iter().copied().map(probe)).await;
    let index = states.iter().position(|found| *found == state)?;
    Some(addresses[index])
}

async fn probe(address: SocketAddr) -> PortState {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => PortState::Open,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => PortState::Closed,
        Ok(Err(_)) | Err(_) => PortState::Unknown,
    }
}
