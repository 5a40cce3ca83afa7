//! Builds values from the parser's events.
//!
//! It expands aliases within limits on size and depth, and records the places of custom tags. The
//! *depth* of a value is the number of collections around it. Its *height* is the number of levels
//! of collections inside it.

use super::scalar::scalar;
use super::{CustomTag, Document, Step, YamlError};
use granit_parser::{Event, Marker, Parser, ScalarStyle, StrInput, Tag};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Maximum memory for one document after its aliases are expanded.
const MAX_EXPANDED_BYTES: usize = 128 * 1024 * 1024;
/// Estimated memory for one value, without its text.
const VALUE_BYTES: usize = 128;
/// Maximum nesting of collections after the aliases are expanded.
const MAX_DEPTH: usize = 128;

/// Parses up to `max_documents` documents. Unlike the parent module's `parse`, it does not repair
/// text that the parser rejects.
pub(super) fn parse_strictly(text: &str, max_documents: usize) -> Result<Vec<Document>, YamlError> {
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
        // A tag with a longer path belongs to a value inside this one.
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
                // A key with `!reset` is omitted. Its recorded tag removes the value of earlier
                // files.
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
