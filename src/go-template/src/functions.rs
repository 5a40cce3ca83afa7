//! Built-in template functions: those of Go, and those that Docker adds for `--format`.

use crate::FunctionError;
use serde_json::Value;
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
        let args = [&[Value::String(String::new())], &args[1..]].concat();
        return call(name, &args);
    }
    match (name, args) {
        ("and", [_, ..]) => Ok(args
            .iter()
            .find(|arg| !is_true(arg))
            .or(args.last())
            .cloned()
            .unwrap_or_default()),
        ("or", [_, ..]) => Ok(args
            .iter()
            .find(|arg| is_true(arg))
            .or(args.last())
            .cloned()
            .unwrap_or_default()),
        ("not", [arg]) => Ok(Value::Bool(!is_true(arg))),
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            let mut equal = false;
            for other in others {
                equal |= values_equal(first, other)?;
            }
            Ok(Value::Bool(equal))
        }
        ("ne", [a, b]) => Ok(Value::Bool(!values_equal(a, b)?)),
        ("lt", [a, b]) => Ok(Value::Bool(compare(a, b)? == Ordering::Less)),
        ("le", [a, b]) => Ok(Value::Bool(compare(a, b)? != Ordering::Greater)),
        ("gt", [a, b]) => Ok(Value::Bool(compare(a, b)? == Ordering::Greater)),
        ("ge", [a, b]) => Ok(Value::Bool(compare(a, b)? != Ordering::Less)),
        ("len", [arg]) => length(arg).map(Value::from),
        ("index", [collection, keys @ ..]) if !keys.is_empty() => {
            keys.iter().try_fold(collection.clone(), |collection, key| {
                index_into(&collection, key)
            })
        }
        ("slice", [Value::String(text), bounds @ ..]) if bounds.len() <= 2 => {
            // As in Go, the bounds count bytes.
            Ok(String::from_utf8_lossy(&text.as_bytes()[slice_range(bounds, text.len())?]).into())
        }
        ("slice", [Value::Array(list), bounds @ ..]) if bounds.len() <= 2 => {
            Ok(list[slice_range(bounds, list.len())?].into())
        }
        ("print", _) => Ok(args
            .iter()
            .map(format_go_value)
            .collect::<Vec<_>>()
            .join(" ")
            .into()),
        ("println", _) => Ok(format!(
            "{}\n",
            args.iter()
                .map(format_go_value)
                .collect::<Vec<_>>()
                .join(" ")
        )
        .into()),
        ("printf", [Value::String(format), args @ ..]) => printf(format, args).map(Value::String),
        ("json", [arg]) => Ok(arg.to_string().into()),
        ("join", [Value::Array(list), Value::String(separator)])
            if list.len().saturating_mul(separator.len()) > MAX_SEPARATOR_BYTES =>
        {
            Err(FunctionError::OutputTooLarge(MAX_SEPARATOR_BYTES))
        }
        ("join", [Value::Array(list), Value::String(separator)]) => Ok(list
            .iter()
            .map(format_go_value)
            .collect::<Vec<_>>()
            .join(separator)
            .into()),
        ("join", [Value::Null, Value::String(_)]) => Ok(String::new().into()),
        ("split", [Value::String(text), Value::String(separator)]) if !separator.is_empty() => {
            Ok(text.split(separator.as_str()).map(Value::from).collect())
        }
        ("lower", [Value::String(text)]) => Ok(text.to_lowercase().into()),
        ("upper", [Value::String(text)]) => Ok(text.to_uppercase().into()),
        ("title", [Value::String(text)]) => Ok(title(text).into()),
        ("pad", [Value::String(text), before, after]) if !text.is_empty() => Ok(format!(
            "{}{text}{}",
            " ".repeat(width(before)?),
            " ".repeat(width(after)?)
        )
        .into()),
        ("pad", [Value::String(_), _, _]) => Ok(String::new().into()),
        ("truncate", [Value::String(text), max_chars]) => {
            let max_chars = max_chars
                .as_u64()
                .and_then(|n| usize::try_from(n).ok())
                .ok_or(FunctionError::InvalidLength)?;
            Ok(text.chars().take(max_chars).collect::<String>().into())
        }
        (_, []) => Err(FunctionError::NoArguments),
        _ => Err(FunctionError::WrongArguments(
            args.iter().map(type_name).collect(),
        )),
    }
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
        Value::Bool(b) => *b,
        Value::Number(n) => n.as_f64() != Some(0.0),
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
        Value::Array(list) => format!(
            "[{}]",
            list.iter()
                .map(format_go_value)
                .collect::<Vec<_>>()
                .join(" ")
        ),
        Value::Object(map) => {
            let pairs: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", format_go_value(value)))
                .collect();
            format!("map[{}]", pairs.join(" "))
        }
    }
}

fn values_equal(a: &Value, b: &Value) -> Result<bool, FunctionError> {
    match (a, b) {
        // A missing value is only equal to another missing value.
        (Value::Null, _) | (_, Value::Null) => Ok(a == b),
        (Value::Bool(a), Value::Bool(b)) => Ok(a == b),
        _ => compare(a, b).map(|order| order == Ordering::Equal),
    }
}

fn compare(a: &Value, b: &Value) -> Result<Ordering, FunctionError> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Ok(a.cmp(b)),
        (Value::Number(a), Value::Number(b)) => match (a.as_i64(), b.as_i64()) {
            (Some(a), Some(b)) => Ok(a.cmp(&b)),
            _ => a
                .as_f64()
                .partial_cmp(&b.as_f64())
                .ok_or(FunctionError::NotANumber),
        },
        _ => Err(FunctionError::Incomparable(type_name(a), type_name(b))),
    }
}

fn length(value: &Value) -> Result<usize, FunctionError> {
    match value {
        Value::Null => Ok(0),
        Value::String(text) => Ok(text.len()),
        Value::Array(list) => Ok(list.len()),
        Value::Object(map) => Ok(map.len()),
        other => Err(FunctionError::NoLength(type_name(other))),
    }
}

/// Implements `index`. As in Go, a missing map key returns a zero value, which is an empty string
/// here.
fn index_into(collection: &Value, key: &Value) -> Result<Value, FunctionError> {
    match (collection, key) {
        (Value::Object(map), Value::String(key)) => Ok(map
            .get(key)
            .cloned()
            .unwrap_or_else(|| String::new().into())),
        (Value::Null, Value::String(_)) => Ok(String::new().into()),
        (Value::Array(list), Value::Number(index)) => {
            let found = index
                .as_u64()
                .and_then(|index| usize::try_from(index).ok())
                .and_then(|index| list.get(index));
            found
                .cloned()
                .ok_or_else(|| FunctionError::IndexOutOfRange {
                    index: index.clone(),
                    len: list.len(),
                })
        }
        (collection, key) => Err(FunctionError::InvalidIndex {
            key: type_name(key),
            collection: type_name(collection),
        }),
    }
}

/// Returns the range that the optional start and end of `slice` select from `len` elements.
fn slice_range(bounds: &[Value], len: usize) -> Result<Range<usize>, FunctionError> {
    let bound = |value: Option<&Value>, max: usize, default: usize| match value {
        None => Ok(default),
        Some(Value::Number(index)) => {
            let valid = index
                .as_u64()
                .and_then(|index| usize::try_from(index).ok())
                .filter(|index| *index <= max);
            valid.ok_or_else(|| FunctionError::IndexOutOfRange {
                index: index.clone(),
                len: max,
            })
        }
        Some(other) => Err(FunctionError::InvalidIndex {
            key: type_name(other),
            collection: "a slice",
        }),
    };
    let end = bound(bounds.get(1), len, len)?;
    Ok(bound(bounds.first(), end, 0)?..end)
}

fn title(text: &str) -> String {
    let mut at_start = true;
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if at_start {
            out.extend(c.to_uppercase())
        } else {
            out.push(c)
        }
        at_start = c.is_whitespace();
    }
    out
}

fn width(value: &Value) -> Result<usize, FunctionError> {
    let width = value
        .as_u64()
        .and_then(|n| usize::try_from(n).ok())
        .filter(|n| *n <= MAX_WIDTH);
    width.ok_or(FunctionError::InvalidWidth)
}

/// Implements `printf` for `%s %v %d %q %t %%`, with an optional width and a `-` or `0` flag. A
/// precision limits the length of a string.
fn printf(format: &str, args: &[Value]) -> Result<String, FunctionError> {
    let (mut out, mut args, mut chars) = (String::new(), args.iter(), format.chars().peekable());
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }
        let (mut left, mut zeros, mut digits) = (false, false, String::new());
        while let Some(c) = chars.peek().copied() {
            match c {
                '-' if digits.is_empty() => left = true,
                '0' if digits.is_empty() => zeros = true,
                '0'..='9' => digits.push(c),
                _ => break,
            }
            chars.next();
        }
        let precision = chars.next_if_eq(&'.').map(|_| {
            let digits = std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)?.to_digit(10));
            digits.fold(0usize, |number, digit| {
                number.saturating_mul(10).saturating_add(digit as usize)
            })
        });
        let verb = chars.next().ok_or(FunctionError::MissingVerb)?;
        if verb == '%' {
            out.push('%');
            continue;
        }
        let arg = args.next().ok_or(FunctionError::MissingArgument(verb))?;
        let text = match (verb, arg) {
            ('s' | 'v', Value::String(text)) => {
                text.chars().take(precision.unwrap_or(usize::MAX)).collect()
            }
            _ if precision.is_some() => {
                return Err(FunctionError::InvalidVerb(verb, type_name(arg)));
            }
            ('s' | 'v', arg) => format_go_value(arg),
            ('d', Value::Number(n)) if n.as_f64().is_some_and(|n| n.fract() == 0.0) => {
                n.to_string()
            }
            ('t', Value::Bool(b)) => b.to_string(),
            ('q', Value::String(text)) => format!("{text:?}"),
            _ => return Err(FunctionError::InvalidVerb(verb, type_name(arg))),
        };
        let min_width: usize = if digits.is_empty() {
            0
        } else {
            digits.parse().unwrap_or(usize::MAX)
        };
        if min_width > MAX_WIDTH {
            return Err(FunctionError::WidthTooLarge(digits));
        }
        let fill = min_width.saturating_sub(text.chars().count());
        match (left, zeros) {
            (true, _) => out.extend([text, " ".repeat(fill)]),
            (false, true) => out.extend(["0".repeat(fill), text]),
            (false, false) => out.extend([" ".repeat(fill), text]),
        }
    }
    match args.next() {
        None => Ok(out),
        Some(_) => Err(FunctionError::ExtraArguments),
    }
}
