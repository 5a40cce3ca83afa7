//! The ports that the probes try if a firewall drops their usual one.
//!
//! A firewall that allows only a list of ports is no fault, as long as the containers' ports are on
//! that list. Both lists here only suggest ports. A probe decides whether a port is forwarded.

use peer_linux::tool::run;
use std::collections::BTreeSet;
use std::fs;

/// The length limit of each list. A check probes all ports of a list at the same time.
const MAX_PORTS: usize = 64;
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The TCP ports that are worth a probe.
pub struct Candidates {
    /// The ports on which any container of this machine listens.
    pub listening: Vec<u16>,
    /// The destination ports that the firewall's rules name.
    pub named: Vec<u16>,
}

impl Candidates {
    /// Reads both lists. A source that cannot be read adds no ports.
    pub async fn read() -> Self {
        let iptables = run("iptables", &["-w", "5", "-S"], "").await;
        let nftables = run("nft", &["--stateless", "list", "ruleset"], "").await;
        let rules = iptables.unwrap_or_default() + &nftables.unwrap_or_default();

        Self {
            listening: listening_ports(&sockets_of_other_namespaces()),
            named: named_ports(&rules),
        }
    }
}

/// Returns the tables of TCP sockets of all network namespaces that have a process, except for the
/// caller's.
fn sockets_of_other_namespaces() -> String {
    let mut visited = BTreeSet::new();
    visited.extend(fs::read_link("/proc/thread-self/ns/net").ok());

    let mut sockets = String::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(namespace) = fs::read_link(process.path().join("ns/net")) else {
            continue;
        };
        if !visited.insert(namespace) {
            continue;
        }

        for table in ["net/tcp", "net/tcp6"] {
            sockets += &fs::read_to_string(process.path().join(table)).unwrap_or_default();
        }
    }
    sockets
}

/// Returns the ports of the `sockets` that listen on all addresses.
fn listening_ports(sockets: &str) -> Vec<u16> {
    let mut ports = BTreeSet::new();
    for line in sockets.lines() {
        let fields: Vec<&str> = line.split_whitespace().take(4).collect();
        if let [_, local, _, LISTEN] = fields[..]
            && let Some((address, port)) = local.split_once(':')
            && address.bytes().all(|digit| digit == b'0')
        {
            ports.extend(u16::from_str_radix(port, 16).ok());
        }
    }
    ports.into_iter().take(MAX_PORTS).collect()
}

/// Returns the numbers in the `rules` that match a destination port, and in the sets of ports. The
/// text has the syntax of iptables or of nftables.
fn named_ports(rules: &str) -> Vec<u16> {
    const KEYWORDS: [&str; 4] = ["dport", "dstport", "proto-dst", "elements"];

    let mut ports = Vec::new();
    for line in rules.lines() {
        let Some(start) = KEYWORDS.iter().find_map(|keyword| line.find(keyword)) else {
            continue;
        };

        for word in line[start..].split([' ', ',', ':', '-']) {
            if let Ok(port) = word.parse::<u16>()
                && port != 0
                && !ports.contains(&port)
            {
                ports.push(port);
            }
        }
    }

    ports.truncate(MAX_PORTS);
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_ports_come_from_both_syntaxes() {
        let rules = "-A DOCKER-USER -s 10.0.0.0/8 -p tcp -m multiport --dports 80,443 -j RETURN\n\
                     -A DOCKER-USER -p tcp -m conntrack --ctorigdstport 9000:9010 -j ACCEPT\n\
                     type filter hook forward priority 5; policy drop;\n\
                     tcp dport { 80, 5000-5001 } accept\n\
                     elements = { 5432 }";

        assert_eq!(named_ports(rules), [80, 443, 9000, 9010, 5000, 5001, 5432]);
    }

    #[test]
    fn listening_ports_exclude_connections_and_loopback_listeners() {
        let sockets = "sl local_address rem_address st\n\
                       0: 0B00007F:9C41 00000000:0000 0A 00000000:00000000\n\
                       1: 00000000:1388 00000000:0000 0A 00000000:00000000\n\
                       2: 0500010A:1388 0600010A:C350 01 00000000:00000000\n\
                       0: 00000000000000000000000000000000:0050 00:0000 0A 00000000:00000000";

        assert_eq!(listening_ports(sockets), [80, 5000]);
    }
}
