//! Removes sensitive fields from the JSON responses for clients that may not read them.
//!
//! Fields are matched by name at any depth and in any case. The rules therefore cover every copy of
//! a spec in a response, and the responses of every engine version.

mod events;
mod sealed;

pub use events::event_stream;

use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::response::Response;
use serde_json::Value;
use serde_json::value::RawValue;

/// Maximum size of a response. The task list of the largest cluster is far smaller.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024 * 1024;
/// Replaces the value of an environment variable or of a sealed field.
const PLACEHOLDER: &str = "<redacted>";

/// Redacts a successful response. Fails if its body is not JSON.
pub async fn response(response: Response) -> ApiResult {
    if !response.status().is_success() {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_RESPONSE_BYTES)
        .await
        .map_err(unreadable)?;
    let redacted = document(&bytes).map_err(unreadable)?;

    // The body has changed, so these headers are no longer valid.
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.remove(TRANSFER_ENCODING);
    Ok(Response::from_parts(parts, Body::from(redacted)))
}

fn unreadable(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("cannot read the response: {error}"))
}

/// Redacts a JSON document.
fn document(bytes: &[u8]) -> serde_json::Result<Vec<u8>> {
    let Ok(items) = serde_json::from_slice::<Vec<&RawValue>>(bytes) else {
        let whole = serde_json::from_slice(bytes)?;
        return serde_json::to_vec(&redact_raw(whole)?);
    };

    // A list is parsed one element at a time, because a parsed value is many times larger.
    let redacted: Vec<_> = items
        .into_iter()
        .map(redact_raw)
        .collect::<Result<_, _>>()?;
    serde_json::to_vec(&redacted)
}

fn redact_raw(raw: &RawValue) -> serde_json::Result<Box<RawValue>> {
    let mut value = serde_json::from_str(raw.get())?;
    redact("", &mut value);
    serde_json::value::to_raw_value(&value)
}

/// Redacts the value of the field `name`, which is in lowercase.
fn redact(name: &str, value: &mut Value) {
    sealed::redact_fields(value);

    match value {
        // Operators choose these keys.
        _ if name == "labels" => {}
        Value::Array(items) => {
            for item in items {
                redact(name, item);
            }
        }
        Value::String(entry) if name == "env" => {
            if let Some((variable, _)) = entry.split_once('=') {
                *entry = format!("{variable}={PLACEHOLDER}");
            }
        }
        Value::Object(tokens) if name == "jointokens" => {
            for token in tokens.values_mut() {
                *token = "".into();
            }
        }
        Value::Object(fields) => {
            fields.retain(|key, _| !is_sensitive(name, &key.to_ascii_lowercase()));
            for (key, value) in fields {
                redact(&key.to_ascii_lowercase(), value);
            }
        }
        _ => {}
    }
}

/// Returns whether the field `key` of the object `parent` must be removed. Both are in lowercase.
fn is_sensitive(parent: &str, key: &str) -> bool {
    match (parent, key) {
        ("spec", "data") => true,
        // The options of volume and log drivers often contain passwords.
        ("driverconfig" | "logdriver", "options") | ("logconfig", "config") => true,
        // With its id, a client could start the command of another.
        (_, "execids") => true,
        // The output of health checks.
        ("health", "log") => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sensitive_fields_are_removed_and_labels_are_kept() {
        let labels = json!({ "env": "a=b", "manager": "ann" });
        let input = json!([{
            "JoinTokens": { "Worker": "hunter2", "Manager": "hunter2" },
            "Spec": { "Data": "hunter2", "Labels": labels, "LogDriver": { "Name": "splunk", "Options": { "t": "hunter2" } } },
            "PreviousSpec": { "ContainerSpec": { "eNV": ["A=hunter2=x", "B"] } },
            "State": { "Health": { "Status": "healthy", "Log": [{ "Output": "hunter2" }] } },
            "Version": { "Index": u64::MAX },
        }]);
        let output: Value =
            serde_json::from_slice(&document(input.to_string().as_bytes()).unwrap()).unwrap();
        let expected = json!([{
            "JoinTokens": { "Worker": "", "Manager": "" },
            "Spec": { "Labels": labels, "LogDriver": { "Name": "splunk" } },
            "PreviousSpec": { "ContainerSpec": { "eNV": ["A=<redacted>", "B"] } },
            "State": { "Health": { "Status": "healthy" } },
            "Version": { "Index": u64::MAX },
        }]);
        assert_eq!(output, expected);
        assert!(document(b"not JSON").is_err());
    }
}
