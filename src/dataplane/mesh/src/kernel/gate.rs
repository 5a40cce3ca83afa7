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
//! The *generation* is the kernel's counter of changes to all nftables rules.

use crate::firewall::{self, Entrance, Firewall, Sources, all_sources};
use peer_linux::tool::ToolError;
use peer_model::spec::Protocol;
use peer_routing::Port;
use rangemap::RangeInclusiveSet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

/// Lists the tables of iptables-legacy, whose changes do not raise the nftables generation.
const LEGACY_TABLES: &str = "/proc/thread-self/net/ip_tables_names";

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
                for segment in split(numbers, &boundaries) {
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
fn split(numbers: &RangeInclusiveSet<u16>, boundaries: &BTreeSet<u16>) -> Vec<RangeInclusive<u16>> {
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

/// The result of reading the firewall.
#[derive(Default, PartialEq)]
enum Reading {
    /// There is no reading.
    #[default]
    Missing,
    /// Neither ufw nor firewalld is active.
    Inactive,
    Active(Firewall),
}

/// Keeps the gate in line with the firewall and the interfaces.
#[derive(Default)]
pub struct FirewallWatch {
    current: Reading,
    /// The reading before `current`, if that differed, and otherwise [`Reading::Missing`]. It
    /// applies too until a second reading confirms `current`, because a reload of ufw removes all
    /// rules for a moment.
    previous: Reading,
    /// The nftables generation of `current`, or `None` if the firewall must be read again.
    generation: Option<u32>,
    /// The last result of [`Self::gate`], unless the firewall has changed since.
    gate: Option<Gate>,
}

impl FirewallWatch {
    /// Reads the firewall if it may have changed. Changes of iptables-legacy are found only with
    /// `checks_legacy`.
    ///
    /// # Errors
    /// Fails if the firewall cannot be read. The last reading then stays in effect. Without one,
    /// the gate is closed.
    pub async fn refresh(
        &mut self,
        generation: Option<u32>,
        checks_legacy: bool,
    ) -> Result<(), ToolError> {
        let is_unchanged = generation.is_some() && generation == self.generation;
        if is_unchanged && !(checks_legacy && uses_legacy_iptables()) {
            return Ok(());
        }

        self.generation = None;
        let reading = match Firewall::read_if_managed().await {
            Ok(Some(firewall)) => Reading::Active(firewall),
            Ok(None) => Reading::Inactive,
            Err(error) => {
                if self.current == Reading::Missing {
                    self.record(Reading::Active(Firewall::closed()));
                }
                return Err(error);
            }
        };

        self.record(reading);

        // While a change is unconfirmed, `generation` stays `None`, so the next call reads again.
        let is_confirmed = self.previous == Reading::Missing;
        if is_confirmed {
            self.generation = generation;
        }
        Ok(())
    }

    /// Makes `reading` the current one. If it equals that one, it confirms it and ends `previous`.
    fn record(&mut self, reading: Reading) {
        if reading != self.current {
            self.previous = std::mem::replace(&mut self.current, reading);
            self.gate = None;
        } else if self.previous != Reading::Missing {
            self.previous = Reading::Missing;
            self.gate = None;
        }
    }

    /// Returns true if [`Self::refresh`] has run.
    pub fn has_reading(&self) -> bool {
        self.current != Reading::Missing
    }

    /// Forgets the firewall. It is not watched while no port is published.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the gate for `ports`, or `None` if none is needed.
    pub fn gate(&mut self, ports: PortSet) -> Option<Gate> {
        let mut firewalls = Vec::new();
        for reading in [&self.previous, &self.current] {
            if let Reading::Active(firewall) = reading {
                firewalls.push(firewall);
            }
        }
        if firewalls.is_empty() || ports.0.is_empty() {
            return None;
        }

        let interfaces = Interfaces::list();
        let is_current = |gate: &Gate| gate.ports == ports && gate.interfaces == interfaces;
        if !self.gate.as_ref().is_some_and(is_current) {
            self.gate = Some(Gate::new(&firewalls, ports, interfaces));
        }
        self.gate.clone()
    }
}

fn uses_legacy_iptables() -> bool {
    std::fs::read_to_string(LEGACY_TABLES).is_ok_and(|names| names.contains("filter"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_that_disappears_applies_until_a_second_reading_confirms_it() {
        let mut ports = PortSet::default();
        ports.insert((Protocol::Tcp, 5432), 5432);
        let mut watch = FirewallWatch::default();
        watch.record(Reading::Active(Firewall::closed()));

        watch.record(Reading::Inactive);
        assert!(watch.gate(ports.clone()).is_some());

        watch.record(Reading::Inactive);
        assert_eq!(watch.gate(ports), None);
    }

    #[test]
    fn range_is_split_at_each_boundary_inside_it() {
        let numbers = RangeInclusiveSet::from_iter([80..=80, 100..=200]);
        let boundaries = BTreeSet::from([0, 80, 81, 100, 150, 200, 201]);

        let expected = [80..=80, 100..=149, 150..=199, 200..=200];
        assert_eq!(split(&numbers, &boundaries), expected);
    }
}
