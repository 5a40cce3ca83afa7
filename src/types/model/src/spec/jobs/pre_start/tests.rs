//! Tests of the labels of pre-start hooks.

use super::*;
use crate::spec::parse;
use serde_json::json;

fn service(labels: Value, mode: Value) -> Result<ServiceSpec, SpecError> {
    let spec = json!({
        "Name": "web",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": "web"}},
        "Mode": mode,
    });
    parse(&spec.to_string())
}

#[test]
fn command_line_is_one_step_with_default_timeout() {
    let labels = json!({PRE_START_LABEL: "sh -c 'migrate && seed'"});
    let spec = service(labels, json!({"Global": {}})).unwrap();
    let hook = spec.pre_start.unwrap();

    assert_eq!(hook.steps.len(), 1);
    assert_eq!(hook.steps[0].command, ["sh", "-c", "migrate && seed"]);
    assert_eq!(hook.timeout, Duration::from_secs(600));
}

#[test]
fn list_accepts_each_form_of_step() {
    let text = json!(["a b", ["c d"], {"image": "tool", "environment": {"K": "v"}}]);
    let steps = parse_steps(&text.to_string()).unwrap();

    assert_eq!(steps[0].command, ["a", "b"]);
    assert_eq!(steps[1].command, ["c d"]);
    assert_eq!(steps[2].image.as_deref(), Some("tool"));
    assert_eq!(steps[2].environment, ["K=v"]);
}

#[test]
fn invalid_steps_are_refused_with_their_reason() {
    let too_many = json!(vec!["a"; MAX_PRE_START_STEPS + 1]).to_string();

    for (text, reason) in [
        ("", "the command is empty"),
        ("a 'b", "unclosed quote"),
        ("a && b", "no shell runs the command"),
        ("[]", "there are 0 steps"),
        (too_many.as_str(), "expected 1 to 16"),
        (r#"{"command": "a"}"#, "expected a JSON list"),
        (r#"["sh", "-c", "a"]"#, "is not a program"),
        (r#"["a", {"cmd": "b"}]"#, "step 2: unknown field"),
        (r#"[{"command": "a", "per_replica": true}]"#, "per_replica"),
    ] {
        let error = parse_steps(text).unwrap_err();
        assert!(error.reason.contains(reason), "{text}: {error}");
    }
}

#[test]
fn hook_of_job_is_refused() {
    let error = service(json!({PRE_START_LABEL: "a"}), json!({"GlobalJob": {}})).unwrap_err();
    assert!(error.reason.contains("a job cannot have"), "{error}");
}

#[test]
fn timeout_without_hook_is_refused() {
    let labels = json!({PRE_START_TIMEOUT_LABEL: "1m"});
    let error = service(labels, json!({"Global": {}})).unwrap_err();
    assert!(error.reason.contains("has no hook"), "{error}");
}
