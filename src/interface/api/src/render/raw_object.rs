//! JSON object that preserves its values verbatim. Unmodified fields keep their order and their
//! exact text.

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use std::fmt;

/// The fields of a JSON object in their original order, with unparsed values. As in Docker, a key
/// matches in any case unless the exact spelling is present.
#[derive(Debug, Clone, Default)]
pub struct RawObject(Vec<(String, Box<RawValue>)>);

impl RawObject {
    /// Parses a JSON object. Returns `None` for any other input.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Returns the JSON text of a field, or `None` if it is absent or null. Docker treats both the
    /// same.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(self.position(key)?)
            .map(|(_, raw)| raw.get())
            .filter(|text| *text != "null")
    }

    /// Returns the JSON text of the last field that spells `key` in any case. The engine uses that
    /// one if there are several.
    pub fn last(&self, key: &str) -> Option<&str> {
        let mut fields = self.0.iter();
        let (_, raw) = fields.rfind(|(name, _)| name.eq_ignore_ascii_case(key))?;
        Some(raw.get())
    }

    fn position(&self, key: &str) -> Option<usize> {
        let exact = self.0.iter().position(|(name, _)| name == key);
        exact.or_else(|| {
            self.0
                .iter()
                .position(|(name, _)| name.eq_ignore_ascii_case(key))
        })
    }

    /// Returns a field as an object, or `None` if it is not one.
    pub fn object(&self, key: &str) -> Option<Self> {
        self.get(key).and_then(Self::parse)
    }

    /// Sets a field. Does nothing if `value` cannot be serialized.
    pub fn set(&mut self, key: &str, value: &impl Serialize) {
        let Ok(raw) = serde_json::value::to_raw_value(value) else {
            return;
        };

        match self.position(key).and_then(|index| self.0.get_mut(index)) {
            Some(field) => *field = (key.to_owned(), raw),
            None => self.0.push((key.to_owned(), raw)),
        }
    }

    /// Sets a field to the given JSON text. Does nothing if the text is invalid.
    pub fn set_raw(&mut self, key: &str, text: &str) {
        if let Ok(raw) = RawValue::from_string(text.to_owned()) {
            self.set(key, &raw);
        }
    }

    /// Removes a field and returns its JSON text.
    pub fn take(&mut self, key: &str) -> Option<String> {
        let index = self.position(key)?;
        let (_, raw) = self.0.remove(index);
        Some(raw.get().to_owned())
    }

    /// Replaces each key with the result of `new_key`.
    pub fn rename(&mut self, new_key: impl Fn(&str) -> String) {
        for (key, _) in &mut self.0 {
            *key = new_key(key);
        }
    }

    /// Sets a field if it is absent or null.
    pub fn set_default(&mut self, key: &str, value: &impl Serialize) {
        if self.get(key).is_none() {
            self.set(key, value);
        }
    }

    /// Applies `change` to the object at `key`. Does nothing unless the field is an object.
    pub fn edit_object(&mut self, key: &str, change: impl FnOnce(&mut Self)) {
        if let Some(mut object) = self.object(key) {
            change(&mut object);
            self.set(key, &object);
        }
    }
}

impl Serialize for RawObject {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, raw) in &self.0 {
            map.serialize_entry(key, raw)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor;

        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = RawObject;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawObject, A::Error> {
                let mut fields = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    fields.push(entry);
                }
                Ok(RawObject(fields))
            }
        }

        deserializer.deserialize_map(ObjectVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmodified_fields_round_trip_verbatim() {
        let text = r#"{"z":1.10,"a":{"Big":18446744073709551615,"u":"\u00e9"},"n":null}"#;
        let mut fields = RawObject::parse(text).unwrap();
        assert_eq!(serde_json::to_string(&fields).unwrap(), text);
        fields.set_default("n", &7);
        fields.set_default("z", &7);
        fields.edit_object("a", |a| a.set("new", &true));
        fields.edit_object("missing", |_| {
            panic!("must not be called for a missing key")
        });
        assert_eq!(
            serde_json::to_string(&fields).unwrap(),
            r#"{"z":1.10,"a":{"Big":18446744073709551615,"u":"\u00e9","new":true},"n":7}"#
        );
        assert!(RawObject::parse("[1]").is_none());
    }
}
