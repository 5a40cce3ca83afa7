//! A cursor over a canonical spec. It tracks its path, so that every error names the field as
//! Docker's API does.
//!
//! The canonical form has Docker's spelling and the right types, so the accessors cannot fail. An
//! absent field has its zero value.

use super::SpecError;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// A position in a canonical spec: its path, and its value or null.
pub(super) struct JsonCursor<'j> {
    path: String,
    value: &'j Value,
}

/// Quotes user input for an error message and truncates it to 80 characters.
pub(super) fn quoted(text: &str) -> String {
    const MAX_CHARS: usize = 80;

    match text.char_indices().nth(MAX_CHARS) {
        Some((cut, _)) => format!("{:?}...", &text[..cut]),
        None => format!("{text:?}"),
    }
}

impl<'j> JsonCursor<'j> {
    /// Returns a cursor at the root of a spec.
    pub fn root(value: &'j Value) -> Self {
        Self {
            path: String::new(),
            value,
        }
    }

    /// Returns an error for this field.
    pub fn error(&self, reason: impl ToString) -> SpecError {
        SpecError::new(&self.path, reason)
    }

    /// Returns true if the field exists and is not null.
    pub fn is_present(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns a cursor at the member `key`. The member is absent if this object is absent.
    pub fn field(&self, key: &str) -> JsonCursor<'j> {
        let path = if self.path.is_empty() {
            key.to_owned()
        } else {
            [self.path.as_str(), ".", key].concat()
        };

        JsonCursor {
            path,
            value: &self.value[key],
        }
    }

    /// Returns a cursor for each element of an array.
    pub fn items(&self) -> Vec<JsonCursor<'j>> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items
            .map(|(index, value)| JsonCursor {
                path: format!("{}[{index}]", self.path),
                value,
            })
            .collect()
    }

    pub fn text(&self) -> &'j str {
        self.value.as_str().unwrap_or_default()
    }

    /// Returns the string, or `None` if it is absent or empty.
    pub fn optional_text(&self) -> Option<String> {
        Some(self.text())
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    }

    pub fn texts(&self) -> Vec<String> {
        self.value
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect()
    }

    /// Returns an array of strings without its empty strings.
    pub fn non_empty_texts(&self) -> Vec<String> {
        self.texts()
            .into_iter()
            .filter(|text| !text.is_empty())
            .collect()
    }

    pub fn text_map(&self) -> BTreeMap<String, String> {
        let entries = self.value.as_object().into_iter().flatten();
        entries
            .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
            .collect()
    }

    pub fn flag(&self) -> bool {
        self.value.as_bool().unwrap_or_default()
    }

    pub fn integer(&self) -> i64 {
        self.value.as_i64().unwrap_or_default()
    }

    /// Returns the integer, or 0 if it is negative.
    pub fn count(&self) -> u64 {
        self.value.as_u64().unwrap_or_default()
    }

    /// Returns the integer, limited to the range of a `u32`.
    pub fn count_u32(&self) -> u32 {
        self.count().try_into().unwrap_or(u32::MAX)
    }

    /// Returns a duration given in nanoseconds, or `None` if it is absent. Fails if it is negative.
    pub fn duration(&self) -> Result<Option<Duration>, SpecError> {
        let nanos = self.integer();
        if nanos < 0 {
            return Err(self.error(format!("{nanos} ns is negative: expected 0 or more")));
        }

        Ok(self.value.as_u64().map(Duration::from_nanos))
    }

    /// Returns the unparsed value.
    pub fn raw(&self) -> &'j Value {
        self.value
    }
}
