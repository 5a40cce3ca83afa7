//! Docker's `filters` query parameter.
//!
//! The docker CLI sends `{"name":{"web":true}}`; other clients send `{"name":["web"]}`. Every key
//! must match. A key matches if any of its values does, except for labels, where all values must
//! match.

use super::request::Query;
use super::response::ApiError;
use peer_api_types::ErrorCode;
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Parsed filters: the set of values for each key. A key without values matches everything.
#[derive(Debug, Default, Clone)]
pub struct Filters(BTreeMap<String, BTreeSet<String>>);

/// The two forms in which clients send the values of a key.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    Map(BTreeMap<String, bool>),
    List(Vec<String>),
}

impl Filters {
    /// Parses the `filters` parameter. Fails on invalid JSON or on a key that is not in `accepted`.
    pub fn from_query(query: &Query, accepted: &[&str]) -> Result<Self, ApiError> {
        match query.text("filters") {
            Some(text) => Self::parse(text, accepted),
            None => Ok(Self::default()),
        }
    }

    /// Parses the `filters` parameter and accepts every key.
    pub fn with_any_keys(query: &Query) -> Result<Self, ApiError> {
        match query.text("filters") {
            Some(text) => Self::parse_json(text),
            None => Ok(Self::default()),
        }
    }

    fn parse(text: &str, accepted: &[&str]) -> Result<Self, ApiError> {
        let filters = Self::parse_json(text)?;
        let Some(unknown) = filters
            .0
            .keys()
            .find(|key| !accepted.contains(&key.as_str()))
        else {
            return Ok(filters);
        };

        // Keys that start with `_` are internal to Docker, so the error does not list them.
        let known: Vec<&str> = accepted
            .iter()
            .copied()
            .filter(|key| !key.starts_with('_'))
            .collect();
        let message = format!(
            "invalid filter '{unknown}' (supported filters: {})",
            known.join(", ")
        );
        Err(ApiError::invalid(message).with_code(ErrorCode::InvalidFilter))
    }

    fn parse_json(text: &str) -> Result<Self, ApiError> {
        let keys: BTreeMap<String, Values> = serde_json::from_str(text)
            .map_err(|error| ApiError::invalid(format!("invalid filters: {error}")))?;

        let mut filters = BTreeMap::new();
        for (key, values) in keys {
            let values = match values {
                Values::Map(map) => map.into_keys().collect(),
                Values::List(list) => list.into_iter().collect(),
            };
            filters.insert(key, values);
        }
        Ok(Self(filters))
    }

    /// Returns the values of `key`, or `None` if it has none.
    pub fn values(&self, key: &str) -> Option<&BTreeSet<String>> {
        self.0.get(key).filter(|values| !values.is_empty())
    }

    /// Returns whether a value of `key` satisfies `matches`. Like the methods that build on it,
    /// this returns true if `key` has no values.
    pub fn any(&self, key: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.values(key)
            .is_none_or(|values| values.iter().any(|value| matches(value)))
    }

    /// Returns whether `text` equals a value of `key`, ignoring ASCII case.
    pub fn equals(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| value.eq_ignore_ascii_case(text))
    }

    /// Returns whether `text` contains a value of `key`. Docker accepts a regular expression here;
    /// only `^` and `$` are supported.
    pub fn contains(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| {
            let from_start = value.strip_prefix('^');
            let rest = from_start.unwrap_or(value);
            let to_end = rest.strip_suffix('$');
            let part = to_end.unwrap_or(rest);

            match (from_start.is_some(), to_end.is_some()) {
                (false, false) => text.contains(part),
                (true, false) => text.starts_with(part),
                (false, true) => text.ends_with(part),
                (true, true) => text == part,
            }
        })
    }

    /// Returns whether `text` starts with a value of `key`.
    pub fn has_prefix(&self, key: &str, text: &str) -> bool {
        self.any(key, |value| text.starts_with(value))
    }

    /// Returns whether `labels` satisfies all values of `key`. A value is either `name` or
    /// `name=value`.
    pub fn matches_labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        let mut selectors = self.values(key).into_iter().flatten();
        selectors.all(|selector| has_label(labels, selector))
    }

    /// Returns whether a service passes the filters of `GET /services`.
    pub fn matches_service(&self, service: &Service, spec: &ServiceSpec) -> bool {
        // A service with an `owner` is an internal job, which runs a pre-start hook or a one-off
        // command of that other service. If it were listed, a stack deploy would prune it.
        if service.owner.is_some() && !self.names_exactly(service) {
            return false;
        }

        let has_id_prefix = |prefix: &str| service.public_id().to_string().starts_with(prefix);
        let has_mode = |modes: &BTreeSet<String>| modes.contains(spec.mode.as_str());

        self.any("id", has_id_prefix)
            && self.has_prefix("name", &service.name)
            && self.matches_labels("label", &spec.labels)
            && self.values("mode").is_none_or(has_mode)
            && self.equals("runtime", "container")
    }

    /// Returns whether a filter has the service's whole id or its whole name.
    fn names_exactly(&self, service: &Service) -> bool {
        let has_value =
            |key: &str, text: &str| self.values(key).is_some_and(|values| values.contains(text));

        has_value("name", &service.name) || has_value("id", &service.public_id().to_string())
    }

    /// Fails if a value of `key` is not in `known`, ignoring ASCII case.
    pub fn validate(&self, key: &str, known: &[&str]) -> Result<(), ApiError> {
        for value in self.values(key).into_iter().flatten() {
            if !known.iter().any(|known| value.eq_ignore_ascii_case(known)) {
                return Err(ApiError::invalid(format!(
                    "invalid {key} filter: '{value}' (expected one of: {})",
                    known.join(", ")
                )));
            }
        }

        Ok(())
    }
}

/// Returns whether `labels` satisfies `name=value`. `name` and `name=` accept any value.
fn has_label(labels: &BTreeMap<String, String>, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((name, "")) => labels.contains_key(name),
        Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
        None => labels.contains_key(selector),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_and_list_forms_are_parsed() {
        for text in [
            r#"{"name":{"web":true,"db":true}}"#,
            r#"{"name":["web","db"]}"#,
        ] {
            let filters = Filters::parse(text, &["name", "id"]).unwrap();
            assert!(filters.has_prefix("name", "web-1"), "{text}");
            assert!(filters.equals("name", "db"));
            assert!(!filters.has_prefix("name", "api"));
            assert!(
                filters.has_prefix("id", "anything"),
                "an absent key matches everything"
            );
        }
    }

    #[test]
    fn contains_honours_regex_anchors() {
        let finds = |value: &str, text: &str| {
            Filters::parse(&format!(r#"{{"name":["{value}"]}}"#), &["name"])
                .unwrap()
                .contains("name", text)
        };
        assert!(
            finds("ron", "front")
                && finds("^fr", "front")
                && finds("nt$", "front")
                && finds("^front$", "front")
        );
        assert!(!finds("^ron", "front") && !finds("fro$", "front") && !finds("^front$", "front2"));
    }

    #[test]
    fn unknown_key_and_invalid_json_are_rejected() {
        let failure =
            Filters::parse(r#"{"colour":{"red":true}}"#, &["_up-to-date", "name"]).unwrap_err();
        assert_eq!(
            failure.body.message,
            "invalid filter 'colour' (supported filters: name)"
        );
        assert!(
            Filters::parse(r#"{"_up-to-date":{"true":true}}"#, &["_up-to-date", "name"]).is_ok()
        );
        assert!(Filters::parse("{", &["name"]).is_err());
    }

    #[test]
    fn labels_must_all_match() {
        let labels = BTreeMap::from([
            ("zone".to_owned(), "east".to_owned()),
            ("ssd".to_owned(), String::new()),
        ]);
        let matches = |text: &str| {
            Filters::parse(text, &["label"])
                .unwrap()
                .matches_labels("label", &labels)
        };
        assert!(matches(r#"{"label":["zone=east","ssd"]}"#));
        assert!(!matches(r#"{"label":["zone=west","ssd"]}"#));
        assert!(!matches(r#"{"label":["zone","gpu"]}"#));
    }
}
