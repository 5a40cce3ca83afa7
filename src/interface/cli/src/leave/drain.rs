//! Moves the tasks off the local node before it leaves the cluster.
//!
//! The node's *version* changes whenever a client changes the node. The drain returns it, so that
//! the removal fails if another client has reactivated the node meanwhile.

use super::LeaveArgs;
use crate::client::{Client, update_node};
use crate::console::Console;
use crate::error::CliError;
use crate::nodes::drain::{Drain, Goal, check_can_finish, plan, with_drained_hint};
use peer_api_types::{Availability, ClusterStatus, NodeSpec};
use peer_model::units::Nanos;
use std::time::Duration;

/// Drains the node if all of its tasks can leave, and waits until they have. Returns the version
/// that the node had just before the last check. A later failure does not undo the drain.
pub(super) async fn drain(
    id: &str,
    name: &str,
    args: &LeaveArgs,
    client: &Client,
    console: &mut Console,
) -> Result<u64, CliError> {
    let plan = plan(id, client).await?;
    let moves_volumes = false;
    check_can_finish(name, &plan, moves_volumes)?;

    let edit = |spec: &mut NodeSpec| {
        spec.availability = Availability::Drain;
        Ok(())
    };
    update_node(id, edit, client, console).await?;

    let drain = Drain {
        id,
        name,
        plan: &plan,
        goal: Goal::Empty,
        timeout: args.timeout.map(|Nanos(nanos)| Duration::from_nanos(nanos)),
    };
    let drained = tokio::select! {
        drained = drain.wait(client, console) => drained,
        _ = tokio::signal::ctrl_c() => {
            console.note(&drained_hint(name));
            return Err(CliError::interrupted());
        }
    };

    drained.map_err(|error| {
        let message = format!("{name} has not left the cluster: {}", error.message());
        with_drained_hint(error.with_message(message), name)
    })
}

pub(super) fn drained_hint(name: &str) -> String {
    format!(
        "the node stays drained; reactivate it with: peer node update --availability active {name}"
    )
}

/// Fails without a quorum, because no leader can then move the node's tasks. A node that has just
/// joined lists no voters yet, and passes.
pub(super) fn check_quorum(status: &ClusterStatus) -> Result<(), CliError> {
    if status.quorum || status.voters.is_empty() {
        return Ok(());
    }

    let message = format!(
        "cannot drain {}: the cluster has no quorum",
        status.node.hostname
    );
    Err(CliError::new(message).hint(
        "start the voters that `peer status` lists as down; if they are permanently lost, run: \
         peer cluster recover\n\
         to erase only this node's state: peer leave --force",
    ))
}

/// Fails if all other nodes are down. The drain would never end, and the removal would be refused.
pub(super) fn check_other_node_is_up(status: &ClusterStatus) -> Result<(), CliError> {
    let nodes = &status.nodes;
    // `away` counts the stopped nodes that are expected to return. The `+ 1` is this node.
    let is_other_node_up = nodes.down + nodes.away + 1 < nodes.total;
    let has_just_joined = status.voters.is_empty();
    if is_other_node_up || has_just_joined {
        return Ok(());
    }

    let message = format!("cannot drain {}: no other node is up", status.node.hostname);
    Err(CliError::new(message)
        .hint("start another node, or remove those that will not return with: peer node rm NODE"))
}
