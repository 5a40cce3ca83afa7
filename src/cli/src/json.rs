//! Helpers for reading and editing Docker's JSON as untyped values. The CLI avoids typed structs so
//! that an update preserves unknown fields.

use super::error::CliError;
use serde_json::{Map, Value};

/// A JSON object.
pub type Object = Map<String, Value>;

/// Returns the string at a JSON pointer, or "" if there is none.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the unsigned integer at a JSON pointer, or 0 if there is none.
pub fn number(value: &Value, pointer: &str) -> u64 {
    value.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

/// Returns the boolean at a JSON pointer, or false if there is none.
pub fn flag(value: &Value, pointer: &str) -> bool {
    value.pointer(pointer).and_then(Value::as_bool).unwrap_or_default()
}

/// Returns the array at a JSON pointer, or an empty slice if there is none.
pub fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns the strings in the array at a JSON pointer.
pub fn texts<'a>(value: &'a Value, pointer: &str) -> Vec<&'a str> {
    list(value, pointer).iter().filter_map(Value::as_str).collect()
}

/// Returns the keys and string values of the object at a JSON pointer, sorted by key.
pub fn pairs<'a>(value: &'a Value, pointer: &str) -> Vec<(&'a str, &'a str)> {
    let object = value.pointer(pointer).and_then(Value::as_object);
    object
        .map(|map| map.iter().map(|(k, v)| (k.as_str(), v.as_str().unwrap_or_default())).collect())
        .unwrap_or_default()
}

/// Returns true if the value at a JSON pointer exists and is not null.
pub fn is_there(value: &Value, pointer: &str) -> bool {
    value.pointer(pointer).is_some_and(|found| !found.is_null())
}

/// Returns the status of the service's last write if it has not reached a quorum yet, without the
/// "pending: " prefix.
pub fn pending(service: &Value) -> Option<&str> {
    let why = service.get("PeerPending").and_then(Value::as_str)?;
    Some(why.strip_prefix("pending: ").unwrap_or(why))
}

/// Returns the object's version. An update must send the version that it is based on.
pub fn index(object: &Value) -> String {
    number(object, "/Version/Index").to_string()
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
pub fn child<'a>(object: &'a mut Object, key: &str) -> &'a mut Object {
    let slot = object.entry(key).or_insert_with(|| Value::Object(Object::new()));
    if !slot.is_object() {
        *slot = Value::Object(Object::new());
    }
    match slot {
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
pub fn put_text(object: &mut Object, key: &str, value: &str) {
    if value.is_empty() { drop(object.remove(key)) } else { put(object, key, value) }
}

/// Sets `key`, or removes it if `value` is false.
pub fn put_true(object: &mut Object, key: &str, value: bool) {
    if value { put(object, key, true) } else { drop(object.remove(key)) }
}

/// Sets `key` to an array, or removes it if `value` is empty.
pub fn put_list(object: &mut Object, key: &str, value: Vec<Value>) {
    if value.is_empty() { drop(object.remove(key)) } else { put(object, key, value) }
}

/// Sets `key` to an array of strings, or removes it if `value` is empty.
pub fn put_texts(object: &mut Object, key: &str, value: Vec<String>) {
    put_list(object, key, value.into_iter().map(Value::String).collect());
}

/// Returns a copy of the strings in the array under `key`.
pub fn take_texts(object: &Object, key: &str) -> Vec<String> {
    let list = object.get(key).and_then(Value::as_array);
    list.map(|list| list.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()).unwrap_or_default()
}

/// Indents JSON text with four spaces, like the docker CLI. Key order and literals are preserved.
pub fn indented(text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 2);
    let mut depth = 0usize;
    let mut chars = text.chars().filter(|c| !matches!(c, '\n' | '\r' | '\t')).peekable();
    let mut in_string = false;
    let newline = |out: &mut String, depth: usize| {
        out.push('\n');
        out.push_str(&"    ".repeat(depth));
    };
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_string => {
                out.push(c);
                out.extend(chars.next());
            }
            '"' => {
                in_string = !in_string;
                out.push(c);
            }
            _ if in_string => out.push(c),
            ' ' => {}
            '{' | '[' => {
                while chars.next_if_eq(&' ').is_some() {}
                out.push(c);
                match chars.next_if(|next| matches!(next, '}' | ']')) {
                    Some(close) => out.push(close),
                    None => {
                        depth += 1;
                        newline(&mut out, depth);
                    }
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                newline(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                newline(&mut out, depth);
            }
            ':' => out.push_str(": "),
            _ => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn json_is_laid_out_without_touching_order_or_texts() {
        let text = "[{\"b\":1, \"a\":{ },\"s\":\"x, \\\"{y}: z\\\\\",\n\"l\":[1.50,true]}]\n";
        let want = "[\n    {\n        \"b\": 1,\n        \"a\": {},\n        \"s\": \"x, \\\"{y}: z\\\\\",\n        \"l\": [\n            1.50,\n            true\n        ]\n    }\n]";
        assert_eq!(indented(text), want);
        assert_eq!(indented("[]"), "[]");
    }

    #[test]
    fn empty_things_are_left_out_as_docker_leaves_them_out() {
        let mut object = into_object(json!({ "Env": ["A=1"], "TTY": true, "Limits": null })).unwrap();
        put_texts(&mut object, "Env", Vec::new());
        put_true(&mut object, "TTY", false);
        put_nonzero(child(&mut object, "Limits"), "NanoCPUs", 5);
        assert_eq!(Value::Object(object), json!({ "Limits": { "NanoCPUs": 5 } }));
    }
}
