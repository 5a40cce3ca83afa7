//! Answers to the DNS queries of containers.
//!
//! The engine's resolver forwards a container's query from the container's own address. That
//! address determines which networks' names the container can resolve, and in which [`Scope`]s:
//! those for everyone, for its stack and for its own service.

mod ambiguous_names;

pub use ambiguous_names::ambiguity;

use crate::table::{DnsClient, Name, NetworkTable, Scope, Target};
use peer_model::ids::ObjectId;
use peer_model::injected_bugs::{Bug, is_injected};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// The time to live of every answer. It is short because a task is stopped only after the answers
/// that contain its address have expired.
pub const TTL: Duration = Duration::from_secs(1);

/// The type of record that a query requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses.
    A,
    /// The name of an address.
    Ptr,
    /// Any other type, including AAAA.
    Other,
}

/// What the DNS server does with a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer<'a> {
    /// Respond with these A records. The slice is not empty.
    Addresses(Cow<'a, [Ipv4Addr]>),
    /// Respond with a PTR record for this name.
    Name(&'a str),
    /// Respond with NOERROR and no records. The name exists, so the query must not be forwarded.
    Empty,
    /// Respond with NXDOMAIN.
    NotFound,
    /// Forward the query to the client's [`own_servers`], or else to the node's DNS servers.
    Forward,
    /// Respond with REFUSED. The engine then tries the container's own DNS servers, if it has any.
    Refuse,
}

/// Decides the response to a query for `name` from the container at `source`.
///
/// `name` may be in any case and may end with a dot. It resolves on the first of the container's
/// networks that has it, and the names of the container's own stack come first. `NAME.NETWORK`
/// selects one of those networks.
pub fn answer<'a>(
    table: &'a NetworkTable,
    source: Ipv4Addr,
    name: &str,
    query_type: QueryType,
) -> Answer<'a> {
    let Some(client) = client_at(table, source) else {
        return Answer::Refuse;
    };

    let text = normalize(name);
    let found = match reverse_address(&text) {
        Some(address) => reverse_lookup(table, &client.networks, address, query_type),
        None => lookup(table, &client, &text).map(|addresses| match query_type {
            QueryType::A if !addresses.is_empty() => Answer::Addresses(addresses),
            _ => Answer::Empty,
        }),
    };

    match found {
        Some(answer) => answer,
        None if client.forwards => Answer::Forward,
        None if client.has_own_servers => Answer::Refuse,
        // After a refusal, musl waits for its timeout, and does not try the next search domain.
        None => Answer::NotFound,
    }
}

/// Returns true if `source` is on one of the networks, but the table has no entry for it. It may be
/// a standalone container that has just started, whose networks and servers are not known yet.
pub fn is_unknown_client(table: &NetworkTable, source: Ipv4Addr) -> bool {
    table.address(source).is_none() && client_at(table, source).is_some()
}

/// Returns the servers that replace the node's for the container at `source`, if it has any.
pub fn own_servers(table: &NetworkTable, source: Ipv4Addr) -> Vec<IpAddr> {
    client_at(table, source).map_or_else(Vec::new, |client| client.servers.clone())
}

fn normalize(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Returns the container at `source`. A standalone container that has just started is not in the
/// table yet, so it is limited to the network that it sends from.
fn client_at(table: &NetworkTable, source: Ipv4Addr) -> Option<Cow<'_, DnsClient>> {
    if is_injected(Bug::DnsIgnoresNetworks) {
        return Some(Cow::Owned(DnsClient {
            networks: table.networks.keys().copied().collect(),
            forwards: true,
            ..DnsClient::default()
        }));
    }

    match table.address(source).map(|address| &address.target) {
        Some(Target::Container(client)) => Some(Cow::Borrowed(client)),
        Some(_) => None,
        None => {
            let subnet = table
                .networks
                .values()
                .find(|subnet| subnet.prefix.contains(&source))?;
            Some(Cow::Owned(DnsClient {
                networks: vec![subnet.network],
                forwards: !subnet.internal,
                // Its servers are unknown. A refusal lets the engine try any that it has.
                has_own_servers: true,
                ..DnsClient::default()
            }))
        }
    }
}

/// An entry of the table's names.
struct Entry<'a> {
    name: &'a Name,
    addresses: &'a [Ipv4Addr],
}

/// Returns the addresses of the name `text` for `client`. They are empty if the name exists but has
/// no address.
fn lookup<'a>(
    table: &'a NetworkTable,
    client: &DnsClient,
    text: &str,
) -> Option<Cow<'a, [Ipv4Addr]>> {
    let entry = find_in_own_stack(table, client, text)
        .or_else(|| find(table, &client.networks, text, &Scope::Everyone))?;

    // The tasks of a clustered application may need each other to become ready.
    if let Some(scope) = member_scope(client)
        && let Some(starting) = table.names.get(&entry.name.in_scope(scope))
    {
        let all: BTreeSet<Ipv4Addr> = entry.addresses.iter().chain(starting).copied().collect();
        return Some(Cow::Owned(all.into_iter().collect()));
    }

    Some(Cow::Borrowed(entry.addresses))
}

/// Returns the scope in which a task finds the starting tasks of its own service.
fn member_scope(client: &DnsClient) -> Option<Scope> {
    let service = client.service?;
    if client.is_ready {
        Some(Scope::ReadyMembers(service))
    } else {
        Some(Scope::Members(service))
    }
}

fn find_in_own_stack<'a>(
    table: &'a NetworkTable,
    client: &DnsClient,
    text: &str,
) -> Option<Entry<'a>> {
    let scope = Scope::Stack(client.stack.clone()?);
    find(table, &client.networks, text, &scope)
}

/// Returns the entry for `text` on the first of `networks` where it has addresses, or else on the
/// first where it exists.
fn find<'a>(
    table: &'a NetworkTable,
    networks: &[ObjectId],
    text: &str,
    scope: &Scope,
) -> Option<Entry<'a>> {
    // During an update that changes a service's networks, only some of them have ready tasks.
    networks
        .iter()
        .filter_map(|network| find_on(table, *network, text, scope))
        .min_by_key(|entry| entry.addresses.is_empty())
}

/// Looks up `text` on one network, first as it is, and then without the suffix `.NETWORK`.
fn find_on<'a>(
    table: &'a NetworkTable,
    network: ObjectId,
    text: &str,
    scope: &Scope,
) -> Option<Entry<'a>> {
    if let Some(entry) = find_exact(table, network, text, scope) {
        return Some(entry);
    }

    let network_name = table.networks.get(&network)?.name.to_ascii_lowercase();
    let unqualified = text.strip_suffix(&network_name)?.strip_suffix('.')?;
    find_exact(table, network, unqualified, scope)
}

fn find_exact<'a>(
    table: &'a NetworkTable,
    network: ObjectId,
    text: &str,
    scope: &Scope,
) -> Option<Entry<'a>> {
    let key = Name {
        scope: scope.clone(),
        ..Name::new(network, text)
    };
    let (name, addresses) = table.names.get_key_value(&key)?;
    Some(Entry { name, addresses })
}

/// Returns `None` if `address` is on none of `networks`.
fn reverse_lookup<'a>(
    table: &'a NetworkTable,
    networks: &[ObjectId],
    address: Ipv4Addr,
    query_type: QueryType,
) -> Option<Answer<'a>> {
    let mut subnets = networks.iter().filter_map(|id| table.networks.get(id));
    if !subnets.any(|subnet| subnet.prefix.contains(&address)) {
        return None;
    }

    let name = table
        .address(address)
        .and_then(|entry| entry.name.as_deref());
    Some(match name {
        Some(name) if query_type == QueryType::Ptr => Answer::Name(name),
        Some(_) => Answer::Empty,
        None => Answer::NotFound,
    })
}

/// Parses a name such as `4.3.2.10.in-addr.arpa`.
fn reverse_address(text: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = text.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()))
}
