//! Answers to the DNS queries of containers.
//!
//! The engine's resolver forwards a container's query from the container's own address. That
//! address determines which networks' names the container can resolve.
//!
//! The [crate's documentation](crate#terms) defines *standalone container*.

use crate::table::{DnsClient, Name, NetworkTable, Target};
use peer_model::ids::ObjectId;
use peer_model::injected_bugs::{Bug, is_injected};
use std::borrow::Cow;
use std::net::Ipv4Addr;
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer<'a> {
    /// Respond with these A records. The slice is not empty.
    Addresses(&'a [Ipv4Addr]),
    /// Respond with a PTR record for this name.
    Name(&'a str),
    /// Respond with NOERROR and no records. The name exists, so the query must not be forwarded.
    Empty,
    /// Respond with NXDOMAIN.
    NotFound,
    /// Forward the query to the node's DNS servers.
    Forward,
    /// Respond with REFUSED. The engine then tries the container's own DNS servers, if it has any.
    Refuse,
}

/// Decides the response to a query for `name` from the container at `source`.
///
/// `name` may be in any case and may end with a dot. It resolves on the first of the container's
/// networks that has it. `NAME.NETWORK` selects one of those networks.
pub fn answer<'a>(
    table: &'a NetworkTable,
    source: Ipv4Addr,
    name: &str,
    query_type: QueryType,
) -> Answer<'a> {
    let Some(client) = client_at(table, source) else {
        return Answer::Refuse;
    };

    let text = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let found = match reverse_address(&text) {
        Some(address) => reverse_lookup(table, &client.networks, address, query_type),
        None => lookup(table, &client.networks, &text).map(|addresses| match query_type {
            QueryType::A if !addresses.is_empty() => Answer::Addresses(addresses),
            _ => Answer::Empty,
        }),
    };

    match found {
        Some(answer) => answer,
        None if client.forwards => Answer::Forward,
        None => Answer::Refuse,
    }
}

/// Returns the container at `source`. A standalone container that has just started is not in the
/// table yet, so it is limited to the network that it sends from.
fn client_at(table: &NetworkTable, source: Ipv4Addr) -> Option<Cow<'_, DnsClient>> {
    if is_injected(Bug::DnsIgnoresNetworks) {
        return Some(Cow::Owned(DnsClient {
            networks: table.networks.keys().copied().collect(),
            forwards: true,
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
            }))
        }
    }
}

/// Returns the addresses of the name `text` on the first of `networks` where it has any. The slice
/// is empty if the name exists but has no address.
fn lookup<'a>(
    table: &'a NetworkTable,
    networks: &[ObjectId],
    text: &str,
) -> Option<&'a [Ipv4Addr]> {
    // During an update that changes a service's networks, only some of them have ready tasks.
    networks
        .iter()
        .filter_map(|network| lookup_on(table, *network, text))
        .min_by_key(|addresses| addresses.is_empty())
}

/// Looks up `text` on one network, first as it is, and then without the suffix `.NETWORK`.
fn lookup_on<'a>(table: &'a NetworkTable, network: ObjectId, text: &str) -> Option<&'a [Ipv4Addr]> {
    if let Some(addresses) = table.names.get(&Name::new(network, text)) {
        return Some(addresses);
    }

    let network_name = table.networks.get(&network)?.name.to_ascii_lowercase();
    let unqualified = text.strip_suffix(&network_name)?.strip_suffix('.')?;
    let addresses = table.names.get(&Name::new(network, unqualified))?;
    Some(addresses)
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
