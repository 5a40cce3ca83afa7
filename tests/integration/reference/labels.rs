//! The page of labels, port options and route options.
//!
//! A comment may end with a default. The product's parser must confirm it: setting that value gives
//! the same result as setting none.

use super::constants::{self, Constant};
use super::page::{Page, code};
use super::source::{self, Item};
use peer_model::spec::{self, PortLabel, Route, ServiceSpec};
use serde_json::json;
use std::collections::BTreeMap;

const PREFIX: &str = "peer.";
const SPEC: &str = "src/types/model/src/spec";

/// Returns the key of the label that a constant declares, if it declares one.
fn key_of(constant: &Constant) -> Option<&str> {
    let is_label = constant.name.contains("LABEL") || constant.module.starts_with("model::spec");
    let key = constant.item.literal()?;
    (is_label && key.starts_with(PREFIX)).then_some(key)
}

/// Returns all labels by key. A key that ends with a dot or a colon is a prefix.
fn labels() -> BTreeMap<String, Label> {
    let mut labels = BTreeMap::new();
    for constant in constants::ALL.iter() {
        if let Some(key) = key_of(constant) {
            let label = Label {
                part: part_of(&constant.module),
                item: constant.item.clone(),
            };
            labels.insert(key.to_owned(), label);
        }
    }

    for (name, item) in options("canary.rs", "match name {") {
        let part = "canary";
        labels.insert(
            format!("{}.{name}", spec::CANARY_LABEL),
            Label { part, item },
        );
    }
    labels
}

struct Label {
    /// The part of the template that lists it.
    part: &'static str,
    item: Item,
}

fn part_of(module: &str) -> &'static str {
    match module {
        "model::spec::backups" => "backups",
        "model::spec::canary" => "canary",
        "model::spec::jobs::schedule" => "schedules",
        "model::spec::devices" => "devices",
        "model::nodes" | "model::https" | "model::nodes::generic_resources" => "nodes",
        _ if module.starts_with("model::spec") => "services",
        _ => "internal",
    }
}

/// Returns the names in a list or a `match` of the module `file`, each with its first item.
fn options(file: &str, opening: &str) -> Vec<(String, Item)> {
    let mut options: Vec<(String, Item)> = Vec::new();
    for item in source::block(&format!("{SPEC}/{file}"), opening) {
        if let Some(name) = item.literal()
            && options.iter().all(|(known, _)| known != name)
        {
            options.push((name.to_owned(), item));
        }
    }
    options
}

/// Parses a service on which the label `key` has an effect, with or without a `value` for it.
fn parse_service(key: &str, value: Option<&str>) -> ServiceSpec {
    let mut service = json!({
        "Name": "example",
        "Labels": {},
        "TaskTemplate": { "ContainerSpec": { "Image": "example" } },
    });

    let labels = &mut service["Labels"];
    match key.rsplit_once('.').unwrap() {
        (spec::CANARY_LABEL, _) => labels[spec::CANARY_LABEL] = json!("10"),
        (spec::PRE_START_LABEL, _) => labels[spec::PRE_START_LABEL] = json!("true"),
        ("peer.backup", _) => labels["peer.backup.repo"] = json!("example"),
        (spec::SCHEDULE_LABEL, _) => {
            labels[spec::SCHEDULE_LABEL] = json!("@daily");
            service["Mode"] = json!({ "ReplicatedJob": {} });
        }
        _ => {}
    }
    if let Some(value) = value {
        service["Labels"][key] = json!(value);
    }

    let mut parsed = spec::parse(&service.to_string()).unwrap();
    parsed.labels.clear();
    parsed
}

fn is_default_of_label(key: &str, value: &str) -> bool {
    parse_service(key, Some(value)) == parse_service(key, None)
}

fn is_default_of_port(option: &str, value: &str) -> bool {
    PortLabel::parse(&format!("{option}={value}")) == Ok(PortLabel::default())
}

fn is_default_of_route(option: &str, value: &str) -> bool {
    let plain = "host=example.com,target=80";
    Route::parse(&format!("{plain},{option}={value}")) == Ok(Route::parse(plain).unwrap())
}

fn push_setting(
    page: &mut Page,
    part: &str,
    name: &str,
    mut item: Item,
    is_default: fn(&str, &str) -> bool,
) {
    assert!(!item.comment.is_empty(), "{name} needs a comment");

    let default = item.take_field("Default").unwrap_or_default();
    if !default.is_empty() {
        let value = default.trim_matches('`');
        assert!(
            is_default(name, value),
            "{name} does not default to {value}"
        );
    }

    page.push_row(part, &[&code(name), &default, &item.comment]);
}

#[test]
fn page_is_current() {
    let mut page = Page::default();

    let labels = labels();
    for (key, Label { part, item }) in &labels {
        // The labels with this prefix have rows of their own.
        let is_prefix = key.ends_with(['.', ':']);
        if is_prefix
            && labels
                .keys()
                .any(|other| other != key && other.starts_with(key))
        {
            continue;
        }

        let name = if is_prefix {
            format!("{key}*")
        } else {
            key.clone()
        };
        match *part {
            "internal" => page.push(part, &format!("{}\n", code(&name))),
            _ => push_setting(&mut page, part, &name, item.clone(), is_default_of_label),
        }
    }

    for (part, list) in [
        ("routes", "const COMMON_OPTIONS"),
        ("targets", "const PROXY_OPTIONS"),
        ("targets", "const RULE_OPTIONS"),
    ] {
        for (name, item) in options("https/mod.rs", list) {
            push_setting(&mut page, part, &name, item, is_default_of_route);
        }
    }

    for (name, item) in options("ports/options.rs", "match (key, value) {") {
        push_setting(&mut page, "ports", &name, item, is_default_of_port);
    }
    for item in source::block(&format!("{SPEC}/ports/access.rs"), "pub struct PortAccess") {
        let (name, _) = item
            .code
            .trim_start_matches("pub ")
            .split_once(':')
            .unwrap();
        push_setting(&mut page, "ports", name, item.clone(), is_default_of_port);
    }

    page.check("docs/reference/labels.md", SPEC);
}

/// The page finds the labels by their constants. This test finds a label that has none.
#[test]
fn every_label_of_a_spec_is_declared() {
    let labels = labels();

    let mut undeclared = source::literals_below(SPEC);
    undeclared.retain(|text| text.starts_with(PREFIX) && !text.contains(' '));
    undeclared.retain(|text| !labels.keys().any(|key| key.starts_with(text)));
    assert!(undeclared.is_empty(), "{undeclared:?} need constants");
}
