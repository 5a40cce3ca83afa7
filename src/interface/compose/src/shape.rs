//! The keys that have several syntaxes or their own way to merge, and the one syntax in which each
//! of them is merged and printed.

use crate::build::expand_build;
use crate::dialect::{Dialect, Rule};
use crate::document::list_to_mapping;
use crate::field::Field;
use crate::{ports, volumes};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;

/// The kind of value under a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// `[A=1, B]` or `{A: 1, B: null}`. A null is a value, which overrides an earlier one.
    Pairs,
    /// `[a, b]` or `{a: null, b: OPTIONS}`.
    Names,
    /// Like [`Self::Names`], with the default options of `depends_on`.
    Dependencies,
    /// `[a=IP]`, `[a:IP]`, `{a: IP}` or `{a: [IP]}`.
    Hosts,
    /// A mapping, or only its `context`.
    Build,
    /// A list, or its only item.
    List,
    /// Like [`Self::List`], but an item replaces an earlier one with the same identity.
    Set(Identity),
    /// A value that replaces an earlier one as a whole, even if it is null.
    Whole,
    /// A mapping whose options belong to its `driver`.
    Logging,
    /// The list of a network's subnets.
    Subnets,
    /// A mapping that is merged by key, a list that gets the new items, or a scalar that is replaced.
    Plain,
}

/// What makes two items of a list the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    /// The text before any `=`.
    Name,
    /// The path of an `env_file`.
    File,
    /// The target of a volume.
    Volume,
    /// The target of a device.
    Device,
    /// The target of a secret or config, which is relative to this directory.
    FileIn(&'static str),
    /// The address, the numbers and the protocol of a port.
    Port,
}

impl Shape {
    /// Returns the shape of the value to which the keys in `path` lead.
    pub fn at(path: &[&str]) -> Self {
        match path {
            ["services", _, keys @ ..] => Self::in_service(keys),
            ["networks" | "volumes" | "secrets" | "configs", _, "labels"] => Self::Pairs,
            ["networks", _, "ipam", "config"] => Self::Subnets,
            _ => Self::Plain,
        }
    }

    fn in_service(keys: &[&str]) -> Self {
        match keys {
            ["environment" | "labels" | "annotations" | "sysctls"]
            | ["build", "args" | "labels" | "additional_contexts" | "ssh"]
            | ["deploy", "labels"] => Self::Pairs,
            ["networks" | "models"] => Self::Names,
            ["depends_on"] => Self::Dependencies,
            ["extra_hosts"] | ["build", "extra_hosts"] => Self::Hosts,
            ["build"] => Self::Build,
            ["label_file"] => Self::List,
            ["dns" | "dns_opt" | "dns_search" | "cap_add" | "cap_drop"]
            | ["expose" | "links" | "profiles" | "tmpfs"]
            | ["networks", _, "aliases" | "link_local_ips"]
            | ["build", "tags"] => Self::Set(Identity::Name),
            ["env_file"] => Self::Set(Identity::File),
            ["volumes"] => Self::Set(Identity::Volume),
            ["devices"] => Self::Set(Identity::Device),
            ["secrets"] => Self::Set(Identity::FileIn("/run/secrets")),
            ["configs"] => Self::Set(Identity::FileIn("/")),
            ["ports"] => Self::Set(Identity::Port),
            ["command" | "entrypoint"] | ["healthcheck", "test"] => Self::Whole,
            ["logging"] => Self::Logging,
            _ => Self::Plain,
        }
    }
}

/// Rewrites `value`, to which the keys in `path` lead, in the syntax in which it is merged. An
/// invalid value is left for the conversion to report.
pub fn normalize(value: &mut Value, path: &[&str], dialect: Dialect) {
    match Shape::at(path) {
        Shape::Pairs | Shape::Names => list_to_mapping(value),
        Shape::Dependencies => normalize_dependencies(value, dialect),
        Shape::Hosts => normalize_hosts(value),
        Shape::Build => expand_build(value),
        Shape::List => wrap_single_item(value),
        Shape::Set(identity) => {
            wrap_single_item(value);
            if let Value::Array(items) = value {
                remove_replaced(items, identity);
            }
        }
        Shape::Whole | Shape::Logging | Shape::Subnets | Shape::Plain => {}
    }

    for (key, child) in value.as_object_mut().into_iter().flatten() {
        normalize(child, &[path, &[key]].concat(), dialect);
    }
}

fn wrap_single_item(value: &mut Value) {
    if value.is_string() {
        *value = json!([value.take()]);
    }
}

fn normalize_dependencies(value: &mut Value, dialect: Dialect) {
    if !value.is_array() {
        return;
    }
    list_to_mapping(value);

    let required = dialect.has(Rule::RequiresDependencies);
    for (_, options) in value.as_object_mut().into_iter().flatten() {
        *options = json!({ "condition": "service_started", "required": required });
    }
}

/// Rewrites `extra_hosts` as a list.
fn normalize_hosts(value: &mut Value) {
    let Value::Object(hosts) = value else { return };

    let mut entries = Vec::new();
    for (name, addresses) in hosts.iter().filter(|(_, addresses)| !addresses.is_null()) {
        let Ok(addresses) = Field::new("", addresses).texts() else {
            return;
        };
        entries.extend(addresses.iter().map(|address| format!("{name}={address}")));
    }

    entries.sort();
    *value = json!(entries);
}

/// Keeps one item for each identity: the last one, at the position of the first one. Invalid items
/// are kept.
fn remove_replaced(items: &mut Vec<Value>, identity: Identity) {
    if identity == Identity::Port {
        split_overlapping_ranges(items);
    }

    let mut places = BTreeMap::new();
    for item in std::mem::take(items) {
        let Some(key) = identity.of(&Field::new("", &item)) else {
            items.push(item);
            continue;
        };

        match places.entry(key) {
            Entry::Occupied(place) => items[*place.get()] = item,
            Entry::Vacant(place) => {
                place.insert(items.len());
                items.push(item);
            }
        }
    }
}

/// Replaces each range that shares a port with another entry with its single ports.
fn split_overlapping_ranges(entries: &mut Vec<Value>) {
    let keys = Vec::from_iter(
        entries
            .iter()
            .map(|entry| port_keys(&Field::new("", entry))),
    );

    let mut uses = BTreeMap::new();
    for key in keys.iter().flatten() {
        *uses.entry(key).or_insert(0_usize) += 1;
    }

    for (entry, keys) in std::mem::take(entries).into_iter().zip(&keys) {
        let overlaps = keys.len() > 1 && keys.iter().any(|key| uses[key] > 1);
        if overlaps && let Some(single) = ports::split_for_merge(&Field::new("", &entry)) {
            entries.extend(single.into_iter().map(|(_, entry)| entry));
        } else {
            entries.push(entry);
        }
    }
}

/// Returns the identity of each port of an entry, or none if the entry is invalid.
fn port_keys(entry: &Field<'_>) -> Vec<String> {
    let Ok((ports, address)) = ports::parse(entry) else {
        return Vec::new();
    };

    let address = address.unwrap_or([0, 0, 0, 0].into());
    ports
        .iter()
        .map(|port| {
            format!(
                "{address} {} {} {}",
                port.published, port.target, port.protocol
            )
        })
        .collect()
}

impl Identity {
    /// Returns the identity of an item, or `None` if the item is invalid.
    fn of(self, item: &Field<'_>) -> Option<String> {
        let text = item.text().ok();
        let key = |name: &str| item.non_empty(name).ok().flatten();
        let part = |separator: char, index: usize| {
            Some(text.as_ref()?.split(separator).nth(index)?.to_owned())
        };

        match self {
            Self::Name => part('=', 0),
            Self::File => key("path").or(text),
            Self::Volume => Some(target_in("/", &volumes::target(item)?)),
            Self::Device => key("target").or(part(':', 1)).or(text),
            Self::FileIn(dir) => Some(target_in(dir, &key("target").or(key("source")).or(text)?)),
            Self::Port => Some(port_keys(item).join(",")).filter(|key| !key.is_empty()),
        }
    }
}

/// Returns the absolute and clean form of a path in a container.
pub fn target_in(dir: &str, target: &str) -> String {
    crate::clean(&PathBuf::from(dir).join(target))
        .display()
        .to_string()
}
