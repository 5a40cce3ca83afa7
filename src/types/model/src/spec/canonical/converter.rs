//! The conversion of a client's JSON to the canonical form, field by field along the schema.
//!
//! The *canonical form* is the JSON that Swarm returns for a submitted spec. The *schema* starts at
//! `SERVICE_SPEC`. It gives each field a `Kind`, its type, and a `Presence`, which determines when
//! the output has the field. A *keyword* is a string with a fixed list of choices.

use super::input::Input;
use super::{CanonicalSpec, apply_related_defaults, is_empty};
use crate::limits::{MAX_PORTS, MAX_SPEC_BYTES};
use crate::spec::error::MAX_WARNINGS;
use crate::spec::json_cursor::quoted;
use crate::spec::schema::{Field, Kind, Matching, Presence, SERVICE_SPEC};
use crate::spec::{SpecError, SwarmError};
use crate::stacks::START_FIRST_LABEL;
use peer_api_types::{Warning, WarningCode};
use serde_json::{Map, Value, json};
use std::fmt::{self, Write};

/// No list may be longer than the list of ports. This bounds the memory that defaults can add.
const MAX_ITEMS: usize = MAX_PORTS;

/// Converts JSON according to the schema.
#[derive(Default)]
pub(super) struct Converter {
    /// The JSON path of the current value.
    path: String,
    warnings: Vec<Warning>,
}

impl Converter {
    pub(super) fn run(mut self, json: &str) -> Result<(CanonicalSpec, Vec<Warning>), SpecError> {
        if json.len() > MAX_SPEC_BYTES {
            return Err(self.error(format!(
                "{} bytes, more than the {MAX_SPEC_BYTES} allowed",
                json.len()
            )));
        }

        // serde_json's message ends with the line and column.
        let input: Input =
            serde_json::from_str(json).map_err(|error| self.error(format!("not JSON: {error}")))?;
        if !matches!(input, Input::Object(_)) {
            return Err(self.error("expected an object"));
        }

        let mut spec = self.convert(&[&input], SERVICE_SPEC)?;
        apply_related_defaults(&mut spec);
        keep_orders_unnamed(&input, &mut spec);

        let outer = &spec["Networks"];
        let inner = &spec["TaskTemplate"]["Networks"];
        if !outer.is_null() && !inner.is_null() && outer != inner {
            let reason = "has no effect, because TaskTemplate.Networks is set";
            self.warnings.push(Warning::for_field(
                WarningCode::NoEffect,
                "Networks",
                reason,
            ));
        }

        Ok((CanonicalSpec(spec), self.warnings))
    }

    /// Returns an error about the current value.
    fn error(&self, reason: impl ToString) -> SpecError {
        let field = if self.path.is_empty() {
            "ServiceSpec"
        } else {
            &self.path
        };

        SpecError::new(field, reason)
    }

    /// Adds a warning about the current value.
    fn warn(&mut self, reason: &str) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(Warning::for_field(
                WarningCode::NoEffect,
                &self.path,
                reason,
            ));
        }
    }

    /// Runs `action` with `step` appended to the path.
    fn at<T>(&mut self, step: fmt::Arguments<'_>, action: impl FnOnce(&mut Self) -> T) -> T {
        let length = self.path.len();
        // Writing to a string cannot fail.
        let _ = self.path.write_fmt(step);

        let result = action(self);
        self.path.truncate(length);
        result
    }

    /// Converts the values that the input has for one field. As in Go, objects are merged, and
    /// otherwise the last value wins. Returns the zero value if there are none.
    fn convert(&mut self, inputs: &[&Input], kind: Kind) -> Result<Value, SpecError> {
        let input = inputs.last().copied().filter(|input| !input.is_null());

        match (kind, input) {
            (Kind::Struct(fields), None | Some(Input::Object(_))) => {
                self.convert_struct(inputs, fields)
            }
            (Kind::TextMap, None | Some(Input::Object(_))) => self.convert_text_map(inputs),
            (Kind::List(kind), Some(Input::List(items))) => self.convert_list(items, *kind),

            // An absent value has the zero value of its type.
            (Kind::List(_), None) => Ok(json!([])),
            (Kind::Text, None) => Ok("".into()),
            (Kind::Flag, None) => Ok(false.into()),
            (Kind::Int | Kind::Uint | Kind::Uint32 | Kind::Float, None) => Ok(0.into()),
            (Kind::Keyword(choices, _), None) => Ok(choices[0].into()),

            (Kind::Text, Some(Input::Scalar(value @ Value::String(_))))
            | (Kind::Flag, Some(Input::Scalar(value @ Value::Bool(_)))) => Ok(value.clone()),
            (
                Kind::Int | Kind::Uint | Kind::Uint32 | Kind::Float,
                Some(Input::Scalar(Value::Number(number))),
            ) => convert_number(number, kind).map_err(|reason| self.error(reason)),
            (Kind::Keyword(choices, matching), Some(Input::Scalar(Value::String(text)))) => self
                .convert_keyword(text, choices, matching)
                .map(Value::from),

            (Kind::Discarded, _) => {
                if input.is_some_and(|input| !input.is_default()) {
                    self.warn("ignored: it has no effect on a service");
                }
                Ok(Value::Null)
            }
            (_, Some(input)) => Err(self.error(format!(
                "expected {}, found {}",
                expected(kind),
                input.type_name()
            ))),
        }
    }

    /// Merges objects whose values are strings.
    fn convert_text_map(&mut self, objects: &[&Input]) -> Result<Value, SpecError> {
        let mut map = Map::new();
        for (key, input) in objects.iter().flat_map(|object| object.members()) {
            let text = self.at(format_args!("[{key:?}]"), |this| {
                this.convert(&[input], Kind::Text)
            })?;
            map.insert(key.clone(), text);
        }
        Ok(Value::Object(map))
    }

    fn convert_list(&mut self, items: &[Input], kind: Kind) -> Result<Value, SpecError> {
        if items.len() > MAX_ITEMS {
            return Err(self.error(format!(
                "{} entries, more than the {MAX_ITEMS} allowed",
                items.len()
            )));
        }

        let mut list = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let value = self.at(format_args!("[{index}]"), |this| {
                this.convert(&[item], kind)
            })?;
            list.push(value);
        }
        Ok(Value::Array(list))
    }

    /// Merges objects into one that has only `fields`, each according to its [`Presence`].
    fn convert_struct(&mut self, objects: &[&Input], fields: &[Field]) -> Result<Value, SpecError> {
        let inputs_by_field = self.group_by_field(objects, fields);
        let dot = self.separator();

        let mut map = Map::new();
        for (field, inputs) in fields.iter().zip(inputs_by_field) {
            let Field {
                key,
                kind,
                presence,
            } = *field;

            // Converting an absent or empty keyword would give its default, which is not empty.
            let is_unset = inputs
                .last()
                .is_none_or(|input| input.is_empty_keyword(kind));
            let value = match presence {
                Presence::UnlessEmpty if is_unset => continue,
                Presence::IfGiven | Presence::OrNull if inputs.is_empty() => Value::Null,
                _ => self.at(format_args!("{dot}{key}"), |this| {
                    this.convert(&inputs, kind)
                })?,
            };

            let is_omitted = match presence {
                Presence::UnlessEmpty => is_empty(&value),
                Presence::IfGiven => value.is_null(),
                Presence::Always | Presence::OrNull => false,
            };
            if !is_omitted {
                map.insert(key.to_owned(), value);
            }
        }

        Ok(Value::Object(map))
    }

    /// Returns the values that `objects` have for each of `fields`. Warns about all other keys.
    fn group_by_field<'i>(
        &mut self,
        objects: &[&'i Input],
        fields: &[Field],
    ) -> Vec<Vec<&'i Input>> {
        let dot = self.separator();
        let mut inputs_by_field = vec![Vec::new(); fields.len()];

        for (key, input) in objects.iter().flat_map(|&object| object.members()) {
            let position = fields
                .iter()
                .position(|field| field.key.eq_ignore_ascii_case(key));
            let Some(index) = position else {
                if !input.is_null() {
                    self.at(format_args!("{dot}{key:.80}"), |this| {
                        this.warn("ignored: unknown field")
                    });
                }
                continue;
            };

            // In Go, null resets a pointer, a list or a map, and leaves any other value unchanged.
            if !input.is_null() {
                inputs_by_field[index].push(input);
            } else if fields[index].is_nullable() {
                inputs_by_field[index].clear();
            }
        }

        inputs_by_field
    }

    /// Returns the text between the current path and the key of a member.
    fn separator(&self) -> &'static str {
        if self.path.is_empty() { "" } else { "." }
    }

    /// Returns the choice that `text` selects. An empty text selects the first, which is the
    /// default.
    fn convert_keyword(
        &mut self,
        text: &str,
        choices: &[&'static str],
        matching: Matching,
    ) -> Result<&'static str, SpecError> {
        let normalized = match matching {
            Matching::Exact(_) => text.to_owned(),
            _ => text.to_ascii_lowercase().replace('_', "-"),
        };
        let choice = choices
            .iter()
            .find(|choice| text.is_empty() || **choice == normalized);
        if let Some(choice) = choice {
            return Ok(choice);
        }

        let reason = format!(
            "unknown value {}: expected {}",
            quoted(text),
            choices.join(" or ")
        );
        match matching {
            Matching::Exact(pattern) | Matching::AnyCase(pattern) => {
                let swarm_text = pattern.replace("{}", &format!("{text:.80}"));
                Err(self
                    .error(reason)
                    .in_swarm(SwarmError::Conversion, swarm_text))
            }
            Matching::OrDefault => {
                self.warn(&format!("{reason}; {} is used instead", choices[0]));
                Ok(choices[0])
            }
        }
    }
}

/// The reason why a number does not fit its type.
#[derive(Debug, thiserror::Error)]
enum NumberError {
    #[error("expected a whole number, found {0}")]
    Fraction(serde_json::Number),
    #[error("{0} is negative: expected 0 or more")]
    Negative(serde_json::Number),
    #[error("{0} is too large")]
    TooLarge(serde_json::Number),
}

fn convert_number(number: &serde_json::Number, kind: Kind) -> Result<Value, NumberError> {
    let max = match kind {
        Kind::Float => {
            // Go prints the shortest text for the 32-bit value, and no fraction for a whole number.
            // Adding zero turns -0 into 0.
            let rounded = number.as_f64().unwrap_or_default() as f32 + 0.0;
            return rounded
                .to_string()
                .parse()
                .map_err(|_| NumberError::TooLarge(number.clone()));
        }
        Kind::Int => i64::MAX.unsigned_abs(),
        Kind::Uint32 => u32::MAX.into(),
        _ => u64::MAX,
    };

    if number.is_f64() {
        return Err(NumberError::Fraction(number.clone()));
    }

    // The number is whole, so `None` means that it is negative.
    match number.as_u64() {
        None if !matches!(kind, Kind::Int) => Err(NumberError::Negative(number.clone())),
        Some(value) if value > max => Err(NumberError::TooLarge(number.clone())),
        _ => Ok(Value::Number(number.clone())),
    }
}

/// Describes the values of `kind` for an error message.
fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Text | Kind::Keyword(..) => "a string",
        Kind::Flag => "true or false",
        Kind::Int | Kind::Uint | Kind::Uint32 => "a whole number",
        Kind::Float => "a number",
        Kind::List(_) => "a list",
        Kind::TextMap | Kind::Struct(_) | Kind::Discarded => "an object",
    }
}

/// Removes the default from each `Order` that `input` does not name, if the service may have an
/// implied one.
fn keep_orders_unnamed(input: &Input, spec: &mut Value) {
    if spec["Labels"].get(START_FIRST_LABEL).is_none() {
        return;
    }

    for config in ["UpdateConfig", "RollbackConfig"] {
        let mut orders = named(input, config).flat_map(|config| named(config, "Order"));
        let is_named =
            orders.any(|it| matches!(it, Input::Scalar(Value::String(text)) if !text.is_empty()));

        if !is_named && let Some(Value::Object(fields)) = spec.get_mut(config) {
            fields.remove("Order");
        }
    }
}

/// Iterates over the values that `object` has for a key.
fn named<'a>(object: &'a Input, key: &'a str) -> impl Iterator<Item = &'a Input> {
    let members = object.members().iter();
    members.filter_map(move |(name, value)| name.eq_ignore_ascii_case(key).then_some(value))
}
