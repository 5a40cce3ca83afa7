//! Escaping of control characters, so that a label or a task's error cannot control the terminal or
//! forge a line.
//!
//! The escapes are those of JSON, so escaping a JSON text does not change its value.

use serde_json::Value;

/// Returns true for the control characters, and for the Unicode characters that separate lines or
/// change the direction of text.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{061c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Escapes a value that must stay on one line, such as a table's cell.
pub fn one_line(text: &str) -> String {
    escape_except(text, &[])
}

/// Escapes a text whose newlines and tabs are its layout.
pub fn lines(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

/// Escapes a container's output for a terminal. It keeps its lines and its colours, but cannot move
/// the cursor, set the title or write to the clipboard.
pub fn log(text: &str) -> String {
    let text = text.replace("\r\n", "\n");
    let mut parts = text.split('\x1b');

    let mut out = lines(parts.next().unwrap_or_default());
    for part in parts {
        out.push_str(if selects_colour(part) {
            "\x1b"
        } else {
            "\\u001b"
        });
        out.push_str(&lines(part));
    }
    out
}

/// Returns true if the text after an escape character starts with an SGR sequence of ECMA-48.
fn selects_colour(text: &str) -> bool {
    let is_parameter = |c: char| c.is_ascii_digit() || c == ';' || c == ':';
    text.strip_prefix('[')
        .is_some_and(|rest| rest.trim_start_matches(is_parameter).starts_with('m'))
}

/// Escapes an error, a warning or a note. Its further lines are indented, so that none looks like
/// another message.
pub fn message(text: &str) -> String {
    let escaped = lines(text);
    let mut lines = escaped.split('\n');

    let mut out = lines.next().unwrap_or_default().to_owned();
    for line in lines {
        out.push('\n');
        if !line.is_empty() && !line.starts_with(' ') {
            out.push_str("  ");
        }
        out.push_str(line);
    }
    out
}

/// Applies [`one_line`] to every string and key of a response that is only displayed.
pub fn strings(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(one_line(&text)),
        Value::Array(items) => items.into_iter().map(strings).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(key, value)| (one_line(&key), strings(value)))
            .collect(),
        other => other,
    }
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_unprintable(c) || kept.contains(&c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const HOSTILE: &str = "a\x1b[31m\r\u{9b}\u{202e}\nerror: b\tç";

    #[test]
    fn control_characters_become_text() {
        let start = r"a\u001b[31m\r\u009b\u202e";
        assert_eq!(one_line(HOSTILE), format!(r"{start}\nerror: b\tç"));
        assert_eq!(message(HOSTILE), format!("{start}\n  error: b\tç"));
        assert_eq!(message(&message(HOSTILE)), message(HOSTILE));
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = json!({ HOSTILE: [HOSTILE] });
        let printed = lines(&format!("{value:#}"));
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }
}
