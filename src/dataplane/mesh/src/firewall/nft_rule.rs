//! Evaluation of one nftables rule, in the JSON format of `nft -j`, for one packet.
//!
//! A condition that this module does not implement gives [`Match::Maybe`]. `family` is always the
//! packet's address family: `ip` or `ip6`.

use super::packet::Packet;
use super::{Match, Rule, Verdict, sources};
use serde_json::Value;
use std::collections::BTreeMap;

/// Evaluates the statements of one rule. Returns `None` if the rule has no verdict.
pub(super) fn evaluate_rule(
    statements: &[BTreeMap<String, Value>],
    family: &str,
    packet: Packet<'_>,
) -> Option<Rule> {
    let mut matches = Match::Yes;
    let mut sources = None;

    for (kind, body) in statements.iter().flatten() {
        // With an *entrance* (a known interface and destination address), the packet stands for all
        // clients. A source condition is then not evaluated, but recorded as the clients to which
        // the rule applies.
        if kind == "match"
            && packet.entrance().is_some()
            && let Some(is_negated) = is_negated(body)
            && compared_field(&body["left"]) == ("ip", "saddr")
            && let Some(addresses) = sources::from_nft(&body["right"])
        {
            sources::restrict(&mut sources, addresses, is_negated);
            continue;
        }

        // All conditions must hold, so the weakest result counts: `No` < `Maybe` < `Yes`.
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
    // `unless` gives `No` if its argument is true, and `Maybe` otherwise.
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
pub(super) fn compared_field(left: &Value) -> (&str, &str) {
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
pub(super) fn any_item(right: &Value, test: impl Fn(&Value) -> Match) -> Match {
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

/// Adds the port numbers anywhere in `value` to `numbers`.
pub(super) fn collect_numbers(value: &Value, numbers: &mut Vec<u16>) {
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
