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

mod converter;
mod input;

use super::schema::{DEFAULT_PROPAGATION, Kind, SERVICE_SPEC};
use super::{
    DEFAULT_REPLICAS, DEFAULT_STOP_GRACE, SpecError, default_restart_policy, default_update_config,
};
use crate::stacks::START_FIRST_LABEL;
use converter::Converter;
use peer_api_types::Warning;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};
use std::fmt;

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
        // `Networks` at the top of a spec is the older place of `TaskTemplate.Networks`.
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

        let mut update = default_update_config();
        if self.has_implied_order() {
            update.order = Some(peer_api_types::UpdateOrder::StartFirst);
        }
        for config in ["UpdateConfig", "RollbackConfig"] {
            set_default(&mut self.0, config, json!(update));
            set_default(&mut self.0[config], "Monitor", json!(update.monitor));
            set_default(&mut self.0[config], "Order", json!(update.order));
        }
    }

    fn has_implied_order(&self) -> bool {
        if self.0["Labels"].get(START_FIRST_LABEL).is_none() {
            return false;
        }

        let parsed = super::parse(&self.to_string());
        parsed.is_ok_and(|spec| spec.update.is_order_implied || spec.rollback.is_order_implied)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::SwarmError;
    use crate::spec::error::MAX_WARNINGS;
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
