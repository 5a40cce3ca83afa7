//! The handover of ingress ports between Swarm and peer during a migration.
//!
//! While both clusters publish a port, a label on peer's service names its *owner*: the cluster
//! that receives new connections. Each agent routes by that label. It reports the port as blocked
//! for as long as Swarm serves it, which shows this command whether a handover has taken effect.

use super::Migration;
use super::cluster_client::{Deadline, POLL_INTERVAL};
use super::nodes::is_ready;
use super::service::ServicePlan;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Node, PublishMode, ServiceSpec};
use peer_model::services::PORT_OWNER_LABEL;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the nodes get to follow a new owner.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the previous owner's tasks keep running for their open connections.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// The cluster that receives the new connections to a service's ingress ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Swarm,
    Peer,
}

/// Returns the numbers of a spec's ingress ports.
pub fn ingress_ports(spec: &ServiceSpec) -> impl Iterator<Item = u16> {
    spec.ports()
        .iter()
        .filter(|port| port.publish_mode != Some(PublishMode::Host))
        .map(|port| port.published())
        .filter(|number| *number != 0)
}

/// Names the owner in a spec for peer. Does nothing if the spec has no ingress port.
pub fn set_owner(spec: &mut ServiceSpec, owner: Owner) {
    if ingress_ports(spec).next().is_none() {
        return;
    }

    let value = match owner {
        Owner::Swarm => "swarm",
        Owner::Peer => "peer",
    };
    spec.labels_mut()
        .insert(PORT_OWNER_LABEL.to_owned(), value.to_owned());
}

/// Returns true if a move has given peer the ports of a service.
pub async fn has_taken_ports(
    migration: &Migration,
    service: &ServicePlan,
) -> Result<bool, CliError> {
    let copy = migration.peer.service(&service.name).await?;
    Ok(copy.is_some_and(|copy| is_owned_by_peer(&copy.spec)))
}

/// Returns true if a spec names peer as the owner.
pub fn is_owned_by_peer(spec: &ServiceSpec) -> bool {
    spec.label(PORT_OWNER_LABEL) == Some("peer")
}

/// Changes the owner of a service that exists on peer. This replaces no task.
pub async fn hand_over(
    migration: &Migration,
    service: &ServicePlan,
    owner: Owner,
) -> Result<(), CliError> {
    migration
        .peer
        .edit_service(&service.name, |spec| {
            set_owner(spec, owner);
            Ok(())
        })
        .await
}

/// Waits until `owner` has served the ports of `services` on all machines for [`DRAIN_TIME`].
///
/// Only warns after a timeout. The agent's proxy cannot take a port from Swarm, so such a port
/// changes its owner only when the other cluster's tasks stop.
pub async fn wait_until_drained(
    migration: &Migration,
    services: &[&ServicePlan],
    owner: Owner,
    console: &mut Console,
) -> Result<(), CliError> {
    let ports: BTreeSet<u16> = services
        .iter()
        .filter(|service| service.journal.running > 0)
        .flat_map(|service| ingress_ports(&service.spec))
        .collect();
    if ports.is_empty() {
        return Ok(());
    }

    let deadline = Deadline::after(HANDOVER_TIMEOUT);
    // The time to drain starts again whenever a port is not served by `owner` yet.
    let mut drained = Deadline::after(DRAIN_TIME);
    loop {
        let nodes: Vec<Node> = migration.peer.get("/nodes").await?;
        let pending = nodes
            .iter()
            .filter(|node| is_ready(node) && migration.plan.nodes.by_peer_id(&node.id).is_some())
            .find_map(|node| describe_pending_port(node, &ports, owner));

        match pending {
            Some(message) if deadline.has_passed() => {
                console.warn(&format!(
                    "{message}; check afterwards that it responds there"
                ));
                return Ok(());
            }
            Some(_) => drained = Deadline::after(DRAIN_TIME),
            None if drained.has_passed() => return Ok(()),
            None => {}
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the first of `ports` that `owner` is not known to serve on `node`.
pub fn describe_pending_port(node: &Node, ports: &BTreeSet<u16>, owner: Owner) -> Option<String> {
    let host = node.hostname();
    let Some(status) = &node.peer_status else {
        let port = ports.first()?;
        return Some(format!("{host} did not report the state of port {port}"));
    };

    ports
        .iter()
        .find_map(|port| match (owner, status.blocked_ports.get(port)) {
            (Owner::Peer, Some(reason)) => {
                Some(format!("port {port} is not open on {host}: {reason}"))
            }
            (Owner::Swarm, None) => Some(format!(
                "{host} did not confirm that Swarm serves port {port}"
            )),
            (Owner::Peer, None) | (Owner::Swarm, Some(_)) => None,
        })
}
