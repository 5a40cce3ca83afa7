//! Reads YAML into an untyped tree, with the same result as the docker CLI.
//!
//! The docker CLI uses go-yaml v3, whose scalars follow neither YAML 1.1 nor 1.2: `0400` is octal
//! and `2024-01-02` is a timestamp, but `yes` is a string. These values end up in containers'
//! environments, so this module resolves them itself and uses a library only for the syntax.
//!
//! `reader` builds the tree, `scalar` and `timestamp` resolve its values, and `repair` corrects the
//! syntax errors that go-yaml tolerates.

mod reader;
mod repair;
mod scalar;
mod timestamp;

pub use scalar::format_number;

use granit_parser::{ErrorKind, Marker};
use reader::parse_strictly;
use repair::repair;
use serde_json::Value;

/// Maximum number of syntax errors that [`repair()`] corrects in one file.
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Number, json};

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
