//! A client's JSON as Go's decoder sees it.

use super::is_empty;
use crate::spec::schema::Kind;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::fmt;

/// A JSON value whose objects keep the order of their keys, and repeated keys.
pub(super) enum Input {
    Scalar(Value),
    List(Vec<Input>),
    Object(Vec<(String, Input)>),
}

impl Input {
    pub(super) fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(Value::Null))
    }

    /// Returns the members of an object. Any other value has none.
    pub(super) fn members(&self) -> &[(String, Input)] {
        match self {
            Self::Object(members) => members,
            _ => &[],
        }
    }

    /// Returns true if this is an empty string in place of a keyword. It is false for an empty
    /// string of any other `kind`.
    pub(super) fn is_empty_keyword(&self, kind: Kind) -> bool {
        matches!((self, kind), (Self::Scalar(value), Kind::Keyword(..)) if value == "")
    }

    /// Returns true if discarding the value loses nothing.
    pub(super) fn is_default(&self) -> bool {
        match self {
            Self::Scalar(value) => is_empty(value) || value == "default",
            Self::List(items) => items.is_empty(),
            Self::Object(members) => members.is_empty(),
        }
    }

    pub(super) fn type_name(&self) -> &'static str {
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
