//! Merges definitions as Docker Compose does, for `extends`, `include` and the files of a project.
//!
//! A value is *normalized* once [`normalize`] has rewritten each key in one of its syntaxes.

use crate::dialect::Dialect;
use crate::shape::{Shape, normalize};
use crate::yaml::CustomTag;
use serde_json::Value;
use std::collections::BTreeSet;

/// Merges `later` over `base`. The keys in `path` lead to both, and both are normalized, as is the
/// result. `tags` are those of the document that `later` comes from.
pub fn merge(base: &mut Value, later: Value, path: &[&str], tags: &[CustomTag], dialect: Dialect) {
    // Both `!reset` and `!override` discard the earlier value.
    for keys in tags.iter().filter_map(CustomTag::keys) {
        if let Some(keys) = keys.strip_prefix(path) {
            remove(base, keys);
        }
    }

    merge_value(base, later, path);
    normalize(base, path, dialect);
}

/// Removes the value to which `keys` lead, if there is one.
fn remove(value: &mut Value, keys: &[&str]) {
    // `extra_hosts` is merged as a list, even if it is written as a mapping.
    if let (Value::Array(hosts), [name]) = (&mut *value, keys) {
        let prefix = format!("{name}=");
        hosts.retain(|host| !host.as_str().is_some_and(|host| host.starts_with(&prefix)));
    }
    let Value::Object(mapping) = value else {
        return;
    };

    match keys {
        [] => mapping.clear(),
        [key] => drop(mapping.remove(*key)),
        [key, rest @ ..] => {
            if let Some(child) = mapping.get_mut(*key) {
                remove(child, rest);
            }
        }
    }
}

/// Merges `later` over `base`, by the rule for the [`Shape`] of the key at `path`.
fn merge_value(base: &mut Value, later: Value, path: &[&str]) {
    // The options of a logging driver do not apply to another one.
    let has_other_driver = |later: &Value| match (base.get("driver"), later.get("driver")) {
        (Some(earlier), Some(later)) => earlier != later,
        _ => false,
    };
    let shape = match Shape::at(path) {
        Shape::Logging if has_other_driver(&later) => Shape::Whole,
        shape => shape,
    };

    match (shape, base, later) {
        (Shape::Whole, base, later) => *base = later,
        (_, _, Value::Null) => {}
        (Shape::Pairs, Value::Object(base), Value::Object(later)) => base.extend(later),
        (_, Value::Object(base), Value::Object(later)) => {
            for (key, value) in later {
                if let Some(existing) = base.get_mut(&key) {
                    merge_value(existing, value, &[path, &[&key]].concat());
                } else {
                    base.insert(key, value);
                }
            }
        }
        (Shape::Subnets, Value::Array(base), Value::Array(later)) => {
            *base = merge_subnets(base, later);
        }
        // `normalize` then removes the items that these replace.
        (Shape::Set(_), Value::Array(base), Value::Array(later)) => base.extend(later),
        // Any other list gets the items that it does not have yet.
        (_, Value::Array(base), Value::Array(mut later)) => {
            let existing = BTreeSet::from_iter(base.iter().map(Value::to_string));
            later.retain(|item| !existing.contains(&item.to_string()));
            base.extend(later);
        }
        (_, base, later) => *base = later,
    }
}

/// Returns the `later` subnets, each with the options that it had in `base`.
fn merge_subnets(base: &[Value], later: Vec<Value>) -> Vec<Value> {
    let mut subnets = Vec::new();
    for config in later {
        let earlier = base.iter().find(|old| old["subnet"] == config["subnet"]);

        let mut merged = earlier.cloned().unwrap_or_default();
        merge_value(&mut merged, config, &[]);
        subnets.push(merged);
    }
    subnets
}
