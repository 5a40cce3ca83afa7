//! Helpers for reading and editing Docker's JSON as untyped values. The CLI avoids typed structs so
//! that an update preserves unknown fields.

use super::error::CliError;
use serde_json::{Map, Value};

/// A JSON object.
pub type Object = Map<String, Value>;

/// Returns the string at a JSON pointer, or "" if there is none.
pub fn str_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the unsigned integer at a JSON pointer, or 0 if there is none.
pub fn u64_at(value: &Value, pointer: &str) -> u64 {
    value.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

/// Returns the boolean at a JSON pointer, or false if there is none.
pub fn bool_at(value: &Value, pointer: &str) -> bool {
    value.pointer(pointer).and_then(Value::as_bool).unwrap_or_default()
}

/// Returns the array at a JSON pointer, or an empty slice if there is none.
pub fn array_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns the strings in the array at a JSON pointer.
pub fn strings_at<'a>(value: &'a Value, pointer: &str) -> Vec<&'a str> {
    array_at(value, pointer).iter().filter_map(Value::as_str).collect()
}

/// Returns the keys and string values of the object at a JSON pointer, sorted by key.
pub fn string_pairs_at<'a>(value: &'a Value, pointer: &str) -> Vec<(&'a str, &'a str)> {
    let object = value.pointer(pointer).and_then(Value::as_object);
    object
        .map(|map| map.iter().map(|(k, v)| (k.as_str(), v.as_str().unwrap_or_default())).collect())
        .unwrap_or_default()
}

/// Returns true if the value at a JSON pointer exists and is not null.
pub fn is_present(value: &Value, pointer: &str) -> bool {
    value.pointer(pointer).is_some_and(|field| !field.is_null())
}

/// Returns the status of the service's last write if it has not reached a quorum yet, without the
/// "pending: " prefix.
pub fn pending_reason(service: &Value) -> Option<&str> {
    let reason = service.get("PeerPending").and_then(Value::as_str)?;
    Some(reason.strip_prefix("pending: ").unwrap_or(reason))
}

/// Returns the object's version. An update must send the version that it is based on.
pub fn version_index(object: &Value) -> String {
    u64_at(object, "/Version/Index").to_string()
}

/// Returns the elements of an array, or an empty slice if `value` is not an array.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Converts a response to an object. Fails if the agent returned another JSON type.
pub fn into_object(value: Value) -> Result<Object, CliError> {
    match value {
        Value::Object(object) => Ok(object),
        other => Err(CliError::new(format!("invalid response from the agent: expected a JSON object, found {other}"))),
    }
}

/// Returns the object under `key`. A missing value, or one of another type, is replaced with an
/// empty object.
pub fn child_object<'a>(object: &'a mut Object, key: &str) -> &'a mut Object {
    let entry = object.entry(key).or_insert_with(|| Value::Object(Object::new()));
    if !entry.is_object() {
        *entry = Value::Object(Object::new());
    }
    match entry {
        Value::Object(child) => child,
        _ => unreachable!("the entry was just set to an object"),
    }
}

/// Sets `key` to `value`.
pub fn put(object: &mut Object, key: &str, value: impl Into<Value>) {
    object.insert(key.to_owned(), value.into());
}

/// Sets `key`, or removes it if `value` is zero, like Go's `omitempty`.
pub fn put_nonzero(object: &mut Object, key: &str, value: u64) {
    if value == 0 { drop(object.remove(key)) } else { put(object, key, value) }
}

/// Sets `key`, or removes it if `value` is empty.
pub fn put_nonempty(object: &mut Object, key: &str, value: &str) {
    if value.is_empty() { drop(object.remove(key)) } else { put(object, key, value) }
}

/// Sets `key`, or removes it if `value` is false.
pub fn put_if_true(object: &mut Object, key: &str, value: bool) {
    if value { put(object, key, true) } else { drop(object.remove(key)) }
}

/// Sets `key` to an array, or removes it if `value` is empty.
pub fn put_list(object: &mut Object, key: &str, value: Vec<Value>) {
    if value.is_empty() { drop(object.remove(key)) } else { put(object, key, value) }
}

/// Sets `key` to an array of strings, or removes it if `value` is empty.
pub fn put_strings(object: &mut Object, key: &str, value: Vec<String>) {
    put_list(object, key, value.into_iter().map(Value::String).collect());
}

/// Returns a copy of the strings in the array under `key`.
pub fn get_strings(object: &Object, key: &str) -> Vec<String> {
    let list = object.get(key).and_then(Value::as_array);
    list.map(|list| list.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn empty_values_are_omitted() {
        let mut object = into_object(json!({ "Env": ["A=1"], "TTY": true, "Limits": null })).unwrap();
        put_strings(&mut object, "Env", Vec::new());
        put_if_true(&mut object, "TTY", false);
        put_nonzero(child_object(&mut object, "Limits"), "NanoCPUs", 5);
        assert_eq!(Value::Object(object), json!({ "Limits": { "NanoCPUs": 5 } }));
    }
}
