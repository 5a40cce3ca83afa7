//! The rules that make published ports obey ufw and firewalld.
//!
//! A forwarded connection never passes the input filter, in which both have their rules. The *gate*
//! therefore lets a connection be translated only if that filter would certainly accept it. Every
//! other connection keeps its destination, so the filter itself decides. If it accepts one, the
//! agent's listener or the engine's proxy serves it.
//!
//! The gate comes before the engine's translation too, so it also covers host-mode ports.
//!
//! An *entrance* is an interface and a local address at which packets from other machines arrive.

mod watch;

use crate::firewall::{self, Entrance, Firewall, Sources, all_sources};
use peer_model::spec::Protocol;
use peer_routing::Port;
use rangemap::RangeInclusiveSet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
pub use watch::FirewallWatch;

/// Port numbers by protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortSet(BTreeMap<Protocol, RangeInclusiveSet<u16>>);

impl PortSet {
    /// Adds the ports from `first` to `last`.
    pub fn insert(&mut self, (protocol, first): Port, last: u16) {
        self.0.entry(protocol).or_default().insert(first..=last);
    }
}

/// The content of the chain `firewall`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gate {
    ports: PortSet,
    interfaces: Interfaces,
    openings: Vec<Opening>,
}

/// Connections that the firewall certainly accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Opening {
    entrance: Entrance,
    protocol: Protocol,
    sources: Sources,
    ports: RangeInclusiveSet<u16>,
}

/// The machine's network interfaces.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Interfaces {
    entrances: BTreeSet<Entrance>,
    container_bridges: BTreeSet<String>,
}

impl Interfaces {
    /// Lists the interfaces. The gate admits no connection on an interface that is not listed.
    fn list() -> Self {
        let mut interfaces = Self::default();
        let mut names = BTreeSet::new();
        let mut addresses = BTreeSet::new();

        for interface in if_addrs::get_if_addrs().unwrap_or_default() {
            // An address can have a label, such as `eth0:1`.
            let name = interface.name.split(':').next().unwrap_or_default();

            // These characters have a special meaning in a rule's quoted name.
            if name.contains(['"', '*', '\\']) {
                continue;
            }

            if firewall::is_container_bridge(name) {
                interfaces.container_bridges.insert(name.to_owned());
                continue;
            }
            if !firewall::is_local_interface(name) {
                names.insert(name.to_owned());
            }
            if let IpAddr::V4(address) = interface.ip()
                && !address.is_loopback()
            {
                addresses.insert(address);
            }
        }

        // A packet can arrive on one interface for the address of another.
        for name in &names {
            for &address in &addresses {
                let interface = name.clone();
                interfaces.entrances.insert(Entrance { interface, address });
            }
        }
        interfaces
    }
}

impl Gate {
    /// Builds the gate that admits only what all `firewalls` admit.
    fn new(firewalls: &[&Firewall], ports: PortSet, interfaces: Interfaces) -> Self {
        let boundaries = firewalls.iter().flat_map(|one| one.port_boundaries());
        let boundaries: BTreeSet<u16> = boundaries.collect();

        let mut openings = Vec::new();
        for entrance in &interfaces.entrances {
            for (&protocol, numbers) in &ports.0 {
                // The firewalls treat all ports of a segment alike, so its first port stands for
                // all. Segments that admit the same clients share one opening.
                let mut by_sources: BTreeMap<Sources, RangeInclusiveSet<u16>> = BTreeMap::new();
                for segment in split_at_boundaries(numbers, &boundaries) {
                    let sources =
                        admitted_by_all(firewalls, (protocol, *segment.start()), entrance);
                    if !sources.is_empty() {
                        by_sources.entry(sources).or_default().insert(segment);
                    }
                }

                for (sources, ports) in by_sources {
                    openings.push(Opening {
                        entrance: entrance.clone(),
                        protocol,
                        sources,
                        ports,
                    });
                }
            }
        }

        Self {
            ports,
            interfaces,
            openings,
        }
    }

    /// Returns the chain's statements. `task_bridges` match the bridges of tasks, including those
    /// that do not exist yet. A connection passes the gate at the first `return` that it matches.
    pub fn statements(&self, task_bridges: &[String]) -> Vec<String> {
        // The machine itself and its containers are not outside.
        let mut statements = vec!["fib saddr type local return".to_owned()];
        for bridge in task_bridges {
            statements.push(format!("{bridge} return"));
        }
        for bridge in &self.interfaces.container_bridges {
            statements.push(format!("iifname \"{bridge}\" return"));
        }

        for opening in &self.openings {
            let Entrance { interface, address } = &opening.entrance;
            let ports = match_ports(opening.protocol, &opening.ports);
            let sources = opening.sources.iter();
            let sources = format_set(sources, |bits| Ipv4Addr::from_bits(*bits));
            statements.push(format!(
                "iifname \"{interface}\" ip daddr {address} {ports} ip saddr {sources} return"
            ));
        }

        // A translation to the same address changes nothing, but prevents all later ones.
        for (protocol, numbers) in &self.ports.0 {
            let ports = match_ports(*protocol, numbers);
            statements.push(format!("{ports} dnat to ip daddr"));
        }
        statements
    }
}

/// Splits `numbers` into ranges that contain a boundary only as their first number.
fn split_at_boundaries(
    numbers: &RangeInclusiveSet<u16>,
    boundaries: &BTreeSet<u16>,
) -> Vec<RangeInclusive<u16>> {
    let mut segments = Vec::new();
    for range in numbers.iter() {
        let mut first = *range.start();
        for &boundary in boundaries.range(range.clone()) {
            if boundary > first {
                segments.push(first..=boundary - 1);
                first = boundary;
            }
        }
        segments.push(first..=*range.end());
    }
    segments
}

fn admitted_by_all(firewalls: &[&Firewall], port: Port, entrance: &Entrance) -> Sources {
    let (protocol, number) = port;
    let protocol = protocol.as_str();

    let mut admitted = all_sources();
    for firewall in firewalls {
        let sources = firewall.admitted_sources(firewall::Port { protocol, number }, entrance);
        admitted = &admitted & &sources;
    }
    admitted
}

fn match_ports(protocol: Protocol, numbers: &RangeInclusiveSet<u16>) -> String {
    let numbers = format_set(numbers.iter(), |number| *number);
    format!("{} dport {numbers}", protocol.as_str())
}

fn format_set<'a, T: PartialEq + 'a, D: Display>(
    ranges: impl Iterator<Item = &'a RangeInclusive<T>>,
    display: fn(&T) -> D,
) -> String {
    let mut items = Vec::new();
    for range in ranges {
        if range.start() == range.end() {
            items.push(display(range.start()).to_string());
        } else {
            items.push(format!(
                "{}-{}",
                display(range.start()),
                display(range.end())
            ));
        }
    }
    format!("{{ {} }}", items.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_split_at_each_boundary_inside_it() {
        let numbers = RangeInclusiveSet::from_iter([80..=80, 100..=200]);
        let boundaries = BTreeSet::from([0, 80, 81, 100, 150, 200, 201]);

        let expected = [80..=80, 100..=149, 150..=199, 200..=200];
        assert_eq!(split_at_boundaries(&numbers, &boundaries), expected);
    }
}
