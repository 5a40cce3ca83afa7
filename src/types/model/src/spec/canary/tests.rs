use super::*;
use crate::spec::{parse, parse_with_warnings};
use serde_json::{Value, json};

fn service(labels: Value) -> Value {
    json!({
        "Name": "web",
        "Labels": labels,
        "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } },
        "EndpointSpec": { "Ports": [{ "TargetPort": 80, "PublishedPort": 80 }] },
    })
}

fn refusal(spec: &Value) -> String {
    parse_with_warnings(&spec.to_string())
        .unwrap_err()
        .to_string()
}

#[test]
fn steps_parse_with_default_duration() {
    let steps = parse_canary_steps("0:manual, 10,50%:90s,100:1h").unwrap();
    let texts: Vec<String> = steps.iter().map(ToString::to_string).collect();
    assert_eq!(texts, ["0:manual", "10:1m0s", "50:1m30s", "100:1h0m0s"]);
    assert_eq!(parse_canary_steps(&texts.join(",")), Ok(steps));
}

#[test]
fn invalid_steps_report_specific_error() {
    for (text, expected) in [
        ("", "is not a step"),
        ("10,", "is not a step"),
        ("101", "from 0 to 100"),
        ("0.5", "is not a step"),
        ("50,10", "10% follows 50%"),
        ("10,10", "10% follows 10%"),
        ("10:30", "is not the length of a step"),
        ("10:500ms", "from 1s to 168h"),
        ("10:169h", "from 1s to 168h"),
        ("1,2,3,4,5,6,7,8,9,10,11", "at most 10"),
    ] {
        let error = parse_canary_steps(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn labels_set_thresholds() {
    let policy = |labels| {
        parse_with_warnings(&service(labels).to_string())
            .unwrap()
            .0
            .canary
    };
    let tuned = policy(json!({
        "peer.canary": "10",
        "peer.canary.max-error-increase": "0.5%",
        "peer.canary.max-latency-ratio": "1.5",
        "peer.canary.min-requests": "200",
    }))
    .unwrap();
    assert_eq!(
        tuned.analysis,
        Some(Thresholds {
            max_error_increase: 0.005,
            max_latency_ratio: 1.5
        })
    );
    assert_eq!(tuned.min_requests, 200);
    assert_eq!(
        policy(json!({ "peer.canary": "10", "peer.canary.analysis": "off" }))
            .unwrap()
            .analysis,
        None
    );
    assert_eq!(
        policy(json!({ "peer.canary": "off", "peer.canary.min-requests": "5" })),
        None
    );
}

#[test]
fn invalid_label_is_refused() {
    for (key, value, expected) in [
        ("peer.canary", "yes", "is not a step"),
        ("peer.canary.analysis", "false", "expected on or off"),
        ("peer.canary.max-error-increase", "0.01", "such as 0.5%"),
        ("peer.canary.max-error-increase", "NaN%", "such as 0.5%"),
        ("peer.canary.max-latency-ratio", "1", "above 1"),
        ("peer.canary.min-requests", "-1", "a whole number"),
        (
            "peer.canary.steps",
            "10",
            r#"unknown label "peer.canary.steps""#,
        ),
    ] {
        let mut spec = service(json!({ "peer.canary": "10" }));
        spec["Labels"][key] = json!(value);
        let error = refusal(&spec);
        assert!(
            error.starts_with(&format!("Labels.{key}: ")) && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn service_that_cannot_run_twice_is_refused() {
    for (field, value, expected) in [
        ("Mode", json!({ "Global": {} }), "is global"),
        ("Mode", json!({ "ReplicatedJob": {} }), "is a job"),
        (
            "Labels",
            json!({ "peer.canary": "10", "peer.stop-after-disconnect": "30s" }),
            "at most once",
        ),
        (
            "EndpointSpec",
            json!({ "Ports": [{ "TargetPort": 80, "PublishMode": "host" }] }),
            "mode=host",
        ),
        ("EndpointSpec", json!({ "Mode": "dnsrr" }), "dnsrr"),
    ] {
        let mut spec = service(json!({ "peer.canary": "10" }));
        spec[field] = value;
        assert!(refusal(&spec).contains(expected), "{}", refusal(&spec));
    }
}

#[test]
fn policy_without_analyzed_http_port_warns() {
    let warns = |labels| {
        !parse_with_warnings(&service(labels).to_string())
            .unwrap()
            .1
            .is_empty()
    };
    assert!(warns(json!({ "peer.canary": "10" })));
    assert!(warns(
        json!({ "peer.canary": "10", "peer.port.80": "protocol=http,preview=true" })
    ));
    assert!(!warns(
        json!({ "peer.canary": "10", "peer.port.80": "protocol=http" })
    ));
    assert!(!warns(
        json!({ "peer.canary": "10", "peer.canary.analysis": "off" })
    ));
    assert!(!warns(json!({ "peer.canary": BLUE_GREEN_STEPS })));
}

#[test]
fn warning_suggests_the_label_of_the_own_port() {
    for (published, expected) in [(9301, "peer.port.9301="), (0, "peer.port.target.80=")] {
        let mut spec = service(json!({ "peer.canary": "10" }));
        spec["EndpointSpec"]["Ports"][0]["PublishedPort"] = json!(published);
        let warnings = format!("{:?}", parse_with_warnings(&spec.to_string()).unwrap().1);
        assert!(warnings.contains(expected), "{warnings}");
    }
}

#[test]
fn policy_change_replaces_no_task() {
    let spec = |labels| parse(&service(labels).to_string()).unwrap();
    let with_policy = spec(json!({ "peer.canary": "10", "peer.port.80": "preview=true" }));
    assert!(with_policy.canary.is_some() && !with_policy.needs_replacement(&spec(json!({}))));
}

#[test]
fn route_gives_the_analysis_traffic_unless_it_is_a_preview_or_redirect() {
    let warns = |route: &str| {
        let spec = service(json!({"peer.canary": "10", "peer.route.web": route}));
        let (_, warnings) = parse_with_warnings(&spec.to_string()).unwrap();
        !warnings.is_empty()
    };

    assert!(!warns("host=a.com,target=80"));
    assert!(warns("host=a.com,target=80,preview=true"));
    assert!(warns("host=a.com,redirect=b.com"));
}
