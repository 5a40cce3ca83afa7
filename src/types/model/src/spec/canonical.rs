//! The canonical form of a service spec: the JSON that Swarm returns for a submitted spec.
//!
//! Swarm decodes a spec with Go's JSON decoder, stores it as protobuf and encodes it again. This
//! module gives the same result:
//!
//! - Keys match in any case, except in maps such as labels. A later key overrides an earlier one.
//! - `null` is the same as absent.
//! - The output has Docker's spelling, order and defaults, and omits what Docker omits.
//! - Unknown keys are dropped. Unlike in Swarm, this produces a warning.
//!
//! The canonical form of a canonical spec is the same spec. Only types and keywords are checked
//! here. [`super::parse()`] validates the values.

use super::error::MAX_WARNINGS;
use super::json_cursor::quoted;
use super::schema::{DEFAULT_PROPAGATION, Field, Kind, Matching, Presence, SERVICE_SPEC};
use super::{
    DEFAULT_REPLICAS, DEFAULT_STOP_GRACE, SpecError, SwarmError, default_restart_policy,
    default_update_config,
};
use crate::limits::{MAX_PORTS, MAX_SPEC_BYTES};
use peer_api_types::{Warning, WarningCode};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::fmt::{self, Write};

/// No list may be longer than the list of ports. This bounds the memory that defaults can add.
const MAX_ITEMS: usize = MAX_PORTS;

/// Docker's `ServiceSpec` in canonical form. It is displayed and serialized as JSON.
#[derive(Debug, Clone, PartialEq)]
pub struct CanonicalSpec(pub(super) Value);

impl CanonicalSpec {
    /// Converts a client's spec. Returns a warning for each value that is dropped or replaced.
    /// Fails if the text is too large, a value has the wrong type, or Swarm refuses a keyword.
    pub fn from_request(json: &str) -> Result<(Self, Vec<Warning>), SpecError> {
        Converter::default().run(json)
    }

    /// Like [`CanonicalSpec::from_request`], without the warnings.
    pub fn parse(json: &str) -> Result<Self, SpecError> {
        Self::from_request(json).map(|(spec, _)| spec)
    }

    /// Sets the name to the result of `generate` if the spec has none.
    pub fn ensure_name(&mut self, generate: impl FnOnce() -> String) {
        if self.0["Name"].is_null() {
            self.0["Name"] = generate().into();
        }
    }

    /// Returns the names or ids of the networks that the tasks attach to.
    pub fn network_targets(&mut self) -> Vec<&mut String> {
        let pointer = if self.0["TaskTemplate"]["Networks"].is_null() {
            "/Networks"
        } else {
            "/TaskTemplate/Networks"
        };

        let mut targets = Vec::new();
        for network in items_mut(&mut self.0, pointer) {
            if let Some(Value::String(target)) = network.get_mut("Target") {
                targets.push(target);
            }
        }
        targets
    }

    /// Adds the values that Swarm reports for `insertDefaults=true`.
    pub fn insert_defaults(&mut self) {
        let task = &mut self.0["TaskTemplate"];
        set_default(
            &mut task["ContainerSpec"],
            "StopGracePeriod",
            json!(DEFAULT_STOP_GRACE.as_nanos()),
        );
        set_default(&mut task["ContainerSpec"], "DNSConfig", json!({}));
        set_default(task, "Resources", json!({}));
        set_default(task, "Placement", json!({}));

        let restart = default_restart_policy();
        set_default(task, "RestartPolicy", json!(restart));
        set_default(&mut task["RestartPolicy"], "Delay", json!(restart.delay));

        let update = default_update_config();
        for config in ["UpdateConfig", "RollbackConfig"] {
            set_default(&mut self.0, config, json!(update));
            set_default(&mut self.0[config], "Monitor", json!(update.monitor));
        }
    }
}

impl Serialize for CanonicalSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        InSchemaOrder(&self.0, SERVICE_SPEC).serialize(serializer)
    }
}

impl fmt::Display for CanonicalSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// A value that is serialized with its keys in Docker's order.
struct InSchemaOrder<'v>(&'v Value, Kind);

impl Serialize for InSchemaOrder<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, kind) = *self;

        match (value, kind) {
            (Value::Object(map), Kind::Struct(fields)) => {
                let entries = fields.iter().filter_map(|field| {
                    let member = map.get(field.key)?;
                    Some((field.key, InSchemaOrder(member, field.kind)))
                });
                serializer.collect_map(entries)
            }
            (Value::Array(items), Kind::List(kind)) => {
                serializer.collect_seq(items.iter().map(|item| InSchemaOrder(item, *kind)))
            }
            (value, _) => value.serialize(serializer),
        }
    }
}

/// Sets the member `key` of `object` if it is absent or null.
fn set_default(object: &mut Value, key: &str, value: Value) {
    if object[key].is_null() {
        object[key] = value;
    }
}

/// Iterates over the list at the JSON pointer, if there is one.
pub(super) fn items_mut<'v>(
    spec: &'v mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'v mut Value> + use<'v> {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Applies the rules of Swarm's conversion that involve more than one field.
fn apply_related_defaults(spec: &mut Value) {
    apply_mode_defaults(&mut spec["Mode"]);

    for mount in items_mut(spec, "/TaskTemplate/ContainerSpec/Mounts") {
        if let Value::Object(mount) = mount {
            normalize_bind_options(mount);
        }
    }

    if let Some(Value::Object(placement)) = spec.pointer_mut("/TaskTemplate/Placement") {
        if let Some(Value::Array(preferences)) = placement.get_mut("Preferences") {
            preferences.retain(|preference| !is_empty(preference));
        }
        placement.retain(|_, value| !is_empty(value));
    }
}

/// Makes a service without a mode replicated, and fills in the numbers of tasks.
fn apply_mode_defaults(mode: &mut Value) {
    if is_empty(mode) {
        mode["Replicated"] = json!({});
    }

    if let Some(replicated) = mode.get_mut("Replicated") {
        set_default(replicated, "Replicas", DEFAULT_REPLICAS.into());
    }

    if let Some(job) = mode.get_mut("ReplicatedJob") {
        set_default(job, "MaxConcurrent", DEFAULT_REPLICAS.into());
        let concurrent = job["MaxConcurrent"].clone();
        set_default(job, "TotalCompletions", concurrent);
    }
}

/// Removes a mount's `BindOptions` if they are empty, and otherwise fills in their propagation.
fn normalize_bind_options(mount: &mut Map<String, Value>) {
    let Some(mut options) = mount.remove("BindOptions") else {
        return;
    };

    if !is_empty(&options) {
        set_default(&mut options, "Propagation", DEFAULT_PROPAGATION.into());
        mount.insert("BindOptions".to_owned(), options);
    }
}

/// Returns true for the values that Go's `omitempty` omits.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Converts JSON according to the schema.
#[derive(Default)]
struct Converter {
    /// The JSON path of the current value.
    path: String,
    warnings: Vec<Warning>,
}

impl Converter {
    fn run(mut self, json: &str) -> Result<(CanonicalSpec, Vec<Warning>), SpecError> {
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

/// A JSON value whose objects keep the order of their keys, and repeated keys.
enum Input {
    Scalar(Value),
    List(Vec<Input>),
    Object(Vec<(String, Input)>),
}

impl Input {
    fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(Value::Null))
    }

    /// Returns the members of an object. Any other value has none.
    fn members(&self) -> &[(String, Input)] {
        match self {
            Self::Object(members) => members,
            _ => &[],
        }
    }

    /// Returns true if this is an empty string in place of a keyword. It is false for an empty
    /// string of any other `kind`.
    fn is_empty_keyword(&self, kind: Kind) -> bool {
        matches!((self, kind), (Self::Scalar(value), Kind::Keyword(..)) if value == "")
    }

    /// Returns true if discarding the value loses nothing.
    fn is_default(&self) -> bool {
        match self {
            Self::Scalar(value) => is_empty(value) || value == "default",
            Self::List(items) => items.is_empty(),
            Self::Object(members) => members.is_empty(),
        }
    }

    fn type_name(&self) -> &'static str {
        match self {
            Self::Scalar(Value::Bool(_)) => "a boolean",
            Self::Scalar(Value::Number(_)) => "a number",
            Self::Scalar(_) => "a string",
            Self::List(_) => "a list",
            Self::Object(_) => "an object",
        }
    }
}

impl<'de> Deserialize<'de> for Input {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(InputVisitor)
    }
}

struct InputVisitor;

impl<'de> Visitor<'de> for InputVisitor {
    type Value = Input;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Input, E> {
        Ok(Input::Scalar(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Input, E> {
        Ok(Input::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Input, E> {
        Ok(Input::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Input, E> {
        Ok(Input::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Input, E> {
        Ok(Input::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Input, E> {
        Ok(Input::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Input, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Input::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Input, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            members.push(member);
        }
        Ok(Input::Object(members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;

    fn canonical(text: &str) -> (String, Vec<String>) {
        let (spec, warnings) = CanonicalSpec::from_request(text).unwrap();
        (
            spec.to_string(),
            warnings
                .into_iter()
                .map(|warning| warning.message)
                .collect(),
        )
    }

    const MIXED_CASE: &str = r#"{"mode":{"replicated":{}},"NAME":"a","labels":{"k":"1","K":null},"updateconfig":{"order":"start-first","monitor":0,"maxfailureratio":0.123456789},
        "tasktemplate":{"containerspec":{"image":"x","tty":false,"env":[],"init":false,"mounts":[{"source":"/a","target":"/a","bindoptions":{"propagation":""}},
        {"type":"BIND","source":"/b","target":"/b","bindoptions":{"nonrecursive":true}}]},"restartpolicy":{"delay":0},"placement":{"preferences":[{}]}}}"#;

    #[test]
    fn keys_in_any_case_get_dockers_spelling_order_and_defaults() {
        let expected = concat!(
            r#"{"Name":"a","Labels":{"K":"","k":"1"},"TaskTemplate":{"ContainerSpec":{"Image":"x","Init":false,"Mounts":["#,
            r#"{"Type":"bind","Source":"/a","Target":"/a"},"#,
            r#"{"Type":"bind","Source":"/b","Target":"/b","BindOptions":{"Propagation":"rprivate","NonRecursive":true}}],"#,
            r#""Isolation":"default"},"RestartPolicy":{"Condition":"any","Delay":0,"MaxAttempts":0},"Placement":{},"#,
            r#""ForceUpdate":0,"Runtime":"container"},"Mode":{"Replicated":{"Replicas":1}},"#,
            r#""UpdateConfig":{"Parallelism":0,"FailureAction":"pause","MaxFailureRatio":0.12345679,"Order":"start-first"}}"#
        );
        assert_eq!(canonical(MIXED_CASE), (expected.to_owned(), Vec::new()));
    }

    #[test]
    fn repeated_key_merges_objects_and_overrides_other_values() {
        let text = r#"{"name":"a","Name":"b","NAME":null,"Mode":{"ReplicatedJob":{"MaxConcurrent":2}},"mode":{"replicatedjob":{}},"UpdateConfig":{},"updateconfig":null}"#;
        let spec = CanonicalSpec::parse(text).unwrap().0;
        assert_eq!(
            (&spec["Name"], spec.get("UpdateConfig")),
            (&json!("b"), None)
        );
        assert_eq!(
            spec["Mode"],
            json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 2}})
        );
    }

    #[test]
    fn dropped_or_replaced_value_produces_warning() {
        let text = r#"{"Colour":1,"Nothing":null,"Networks":[{"Target":"a"}],"EndpointSpec":{"Ports":[{"Protocol":"icmp"}]},
            "TaskTemplate":{"Networks":[{"Target":"b"}],"ContainerSpec":{"Mounts":[{"Consistency":"default"},{"Consistency":"cached"}]}}}"#;
        let (spec, warnings) = canonical(text);
        assert!(
            !spec.contains("Colour") && !spec.contains("Consistency"),
            "{spec}"
        );
        let expected = [
            "Colour: ignored: unknown field",
            "TaskTemplate.ContainerSpec.Mounts[1].Consistency: ignored: it has no effect on a service",
            "EndpointSpec.Ports[0].Protocol: unknown value \"icmp\": expected tcp or udp or sctp; tcp is used instead",
            "Networks: has no effect, because TaskTemplate.Networks is set",
        ];
        assert_eq!(warnings, expected);
        let many: Value = (0..100).map(|n| (format!("k{n}"), 1)).collect();
        assert_eq!(canonical(&many.to_string()).1.len(), MAX_WARNINGS);
    }

    #[test]
    fn keyword_in_other_case_is_refused() {
        let text = r#"{"UpdateConfig":{"Order":"START_FIRST"}}"#;
        let swarm = (
            SwarmError::Conversion,
            "unrecognized update order START_FIRST".to_owned(),
        );
        assert_eq!(
            CanonicalSpec::from_request(text).unwrap_err().swarm,
            Some(swarm)
        );
    }

    #[test]
    fn spec_that_is_posted_back_is_unchanged_and_replaces_no_task() {
        let minimal = r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#;
        for text in [
            minimal,
            MIXED_CASE,
            include_str!("testdata/create.json"),
            include_str!("testdata/update-options.json"),
        ] {
            let mut spec = CanonicalSpec::parse(text).unwrap();
            for _ in 0..2 {
                let returned = spec.to_string();
                assert_eq!(canonical(&returned), (returned.clone(), Vec::new()));
                assert!(
                    !parse(&returned)
                        .unwrap()
                        .needs_replacement(&parse(text).unwrap()),
                    "{returned}"
                );
                spec.insert_defaults();
            }
        }
    }
}
