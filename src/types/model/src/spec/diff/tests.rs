//! Tests of the diff of two service specs.

use super::*;

/// Returns one line for each value that differs. The network `n1` has the name `st_front`.
fn changes(old: &Value, new: &Value) -> Vec<String> {
    let parse = |spec: &Value| serde_json::from_value(spec.clone()).unwrap();
    let networks = BTreeMap::from([("n1".to_owned(), "st_front".to_owned())]);

    let mut lines = Vec::new();
    for Difference { path, old, new } in differences(&parse(old), &parse(new), &networks) {
        let old = old.as_deref().unwrap_or("unset");
        let new = new.as_deref().unwrap_or("unset");
        lines.push(format!("{path}: {old} -> {new}"));
    }
    lines
}

#[test]
fn diff_ignores_equivalent_values_and_lists_changes() {
    let old = json!({
        "Name": "a", "Mode": { "Global": {} }, "EndpointSpec": { "Mode": "vip" },
        "Labels": { DEPLOY_STAMP_LABEL: "x" },
        "TaskTemplate": {
            "Runtime": "container", "ForceUpdate": 0, "Networks": [{ "Target": "n1" }],
            "ContainerSpec": { "Image": "x:1", "Env": ["A=1"], "TTY": false, "Mounts": null },
        },
    });
    let mut new = json!({
        "Name": "a", "Mode": { "Global": {} },
        "TaskTemplate": {
            "Networks": [{ "Target": "st_front" }],
            "ContainerSpec": { "Image": "x:1", "Env": ["A=1"] },
        },
    });
    assert_eq!(changes(&old, &new), [""; 0]);

    new["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=2"]);
    new["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
    assert_eq!(
        changes(&old, &new),
        [
            "Mode.Global: {} -> unset",
            "Mode.Replicated.Replicas: unset -> 0",
            r#"TaskTemplate.ContainerSpec.Env: ["A=1"] -> ["A=2"]"#,
        ]
    );
}

#[test]
fn swarm_form_of_a_spec_equals_the_submitted_form() {
    let secret = |target: &str| json!({ "SecretName": "s", "File": { "Name": target } });
    let submitted = json!({
        "Mode": { "Replicated": {} },
        "UpdateConfig": { "Parallelism": 1, "Delay": 0, "FailureAction": "pause" },
        "EndpointSpec": { "Ports": [{ "TargetPort": 2 }, { "TargetPort": 1, "Protocol": "UDP" }] },
        "TaskTemplate": { "RestartPolicy": {}, "ContainerSpec": {
            "Secrets": [secret("a"), secret("b")],
            "Mounts": [{ "Type": "bind", "BindOptions": {}, "Consistency": "cached" }],
        } },
    });
    let stored = json!({
        "Mode": { "Replicated": { "Replicas": 1 } },
        "UpdateConfig": {
            "Parallelism": 1, "FailureAction": "pause", "Order": "stop-first", "MaxFailureRatio": 0,
        },
        "EndpointSpec": { "Mode": "vip", "Ports": [
            { "TargetPort": 1, "Protocol": "udp", "PublishMode": "ingress" },
            { "TargetPort": 2, "Protocol": "tcp", "PublishMode": "ingress" },
        ] },
        "TaskTemplate": {
            "RestartPolicy": { "Condition": "any", "MaxAttempts": 0 },
            "ContainerSpec": {
                "Isolation": "default", "Secrets": [secret("b"), secret("a")],
                "Mounts": [{ "Type": "bind" }],
            },
        },
    });

    assert_eq!(changes(&stored, &submitted), [""; 0]);
}

#[test]
fn explicit_zero_or_empty_value_differs_from_default() {
    let implicit = json!({ "TaskTemplate": { "RestartPolicy": { "Condition": "any" } } });
    let mut explicit = implicit.clone();
    explicit["TaskTemplate"]["RestartPolicy"]["Delay"] = json!(0);
    explicit["Labels"] = json!({ "marked": "" });
    explicit["TaskTemplate"]["LogDriver"] = json!({ "Options": { "tag": "" } });

    assert_eq!(
        changes(&implicit, &explicit),
        [
            r#"Labels.marked: unset -> """#,
            r#"TaskTemplate.LogDriver.Options.tag: unset -> """#,
            "TaskTemplate.RestartPolicy.Delay: unset -> 0",
        ]
    );
    assert_eq!(changes(&explicit, &explicit), [""; 0]);
}
