//! Deserialization that matches JSON keys in any letter case, as Docker's Go decoder does.
//!
//! Only the keys of structs are affected. The keys of maps, such as labels, keep their case. A
//! struct with a flattened field is a map to serde, so request bodies do not use such structs.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Map, Value};

/// Converts `value` to a `T`. A `null` field of a struct counts as absent.
///
/// # Errors
///
/// Fails if a value has the wrong type.
pub fn from_any_case<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    T::deserialize(AnyCase(value))
}

/// Returns the key of `object` that spells `field`. The exact spelling takes precedence.
pub(crate) fn find_key<'a>(
    object: &'a Map<String, Value>,
    field: &str,
) -> Option<(&'a String, &'a Value)> {
    if let Some(exact) = object.get_key_value(field) {
        return Some(exact);
    }

    object
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(field))
}

/// A deserializer that renames the keys of an object to the fields of the requested struct.
struct AnyCase<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for AnyCase<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for AnyCase<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(list) => {
                SeqDeserializer::new(list.iter().map(AnyCase)).deserialize_any(visitor)
            }
            Value::Object(map) => {
                let entries = map
                    .iter()
                    .map(|(key, value)| (key.as_str(), AnyCase(value)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some(object) = self.0.as_object() else {
            return Err(Error::custom("expected an object"));
        };

        let entries = fields.iter().filter_map(|field| {
            let (_, value) = find_key(object, field)?;
            (!value.is_null()).then_some((*field, AnyCase(value)))
        });
        visitor.visit_map(MapDeserializer::new(entries))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_newtype_struct(name, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        seq tuple tuple_struct map identifier ignored_any
    }
}
