//! Checks of the routers' tables and of DNS answers.
//!
//! - N2: no virtual IP or name leads to a task when it gets SIGTERM.
//! - N3: no name or route crosses networks.
//! - N4: every table is what the records imply, and every name resolves accordingly.

use super::expected_table::expected_table;
use crate::sim::context::Context;
use crate::sim::engine::{Container, overlay_addresses};
use crate::sim::node::{Node, Nodes};
use peer_model::ids::ObjectId;
use peer_network::NetworkTable;
use peer_network::dns::{self, Answer, QueryType};
use peer_network::table::{Name, Target};
use std::net::Ipv4Addr;

/// A running container as its engine sees it: its address on each of its networks, in order.
type Client = Vec<(ObjectId, Ipv4Addr)>;

/// Checks N2 before node `n` stops `container`.
pub fn check_deregistered(ctx: &mut Context, nodes: &Nodes, n: usize, container: &Container) {
    if !ctx.is_fault_free() {
        return;
    }
    for (network, address) in overlay_addresses(&container.plan) {
        for other in nodes.iter().filter(|other| other.core.is_some()) {
            if let Some(route) = other.router.route_to(network, address, ctx.now) {
                let (task, o) = (container.plan.task, other.index);
                ctx.report_violation("N2", || {
                    format!("n{n} stops task {task:?} while {route} on n{o} leads to it")
                });
            }
        }
    }
}

/// Returns the running containers of a node that are on cluster networks.
fn clients(node: &Node) -> impl Iterator<Item = Client> {
    let running = node
        .engine
        .containers
        .values()
        .filter(|container| container.is_running());
    let tasks = running.map(|container| overlay_addresses(&container.plan).collect::<Client>());
    let standalone = node
        .standalone
        .containers
        .values()
        .filter_map(|c| Some(vec![(c.network, c.address?)]));
    tasks.chain(standalone).filter(|client| !client.is_empty())
}

fn is_on(table: &NetworkTable, network: ObjectId, address: Ipv4Addr) -> bool {
    table
        .networks
        .get(&network)
        .is_some_and(|subnet| subnet.prefix.contains(&address))
}

/// Checks N3 for a node's router.
pub fn check_isolation(ctx: &mut Context, node: &Node) {
    let table = &node.router.table;
    let crossing = crossing_route(table)
        .or_else(|| clients(node).find_map(|client| crossing_name(ctx, table, &client)));
    if let Some(text) = crossing {
        ctx.report_violation("N3", || format!("on n{}, {text}", node.index));
    }
}

/// Describes an entry that leads to an address outside its own network.
fn crossing_route(table: &NetworkTable) -> Option<String> {
    let leaves = |network: ObjectId, address: &Ipv4Addr| {
        !is_on(table, network, *address)
            || table
                .address(*address)
                .is_some_and(|entry| entry.network != network)
    };
    for (prefix, entry) in &table.addresses {
        let is_ingress = !table.networks.contains_key(&entry.network)
            && table
                .ingress
                .is_some_and(|ingress| ingress.subnet.contains(prefix));
        let backends = if let Target::Virtual(backends) = &entry.target {
            backends.as_slice()
        } else {
            &[]
        };
        if !(is_ingress || is_on(table, entry.network, prefix.addr()))
            || backends
                .iter()
                .any(|backend| leaves(entry.network, backend))
        {
            return Some(format!(
                "the route of {prefix} leaves its network: {entry:?}"
            ));
        }
    }
    let (name, all) = table
        .names
        .iter()
        .find(|(name, all)| all.iter().any(|address| leaves(name.network, address)))?;
    Some(format!(
        "the name {} leaves its network: {all:?}",
        name.text
    ))
}

/// Describes a name or an address of another network that the client can resolve.
fn crossing_name(ctx: &mut Context, table: &NetworkTable, client: &Client) -> Option<String> {
    // A query reaches the router only through a bridge to which the router is connected.
    let (_, source) = *client
        .iter()
        .find(|(network, address)| is_on(table, *network, *address))?;
    let is_own = |address: &Ipv4Addr| {
        client
            .iter()
            .any(|(network, _)| is_on(table, *network, *address))
    };
    for subnet in table
        .networks
        .values()
        .filter(|subnet| client.iter().all(|(own, _)| *own != subnet.network))
    {
        ctx.coverage
            .hit("a container queried the names of another network");
        for name in table
            .names
            .keys()
            .filter(|name| name.network == subnet.network)
        {
            for text in [&name.text, &format!("{}.{}", name.text, subnet.name)] {
                if let Answer::Addresses(all) = dns::answer(table, source, text, QueryType::A)
                    && !all.iter().all(is_own)
                {
                    return Some(format!(
                        "{source} resolves {text} to {all:?}, but is not on {}",
                        subnet.name
                    ));
                }
            }
        }
        for (prefix, _) in table
            .addresses
            .iter()
            .filter(|(_, entry)| entry.network == subnet.network)
        {
            if let Answer::Name(name) =
                dns::answer(table, source, &reverse_name(prefix.addr()), QueryType::Ptr)
            {
                return Some(format!(
                    "{source} resolves {} to {name}, but is not on {}",
                    prefix.addr(),
                    subnet.name
                ));
            }
        }
    }
    None
}

fn reverse_name(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("{d}.{c}.{b}.{a}.in-addr.arpa.")
}

/// Describes a difference between a node's table or DNS answers and what its records imply (N4).
///
/// A service that keeps failing changes the table forever. The router is therefore compared only
/// while it has no pending update, and the core's own table is compared otherwise.
pub fn stale_table(nodes: &Nodes, node: &Node) -> Option<String> {
    let (n, core) = (node.index, node.core.as_ref()?);
    let Some(latest) = core.query().network_table() else {
        return node
            .router
            .is_present
            .then(|| format!("n{n} has no network table"));
    };
    let table = if node.router.busy_until().is_some() {
        latest
    } else {
        &node.router.table
    };
    let expected = expected_table(nodes, node, core);
    if let Some(change) = table.changes_to(&expected).into_iter().next() {
        let actual = table.clone().apply(change.clone());
        return Some(format!(
            "the table of n{n} has {actual:?} instead of {change:?}"
        ));
    }
    let wrong = clients(node).find_map(|client| wrong_answer(table, &client))?;
    Some(format!("on n{n}, {wrong}"))
}

/// Describes a query of the client that gets the wrong answer from a correct table.
fn wrong_answer(table: &NetworkTable, client: &Client) -> Option<String> {
    let Some(subnets) = client
        .iter()
        .map(|(id, _)| table.networks.get(id))
        .collect::<Option<Vec<_>>>()
    else {
        return Some(format!(
            "the router is not connected to all networks of {client:?}"
        ));
    };
    let (_, source) = *client.last()?;
    let check = |text: &str, query_type, expected: Answer<'_>| {
        let actual = dns::answer(table, source, text, query_type);
        (actual != expected)
            .then(|| format!("{source} resolves {text} to {actual:?} instead of {expected:?}"))
    };
    fn answer_with(addresses: Option<&Vec<Ipv4Addr>>) -> Answer<'_> {
        addresses
            .filter(|all| !all.is_empty())
            .map_or(Answer::Empty, |all| Answer::Addresses(all))
    }
    for subnet in &subnets {
        for (name, addresses) in table
            .names
            .iter()
            .filter(|(name, _)| name.network == subnet.network)
        {
            let mut candidates = client
                .iter()
                .filter_map(|(id, _)| table.names.get(&Name::new(*id, &name.text)));
            let first = candidates.find(|all| !all.is_empty());
            let qualified = format!("{}.{}.", name.text, subnet.name).to_uppercase();
            let wrong = check(&name.text, QueryType::A, answer_with(first))
                .or_else(|| check(&qualified, QueryType::A, answer_with(Some(addresses))))
                .or_else(|| check(&name.text, QueryType::Other, Answer::Empty));
            if wrong.is_some() {
                return wrong;
            }
        }
    }
    let outside = if subnets.iter().all(|subnet| subnet.internal) {
        Answer::Refuse
    } else {
        Answer::Forward
    };
    let own_name = table
        .address(source)
        .and_then(|entry| entry.name.as_deref())
        .unwrap_or_default();
    check("example.com", QueryType::A, outside).or_else(|| {
        check(
            &reverse_name(source),
            QueryType::Ptr,
            Answer::Name(own_name),
        )
    })
}
