//! JSON object that preserves its values verbatim. Unmodified fields keep their order and their
//! exact text.

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use std::fmt;

/// The fields of a JSON object in their original order, with unparsed values.
#[derive(Debug, Clone, Default)]
pub struct Fields(Vec<(String, Box<RawValue>)>);

impl Fields {
    /// Parses a JSON object. Returns `None` for any other input.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Returns the JSON text of a field, or `None` if it is absent or null. Docker treats both the
    /// same.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, raw)| raw.get()).filter(|text| *text != "null")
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
        match self.0.iter_mut().find(|(name, _)| name == key) {
            Some((_, old)) => *old = raw,
            None => self.0.push((key.to_owned(), raw)),
        }
    }

    /// Sets a field to the given JSON text. Does nothing if the text is invalid.
    pub fn set_text(&mut self, key: &str, text: &str) {
        if let Ok(raw) = RawValue::from_string(text.to_owned()) {
            self.set(key, &raw);
        }
    }

    /// Removes a field and returns its JSON text.
    pub fn take(&mut self, key: &str) -> Option<String> {
        let at = self.0.iter().position(|(name, _)| name == key)?;
        Some(self.0.remove(at).1.get().to_owned())
    }

    /// Sets a field if it is absent or null.
    pub fn default(&mut self, key: &str, value: &impl Serialize) {
        if self.get(key).is_none() {
            self.set(key, value);
        }
    }

    /// Sets a field if it is absent, null or an empty string.
    pub fn fill(&mut self, key: &str, text: &str) {
        if self.get(key).is_none_or(|said| said == "\"\"") {
            self.set(key, &text);
        }
    }

    /// Applies `change` to each object in the array at `key`. Does nothing unless the field is an
    /// array of objects.
    pub fn each(&mut self, key: &str, change: impl FnMut(&mut Self)) {
        if let Some(mut all) = self.get(key).and_then(|text| serde_json::from_str::<Vec<Self>>(text).ok()) {
            all.iter_mut().for_each(change);
            self.set(key, &all);
        }
    }

    /// Applies `change` to the object at `key`. Does nothing unless the field is an object.
    pub fn within(&mut self, key: &str, change: impl FnOnce(&mut Self)) {
        if let Some(mut object) = self.object(key) {
            change(&mut object);
            self.set(key, &object);
        }
    }
}

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, raw) in &self.0 {
            map.serialize_entry(key, raw)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Object;
        impl<'de> Visitor<'de> for Object {
            type Value = Fields;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
                let mut fields = Vec::new();
                while let Some(entry) = map.next_entry()? {
                    fields.push(entry);
                }
                Ok(Fields(fields))
            }
        }
        deserializer.deserialize_map(Object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_touched_comes_back_to_the_letter() {
        let text = r#"{"z":1.10,"a":{"Big":18446744073709551615,"u":"\u00e9"},"n":null}"#;
        let mut fields = Fields::parse(text).unwrap();
        assert_eq!(serde_json::to_string(&fields).unwrap(), text);
        fields.default("n", &7);
        fields.default("z", &7);
        fields.within("a", |a| a.set("new", &true));
        fields.within("missing", |_| panic!("must not be called for a missing key"));
        assert_eq!(
            serde_json::to_string(&fields).unwrap(),
            r#"{"z":1.10,"a":{"Big":18446744073709551615,"u":"\u00e9","new":true},"n":7}"#
        );
        assert!(Fields::parse("[1]").is_none());
    }
}
