//! Evaluation of a machine's input filter for the first UDP packet from another node.
//!
//! The packet's source and interface are unknown, and rules can contain matches that this module
//! does not implement. Such a rule may or may not apply, and both cases are followed. The port
//! counts as blocked only if no case accepts the packet, so an unusual rule set causes no false
//! alarm. The probes between nodes find what this check misses.

use peer_api_types::{Check, Finding};
use peer_linux::tool::run;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The kernel's limit on nested jumps in nftables.
const MAX_DEPTH: usize = 16;
/// Maximum number of rules that the evaluation of one base chain visits.
const MAX_STEPS: usize = 100_000;

/// Returns a finding if this machine drops new UDP packets to the port of `addr`.
pub async fn check(addr: SocketAddr) -> Option<Finding> {
    let (tool, family) = if addr.is_ipv4() {
        ("iptables", "ip")
    } else {
        ("ip6tables", "ip6")
    };
    // A tool that is missing or needs root lists nothing.
    let (iptables, nft) = tokio::join!(
        run(tool, &["-w", "5", "-S"], ""),
        run("nft", &["-j", "list", "ruleset"], "")
    );
    let (iptables, nft, port) = (
        iptables.unwrap_or_default(),
        nft.unwrap_or_default(),
        addr.port(),
    );
    let fix = iptables_fix(tool, &iptables, port).or_else(|| nftables_fix(family, &nft, port))?;
    let problem = format!(
        "this machine's firewall drops incoming packets to UDP port {port}, which other nodes use"
    );
    Some(Finding::warning(Check::Firewall, problem, fix))
}

/// Whether a rule or one of its conditions matches the packet. A conjunction is the minimum, and a
/// disjunction is the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    No,
    Maybe,
    Yes,
}

impl Match {
    fn of(matches: bool) -> Self {
        if matches { Self::Yes } else { Self::No }
    }

    /// Like [`Self::of`], for a condition that can be ruled out but not confirmed.
    fn unless(is_ruled_out: bool) -> Self {
        if is_ruled_out { Self::No } else { Self::Maybe }
    }

    fn negated_if(self, is_negated: bool) -> Self {
        match self {
            Self::Yes | Self::No if is_negated => Self::of(self == Self::No),
            other => other,
        }
    }
}

#[derive(Debug)]
enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// The chains of one table, by name. Rules without a verdict are omitted.
#[derive(Debug, Default)]
struct Table(BTreeMap<String, Vec<(Match, Verdict)>>);

/// What can happen to the packet in a chain. If neither can, the chain drops it.
#[derive(Default)]
struct Outcomes {
    accepts: bool,
    returns: bool,
}

impl Table {
    fn push(&mut self, chain: &str, matches: Match, verdict: Verdict) {
        if matches != Match::No {
            self.0
                .entry(chain.to_owned())
                .or_default()
                .push((matches, verdict));
        }
    }

    /// Returns whether a base chain drops the packet in every case.
    fn drops(&self, chain: &str, policy_drops: bool) -> bool {
        let mut steps = MAX_STEPS;
        let outcomes = self.evaluate(chain, 0, &mut steps);
        !outcomes.accepts && (policy_drops || !outcomes.returns)
    }

    fn evaluate(&self, chain: &str, depth: usize, steps: &mut usize) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for (matches, verdict) in self.0.get(chain).into_iter().flatten() {
            if depth > MAX_DEPTH || *steps == 0 {
                return Outcomes {
                    accepts: true,
                    returns: true,
                };
            }
            *steps -= 1;
            let rule = match verdict {
                Verdict::Accept => Outcomes {
                    accepts: true,
                    returns: false,
                },
                Verdict::Drop => Outcomes::default(),
                Verdict::Return => Outcomes {
                    accepts: false,
                    returns: true,
                },
                Verdict::Jump(target) | Verdict::Goto(target) => {
                    self.evaluate(target, depth + 1, steps)
                }
            };
            // After a jump, the packet returns to this chain and not to its caller.
            let continues = rule.returns && matches!(verdict, Verdict::Jump(_));
            outcomes.accepts |= rule.accepts;
            outcomes.returns |= rule.returns && !continues;
            if *matches == Match::Yes && !continues {
                return outcomes;
            }
        }
        Outcomes {
            returns: true,
            ..outcomes
        }
    }
}

/// Returns how to open `port`, if the rules in the output of `iptables -S` block it.
fn iptables_fix(tool: &str, listing: &str, port: u16) -> Option<String> {
    let mut table = Table::default();
    for line in listing.lines() {
        if let ["-A", chain, words @ ..] = &words(line)[..]
            && let Some((matches, verdict)) = iptables_rule(words, port)
        {
            table.push(chain, matches, verdict);
        }
    }
    let policy_drops = listing.lines().any(|line| line == "-P INPUT DROP");
    table.drops("INPUT", policy_drops).then(|| {
        if policy_drops && listing.contains("-user-input") {
            format!("run `ufw allow {port}/udp`")
        } else {
            format!("run `{tool} -I INPUT -p udp --dport {port} -j ACCEPT`, and add that rule to the saved rules")
        }
    })
}

/// Splits a rule into words. A quoted text, such as a comment, becomes one empty word.
fn words(line: &str) -> Vec<&str> {
    let parts = line.split('"').enumerate();
    parts
        .flat_map(|(n, part)| {
            if n % 2 == 0 {
                part.split_whitespace().collect()
            } else {
                vec![""]
            }
        })
        .collect()
}

fn iptables_rule(words: &[&str], port: u16) -> Option<(Match, Verdict)> {
    let mut matches = Match::Yes;
    for (n, option) in words
        .iter()
        .enumerate()
        .filter(|(_, word)| word.starts_with('-'))
    {
        let value = words.get(n + 1).copied().unwrap_or_default();
        let has = |wanted: &str| Match::of(value.split(',').any(|item| item == wanted));
        let has_port = |range: &str| {
            let (first, last) = range.split_once(':').unwrap_or((range, range));
            matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if (first..=last).contains(&port))
        };
        let condition = match (*option, value) {
            ("-j", "ACCEPT" | "NFQUEUE" | "QUEUE") => return Some((matches, Verdict::Accept)),
            ("-j", "DROP" | "REJECT") => return Some((matches, Verdict::Drop)),
            ("-j", "RETURN") => return Some((matches, Verdict::Return)),
            // A target such as LOG acts like an empty chain.
            ("-j", chain) => return Some((matches, Verdict::Jump(chain.to_owned()))),
            ("-g", chain) => return Some((matches, Verdict::Goto(chain.to_owned()))),
            ("-m", "udp" | "multiport" | "comment" | "conntrack" | "state" | "addrtype")
            | ("--comment", _) => Match::Yes,
            ("-p", _) => has("udp"),
            ("--dport" | "--dports", _) => Match::of(value.split(',').any(has_port)),
            ("--ctstate" | "--state", _) => has("NEW"),
            ("--dst-type", _) => has("LOCAL"),
            ("-i", _) => Match::unless(value == "lo"),
            ("-s" | "-d", _) => Match::unless(value.starts_with("127.")),
            _ => Match::Maybe,
        };
        matches = matches.min(condition.negated_if(n > 0 && words[n - 1] == "!"));
    }
    None
}

/// The output of `nft -j list ruleset`.
#[derive(Deserialize)]
struct NftListing {
    nftables: Vec<NftObject>,
}

#[derive(Deserialize)]
struct NftObject {
    chain: Option<NftChain>,
    rule: Option<NftRule>,
}

#[derive(Deserialize)]
struct NftChain {
    family: String,
    table: String,
    name: String,
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize)]
struct NftRule {
    family: String,
    table: String,
    chain: String,
    /// The statements. Each is an object with one key, and their grammar is open-ended.
    expr: Vec<BTreeMap<String, Value>>,
}

/// Returns how to open `port`, if an input chain of `family` or `inet` in the JSON ruleset blocks it.
fn nftables_fix(family: &str, json: &str, port: u16) -> Option<String> {
    let objects = serde_json::from_str::<NftListing>(json).ok()?.nftables;
    let mut tables: BTreeMap<(&str, &str), Table> = BTreeMap::new();
    for rule in objects.iter().filter_map(|object| object.rule.as_ref()) {
        if let Some((matches, verdict)) = nft_rule(&rule.expr, port) {
            tables.entry((&rule.family, &rule.table)).or_default().push(
                &rule.chain,
                matches,
                verdict,
            );
        }
    }
    let blocks = |chain: &&NftChain| {
        let is_input = chain.hook.as_deref() == Some("input")
            && (chain.family == family || chain.family == "inet");
        let policy_drops = chain.policy.as_deref() == Some("drop");
        let table = tables.get(&(chain.family.as_str(), chain.table.as_str()));
        is_input && table.map_or(policy_drops, |table| table.drops(&chain.name, policy_drops))
    };
    let NftChain {
        family,
        table,
        name,
        ..
    } = objects
        .iter()
        .filter_map(|object| object.chain.as_ref())
        .find(blocks)?;
    Some(if table == "firewalld" {
        format!("run `firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload`")
    } else {
        format!(
            "run `nft insert rule {family} {table} {name} udp dport {port} accept`, and add that rule to /etc/nftables.conf"
        )
    })
}

fn nft_rule(statements: &[BTreeMap<String, Value>], port: u16) -> Option<(Match, Verdict)> {
    let mut matches = Match::Yes;
    for (kind, body) in statements.iter().flatten() {
        let target = || body["target"].as_str().map(str::to_owned);
        match kind.as_str() {
            "accept" | "queue" => return Some((matches, Verdict::Accept)),
            "drop" | "reject" => return Some((matches, Verdict::Drop)),
            "return" => return Some((matches, Verdict::Return)),
            "jump" => return Some((matches, Verdict::Jump(target()?))),
            "goto" => return Some((matches, Verdict::Goto(target()?))),
            "vmap" => {
                // A verdict map may accept the packet, unless it lists only other connection states.
                let entries = body["data"]["set"]
                    .as_array()
                    .filter(|_| body["key"]["ct"]["key"] == "state");
                let is_other =
                    |entry: &Value| entry[0].as_str().is_some_and(|state| state != "new");
                let is_ruled_out = entries.is_some_and(|entries| entries.iter().all(is_other));
                return Some((matches.min(Match::unless(is_ruled_out)), Verdict::Accept));
            }
            "match" => matches = matches.min(nft_condition(body, port)),
            "counter" | "log" | "comment" => {}
            _ => matches = matches.min(Match::Maybe),
        }
    }
    None
}

fn nft_condition(condition: &Value, port: u16) -> Match {
    let (left, right) = (&condition["left"], &condition["right"]);
    let is_negated = match condition["op"].as_str() {
        Some("==" | "in") => false,
        Some("!=") => true,
        _ => return Match::Maybe,
    };
    let items = right["set"]
        .as_array()
        .or(right.as_array())
        .map_or(std::slice::from_ref(right), Vec::as_slice);
    let any = |test: &dyn Fn(&Value) -> Match| items.iter().map(test).max().unwrap_or(Match::No);
    // A name that starts with `@` refers to a set, whose elements are not read.
    let has_name = |wanted: &str| {
        any(&|item| {
            item.as_str()
                .filter(|name| !name.starts_with('@'))
                .map_or(Match::Maybe, |name| Match::of(name == wanted))
        })
    };
    let has_port = |item: &Value| match (
        item.as_u64(),
        item["range"][0].as_u64(),
        item["range"][1].as_u64(),
    ) {
        (Some(only), ..) => Match::of(only == u64::from(port)),
        (_, Some(first), Some(last)) => Match::of((first..=last).contains(&u64::from(port))),
        _ => Match::Maybe,
    };
    let field = match (
        left["payload"]["protocol"].as_str(),
        left["payload"]["field"].as_str(),
    ) {
        (Some(protocol), Some(field)) => (protocol, field),
        _ if left["ct"].is_object() => ("ct", left["ct"]["key"].as_str().unwrap_or_default()),
        _ => ("meta", left["meta"]["key"].as_str().unwrap_or_default()),
    };
    let matches = match field {
        // A match on another protocol's header fails even if it is negated.
        ("tcp" | "icmp" | "icmpv6" | "igmp" | "sctp", _) => return Match::No,
        ("udp" | "th", "dport") => any(&has_port),
        ("meta", "l4proto") | ("ip", "protocol") => has_name("udp"),
        ("ip6", "nexthdr") => has_name("udp").min(Match::Maybe),
        ("ct", "state") => has_name("new"),
        ("ct", "status") => Match::unless(right == "dnat"),
        ("meta", "iif" | "iifname") => Match::unless(right == "lo"),
        _ => Match::Maybe,
    };
    matches.negated_if(is_negated)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const UFW: &str = "-P INPUT DROP
-A INPUT -j ufw-before-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -p icmp -m icmp --icmp-type 8 -j ACCEPT
-A ufw-before-input -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A ufw-user-input -p tcp -m tcp --dport 7373 -j ACCEPT
";

    #[test]
    fn iptables_port_is_blocked_only_if_no_case_accepts_it() {
        for (listing, is_blocked) in [
            ("", false),
            (
                "-P INPUT ACCEPT\n-P FORWARD DROP\n-A FORWARD -j DOCKER-USER",
                false,
            ),
            ("-P INPUT DROP", true),
            (
                "-A INPUT -p udp -m udp --dport 7373 -m comment --comment \"no -j ACCEPT\" -j DROP",
                true,
            ),
            (
                "-A INPUT -j LOG --log-prefix \"x\"\n-A INPUT -j REJECT --reject-with icmp-host-prohibited",
                true,
            ),
            ("-A INPUT -p udp -m udp ! --dport 7373 -j DROP", false),
            ("-A INPUT ! -s 10.0.0.0/24 -j DROP", false),
            ("-A INPUT -m limit --limit 3/min -j DROP", false),
            (
                "-P INPUT DROP\n-A INPUT -p udp -m multiport --dports 53,7000:8000 -j ACCEPT",
                false,
            ),
            ("-P INPUT DROP\n-A INPUT -i eth1 -j ACCEPT", false),
            (
                "-A INPUT -j a\n-A a -m set --match-set nodes src -j RETURN\n-A a -j DROP",
                false,
            ),
            ("-P INPUT DROP\n-A INPUT -g a\n-A INPUT -j ACCEPT", true),
            ("-P INPUT DROP\n-A INPUT -j INPUT", false),
        ] {
            assert_eq!(
                iptables_fix("iptables", listing, 7373).is_some(),
                is_blocked,
                "{listing}"
            );
        }
    }

    #[test]
    fn ufw_without_rule_for_port_gets_ufw_command() {
        assert_eq!(
            iptables_fix("iptables", UFW, 7373).unwrap(),
            "run `ufw allow 7373/udp`"
        );
        let opened =
            format!("{UFW}-A ufw-user-input -s 10.0.0.0/24 -p udp -m udp --dport 7373 -j ACCEPT");
        assert_eq!(iptables_fix("iptables", &opened, 7373), None);
    }

    #[test]
    fn nftables_port_is_blocked_only_if_no_case_accepts_it() {
        let accept = |left: Value, right: Value| json!([{ "match": { "op": "==", "left": left, "right": right } }, { "accept": null }]);
        let dport =
            |protocol: &str| json!({ "payload": { "protocol": protocol, "field": "dport" } });
        let states =
            json!({ "set": [["established", { "accept": null }], ["invalid", { "drop": null }]] });
        for (expr, is_blocked) in [
            (accept(dport("tcp"), json!(7373)), true),
            (accept(dport("udp"), json!(53)), true),
            (
                accept(
                    json!({ "ct": { "key": "state" } }),
                    json!(["established", "related"]),
                ),
                true,
            ),
            (
                accept(json!({ "meta": { "key": "iif" } }), json!("lo")),
                true,
            ),
            (
                json!([{ "vmap": { "key": { "ct": { "key": "state" } }, "data": states } }]),
                true,
            ),
            (
                accept(
                    dport("udp"),
                    json!({ "set": [53, { "range": [7000, 8000] }] }),
                ),
                false,
            ),
            (accept(dport("udp"), json!("@ports")), false),
            (json!([{ "xt": null }, { "accept": null }]), false),
        ] {
            let ruleset = json!({ "nftables": [
                { "metainfo": {} },
                { "chain": { "family": "inet", "table": "t", "name": "in", "hook": "input", "policy": "drop" } },
                { "rule": { "family": "inet", "table": "t", "chain": "in", "expr": expr } },
            ] });
            let fix = nftables_fix("ip", &ruleset.to_string(), 7373);
            assert_eq!(fix.is_some(), is_blocked, "{expr}");
            assert!(
                fix.is_none_or(
                    |fix| fix.contains("nft insert rule inet t in udp dport 7373 accept")
                )
            );
        }
    }
}
