//! The type and the value of a scalar, by the rules of go-yaml v3.

use super::timestamp::timestamp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use granit_parser::{ScalarStyle, Tag};
use serde_json::{Number, Value};

/// Returns the value of a scalar. It is a string unless the scalar is unquoted or has a type tag.
pub(super) fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    // A lone `!` names no type, so it counts as no tag.
    let tag = tag.map(Tag::original).filter(|tag| tag != "!");

    match tag.as_deref() {
        None if matches!(style, ScalarStyle::Plain { .. }) => resolve(text),
        Some("!!int" | "!!bool" | "!!null" | "!!timestamp") => resolve(text),
        Some("!!float") => match resolve(text).as_f64() {
            Some(float) => float.into(),
            None => text.into(),
        },
        Some("!!binary") => match STANDARD.decode(text.replace(['\r', '\n'], "")) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into(),
            Err(_) => text.into(),
        },
        _ => text.into(),
    }
}

/// Returns the value of an unquoted scalar.
fn resolve(text: &str) -> Value {
    let typed = match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "true" | "True" | "TRUE" => Some(true.into()),
        "false" | "False" | "FALSE" => Some(false.into()),
        _ if text.starts_with('.') => float(text),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || c == '+' || c == '-') => {
            timestamp_or_number(text)
        }
        _ => None,
    };
    typed.unwrap_or_else(|| text.into())
}

fn timestamp_or_number(text: &str) -> Option<Value> {
    if let Some(timestamp) = timestamp(text) {
        return Some(timestamp.into());
    }

    let digits = text.replace('_', "");
    integer(&digits).or_else(|| float(&digits))
}

/// Parses an integer in Go's syntax, where a leading zero means octal.
fn integer(text: &str) -> Option<Value> {
    let unsigned = text
        .strip_prefix(['+', '-'])
        .unwrap_or(text)
        .to_ascii_lowercase();
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned.as_str()),
        _ => (10, unsigned.as_str()),
    };

    // `from_str_radix` would accept a second sign.
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;

    match text.chars().next() {
        Some('-') => 0_i64.checked_sub_unsigned(magnitude).map(Value::from),
        Some('+') => i64::try_from(magnitude).ok().map(Value::from),
        _ => Some(magnitude.into()),
    }
}

fn float(text: &str) -> Option<Value> {
    Number::from_f64(text.parse().ok()?).map(Value::Number)
}

/// Formats a number as Go does: `1.0` is `1`, and `1000000.0` is `1e+06`.
pub fn format_number(number: &Number) -> String {
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else {
        return number.to_string();
    };

    let scientific = format!("{float:e}");
    if let Some((digits, exponent)) = scientific.split_once('e')
        && let Ok(exponent) = exponent.parse::<i32>()
        && !(-4..6).contains(&exponent)
    {
        return format!("{digits}e{exponent:+03}");
    }

    float.to_string()
}
