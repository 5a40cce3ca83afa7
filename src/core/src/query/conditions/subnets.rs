//! Conditions of subnets that overlap the nodes' own routes.

use super::list;
use crate::query::Query;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::network::{Ipv4Net, Subnet, overlaps, route_conflicts};
use peer_network::allocator::AllocatorInput;
use std::collections::BTreeMap;

/// Adds a condition for each subnet that is inside a route, and for each that contains one.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let input = query.cluster.allocator_input();

    let mut hostnames: BTreeMap<Ipv4Net, Vec<&str>> = BTreeMap::new();
    for node in input.nodes.values() {
        for route in node.routes() {
            hostnames.entry(route).or_default().push(node.hostname);
        }
    }

    for subnet in input.subnets.values() {
        let mut conflicting = Vec::new();
        let mut broader = Vec::new();
        for (&route, nodes) in &hostnames {
            if !overlaps(route, subnet.prefix) {
                continue;
            }

            let uses = nodes.iter().map(|node| format!("{route} on {node}"));
            if route_conflicts(route, subnet.prefix) {
                conflicting.extend(uses);
            } else {
                broader.extend(uses);
            }
        }

        if !conflicting.is_empty() {
            conditions.push(conflict(subnet, &list(conflicting), &input));
        }
        if !broader.is_empty() {
            conditions.push(inside_route(subnet, &list(broader), &input));
        }
    }
}

/// Describes a subnet that some nodes cannot use.
fn conflict(subnet: &Subnet, routes: &str, input: &AllocatorInput<'_>) -> Condition {
    let effect = if subnet.network == input.ingress {
        "published ports reach such a node through its agent"
    } else {
        "its tasks can fail on such a node"
    };

    Condition::warning(
        ConditionKind::SubnetOverlap,
        Subject::network(&subnet.name),
        format!(
            "its subnet {} contains a node's route or address ({routes}): {effect}",
            subnet.prefix
        ),
        format!("remove the route, or {}", how_to_move(subnet, input)),
    )
}

/// Describes a subnet that works, but hides a part of a broader route.
fn inside_route(subnet: &Subnet, routes: &str, input: &AllocatorInput<'_>) -> Condition {
    let prefix = subnet.prefix;

    Condition::warning(
        ConditionKind::SubnetOverlap,
        Subject::network(&subnet.name),
        format!("it works, but its subnet {prefix} hides a part of a node's route ({routes})"),
        format!(
            "if other machines have addresses in {prefix}, {}",
            how_to_move(subnet, input)
        ),
    )
}

/// Returns the step that gives a network another subnet.
fn how_to_move(subnet: &Subnet, input: &AllocatorInput<'_>) -> &'static str {
    if subnet.network != input.ingress {
        return "create the network again with another `--subnet`";
    }
    if input.ingress_subnet.is_some() {
        return "replace the network with `docker network create -d overlay --ingress --subnet`";
    }

    "move the network to an unused range with `peer network settings --default-addr-pool RANGE`"
}
