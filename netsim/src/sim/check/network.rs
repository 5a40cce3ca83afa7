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
use peer_model::networks::{Ipv4Net, Subnet};
use peer_network::NetworkTable;
use peer_network::dns::{self, Answer, QueryType};
use peer_network::table::{Address, DnsClient, Name, Scope, Target};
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
                let task = container.plan.task;
                ctx.report_violation("N2", || {
                    format!(
                        "n{n} stops task {task:?} while {route} on n{} leads to it",
                        other.index
                    )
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
        .filter_map(|container| Some(vec![(container.network, container.address?)]));

    tasks.chain(standalone).filter(|client| !client.is_empty())
}

/// Returns whether an address is in the subnet that the table has for `network`.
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
    for (prefix, entry) in &table.addresses {
        if route_leaves(table, prefix, entry) {
            return Some(format!(
                "the route of {prefix} leaves its network: {entry:?}"
            ));
        }
    }

    for (name, all) in &table.names {
        if all.iter().any(|ip| is_foreign(table, name.network, *ip)) {
            return Some(format!(
                "the name {} leaves its network: {all:?}",
                name.text
            ));
        }
    }

    None
}

/// Returns whether the prefix of an entry, or one of its backends, is outside the entry's network.
fn route_leaves(table: &NetworkTable, prefix: &Ipv4Net, entry: &Address) -> bool {
    // The ingress network is not among the table's networks.
    let is_ingress = !table.networks.contains_key(&entry.network)
        && table
            .ingress
            .is_some_and(|ingress| ingress.subnet.contains(prefix));
    if !is_ingress && !is_on(table, entry.network, prefix.addr()) {
        return true;
    }

    let starting = table.waiting.get(&prefix.addr());
    match &entry.target {
        Target::Virtual(backends) => backends
            .iter()
            .chain(starting.into_iter().flat_map(|tasks| &tasks.addresses))
            .any(|backend| is_foreign(table, entry.network, *backend)),
        _ => false,
    }
}

/// Returns whether an address is outside the subnet of `network`, or its entry names another
/// network.
fn is_foreign(table: &NetworkTable, network: ObjectId, address: Ipv4Addr) -> bool {
    if !is_on(table, network, address) {
        return true;
    }

    let entry = table.address(address);
    entry.is_some_and(|entry| entry.network != network)
}

/// Describes a name or an address of another network that the client can resolve.
fn crossing_name(ctx: &mut Context, table: &NetworkTable, client: &Client) -> Option<String> {
    // A query reaches the router only through a bridge to which the router is connected.
    let (_, source) = *client
        .iter()
        .find(|(network, address)| is_on(table, *network, *address))?;

    for subnet in table.networks.values() {
        if client.iter().any(|(own, _)| *own == subnet.network) {
            continue;
        }

        ctx.coverage
            .hit("a container queried the names of another network");
        let leak = leaked_name(table, client, source, subnet)
            .or_else(|| leaked_address(table, source, subnet));
        if leak.is_some() {
            return leak;
        }
    }

    None
}

/// Describes a name of `subnet` that resolves to an address outside the client's own networks.
/// The client sends its queries from `source`.
fn leaked_name(
    table: &NetworkTable,
    client: &Client,
    source: Ipv4Addr,
    subnet: &Subnet,
) -> Option<String> {
    let is_own = |address: &Ipv4Addr| {
        client
            .iter()
            .any(|(network, _)| is_on(table, *network, *address))
    };

    let names = table.names.keys();
    for name in names.filter(|name| name.network == subnet.network) {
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

    None
}

/// Describes an address of `subnet` whose name a reverse query from `source` returns.
fn leaked_address(table: &NetworkTable, source: Ipv4Addr, subnet: &Subnet) -> Option<String> {
    for (prefix, entry) in &table.addresses {
        if entry.network != subnet.network {
            continue;
        }

        let address = prefix.addr();
        let query = reverse_name(address);
        if let Answer::Name(name) = dns::answer(table, source, &query, QueryType::Ptr) {
            return Some(format!(
                "{source} resolves {address} to {name}, but is not on {}",
                subnet.name
            ));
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
    let n = node.index;
    let core = node.core.as_ref()?;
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
        // Applying a change returns the entry's previous value.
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
    let resolver = Resolver { table, source };
    for subnet in &subnets {
        if let Some(wrong) = resolver.check_names(client, subnet) {
            return Some(wrong);
        }
    }

    // A container that is only on internal networks cannot resolve outside names.
    let outside = if subnets.iter().any(|subnet| !subnet.internal) {
        Answer::Forward
    } else if resolver.client().is_some_and(|dns| !dns.has_own_servers) {
        Answer::NotFound
    } else {
        Answer::Refuse
    };
    if let Some(wrong) = resolver.check("example.com", QueryType::A, outside) {
        return Some(wrong);
    }

    let own_name = table
        .address(source)
        .and_then(|entry| entry.name.as_deref())
        .unwrap_or_default();
    resolver.check(
        &reverse_name(source),
        QueryType::Ptr,
        Answer::Name(own_name),
    )
}

/// A router's DNS server, as the container with the address `source` uses it.
struct Resolver<'a> {
    table: &'a NetworkTable,
    source: Ipv4Addr,
}

impl Resolver<'_> {
    /// Sends a query, and describes its answer if that is not the expected one.
    fn check(&self, text: &str, query_type: QueryType, expected: Answer<'_>) -> Option<String> {
        let source = self.source;
        let actual = dns::answer(self.table, source, text, query_type);
        (actual != expected)
            .then(|| format!("{source} resolves {text} to {actual:?} instead of {expected:?}"))
    }

    fn client(&self) -> Option<&DnsClient> {
        match &self.table.address(self.source)?.target {
            Target::Container(client) => Some(client),
            _ => None,
        }
    }

    /// Returns the addresses that the client must get for `name`. A member of a service also gets
    /// its starting tasks.
    fn visible_addresses(&self, name: &Name) -> Vec<Ipv4Addr> {
        let mut all = self.table.names.get(name).cloned().unwrap_or_default();
        if let Some(client) = self.client()
            && let Some(service) = client.service
        {
            let scope = if client.is_ready {
                Scope::ReadyMembers(service)
            } else {
                Scope::Members(service)
            };
            let starting = self.table.names.get(&name.in_scope(scope));
            all.extend(starting.into_iter().flatten());
        }

        all.sort_unstable();
        all.dedup();
        all
    }

    /// Queries every name on one of the client's networks, in its short and its qualified form.
    fn check_names(&self, client: &Client, subnet: &Subnet) -> Option<String> {
        for name in self.table.names.keys() {
            if name.network != subnet.network || name.scope != Scope::Everyone {
                continue;
            }

            // A short name resolves on the first of the client's networks where it has addresses.
            let first = client
                .iter()
                .map(|(network, _)| Name::new(*network, &name.text))
                .find(|name| {
                    self.table
                        .names
                        .get(name)
                        .is_some_and(|all| !all.is_empty())
                });
            let first = first.map_or_else(Vec::new, |name| self.visible_addresses(&name));
            let addresses = self.visible_addresses(name);
            // Upper case checks that names are case-insensitive.
            let qualified = format!("{}.{}.", name.text, subnet.name).to_uppercase();

            let wrong = self
                .check(&name.text, QueryType::A, answer_with(first))
                .or_else(|| self.check(&qualified, QueryType::A, answer_with(addresses)))
                .or_else(|| self.check(&name.text, QueryType::Other, Answer::Empty));
            if wrong.is_some() {
                return wrong;
            }
        }

        None
    }
}

/// Returns the answer for a known name with these addresses.
fn answer_with(addresses: Vec<Ipv4Addr>) -> Answer<'static> {
    if addresses.is_empty() {
        Answer::Empty
    } else {
        Answer::Addresses(addresses.into())
    }
}
