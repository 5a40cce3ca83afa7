//! Tests of the JSON conventions, mostly against JSON recorded from Docker.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::*;

/// Parses `text` and checks that serializing the result yields the same JSON value.
#[track_caller]
fn round_trip<T: Serialize + DeserializeOwned>(text: &str) -> T {
    let parsed: T = serde_json::from_str(text).unwrap();
    assert_eq!(
        serde_json::to_value(&parsed).unwrap(),
        serde_json::from_str::<Value>(text).unwrap()
    );
    parsed
}

/// Checks that a recorded spec has no `extra` entries, where a misspelled key would end up.
#[track_caller]
fn assert_fully_typed(spec: &ServiceSpec) {
    let debug = format!("{spec:?}");
    assert_eq!(
        debug.matches("extra: {").count(),
        debug.matches("extra: {}").count(),
        "{debug}"
    );
}

#[test]
fn recorded_specs_round_trip() {
    for text in [
        include_str!("../../../interface/cli/src/fixtures/create_publish.json"),
        include_str!("../../../interface/cli/src/fixtures/create_rich.json"),
        include_str!("../../../interface/cli/src/fixtures/update_after.json"),
        include_str!("../../model/src/spec/testdata/create.json"),
        include_str!("../../model/src/spec/testdata/create-rich.json"),
        include_str!("../../model/src/spec/testdata/update-options.json"),
    ] {
        assert_fully_typed(&round_trip(text));
    }
    let stack: ServiceSpec =
        round_trip(include_str!("../../model/src/spec/testdata/stack-web.json"));
    assert!(
        stack
            .container()
            .unwrap()
            .privileges
            .as_ref()
            .unwrap()
            .extra
            .contains_key("CredentialSpec")
    );
}

#[test]
fn recorded_services_round_trip() {
    let mut services: Vec<Service> = round_trip(include_str!(
        "../../../interface/cli/src/fixtures/services_two.json"
    ));
    services.push(round_trip(include_str!(
        "../../../interface/cli/src/fixtures/service_greeters.json"
    )));
    services.push(round_trip(include_str!(
        "../../../interface/cli/src/fixtures/service_updated.json"
    )));
    services.push(round_trip(include_str!(
        "../../../interface/cli/src/fixtures/update_before.json"
    )));
    for service in &services {
        assert!(service.extra.is_empty());
        assert_fully_typed(&service.spec);
    }
}

#[test]
fn recorded_tasks_round_trip() {
    for text in [
        include_str!("../../../interface/cli/src/fixtures/tasks_five.json"),
        include_str!("../../../interface/cli/src/fixtures/tasks_on_node.json"),
        include_str!("../../../interface/cli/src/fixtures/tasks_rich.json"),
    ] {
        for task in round_trip::<Vec<Task>>(text) {
            assert!(task.status.state.rank() > 0 && !task.spec.image().is_empty());
        }
    }
}

#[test]
fn recorded_nodes_round_trip() {
    round_trip::<Vec<Node>>(include_str!(
        "../../../interface/cli/src/fixtures/nodes.json"
    ));
    let node: Node = round_trip(include_str!(
        "../../../interface/cli/src/fixtures/node_self.json"
    ));
    assert!(node.is_leader());
    assert_eq!(node.hostname(), "node1");
}

#[test]
fn spec_with_nulls_zeros_and_unexpected_values_round_trips() {
    round_trip::<ServiceSpec>(
        r#"{"Labels": null, "Future": [1], "Mode": {"Global": {}, "Replicated": null},
            "TaskTemplate": {"ContainerSpec": {"Args": [], "TTY": false, "Healthcheck": {},
                "Mounts": [{"Type": "BIND", "Consistency": 5}]}},
            "UpdateConfig": {"Delay": 0, "MaxFailureRatio": 0.0, "Order": ""}}"#,
    );
}

#[test]
fn spec_field_when_set_replaces_stored_null() {
    let mut spec: ServiceSpec = round_trip(r#"{"Labels": null}"#);
    spec.labels_mut().insert("a".to_owned(), "b".to_owned());
    assert_eq!(
        serde_json::to_string(&spec).unwrap(),
        r#"{"Labels":{"a":"b"}}"#
    );
}

#[test]
fn spec_label_with_null_value_reads_as_empty() {
    let spec: ServiceSpec = serde_json::from_str(r#"{"Labels": {"a": null, "b": "c"}}"#).unwrap();
    assert_eq!((spec.label("a"), spec.label("b")), (Some(""), Some("c")));
}

#[test]
fn service_with_raw_spec_serializes_it_verbatim() {
    let raw = |text: &str| RawValue::from_string(text.to_owned()).unwrap();
    let endpoint = Endpoint {
        spec: raw("{}"),
        ..Default::default()
    };
    let service = Service {
        spec: raw(r#"{"Z":1.50,"A":2}"#),
        endpoint,
        ..Default::default()
    };
    assert!(
        serde_json::to_string(&service)
            .unwrap()
            .contains(r#""Spec":{"Z":1.50,"A":2}"#)
    );
}

#[test]
fn node_with_blocked_ports_parses_port_numbers() {
    let node: Node =
        serde_json::from_str(r#"{"PeerStatus": {"BlockedPorts": {"80": "in use"}}}"#).unwrap();
    assert_eq!(node.peer_status.unwrap().blocked_ports[&80], "in use");
}

#[test]
fn warnings_serialize_as_texts_and_codes() {
    let render = |warnings| {
        json!(UpdateResponse {
            peer_revision: None,
            warnings
        })
    };
    assert_eq!(
        render(Warnings::new(Vec::new())),
        json!({ "Warnings": null })
    );
    assert_eq!(
        render(Warnings::never_null(Vec::new())),
        json!({ "Warnings": [] })
    );

    let body = render(Warnings::new(vec![Warning::new(
        WarningCode::General,
        "text",
    )]));
    assert_eq!(
        body,
        json!({ "Warnings": ["text"], "PeerWarnings": [{ "Code": "general", "Message": "text" }] })
    );
    assert_eq!(
        round_trip::<UpdateResponse>(&body.to_string())
            .warnings
            .coded,
        [Warning::new(WarningCode::General, "text")]
    );
}

#[test]
fn warnings_and_resources_round_trip_through_bincode() {
    let warnings = vec![
        Warning::new(WarningCode::General, "text"),
        Warning::for_field(WarningCode::NoEffect, "Name", "ignored"),
    ];
    let resource = ResourceRef {
        kind: ResourceKind::Secret,
        name: "key".to_owned(),
    };
    let value = (warnings, resource);

    let config = bincode::config::standard();
    let bytes = bincode::serde::encode_to_vec(&value, config).unwrap();
    let decoded = bincode::serde::decode_from_slice(&bytes, config).unwrap();
    assert_eq!(decoded, (value, bytes.len()));
}

#[test]
fn field_error_carries_path_and_reason() {
    let error = ErrorBody::for_field(ErrorCode::InvalidArgument, "Name", "too long");
    assert_eq!(
        json!(error),
        json!({ "message": "Name: too long", "PeerCode": "invalid_argument", "PeerField": "Name" })
    );
    assert_eq!(error.field_and_reason(), Some(("Name", "too long")));
}

#[test]
fn task_state_rank_follows_lifecycle() {
    assert_eq!(
        ["bogus", "new", "running", "complete"].map(|name| TaskState::from(name).rank()),
        [0, 1, 9, 10]
    );
}

#[test]
fn keys_match_in_any_case_except_in_maps() {
    let body = json!({ "listenADDR": "a", "subnetsize": null, "SPEC": {
        "labels": { "Name": "1", "name": "2" }, "taskdefaults": { "logdriver": { "NAME": "syslog" } } } });
    let request: InitRequest = from_any_case(&body).unwrap();
    assert_eq!(request.listen_addr.as_deref(), Some("a"));
    let spec = json!(request.spec);
    assert_eq!(spec["Labels"], body["SPEC"]["labels"]);
    assert_eq!(
        spec["TaskDefaults"],
        json!({ "LogDriver": { "Name": "syslog" } })
    );
    assert!(from_any_case::<InitRequest>(&json!({ "spec": [] })).is_err());
}

#[test]
fn spec_reports_wrong_type_under_dockers_key() {
    let mut spec: ObjectSpec = from_any_case(&json!({ "labels": [], "Unknown": 1 })).unwrap();
    assert_eq!(spec.drop_unknown_keys(), Err("Labels"));
}
