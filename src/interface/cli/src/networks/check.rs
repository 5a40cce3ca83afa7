//! `peer network check`: prints which nodes cannot reach each other, and what to open.
//!
//! A *path* is a pair of nodes. It carries the connection between their agents, and the *tunnel*
//! for the traffic of containers. Both use one UDP port.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::table::format_table;
use crate::template;
use crate::units::with_count;
use clap::Args;
use peer_api_types::{CheckedNode, ClusterStatus, NetworkCheck, PathState};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// The agent ends a check after 60 seconds.
const TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum number of pairs in the table.
const MAX_ROWS: usize = 50;

const EXAMPLES: &str = "\
Examples:
  peer network check
  peer network check --format json
  peer network check --format '{{.BlockedPairs}}'";

/// Test the cluster network between every pair of nodes
///
/// Every node sends probes through its tunnel to all other nodes. The command lists the pairs that
/// are blocked and the ports to open. It exits with status 1 if a pair is blocked, or if a node
/// does not respond, does not forward packets or does not take part in the cluster network.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct CheckArgs {
    /// Format the output: json, or a Go template such as '{{.Healthy}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer network check`.
pub async fn check(
    args: &CheckArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let format = args.format.as_deref().filter(|format| !format.is_empty());
    if format.is_none() {
        let status: ClusterStatus = client.get("/peer/status").await?;
        console.note(&format!(
            "Probing the cluster network from {}...",
            with_count(status.nodes.total, "node")
        ));
    }

    let check: NetworkCheck = client
        .get_with_timeout("/peer/network/check", None, TIMEOUT)
        .await?;
    match format {
        None => console.print(&format_check(&check))?,
        Some("json") => console.line(&serde_json::json!(check).to_string())?,
        Some(format) => console.line(&template::render(format, &serde_json::json!(check))?)?,
    }

    if check.healthy {
        return Ok(());
    }

    if check.nodes.iter().any(|node| node.not_forwarding.is_some()) {
        return Err(CliError::new(
            "traffic does not reach the containers of some nodes",
        ));
    }

    let is_disconnected =
        check.blocked_pairs > 0 || check.nodes.iter().any(|node| node.unavailable.is_some());
    if is_disconnected {
        Err(CliError::new(
            "the cluster network does not connect all nodes",
        ))
    } else {
        Err(CliError::new(
            "the check is incomplete: some nodes ran no probes",
        ))
    }
}

fn name(node: &CheckedNode) -> &str {
    if node.hostname.is_empty() {
        &node.id
    } else {
        &node.hostname
    }
}

/// A pair of nodes that is blocked or has a reduced MTU.
struct ProblemPath<'a> {
    first: &'a CheckedNode,
    second: &'a CheckedNode,
    state: &'a PathState,
    /// Set only in the state [`PathState::ReducedMtu`].
    mtu: Option<u16>,
}

/// Returns the paths of the report with their nodes. The report lists only the paths that have a
/// problem. Skips a path whose nodes are not listed.
fn problem_paths(check: &NetworkCheck) -> Vec<ProblemPath<'_>> {
    let nodes: BTreeMap<&String, &CheckedNode> =
        check.nodes.iter().map(|node| (&node.id, node)).collect();

    let mut paths = Vec::new();
    for path in &check.paths {
        let [first_id, second_id] = &path.node_ids;
        if let Some(first) = nodes.get(first_id)
            && let Some(second) = nodes.get(second_id)
        {
            paths.push(ProblemPath {
                first,
                second,
                state: &path.state,
                mtu: path.mtu,
            });
        }
    }

    paths
}

/// Formats the report as paragraphs. A healthy cluster with the default MTU has only the summary.
fn format_check(check: &NetworkCheck) -> String {
    let paths = problem_paths(check);
    let paragraphs = [
        summary(check),
        node_problems(&check.nodes),
        path_table(&paths),
        advice(check, &paths),
    ];

    paragraphs
        .into_iter()
        .filter(|text| !text.is_empty())
        .collect::<Vec<_>>()
        .join("\n")
}

fn summary(check: &NetworkCheck) -> String {
    let total = check.working_pairs + check.blocked_pairs + check.untested_pairs;
    // `total` counts pairs of nodes, so a cluster of one node has none.
    match (check.healthy, total) {
        (true, 0) => "The cluster network is running on the only node.\n".to_owned(),
        (true, _) => format!(
            "All {} nodes reach each other ({}; longest round trip {:.1} ms).\n",
            check.nodes.len(),
            if check.encrypted {
                "encrypted"
            } else {
                "not encrypted"
            },
            Duration::from_nanos(check.max_round_trip).as_secs_f64() * 1_000.0,
        ),
        (false, 0) => String::new(),
        (false, _) => format!(
            "Pairs of nodes: {} working, {} blocked, {} not tested.\n",
            check.working_pairs, check.blocked_pairs, check.untested_pairs
        ),
    }
}

/// Lists the nodes that did not run probes or do not forward, with one line for each reason.
fn node_problems(nodes: &[CheckedNode]) -> String {
    let mut groups: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for node in nodes {
        let (title, reason) = match (&node.unavailable, &node.not_forwarding, &node.error) {
            (Some(reason), _, _) => ("The cluster network is unavailable on", reason),
            (None, Some(reason), _) => ("Forwarding fails on", reason),
            (None, None, Some(reason)) => ("No probes ran on", reason),
            (None, None, None) => continue,
        };
        groups
            .entry((title, reason.as_str()))
            .or_default()
            .insert(name(node));
    }

    groups
        .into_iter()
        .map(|((title, reason), names)| format!("{title} {}: {reason}.\n", join(names)))
        .collect()
}

fn path_table(paths: &[ProblemPath<'_>]) -> String {
    if paths.is_empty() {
        return String::new();
    }

    let rows: Vec<_> = paths.iter().take(MAX_ROWS).map(path_row).collect();
    let mut table = format_table(&["NODE", "OTHER NODE", "AGENTS", "TUNNEL"], &rows);
    if paths.len() > MAX_ROWS {
        table.push_str("To see more pairs, add --format json.\n");
    }

    table
}

/// Returns the names of both nodes, the state of their agents' connection, and that of the tunnel.
fn path_row(path: &ProblemPath<'_>) -> Vec<String> {
    let (agents, tunnel) = match (path.state, path.mtu) {
        (PathState::Blocked, _) => ("blocked", "blocked".to_owned()),
        (_, Some(mtu)) => ("ok", format!("ok, MTU reduced to {mtu}")),
        // The state is `TunnelBlocked`, because a tunnel that works is listed only with its MTU.
        (_, None) => ("ok", "blocked".to_owned()),
    };

    vec![
        name(path.first).to_owned(),
        name(path.second).to_owned(),
        agents.to_owned(),
        tunnel,
    ]
}

/// Explains what to do about each kind of problem in the report.
fn advice(check: &NetworkCheck, paths: &[ProblemPath<'_>]) -> String {
    let mut text = ports_to_open(paths);

    if paths
        .iter()
        .any(|path| *path.state == PathState::TunnelBlocked)
    {
        let protocol = if check.encrypted {
            "WireGuard"
        } else {
            "VXLAN"
        };
        text.push_str(&format!(
            "The agents and the tunnel share this port. Where only the tunnel is blocked, look for \
             a firewall\n\
             that drops {protocol} packets, and run `peer status` on both nodes.\n"
        ));
    }
    if paths
        .iter()
        .any(|path| *path.state == PathState::ReducedMtu)
    {
        text.push_str(
            "A reduced MTU needs no action: the nodes send smaller packets on those paths.\n",
        );
    }
    if check.untested_pairs > 0 {
        text.push_str(
            "A pair is not tested if neither node responds, or if one has just joined. Try again \
             shortly.\n",
        );
    }

    text
}

/// Lists the port of each node on a blocked path, with the addresses that must reach it.
fn ports_to_open(paths: &[ProblemPath<'_>]) -> String {
    // The source IP addresses, by the name and the address of the destination.
    let mut sources: BTreeMap<(&str, SocketAddr), BTreeSet<String>> = BTreeMap::new();
    for path in paths
        .iter()
        .filter(|path| *path.state != PathState::ReducedMtu)
    {
        for (from, to) in [(path.first, path.second), (path.second, path.first)] {
            if let Ok(from_addr) = from.addr.parse::<SocketAddr>()
                && let Ok(to_addr) = to.addr.parse::<SocketAddr>()
            {
                sources
                    .entry((name(to), to_addr))
                    .or_default()
                    .insert(from_addr.ip().to_string());
            }
        }
    }
    if sources.is_empty() {
        return String::new();
    }

    let mut text =
        "Check that these nodes are running, and that every firewall on the way allows:\n"
            .to_owned();
    for ((name, addr), from) in &sources {
        let from = join(from.iter().map(String::as_str));
        text.push_str(&format!(
            "  UDP port {} on {} ({name}) from {from}\n",
            addr.port(),
            addr.ip()
        ));
    }

    text
}

fn join<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    items.into_iter().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::{Value, json};

    fn node(n: u8) -> Value {
        json!({ "ID": format!("n{n}"), "Hostname": format!("node{n}"), "Addr": format!("10.0.0.{n}:737{n}") })
    }

    #[test]
    fn healthy_cluster_prints_one_line() {
        let check = json!({ "Healthy": true, "Encrypted": true, "Nodes": [node(1), node(2)], "WorkingPairs": 1,
            "MaxRoundTrip": 1_240_000 });
        assert_eq!(
            format_check(&from_json(check)),
            "All 2 nodes reach each other (encrypted; longest round trip 1.2 ms).\n"
        );
    }

    #[test]
    fn blocked_pairs_print_ports_to_open() {
        let check = json!({
            "Encrypted": true, "WorkingPairs": 1, "BlockedPairs": 2,
            "Nodes": [node(1), node(2), node(3), { "Hostname": "mac", "Unavailable": "it needs Linux" }],
            "Paths": [{ "NodeIDs": ["n1", "n3"], "State": "blocked" }, { "NodeIDs": ["n2", "n3"], "State": "tunnel_blocked" },
                { "NodeIDs": ["n1", "n2"], "State": "reduced_mtu", "MTU": 1200 }],
        });
        let expected = "\
Pairs of nodes: 1 working, 2 blocked, 0 not tested.

The cluster network is unavailable on mac: it needs Linux.

NODE      OTHER NODE   AGENTS    TUNNEL
node1     node3        blocked   blocked
node2     node3        ok        blocked
node1     node2        ok        ok, MTU reduced to 1200

Check that these nodes are running, and that every firewall on the way allows:
  UDP port 7371 on 10.0.0.1 (node1) from 10.0.0.3
  UDP port 7372 on 10.0.0.2 (node2) from 10.0.0.3
  UDP port 7373 on 10.0.0.3 (node3) from 10.0.0.1, 10.0.0.2
The agents and the tunnel share this port. Where only the tunnel is blocked, look for a firewall
that drops WireGuard packets, and run `peer status` on both nodes.
A reduced MTU needs no action: the nodes send smaller packets on those paths.
";
        assert_eq!(format_check(&from_json(check)), expected);
    }
}
