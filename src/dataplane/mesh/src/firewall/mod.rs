//! Evaluation of a machine's input filter for the first TCP or UDP packet to a port.
//!
//! A rule can have a condition that this module does not implement. Such a rule may or may not
//! apply, so the evaluation follows both cases. There are two questions, and each errs on its safe
//! side:
//!
//! - [`Firewall::fix`] reports a port as blocked only if no case accepts the packet, so an unusual
//!   rule set causes no false alarm in `peer doctor`.
//! - [`Firewall::admitted_sources`] lists a client only if every case accepts it, so the kernel
//!   data plane forwards nothing that the filter would drop.
//!
//! The rules come from `iptables -S` and from `nft -j`. Both formats are evaluated for one packet,
//! which gives a `Table` of rules that match certainly or possibly. An [`Entrance`] is the place at
//! which a client's packet reaches the machine.
//!
//! This module has the [`Firewall`] and that common form. `iptables` and `nftables` convert the two
//! formats.

mod iptables;
mod nft_rule;
mod nftables;
mod packet;
mod sources;

pub use packet::{Entrance, Sender, is_container_bridge, is_local_interface};
pub use sources::{Sources, all_sources};

use iptables::{has_drop_policy, iptables_fix, iptables_table, is_firewalld, is_ufw, words};
use nft_rule::{collect_numbers, compared_field};
use nftables::{NftListing, NftObject, input_chains, nft_tables, nftables_fix, parse_nftables};
use packet::{Packet, Uplink};
use peer_linux::tool::{ToolError, run};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// The name of firewalld's nftables table, which has the family `inet`.
const FIREWALLD_TABLE: &str = "firewalld";
/// The line of `iptables -S` for an input filter that drops by default.
const DROP_POLICY: &str = "-P INPUT DROP";
/// The kernel's limit on nested jumps in nftables.
const MAX_DEPTH: usize = 16;
/// Maximum number of rules that the evaluation of one base chain visits.
const MAX_STEPS: usize = 100_000;

/// The destination of the packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// The port number.
    pub number: u16,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

/// This machine's filter rules for one address family.
#[derive(PartialEq)]
pub struct Firewall {
    /// `iptables` or `ip6tables`.
    tool: &'static str,
    /// The name of the address family in nftables.
    family: &'static str,
    /// The output of `iptables -S`.
    iptables: String,
    nftables: Vec<NftObject>,
    /// The interface on which packets from other machines arrive. It is looked up only with ufw and
    /// firewalld, whose rules for other interfaces must not count.
    uplink: Option<Uplink>,
}

impl Firewall {
    /// Reads the rules for packets to `ip`. `default_interface` is that of the default route.
    pub async fn read(ip: IpAddr, default_interface: Option<&str>) -> Self {
        let (tool, family) = if ip.is_ipv4() {
            ("iptables", "ip")
        } else {
            ("ip6tables", "ip6")
        };

        // A tool that is missing or needs root lists nothing.
        let (iptables, nft) = tokio::join!(
            run(tool, &["-w", "5", "-S"], ""),
            run("nft", &["-j", "list", "ruleset"], "")
        );
        let mut firewall = Self {
            tool,
            family,
            iptables: iptables.unwrap_or_default(),
            nftables: parse_nftables(&nft.unwrap_or_default()),
            uplink: None,
        };

        if firewall.is_managed() {
            firewall.uplink = Uplink::find(ip, default_interface).await;
        }
        firewall
    }

    /// Reads the IPv4 rules of ufw and firewalld. Returns `None` if neither is active.
    ///
    /// # Errors
    /// Fails if `iptables` or `nft` fails, so that the rules are unknown.
    pub async fn read_if_managed() -> Result<Option<Self>, ToolError> {
        let mut iptables = run("iptables", &["-w", "5", "-S"], "").await?;
        // Rules that neither ufw nor firewalld manages do not apply to published ports.
        if !is_ufw(&iptables) && !is_firewalld(&iptables) {
            iptables.clear();
        }

        let mut nftables = Vec::new();
        let tables = run("nft", &["list", "tables"], "").await?;
        let own_line = format!("table inet {FIREWALLD_TABLE}");
        if tables.lines().any(|line| line == own_line) {
            let json = run("nft", &["-j", "list", "table", "inet", FIREWALLD_TABLE], "").await?;
            let listing: NftListing =
                serde_json::from_str(&json).map_err(|error| ToolError::Io(error.into()))?;
            nftables = listing.nftables;
        }

        let firewall = Self::for_ipv4(iptables, nftables);
        Ok(firewall.is_managed().then_some(firewall))
    }

    fn for_ipv4(iptables: String, nftables: Vec<NftObject>) -> Self {
        Self {
            tool: "iptables",
            family: "ip",
            iptables,
            nftables,
            uplink: None,
        }
    }

    /// Returns a firewall that admits no client.
    pub fn closed() -> Self {
        Self::for_ipv4(DROP_POLICY.to_owned(), Vec::new())
    }

    /// Returns true if ufw or firewalld is active. Published ports obey only these two.
    pub fn is_managed(&self) -> bool {
        is_ufw(&self.iptables) || self.has_firewalld()
    }

    fn has_firewalld(&self) -> bool {
        let mut chains = self
            .nftables
            .iter()
            .filter_map(|object| object.chain.as_ref());
        is_firewalld(&self.iptables) || chains.any(|chain| chain.table == FIREWALLD_TABLE)
    }

    /// Returns how to open `port` if the rules certainly block it for `sender`, and else `None`.
    pub fn fix(&self, port: Port, sender: Sender<'_>) -> Option<String> {
        let packet = Packet {
            port,
            sender,
            uplink: self.uplink.as_ref(),
        };

        iptables_fix(self.tool, &self.iptables, packet)
            .or_else(|| nftables_fix(self.family, &self.nftables, packet))
    }

    /// Returns the clients whose packets to `port` the rules certainly accept at `entrance`.
    pub fn admitted_sources(&self, port: Port, entrance: &Entrance) -> Sources {
        let packet = Packet {
            port,
            sender: Sender::At(entrance),
            uplink: None,
        };

        // Start with all clients. A packet must pass every input chain, so each chain removes the
        // clients that it may refuse.
        let policy_drops = has_drop_policy(&self.iptables);
        let mut admitted = all_sources();
        iptables_table(&self.iptables, packet).remove_refused("INPUT", policy_drops, &mut admitted);

        let mut tables = nft_tables(self.family, &self.nftables, packet);
        for chain in input_chains(self.family, &self.nftables) {
            let table = tables.entry((&chain.family, &chain.table)).or_default();
            table.remove_refused(&chain.name, chain.policy_drops(), &mut admitted);
        }

        admitted
    }

    /// Returns the port numbers that the rules may treat differently from the preceding number. All
    /// ports from one boundary up to the next thus get the same result.
    pub fn port_boundaries(&self) -> BTreeSet<u16> {
        let mut numbers = Vec::new();

        for line in self.iptables.lines() {
            for pair in words(line).windows(2) {
                if let ["--dport" | "--dports", list] = pair {
                    let items = list.split([',', ':']);
                    numbers.extend(items.filter_map(|item| item.parse::<u16>().ok()));
                }
            }
        }

        let rules = self
            .nftables
            .iter()
            .filter_map(|object| object.rule.as_ref());
        let statements = rules.flat_map(|rule| &rule.expr);
        for condition in statements.filter_map(|statement| statement.get("match")) {
            if let (_, "dport") = compared_field(&condition["left"]) {
                collect_numbers(&condition["right"], &mut numbers);
            }
        }

        // A listed number can start or end a range, so the result can change at it or after it.
        let with_next = |number: u16| [number, number.saturating_add(1)];
        numbers.into_iter().flat_map(with_next).collect()
    }

    /// Returns true if firewalld rejects the connections that the kernel data plane forwards.
    pub fn has_strict_forwarding(&self) -> bool {
        // firewalld creates this chain only with `StrictForwardPorts=yes`.
        self.nftables
            .iter()
            .filter_map(|object| object.chain.as_ref())
            .any(|chain| chain.table == FIREWALLD_TABLE && chain.name == "filter_FORWARD_dnat")
    }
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

    /// Returns `Maybe`, or `No` if `is_ruled_out`. It is for conditions that cannot be confirmed.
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

/// What a rule does with a packet that matches it.
#[derive(Debug)]
enum Verdict {
    Accept,
    Drop,
    /// A program or a map decides, so the packet may be accepted or dropped.
    Unknown,
    Return,
    Jump(String),
    Goto(String),
}

/// A rule, evaluated for one packet.
#[derive(Debug)]
struct Rule {
    /// The result of the conditions, except for those in `sources`.
    matches: Match,
    /// The clients to which the rule applies, or `None` for all. Only [`Sender::At`] sets it.
    sources: Option<Sources>,
    verdict: Verdict,
}

/// The chains of one table, by name. Rules without a verdict are omitted.
#[derive(Debug, Default)]
struct Table(BTreeMap<String, Vec<Rule>>);

/// What can happen to the packet in a chain. If neither can, the chain drops it.
#[derive(Default)]
struct Outcomes {
    /// The packet may be accepted.
    accepts: bool,
    /// The packet may leave the chain without a decision. The caller or the policy then decides.
    returns: bool,
}

impl Table {
    /// Appends `rule` to `chain`, unless it certainly does not match `packet`.
    fn push(&mut self, chain: &str, mut rule: Rule, packet: Packet<'_>) {
        rule.matches = packet.meets_rule(chain, rule.matches);
        if rule.matches != Match::No {
            self.0.entry(chain.to_owned()).or_default().push(rule);
        }
    }

    /// Returns whether a *base chain*, at which the kernel starts, drops the packet in every case.
    /// `policy_drops` is true if the chain drops a packet that no rule decides.
    fn drops(&self, chain: &str, policy_drops: bool) -> bool {
        let mut steps = MAX_STEPS;
        let outcomes = self.evaluate(chain, 0, &mut steps);
        !outcomes.accepts && (policy_drops || !outcomes.returns)
    }

    /// Follows the packet through `chain`. `steps` is the number of rules that may still be
    /// visited.
    fn evaluate(&self, chain: &str, depth: usize, steps: &mut usize) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for Rule {
            matches, verdict, ..
        } in self.0.get(chain).into_iter().flatten()
        {
            // A rule set that is too complex counts as open.
            if depth > MAX_DEPTH || *steps == 0 {
                return Outcomes {
                    accepts: true,
                    returns: true,
                };
            }
            *steps -= 1;

            let if_matched = match verdict {
                Verdict::Accept | Verdict::Unknown => Outcomes {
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

            // A packet that returns from a jump continues with the next rule of this chain. One
            // that returns from a goto leaves this chain too, as it does at a `Return` rule.
            let continues = if_matched.returns && matches!(verdict, Verdict::Jump(_));
            outcomes.accepts |= if_matched.accepts;
            outcomes.returns |= if_matched.returns && !continues;

            // A rule that certainly matches hides the rules after it.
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use serde_json::json;

    const AGENT_PORT: Packet<'static> = from_node("udp", 7373);

    const fn from_node(protocol: &'static str, number: u16) -> Packet<'static> {
        Packet {
            port: Port { protocol, number },
            sender: Sender::Node,
            uplink: None,
        }
    }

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
                iptables_fix("iptables", listing, AGENT_PORT).is_some(),
                is_blocked,
                "{listing}"
            );
        }
    }

    #[test]
    fn ufw_without_rule_for_port_gets_ufw_command() {
        assert_eq!(
            iptables_fix("iptables", UFW, AGENT_PORT).unwrap(),
            "run `ufw allow 7373/udp`"
        );
        let opened =
            format!("{UFW}-A ufw-user-input -s 10.0.0.0/24 -p udp -m udp --dport 7373 -j ACCEPT");
        assert_eq!(iptables_fix("iptables", &opened, AGENT_PORT), None);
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
            let fix = nftables_fix("ip", &parse_nftables(&ruleset.to_string()), AGENT_PORT);
            assert_eq!(fix.is_some(), is_blocked, "{expr}");
            assert!(
                fix.is_none_or(
                    |fix| fix.contains("nft insert rule inet t in udp dport 7373 accept")
                )
            );
        }
    }

    #[test]
    fn dormant_table_blocks_no_port() {
        for (flags, is_blocked) in [
            (json!(null), true),
            (json!("owner"), true),
            (json!(["owner", "persist"]), true),
            (json!(["owner", "unknown"]), true),
            (json!("dormant"), false),
            (json!(["dormant", "persist"]), false),
            (json!("Lester Gooch #5"), false),
        ] {
            let input = json!({
                "family": "inet", "table": "t", "name": "in", "hook": "input", "policy": "drop",
            });
            let ruleset = json!({ "nftables": [
                { "table": { "family": "ip", "name": "t", "flags": "dormant" } },
                { "table": { "family": "inet", "name": "t", "flags": flags } },
                { "chain": input },
            ] });

            let fix = nftables_fix("ip", &parse_nftables(&ruleset.to_string()), AGENT_PORT);
            assert_eq!(fix.is_some(), is_blocked, "{flags}");
        }
    }

    /// Returns whether a chain of the family `inet` with one rule blocks `packet` for `family`.
    fn is_blocked_by(expr: &Value, family: &str, packet: Packet<'_>) -> bool {
        let ruleset = json!({ "nftables": [
            { "chain": { "family": "inet", "table": "t", "name": "in", "hook": "input" } },
            { "rule": { "family": "inet", "table": "t", "chain": "in", "expr": expr } },
        ] });
        nftables_fix(family, &parse_nftables(&ruleset.to_string()), packet).is_some()
    }

    #[test]
    fn rule_for_ipv4_header_does_not_block_ipv6() {
        let protocol = json!({ "payload": { "protocol": "ip", "field": "protocol" } });

        for (op, right) in [("==", "udp"), ("!=", "tcp")] {
            let condition = json!({ "op": op, "left": protocol, "right": right });
            let rule = json!([{ "match": condition }, { "drop": null }]);
            assert!(is_blocked_by(&rule, "ip", AGENT_PORT), "{rule}");
            assert!(!is_blocked_by(&rule, "ip6", AGENT_PORT), "{rule}");
        }
    }

    #[test]
    fn reject_blocks_only_packets_that_fit_its_response() {
        let reject = |response: &str| json!([{ "reject": { "type": response } }]);

        assert!(is_blocked_by(&reject("tcp reset"), "ip", tcp(80)));
        assert!(!is_blocked_by(&reject("tcp reset"), "ip", AGENT_PORT));

        assert!(is_blocked_by(&reject("icmp"), "ip", AGENT_PORT));
        assert!(!is_blocked_by(&reject("icmp"), "ip6", AGENT_PORT));
        assert!(!is_blocked_by(&reject("icmpv6"), "ip", AGENT_PORT));
        assert!(is_blocked_by(&reject("icmpx"), "ip6", AGENT_PORT));
    }

    /// Returns a ruleset in the shape of firewalld's. The zone `docker` accepts everything from
    /// `interfaces`, and the default zone accepts only SSH.
    fn firewalld(interfaces: &Value) -> Vec<NftObject> {
        let rule = |chain: &str, expr: Value| {
            json!({ "rule": {
                "family": "inet", "table": "firewalld", "chain": chain, "expr": expr,
            } })
        };
        let is_dnat = json!({ "match": {
            "op": "in", "left": { "ct": { "key": "status" } }, "right": "dnat",
        } });
        let is_docker = json!({ "match": {
            "op": "==", "left": { "meta": { "key": "iifname" } }, "right": interfaces,
        } });
        let is_ssh = json!({ "match": {
            "op": "==", "left": { "payload": { "protocol": "tcp", "field": "dport" } }, "right": 22,
        } });

        let input = json!({ "chain": {
            "family": "inet", "table": "firewalld", "name": "filter_INPUT",
            "hook": "input", "policy": "accept",
        } });
        let objects = [
            input,
            rule("filter_INPUT", json!([is_dnat, { "accept": null }])),
            rule("filter_INPUT", json!([{ "jump": { "target": "zones" } }])),
            rule(
                "zones",
                json!([is_docker, { "goto": { "target": "docker" } }]),
            ),
            rule("zones", json!([{ "goto": { "target": "public" } }])),
            rule("docker", json!([{ "accept": null }])),
            rule("public", json!([is_ssh, { "accept": null }])),
            rule("public", json!([{ "reject": null }])),
        ];
        parse_nftables(&json!({ "nftables": objects }).to_string())
    }

    #[test]
    fn firewalld_zone_of_container_bridges_does_not_open_port() {
        for (interfaces, is_blocked) in [
            (json!("docker0"), true),
            (
                json!({ "set": ["br-0123456789ab", "pb-0123456789ab"] }),
                true,
            ),
            (json!({ "set": ["docker0", "eth1"] }), false),
            (json!("br-lan"), false),
            (json!("@trusted"), false),
        ] {
            let fix = nftables_fix("ip", &firewalld(&interfaces), AGENT_PORT);
            assert_eq!(fix.is_some(), is_blocked, "{interfaces}");
            assert!(fix.is_none_or(|fix| fix.contains("--add-port=7373/udp")));
        }
    }

    #[test]
    fn iptables_rule_for_container_bridge_does_not_open_port() {
        let listing = "-P INPUT DROP\n-A INPUT -i docker0 -j ACCEPT";
        assert!(iptables_fix("iptables", listing, AGENT_PORT).is_some());
    }

    fn tcp(number: u16) -> Packet<'static> {
        from_node("tcp", number)
    }

    #[test]
    fn closed_tcp_port_gets_command_of_its_firewall() {
        let fix = iptables_fix("iptables", UFW, tcp(80));
        assert_eq!(fix.unwrap(), "run `ufw allow 80/tcp`");
        assert_eq!(iptables_fix("iptables", UFW, tcp(7373)), None);

        let ruleset = firewalld(&json!("docker0"));
        assert_eq!(
            nftables_fix("ip", &ruleset, tcp(80)).unwrap(),
            "run `firewall-cmd --permanent --add-port=80/tcp && firewall-cmd --reload`"
        );
        assert_eq!(nftables_fix("ip", &ruleset, tcp(22)), None);
    }

    #[test]
    fn strict_forward_ports_is_detected_by_its_chain() {
        let mut firewall = Firewall {
            tool: "iptables",
            family: "ip",
            iptables: String::new(),
            nftables: firewalld(&json!("docker0")),
            uplink: None,
        };
        assert!(!firewall.has_strict_forwarding());

        let strict = json!({ "nftables": [
            { "chain": { "family": "inet", "table": "firewalld", "name": "filter_FORWARD_dnat" } },
        ] });
        firewall.nftables = parse_nftables(&strict.to_string());
        assert!(firewall.has_strict_forwarding());
    }

    #[test]
    fn escaped_quote_in_comment_does_not_hide_target() {
        for comment in [r#""19\" rack""#, r#""ends with \\""#] {
            let listing =
                format!("-P INPUT DROP\n-A INPUT -m comment --comment {comment} -j ACCEPT");
            let fix = iptables_fix("iptables", &listing, AGENT_PORT);
            assert_eq!(fix, None, "{listing}");
        }
    }
}
