//! Evaluation of the output of `iptables -S`, here called a *listing*, for one packet.
//!
//! A condition that this module does not implement gives `Match::Maybe`. The evaluation of the
//! chain then follows both cases.

use super::packet::{Packet, selects_zone};
use super::{DROP_POLICY, Match, Port, Rule, Table, Verdict, sources};

/// Evaluates the output of `iptables -S`. Returns how to open the packet's port if the rules
/// certainly block it, and `None` otherwise.
pub(super) fn iptables_fix(tool: &str, listing: &str, packet: Packet<'_>) -> Option<String> {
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
pub(super) fn iptables_table(listing: &str, packet: Packet<'_>) -> Table {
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

pub(super) fn has_drop_policy(listing: &str) -> bool {
    listing.lines().any(|line| line == DROP_POLICY)
}

/// Returns true if the output of `iptables -S` has the rules of an enabled ufw.
pub(super) fn is_ufw(listing: &str) -> bool {
    listing.contains(" ufw-user-input") || listing.contains(" ufw6-user-input")
}

/// Returns true if the output of `iptables -S` has the rules of firewalld's iptables backend.
pub(super) fn is_firewalld(listing: &str) -> bool {
    listing
        .lines()
        .filter_map(|line| line.strip_prefix("-A INPUT -j "))
        .any(selects_zone)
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

        // With an *entrance* (a known interface and destination address), the packet stands for all
        // clients. A source condition is then not evaluated, but recorded as the clients to which
        // the rule applies.
        if *option == "-s"
            && packet.entrance().is_some()
            && let Some(network) = sources::parse_network(value)
        {
            sources::restrict(&mut sources, network, is_negated);
            continue;
        }

        let condition = iptables_condition(option, value, packet);
        // All conditions must hold, so the weakest result counts: `No` < `Maybe` < `Yes`.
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
        // The address is unknown, but it is not a loopback address. `unless` gives `No` for a
        // loopback network, and `Maybe` for any other.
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

/// Splits a rule into words. A quoted text, such as a comment, becomes one empty word.
pub(super) fn words(line: &str) -> Vec<&str> {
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
