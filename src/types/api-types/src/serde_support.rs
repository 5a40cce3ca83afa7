//! Macros and helpers that implement the JSON conventions of this crate.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serializer};
use serde_json::{Map, Value};

use crate::StringMap;
use crate::any_case::{find_key, from_any_case};

/// Defines an enum that is a string in JSON. Unknown strings are preserved in `Other`.
macro_rules! string_enum {
    (
        $(#[$meta:meta])*
        pub enum $name:ident { $($(#[$variant_meta:meta])* $variant:ident = $text:literal,)* }
    ) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$variant_meta])* $variant,)*
            /// Any other value or spelling. The default is `Other("")`, which means "not set".
            Other(String),
        }

        impl $name {
            /// All variants except `Other`, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the value as it appears in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)*
                    Self::Other(text) => text,
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)*
                    _ => Self::Other(text.to_owned()),
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S>(&self, serializer: S) -> Result<S::Ok, S::Error>
            where
                S: serde::Serializer,
            {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D>(deserializer: D) -> Result<Self, D::Error>
            where
                D: serde::Deserializer<'de>,
            {
                // Only JSON has `null`. A binary format must read exactly what was written.
                let text: String = if deserializer.is_human_readable() {
                    $crate::serde_support::null_as_default(deserializer)?
                } else {
                    serde::Deserialize::deserialize(deserializer)?
                };

                Ok(Self::from(text.as_str()))
            }
        }
    };
}

/// Defines a struct of optional fields that survives a read-modify-write cycle without loss.
///
/// Each field is followed by its JSON key. `None` is omitted. The added field `extra` keeps
/// unknown keys, explicit `null`s and values of an unexpected type. A field that is set takes
/// precedence over the same key in `extra`.
///
/// `#[serde(flatten)]` is not enough here. It would drop explicit `null`s, and one unexpected value
/// in one stored spec would make a whole list of services unreadable.
macro_rules! lossless_struct {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $($(#[$field_meta:meta])* pub $field:ident: Option<$type:ty> = $key:literal,)*
        }
    ) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: Option<$type>,)*
            /// Unknown keys, explicit `null`s and values of an unexpected type.
            pub extra: serde_json::Map<String, serde_json::Value>,
        }

        impl $name {
            /// Removes the unknown keys from `extra`, which then has only explicit `null`s.
            ///
            /// # Errors
            ///
            /// Returns the key of a field whose value has the wrong type.
            pub fn drop_unknown_keys(&mut self) -> Result<(), &'static str> {
                $crate::serde_support::drop_unknown_keys(&mut self.extra, &[$($key),*])
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S>(&self, serializer: S) -> Result<S::Ok, S::Error>
            where
                S: serde::Serializer,
            {
                use serde::ser::SerializeMap;

                let mut map = serializer.serialize_map(None)?;
                $(if let Some(value) = &self.$field {
                    map.serialize_entry($key, value)?;
                })*

                // A field that is set takes precedence over the same key in `extra`.
                for (key, value) in &self.extra {
                    match key.as_str() {
                        $($key if self.$field.is_some() => {})*
                        _ => map.serialize_entry(key, value)?,
                    }
                }

                map.end()
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D>(deserializer: D) -> Result<Self, D::Error>
            where
                D: serde::Deserializer<'de>,
            {
                #[allow(unused_mut, reason = "some structs declare no fields")]
                let mut extra = $crate::serde_support::null_as_default(deserializer)?;

                Ok(Self {
                    $($field: $crate::serde_support::take_field(&mut extra, $key),)*
                    extra,
                })
            }
        }
    };
}

pub(crate) use {lossless_struct, string_enum};

/// Deserializes `null` as the default value. Docker writes empty lists and maps as `null`.
pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Removes and returns the value of `key`, which matches in any case. A value that is `null` or is
/// not a `T` stays in `object`, under `key`.
pub(crate) fn take_field<T: DeserializeOwned>(
    object: &mut Map<String, Value>,
    key: &str,
) -> Option<T> {
    let (spelling, _) = find_key(object, key)?;
    let spelling = spelling.clone();
    let value = object.remove(&spelling)?;

    let field = parse_field(&value);
    if field.is_none() {
        object.insert(key.to_owned(), value);
    }
    field
}

/// Converts the value of a field. Returns `None` if it is `null` or is not a `T`.
fn parse_field<T: DeserializeOwned>(value: &Value) -> Option<T> {
    if value.is_null() {
        return None;
    }

    match from_any_case(value) {
        Ok(field) => Some(field),
        // A list or map of strings may have `null` entries.
        Err(_) => from_any_case(&with_empty_strings(value)).ok(),
    }
}

/// Keeps only the `known` keys of `extra`. Returns the first of them whose value is not `null`.
pub(crate) fn drop_unknown_keys(
    extra: &mut Map<String, Value>,
    known: &[&'static str],
) -> Result<(), &'static str> {
    extra.retain(|key, _| known.contains(&key.as_str()));

    for &key in known {
        if extra.get(key).is_some_and(|value| !value.is_null()) {
            return Err(key);
        }
    }
    Ok(())
}

/// Returns whether a field has its zero value, which Go's `omitempty` leaves out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes an empty map as `null`, as Docker does for the labels of a cluster network.
pub(crate) fn empty_as_null<S: Serializer>(
    map: &StringMap,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if map.is_empty() {
        serializer.serialize_none()
    } else {
        serializer.collect_map(map)
    }
}

/// Replaces the `null` entries of a list or map with `""`, which is how the server reads them.
fn with_empty_strings(collection: &Value) -> Value {
    match collection {
        Value::Array(list) => list.iter().map(null_as_empty_string).collect(),
        Value::Object(map) => map
            .iter()
            .map(|(key, entry)| (key.clone(), null_as_empty_string(entry)))
            .collect(),
        other => other.clone(),
    }
}

fn null_as_empty_string(entry: &Value) -> Value {
    match entry {
        Value::Null => Value::from(""),
        other => other.clone(),
    }
}
