//! The `SwarmSpec` settings that peer does not support.
//!
//! They are compared as JSON, so that a value of the wrong type is rejected too.

use peer_api_types::SwarmSpec;
use serde_json::{Value, json};

/// Pairs of JSON pointer and docker CLI flag.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("/Raft/SnapshotInterval", "--snapshot-interval"),
    ("/Raft/KeepOldSnapshots", "--max-snapshots"),
    ("/Dispatcher/HeartbeatPeriod", "--dispatcher-heartbeat"),
    ("/CAConfig/NodeCertExpiry", "--cert-expiry"),
    ("/CAConfig/ExternalCAs", "--external-ca"),
    ("/EncryptionConfig/AutoLockManagers", "--autolock"),
];

/// Returns the flag of the first unsupported setting that has a non-zero value.
pub fn first_set(spec: &SwarmSpec) -> Option<&'static str> {
    first_matching(spec, |_, value| match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::Array(list) => !list.is_empty(),
        Value::String(text) => !text.is_empty(),
        Value::Object(_) => true,
    })
}

/// Returns the flag of the first unsupported setting that `requested` would change.
pub fn first_changed(requested: &SwarmSpec, current: &SwarmSpec) -> Option<&'static str> {
    let current = json!(current);
    first_matching(requested, |pointer, value| current.pointer(pointer) != Some(value))
}

fn first_matching(spec: &SwarmSpec, matches: impl Fn(&str, &Value) -> bool) -> Option<&'static str> {
    let spec = json!(spec);
    let is_match = |pointer: &str| spec.pointer(pointer).is_some_and(|value| matches(pointer, value));
    UNSUPPORTED.into_iter().find(|(pointer, _)| is_match(pointer)).map(|(_, flag)| flag)
}

/// Returns the task history limit as the client sent it, which may be of any type.
pub fn task_history_limit(spec: &SwarmSpec) -> Option<Value> {
    let config = spec.orchestration.as_ref()?;
    config
        .task_history_retention_limit
        .map(Value::from)
        .or_else(|| config.extra.get("TaskHistoryRetentionLimit").cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_setting_is_reported_by_flag() {
        let first_set = |spec| first_set(&serde_json::from_value(spec).unwrap());
        let recorded = json!({ "Labels": null, "Orchestration": {}, "Raft": { "ElectionTick": 0, "HeartbeatTick": 0 },
            "Dispatcher": {}, "CAConfig": {}, "TaskDefaults": {}, "EncryptionConfig": { "AutoLockManagers": false } });
        assert_eq!(first_set(recorded), None);
        assert_eq!(first_set(json!({ "CAConfig": { "NodeCertExpiry": 1 } })), Some("--cert-expiry"));
        assert_eq!(first_set(json!({ "CAConfig": { "NodeCertExpiry": "1h" } })), Some("--cert-expiry"));
    }
}
