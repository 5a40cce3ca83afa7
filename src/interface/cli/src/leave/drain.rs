//! Moves the tasks off the local node before it leaves the cluster.
//!
//! The node's *version* changes whenever a client changes the node. The drain returns it, so that
//! the removal fails if another client has reactivated the node meanwhile.

use super::LeaveArgs;
use crate::client::{ApiResult, Client, POLL_INTERVAL, node_path, update_node, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::encode_filters;
use peer_api_types::{Availability, ClusterStatus, Node, Task};
use peer_model::units::Nanos;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// If no task has moved for this long, the command prints why the replacements are pending.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Drains the node, and waits until its tasks have moved. Returns the version that the node had
/// just before the last count of its tasks. A failure does not undo the drain.
pub(super) async fn drain(
    id: &str,
    name: &str,
    args: &LeaveArgs,
    client: &Client,
    console: &mut Console,
) -> Result<u64, CliError> {
    update_node(
        id,
        |spec| {
            spec.availability = Availability::Drain;
            Ok(())
        },
        client,
        console,
    )
    .await?;

    let drained = tokio::select! {
        drained = wait_until_drained(id, args.timeout, client, console) => drained?,
        _ = tokio::signal::ctrl_c() => {
            console.note(&drained_hint(name));
            return Err(CliError::interrupted());
        }
    };
    if let Some(version) = drained {
        return Ok(version);
    }

    Err(CliError::new(format!(
        "timed out: {name} still runs tasks and has not left the cluster"
    ))
    .hint(drained_hint(name)))
}

/// Waits until no task runs on the node. Returns the node's version, or `None` on timeout.
async fn wait_until_drained(
    id: &str,
    timeout: Option<Nanos>,
    client: &Client,
    console: &mut Console,
) -> Result<Option<u64>, CliError> {
    let started = Instant::now();
    let mut last_count = None;
    let mut last_change = started;
    let mut has_explained = false;

    loop {
        let node = check_still_drained(id, client).await?;
        let remaining = count_active_tasks(id, client).await?;

        if last_count != Some(remaining) {
            let tasks = if remaining == 1 {
                "1 task".to_owned()
            } else {
                format!("{remaining} tasks")
            };
            console.line(&format!("draining: {tasks} remaining"))?;
            last_count = Some(remaining);
            last_change = Instant::now();
        }
        if remaining == 0 {
            return Ok(Some(node.version.index));
        }

        // No task has moved for a while. Without a quorum none will, so the command fails.
        if last_change.elapsed() >= STUCK_AFTER {
            check_quorum(&client.get("/peer/status").await?)?;
            if !has_explained {
                has_explained = true;
                explain_pending_tasks(client, console).await?;
            }
        }

        if timeout.is_some_and(|timeout| started.elapsed() >= Duration::from_nanos(timeout.0)) {
            return Ok(None);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the node, or fails if another client has ended the drain. The tasks would then stay, and
/// the node would leave unexpectedly whenever it next became empty.
pub(super) async fn check_still_drained(id: &str, client: &Client) -> Result<Node, CliError> {
    let node: Node = client.get(&node_path(id)).await?;
    if node.spec.availability == Availability::Drain {
        return Ok(node);
    }

    let message = format!(
        "{} has not left the cluster: its availability was changed to {} during the drain",
        node.description.hostname,
        node.spec.availability.as_str()
    );
    Err(CliError::new(message).hint("to drain it again and leave: peer leave"))
}

async fn count_active_tasks(id: &str, client: &Client) -> ApiResult<usize> {
    let tasks = fetch_tasks(&[("node", id)], client).await?;
    Ok(tasks
        .iter()
        .filter(|task| !task.status.state.is_terminal())
        .count())
}

/// Prints why tasks have no node, if there are such tasks.
async fn explain_pending_tasks(client: &Client, console: &mut Console) -> Result<(), CliError> {
    let reasons = pending_reasons(client).await?;
    if reasons.is_empty() {
        return Ok(());
    }

    for reason in &reasons {
        console.note(reason);
    }
    console.note(
        "these tasks stay on this node until another node can run them; to leave without waiting: \
         peer leave --force",
    );
    Ok(())
}

/// Returns the reasons why tasks have not been assigned to a node.
async fn pending_reasons(client: &Client) -> ApiResult<BTreeSet<String>> {
    let filters = [("desired-state", "running"), ("desired-state", "ready")];
    let tasks = fetch_tasks(&filters, client).await?;

    let mut reasons = BTreeSet::new();
    for task in tasks.into_iter().filter(|task| task.node_id.is_empty()) {
        let reason = if task.status.err.is_empty() {
            task.status.message
        } else {
            task.status.err
        };
        if !reason.is_empty() {
            reasons.insert(reason);
        }
    }

    Ok(reasons)
}

async fn fetch_tasks(filters: &[(&str, &str)], client: &Client) -> ApiResult<Vec<Task>> {
    let filters = encode_filters(filters).unwrap_or_default();
    client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await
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
