//! Parser for the output of `nft -j list table`, described in libnftables-json(5).
//!
//! It reads back the parts of the table that `rules` renders, and skips all other objects.

use super::rules::{INGRESS_PORTS, Target};
use peer_model::spec::Protocol;
use peer_routing::Port;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

/// The ports that the mesh's table in the kernel forwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The DNAT targets of each published port.
    pub ports: BTreeMap<Port, BTreeSet<SocketAddrV4>>,
    /// The ingress addresses and ports that lead to local replicas.
    pub ingress_ports: BTreeSet<Target>,
}

impl Listing {
    /// Parses a JSON listing of the mesh's table.
    pub fn parse(json: &str) -> serde_json::Result<Self> {
        let output: Output = serde_json::from_str(json)?;
        let mut listing = Self::default();

        for object in output.nftables.into_iter().filter_map(Entry::known) {
            match object {
                Object::Set { name, elem } if name == INGRESS_PORTS => {
                    listing.add_ingress_ports(elem)
                }
                Object::Set { .. } => {}
                Object::Rule { chain, expr } => listing.add_rule(&chain, expr),
            }
        }

        Ok(listing)
    }

    fn add_ingress_ports(&mut self, keys: Vec<IngressKey>) {
        for key in keys {
            let (ip, protocol_name, port) = key.concat;
            if let Some(protocol) = protocol(&protocol_name) {
                self.ingress_ports
                    .insert((protocol, SocketAddrV4::new(ip, port)));
            }
        }
    }

    /// Records the targets of a rule, if it is the DNAT rule of a published port.
    fn add_rule(&mut self, chain: &str, statements: Vec<Entry<Statement>>) {
        let Some(port) = port_of_chain(chain) else {
            return;
        };
        let Some(Statement::Dnat { addr }) = statements.into_iter().find_map(Entry::known) else {
            return;
        };
        let Address::Map { data: round_robin } = addr;

        // A port with a canary release has one rule for each revision, so add to the earlier
        // targets.
        let targets = self.ports.entry(port).or_default();
        let (_, published_port) = port;
        for (_, target) in round_robin.set {
            let (ip, target_port) = match target {
                DnatTarget::Port(addr) => addr.concat,
                DnatTarget::Range(ip) => (ip, published_port),
            };
            targets.insert(SocketAddrV4::new(ip, target_port));
        }
    }
}

/// Returns the published port of a chain with a name such as `tcp_9000`.
fn port_of_chain(chain: &str) -> Option<Port> {
    let (name, number) = chain.split_once('_')?;
    Some((protocol(name)?, number.parse().ok()?))
}

fn protocol(name: &str) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp]
        .into_iter()
        .find(|protocol| protocol.as_str() == name)
}

#[derive(Deserialize)]
struct Output {
    nftables: Vec<Entry<Object>>,
}

/// An entry of a list that mixes `T` with other kinds of values.
#[derive(Deserialize)]
#[serde(untagged)]
enum Entry<T> {
    Known(T),
    Other(IgnoredAny),
}

impl<T> Entry<T> {
    fn known(self) -> Option<T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Other(_) => None,
        }
    }
}

/// An element of the set [`INGRESS_PORTS`]: an address, a protocol name and a port.
type IngressKey = Concatenation<(Ipv4Addr, String, u16)>;

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Object {
    /// `nft` omits `elem` if the set is empty.
    Set {
        name: String,
        #[serde(default)]
        elem: Vec<IngressKey>,
    },
    Rule {
        chain: String,
        expr: Vec<Entry<Statement>>,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Statement {
    Dnat { addr: Address },
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Address {
    Map { data: RoundRobin },
}

/// The target for each value of the round-robin counter.
#[derive(Deserialize)]
struct RoundRobin {
    set: Vec<(IgnoredAny, DnatTarget)>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum DnatTarget {
    Port(Concatenation<(Ipv4Addr, u16)>),
    /// The rule of a range changes only the address.
    Range(Ipv4Addr),
}

/// The values of an expression such as `address . port`.
#[derive(Deserialize)]
struct Concatenation<T> {
    concat: T,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_skips_empty_sets_and_unknown_objects() {
        let json = r#"{"nftables": [{"flowtable": {"name": "f"}}, {"set": {"name": "ingress_ports"}},
            {"rule": {"chain": "tcp_80", "expr": [{"dnat": {"addr": "10.0.0.1"}}]}}]}"#;
        assert_eq!(Listing::parse(json).unwrap(), Listing::default());
    }

    #[test]
    fn text_listing_is_rejected() {
        assert!(Listing::parse(include_str!("rules.nft")).is_err());
    }
}
