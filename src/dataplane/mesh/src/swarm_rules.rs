//! Swarm's NAT rules and conntrack entries on this machine, which matter during a migration.
//!
//! Swarm forwards a published port with a rule in the NAT chain `DOCKER-INGRESS`.

use peer_linux::conntrack;
use peer_linux::netlink::Netlink;
use peer_linux::tool::{ToolError, run};
use peer_model::spec::Protocol;
use peer_routing::Port;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Returns those of `ports` that Swarm may still forward, each with the text that reports it as
/// blocked.
///
/// Returns none if the agent can never read the rules, for example because it is not root.
pub async fn ports_served_by_swarm(ports: &BTreeSet<Port>) -> BTreeMap<Port, String> {
    reasons_from_listing(ports, list_nat_rules().await)
}

fn reasons_from_listing(
    ports: &BTreeSet<Port>,
    listing: Result<String, ToolError>,
) -> BTreeMap<Port, String> {
    match listing {
        Ok(listing) => listing
            .lines()
            .filter_map(ingress_port)
            .filter(|port| ports.contains(port))
            .map(|port| (port, served_by_swarm_reason(port)))
            .collect(),
        Err(error) if is_permanent(&error) => BTreeMap::new(),
        Err(error) => ports
            .iter()
            .map(|port| (*port, unknown_owner_reason(*port, &error)))
            .collect(),
    }
}

/// Returns true if `iptables` is missing, or if the agent lacks the privilege to run it.
fn is_permanent(error: &ToolError) -> bool {
    match error {
        ToolError::NotInstalled(_) => true,
        ToolError::Failed { stderr: Some(line) } => line.contains("Permission denied"),
        _ => false,
    }
}

fn unknown_owner_reason((protocol, number): Port, error: &ToolError) -> String {
    format!(
        "cannot tell whether Swarm serves {number}/{}: {error}; check `iptables -t nat -S`",
        protocol.as_str()
    )
}

/// Returns the output of `iptables -t nat -S`.
pub async fn list_nat_rules() -> Result<String, ToolError> {
    // Listing only Swarm's chain would fail on a machine that does not have it.
    run("iptables", &["-w", "5", "-t", "nat", "-S"], "").await
}

/// Returns the text that reports a port of Swarm as blocked.
pub fn served_by_swarm_reason((protocol, number): Port) -> String {
    format!("{number}/{} is served by Swarm", protocol.as_str())
}

/// Deletes the conntrack entries of the UDP flows to `ports` that Swarm has forwarded. It blocks.
///
/// # Errors
/// Fails if the kernel rejects a request, for example because the agent is not root.
pub fn delete_swarm_udp_flows(ports: &BTreeSet<u16>) -> io::Result<()> {
    let mut netlink = Netlink::open()?;

    for flow in conntrack::list_foreign_udp_flows(&mut netlink)? {
        if ports.contains(&flow.destination.port()) {
            conntrack::delete(&mut netlink, &flow)?;
        }
    }

    Ok(())
}

/// Returns the port that a line of `iptables -S` forwards to Swarm's ingress network.
pub fn ingress_port(line: &str) -> Option<Port> {
    let rule = line.strip_prefix("-A DOCKER-INGRESS ")?;
    if option_value(rule, "-j")? != "DNAT" {
        return None;
    }

    let protocol = match option_value(rule, "-p")? {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        _ => return None,
    };
    let number = option_value(rule, "--dport")?.parse().ok()?;
    Some((protocol, number))
}

/// Returns the word after `option` in an iptables rule.
fn option_value<'a>(rule: &'a str, option: &str) -> Option<&'a str> {
    let mut words = rule.split_whitespace();
    words.find(|word| *word == option)?;
    words.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: Port = (Protocol::Tcp, 8081);

    #[test]
    fn port_is_blocked_while_the_rules_of_swarm_cannot_be_listed() {
        let reasons = |stderr: &str| {
            let stderr = Some(stderr.to_owned());
            reasons_from_listing(&BTreeSet::from([WEB]), Err(ToolError::Failed { stderr }))
        };

        let locked = reasons("Another app is currently holding the xtables lock.");
        assert!(locked[&WEB].contains("xtables lock"));

        assert!(reasons("Permission denied (you must be root)").is_empty());
    }
}
