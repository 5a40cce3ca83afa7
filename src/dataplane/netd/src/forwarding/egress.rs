//! Detection of containers that have no way to the outside, because the engine is configured with
//! `iptables: false`.
//!
//! The operator must then translate the containers' source addresses. Only a rule's source subnet
//! is evaluated, so an unusual rule causes no false alarm.

use super::engine_rules::Bridge;
use crate::host;
use ipnet::Ipv4Net;
use peer_linux::tool::run;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;

/// The targets of iptables and the statements of nftables that translate a source address.
const SOURCE_NAT: [&str; 4] = ["MASQUERADE", "SNAT", "masquerade", "snat"];
/// The number of subnets that the problem names. With more, its texts could exceed their limit.
const MAX_NAMED_SUBNETS: usize = 16;

/// Returns the subnets of `bridges` that no rule translates, or `None` if the rules or the routes
/// cannot be read. `iptables_nat` is the output of `iptables -t nat -S`.
pub async fn find_untranslated(
    bridges: &[Bridge],
    iptables_nat: &str,
) -> Option<BTreeSet<Ipv4Net>> {
    let ruleset = run("nft", &["list", "ruleset"], "").await.ok()?;
    let routes = fs::read_to_string("/proc/thread-self/net/route").ok()?;

    let mut rules = foreign_lines(&ruleset);
    rules.extend(iptables_nat.lines());
    Some(untranslated(bridges, &routes, &rules))
}

/// Returns the problem of a node that does not translate `subnets`.
pub fn problem(subnets: &BTreeSet<Ipv4Net>) -> NodeProblem {
    let named: Vec<String> = subnets
        .iter()
        .take(MAX_NAMED_SUBNETS)
        .map(Ipv4Net::to_string)
        .collect();
    let words = named.join(" ");

    let mut list = named.join(", ");
    let omitted = subnets.len() - named.len();
    if omitted > 0 {
        list.push_str(&format!(" and {omitted} more"));
    }

    NodeProblem::warning(
        ConditionKind::EgressMissing,
        format!(
            "Docker runs with \"iptables\": false and no rule masquerades {list}, so containers \
             there cannot reach other machines or the internet"
        ),
        format!(
            "on the node, remove that setting and restart Docker, or run `for net in {words}; do \
             iptables -t nat -A POSTROUTING -s $net ! -d $net -j MASQUERADE; done` and save the \
             rules"
        ),
    )
}

fn untranslated(bridges: &[Bridge], routes: &str, rules: &[&str]) -> BTreeSet<Ipv4Net> {
    let needs_egress = |device: &str| {
        bridges
            .iter()
            .any(|bridge| bridge.name == device && !bridge.is_internal)
    };

    routes
        .lines()
        .filter_map(host::parse_device_route)
        .filter(|(device, _)| needs_egress(device))
        .map(|(_, subnet)| subnet)
        .filter(|subnet| !rules.iter().any(|rule| may_translate(rule, *subnet)))
        .collect()
}

/// Returns the lines of `nft list ruleset` outside peer's tables, which serve only its own traffic.
fn foreign_lines(ruleset: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut is_own_table = false;

    for line in ruleset.lines() {
        if let Some(table) = line.strip_prefix("table ") {
            is_own_table = table.contains(" peer ") || table.contains(" peer-");
        }
        if !is_own_table {
            lines.push(line);
        }
    }
    lines
}

/// Returns true if a rule of iptables or nftables may translate the packets from `subnet`.
fn may_translate(rule: &str, subnet: Ipv4Net) -> bool {
    let words: Vec<&str> = rule.split_whitespace().collect();
    if !words.iter().any(|word| SOURCE_NAT.contains(word)) {
        return false;
    }

    // A rule whose source is absent, negated or unreadable counts as translating every subnet.
    let source = words.windows(3).find_map(|window| match *window {
        [before, "-s" | "saddr", source] if before != "!" => parse_source(source),
        _ => None,
    });
    source.is_none_or(|source| source.contains(&subnet))
}

/// Parses a subnet or a single address.
fn parse_source(text: &str) -> Option<Ipv4Net> {
    match text.parse::<Ipv4Addr>() {
        Ok(address) => Some(Ipv4Net::from(address)),
        Err(_) => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::problem::MAX_TEXT_CHARS;

    /// The route to 10.1.0.0/24.
    const ROUTES: &str = "pb-a 0000010A 00000000 0001 0 0 0 00FFFFFF 0 0 0";

    fn is_reported(is_internal: bool, rules: &[&str]) -> bool {
        let bridge = Bridge {
            name: "pb-a".to_owned(),
            is_internal,
        };
        !untranslated(&[bridge], ROUTES, rules).is_empty()
    }

    #[test]
    fn subnet_is_reported_unless_a_rule_may_translate_it() {
        for (rule, is_translated) in [
            ("-P POSTROUTING ACCEPT", false),
            ("-A POSTROUTING -s 172.17.0.0/16 -j MASQUERADE", false),
            ("ip saddr 10.1.0.2 masquerade", false),
            ("-A POSTROUTING -s 10.0.0.0/8 -j MASQUERADE", true),
            ("-A POSTROUTING ! -s 192.0.2.0/24 -j MASQUERADE", true),
            ("ip saddr @containers snat to 192.0.2.1", true),
            ("oifname \"eth0\" masquerade", true),
        ] {
            assert_eq!(is_reported(false, &[rule]), !is_translated, "{rule}");
        }
    }

    #[test]
    fn problem_names_every_untranslated_subnet() {
        let bridges = ["pb-a", "docker0"].map(|name| Bridge {
            name: name.to_owned(),
            is_internal: false,
        });
        let routes = format!("docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n{ROUTES}");

        let NodeProblem { cause, fix, .. } = problem(&untranslated(&bridges, &routes, &[]));

        assert!(cause.contains("10.1.0.0/24, 172.17.0.0/16, so"), "{cause}");
        assert!(fix.contains("in 10.1.0.0/24 172.17.0.0/16; do"), "{fix}");
    }

    #[test]
    fn problem_with_many_subnets_counts_the_rest_and_is_not_cut() {
        let subnets: BTreeSet<Ipv4Net> = (100..200)
            .map(|byte| format!("192.168.{byte}.128/25").parse().unwrap())
            .collect();

        let NodeProblem { cause, fix, .. } = problem(&subnets);

        assert!(cause.contains("192.168.115.128/25 and 84 more"), "{cause}");
        assert!(cause.len() < MAX_TEXT_CHARS, "{cause}");
        assert!(fix.len() < MAX_TEXT_CHARS, "{fix}");
    }

    #[test]
    fn internal_network_is_not_reported() {
        assert!(!is_reported(true, &[]));
    }

    #[test]
    fn rules_of_peer_do_not_count() {
        let own = "table ip peer {\n\tmasquerade\n}\n";
        assert!(is_reported(false, &foreign_lines(own)));

        let both = format!("{own}table ip nat {{\n\tmasquerade\n}}\n");
        assert!(!is_reported(false, &foreign_lines(&both)));
    }
}
