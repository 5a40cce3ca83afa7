//! The check of a Compose file's keys. A table gives each key its *fate*: whether a deploy applies,
//! ignores or refuses it.
//!
//! Invariant: every key of Docker Compose's schema has a row in [`table`], or lies below a key that
//! is not applied. The conversion therefore reads only the keys that it applies.
//!
//! A *place* is a key path in which `*` stands for a name, such as `services.*.build`. The table
//! has one [`Section`] of rows for each place with fixed keys.

#[cfg(test)]
mod reference;
mod table;

use crate::context::{Context, LoadReport, UnknownKey};
use crate::dialect::{Dialect, Rule};
use crate::error::KeyError;
use crate::field::{Field, suggest_key};
use serde_json::Value;
use table::SECTIONS;

/// The place of the top-level keys.
pub const TOP_LEVEL: &str = "";

/// What a deploy does with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The key means the same as in Docker.
    Applied,
    /// The conversion applies the key in this way, and reports the values that it cannot apply.
    Adapted(&'static str),
    /// Nothing is printed, because leaving the key out has no consequence, for this reason.
    NoEffect(&'static str),
    /// A warning names this consequence.
    LeftOut(&'static str),
    /// The key is a limit that peer cannot apply. A deploy that adds it fails with this reason.
    Unenforced(&'static str),
    /// The deploy fails with this reason and advice.
    Refused(&'static str),
}

/// The cases in which a row applies.
#[derive(Clone, Copy)]
enum Case {
    Always,
    /// The command is `peer stack deploy`.
    InStack,
    /// The value is one of these words, which are separated by spaces.
    Value(&'static str),
    /// The value is one of these words, and the service has no `build`.
    ValueWithoutBuild(&'static str),
    /// An entry has the form `NAME:ALIAS`.
    WithAlias,
    /// Both [`Self::InStack`] and [`Self::WithAlias`].
    WithAliasInStack,
}

impl Case {
    fn holds(self, field: &Field<'_>, parent: &Field<'_>, dialect: Dialect) -> bool {
        match self {
            Self::Always => true,
            // Only `peer deploy` has this rule.
            Self::InStack => !dialect.has(Rule::AppliesKeysOfCompose),
            Self::Value(words) => is_one_of(field, words),
            // `extract_builds` has replaced each `build` with a null, so only a missing key means
            // that there is none.
            Self::ValueWithoutBuild(words) => {
                is_one_of(field, words) && parent.value.get("build").is_none()
            }
            Self::WithAlias => has_alias(field),
            Self::WithAliasInStack => !dialect.has(Rule::AppliesKeysOfCompose) && has_alias(field),
        }
    }
}

fn is_one_of(field: &Field<'_>, words: &str) -> bool {
    let text = field.text().unwrap_or_default();
    words.split(' ').any(|word| word == text)
}

fn has_alias(field: &Field<'_>) -> bool {
    let entries = field.texts().unwrap_or_default();
    let mut pairs = entries.iter().filter_map(|entry| entry.split_once(':'));
    pairs.any(|(name, alias)| name != alias)
}

/// The fate of some keys. The first row whose case holds decides.
struct Row {
    /// The keys, separated by spaces.
    keys: &'static str,
    case: Case,
    fate: Fate,
}

/// The keys of one kind of mapping.
struct Section {
    /// The key paths of such mappings. `*` stands for a name, and an item has the path of its list.
    places: &'static [&'static str],
    rows: &'static [Row],
}

impl Section {
    fn at(place: &str) -> Option<&'static Self> {
        SECTIONS
            .iter()
            .find(|section| section.places.contains(&place))
    }

    fn keys(&self) -> impl Iterator<Item = &'static str> {
        self.rows.iter().flat_map(|row| row.keys.split(' '))
    }

    fn rows_of(&self, key: &str) -> impl Iterator<Item = &'static Row> {
        let rows = self.rows.iter();
        rows.filter(move |row| row.keys.split(' ').any(|known| known == key))
    }
}

/// Returns the place of `key` in a mapping at `place`.
fn place_of(place: &str, key: &str) -> String {
    if place == TOP_LEVEL {
        key.to_owned()
    } else {
        format!("{place}.{key}")
    }
}

/// Records the unknown, left-out and refused keys in `field` and below it. `place` is its path in
/// the table, such as `services.*.build`. The conversion reports values of a wrong type.
pub fn check(field: &Field<'_>, place: &str, context: &Context<'_>, report: &mut LoadReport) {
    for item in field.items().unwrap_or_default() {
        check(&item, place, context, report);
    }

    for (key, child) in field.entries().unwrap_or_default() {
        let Some(section) = Section::at(place) else {
            // The user chooses the keys here, such as the names of services.
            check(&child, &place_of(place, "*"), context, report);
            continue;
        };
        // Compose files may have any extension key.
        if key.starts_with("x-") {
            continue;
        }

        let key = if table::ANY_CASE.contains(&place) {
            key.to_lowercase()
        } else {
            key.to_owned()
        };
        let mut rows = section.rows_of(&key);
        let Some(row) = rows.find(|row| row.case.holds(&child, field, context.dialect)) else {
            let suggestion = suggest_key(&key, &Vec::from_iter(section.keys()));
            let path = child.path;
            report.unknown.push(UnknownKey { path, suggestion });
            continue;
        };
        if is_empty(child.value) {
            continue;
        }

        match row.fate {
            Fate::Applied | Fate::Adapted(_) => {
                check(&child, &place_of(place, &key), context, report);
            }
            Fate::NoEffect(_) => {}
            Fate::LeftOut(consequence) => {
                report.warn(&child.path, format!("left out, so {consequence}"));
            }
            Fate::Unenforced(reason) => {
                report.warn(&child.path, "this limit is not applied");
                report.unenforced.insert(child.path, reason);
            }
            Fate::Refused(reason) => report.refused.push(child.error(KeyError::Refused(reason))),
        }
    }
}

/// Returns true for a value that sets nothing. An empty string often comes from a variable.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}
