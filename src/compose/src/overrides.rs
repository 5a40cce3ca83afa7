//! Merges definitions as Docker Compose does, for `extends` and for the files of a project.

use crate::build::expand_build;
use crate::context::{Context, LoadReport};
use crate::document::{LIST_OR_MAP_KEYS, list_to_mapping, read_document};
use crate::error::ComposeError;
use crate::extends;
use crate::volumes::split_short_syntax;
use crate::yaml::CustomTag;
use serde_json::Value;
use std::path::Path;

/// The subset of [`LIST_OR_MAP_KEYS`] whose values are strings or null.
const STRING_MAP_KEYS: [&str; 3] = ["environment", "labels", "sysctls"];

/// The keys whose list can be written as its only item.
const ONE_OR_MANY_KEYS: [&str; 4] = ["dns", "dns_search", "env_file", "tmpfs"];

/// Reads one file of a project, and merges it into the earlier ones.
pub fn merge_file(
    merged: &mut Value,
    file: &Path,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let document = read_document(file, context, report)?;
    let extended = extends::resolve(&document, file, context, report)?;

    merge(merged, extended.clone(), "");
    apply_tags(merged, &extended, &[], &document.tags, file)
}

/// Applies those `tags` of `file` that are below the key path `root`. `own` is the file's value at
/// that path, and `merged` is the result of merging it into its base.
pub fn apply_tags(
    merged: &mut Value,
    own: &Value,
    root: &[String],
    tags: &[CustomTag],
    file: &Path,
) -> Result<(), ComposeError> {
    for tag in tags {
        let Some(path @ [_, ..]) = tag.path.strip_prefix(root) else {
            continue;
        };

        if apply_tag(merged, own, path, &tag.name).is_none() {
            let name = tag.name.clone();
            return Err(ComposeError::MisplacedTag(file.to_owned(), tag.line, name));
        }
    }
    Ok(())
}

/// Removes the key at `path` for `!reset`, or gives it only its `own` value for `!override`.
/// Returns `None` if the path does not lead to a key of a mapping.
fn apply_tag(mut merged: &mut Value, mut own: &Value, path: &[String], tag: &str) -> Option<()> {
    let (key, parents) = path.split_last()?;
    for parent in parents {
        merged = merged.get_mut(parent)?;
        own = own.get(parent)?;
    }

    let mapping = merged.as_object_mut()?;
    if tag == "!reset" {
        mapping.remove(key);
    } else {
        mapping.insert(key.clone(), own.get(key)?.clone());
    }
    Some(())
}

/// Converts a value that has two syntaxes to the one in which it is merged.
fn normalize(value: &mut Value, key: &str) {
    if key == "build" {
        expand_build(value);
    } else if key == "args" || LIST_OR_MAP_KEYS.contains(&key) {
        list_to_mapping(value);
    } else if value.is_string() && ONE_OR_MANY_KEYS.contains(&key) {
        *value = Value::Array(vec![value.take()]);
    }
}

/// Merges a definition into its base, `into`. `key` is the key that both values are stored under.
///
/// As in Docker Compose, mappings are merged by key, and lists are concatenated without duplicates.
/// Commands and all other values are replaced.
pub fn merge(into: &mut Value, mut from: Value, key: &str) {
    normalize(into, key);
    normalize(&mut from, key);

    match (into, from) {
        // Here, a null value means a name without a value.
        (Value::Object(into), Value::Object(from)) if STRING_MAP_KEYS.contains(&key) => {
            into.extend(from)
        }
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                match into.get_mut(&name) {
                    Some(_) if value.is_null() => {}
                    Some(existing) => merge(existing, value, &name),
                    None => {
                        into.insert(name, value);
                    }
                }
            }
        }
        // A volume replaces an earlier one with the same target path.
        (Value::Array(into), Value::Array(from)) if key == "volumes" => {
            let new_targets: Vec<Option<String>> = from.iter().map(mount_target).collect();
            into.retain(|old| !new_targets.contains(&mount_target(old)));
            into.extend(from);
        }
        (Value::Array(into), Value::Array(from))
            if !["command", "entrypoint", "test"].contains(&key) =>
        {
            let added: Vec<Value> = from.into_iter().filter(|new| !into.contains(new)).collect();
            into.extend(added);
        }
        (into, from) => *into = from,
    }
}

/// Returns the path in the container of an entry of `volumes`, in either syntax.
fn mount_target(volume: &Value) -> Option<String> {
    match volume.as_str() {
        Some(text) => {
            let parts = split_short_syntax(text);
            parts.get(1).or(parts.first()).cloned()
        }
        None => volume.get("target")?.as_str().map(str::to_owned),
    }
}
