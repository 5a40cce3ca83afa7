//! The conditions of subnets that overlap the IP routes of the nodes' machines.

use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::networks::{Ipv4Net, NetworkSpec, Subnet};
use peer_network::allocator::AllocatorInput;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

/// Adds a condition for each subnet that contains a route. Also adds one for a subnet inside a
/// broader route, unless an operator has chosen that subnet.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let input = query.cluster.allocator_input();
    let routes = describe_routes(&input);
    let requested = LazyCell::new(|| requested_subnets(&input));

    for subnet in input.subnets.values() {
        let conflicting = routes_within(subnet.prefix, &routes);
        if !conflicting.is_empty() {
            conditions.push(conflict(subnet, &list(conflicting), &input));
        }

        // Some clouds route all of 10.0.0.0/8. An operator who chooses a part of such a route needs
        // no permanent warning.
        let broader = routes_around(subnet.prefix, &routes);
        if !broader.is_empty() && !requested.contains(&subnet.prefix) {
            conditions.push(inside_route(subnet, &list(broader), &input));
        }
    }
}

/// Returns the subnets that operators have set with `--subnet`.
fn requested_subnets(input: &AllocatorInput<'_>) -> BTreeSet<Ipv4Net> {
    let networks = input.networks.iter();
    networks
        .filter_map(|network| NetworkSpec::parse(&network.spec_json).ok()?.subnet)
        .chain(input.ingress_subnet)
        .collect()
}

/// Returns a text for each route and address of the nodes, such as "10.0.0.0/8 on db1, db2".
fn describe_routes(input: &AllocatorInput<'_>) -> BTreeMap<Ipv4Net, String> {
    let mut hostnames: BTreeMap<Ipv4Net, Vec<String>> = BTreeMap::new();
    for node in input.nodes.values() {
        for route in node.routes() {
            let nodes = hostnames.entry(route.trunc()).or_default();
            nodes.push(node.hostname.to_owned());
        }
    }

    hostnames
        .into_iter()
        .map(|(route, nodes)| (route, format!("{route} on {}", list(nodes))))
        .collect()
}

/// Returns the texts of the routes that equal `prefix` or are inside it.
fn routes_within(prefix: Ipv4Net, routes: &BTreeMap<Ipv4Net, String>) -> Vec<String> {
    // Prefixes are ordered by their address, and then by their length.
    let last = Ipv4Net::from(prefix.broadcast());
    let within = routes.range(prefix..=last);
    within.map(|(_, text)| text.clone()).collect()
}

/// Returns the texts of the routes that are broader than `prefix` and contain it.
fn routes_around(prefix: Ipv4Net, routes: &BTreeMap<Ipv4Net, String>) -> Vec<String> {
    std::iter::successors(prefix.supernet(), Ipv4Net::supernet)
        .filter_map(|route| routes.get(&route).cloned())
        .collect()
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

/// Describes a subnet that hides a part of a broader route.
fn inside_route(subnet: &Subnet, routes: &str, input: &AllocatorInput<'_>) -> Condition {
    let prefix = subnet.prefix;

    Condition::warning(
        ConditionKind::SubnetOverlap,
        Subject::network(&subnet.name),
        format!("its subnet {prefix} hides a part of a node's route ({routes})"),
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
