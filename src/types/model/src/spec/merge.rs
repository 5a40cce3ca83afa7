//! The three-way merge of service specs.

use super::PRE_START_LABEL;
use peer_api_types::ServiceSpec;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// Both sides of a merge have changed one value differently.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MergeConflict {
    /// The keys that lead to the value, outermost first.
    pub keys: Vec<String>,
}

/// Applies the change from `base` to `new` to the spec `other`, which is another edit of `base`.
pub fn merge_specs(
    base: &ServiceSpec,
    new: &ServiceSpec,
    other: &ServiceSpec,
) -> Result<ServiceSpec, MergeConflict> {
    let merged = merge("", &json!(base), &json!(new), &json!(other))?;
    serde_json::from_value(merged).map_err(|_| MergeConflict::default())
}

/// Merges the value of the field `key`. If both sides have changed it, the merge continues with its
/// parts. Null stands for an absent field.
fn merge(key: &str, base: &Value, new: &Value, other: &Value) -> Result<Value, MergeConflict> {
    if base == new || new == other {
        return Ok(other.clone());
    }
    if base == other {
        return Ok(new.clone());
    }

    match (key, base, new, other) {
        (PRE_START_LABEL, ..) => merge_steps(base, new, other),
        ("Env", Value::Array(_), ..) | ("Env", _, Value::Array(_), _) => {
            merge_environment(base, new, other)
        }
        (_, Value::Array(base), Value::Array(new), Value::Array(other))
            if base.len() == new.len() && base.len() == other.len() =>
        {
            let items = base.iter().zip(new).zip(other);
            let merged = items.map(|((base, new), other)| merge("", base, new, other));
            merged.collect()
        }
        _ => merge_fields(base, new, other),
    }
}

fn merge_fields(base: &Value, new: &Value, other: &Value) -> Result<Value, MergeConflict> {
    let all = [base, new, other];
    if !all.iter().all(|value| value.is_object() || value.is_null()) {
        return Err(MergeConflict::default());
    }

    let objects = all.into_iter().filter_map(Value::as_object);
    let mut merged = Map::new();
    for key in BTreeSet::from_iter(objects.flat_map(Map::keys)) {
        let value = merge(key, &base[key], &new[key], &other[key]).map_err(|mut conflict| {
            conflict.keys.insert(0, key.clone());
            conflict
        })?;

        if !value.is_null() {
            merged.insert(key.clone(), value);
        }
    }
    Ok(Value::Object(merged))
}

/// Merges lists of `NAME=VALUE` entries by their names. The result is sorted, like that of a deploy.
fn merge_environment(base: &Value, new: &Value, other: &Value) -> Result<Value, MergeConflict> {
    let merged = merge_fields(&by_name(base), &by_name(new), &by_name(other))?;

    let entries = merged.as_object().into_iter().flat_map(Map::values);
    let sorted = BTreeSet::from_iter(entries.filter_map(Value::as_str));
    Ok(json!(sorted))
}

fn by_name(environment: &Value) -> Value {
    let entries = environment.as_array().into_iter().flatten();
    let named = entries.filter_map(|entry| {
        let name = entry.as_str()?.split('=').next()?;
        Some((name.to_owned(), entry.clone()))
    });
    Value::Object(named.collect())
}

/// Merges the label with the pre-start steps. It has JSON, in which a deploy pins built images.
fn merge_steps(base: &Value, new: &Value, other: &Value) -> Result<Value, MergeConflict> {
    let parse = |label: &Value| {
        let text = label.as_str().unwrap_or_default();
        serde_json::from_str::<Value>(text).map_err(|_| MergeConflict::default())
    };

    let merged = merge("", &parse(base)?, &parse(new)?, &parse(other)?)?;
    Ok(Value::String(merged.to_string()))
}
