//! Reads YAML into an untyped tree, with the same result as the docker CLI.
//!
//! The docker CLI uses go-yaml v3, whose scalars follow neither YAML 1.1 nor 1.2: `0400` is octal
//! and `2024-01-02` is a timestamp, but `yes` is a string. These values end up in containers'
//! environments, so this module resolves them itself and uses a library only for the syntax.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, StrInput, StructureStyle, Tag};
use serde_json::{Map, Number, Value};
use std::collections::BTreeMap;

/// Maximum memory for one document after its aliases are expanded.
const MAX_EXPANDED_BYTES: usize = 128 * 1024 * 1024;
/// Estimated memory for one value, without its text.
const VALUE_BYTES: usize = 128;
/// Maximum nesting of collections after the aliases are expanded.
const MAX_DEPTH: usize = 128;

/// Maximum number of syntax errors that [`repair`] corrects in one file.
const MAX_REPAIRS: usize = 256;

/// An error in a YAML document.
#[derive(Debug, thiserror::Error)]
#[error("{}:{}: {reason}", .position.line(), .position.col() + 1)]
pub struct YamlError {
    position: Marker,
    reason: String,
    /// Set if the parser reported the error.
    syntax: Option<Box<ErrorKind>>,
}

impl YamlError {
    fn new(position: Marker, reason: impl Into<String>) -> Self {
        Self {
            position,
            reason: reason.into(),
            syntax: None,
        }
    }
}

/// The first document of a YAML file.
pub struct Document {
    /// The content. It is null if the file has no document.
    pub value: Value,
    /// The line and name of each tag that has no effect, such as `!reset`.
    pub ignored_tags: Vec<(usize, String)>,
}

/// Parses the first document in `text`. Later documents are not read.
pub fn parse(text: &str) -> Result<Document, YamlError> {
    let mut text = text.strip_prefix('\u{feff}').unwrap_or(text).to_owned();
    for _ in 0..MAX_REPAIRS {
        match parse_strictly(&text) {
            Err(error) => text = repair(&text, &error).ok_or(error)?,
            document => return document,
        }
    }
    parse_strictly(&text)
}

/// Corrects a syntax error that go-yaml tolerates. Returns `None` for any other error.
fn repair(text: &str, error: &YamlError) -> Option<String> {
    let offset = text.char_indices().nth(error.position.index())?.0;
    let (before, rest) = text.split_at(offset);
    let (start, length, replacement) = match error.syntax.as_deref()? {
        // "a"#comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => (offset, 0, " "),
        // [cat, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            (offset, 1, "'-'")
        }
        // "it\'s"
        ErrorKind::UnknownQuotedScalarEscape => {
            let mut chars = rest.char_indices().skip(1);
            let backslash = loop {
                match chars.next()? {
                    (_, '"') => return None,
                    (index, '\\') if chars.next()?.1 == '\'' => break index,
                    _ => {}
                }
            };
            (offset + backslash, 1, "")
        }
        // *alias: value
        ErrorKind::UnknownAnchor | ErrorKind::SimpleKeyExpected if rest.starts_with('*') => {
            let name = rest.split_whitespace().next()?.strip_suffix(':')?;
            (offset + name.len(), 0, " ")
        }
        // A line of a flow collection that starts with a tab.
        ErrorKind::TabInBlockIndentation if is_in_flow_collection(text) => {
            (before.rfind('\t')?, 1, " ")
        }
        _ => return None,
    };
    Some(format!(
        "{}{replacement}{}",
        &text[..start],
        &text[start + length..]
    ))
}

/// Returns true if the first syntax error in `text` is inside `[...]` or `{...}`.
fn is_in_flow_collection(text: &str) -> bool {
    let mut open = Vec::new();
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::SequenceStart(style, ..) | Event::MappingStart(style, ..) => open.push(style),
            Event::SequenceEnd | Event::MappingEnd => drop(open.pop()),
            _ => {}
        }
    }
    open.last() == Some(&StructureStyle::Flow)
}

fn parse_strictly(text: &str) -> Result<Document, YamlError> {
    let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
    let mut reader = Reader {
        parser: Parser::new_from_str_with_options(text, options),
        position: Marker::new(0, 1, 0),
        anchors: BTreeMap::new(),
        ignored_tags: Vec::new(),
        bytes: 0,
    };
    let value = loop {
        match reader.next_event()? {
            Event::StreamStart | Event::DocumentStart(..) => {}
            Event::StreamEnd => break Value::Null,
            event => {
                let root = reader.node(event, 0)?;
                // Text after the root value is an error unless it starts another document.
                reader.next_event()?;
                break root.value;
            }
        }
    };
    Ok(Document {
        value,
        ignored_tags: reader.ignored_tags,
    })
}

/// A value and the measures that limit its use in aliases.
#[derive(Clone)]
struct Node {
    value: Value,
    bytes: usize,
    /// Levels of collections in the value.
    height: usize,
}

/// Builds values from the parser's events.
struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Start of the latest event.
    position: Marker,
    anchors: BTreeMap<usize, Node>,
    ignored_tags: Vec<(usize, String)>,
    /// Estimated memory of all values so far.
    bytes: usize,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Result<Event<'a>, YamlError> {
        let Some(result) = self.parser.next_event() else {
            return Ok(Event::StreamEnd);
        };
        let (event, span) = result.map_err(|error| YamlError {
            syntax: Some(Box::new(error.kind().clone())),
            ..YamlError::new(*error.marker(), error.info())
        })?;
        self.position = span.start;
        Ok(event)
    }

    fn error(&self, reason: impl Into<String>) -> YamlError {
        YamlError::new(self.position, reason)
    }

    /// Accounts for a new value whose innermost collection is at `depth`.
    fn reserve(&mut self, bytes: usize, depth: usize) -> Result<(), YamlError> {
        self.bytes += bytes;
        if self.bytes > MAX_EXPANDED_BYTES {
            return Err(self.error(format!(
                "the document exceeds {MAX_EXPANDED_BYTES} bytes with its aliases expanded"
            )));
        }
        if depth > MAX_DEPTH {
            return Err(self.error(format!("values are nested more than {MAX_DEPTH} deep")));
        }
        Ok(())
    }

    /// Reads the value that starts with `event`.
    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<Node, YamlError> {
        let (start, anchor) = (self.bytes, event.anchor_id());
        self.reserve(
            VALUE_BYTES + event.scalar().map_or(0, |(text, _)| text.len()),
            depth,
        )?;
        if let Some(tag) = event
            .tag()
            .map(Tag::original)
            .filter(|tag| tag != "!" && !tag.starts_with("!!"))
        {
            self.ignored_tags.push((self.position.line(), tag));
        }
        let (value, height) = match event {
            Event::Scalar(text, style, _, tag) => (scalar(&text, style, tag.as_deref()), 0),
            Event::SequenceStart(..) => self.sequence(depth)?,
            Event::MappingStart(..) => self.mapping(depth)?,
            Event::Alias(id) => {
                let node = self
                    .anchors
                    .get(&id)
                    .cloned()
                    .ok_or_else(|| self.error("an anchor contains itself"))?;
                self.reserve(node.bytes, depth + node.height)?;
                (node.value, node.height)
            }
            _ => return Err(self.error("expected a value")),
        };
        let node = Node {
            value,
            bytes: self.bytes - start,
            height,
        };
        if let Some(id) = anchor {
            self.reserve(node.bytes, depth)?;
            self.anchors.insert(id, node.clone());
        }
        Ok(node)
    }

    fn sequence(&mut self, depth: usize) -> Result<(Value, usize), YamlError> {
        let (mut items, mut height) = (Vec::new(), 0);
        loop {
            let item = match self.next_event()? {
                Event::SequenceEnd => return Ok((Value::Array(items), height + 1)),
                event => self.node(event, depth + 1)?,
            };
            height = height.max(item.height);
            items.push(item.value);
        }
    }

    /// Reads a mapping. Its own keys take precedence over those that it inherits with `<<`.
    fn mapping(&mut self, depth: usize) -> Result<(Value, usize), YamlError> {
        let (mut own, mut inherited, mut height) = (Map::new(), Map::new(), 0);
        loop {
            let event = self.next_event()?;
            if event == Event::MappingEnd {
                inherited.extend(own);
                return Ok((Value::Object(inherited), height + 1));
            }
            let key_position = self.position;
            let key_error = |reason: String| YamlError::new(key_position, reason);
            let is_merge = event.scalar() == Some(("<<", ScalarStyle::Plain));
            let written_key = event.scalar().map(|(text, _)| text.to_owned());
            let key = match (self.node(event, depth + 1)?.value, written_key) {
                (Value::String(key), None) | (_, Some(key)) => key,
                _ => return Err(key_error("expected a string as the key".to_owned())),
            };
            let event = self.next_event()?;
            let entry = self.node(event, depth + 1)?;
            height = height.max(entry.height);
            if is_merge {
                let sources = match entry.value {
                    Value::Array(sources) => sources,
                    source => vec![source],
                };
                // The first mapping in a list takes precedence.
                for source in sources.into_iter().rev() {
                    let Value::Object(source) = source else {
                        return Err(key_error(
                            "expected a mapping or a list of mappings after <<".to_owned(),
                        ));
                    };
                    inherited.extend(source);
                }
            } else if own.insert(key.clone(), entry.value).is_some() {
                return Err(key_error(format!("duplicate key {key}")));
            }
        }
    }
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    match tag.map(Tag::original).filter(|tag| tag != "!").as_deref() {
        None if style == ScalarStyle::Plain => resolve(text),
        Some("!!int" | "!!bool" | "!!null" | "!!timestamp") => resolve(text),
        Some("!!float") => resolve(text)
            .as_f64()
            .map_or_else(|| text.into(), Value::from),
        Some("!!binary") => match STANDARD.decode(text.replace(['\r', '\n'], "")) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into(),
            Err(_) => text.into(),
        },
        _ => text.into(),
    }
}

/// Returns the value of an unquoted scalar.
fn resolve(text: &str) -> Value {
    let digits = text.replace('_', "");
    let typed = match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "true" | "True" | "TRUE" => Some(true.into()),
        "false" | "False" | "FALSE" => Some(false.into()),
        _ if text.starts_with('.') => float(text),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || c == '+' || c == '-') => {
            timestamp(text)
                .map(Value::from)
                .or_else(|| integer(&digits))
                .or_else(|| float(&digits))
        }
        _ => None,
    };
    typed.unwrap_or_else(|| text.into())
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
        _ => (
            if unsigned.starts_with('0') { 8 } else { 10 },
            unsigned.as_str(),
        ),
    };
    let magnitude = u64::from_str_radix(digits, radix)
        .ok()
        .filter(|_| !digits.starts_with('+'))?;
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
    match scientific
        .split_once('e')
        .and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)))
    {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => {
            format!("{digits}e{exponent:+03}")
        }
        _ => float.to_string(),
    }
}

/// Parses a timestamp and formats it as Go does: `2024-1-2` is `2024-01-02 00:00:00 +0000 UTC`.
fn timestamp(text: &str) -> Option<String> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0"));
    let time = time.trim_start();
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let (time, fraction) = time.split_once(['.', ',']).unwrap_or((time, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let small = |text: &str| {
        text.parse::<i8>()
            .ok()
            .filter(|_| text.len() <= 2 && is_number(text))
    };
    let [year, month, day] = *date.split('-').collect::<Vec<_>>() else {
        return None;
    };
    let [hour, minute, second] = *time.split(':').collect::<Vec<_>>() else {
        return None;
    };
    // A time after a `T` requires a zone, and a time after a space must not have one.
    if year.len() != 4
        || !is_number(year)
        || !is_number(fraction)
        || text.contains(['T', 't']) == zone.is_empty()
    {
        return None;
    }
    let date = jiff::civil::Date::new(year.parse().ok()?, small(month)?, small(day)?).ok()?;
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    let time = jiff::civil::Time::new(small(hour)?, small(minute)?, small(second)?, nanos).ok()?;
    let zone = match zone {
        "" | "Z" | "+00:00" | "-00:00" => "+0000 UTC".to_owned(),
        _ => {
            let (hours, minutes) = zone
                .strip_prefix(['+', '-'])
                .filter(|rest| rest.len() == 5)?
                .split_once(':')?;
            let offset = format!("{}{:02}{:02}", &zone[..1], small(hours)?, small(minutes)?);
            format!("{offset} {offset}")
        }
    };
    Some(format!("{date} {time} {zone}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn value(text: &str) -> Value {
        parse(text).unwrap().value
    }

    #[test]
    fn scalars_resolve_as_in_go_yaml() {
        assert_eq!(
            value(
                "[yes, 0440, 0x1F, 1_000, -0b11, 089, 1e3, '1', !!str 1, ~, 1:30, +inf, 2024-02-30]"
            ),
            json!([
                "yes",
                0o440,
                31,
                1000,
                -3,
                89.0,
                1000.0,
                "1",
                "1",
                null,
                "1:30",
                "+inf",
                "2024-02-30"
            ])
        );
        assert_eq!(
            value("[2024-1-2, 2024-01-02T03:04:05.60+02:00, 2024-01-02T03:04:05]"),
            json!([
                "2024-01-02 00:00:00 +0000 UTC",
                "2024-01-02 03:04:05.6 +0200 +0200",
                "2024-01-02T03:04:05"
            ])
        );
        let format = |float| format_number(&Number::from_f64(float).unwrap());
        assert_eq!(
            [1.0, 1.10, 1e6, 0.00001, 123_456.5].map(format),
            ["1", "1.1", "1e+06", "1e-05", "123456.5"]
        );
    }

    #[test]
    fn own_keys_and_earlier_mappings_win_a_merge() {
        let merged = value("- &a {x: 1, y: 1}\n- &b {y: 2, z: 2}\n- {x: 0, <<: [*a, *b]}\n---\n[");
        assert_eq!(merged[2], json!({ "x": 0, "y": 1, "z": 2 }));
    }

    #[test]
    fn only_syntax_errors_that_go_yaml_tolerates_are_repaired() {
        let text = "é: &k \"it\\'s \\\\'\"#c\n*k: [cat,\n\t-]#c\n";
        assert_eq!(
            value(text),
            json!({ "é": "it's \\'", "it's \\'": ["cat", "-"] })
        );
        for invalid in ["a: \"\\q\"\nb: \\'", "*missing: 1", "a:\n  b: 1\n\tc: 2"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn aliases_are_limited_by_size_and_depth() {
        let chain = |value: &dyn Fn(String) -> String| {
            let lines = (1..20).map(|n| format!("a{n}: &a{n} {}\n", value(format!("*a{}", n - 1))));
            parse(&format!("a0: &a0 x\n{}", lines.collect::<String>()))
                .err()
                .unwrap()
                .to_string()
        };
        assert!(
            chain(&|alias| format!("[{}]", vec![alias; 9].join(","))).contains("aliases expanded")
        );
        assert!(
            chain(&|alias| format!("{}{alias}{}", "[".repeat(10), "]".repeat(10)))
                .contains("nested")
        );
        assert!(parse("&a [*a]").is_err());
        assert!(parse(&format!("[&a x, {}]", "*a, ".repeat(10_000))).is_ok());
    }
}
