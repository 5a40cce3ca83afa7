//! Evaluation of a machine's input filter for the first TCP or UDP packet to a port.
//!
//! Rules can contain matches that this module does not implement. Such a rule may or may not apply,
//! and both cases are followed. There are two questions, and each errs on its safe side:
//!
//! - [`Firewall::fix`] reports a port as blocked only if no case accepts the packet, so an unusual
//!   rule set causes no false alarm in `peer doctor`.
//! - [`Firewall::admitted_sources`] lists a client only if every case accepts it, so the kernel
//!   data plane forwards nothing that the filter would drop.
//!
//! The rules come from `iptables -S` and from `nft -j`. Both formats are evaluated for one packet,
//! which gives a `Table` of rules that match certainly or possibly. An [`Entrance`] is the place at
//! which a client's packet reaches the machine.

mod packet;
mod sources;

pub use packet::{Entrance, Sender, is_container_bridge, is_local_interface};
pub use sources::{Sources, all_sources};

use packet::{Packet, Uplink, selects_zone};
use peer_linux::tool::{ToolError, run};
use serde::Deserialize;
use serde_json::Value;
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
    /// Known only with ufw and firewalld, whose rules for other interfaces must not count.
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

/// Adds the port numbers anywhere in `value` to `numbers`.
fn collect_numbers(value: &Value, numbers: &mut Vec<u16>) {
    let children: Vec<&Value> = match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => Vec::new(),
    };
    for child in children {
        collect_numbers(child, numbers);
    }

    numbers.extend(value.as_u64().and_then(|number| u16::try_from(number).ok()));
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
    fn push(&mut self, chain: &str, mut rule: Rule, packet: Packet<'_>) {
        rule.matches = packet.meets_rule(chain, rule.matches);
        if rule.matches != Match::No {
            self.0.entry(chain.to_owned()).or_default().push(rule);
        }
    }

    /// Returns whether a base chain drops the packet in every case.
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

/// Evaluates the output of `iptables -S`. Returns how to open the packet's port if the rules
/// certainly block it, and `None` otherwise.
fn iptables_fix(tool: &str, listing: &str, packet: Packet<'_>) -> Option<String> {
    let policy_drops = has_drop_policy(listing);
    if !iptables_table(listing, packet).drops("INPUT", policy_drops) {
        return None;
    }

    if is_firewalld(listing) {
        return Some(packet.firewalld_fix());
    }

    if policy_drops && is_ufw(listing) {
        return Some(format!("run `ufw allow {}`", packet.port));
    }

    let Port { protocol, number } = packet.port;
    Some(format!(
        "run `{tool} -I INPUT -p {protocol} --dport {number} -j ACCEPT`, and add that rule to the \
         saved rules"
    ))
}

/// Evaluates the rules in the output of `iptables -S` for `packet`.
fn iptables_table(listing: &str, packet: Packet<'_>) -> Table {
    let mut table = Table::default();
    for line in listing.lines() {
        if let ["-A", chain, words @ ..] = &words(line)[..]
            && let Some(rule) = iptables_rule(words, packet)
        {
            table.push(chain, rule, packet);
        }
    }
    table
}

fn has_drop_policy(listing: &str) -> bool {
    listing.lines().any(|line| line == DROP_POLICY)
}

/// Returns true if the output of `iptables -S` has the rules of an enabled ufw.
fn is_ufw(listing: &str) -> bool {
    listing.contains(" ufw-user-input") || listing.contains(" ufw6-user-input")
}

/// Returns true if the output of `iptables -S` has the rules of firewalld's iptables backend.
fn is_firewalld(listing: &str) -> bool {
    listing
        .lines()
        .filter_map(|line| line.strip_prefix("-A INPUT -j "))
        .any(selects_zone)
}

/// Splits a rule into words. A quoted text, such as a comment, becomes one empty word.
fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = line;

    while let Some((unquoted, quoted)) = rest.split_once('"') {
        words.extend(unquoted.split_whitespace());
        words.push("");
        rest = after_closing_quote(quoted);
    }

    words.extend(rest.split_whitespace());
    words
}

/// Returns the text after the first quote that no backslash escapes.
fn after_closing_quote(text: &str) -> &str {
    let mut chars = text.chars();

    while let Some(character) = chars.next() {
        if character == '"' {
            break;
        }
        if character == '\\' {
            chars.next();
        }
    }

    chars.as_str()
}

/// Evaluates the words of one rule, after its chain. Returns `None` if the rule has no target.
fn iptables_rule(words: &[&str], packet: Packet<'_>) -> Option<Rule> {
    let mut matches = Match::Yes;
    let mut sources = None;

    for (index, option) in words.iter().enumerate() {
        if !option.starts_with('-') {
            continue;
        }

        let value = words.get(index + 1).copied().unwrap_or_default();
        if let Some(verdict) = iptables_verdict(option, value) {
            return Some(Rule {
                matches,
                sources,
                verdict,
            });
        }

        let is_negated = index > 0 && words[index - 1] == "!";

        // A packet at an entrance stands for all clients. A source condition is therefore not
        // evaluated, but recorded as the clients to which the rule applies.
        if *option == "-s"
            && packet.entrance().is_some()
            && let Some(network) = sources::parse_network(value)
        {
            sources::restrict(&mut sources, network, is_negated);
            continue;
        }

        let condition = iptables_condition(option, value, packet);
        matches = matches.min(condition.negated_if(is_negated));
    }

    None
}

/// Returns the verdict of an option, or `None` if the option is a condition.
fn iptables_verdict(option: &str, value: &str) -> Option<Verdict> {
    match (option, value) {
        ("-j", "ACCEPT") => Some(Verdict::Accept),
        ("-j", "NFQUEUE" | "QUEUE") => Some(Verdict::Unknown),
        ("-j", "DROP" | "REJECT") => Some(Verdict::Drop),
        ("-j", "RETURN") => Some(Verdict::Return),
        // A target such as LOG acts like an empty chain.
        ("-j", chain) => Some(Verdict::Jump(chain.to_owned())),
        ("-g", chain) => Some(Verdict::Goto(chain.to_owned())),
        _ => None,
    }
}

/// Returns whether an option matches the packet.
fn iptables_condition(option: &str, value: &str, packet: Packet<'_>) -> Match {
    let lists = |wanted: &str| Match::of(value.split(',').any(|item| item == wanted));

    match (option, value) {
        ("-m", "tcp" | "udp" | "multiport" | "comment" | "conntrack" | "state" | "addrtype")
        | ("--comment", _) => Match::Yes,
        ("-p", _) => lists(packet.port.protocol),
        ("--dport" | "--dports", _) => Match::of(
            value
                .split(',')
                .any(|range| range_contains(range, packet.port.number)),
        ),
        ("--ctstate" | "--state", _) => lists("NEW"),
        ("--dst-type", _) => lists("LOCAL"),
        ("-i", _) => packet.arrives_on(value),
        ("-d", _) if packet.entrance().is_some() => {
            packet.is_addressed_to(sources::parse_network(value))
        }
        // The address is unknown, but it is not a loopback address.
        ("-s" | "-d", _) => Match::unless(value.starts_with("127.")),
        _ => Match::Maybe,
    }
}

/// Returns whether `PORT` or `FIRST:LAST` includes `port`.
fn range_contains(range: &str, port: u16) -> bool {
    let (first, last) = range.split_once(':').unwrap_or((range, range));

    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) => (first..=last).contains(&port),
        _ => false,
    }
}

/// The output of `nft -j list ruleset`.
#[derive(Deserialize)]
struct NftListing {
    nftables: Vec<NftObject>,
}

#[derive(Deserialize, PartialEq)]
struct NftObject {
    table: Option<NftTable>,
    chain: Option<NftChain>,
    rule: Option<NftRule>,
}

#[derive(Deserialize, PartialEq)]
struct NftTable {
    family: String,
    name: String,
    /// One name, or a list of names.
    flags: Option<Value>,
}

#[derive(Deserialize, PartialEq)]
struct NftChain {
    family: String,
    table: String,
    name: String,
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize, PartialEq)]
struct NftRule {
    family: String,
    table: String,
    chain: String,
    /// The statements. Each is an object with one key, and their grammar is open-ended.
    expr: Vec<BTreeMap<String, Value>>,
}

/// Parses the output of `nft -j list ruleset`. Invalid output counts as an empty ruleset.
fn parse_nftables(json: &str) -> Vec<NftObject> {
    serde_json::from_str::<NftListing>(json)
        .map(|listing| listing.nftables)
        .unwrap_or_default()
}

/// Evaluates the input chains of `family` and `inet` in the ruleset. Returns how to open
/// the port in the first chain that certainly blocks it, or `None` if there is no such chain.
fn nftables_fix(family: &str, objects: &[NftObject], packet: Packet<'_>) -> Option<String> {
    let tables = nft_tables(family, objects, packet);
    for chain in input_chains(family, objects) {
        if chain.may_be_dormant(objects) {
            continue;
        }

        let policy_drops = chain.policy_drops();
        let drops = match tables.get(&(chain.family.as_str(), chain.table.as_str())) {
            Some(table) => table.drops(&chain.name, policy_drops),
            None => policy_drops,
        };
        if drops {
            return Some(chain.fix(packet));
        }
    }

    None
}

/// Evaluates the rules in a ruleset for `packet`. The key is a table's family and name.
fn nft_tables<'a>(
    family: &str,
    objects: &'a [NftObject],
    packet: Packet<'_>,
) -> BTreeMap<(&'a str, &'a str), Table> {
    let mut tables: BTreeMap<(&str, &str), Table> = BTreeMap::new();
    for listed in objects.iter().filter_map(|object| object.rule.as_ref()) {
        if let Some(rule) = nft_rule(&listed.expr, family, packet) {
            let table = tables.entry((&listed.family, &listed.table)).or_default();
            table.push(&listed.chain, rule, packet);
        }
    }
    tables
}

fn input_chains<'a>(
    family: &'a str,
    objects: &'a [NftObject],
) -> impl Iterator<Item = &'a NftChain> {
    let chains = objects.iter().filter_map(|object| object.chain.as_ref());
    chains.filter(move |chain| chain.filters_input_of(family))
}

impl NftChain {
    fn policy_drops(&self) -> bool {
        self.policy.as_deref() == Some("drop")
    }

    /// Returns whether this is a base chain for the incoming packets of an address family.
    fn filters_input_of(&self, family: &str) -> bool {
        self.hook.as_deref() == Some("input") && (self.family == family || self.family == "inet")
    }

    /// Returns true if this chain's table may have the flag `dormant`, which disables its chains.
    fn may_be_dormant(&self, objects: &[NftObject]) -> bool {
        let table = objects
            .iter()
            .filter_map(|object| object.table.as_ref())
            .find(|table| table.family == self.family && table.name == self.table);
        let Some(flags) = table.and_then(|table| table.flags.as_ref()) else {
            return false;
        };

        // nft 1.0.6 prints an unrelated text in place of a single flag, so any other name counts.
        // It prints `unknown` for `persist`, which firewalld sets.
        let is_other =
            |flag: &Value| !matches!(flag.as_str(), Some("owner" | "persist" | "unknown"));
        any_item(flags, |flag| Match::of(is_other(flag))) == Match::Yes
    }

    /// Returns how to open the packet's port in this chain.
    fn fix(&self, packet: Packet<'_>) -> String {
        let Self {
            family,
            table,
            name,
            ..
        } = self;
        if table == FIREWALLD_TABLE {
            return packet.firewalld_fix();
        }

        let Port { protocol, number } = packet.port;
        format!(
            "run `nft insert rule {family} {table} {name} {protocol} dport {number} accept`, and \
             add that rule to /etc/nftables.conf"
        )
    }
}

/// Evaluates the statements of one rule. Returns `None` if the rule has no verdict.
fn nft_rule(
    statements: &[BTreeMap<String, Value>],
    family: &str,
    packet: Packet<'_>,
) -> Option<Rule> {
    let mut matches = Match::Yes;
    let mut sources = None;

    for (kind, body) in statements.iter().flatten() {
        // As in `iptables_rule`, a source condition is recorded and not evaluated.
        if kind == "match"
            && packet.entrance().is_some()
            && let Some(is_negated) = is_negated(body)
            && compared_field(&body["left"]) == ("ip", "saddr")
            && let Some(addresses) = sources::from_nft(&body["right"])
        {
            sources::restrict(&mut sources, addresses, is_negated);
            continue;
        }

        matches = matches.min(nft_statement_applies(kind, body, family, packet));
        if let Some(verdict) = nft_verdict(kind, body) {
            return Some(Rule {
                matches,
                sources,
                verdict,
            });
        }
    }
    None
}

/// Returns the verdict of a statement, or `None` if the rule continues after it.
fn nft_verdict(kind: &str, body: &Value) -> Option<Verdict> {
    let target = || body["target"].as_str().map(str::to_owned);
    match kind {
        "accept" => Some(Verdict::Accept),
        "drop" | "reject" => Some(Verdict::Drop),
        "queue" | "vmap" => Some(Verdict::Unknown),
        "return" => Some(Verdict::Return),
        "jump" => target().map(Verdict::Jump),
        "goto" => target().map(Verdict::Goto),
        _ => None,
    }
}

/// Returns whether the packet meets the condition that a statement has or implies.
fn nft_statement_applies(kind: &str, body: &Value, family: &str, packet: Packet<'_>) -> Match {
    match kind {
        "match" => nft_condition(body, family, packet),
        "reject" => reject_applies(body, family, packet),
        "vmap" => verdict_map_applies(body),
        "accept" | "drop" | "queue" | "return" | "jump" | "goto" => Match::Yes,
        "counter" | "log" | "comment" => Match::Yes,
        _ => Match::Maybe,
    }
}

/// Returns whether a comparison is negated, or `None` if it does not test for equality.
fn is_negated(condition: &Value) -> Option<bool> {
    match condition["op"].as_str() {
        Some("==" | "in") => Some(false),
        Some("!=") => Some(true),
        _ => None,
    }
}

/// Returns whether a `reject` statement applies to the packet. The type of its response implies a
/// condition, which `nft` may not list.
fn reject_applies(reject: &Value, family: &str, packet: Packet<'_>) -> Match {
    match reject["type"].as_str() {
        Some("tcp reset") => Match::of(packet.port.protocol == "tcp"),
        Some("icmp") => Match::of(family == "ip"),
        Some("icmpv6") => Match::of(family == "ip6"),
        _ => Match::Yes,
    }
}

/// A verdict map may accept the packet, unless it lists only other connection states than `new`.
fn verdict_map_applies(map: &Value) -> Match {
    if map["key"]["ct"]["key"] != "state" {
        return Match::Maybe;
    }
    let Some(entries) = map["data"]["set"].as_array() else {
        return Match::Maybe;
    };

    let is_other_state = |entry: &Value| entry[0].as_str().is_some_and(|state| state != "new");
    Match::unless(entries.iter().all(is_other_state))
}

/// Returns whether a comparison matches the packet.
fn nft_condition(condition: &Value, family: &str, packet: Packet<'_>) -> Match {
    let Some(is_negated) = is_negated(condition) else {
        return Match::Maybe;
    };

    let right = &condition["right"];
    let matches = match compared_field(&condition["left"]) {
        // A match on another protocol's header fails even if it is negated.
        ("icmp" | "icmpv6" | "igmp" | "sctp", _) => return Match::No,
        (header @ ("ip" | "ip6"), _) if header != family => return Match::No,
        (header @ ("tcp" | "udp"), _) if header != packet.port.protocol => return Match::No,
        ("tcp" | "udp" | "th", "dport") => {
            any_item(right, |item| has_port(item, packet.port.number))
        }
        ("meta", "l4proto") | ("ip", "protocol") => lists_name(right, packet.port.protocol),
        ("meta", "nfproto") => lists_name(right, if family == "ip" { "ipv4" } else { "ipv6" }),
        ("ip", "daddr") => packet.is_addressed_to(sources::from_nft(right)),
        // `nexthdr` can also name an IPv6 extension header.
        ("ip6", "nexthdr") => lists_name(right, packet.port.protocol).min(Match::Maybe),
        ("ct", "state") => lists_name(right, "new"),
        // The packet is assumed to reach the port directly, without destination NAT.
        ("ct", "status") => Match::unless(right == "dnat"),
        ("meta", "iif" | "iifname") => any_item(right, |item| {
            item.as_str()
                .map_or(Match::Maybe, |name| packet.arrives_on(name))
        }),
        _ => Match::Maybe,
    };

    matches.negated_if(is_negated)
}

/// Returns the left side of a comparison as `nft` prints it, such as `("udp", "dport")`.
fn compared_field(left: &Value) -> (&str, &str) {
    let payload = &left["payload"];
    if let (Some(protocol), Some(field)) = (payload["protocol"].as_str(), payload["field"].as_str())
    {
        return (protocol, field);
    }

    let source = if left["ct"].is_object() { "ct" } else { "meta" };
    (source, left[source]["key"].as_str().unwrap_or_default())
}

/// Returns the best result of `test` for the right side of a comparison, which is a set, a list or
/// a single item.
fn any_item(right: &Value, test: impl Fn(&Value) -> Match) -> Match {
    match right["set"].as_array().or(right.as_array()) {
        Some(items) => items.iter().map(test).max().unwrap_or(Match::No),
        None => test(right),
    }
}

/// Returns whether the right side of a comparison contains the name `wanted`.
fn lists_name(right: &Value, wanted: &str) -> Match {
    any_item(right, |item| match item.as_str() {
        // A name that starts with `@` refers to a set, whose elements are not read.
        Some(name) if !name.starts_with('@') => Match::of(name == wanted),
        _ => Match::Maybe,
    })
}

/// Returns whether a number or a range includes `port`.
fn has_port(item: &Value, port: u16) -> Match {
    let port = u64::from(port);
    if let Some(only) = item.as_u64() {
        return Match::of(only == port);
    }

    match (item["range"][0].as_u64(), item["range"][1].as_u64()) {
        (Some(first), Some(last)) => Match::of((first..=last).contains(&port)),
        _ => Match::Maybe,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
