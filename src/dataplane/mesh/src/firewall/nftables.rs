//! Evaluation of the output of `nft -j`, here called a *ruleset*, for one packet.
//!
//! A port counts as blocked only if the packet is dropped in every case, including those in which a
//! rule with an unknown condition matches or does not match. `nft_rule` evaluates the statements of
//! a single rule.

use super::nft_rule::{any_item, evaluate_rule};
use super::packet::Packet;
use super::{FIREWALLD_TABLE, Match, Port, Table};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The output of `nft -j list ruleset`.
#[derive(Deserialize)]
pub(super) struct NftListing {
    pub(super) nftables: Vec<NftObject>,
}

/// One item of the ruleset. At most one field is set, and none for other objects, such as sets.
#[derive(Deserialize, PartialEq)]
pub(super) struct NftObject {
    pub(super) table: Option<NftTable>,
    pub(super) chain: Option<NftChain>,
    pub(super) rule: Option<NftRule>,
}

#[derive(Deserialize, PartialEq)]
pub(super) struct NftTable {
    pub(super) family: String,
    pub(super) name: String,
    /// One name, or a list of names.
    flags: Option<Value>,
}

#[derive(Deserialize, PartialEq)]
pub(super) struct NftChain {
    pub(super) family: String,
    pub(super) table: String,
    pub(super) name: String,
    /// The point in the kernel's packet path, such as `input`. Only a *base chain* has one.
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize, PartialEq)]
pub(super) struct NftRule {
    pub(super) family: String,
    pub(super) table: String,
    pub(super) chain: String,
    /// The statements. Each is an object with one key, and their grammar is open-ended.
    pub(super) expr: Vec<BTreeMap<String, Value>>,
}

/// Parses the output of `nft -j list ruleset`. Invalid output counts as an empty ruleset.
pub(super) fn parse_nftables(json: &str) -> Vec<NftObject> {
    serde_json::from_str::<NftListing>(json)
        .map(|listing| listing.nftables)
        .unwrap_or_default()
}

/// Evaluates the input chains of `family` and `inet` in the ruleset. Returns how to open
/// the port in the first chain that certainly blocks it, or `None` if there is no such chain.
pub(super) fn nftables_fix(
    family: &str,
    objects: &[NftObject],
    packet: Packet<'_>,
) -> Option<String> {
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
pub(super) fn nft_tables<'a>(
    family: &str,
    objects: &'a [NftObject],
    packet: Packet<'_>,
) -> BTreeMap<(&'a str, &'a str), Table> {
    let mut tables: BTreeMap<(&str, &str), Table> = BTreeMap::new();
    for listed in objects.iter().filter_map(|object| object.rule.as_ref()) {
        if let Some(rule) = evaluate_rule(&listed.expr, family, packet) {
            let table = tables.entry((&listed.family, &listed.table)).or_default();
            table.push(&listed.chain, rule, packet);
        }
    }
    tables
}

pub(super) fn input_chains<'a>(
    family: &'a str,
    objects: &'a [NftObject],
) -> impl Iterator<Item = &'a NftChain> {
    let chains = objects.iter().filter_map(|object| object.chain.as_ref());
    chains.filter(move |chain| chain.filters_input_of(family))
}

impl NftChain {
    pub(super) fn policy_drops(&self) -> bool {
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
