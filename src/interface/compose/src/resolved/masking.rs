//! Hides the values of a resolved project that may be secret.
//!
//! A variable can put a password into any free text. Only the keys that hold names, paths, numbers
//! and keywords are therefore shown, and a key that is not listed here is masked.

use serde_json::Value;

/// The text that replaces a value.
const MASK: &str = "***";

/// Masks the values of [`crate::Stack::resolved`]. An empty value stays visible.
pub fn mask_values(project: &mut Value) {
    mask(project, &[]);
}

/// Masks `value`. The keys in `path` lead to it, also through lists.
fn mask(value: &mut Value, path: &[&str]) {
    match value {
        Value::Array(items) => {
            for item in items {
                mask(item, path);
            }
        }
        Value::Object(mapping) => {
            for (key, mut child) in std::mem::take(mapping) {
                mask(&mut child, &[path, &[&key]].concat());
                mapping.insert(masked_name(&key).to_owned(), child);
            }
        }
        Value::String(text) if text.is_empty() => {}
        // A URL can have a user and a password.
        Value::String(text) if text.contains("://") => *value = MASK.into(),
        Value::String(_) | Value::Number(_) if !is_shown(path) => *value = MASK.into(),
        _ => {}
    }
}

/// Returns the part of a variable's or label's name that may be shown. After a mistake such as
/// `- "KEY: value"`, the name contains the value.
pub fn masked_name(name: &str) -> &str {
    let end = name.find(|c: char| c.is_whitespace() || c == ':' || c == '=');
    &name[..end.unwrap_or(name.len())]
}

fn is_shown(path: &[&str]) -> bool {
    match path {
        ["name"] => true,
        [_, _, .., "driver_opts" | "options" | "labels", _] => false,
        ["services", _, keys @ ..] => is_shown_in_service(keys),
        [_, _, "name" | "driver" | "file" | "environment"] | ["networks", _, "ipam", ..] => true,
        _ => false,
    }
}

fn is_shown_in_service(keys: &[&str]) -> bool {
    match keys {
        ["healthcheck", key] => *key != "test",
        [
            "build",
            "context" | "dockerfile" | "target" | "platforms" | "tags" | "network",
        ]
        | ["build", "secrets" | "additional_contexts" | "ssh", ..]
        | ["logging", "driver"]
        | ["pre_start", "image" | "user" | "working_dir"] => true,
        [key, ..] => SHOWN_SERVICE_KEYS.contains(key),
        [] => false,
    }
}

/// The keys of a service that are shown with everything below them.
const SHOWN_SERVICE_KEYS: &[&str] = &[
    "cap_add",
    "cap_drop",
    "configs",
    "container_name",
    "cpus",
    "depends_on",
    "deploy",
    "devices",
    "dns",
    "dns_search",
    "expose",
    "extra_hosts",
    "gpus",
    "group_add",
    "hostname",
    "image",
    "links",
    "mem_limit",
    "mem_reservation",
    "network_mode",
    "networks",
    "pids_limit",
    "platform",
    "ports",
    "profiles",
    "pull_policy",
    "restart",
    "scale",
    "secrets",
    "security_opt",
    "shm_size",
    "stop_grace_period",
    "stop_signal",
    "sysctls",
    "tmpfs",
    "ulimits",
    "user",
    "volumes",
    "volumes_from",
    "working_dir",
];
