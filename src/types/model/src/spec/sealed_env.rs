//! The placeholder that stands for a service's environment in a stored spec.
//!
//! Each revision stores its environment separately and sealed. The spec has one placeholder entry
//! instead, which names the sealed value. The revisions of a service share one sealed value for
//! equal environments, so a node can compare and schedule specs without any key.

use super::edit::edit;
use super::update::has_task_template;
use crate::trust::sealed::DataKeyId;
use serde_json::json;

const PREFIX: &str = "PEER_SEALED_ENV=";

/// Returns an environment as the JSON array that a canonical spec contains.
pub fn env_json(env: &[String]) -> String {
    json!(env).to_string()
}

/// Replaces the environment `env` of a spec with the placeholder for the sealed value `id`. The
/// result is in canonical form.
pub fn with_env_placeholder(spec_json: &str, env: &[String], id: DataKeyId) -> String {
    // The orchestrator must still detect that each task has its own identity.
    let template = if env.iter().any(|text| has_task_template(text)) {
        "{{.Task.ID}}"
    } else {
        ""
    };
    let placeholder = format!("{PREFIX}{:032x}{template}", u128::from_be_bytes(id.salt));

    edit(spec_json, |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([placeholder])
    })
}

/// Reverses [`with_env_placeholder`]. `env_json` is the environment as a JSON array. Returns `None`
/// if the spec has no placeholder.
///
/// Every view of a service calls this, so it edits the text without parsing it. The pattern cannot
/// occur inside a JSON string, where quotes are escaped.
pub fn with_restored_env(spec_json: &str, env_json: &str) -> Option<String> {
    let (before, rest) = spec_json.split_once(&format!(r#""Env":["{PREFIX}"#))?;
    let (_, after) = rest.split_once(r#""]"#)?;

    Some(format!(r#"{before}"Env":{env_json}{after}"#))
}

/// Returns true if an environment contains a placeholder.
pub fn has_env_placeholder(env: &[String]) -> bool {
    env.iter().any(|text| text.starts_with(PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{CanonicalSpec, parse};
    use crate::trust::sealed::KeyId;

    const ID: DataKeyId = DataKeyId {
        key: KeyId(1),
        salt: [7; 16],
    };

    fn spec(env: &[&str]) -> String {
        let container =
            json!({"Image": "x", "Env": env, "Labels": {"Env": format!(r#""Env":["{PREFIX}x"]"#)}});
        let spec = json!({"Name": "a", "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": {"ContainerSpec": container}});
        CanonicalSpec::parse(&spec.to_string()).unwrap().to_string()
    }

    #[test]
    fn placeholder_hides_environment_and_restoring_returns_same_text() {
        let original = spec(&["A=hunter2", "B=\"]\\ <é>\n"]);
        let env = parse(&original).unwrap().task.container.env;
        let stored = with_env_placeholder(&original, &env, ID);
        assert!(!stored.contains("hunter2"), "{stored}");
        assert!(has_env_placeholder(
            &parse(&stored).unwrap().task.container.env
        ));
        assert_eq!(
            with_restored_env(&stored, &env_json(&env)),
            Some(original.clone())
        );
        assert_eq!(with_restored_env(&original, "[]"), None);
    }

    #[test]
    fn placeholder_keeps_task_identity() {
        for (entry, expected) in [("A=1", true), ("A={{.Task.Slot}}", false)] {
            let stored = with_env_placeholder(&spec(&[entry]), &[entry.to_owned()], ID);
            assert_eq!(
                parse(&stored).unwrap().tolerates_extra_replica(),
                expected,
                "{entry}"
            );
        }
    }
}
