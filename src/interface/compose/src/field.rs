//! Typed access to the values of a Compose file.
//!
//! Each value carries its path for errors and warnings. Numbers and booleans may also be strings,
//! because they can come from variables.

use crate::error::{ComposeError, KeyError};
use crate::syntax::ShellWords;
use crate::yaml::format_number;
use peer_model::units::{Bytes, NanoCpus, Nanos, parse_bool};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::LazyLock;

/// A value in a Compose file and its location.
#[derive(Debug, Clone)]
pub struct Field<'a> {
    /// Path of the value, such as `services.web.deploy`.
    pub path: String,
    /// The value, after variable interpolation.
    pub value: &'a Value,
}

impl<'a> Field<'a> {
    /// Creates a field for the value at `path`.
    pub fn new(path: impl Into<String>, value: &'a Value) -> Self {
        Self {
            path: path.into(),
            value,
        }
    }

    /// Replaces a null value with an empty mapping.
    pub fn or_empty_mapping(self) -> Self {
        static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));

        if self.value.is_null() {
            Self::new(self.path, &EMPTY)
        } else {
            self
        }
    }

    /// Returns an error that starts with this field's path.
    pub fn error(&self, reason: impl Into<KeyError>) -> ComposeError {
        ComposeError::Key(self.path.clone(), reason.into())
    }

    /// Returns the value under `key`, or `None` if it is missing or null.
    pub fn get(&self, key: &str) -> Option<Field<'a>> {
        let value = self.value.get(key).filter(|value| !value.is_null())?;
        Some(self.child(key, value))
    }

    /// Creates the field for a value under `key` of this mapping.
    fn child(&self, key: &str, value: &'a Value) -> Field<'a> {
        if self.path.is_empty() {
            return Self::new(key, value);
        }
        Self::new(format!("{}.{key}", self.path), value)
    }

    /// Converts the value under `key` with `read`. Returns `None` if it is missing or null.
    pub fn optional<T>(
        &self,
        key: &str,
        read: impl FnOnce(&Self) -> Result<T, ComposeError>,
    ) -> Result<Option<T>, ComposeError> {
        self.get(key).as_ref().map(read).transpose()
    }

    /// Returns the items of the list under `key`, or no items if it is missing or null.
    pub fn optional_items(&self, key: &str) -> Result<Vec<Self>, ComposeError> {
        Ok(self.optional(key, Self::items)?.unwrap_or_default())
    }

    /// Like [`Self::optional_items`], but a single value becomes a list with one item.
    pub fn one_or_many(&self, key: &str) -> Result<Vec<Self>, ComposeError> {
        match self.get(key) {
            Some(list) if list.value.is_array() => list.items(),
            Some(single) => Ok(vec![single]),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the value as a mapping.
    pub fn map(&self) -> Result<&'a Map<String, Value>, ComposeError> {
        self.value
            .as_object()
            .ok_or_else(|| self.error(KeyError::ExpectedMapping))
    }

    /// Fails unless the value is a mapping. [`Self::get`] finds no key in any other value.
    pub fn expect_mapping(&self) -> Result<(), ComposeError> {
        self.map().map(|_| ())
    }

    /// Returns the entries of a mapping, sorted by key.
    pub fn entries(&self) -> Result<Vec<(&'a str, Field<'a>)>, ComposeError> {
        let mut entries = Vec::new();
        for (key, value) in self.map()? {
            entries.push((key.as_str(), self.child(key, value)));
        }
        Ok(entries)
    }

    /// Returns the items of a list.
    pub fn items(&self) -> Result<Vec<Field<'a>>, ComposeError> {
        let Some(list) = self.value.as_array() else {
            return Err(self.error(KeyError::ExpectedList));
        };

        let mut items = Vec::new();
        for (index, value) in list.iter().enumerate() {
            items.push(Self::new(format!("{}[{index}]", self.path), value));
        }
        Ok(items)
    }

    /// Returns a string, number or boolean as a string.
    pub fn text(&self) -> Result<String, ComposeError> {
        match self.value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(number) => Ok(format_number(number)),
            Value::Bool(flag) => Ok(flag.to_string()),
            _ => Err(self.error(KeyError::ExpectedString)),
        }
    }

    /// Returns the string under `key`, or `None` if it is missing, null or empty. An empty string
    /// often comes from an unset variable, and Docker treats it as missing.
    pub fn non_empty(&self, key: &str) -> Result<Option<String>, ComposeError> {
        let text = self.optional(key, Self::text)?;
        Ok(text.filter(|text| !text.is_empty()))
    }

    /// Returns the arguments of a command. A string is split into words as by the docker CLI, and a
    /// list is used unchanged.
    pub fn words(&self) -> Result<Vec<String>, ComposeError> {
        if self.value.is_array() {
            return self.texts();
        }

        let ShellWords(words) = self.text()?.parse().map_err(|reason| self.error(reason))?;
        Ok(words)
    }

    /// Parses the value with [`FromStr`], ignoring surrounding whitespace.
    pub fn parsed<T: FromStr>(&self) -> Result<T, ComposeError>
    where
        T::Err: Into<KeyError>,
    {
        let text = self.text()?;
        text.trim().parse().map_err(|reason: T::Err| {
            self.error(KeyError::Unparsable(text, Box::new(reason.into())))
        })
    }

    /// Returns the value as a non-negative integer. As in Docker, a YAML number loses its fraction.
    pub fn number(&self) -> Result<u64, ComposeError> {
        let text = match self.value.as_f64() {
            Some(float) if self.value.is_f64() => float.trunc().to_string(),
            _ => self.text()?,
        };

        text.trim()
            .parse()
            .map_err(|_| self.error(KeyError::NotAnInteger(text)))
    }

    /// Returns a file mode. A string is parsed as octal, as in Docker Compose. A YAML number is
    /// used unchanged.
    pub fn mode(&self) -> Result<u32, ComposeError> {
        let mode = match self.value {
            Value::String(text) => {
                u32::from_str_radix(text.trim().trim_start_matches("0o"), 8).ok()
            }
            _ => u32::try_from(self.number()?).ok(),
        };

        let text = self.text()?;
        mode.ok_or_else(|| self.error(KeyError::InvalidFileMode(text)))
    }

    /// Returns a duration in nanoseconds. As in Docker Compose, it may start with weeks and days.
    pub fn nanos(&self) -> Result<u64, ComposeError> {
        let text = self.text()?;
        self.parsed()
            .map(|Nanos(nanos)| nanos)
            .or_else(|error| long_duration(text.trim()).ok_or(error))
    }

    /// Returns a size in bytes.
    pub fn bytes(&self) -> Result<u64, ComposeError> {
        Ok(self.quantity::<Bytes>()?.0)
    }

    /// Returns a CPU count in billionths of a CPU.
    pub fn nano_cpus(&self) -> Result<u64, ComposeError> {
        Ok(self.quantity::<NanoCpus>()?.0)
    }

    /// Like [`Self::parsed`], but the number before the unit may also be `+1`, `1e3` or `1/2`.
    fn quantity<T: FromStr>(&self) -> Result<T, ComposeError>
    where
        T::Err: Into<KeyError>,
    {
        let text = self.text()?;
        self.parsed().or_else(|error| {
            let quantity = to_decimal_quantity(&text).and_then(|decimal| decimal.parse().ok());
            quantity.ok_or(error)
        })
    }

    /// Returns the string under `key` as an enum of the API, or `None` if it is missing or empty.
    /// An unknown name is kept, for the agent to reject.
    pub fn keyword<T: for<'t> From<&'t str>>(&self, key: &str) -> Result<Option<T>, ComposeError> {
        Ok(self.non_empty(key)?.map(|text| T::from(&text)))
    }

    /// Returns the value as a finite, non-negative number.
    pub fn ratio(&self) -> Result<f64, ComposeError> {
        let text = self.text()?;
        match text.trim().parse::<f64>() {
            Ok(number) if number.is_finite() && number >= 0.0 => Ok(number),
            _ => Err(self.error(KeyError::NotANumber(text))),
        }
    }

    /// Returns the value as a boolean. Also accepts `yes`, `no`, `on`, `off`, `y` and `n`.
    pub fn boolean(&self) -> Result<bool, ComposeError> {
        if let Value::Bool(flag) = self.value {
            return Ok(*flag);
        }

        match self.text()?.to_ascii_lowercase().as_str() {
            "yes" | "on" | "y" => Ok(true),
            "no" | "off" | "n" => Ok(false),
            text => parse_bool(text).map_err(|reason| self.error(reason)),
        }
    }

    /// Returns a list of strings. A single value becomes a list with one item.
    pub fn texts(&self) -> Result<Vec<String>, ComposeError> {
        match self.value {
            Value::Array(_) => self.items()?.iter().map(Field::text).collect(),
            _ => Ok(vec![self.text()?]),
        }
    }

    /// Returns the key-value pairs of `[A=1, B]` or `{A: 1, B: null}`.
    pub fn pairs(&self) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
        let mut pairs = BTreeMap::new();

        if self.value.is_object() {
            for (key, field) in self.entries()? {
                let value = match field.value {
                    Value::Null => None,
                    _ => Some(field.text()?),
                };
                pairs.insert(key.to_owned(), value);
            }
            return Ok(pairs);
        }

        for item in self.items()? {
            let text = item.text()?;
            match text.split_once('=') {
                Some((key, value)) => pairs.insert(key.to_owned(), Some(value.to_owned())),
                None => pairs.insert(text, None),
            };
        }
        Ok(pairs)
    }

    /// Like [`Self::pairs`], but a missing value becomes the empty string.
    pub fn labels(&self) -> Result<BTreeMap<String, String>, ComposeError> {
        Ok(self
            .pairs()?
            .into_iter()
            .map(|(key, value)| (key, value.unwrap_or_default()))
            .collect())
    }

    /// Returns a mapping with its keys in lower case, because Docker matches some in any case.
    pub fn lenient_map(&self) -> Result<Value, ComposeError> {
        let mut map = Map::new();
        for (key, value) in self.map()? {
            map.insert(key.to_lowercase(), value.clone());
        }
        Ok(Value::Object(map))
    }
}

/// Parses a duration such as `1w2d3h` to nanoseconds.
fn long_duration(text: &str) -> Option<u64> {
    // `Nanos` has no weeks or days. The first number is parsed as hours, and then multiplied.
    let (end, hours_per_unit) = match (text.find('w'), text.find('d')) {
        (Some(end), _) => (end, 7 * 24),
        (None, Some(end)) => (end, 24),
        (None, None) => return text.parse().ok().map(|Nanos(nanos)| nanos),
    };

    let number = &text[..end];

    // The text before the unit must be one number, and not a duration such as `1m2`.
    number.parse::<f64>().ok()?;
    let Nanos(as_hours) = format!("{number}h").parse().ok()?;

    let rest = match &text[end + 1..] {
        "" => 0,
        // Only one more `w` or `d` may follow, which bounds the recursion.
        rest if rest.matches(['w', 'd']).count() > 1 => return None,
        rest => long_duration(rest)?,
    };
    as_hours.checked_mul(hours_per_unit)?.checked_add(rest)
}

/// Rewrites a quantity such as `1/2`, `+1g` or `1e3k` with a plain decimal number before the unit.
fn to_decimal_quantity(text: &str) -> Option<String> {
    let number = text.trim_end_matches(|c: char| c.is_alphabetic() || c == ' ');
    let unit = &text[number.len()..];

    let (dividend, divisor) = number.split_once('/').unwrap_or((number, "1"));
    let quotient = dividend.parse::<f64>().ok()? / divisor.parse::<f64>().ok()?;
    Some(format!("{quotient}{unit}"))
}

/// Returns the known key that is closest to a misspelled one, if any is close enough.
pub fn suggest_key(key: &str, known: &[&str]) -> Option<String> {
    let max_distance = if key.chars().count() < 4 { 1 } else { 2 };
    let candidates = known
        .iter()
        .map(|known| (strsim::osa_distance(key, known), *known))
        .filter(|(distance, _)| *distance <= max_distance);
    candidates.min().map(|(_, known)| known.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestion_is_given_only_for_similar_keys() {
        let known = ["image", "ports", "dns", "tty", "environment"];
        for (key, expected) in [
            ("imag", Some("image")),
            ("iamge", Some("image")),
            ("port", Some("ports")),
            ("enviroment", Some("environment")),
            ("dn", Some("dns")),
            ("env", None),
            ("ps", None),
            ("tier", None),
        ] {
            assert_eq!(suggest_key(key, &known).as_deref(), expected, "{key}");
        }
    }
}
