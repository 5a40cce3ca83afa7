//! The keys that have several syntaxes or their own way to merge.
//!
//! [`Shape::at`] is the table of those keys. [`normalize`] rewrites each in the one syntax in which
//! it is merged and printed.

mod identity;

pub use identity::Identity;

use crate::build::expand_build;
use crate::dialect::{Dialect, Rule};
use crate::document::list_to_mapping;
use crate::field::Field;
use identity::remove_replaced;
use serde_json::{Value, json};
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

/// Returns the absolute and clean form of a path in a container.
pub fn target_in(dir: &str, target: &str) -> String {
    crate::clean(&PathBuf::from(dir).join(target))
        .display()
        .to_string()
}
