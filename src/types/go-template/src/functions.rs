//! Built-in template functions: those of Go, and those that Docker adds for `--format`.
//!
//! A string value can stand for bytes that are not UTF-8. `unescape_bytes` returns its original
//! bytes, and `escape_bytes` converts them back.

mod printf;

use crate::FunctionError;
use crate::bytes::{escape_bytes, unescape_bytes};
use printf::printf;
use serde_json::{Number, Value};
use std::cmp::Ordering;
use std::ops::Range;

const BUILTIN_NAMES: [&str; 23] = [
    "and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "index", "slice", "print",
    "println", "printf", "json", "join", "split", "lower", "upper", "title", "pad", "truncate",
];

/// Maximum padding width for `pad` and `printf`.
pub const MAX_WIDTH: usize = 1_000;

/// Returns true if `name` is a built-in function.
pub fn is_builtin(name: &str) -> bool {
    BUILTIN_NAMES.contains(&name)
}

/// Maximum total size in bytes of the separators that `join` inserts.
const MAX_SEPARATOR_BYTES: usize = 1024 * 1024;

/// Calls the built-in function `name`. Fails if the number or types of the arguments are wrong.
pub fn call(name: &str, args: &[Value]) -> Result<Value, FunctionError> {
    // String functions treat a missing value, such as an absent label, as an empty string.
    let takes_string = ["split", "lower", "upper", "title", "pad", "truncate"].contains(&name);
    if takes_string && args.first().is_some_and(Value::is_null) {
        let mut args = args.to_vec();
        args[0] = Value::from("");
        return call(name, &args);
    }

    let result = match (name, args) {
        // As in Go, `and` and `or` return the argument that decides the result.
        ("and", [.., last]) => args
            .iter()
            .find(|arg| !is_true(arg))
            .unwrap_or(last)
            .clone(),
        ("or", [.., last]) => args.iter().find(|arg| is_true(arg)).unwrap_or(last).clone(),
        ("not", [arg]) => Value::Bool(!is_true(arg)),

        // Comparisons.
        ("eq", [first, others @ ..]) if !others.is_empty() => equals_any(first, others)?.into(),
        ("ne", [left, right]) => Value::Bool(!values_equal(left, right)?),
        ("lt", [left, right]) => compare(left, right)?.is_lt().into(),
        ("le", [left, right]) => compare(left, right)?.is_le().into(),
        ("gt", [left, right]) => compare(left, right)?.is_gt().into(),
        ("ge", [left, right]) => compare(left, right)?.is_ge().into(),

        // Collections.
        ("len", [arg]) => length(arg)?.into(),
        ("index", [collection, keys @ ..]) if !keys.is_empty() => index(collection, keys)?,
        ("slice", [Value::String(text), bounds @ ..]) if bounds.len() <= 2 => {
            // As in Go, the bounds count bytes.
            let bytes = unescape_bytes(text);
            let range = slice_range(bounds, bytes.len())?;
            escape_bytes(&bytes[range]).into()
        }
        ("slice", [Value::Array(list), bounds @ ..]) if bounds.len() <= 2 => {
            let range = slice_range(bounds, list.len())?;
            list[range].into()
        }

        // Formatting.
        ("print", _) => format_all(args, " ").into(),
        ("println", _) => format!("{}\n", format_all(args, " ")).into(),
        ("printf", [Value::String(format), args @ ..]) => printf(format, args)?.into(),
        ("json", [arg]) => arg.to_string().into(),

        // Strings.
        ("join", [Value::Array(list), Value::String(separator)]) => join(list, separator)?.into(),
        ("join", [Value::Null, Value::String(_)]) => Value::from(""),
        ("split", [Value::String(text), Value::String(separator)]) if !separator.is_empty() => {
            text.split(separator.as_str()).map(Value::from).collect()
        }
        ("lower", [Value::String(text)]) => text.to_lowercase().into(),
        ("upper", [Value::String(text)]) => text.to_uppercase().into(),
        ("title", [Value::String(text)]) => title(text).into(),
        ("pad", [Value::String(text), before, after]) => pad(text, before, after)?.into(),
        ("truncate", [Value::String(text), max_chars]) => truncate(text, max_chars)?.into(),

        (_, []) => return Err(FunctionError::NoArguments),
        _ => {
            let types = args.iter().map(type_name).collect();
            return Err(FunctionError::WrongArguments(types));
        }
    };

    Ok(result)
}

/// Returns the value's type name for error messages.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "nil",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a map",
    }
}

/// Returns true if Go treats the value as true, which means that it is not zero, empty or nil.
pub fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Formats a value the way Go prints it.
pub fn format_go_value(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(list) => format!("[{}]", format_all(list, " ")),
        Value::Object(map) => {
            let pairs: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", format_go_value(value)))
                .collect();
            format!("map[{}]", pairs.join(" "))
        }
    }
}

/// Formats each value the way Go prints it, with `separator` between them.
fn format_all(values: &[Value], separator: &str) -> String {
    let texts: Vec<String> = values.iter().map(format_go_value).collect();
    texts.join(separator)
}

/// Implements `eq`. An argument of the wrong type is an error even if an earlier one is equal.
fn equals_any(first: &Value, others: &[Value]) -> Result<bool, FunctionError> {
    let mut is_equal = false;
    for other in others {
        is_equal |= values_equal(first, other)?;
    }
    Ok(is_equal)
}

fn values_equal(left: &Value, right: &Value) -> Result<bool, FunctionError> {
    match (left, right) {
        // A missing value is only equal to another missing value.
        (Value::Null, _) | (_, Value::Null) => Ok(left == right),
        (Value::Bool(left), Value::Bool(right)) => Ok(left == right),
        _ => compare(left, right).map(Ordering::is_eq),
    }
}

fn compare(left: &Value, right: &Value) -> Result<Ordering, FunctionError> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => {
            Ok(unescape_bytes(left).cmp(&unescape_bytes(right)))
        }
        (Value::Number(left), Value::Number(right)) => compare_numbers(left, right),
        _ => Err(FunctionError::Incomparable(
            type_name(left),
            type_name(right),
        )),
    }
}

fn compare_numbers(left: &Number, right: &Number) -> Result<Ordering, FunctionError> {
    // Large integers would lose precision as floating-point numbers.
    if let (Some(left), Some(right)) = (left.as_i64(), right.as_i64()) {
        return Ok(left.cmp(&right));
    }

    let order = left.as_f64().partial_cmp(&right.as_f64());
    order.ok_or(FunctionError::NotANumber)
}

fn length(value: &Value) -> Result<usize, FunctionError> {
    match value {
        Value::Null => Ok(0),
        Value::String(text) => Ok(unescape_bytes(text).len()),
        Value::Array(list) => Ok(list.len()),
        Value::Object(map) => Ok(map.len()),
        other => Err(FunctionError::NoLength(type_name(other))),
    }
}

/// Implements `index`, which descends one level for each key.
fn index(collection: &Value, keys: &[Value]) -> Result<Value, FunctionError> {
    let mut value = collection.clone();
    for key in keys {
        value = index_into(&value, key)?;
    }
    Ok(value)
}

/// Looks up one key. As in Go, a missing map key returns a zero value, which is an empty string
/// here.
fn index_into(collection: &Value, key: &Value) -> Result<Value, FunctionError> {
    match (collection, key) {
        (Value::Object(map), Value::String(key)) => match map.get(key) {
            Some(value) => Ok(value.clone()),
            None => Ok(Value::from("")),
        },
        (Value::Null, Value::String(_)) => Ok(Value::from("")),
        (Value::Array(list), Value::Number(index)) => match as_usize(key) {
            Some(position) if position < list.len() => Ok(list[position].clone()),
            _ => Err(FunctionError::IndexOutOfRange {
                index: index.clone(),
                len: list.len(),
            }),
        },
        _ => Err(FunctionError::InvalidIndex {
            key: type_name(key),
            collection: type_name(collection),
        }),
    }
}

/// Returns the range that the optional start and end of `slice` select from `len` elements.
fn slice_range(bounds: &[Value], len: usize) -> Result<Range<usize>, FunctionError> {
    let end = match bounds.get(1) {
        Some(end) => slice_bound(end, len)?,
        None => len,
    };
    let start = match bounds.first() {
        Some(start) => slice_bound(start, end)?,
        None => 0,
    };

    Ok(start..end)
}

/// Reads one bound of `slice`, which must be an integer from 0 to `max`.
fn slice_bound(value: &Value, max: usize) -> Result<usize, FunctionError> {
    let Value::Number(index) = value else {
        return Err(FunctionError::InvalidIndex {
            key: type_name(value),
            collection: "a slice",
        });
    };

    match as_usize(value) {
        Some(bound) if bound <= max => Ok(bound),
        _ => Err(FunctionError::IndexOutOfRange {
            index: index.clone(),
            len: max,
        }),
    }
}

/// Returns the value if it is a non-negative integer.
fn as_usize(value: &Value) -> Option<usize> {
    usize::try_from(value.as_u64()?).ok()
}

fn join(list: &[Value], separator: &str) -> Result<String, FunctionError> {
    if list.len().saturating_mul(separator.len()) > MAX_SEPARATOR_BYTES {
        return Err(FunctionError::OutputTooLarge(MAX_SEPARATOR_BYTES));
    }
    Ok(format_all(list, separator))
}

/// Converts the first character of each word to uppercase.
fn title(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut starts_word = true;

    for c in text.chars() {
        if starts_word {
            result.extend(c.to_uppercase());
        } else {
            result.push(c);
        }
        starts_word = c.is_whitespace();
    }

    result
}

/// Adds the given numbers of spaces before and after `text`, unless it is empty.
fn pad(text: &str, before: &Value, after: &Value) -> Result<String, FunctionError> {
    if text.is_empty() {
        return Ok(String::new());
    }
    Ok(format!("{}{text}{}", spaces(before)?, spaces(after)?))
}

fn spaces(width: &Value) -> Result<String, FunctionError> {
    match as_usize(width) {
        Some(width) if width <= MAX_WIDTH => Ok(" ".repeat(width)),
        _ => Err(FunctionError::InvalidWidth),
    }
}

fn truncate(text: &str, max_chars: &Value) -> Result<String, FunctionError> {
    let max_chars = as_usize(max_chars).ok_or(FunctionError::InvalidLength)?;
    Ok(text.chars().take(max_chars).collect())
}
