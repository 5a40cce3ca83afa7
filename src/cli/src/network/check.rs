//! `peer network check`: prints which nodes cannot reach each other, and what to open.

use crate::client::{Client, parse_response};
use crate::console::Console;
use crate::error::CliError;
use crate::table::format_table;
use crate::template;
use clap::Args;
use peer_api_types::{CheckedNode, ClusterStatus, NetworkCheck, PathState};
use serde_json::Value;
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
/// are blocked and the ports to open. It exits with status 1 if a pair is blocked, or if a node does
/// not respond or does not take part in the cluster network.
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
            count(status.nodes.total, "node")
        ));
    }
    let response: Value = client
        .get_with_timeout("/peer/network/check", None, TIMEOUT)
        .await?;
    let check: NetworkCheck = parse_response(&response.to_string())?;
    match format {
        None => console.print(&format_check(&check))?,
        Some("json") => console.line(&response.to_string())?,
        Some(format) => console.line(&template::render(format, &response)?)?,
    }
    let is_disconnected =
        check.blocked_pairs > 0 || check.nodes.iter().any(|node| node.unavailable.is_some());
    match (check.healthy, is_disconnected) {
        (true, _) => Ok(()),
        (false, true) => Err(CliError::new(
            "the cluster network does not connect all nodes",
        )),
        (false, false) => Err(CliError::new(
            "the check is incomplete: some nodes ran no probes",
        )),
    }
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn name(node: &CheckedNode) -> &str {
    if node.hostname.is_empty() {
        &node.id
    } else {
        &node.hostname
    }
}

/// A listed pair of nodes, with its state and MTU.
type Path<'a> = ([&'a CheckedNode; 2], &'a PathState, Option<u16>);

/// Formats the report as paragraphs. A healthy cluster with the default MTU has only the summary.
fn format_check(check: &NetworkCheck) -> String {
    let nodes: BTreeMap<&String, &CheckedNode> =
        check.nodes.iter().map(|node| (&node.id, node)).collect();
    let paths = check.paths.iter().filter_map(|path| {
        Some((
            [
                *nodes.get(&path.node_ids[0])?,
                *nodes.get(&path.node_ids[1])?,
            ],
            &path.state,
            path.mtu,
        ))
    });
    let paths: Vec<Path<'_>> = paths.collect();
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

/// Lists the nodes that did not run probes, with one line for each reason.
fn node_problems(nodes: &[CheckedNode]) -> String {
    let mut groups: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for node in nodes {
        let unavailable = node
            .unavailable
            .as_deref()
            .map(|reason| ("The cluster network is unavailable on", reason));
        if let Some(key) = unavailable.or(node
            .error
            .as_deref()
            .map(|reason| ("No probes ran on", reason)))
        {
            groups.entry(key).or_default().insert(name(node));
        }
    }
    groups
        .into_iter()
        .map(|((title, reason), names)| format!("{title} {}: {reason}.\n", join(names)))
        .collect()
}

fn path_table(paths: &[Path<'_>]) -> String {
    if paths.is_empty() {
        return String::new();
    }
    let row = |([a, b], state, mtu): &Path<'_>| {
        let (agents, tunnel) = match (state, mtu) {
            (PathState::Blocked, _) => ("blocked", "blocked".to_owned()),
            (_, Some(mtu)) => ("ok", format!("ok, MTU reduced to {mtu}")),
            (_, None) => ("ok", "blocked".to_owned()),
        };
        vec![
            name(a).to_owned(),
            name(b).to_owned(),
            agents.to_owned(),
            tunnel,
        ]
    };
    let rows: Vec<_> = paths.iter().take(MAX_ROWS).map(row).collect();
    let mut table = format_table(&["NODE", "OTHER NODE", "AGENTS", "TUNNEL"], &rows);
    if paths.len() > MAX_ROWS {
        table.push_str("To see more pairs, add --format json.\n");
    }
    table
}

fn advice(check: &NetworkCheck, paths: &[Path<'_>]) -> String {
    let mut sources: BTreeMap<(&str, SocketAddr), BTreeSet<String>> = BTreeMap::new();
    for ([a, b], _, _) in paths
        .iter()
        .filter(|(_, state, _)| **state != PathState::ReducedMtu)
    {
        if let (Ok(addr_a), Ok(addr_b)) =
            (a.addr.parse::<SocketAddr>(), b.addr.parse::<SocketAddr>())
        {
            sources
                .entry((name(a), addr_a))
                .or_default()
                .insert(addr_b.ip().to_string());
            sources
                .entry((name(b), addr_b))
                .or_default()
                .insert(addr_a.ip().to_string());
        }
    }
    let mut text = String::new();
    if !sources.is_empty() {
        text.push_str(
            "Check that these nodes are running, and that every firewall on the way allows:\n",
        );
    }
    for ((name, addr), from) in &sources {
        let from = join(from.iter().map(String::as_str));
        text.push_str(&format!(
            "  UDP port {} on {} ({name}) from {from}\n",
            addr.port(),
            addr.ip()
        ));
    }
    let has = |wanted: PathState| paths.iter().any(|(_, state, _)| **state == wanted);
    if has(PathState::TunnelBlocked) {
        text.push_str(&format!(
            "The agents and the tunnel share this port. Where only the tunnel is blocked, look for a firewall\n\
             that drops {} packets, and run `peer status` on both nodes.\n",
            if check.encrypted { "WireGuard" } else { "VXLAN" }
        ));
    }
    if has(PathState::ReducedMtu) {
        text.push_str(
            "A reduced MTU needs no action: the nodes send smaller packets on those paths.\n",
        );
    }
    if check.untested_pairs > 0 {
        text.push_str("A pair is not tested if neither node responds, or if one has just joined. Try again shortly.\n");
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
    use serde_json::json;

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
