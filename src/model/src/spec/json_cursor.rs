//! A JSON cursor that tracks its path, so that every error names the field as Docker's API does.
//!
//! It follows the rules of Go's JSON decoder, which Docker's clients rely on:
//!
//! - Null is the same as absent, and an absent field has its zero value.
//! - Unknown keys are ignored.
//! - If no key matches exactly, keys match regardless of case (`HealthCheck` matches
//!   `Healthcheck`).

use super::SpecError;
use peer_api_types::{Warning, WarningCode};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

/// A position in a JSON document: its path, and its value if there is one. The accessors return an
/// error if the value has the wrong type.
pub(super) struct JsonCursor<'j> {
    path: String,
    value: Option<&'j Value>,
}

/// Finds `key` in `map` as Go's decoder does: an exact match first, then a case-insensitive one.
pub(super) fn find_key<'m>(map: &'m Map<String, Value>, key: &str) -> Option<&'m str> {
    let exact = map.get_key_value(key).map(|(key, _)| key);
    exact.or_else(|| map.keys().find(|k| k.eq_ignore_ascii_case(key))).map(String::as_str)
}

/// Quotes user input for an error message and truncates it to 80 characters.
pub(super) fn quoted(text: &str) -> String {
    const MAX_CHARS: usize = 80;
    match text.char_indices().nth(MAX_CHARS) {
        Some((cut, _)) => format!("{:?}...", &text[..cut]),
        None => format!("{text:?}"),
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

impl<'j> JsonCursor<'j> {
    /// Returns a cursor at the root of a document.
    pub fn root(value: &'j Value) -> Self {
        Self::new(String::new(), Some(value))
    }

    fn new(path: String, value: Option<&'j Value>) -> Self {
        Self { path, value: value.filter(|v| !v.is_null()) }
    }

    /// Returns an error for this field.
    pub fn error(&self, reason: impl ToString) -> SpecError {
        let field = if self.path.is_empty() { "ServiceSpec".to_owned() } else { self.path.clone() };
        SpecError { field, reason: reason.to_string() }
    }

    fn type_error(&self, expected: &str) -> SpecError {
        self.error(format!("expected {expected}, found {}", self.value.map_or("nothing", type_name)))
    }

    /// Returns a warning for this field.
    pub fn warning(&self, code: WarningCode, reason: &str) -> Warning {
        Warning::for_field(code, &self.path, reason)
    }

    /// Returns true if the field exists and is not null.
    pub fn is_present(&self) -> bool {
        self.value.is_some()
    }

    /// Returns true if the field is an object, even an empty one. Docker selects a service mode
    /// this way.
    pub fn is_object(&self) -> Result<bool, SpecError> {
        Ok(self.object()?.is_some())
    }

    /// Returns true if the value differs from the zero value of its type.
    pub fn is_set(&self) -> bool {
        match self.value {
            None | Some(Value::Null) => false,
            Some(Value::Bool(b)) => *b,
            Some(Value::Number(n)) => n.as_f64() != Some(0.0),
            Some(Value::String(s)) => !s.is_empty(),
            Some(Value::Array(a)) => !a.is_empty(),
            Some(Value::Object(o)) => !o.is_empty(),
        }
    }

    /// Returns a "not supported yet" error if the field is set. `feature` must end with "is" or
    /// "are".
    pub fn reject_if_set(&self, feature: &str) -> Result<(), SpecError> {
        if self.is_set() { Err(self.error(format!("{feature} not supported yet"))) } else { Ok(()) }
    }

    fn object(&self) -> Result<Option<&'j Map<String, Value>>, SpecError> {
        match self.value {
            None => Ok(None),
            Some(Value::Object(map)) => Ok(Some(map)),
            Some(_) => Err(self.type_error("an object")),
        }
    }

    /// Returns a cursor at the member `key`. The member is absent if this object is absent.
    pub fn field(&self, key: &str) -> Result<JsonCursor<'j>, SpecError> {
        let value = self.object()?.and_then(|map| map.get(find_key(map, key)?));
        let path = if self.path.is_empty() { key.to_owned() } else { [self.path.as_str(), ".", key].concat() };
        Ok(JsonCursor::new(path, value))
    }

    /// Returns a cursor for each element of an array. An absent array is empty.
    pub fn items(&self) -> Result<Vec<JsonCursor<'j>>, SpecError> {
        match self.value {
            None => Ok(Vec::new()),
            Some(Value::Array(list)) => Ok(list
                .iter()
                .enumerate()
                .map(|(i, value)| JsonCursor::new(format!("{}[{i}]", self.path), Some(value)))
                .collect()),
            Some(_) => Err(self.type_error("a list")),
        }
    }

    /// Returns the string, which is empty if the field is absent. Rejects NUL characters, because
    /// system calls do not accept them.
    pub fn text(&self) -> Result<&'j str, SpecError> {
        match self.value {
            None => Ok(""),
            Some(Value::String(text)) if text.contains('\0') => Err(self.error("must not contain a NUL character")),
            Some(Value::String(text)) => Ok(text),
            Some(_) => Err(self.type_error("a string")),
        }
    }

    /// Returns the string, or `None` if it is absent or empty.
    pub fn optional_text(&self) -> Result<Option<String>, SpecError> {
        Ok(Some(self.text()?).filter(|t| !t.is_empty()).map(str::to_owned))
    }

    /// Returns an array of strings.
    pub fn texts(&self) -> Result<Vec<String>, SpecError> {
        self.items()?.iter().map(|item| item.text().map(str::to_owned)).collect()
    }

    /// Returns an array of strings, and rejects empty strings.
    pub fn non_empty_texts(&self) -> Result<Vec<String>, SpecError> {
        for item in self.items()? {
            if item.text()?.is_empty() {
                return Err(item.error("must not be empty"));
            }
        }
        self.texts()
    }

    /// Returns an object with string values. Rejects empty keys and NUL characters.
    pub fn text_map(&self) -> Result<BTreeMap<String, String>, SpecError> {
        let mut out = BTreeMap::new();
        for (key, value) in self.object()?.into_iter().flatten() {
            let entry = JsonCursor::new(format!("{}[{key:?}]", self.path), Some(value));
            if key.is_empty() {
                return Err(self.error("a key must not be empty"));
            }
            if key.contains('\0') {
                return Err(entry.error("a key must not contain a NUL character"));
            }
            out.insert(key.clone(), entry.text()?.to_owned());
        }
        Ok(out)
    }

    /// Returns the boolean, or false if it is absent.
    pub fn flag(&self) -> Result<bool, SpecError> {
        Ok(self.optional_flag()?.unwrap_or(false))
    }

    /// Returns the boolean, or `None` if it is absent.
    pub fn optional_flag(&self) -> Result<Option<bool>, SpecError> {
        match self.value {
            None => Ok(None),
            Some(Value::Bool(b)) => Ok(Some(*b)),
            Some(_) => Err(self.type_error("true or false")),
        }
    }

    /// Returns the signed integer, or `None` if it is absent.
    pub fn optional_integer(&self) -> Result<Option<i64>, SpecError> {
        match self.value {
            None => Ok(None),
            Some(Value::Number(n)) => match n.as_i64() {
                Some(i) => Ok(Some(i)),
                None if n.is_u64() => Err(self.error(format!("{n} is too large: the maximum is {}", i64::MAX))),
                None => Err(self.error(format!("expected a whole number, found {n}"))),
            },
            Some(_) => Err(self.type_error("a whole number")),
        }
    }

    /// Returns an integer from 0 to `max`, or `None` if it is absent.
    pub fn optional_count(&self, max: u64) -> Result<Option<u64>, SpecError> {
        let Some(Value::Number(number)) = self.value else { return self.optional_integer().map(|_| None) };
        match number.as_u64() {
            Some(n) if n <= max => Ok(Some(n)),
            Some(n) => Err(self.error(format!("{n} is too large: expected at most {max}"))),
            None if number.as_i64().is_some() => Err(self.error(format!("{number} is negative: expected 0 or more"))),
            None => Err(self.error(format!("expected a whole number, found {number}"))),
        }
    }

    /// Returns an integer from 0 to `max`, or 0 if it is absent.
    pub fn count(&self, max: u64) -> Result<u64, SpecError> {
        Ok(self.optional_count(max)?.unwrap_or(0))
    }

    /// Returns an integer that fits in a `u32`, or 0 if it is absent.
    pub fn count_u32(&self) -> Result<u32, SpecError> {
        // The limit passed to `count` ensures that the conversion succeeds.
        Ok(u32::try_from(self.count(u64::from(u32::MAX))?).unwrap_or(u32::MAX))
    }

    /// Returns a number from 0 to 1, or 0 if it is absent.
    pub fn ratio(&self) -> Result<f64, SpecError> {
        let Some(value) = self.value else { return Ok(0.0) };
        let ratio = value.as_f64().ok_or_else(|| self.type_error("a number"))?;
        if (0.0..=1.0).contains(&ratio) {
            Ok(ratio)
        } else {
            Err(self.error(format!("{ratio} is out of range: expected 0 to 1")))
        }
    }

    /// Returns a duration given in nanoseconds, as Go encodes it, or `None` if it is absent.
    pub fn optional_duration(&self) -> Result<Option<Duration>, SpecError> {
        if let Some(Value::String(text)) = self.value {
            return Err(self.error(format!("expected nanoseconds as a number, found {}", quoted(text))));
        }
        match self.optional_integer()? {
            None => Ok(None),
            Some(ns) => match u64::try_from(ns) {
                Ok(ns) => Ok(Some(Duration::from_nanos(ns))),
                Err(_) => Err(self.error(format!("{ns} ns is negative: expected 0 or more"))),
            },
        }
    }

    /// Returns the value for one of the keywords in `choices`. An absent or empty string selects
    /// the first. As in Docker, case is ignored and `_` matches `-`.
    pub fn keyword<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, SpecError> {
        let text = self.text()?;
        let normalized = text.to_ascii_lowercase().replace('_', "-");
        let found =
            choices.iter().find(|(keyword, _)| normalized == *keyword).or(choices.first().filter(|_| text.is_empty()));
        found.map(|(_, value)| *value).ok_or_else(|| {
            let known: Vec<&str> = choices.iter().map(|(keyword, _)| *keyword).collect();
            self.error(format!("unknown value {}: expected {}", quoted(text), known.join(" or ")))
        })
    }

    /// Returns the unparsed value.
    pub fn raw(&self) -> Option<&'j Value> {
        self.value
    }
}
