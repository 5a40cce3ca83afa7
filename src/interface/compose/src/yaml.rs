//! Reads YAML into an untyped tree, with the same result as the docker CLI.
//!
//! The docker CLI uses go-yaml v3, whose scalars follow neither YAML 1.1 nor 1.2: `0400` is octal
//! and `2024-01-02` is a timestamp, but `yes` is a string. These values end up in containers'
//! environments, so this module resolves them itself and uses a library only for the syntax.
//!
//! The module also expands aliases within limits on size and depth, records the places of custom
//! tags such as `!reset`, and repairs the syntax errors that go-yaml tolerates.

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

/// One document of a YAML file.
pub struct Document {
    /// The content, without the keys that have the tag `!reset`.
    pub value: Value,
    /// The custom tags, also those that an alias repeats.
    pub tags: Vec<CustomTag>,
}

/// One step from a collection to a value in it.
#[derive(Clone)]
enum Step {
    /// To the value of this key of a mapping.
    Key(String),
    /// To an item of a list.
    Item,
    /// To the value of `<<`, whose keys become those of the mapping.
    Merge,
}

/// A tag that YAML itself does not define.
#[derive(Clone)]
pub struct CustomTag {
    /// The tag as written, such as `!reset`.
    pub name: String,
    pub line: usize,
    /// The steps that lead to the tag's value.
    path: Vec<Step>,
}

impl CustomTag {
    /// Returns true for `!reset` and `!override`, which change how definitions are merged.
    pub fn is_for_merging(&self) -> bool {
        matches!(self.name.as_str(), "!reset" | "!override")
    }

    /// Returns the keys that lead to the tag's value, or `None` if that value is inside a list or
    /// has no key of its own.
    pub fn keys(&self) -> Option<Vec<&str>> {
        if !matches!(self.path.last(), Some(Step::Key(_))) {
            return None;
        }

        let mut keys = Vec::new();
        let mut previous = &Step::Item;
        for step in &self.path {
            match (previous, step) {
                (_, Step::Key(key)) => keys.push(key.as_str()),
                // `<<` and the items of its list add no level: their keys join the mapping.
                (_, Step::Merge) | (Step::Merge, Step::Item) => {}
                (_, Step::Item) => return None,
            }
            previous = step;
        }
        Some(keys)
    }
}

/// Parses the first `max_documents` documents in `text`. Later documents are not read.
pub fn parse(text: &str, max_documents: usize) -> Result<Vec<Document>, YamlError> {
    let mut text = text.to_owned();

    for _ in 0..MAX_REPAIRS {
        match parse_strictly(&text, max_documents) {
            Ok(documents) => return Ok(documents),
            Err(error) => match repair(&text, &error) {
                Some(repaired) => text = repaired,
                None => return Err(name_invisible_cause(error, &text)),
            },
        }
    }

    parse_strictly(&text, max_documents)
}

/// Adds to a syntax error that its line or the one before has a no-break space, as in text that was
/// copied from a web page.
fn name_invisible_cause(mut error: YamlError, text: &str) -> YamlError {
    let last = error.position.line();
    let mut lines = text.lines().zip(1..=last).skip(last.saturating_sub(2));

    if error.syntax.is_some()
        && let Some((_, number)) = lines.find(|(line, _)| line.contains('\u{a0}'))
    {
        let cause = format!("; line {number} has a no-break space: replace it with a space");
        error.reason.push_str(&cause);
    }
    error
}

/// Corrects a syntax error that go-yaml tolerates. Returns `None` for any other error.
fn repair(text: &str, error: &YamlError) -> Option<String> {
    let (offset, _) = text.char_indices().nth(error.position.index())?;
    let (before, rest) = text.split_at(offset);

    let mut repaired = text.to_owned();
    match error.syntax.as_deref()? {
        // "a"#comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => repaired.insert(offset, ' '),
        // [cat, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            repaired.replace_range(offset..offset + 1, "'-'");
        }
        // "it\'s"
        ErrorKind::UnknownQuotedScalarEscape => {
            repaired.remove(offset + find_escaped_apostrophe(rest)?);
        }
        // *alias: value
        ErrorKind::UnknownAnchor | ErrorKind::SimpleKeyExpected if rest.starts_with('*') => {
            let alias = rest.split_whitespace().next()?.strip_suffix(':')?;
            repaired.insert(offset + alias.len(), ' ');
        }
        // A line of a flow collection that starts with a tab.
        ErrorKind::TabInBlockIndentation if is_in_flow_collection(text) => {
            let tab = before.rfind('\t')?;
            repaired.replace_range(tab..tab + 1, " ");
        }
        _ => return None,
    }

    Some(repaired)
}

/// Returns the offset of the first `\'` in the double-quoted string at the start of `text`.
fn find_escaped_apostrophe(text: &str) -> Option<usize> {
    let mut chars = text.char_indices().skip(1);
    loop {
        match chars.next()? {
            (_, '"') => return None,
            (backslash, '\\') => {
                let (_, escaped) = chars.next()?;
                if escaped == '\'' {
                    return Some(backslash);
                }
            }
            _ => {}
        }
    }
}

/// Returns true if the first syntax error in `text` is inside `[...]` or `{...}`.
fn is_in_flow_collection(text: &str) -> bool {
    let mut open = Vec::new();
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::SequenceStart { style, .. } | Event::MappingStart { style, .. } => {
                open.push(style)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                open.pop();
            }
            _ => {}
        }
    }

    open.last() == Some(&StructureStyle::Flow)
}

/// Like [`parse`], without repairs.
fn parse_strictly(text: &str, max_documents: usize) -> Result<Vec<Document>, YamlError> {
    let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
    let mut reader = Reader {
        parser: Parser::new_from_str_with_options(text, options),
        position: Marker::new(0, 1, 0),
        anchors: BTreeMap::new(),
        tags: Vec::new(),
        path: Vec::new(),
        bytes: 0,
    };

    let mut documents = Vec::new();
    while documents.len() < max_documents {
        match reader.next_event()? {
            Event::StreamStart { .. } | Event::DocumentStart { .. } => {}
            Event::StreamEnd { .. } => break,
            event => {
                let root = reader.node(event, 0)?;
                // Text after the root value is an error unless it starts another document.
                reader.next_event()?;

                documents.push(Document {
                    value: root.value,
                    tags: std::mem::take(&mut reader.tags),
                });
            }
        }
    }
    Ok(documents)
}

/// A value and the measures that limit its use in aliases.
#[derive(Clone)]
struct Node {
    value: Value,
    /// Estimated memory of the value.
    bytes: usize,
    /// Levels of collections in the value.
    height: usize,
    /// True if the value has the tag `!reset`.
    is_reset: bool,
}

/// A value that aliases can refer to.
#[derive(Clone)]
struct Anchor {
    node: Node,
    /// The custom tags in the value, with paths that start there.
    tags: Vec<CustomTag>,
}

/// Builds values from the parser's events.
struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Start of the latest event.
    position: Marker,
    /// The values that aliases can refer to, by the parser's id of their anchor.
    anchors: BTreeMap<usize, Anchor>,
    tags: Vec<CustomTag>,
    /// The steps that lead to the current value.
    path: Vec<Step>,
    /// Estimated memory of all values so far.
    bytes: usize,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Result<Event<'a>, YamlError> {
        let Some(result) = self.parser.next_event() else {
            return Ok(Event::stream_end());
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

    /// Counts the memory of a new value whose innermost collection is at `depth`. Fails if the size
    /// or the depth exceeds its limit.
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
        let bytes_before = self.bytes;
        let tags_before = self.tags.len();
        let anchor = event.anchor_id();
        let text_bytes = event.scalar().map_or(0, |(text, _)| text.len());
        self.reserve(VALUE_BYTES + text_bytes, depth)?;

        if let Some(tag) = event.tag().map(Tag::original)
            && is_custom_tag(&tag)
        {
            let tag = CustomTag {
                name: tag,
                line: self.position.line(),
                path: Vec::new(),
            };
            self.add_tag(tag, depth)?;
        }

        let (value, height) = match event {
            Event::Scalar {
                value, style, tag, ..
            } => (scalar(&value, style, tag.as_deref()), 0),
            Event::SequenceStart { .. } => self.sequence(depth)?,
            Event::MappingStart { .. } => self.mapping(depth)?,
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, depth)?,
            _ => return Err(self.error("expected a value")),
        };

        let tags = &self.tags[tags_before..];
        let is_own_reset =
            |tag: &CustomTag| tag.name == "!reset" && tag.path.len() == self.path.len();
        let node = Node {
            value,
            bytes: self.bytes - bytes_before,
            height,
            is_reset: tags.first().is_some_and(is_own_reset),
        };

        if let Some(id) = anchor {
            // An alias repeats the tags at another place, so their paths must start at this value.
            let mut tags = tags.to_vec();
            for tag in &mut tags {
                tag.path.drain(..self.path.len());
            }

            // The copy that is kept for aliases counts against the limit too.
            self.reserve(node.bytes, depth)?;
            let node = node.clone();
            self.anchors.insert(id, Anchor { node, tags });
        }
        Ok(node)
    }

    /// Records a tag whose path starts at the current value.
    fn add_tag(&mut self, mut tag: CustomTag, depth: usize) -> Result<(), YamlError> {
        tag.path.splice(..0, self.path.iter().cloned());

        let step_bytes = |step: &Step| match step {
            Step::Key(key) => VALUE_BYTES + key.len(),
            Step::Item | Step::Merge => VALUE_BYTES,
        };
        self.reserve(tag.path.iter().map(step_bytes).sum(), depth)?;

        self.tags.push(tag);
        Ok(())
    }

    /// Reads the value at `step` from a collection at `depth`.
    fn child(&mut self, step: Step, event: Event<'a>, depth: usize) -> Result<Node, YamlError> {
        self.path.push(step);
        let node = self.node(event, depth + 1);
        self.path.pop();
        node
    }

    /// Returns a copy of the anchored value `id`, and its height. Repeats the tags in it.
    fn alias(&mut self, id: usize, depth: usize) -> Result<(Value, usize), YamlError> {
        // An anchor is stored only when its value is complete.
        let Some(Anchor { node, tags }) = self.anchors.get(&id).cloned() else {
            return Err(self.error("an anchor contains itself"));
        };

        self.reserve(node.bytes, depth + node.height)?;
        for tag in tags {
            self.add_tag(tag, depth)?;
        }
        Ok((node.value, node.height))
    }

    /// Reads a list, and returns it with its height.
    fn sequence(&mut self, depth: usize) -> Result<(Value, usize), YamlError> {
        let mut items = Vec::new();
        let mut height = 0;

        loop {
            let item = match self.next_event()? {
                Event::SequenceEnd { .. } => return Ok((Value::Array(items), height + 1)),
                event => self.child(Step::Item, event, depth)?,
            };
            height = height.max(item.height);
            items.push(item.value);
        }
    }

    /// Reads a mapping, and returns it with its height. Its own keys take precedence over those
    /// that it inherits with `<<`.
    fn mapping(&mut self, depth: usize) -> Result<(Value, usize), YamlError> {
        let mut own = Map::new();
        let mut inherited = Map::new();
        let mut height = 0;

        loop {
            let key_event = self.next_event()?;
            if matches!(key_event, Event::MappingEnd { .. }) {
                break;
            }

            let key_position = self.position;
            let is_merge = matches!(key_event.scalar(), Some(("<<", ScalarStyle::Plain { .. })));
            let key = self.key(key_event, depth + 1)?;

            let value_event = self.next_event()?;
            let step = match is_merge {
                true => Step::Merge,
                false => Step::Key(key.clone()),
            };
            let entry = self.child(step, value_event, depth)?;
            height = height.max(entry.height);

            if is_merge {
                inherit(&mut inherited, entry.value, key_position)?;
            } else if own.contains_key(&key) {
                return Err(YamlError::new(key_position, format!("duplicate key {key}")));
            } else if !entry.is_reset {
                own.insert(key, entry.value);
            }
        }

        inherited.extend(own);
        Ok((Value::Object(inherited), height + 1))
    }

    /// Reads the key that starts with `event`. A scalar is used as written, even if it looks like a
    /// number. An alias must refer to a string.
    fn key(&mut self, event: Event<'a>, depth: usize) -> Result<String, YamlError> {
        let position = self.position;
        let written = event.scalar().map(|(text, _)| text.to_owned());
        let node = self.node(event, depth)?;

        match (written, node.value) {
            (Some(key), _) | (None, Value::String(key)) => Ok(key),
            _ => Err(YamlError::new(position, "expected a string as the key")),
        }
    }
}

/// Adds the entries of `value`, which follows a `<<` key at `position`, to `inherited`.
fn inherit(
    inherited: &mut Map<String, Value>,
    value: Value,
    position: Marker,
) -> Result<(), YamlError> {
    let sources = match value {
        Value::Array(sources) => sources,
        source => vec![source],
    };

    // The first mapping in a list takes precedence.
    for source in sources.into_iter().rev() {
        let Value::Object(source) = source else {
            let reason = "expected a mapping or a list of mappings after <<";
            return Err(YamlError::new(position, reason));
        };
        inherited.extend(source);
    }
    Ok(())
}

/// Returns true for a tag that YAML itself does not define, such as `!reset`.
fn is_custom_tag(tag: &str) -> bool {
    tag != "!" && !tag.starts_with("!!")
}

/// Returns the value of a scalar. It is a string unless the scalar is unquoted or has a type tag.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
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

/// Parses a timestamp and formats it as Go does: `2024-1-2` is `2024-01-02 00:00:00 +0000 UTC`.
fn timestamp(text: &str) -> Option<String> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0"));
    let time = time.trim_start();
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));

    // A time after a `T` requires a zone, and a time after a space must not have one.
    let requires_zone = text.contains(['T', 't']);
    let has_zone = !zone.is_empty();
    if has_zone != requires_zone {
        return None;
    }

    let date = parse_date(date)?;
    let time = parse_time(time)?;
    let zone = format_zone(zone)?;
    Some(format!("{date} {time} {zone}"))
}

/// Parses a date such as `2024-01-02` or `2024-1-2`.
fn parse_date(text: &str) -> Option<jiff::civil::Date> {
    let [year, month, day] = *text.split('-').collect::<Vec<_>>() else {
        return None;
    };
    if year.len() != 4 || !is_digits(year) {
        return None;
    }

    jiff::civil::Date::new(year.parse().ok()?, two_digits(month)?, two_digits(day)?).ok()
}

/// Parses a time such as `3:4:5` or `03:04:05.60`.
fn parse_time(text: &str) -> Option<jiff::civil::Time> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let [hour, minute, second] = *whole.split(':').collect::<Vec<_>>() else {
        return None;
    };
    if !is_digits(fraction) {
        return None;
    }

    // Pad or cut the fraction to nine digits.
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    jiff::civil::Time::new(
        two_digits(hour)?,
        two_digits(minute)?,
        two_digits(second)?,
        nanos,
    )
    .ok()
}

/// Formats a zone as Go does, as an offset and a name: `+02:00` is `+0200 +0200`.
fn format_zone(zone: &str) -> Option<String> {
    if matches!(zone, "" | "Z" | "+00:00" | "-00:00") {
        return Some("+0000 UTC".to_owned());
    }

    let unsigned = zone.strip_prefix(['+', '-'])?;
    if unsigned.len() != "HH:MM".len() {
        return None;
    }

    let sign = &zone[..1];
    let (hours, minutes) = unsigned.split_once(':')?;
    let offset = format!("{sign}{:02}{:02}", two_digits(hours)?, two_digits(minutes)?);
    Some(format!("{offset} {offset}"))
}

/// Parses a number of one or two digits.
fn two_digits(text: &str) -> Option<i8> {
    if text.len() > 2 || !is_digits(text) {
        return None;
    }
    text.parse().ok()
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn value(text: &str) -> Value {
        parse(text, 1).unwrap().remove(0).value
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
            assert!(parse(invalid, 1).is_err(), "{invalid}");
        }
    }

    #[test]
    fn error_names_a_no_break_space() {
        let error = parse("a: 1\nb:\u{a0}2\nc: 3\n", 1).err().unwrap();

        assert!(
            error.to_string().contains("line 2 has a no-break space"),
            "{error}"
        );
    }

    #[test]
    fn aliases_are_limited_by_size_and_depth() {
        let chain = |value: &dyn Fn(String) -> String| {
            let lines = (1..20).map(|n| format!("a{n}: &a{n} {}\n", value(format!("*a{}", n - 1))));
            parse(&format!("a0: &a0 x\n{}", lines.collect::<String>()), 1)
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
        assert!(parse("&a [*a]", 1).is_err());
        assert!(parse(&format!("[&a x, {}]", "*a, ".repeat(10_000)), 1).is_ok());
    }
}
