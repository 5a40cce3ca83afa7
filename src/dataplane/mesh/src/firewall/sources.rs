//! Sets of client addresses, and the evaluation of a chain for all clients at once.

use super::{MAX_DEPTH, MAX_STEPS, Match, Table, Verdict};
use peer_model::networks::Ipv4Net;
use rangemap::RangeInclusiveSet;
use serde_json::Value;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// A set of IPv4 addresses, as numbers.
pub type Sources = RangeInclusiveSet<u32>;

/// Returns the set of all addresses.
pub fn all_sources() -> Sources {
    from_range(0..=u32::MAX)
}

fn from_range(range: RangeInclusive<u32>) -> Sources {
    Sources::from_iter([range])
}

/// Parses `ADDRESS/LENGTH`.
pub(super) fn parse_network(text: &str) -> Option<Sources> {
    let network: Ipv4Net = text.parse().ok()?;
    let range = network.network().to_bits()..=network.broadcast().to_bits();
    Some(from_range(range))
}

/// Parses the right side of a comparison with an address. Returns `None` for a named set.
pub(super) fn from_nft(value: &Value) -> Option<Sources> {
    if let Some(address) = value.as_str() {
        return parse_network(&format!("{address}/32"));
    }

    if let Some(address) = value["prefix"]["addr"].as_str() {
        return parse_network(&format!("{address}/{}", value["prefix"]["len"]));
    }

    if let Some(items) = value["set"].as_array() {
        let sets: Option<Vec<Sources>> = items.iter().map(from_nft).collect();
        return Some(sets?.into_iter().flatten().collect());
    }

    let first: Ipv4Addr = value["range"][0].as_str()?.parse().ok()?;
    let last: Ipv4Addr = value["range"][1].as_str()?.parse().ok()?;
    (first <= last).then(|| from_range(first.to_bits()..=last.to_bits()))
}

/// Adds a condition on the source to those that a rule already has.
pub(super) fn restrict(sources: &mut Option<Sources>, mut listed: Sources, is_negated: bool) {
    if is_negated {
        listed = listed.gaps(&(0..=u32::MAX)).collect();
    }

    *sources = Some(common(&listed, sources.as_ref()));
}

/// Returns the addresses of `clients` that are also in `listed`. `None` lists all.
fn common(clients: &Sources, listed: Option<&Sources>) -> Sources {
    let Some(listed) = listed else {
        return clients.clone();
    };

    // A full intersection would take quadratic time for a long list of banned addresses.
    let mut common = Sources::new();
    for range in listed.iter() {
        for part in clients.overlapping(range) {
            common.insert(*part.start().max(range.start())..=*part.end().min(range.end()));
        }
    }
    common
}

fn subtract(clients: &mut Sources, removed: &Sources) {
    for range in removed.iter() {
        clients.remove(range.clone());
    }
}

/// The state of one evaluation of a base chain.
struct Walk<'a> {
    table: &'a Table,
    /// The clients that no rule so far may drop.
    admitted: &'a mut Sources,
    /// The number of rules that may still be visited.
    steps: usize,
}

impl Table {
    /// Removes from `admitted` the clients whose packets a base chain may drop.
    pub(super) fn remove_refused(&self, chain: &str, policy_drops: bool, admitted: &mut Sources) {
        let mut walk = Walk {
            table: self,
            admitted,
            steps: MAX_STEPS,
        };

        let undecided = walk.follow(chain, all_sources(), 0);
        if policy_drops {
            subtract(admitted, &undecided);
        }
    }
}

impl Walk<'_> {
    /// Follows the packets of `clients` through `chain`. Returns the clients whose packets may
    /// leave it without a decision.
    fn follow(&mut self, chain: &str, mut clients: Sources, depth: usize) -> Sources {
        let mut returned = Sources::new();

        for rule in self.table.0.get(chain).into_iter().flatten() {
            // A rule set that is too complex counts as closed.
            if depth > MAX_DEPTH || self.steps == 0 {
                subtract(self.admitted, &clients);
                break;
            }
            self.steps -= 1;

            // A rule that certainly matches hides the rules after it.
            let matching = common(&clients, rule.sources.as_ref());
            if rule.matches == Match::Yes {
                subtract(&mut clients, &matching);
            }

            match &rule.verdict {
                Verdict::Accept => {}
                Verdict::Drop | Verdict::Unknown => subtract(self.admitted, &matching),
                Verdict::Return => returned.extend(matching),
                Verdict::Jump(target) => clients.extend(self.follow(target, matching, depth + 1)),
                Verdict::Goto(target) => returned.extend(self.follow(target, matching, depth + 1)),
            }
        }

        returned.extend(clients);
        returned
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Entrance, Firewall, Port, is_ufw, parse_nftables};
    use super::*;

    /// The output of ufw 0.36.2 and firewalld 1.3.3. Both ban 203.0.113.7, trust wg0, open 9000/tcp
    /// and 10000-10009/udp, and open 9001/tcp for 10.88.0.0/28. ufw also limits 9002/tcp, and opens
    /// 9003 on 10.88.0.2.
    const UFW: &str = include_str!("ufw.txt");
    const FIREWALLD: &str = include_str!("firewalld.json");

    fn ufw(listing: &str) -> Firewall {
        Firewall::for_ipv4(listing.to_owned(), Vec::new())
    }

    fn both() -> [Firewall; 2] {
        let firewalld = Firewall::for_ipv4(String::new(), parse_nftables(FIREWALLD));
        [ufw(UFW), firewalld]
    }

    /// Returns the admitted clients for a packet that is written as `INTERFACE ADDRESS PORT PROTO`.
    fn admitted(firewall: &Firewall, packet: &'static str) -> Sources {
        let [interface, address, number, protocol] = packet.split(' ').collect::<Vec<_>>()[..]
        else {
            panic!("{packet}");
        };
        let entrance = Entrance {
            interface: interface.to_owned(),
            address: address.parse().unwrap(),
        };
        let number = number.parse().unwrap();
        firewall.admitted_sources(Port { protocol, number }, &entrance)
    }

    fn all_except(network: &str) -> Sources {
        let mut sources = all_sources();
        subtract(&mut sources, &parse_network(network).unwrap());
        sources
    }

    #[test]
    fn clients_are_admitted_by_port_source_and_interface() {
        let unbanned = all_except("203.0.113.7/32");
        let subnet = parse_network("10.88.0.0/28").unwrap();

        for firewall in both() {
            assert!(firewall.is_managed());
            for (packet, expected) in [
                ("eth0 10.88.0.1 5432 tcp", &Sources::new()),
                ("eth0 10.88.0.1 9000 tcp", &unbanned),
                ("eth0 10.88.0.1 9000 udp", &Sources::new()),
                ("eth0 10.88.0.1 9001 tcp", &subnet),
                ("eth0 10.88.0.1 10009 udp", &unbanned),
                ("wg0 10.88.0.1 5432 tcp", &unbanned),
            ] {
                assert_eq!(admitted(&firewall, packet), *expected, "{packet}");
            }
        }
    }

    #[test]
    fn rule_for_one_address_opens_no_other() {
        assert!(!admitted(&ufw(UFW), "eth0 10.88.0.2 9003 tcp").is_empty());
        assert!(admitted(&ufw(UFW), "eth0 10.88.0.1 9003 tcp").is_empty());
    }

    #[test]
    fn rule_that_may_drop_admits_no_client() {
        assert!(admitted(&ufw(UFW), "eth0 10.88.0.1 9002 tcp").is_empty());

        for listing in [
            "-A INPUT -j NFQUEUE --queue-num 0",
            "-A INPUT -m set --match-set banned src -j DROP",
            "-P INPUT DROP\n-A INPUT -m set --match-set office src -j ACCEPT",
            "-P INPUT DROP\n-A INPUT -g empty\n-A INPUT -j ACCEPT",
            "-A INPUT -j INPUT",
        ] {
            let clients = admitted(&ufw(listing), "eth0 10.88.0.1 80 tcp");
            assert!(clients.is_empty(), "{listing}");
        }
    }

    #[test]
    fn negated_source_applies_to_all_other_clients() {
        let firewall = ufw("-P INPUT DROP\n-A INPUT ! -s 10.0.0.0/8 -j ACCEPT");
        let clients = admitted(&firewall, "eth0 10.88.0.1 80 tcp");
        assert_eq!(clients, all_except("10.0.0.0/8"));
    }

    #[test]
    fn boundaries_include_both_ends_of_a_range() {
        for firewall in both() {
            let boundaries = firewall.port_boundaries();
            assert!(boundaries.contains(&10_000) && boundaries.contains(&10_010));
            assert!(!boundaries.contains(&10_005));
        }
    }

    #[test]
    fn chains_that_a_disabled_ufw_leaves_are_no_firewall() {
        assert!(!is_ufw(
            "-N ufw-before-input\n-A INPUT -j ufw-before-input\n"
        ));
    }
}
