//! Removes sensitive fields from the JSON responses that read-only clients receive.
//!
//! Fields are matched by name at any depth and in any case. The rules therefore cover every copy of
//! a spec in a response, and the responses of every engine version.

use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::response::Response;
use serde_json::Value;
use serde_json::value::RawValue;

/// Maximum size of a response. The task list of the largest cluster is far smaller.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024 * 1024;
/// Replaces the value of an environment variable.
const PLACEHOLDER: &str = "<redacted>";

/// Redacts a successful response. Fails if its body is not JSON.
pub async fn response(response: Response) -> ApiResult {
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let failed = |error: &dyn std::fmt::Display| {
        ApiError::unavailable(format!("cannot read the response: {error}"))
    };
    let bytes = axum::body::to_bytes(body, MAX_RESPONSE_BYTES)
        .await
        .map_err(|error| failed(&error))?;
    let redacted = document(&bytes).map_err(|error| failed(&error))?;
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.remove(TRANSFER_ENCODING);
    Ok(Response::from_parts(parts, Body::from(redacted)))
}

fn document(bytes: &[u8]) -> serde_json::Result<Vec<u8>> {
    let redacted = |raw: &RawValue| {
        let mut value = serde_json::from_str(raw.get())?;
        redact("", &mut value);
        serde_json::value::to_raw_value(&value)
    };
    // A list is parsed one element at a time, because a parsed value is many times larger.
    match serde_json::from_slice::<Vec<&RawValue>>(bytes) {
        Ok(items) => serde_json::to_vec(
            &items
                .into_iter()
                .map(redacted)
                .collect::<Result<Vec<_>, _>>()?,
        ),
        Err(_) => serde_json::to_vec(&redacted(serde_json::from_slice(bytes)?)?),
    }
}

/// Redacts the value of the field `name`, which is in lowercase.
fn redact(name: &str, value: &mut Value) {
    match value {
        // Operators choose these keys.
        _ if name == "labels" => {}
        Value::Array(items) => items.iter_mut().for_each(|item| redact(name, item)),
        Value::String(entry) if name == "env" => {
            if let Some((variable, _)) = entry.split_once('=') {
                *entry = format!("{variable}={PLACEHOLDER}");
            }
        }
        Value::Object(tokens) if name == "jointokens" => {
            tokens.values_mut().for_each(|token| *token = "".into())
        }
        Value::Object(fields) => fields.retain(|key, value| {
            let key = key.to_ascii_lowercase();
            let is_sensitive = match (name, key.as_str()) {
                ("spec", "data") => true,
                // The options of volume and log drivers often contain passwords.
                ("driverconfig" | "logdriver", "options") | ("logconfig", "config") => true,
                // The output of health checks.
                ("health", "log") => true,
                _ => false,
            };
            redact(&key, value);
            !is_sensitive
        }),
        _ => {}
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
