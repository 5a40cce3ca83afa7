//! The services that will be down during the reboot of each node.

use super::PendingNode;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::nodes::drain;
use crate::table::format_table;
use peer_api_types::{ClusterStatus, DrainEffect, DrainedTasks};

/// Prints the outages that the current placement of the tasks causes.
pub async fn print(
    nodes: &[PendingNode],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for node in nodes {
        let plan = drain::plan(&node.id, client).await?;
        check_all_restart(&node.name, &plan)?;

        for tasks in plan {
            if let Some(outage) = outage(&tasks) {
                rows.push(vec![tasks.service, node.name.clone(), outage, tasks.reason]);
            }
        }
    }

    if rows.is_empty() {
        console.line("No service will be down.")?;
    } else {
        console.print(&format_table(&["SERVICE", "NODE", "DOWN", "REASON"], &rows))?;
    }

    let status: ClusterStatus = client.get("/peer/status").await?;
    if let [voter] = status.voters.as_slice() {
        let name = &voter.hostname;
        console.line(&format!(
            "The cluster accepts no change while {name}, its only voter, reboots."
        ))?;
    }
    console.line("Clients that use a node's own address fail while that node reboots.")
}

/// Describes for how long the tasks are down, unless their service does not notice the reboot.
fn outage(tasks: &DrainedTasks) -> Option<String> {
    let time = match tasks.effect {
        DrainEffect::Restarts => "during each move",
        DrainEffect::HasStandby => "during each failover",
        DrainEffect::HasVolume | DrainEffect::Stays => "during the reboot",
        DrainEffect::Stops if tasks.are_all_replicas => "during the command and the reboot",
        _ => return None,
    };

    if tasks.are_all_replicas {
        return Some(time.to_owned());
    }

    // The drains of the other nodes can bring all further replicas here.
    if tasks.effect == DrainEffect::Stays {
        return Some(format!("up to all of its replicas, {time}"));
    }
    Some(format!("{} of its replicas, {time}", tasks.tasks))
}

/// Fails if the reboot of the node `name` would end a task permanently.
pub fn check_all_restart(name: &str, plan: &[DrainedTasks]) -> Result<(), CliError> {
    let Some(DrainedTasks { service, .. }) = plan.iter().find(|tasks| tasks.never_restart) else {
        return Ok(());
    };

    let message =
        format!("{service} would stay down after the reboot of {name}, because it never restarts");
    Err(CliError::new(message).hint(format!(
        "wait until it has ended, or run: peer service update --restart-condition any {service}"
    )))
}
