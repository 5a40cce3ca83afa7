//! Reading, interpolating and merging Compose files as untyped trees.

use crate::error::{ComposeError, ReadError};
use crate::interpolate::{InterpolationError, Variables, interpolate};
use serde_json::{Map, Value};
use std::io::Read;
use std::path::Path;

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// Reads a text file, or stdin for `-`. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, ReadError> {
    let mut text = String::new();
    let result = if file == Path::new("-") {
        std::io::stdin().lock().take(MAX_FILE_BYTES + 1).read_to_string(&mut text)
    } else {
        std::fs::File::open(file).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text))
    };
    result.map_err(|error| ReadError::Io(file.to_owned(), error))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(ReadError::TooLarge(file.to_owned(), MAX_FILE_BYTES));
    }
    Ok(text)
}

/// Reads a Compose file and expands its variables. Appends the names of unset variables to `unset`.
pub fn read_compose_file(file: &Path, variables: &Variables, unset: &mut Vec<String>) -> Result<Value, ComposeError> {
    let mut value = parse(&read_text(file).map_err(ComposeError::ReadComposeFile)?, file)?;
    let mut path = String::new();
    interpolate_all(&mut value, variables, unset, &mut path).map_err(|error| ComposeError::Interpolation {
        file: file.to_owned(),
        path,
        error,
    })?;
    Ok(value)
}

/// Parses the YAML of a Compose file. `file` is used in error messages.
///
/// As in Docker, `0400` is octal, and `yes`, `no`, `on`, `off`, `y` and `n` are strings. The parser
/// limits nesting depth and alias expansion.
pub fn parse(text: &str, file: &Path) -> Result<Value, ComposeError> {
    let options = serde_saphyr::options! { legacy_octal_numbers: true, strict_booleans: true, with_snippet: false };
    let error = match serde_saphyr::from_str_with_options::<Value>(text, options) {
        Ok(value @ Value::Object(_)) => return Ok(value),
        Ok(_) => return Err(ComposeError::NotAMapping(file.to_owned())),
        Err(error) => error,
    };
    let message = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
    let position = error.location().map(|location| (location.line(), location.column()));
    let reason = position.and_then(|(line, column)| message.strip_suffix(&format!(" at line {line}, column {column}")));
    Err(ComposeError::Yaml { file: file.to_owned(), position, reason: reason.unwrap_or(&message).to_owned() })
}

/// Interpolates all strings in `value` recursively. On failure, `path` is the key path of the
/// invalid string.
fn interpolate_all(
    value: &mut Value,
    variables: &Variables,
    unset: &mut Vec<String>,
    path: &mut String,
) -> Result<(), InterpolationError> {
    match value {
        Value::String(text) if text.contains('$') => {
            *text = interpolate(text, variables, unset)?;
        }
        Value::Array(list) => {
            for item in list {
                interpolate_all(item, variables, unset, path)?;
            }
        }
        Value::Object(map) => {
            for (key, value) in map {
                let length = path.len();
                if length > 0 {
                    path.push('.');
                }
                path.push_str(key);
                interpolate_all(value, variables, unset, path)?;
                path.truncate(length);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Keys that accept either a mapping or the equivalent list: `{A: 1, B: null}` or `[A=1, B]`.
const LIST_OR_MAP_KEYS: [&str; 5] = ["environment", "labels", "sysctls", "networks", "depends_on"];

/// The subset of [`LIST_OR_MAP_KEYS`] whose values are strings or null.
const STRING_MAP_KEYS: [&str; 3] = ["environment", "labels", "sysctls"];

/// Merges an overriding value into `into`. `key` is the key that both values are stored under.
///
/// Mappings are merged by key, and lists are concatenated without duplicates. Commands and all
/// other values are replaced.
pub fn merge(into: &mut Value, mut from: Value, key: &str) {
    if into.is_object() != from.is_object() && LIST_OR_MAP_KEYS.contains(&key) {
        [&mut *into, &mut from].into_iter().for_each(list_to_mapping);
    }
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                match into.get_mut(&name) {
                    // A null value changes nothing, except in string maps, where it means a name
                    // without a value.
                    Some(_) if value.is_null() && !STRING_MAP_KEYS.contains(&key) => {}
                    Some(existing) => merge(existing, value, &name),
                    None => drop(into.insert(name, value)),
                }
            }
        }
        // A volume replaces an earlier one with the same target path.
        (Value::Array(into), Value::Array(from)) if key == "volumes" => {
            into.retain(|old| !from.iter().any(|new| mount_target(new) == mount_target(old)));
            into.extend(from);
        }
        (Value::Array(into), Value::Array(from)) if !["command", "entrypoint", "test"].contains(&key) => {
            into.extend(from.into_iter().filter(|new| !into.contains(new)).collect::<Vec<_>>());
        }
        (into, from) => *into = from,
    }
}

fn mount_target(volume: &Value) -> Option<&str> {
    match volume.as_str() {
        Some(text) => text.split(':').nth(1).or(Some(text)),
        None => volume.get("target")?.as_str(),
    }
}

/// Converts a list of `KEY=VALUE` strings to the equivalent mapping.
fn list_to_mapping(value: &mut Value) {
    let Value::Array(list) = value else { return };
    let pair = |item: &Value| match item.as_str()?.split_once('=') {
        Some((key, value)) => Some((key.to_owned(), Value::from(value))),
        None => Some((item.as_str()?.to_owned(), Value::Null)),
    };
    // A list with other items is left unchanged, and is validated when it is converted.
    if let Some(map) = list.iter().map(pair).collect::<Option<Map<_, _>>>() {
        *value = Value::Object(map);
    }
}
