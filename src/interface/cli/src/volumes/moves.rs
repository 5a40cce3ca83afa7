//! The requests that bind a volume to another node: its move, and its failover.

use super::{Failover, Move};
use crate::client::{Client, query_flag, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::transfer::volumes::{action_path, transfer, volume_path};
use peer_api_types::{Volume, VolumeList, VolumeMove, percent_encode};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the checks of all moves of a drain may take. They measure each volume.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15 * 60);

pub(super) const OUTDATED_COPY_NOTE: &str =
    "The previous node keeps an outdated copy. List the copies with: peer volume ls";

pub(super) async fn move_volume(
    args: &Move,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let parameters = [
        ("node", args.node.as_str()),
        ("replace", query_flag(args.replace)),
        ("no-copy", query_flag(args.no_copy)),
    ];
    let path = action_path(&args.volume, "move", &parameters);
    move_data(&args.volume, &path, client, console).await
}

pub(super) async fn fail_over(
    args: &Failover,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let parameters = [
        ("node", args.node.as_deref().unwrap_or_default()),
        ("force", query_flag(args.force)),
    ];
    let path = action_path(&args.volume, "failover", &parameters);
    move_data(&args.volume, &path, client, console).await
}

/// Requests the move or the failover at `path`, and prints its result.
async fn move_data(
    volume: &str,
    path: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let outcome = transfer(path, None, client, console).await?;

    if !outcome.archived.is_empty() {
        console.note(OUTDATED_COPY_NOTE);
    }
    console.line(volume)
}

/// Binds a volume to the copy that a node already has.
pub async fn bind(
    volume: &str,
    node_id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let parameters = [("node", node_id), ("no-copy", query_flag(true))];
    let path = action_path(volume, "move", &parameters);
    transfer(&path, None, client, console).await?;
    Ok(())
}

/// Returns the volumes that are bound to the node with this id.
pub async fn bound_to(node_id: &str, client: &Client) -> Result<Vec<Volume>, CliError> {
    let list: VolumeList = client
        .get(&with_query("/peer/volumes", &[("node", node_id)]))
        .await?;
    Ok(list.volumes)
}

/// Moves every volume that is bound to a node. The agent first selects and checks the destinations
/// of all of them, so a volume that cannot move stops no task.
pub async fn move_all(
    node_id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = format!("/peer/nodes/{}/volume-moves", percent_encode(node_id));
    let moves: Vec<VolumeMove> = client.get_with_timeout(&path, None, PLAN_TIMEOUT).await?;

    let mut archived = BTreeSet::new();
    for planned in &moves {
        let parameters = [("from", node_id), ("node", planned.node_id.as_str())];
        let path = action_path(&planned.volume, "move", &parameters);
        archived.extend(transfer(&path, None, client, console).await?.archived);
    }

    if !archived.is_empty() {
        console.note(OUTDATED_COPY_NOTE);
    }
    Ok(())
}

/// Continues a volume and the others of its task on their standby, unless it has left the node with
/// the id `from`.
pub async fn fail_over_from(
    volume: &str,
    from: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let current: Volume = client.get(&volume_path(volume)).await?;
    if current.node_id == from {
        transfer(&action_path(volume, "failover", &[]), None, client, console).await?;
    }
    Ok(())
}
