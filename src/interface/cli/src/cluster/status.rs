//! `peer status`: prints a summary of the cluster, as this node sees it.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::{template, units};
use clap::Args;
use peer_api_types::{
    ClusterStatus, Condition, Liveness, NetworkStatus, NodeCounts, NodeRole, NodeSummary, Severity,
};

const STATUS_EXAMPLES: &str = "\
Examples:
  peer status
  peer status --format json
  peer status --format '{{.Quorum}}'";

/// Show the cluster status as seen by this node
#[derive(Debug, Args)]
#[command(after_help = STATUS_EXAMPLES)]
pub struct StatusArgs {
    /// Format the output: json, or a Go template such as '{{.Quorum}}'
    #[arg(long, value_name = "FORMAT")]
    pub(super) format: Option<String>,
}

/// Runs `peer status`.
pub async fn status(
    args: &StatusArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match args.format.as_deref() {
        None | Some("") => {
            let body = client.get_text("/peer/status").await?;
            let status: ClusterStatus = crate::inspect::parse_for_display(&body)?;
            console.print(&format_status(&status, console.now()))?;
            for condition in &status.conditions {
                if condition.severity == Severity::Error {
                    console.note(&format!("error: {condition}"));
                } else {
                    console.warn(&condition.to_string());
                }
            }
            Ok(())
        }
        Some("json") => console.line(client.get_text("/peer/status").await?.trim()),
        Some(format) => {
            let status = client.get("/peer/status").await?;
            console.line(&template::render(format, &status)?)
        }
    }
}

fn format_status(status: &ClusterStatus, now: jiff::Timestamp) -> String {
    let created = units::format_ago(&status.created_at, now).to_lowercase();
    let NodeSummary {
        id,
        hostname,
        addr,
        state,
        ..
    } = &status.node;
    let leader = match &status.leader {
        Some(leader) => format!("{}, term {}", leader.node.hostname, leader.term),
        None => "none".to_owned(),
    };

    let mut lines = vec![
        (
            "Cluster",
            format!("{}, created {created}", status.cluster_id),
        ),
        ("This node", format!("{hostname} ({id}) at {addr}, {state}")),
    ];
    if status.role == NodeRole::Worker {
        lines.push(("Role", "worker".to_owned()));
    }
    lines.push(("Agent", status.agent_version.clone()));
    if !status.mesh.is_empty() {
        lines.push(("Mesh", status.mesh.clone()));
    }

    lines.extend([
        ("Network", format_network(&status.network)),
        ("Quorum", format_quorum(status)),
        ("Leader", leader),
        ("Voters", format_voters(&status.voters)),
        ("Nodes", format_nodes(status.nodes)),
        ("Services", status.services.to_string()),
        ("Tasks", format_tasks(status)),
        ("Records", status.records.to_string()),
        ("Conditions", format_conditions(&status.conditions)),
    ]);

    if status.refused_records > 0 {
        let text = format!(
            "{} records (check for clock skew between nodes)",
            status.refused_records
        );
        lines.push(("Rejected", text));
    }
    // These are the changes that this node dropped when it rejoined a recovered cluster.
    for entry in &status.log.discarded {
        let text = format!(
            "{} {} by {} at {}",
            entry.action, entry.object, entry.client, entry.time
        );
        lines.push(("Discarded", text));
    }

    lines
        .iter()
        .map(|(label, value)| format!("{:<12}{value}\n", format!("{label}:")))
        .collect()
}

fn format_conditions(conditions: &[Condition]) -> String {
    if conditions.is_empty() {
        return "none".to_owned();
    }

    let errors = conditions
        .iter()
        .filter(|condition| condition.severity == Severity::Error)
        .count();
    format!(
        "{}, {}",
        units::with_count(errors, "error"),
        units::with_count(conditions.len() - errors, "warning")
    )
}

fn format_network(network: &NetworkStatus) -> String {
    if let Some(reason) = &network.unavailable {
        return format!("unavailable ({reason}): containers reach only containers on this node");
    }

    let mut text = match network.tunnel.as_str() {
        "wireguard" => "encrypted (WireGuard in the kernel)",
        "wireguard-userspace" => "encrypted (WireGuard in userspace)",
        "vxlan" => "not encrypted (VXLAN)",
        "" => "no tunnel is running (see: peer network check)",
        other => other,
    }
    .to_owned();

    if !network.unreachable.is_empty() {
        let names: Vec<&str> = network
            .unreachable
            .iter()
            .map(|node| node.hostname.as_str())
            .collect();
        text.push_str(&format!(", cannot reach {}", names.join(", ")));
    }

    text
}

/// Describes the quorum. Suspect voters do not count as reachable, because they may already be
/// down.
pub(super) fn format_quorum(status: &ClusterStatus) -> String {
    let voters = status.voters.len();
    let alive = count_alive(&status.voters);
    if !status.quorum && alive == 0 {
        return "NO: no voter is reachable".to_owned();
    }
    if !status.quorum {
        return format!("NO: only {alive} of {voters} voters reachable");
    }

    // A two-node cluster has one voter. With two voters, losing either node would lose the quorum.
    if voters == 1 && status.nodes.total > 1 {
        return format!(
            "yes, but {} is the only voter: while it is down, changes are refused",
            format_voters(&status.voters)
        );
    }

    let survives_another_failure = is_majority(alive.saturating_sub(1), voters);
    if survives_another_failure || alive == voters {
        "yes".to_owned()
    } else if is_majority(alive, voters) {
        format!(
            "yes, but only {alive} of {voters} voters reachable: if one more fails, changes are \
             refused"
        )
    } else {
        // The node still reports a quorum, but fewer than a majority of the voters are alive.
        format!("uncertain: only {alive} of {voters} voters reachable")
    }
}

fn count_alive(voters: &[NodeSummary]) -> usize {
    voters
        .iter()
        .filter(|voter| voter.liveness == Liveness::Alive)
        .count()
}

fn is_majority(count: usize, total: usize) -> bool {
    count * 2 > total
}

fn format_nodes(nodes: NodeCounts) -> String {
    let NodeCounts {
        total,
        ready,
        away,
        down,
    } = nodes;

    let mut parts = vec![format!("{ready} ready")];
    if away > 0 {
        parts.push(format!("{away} disconnected"));
    }
    parts.push(format!("{down} down"));

    // The remaining nodes are alive, but their Docker Engine is unreachable.
    let engine_unreachable = total.saturating_sub(ready + away + down);
    if engine_unreachable > 0 {
        parts.push(format!("{engine_unreachable} with an unreachable engine"));
    }

    format!("{total} ({})", parts.join(", "))
}

/// Summarizes the task counts. Finished tasks are only kept for `service ps`, so they are counted
/// separately.
fn format_tasks(status: &ClusterStatus) -> String {
    let running = status.tasks_running;
    let finished = status.tasks_ended;
    let on_down_nodes = status.tasks_on_down_nodes;
    let not_started = status
        .tasks
        .saturating_sub(running + finished + on_down_nodes);

    let mut summary = format!(
        "{running} running ({} on this node)",
        status.tasks_running_here
    );
    if not_started > 0 {
        summary.push_str(&format!(", {not_started} not running yet"));
    }
    if on_down_nodes > 0 {
        summary.push_str(&format!(", {on_down_nodes} on nodes that are down"));
    }
    if finished > 0 {
        summary.push_str(&format!(", {finished} finished (kept as history)"));
    }

    summary
}

/// Lists the names of the voters, each followed by its liveness unless it is alive.
pub(super) fn format_voters(voters: &[NodeSummary]) -> String {
    let mut names: Vec<String> = voters.iter().map(format_voter).collect();
    names.sort();
    names.join(", ")
}

fn format_voter(voter: &NodeSummary) -> String {
    let name = if voter.hostname.is_empty() {
        &voter.id
    } else {
        &voter.hostname
    };

    match &voter.liveness {
        Liveness::Alive => name.clone(),
        liveness => format!("{name} ({liveness})"),
    }
}
