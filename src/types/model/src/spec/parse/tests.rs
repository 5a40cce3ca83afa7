//! Tests of the service spec parser.
use super::*;
use crate::secrets::ObjectKind;
use crate::spec::FailureAction;
use crate::spec::Order;
use crate::spec::Protocol;
use crate::spec::PublishMode;
use crate::spec::PublishedPort;
use crate::spec::RestartPolicy;
use crate::spec::UpdateConfig;
use crate::spec::{MountKind, NodeAttribute};
use peer_api_types::WarningCode;
use serde_json::{Value, json};
use std::time::Duration;

const CREATE: &str = include_str!("../testdata/create.json");
const RICH: &str = include_str!("../testdata/create-rich.json");
const UPDATE: &str = include_str!("../testdata/update-options.json");
const STACK: &str = include_str!("../testdata/stack-web.json");

fn warnings(json: &str) -> Vec<String> {
    parse_with_warnings(json)
        .unwrap()
        .1
        .into_iter()
        .map(|warning| warning.message)
        .collect()
}

/// Returns the smallest valid spec.
fn minimal() -> Value {
    json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}})
}

/// Replaces the first digit of each secret and config id with 0. The recorded Swarm ids can exceed
/// 128 bits.
fn with_valid_ids(text: &str) -> String {
    let mut spec: Value = serde_json::from_str(text).unwrap();
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    for (list, key) in [("Secrets", "SecretID"), ("Configs", "ConfigID")] {
        for item in container[list].as_array_mut().unwrap() {
            let id = item[key].as_str().unwrap();
            item[key] = json!(format!("0{}", &id[1..]));
        }
    }
    spec.to_string()
}

/// Returns the minimal spec with `value` set at the dotted `path`.
fn spec_with(path: &str, value: Value) -> String {
    let mut spec = minimal();
    let mut current = &mut spec;
    for key in path.split('.') {
        current = &mut current[key];
    }
    *current = value;
    spec.to_string()
}

fn parse_valid(path: &str, value: Value) -> ServiceSpec {
    let text = spec_with(path, value);
    parse(&text).unwrap_or_else(|e| panic!("{text}: {e}"))
}

#[test]
fn minimal_spec_gets_swarm_defaults() {
    let spec = parse(&minimal().to_string()).unwrap();
    assert_eq!(spec.name, "web");
    assert_eq!(spec.mode, Mode::Replicated(1));
    assert_eq!(spec.update, UpdateConfig::default());
    assert_eq!(spec.rollback, UpdateConfig::default());
    assert_eq!(spec.task.restart, RestartPolicy::default());
    assert_eq!(spec.task.container.stop_grace(), Duration::from_secs(10));
    assert_eq!(spec.task.container.healthcheck, None);
    assert!(spec.ports.is_empty() && spec.task.placement.constraints.is_empty());
}

#[test]
fn null_and_empty_values_count_as_absent() {
    let mut spec = minimal();
    for key in [
        "Labels",
        "Mode",
        "UpdateConfig",
        "RollbackConfig",
        "EndpointSpec",
        "Networks",
    ] {
        spec[key] = Value::Null;
    }
    for key in [
        "Resources",
        "RestartPolicy",
        "Placement",
        "Networks",
        "LogDriver",
        "Runtime",
        "ForceUpdate",
    ] {
        spec["TaskTemplate"][key] = Value::Null;
    }
    for key in [
        "Labels",
        "Command",
        "Env",
        "Hostname",
        "Init",
        "Mounts",
        "Healthcheck",
        "Secrets",
        "Configs",
        "Privileges",
    ] {
        spec["TaskTemplate"]["ContainerSpec"][key] = Value::Null;
    }
    let plain = parse(&minimal().to_string()).unwrap();
    assert_eq!(parse(&spec.to_string()), Ok(plain.clone()));

    spec["EndpointSpec"] = json!({"Mode": "", "Ports": null});
    spec["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "", "Delay": null});
    spec["TaskTemplate"]["ContainerSpec"]["Isolation"] = json!("default");
    spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({"Test": [], "Interval": 0});
    spec["TaskTemplate"]["Runtime"] = json!("container");
    spec["TaskTemplate"]["LogDriver"] = json!({"Name": "", "Options": {}});
    assert_eq!(parse(&spec.to_string()), Ok(plain));
}

#[test]
fn recorded_create_request_parses() {
    let spec = parse(CREATE).unwrap();
    assert_eq!(spec.mode, Mode::Replicated(1));
    assert_eq!(
        spec.task.placement.platforms,
        [("linux".to_owned(), "amd64".to_owned())]
    );
    assert_eq!(spec.task.container.init, Some(false));
    let port = PublishedPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        target: 5000,
        published: 9000,
        mode: PublishMode::Ingress,
    };
    assert_eq!(spec.ports, [port]);
    assert!(warnings(CREATE).is_empty());
}

#[test]
fn recorded_update_request_parses() {
    let spec = parse(UPDATE).unwrap();
    assert_eq!(spec.mode, Mode::Replicated(5));
    assert_eq!(spec.update.parallelism, 2);
    assert_eq!(spec.update.delay, Duration::from_secs(1));
    assert_eq!(spec.update.order, Some(Order::StartFirst));
    assert_eq!(spec.task.container.env, ["GREETING=Env"]);
    assert_eq!(spec.task.resources.limit_memory, 64 << 20);
    assert!(spec.needs_replacement(&parse(CREATE).unwrap()));
}

#[test]
fn recorded_spec_with_many_options_parses() {
    let spec = parse(&with_valid_ids(RICH)).unwrap();
    let container = &spec.task.container;
    let files: Vec<_> = container
        .files
        .iter()
        .map(|f| (f.kind, f.name.as_str(), f.target.as_str(), f.uid, f.mode))
        .collect();
    let secret = (ObjectKind::Secret, "token", "/run/secrets/token", 0, 0o444);
    assert_eq!(
        files,
        [secret, (ObjectKind::Config, "motd", "/etc/motd", 0, 0o444)]
    );
    assert_eq!(container.networks.len(), 1);
    assert_eq!(container.hostname.as_deref(), Some("h-{{.Task.Slot}}"));
    assert_eq!(container.args, ["/greeter"]);
    assert_eq!(
        (container.dir.as_deref(), container.user.as_deref()),
        (Some("/"), Some("0"))
    );
    assert_eq!(container.stop_signal.as_deref(), Some("SIGTERM"));
    assert_eq!(container.stop_grace, Some(Duration::from_secs(5)));
    assert_eq!(container.healthcheck.as_ref().unwrap().test, ["NONE"]);
    assert_eq!(container.hosts, ["10.0.0.9 db"]);
    assert_eq!(container.labels["c"], "d");
    let mounts: Vec<_> = container
        .mounts
        .iter()
        .map(|m| (m.kind, m.source.as_deref(), m.target.as_str()))
        .collect();
    assert_eq!(
        mounts,
        [
            (MountKind::Volume, Some("data"), "/data"),
            (MountKind::Tmpfs, None, "/run")
        ]
    );
    assert_eq!(spec.task.resources.limit_nano_cpus, 500_000_000);
    assert_eq!(spec.task.resources.reserve_memory, 16 << 20);
    assert_eq!(spec.task.restart.condition, RestartCondition::OnFailure);
    assert_eq!(spec.task.restart.max_attempts, 3);
    assert_eq!(
        spec.task.placement.constraints[0].to_string(),
        "node.role==worker"
    );
    assert_eq!(
        spec.task.placement.spread,
        [NodeAttribute::Label("zone".into())]
    );
    assert_eq!(spec.update.failure_action, FailureAction::Rollback);
    assert_eq!(spec.rollback.parallelism, 0);
    assert_eq!(spec.labels["tier"], "front");
    assert_eq!(spec.host_ports().count(), 1);
}

#[test]
fn recorded_stack_service_parses() {
    let spec = parse(&with_valid_ids(STACK)).unwrap();
    let files: Vec<_> = spec
        .task
        .container
        .files
        .iter()
        .map(|f| (f.target.as_str(), f.mode))
        .collect();
    assert_eq!(files, [("/run/secrets/token", 0o444), ("/etc/motd", 0o444)]);
    assert_eq!(spec.task.container.networks[0].aliases, ["web"]);
    assert_eq!(
        spec.update.monitor,
        Duration::from_secs(5),
        "the stack omits this field"
    );
    assert_eq!(spec.task.restart.delay, Duration::from_secs(5));
    assert_eq!(
        spec.ports[0].protocol,
        Protocol::Tcp,
        "the stack omits this field"
    );
    assert_eq!(spec.endpoint_mode, EndpointMode::DnsRr);
}

/// What happens to the tasks of a spec that has a warning.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Tasks {
    Run,
    StayPending,
    AreRejected,
}

/// Swarm accepts each of these values.
#[test]
fn value_that_swarm_stores_is_accepted_with_warning() {
    use Tasks::*;
    const ID: &str = "0dc70b6my1rq90l953qsl6ipg";
    let mount = |kind: &str, source: &str, target: &str| json!([{"Type": kind, "Source": source, "Target": target}]);
    let secret = |file: Value| json!({"SecretID": ID, "SecretName": "token", "File": file});
    let resource = |spec: &str, kind: &str, value: Value| json!({"GenericResources": [{spec: {"Kind": kind, "Value": value}}]});
    let container = [
        ("Isolation", json!("hyperv"), AreRejected, "only on Windows"),
        (
            "Privileges.CredentialSpec",
            json!({"File": "x"}),
            AreRejected,
            "only on Windows",
        ),
        (
            "Privileges.Seccomp",
            json!({"Mode": "custom"}),
            AreRejected,
            "expected a seccomp profile",
        ),
        // The profile is the word "unconfined", which would turn the filter off in the engine.
        (
            "Privileges.Seccomp",
            json!({"Mode": "custom", "Profile": "dW5jb25maW5lZA=="}),
            AreRejected,
            "JSON object",
        ),
        (
            "Privileges.Seccomp",
            json!({"Profile": "e30="}),
            Run,
            "requires the mode",
        ),
        (
            "Env",
            json!(["A=1", "=x"]),
            AreRejected,
            "has no name: expected KEY=VALUE",
        ),
        ("Env", json!(["A=\u{0}"]), AreRejected, "NUL"),
        ("Dir", json!("srv"), AreRejected, "not absolute"),
        (
            "StopSignal",
            json!("SIGNOPE"),
            AreRejected,
            "is not a signal",
        ),
        ("StopGracePeriod", json!(-1), Run, "negative"),
        (
            "Hosts",
            json!(["db 10.0.0.9"]),
            AreRejected,
            "expected IP_ADDRESS HOSTNAME",
        ),
        ("Hosts", json!(["db"]), Run, "ignored"),
        (
            "DNSConfig.Nameservers",
            json!(["dns.example"]),
            Run,
            "not an IP address",
        ),
        (
            "Ulimits",
            json!([{"Name": "nofile", "Soft": 9, "Hard": 8}]),
            AreRejected,
            "more than the hard limit",
        ),
        ("Ulimits", json!([{"Soft": 9}]), AreRejected, "missing"),
        ("OomScoreAdj", json!(1001), AreRejected, "out of range"),
        ("CapabilityAdd", json!([""]), AreRejected, "empty"),
        (
            "Healthcheck.Test",
            json!(["RUN", "x"]),
            AreRejected,
            "expected NONE, CMD or CMD-SHELL",
        ),
        (
            "Healthcheck.Test",
            json!(["CMD"]),
            AreRejected,
            "expected a command",
        ),
        (
            "Mounts",
            mount("volume", "data", "data"),
            AreRejected,
            "not absolute",
        ),
        (
            "Mounts",
            mount("volume", "data", "/./"),
            AreRejected,
            "root",
        ),
        (
            "Mounts",
            mount("volume", "/srv", "/data"),
            AreRejected,
            "a mount of type bind for a path",
        ),
        (
            "Mounts",
            mount("bind", "srv", "/data"),
            AreRejected,
            "a bind mount needs an absolute path",
        ),
        (
            "Mounts",
            mount("tmpfs", "data", "/data"),
            AreRejected,
            "must not have a source",
        ),
        (
            "Mounts",
            mount("npipe", "data", "/data"),
            AreRejected,
            "npipe are not supported",
        ),
        (
            "Mounts",
            json!([{"Type": "tmpfs", "Target": "/a"}, {"Type": "tmpfs", "Target": "/a/"}]),
            AreRejected,
            "twice",
        ),
        (
            "Secrets",
            json!([secret(json!({"Name": "x", "UID": "root"}))]),
            AreRejected,
            "not a number",
        ),
        (
            "Secrets",
            json!([secret(json!({"Name": "/x/.."}))]),
            AreRejected,
            "is a directory",
        ),
        (
            "Secrets",
            json!([secret(json!({"Name": "x", "Mode": 0o17777}))]),
            Run,
            "are ignored",
        ),
        (
            "Secrets",
            json!([secret(json!({"Name": "x"})), secret(json!({"Name": "./x"}))]),
            AreRejected,
            "target of two",
        ),
        (
            "Configs",
            json!([{"ConfigID": ID, "ConfigName": "c", "Runtime": {}}]),
            Run,
            "has no effect",
        ),
    ];
    let task = [
        (
            "Placement.Constraints",
            json!(["node.color!=red"]),
            StayPending,
            "unknown node attribute",
        ),
        (
            "Placement.Constraints",
            json!(["node.role==leader"]),
            StayPending,
            "expected manager or worker",
        ),
        (
            "Placement.Constraints",
            json!(["node.ip!=10.0.0.0/33"]),
            StayPending,
            "neither an IP address",
        ),
        (
            "Placement.Preferences",
            json!([{"Spread": {"SpreadDescriptor": "zone"}}]),
            Run,
            "unknown node attribute",
        ),
        (
            "Resources.Reservations",
            resource("NamedResourceSpec", "gpu", json!("a")),
            StayPending,
            "not a named unit",
        ),
        (
            "Resources.Reservations",
            resource("DiscreteResourceSpec", "a b", json!(1)),
            StayPending,
            "not a valid",
        ),
        (
            "Resources.Reservations",
            resource("DiscreteResourceSpec", "gpu", json!(-1)),
            Run,
            "negative",
        ),
        (
            "Networks",
            json!([{"Target": "front"}, {"Target": "host"}]),
            AreRejected,
            "cannot also be attached",
        ),
        (
            "Networks",
            json!([{"Target": "front"}, {"Target": "bridge"}]),
            Run,
            "not also attached",
        ),
    ];
    let service = [
        (
            "EndpointSpec.Ports",
            json!([{"PublishedPort": 80}]),
            Run,
            "not published",
        ),
        (
            "EndpointSpec.Ports",
            json!([{"TargetPort": 80, "PublishedPort": 65_536}]),
            AreRejected,
            "out of range",
        ),
        (
            "RollbackConfig.MaxFailureRatio",
            json!(2),
            Run,
            "the default is used",
        ),
    ];
    for (parent, rows) in [
        ("TaskTemplate.ContainerSpec.", &container[..]),
        ("TaskTemplate.", &task),
        ("", &service),
    ] {
        for (key, value, tasks, reason) in rows {
            let path = format!("{parent}{key}");
            let (spec, warnings) =
                parse_with_warnings(&spec_with(&path, value.clone())).expect(&path);
            let [Warning { message, .. }] = &warnings[..] else {
                panic!("{path}: {warnings:?}")
            };
            assert!(
                message.starts_with(&path) && message.contains(reason),
                "{message}"
            );
            assert_eq!(
                spec.task.container.rejection.is_some(),
                *tasks == AreRejected,
                "{message}"
            );
            let is_unknown =
                |c: &crate::spec::Constraint| matches!(c.attribute, NodeAttribute::Unknown(_));
            let is_unschedulable = spec.task.placement.constraints.iter().any(is_unknown)
                || !spec.task.resources.reserve_generic.is_empty();
            assert_eq!(is_unschedulable, *tasks == StayPending, "{message}");
        }
    }
}

#[test]
fn top_level_networks_apply_unless_task_has_its_own() {
    let mut spec = minimal();
    spec["Networks"] = json!([{"Target": "outer", "DriverOpts": {"a": "b"}}]);
    let networks = |spec: &Value| parse(&spec.to_string()).unwrap().task.container.networks;
    assert_eq!(
        (
            &*networks(&spec)[0].target,
            &*networks(&spec)[0].driver_options["a"]
        ),
        ("outer", "b")
    );
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "bridge"}]);
    assert_eq!(networks(&spec), []);
}

#[test]
fn security_options_are_parsed() {
    use crate::spec::{Seccomp, SecurityOptions, SelinuxLabel};
    let parsed = |value| {
        parse_valid("TaskTemplate.ContainerSpec.Privileges", value)
            .task
            .container
            .security
    };
    let defaults = json!({"Seccomp": {"Mode": "default"}, "AppArmor": {"Mode": "default"}, "SELinuxContext": null});
    assert_eq!(parsed(defaults), SecurityOptions::default());
    assert_eq!(
        parsed(json!({"Seccomp": {"Mode": "unconfined"}})).seccomp,
        Seccomp::Unconfined
    );
    let all = json!({
        "NoNewPrivileges": true, "Seccomp": {"Mode": "custom", "Profile": "eyB9"}, "AppArmor": {"Mode": "disabled"},
        "SELinuxContext": {"Disable": false, "User": "", "Type": "svirt_t", "Level": "s0:c1"},
    });
    let expected = SecurityOptions {
        no_new_privileges: true,
        seccomp: Seccomp::Custom("{}".to_owned()),
        apparmor_disabled: true,
        selinux: SelinuxLabel {
            kind: Some("svirt_t".into()),
            level: Some("s0:c1".into()),
            ..Default::default()
        },
    };
    assert_eq!(parsed(all), expected);
}

#[test]
fn job_parses_counts_and_restarts_only_on_failure() {
    let mode = |value| parse(&spec_with("Mode", value)).unwrap().mode;
    let replicated = |concurrent, total| Mode::ReplicatedJob { concurrent, total };
    assert_eq!(mode(json!({"ReplicatedJob": {}})), replicated(1, 1));
    assert_eq!(
        mode(json!({"ReplicatedJob": {"MaxConcurrent": 3}})),
        replicated(3, 3)
    );
    assert_eq!(
        mode(json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 7}})),
        replicated(2, 7)
    );
    assert_eq!(mode(json!({"GlobalJob": {}})), Mode::GlobalJob);
    let job = parse(&spec_with("Mode", json!({"GlobalJob": {}}))).unwrap();
    assert_eq!(
        job.task.restart.condition,
        RestartCondition::OnFailure,
        "Swarm treats `any` as `on-failure` for jobs"
    );
    for (bad, expected) in [
        (
            json!({"ReplicatedJob": {}, "GlobalJob": {}}),
            "both ReplicatedJob and GlobalJob",
        ),
        (
            json!({"Replicated": {}, "ReplicatedJob": {}}),
            "both Replicated and ReplicatedJob",
        ),
        (
            json!({"ReplicatedJob": {"TotalCompletions": -1}}),
            "is negative",
        ),
        (
            json!({"ReplicatedJob": {"MaxConcurrent": 1_000_000}}),
            "is too large",
        ),
    ] {
        let error = parse(&spec_with("Mode", bad)).unwrap_err();
        assert!(
            error.field.starts_with("Mode") && error.reason.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn file_targets_match_docker_and_invalid_ones_are_rejected() {
    const ID: &str = "0dc70b6my1rq90l953qsl6ipg";
    let secret =
        |file: serde_json::Value| json!([{ "SecretID": ID, "SecretName": "token", "File": file }]);
    let path = "TaskTemplate.ContainerSpec.Secrets";
    let target = |kind: &str, file: serde_json::Value| {
        let list =
            json!([{ format!("{kind}ID"): ID, format!("{kind}Name"): "token", "File": file }]);
        let spec = parse(&spec_with(
            &format!("TaskTemplate.ContainerSpec.{kind}s"),
            list,
        ))
        .unwrap();
        let file = spec.task.container.files[0].clone();
        (file.target, file.uid, file.gid, file.mode)
    };
    assert_eq!(
        target("Secret", json!({ "Name": "x" })),
        ("/run/secrets/x".to_owned(), 0, 0, 0)
    );
    let owned = json!({ "Name": "/etc/x", "UID": "5", "GID": "6", "Mode": 0o400 });
    assert_eq!(target("Secret", owned), ("/etc/x".to_owned(), 5, 6, 0o400));
    assert_eq!(target("Config", json!({ "Name": "x" })).0, "/x");
    assert_eq!(target("Secret", json!({ "Name": "../x/" })).0, "/run/x");
    assert_eq!(
        parse(&spec_with(path, secret(json!(null))))
            .unwrap_err()
            .field,
        format!("{path}[0].File")
    );
    let twice = json!([
        { "SecretID": ID, "SecretName": "a", "File": { "Name": "x" } },
        { "SecretID": ID, "SecretName": "b", "File": { "Name": "x" } }]);
    assert!(
        parse(&spec_with(path, twice))
            .unwrap_err()
            .reason
            .contains("target of two")
    );
    let bad_id = json!([{ "SecretID": "x", "SecretName": "a", "File": { "Name": "x" } }]);
    assert_eq!(
        parse(&spec_with(path, bad_id)).unwrap_err().field,
        format!("{path}[0].SecretID")
    );
}

#[test]
fn invalid_value_error_names_its_field() {
    const CONTAINER: &str = "TaskTemplate.ContainerSpec";
    const PLACEMENT: &str = "TaskTemplate.Placement";
    const RESOURCES: &str = "TaskTemplate.Resources";
    let port = |change: Value| {
        let mut port = json!({"TargetPort": 80, "PublishedPort": 8080});
        port.as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        json!([port])
    };
    let mount = |change: Value| {
        let mut mount = json!({"Type": "volume", "Source": "data", "Target": "/data"});
        mount
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        json!([mount])
    };
    let table: Vec<(String, Value, String, &str)> = [
        ("Name", json!(""), "", "missing: expected a name"),
        ("Name", json!("-web"), "", "not a valid name"),
        ("Name", json!("web_"), "", "not a valid name"),
        ("Name", json!("we b"), "", "not a valid name"),
        ("Name", json!("wéb"), "", "not a valid name"),
        ("Name", json!("a".repeat(64)), "", "longer than 63 characters"),
        ("Name", json!(7), "", "expected a string, found a number"),
        ("Labels", json!([]), "", "expected an object, found a list"),
        ("Labels", json!({"a.b": 1}), "[\"a.b\"]", "expected a string, found a number"),
        ("Mode", json!("replicated"), "", "expected an object, found a string"),
        ("Mode", json!({"Replicated": {}, "Global": {}}), "", "expected only one"),
        ("Mode.Global", json!(true), "", "expected an object, found a boolean"),
        ("Mode.Replicated.Replicas", json!(-1), "", "-1 is negative"),
        ("Mode.Replicated.Replicas", json!(10_001), "", "10001 is too large: expected at most 10000"),
        ("Mode.Replicated.Replicas", json!(1.5), "", "expected a whole number, found 1.5"),
        ("Mode.Replicated.Replicas", json!("2"), "", "expected a whole number, found a string"),
        ("UpdateConfig.Parallelism", json!(-1), "", "negative"),
        ("UpdateConfig.Delay", json!(-5), "", "-5 ns is negative"),
        ("UpdateConfig.Delay", json!("10s"), "", "expected a whole number, found a string"),
        ("UpdateConfig.Monitor", json!(-5), "", "negative"),
        ("UpdateConfig.MaxFailureRatio", json!(1.1), "", "1.1 is out of range: expected 0 to 1"),
        ("UpdateConfig.MaxFailureRatio", json!(-0.1), "", "out of range"),
        ("UpdateConfig.FailureAction", json!("explode"), "", "expected pause or continue or rollback"),
        ("UpdateConfig.Order", json!("random"), "", "expected stop-first or start-first"),
        ("RollbackConfig.Order", json!("x"), "", "unknown value \"x\""),
        ("TaskTemplate.RestartPolicy.Condition", json!("always"), "", "expected any or on-failure or none"),
        ("TaskTemplate.RestartPolicy.Delay", json!(-1), "", "negative"),
        ("TaskTemplate.RestartPolicy.Window", json!(-1), "", "negative"),
        ("TaskTemplate.RestartPolicy.MaxAttempts", json!(-1), "", "negative"),
        ("TaskTemplate.ForceUpdate", json!(-1), "", "negative"),
        ("TaskTemplate.LogDriver.Options", json!({"a": null, "b": 1}), "[\"b\"]", "expected a string"),
        ("TaskTemplate.Runtime", json!("plugin"), "", "expected container"),
        ("TaskTemplate.ContainerSpec.Privileges.CredentialSpec", json!({}), "", "expected exactly one"),
        ("TaskTemplate.ContainerSpec.Privileges.Seccomp.Profile", json!("{}"), "", "not base64"),
        ("EndpointSpec.Mode", json!("dns"), "", "expected vip or dnsrr"),
    ]
    .into_iter()
    .map(|(path, value, path_suffix, expected)| (path.to_owned(), value, path_suffix.to_owned(), expected))
    .chain(
        [
            (CONTAINER, "Image", json!(""), "", "missing: expected an image"),
            (CONTAINER, "Image", json!("a b"), "", "\"a b\" is not an image reference"),
            (CONTAINER, "Image", json!("Nginx"), "", "lower case"),
            (CONTAINER, "Env", json!(["A={{.Task.Nope}}"]), "[0]", "unknown template"),
            (CONTAINER, "Hostname", json!("{{.Task"), "", "unclosed template action"),
            (CONTAINER, "Healthcheck", json!({"Interval": 10}), ".Interval", "10 ns is too short"),
            (CONTAINER, "Healthcheck", json!({"Timeout": -1}), ".Timeout", "negative"),
            (CONTAINER, "Healthcheck", json!({"Retries": -1}), ".Retries", "negative"),
            (CONTAINER, "Mounts", mount(json!({"Source": "v-{{.Task.Slto}}"})), "[0].Source", "unknown template"),
            (CONTAINER, "Mounts", mount(json!({"Target": "/data/{{.Task"})), "[0].Target", "unclosed template action"),
            (CONTAINER, "Mounts", mount(json!({"Type": "nfs"})), "[0].Type", "unknown value \"nfs\""),
            (CONTAINER, "Mounts", mount(json!({"VolumeOptions": 1})), "[0].VolumeOptions", "expected an object"),
            (
                CONTAINER,
                "Mounts",
                json!([{"Type": "tmpfs", "Target": "/a/b"}, {"Type": "tmpfs", "Target": "/a/b"}]),
                "[1].Target",
                "mounted twice",
            ),
            (PLACEMENT, "Constraints", json!(["node.role==worker", "node.role=worker"]), "[1]", "expected == or !="),
            (PLACEMENT, "MaxReplicas", json!(-1), "", "negative"),
            (RESOURCES, "Limits", json!({"NanoCPUs": -1}), ".NanoCPUs", "at least 1000000"),
            (RESOURCES, "Limits", json!({"NanoCPUs": 999_999}), ".NanoCPUs", "at least 1000000"),
            (RESOURCES, "Limits", json!({"MemoryBytes": 1024}), ".MemoryBytes", "at least 4194304 (4 MiB)"),
            (RESOURCES, "Reservations", json!({"NanoCPUs": 10}), ".NanoCPUs", "at least 1000000"),
            (RESOURCES, "Reservations", json!({"MemoryBytes": 10}), ".MemoryBytes", "at least 4194304"),
            ("EndpointSpec", "Ports", json!({}), "", "expected a list"),
            ("EndpointSpec", "Ports", port(json!({"PublishedPort": -1})), "[0].PublishedPort", "negative"),
            (
                "EndpointSpec",
                "Ports",
                json!([{"TargetPort": 1, "PublishedPort": 9}, {"TargetPort": 2, "PublishedPort": 9, "PublishMode": "host"}]),
                "[1].PublishedPort",
                "9/tcp is published twice",
            ),
        ]
        .into_iter()
        .map(|(parent, key, value, path_suffix, expected)| (format!("{parent}.{key}"), value, path_suffix.to_owned(), expected)),
    )
    .collect();
    for (path, value, path_suffix, expected) in table {
        let error = parse(&spec_with(&path, value)).expect_err(&path);
        assert_eq!(error.field, format!("{path}{path_suffix}"), "{error}");
        assert!(
            error.reason.contains(expected),
            "{error} (expected: {expected})"
        );
    }
}

#[test]
fn dnsrr_endpoint_rejects_ingress_port() {
    let text = spec_with(
        "EndpointSpec",
        json!({"Mode": "dnsrr", "Ports": [{"TargetPort": 80}]}),
    );
    assert_eq!(
        parse(&text).unwrap_err().field,
        "EndpointSpec.Ports[0].PublishMode"
    );
    parse_valid(
        "EndpointSpec",
        json!({"Mode": "dnsrr", "Ports": [{"TargetPort": 80, "PublishMode": "host"}]}),
    );
}

#[test]
fn ports_with_different_protocol_or_no_number_do_not_collide() {
    let spec = parse_valid(
        "EndpointSpec.Ports",
        json!([{"TargetPort": 1, "PublishedPort": 9}, {"TargetPort": 2, "PublishedPort": 9, "Protocol": "UDP"},
               {"TargetPort": 3}, {"TargetPort": 4}]),
    );
    assert_eq!(spec.ports.len(), 4);
    assert_eq!(spec.ports[1].protocol, Protocol::Udp);
}

#[test]
fn omitted_or_zero_monitor_is_five_seconds() {
    assert_eq!(
        parse_valid("UpdateConfig", json!({"Parallelism": 1}))
            .update
            .monitor,
        Duration::from_secs(5)
    );
    assert_eq!(
        parse_valid("UpdateConfig.Monitor", json!(0)).update.monitor,
        Duration::from_secs(5)
    );
    assert_eq!(
        parse_valid("UpdateConfig.Monitor", json!(1)).update.monitor,
        Duration::ZERO
    );
    assert_eq!(
        parse_valid("TaskTemplate.RestartPolicy.Delay", json!(0))
            .task
            .restart
            .delay,
        Duration::ZERO
    );
    assert_eq!(
        parse_valid("UpdateConfig", json!({})).update.parallelism,
        0,
        "as in Docker"
    );
}

#[test]
fn healthcheck_key_accepts_both_spellings() {
    let check = json!({"Test": ["CMD-SHELL", "true"], "Interval": 1_000_000_000, "StartInterval": 5_000_000, "Retries": 2});
    let spec = parse_valid("TaskTemplate.ContainerSpec.Healthcheck", check.clone());
    let found = spec.task.container.healthcheck.as_ref().unwrap();
    assert_eq!((found.interval, found.retries), (Duration::from_secs(1), 2));
    assert_eq!(
        parse_valid("TaskTemplate.ContainerSpec.HealthCheck", check),
        spec
    );
}

#[test]
fn rollback_failure_action_rollback_becomes_pause() {
    let text = spec_with("RollbackConfig.FailureAction", json!("rollback"));
    assert_eq!(
        parse(&text).unwrap().rollback.failure_action,
        FailureAction::Pause
    );
    assert_eq!(
        warnings(&text),
        ["RollbackConfig.FailureAction: has no effect: a rollback that fails is always paused"]
    );
}

#[test]
fn options_of_other_mount_type_are_dropped_with_warning() {
    let text = spec_with(
        "TaskTemplate.ContainerSpec.Mounts",
        json!([{"Type": "bind", "Source": "/srv", "Target": "/data", "Consistency": "default",
                "BindOptions": {"Propagation": "rprivate"}, "VolumeOptions": {"NoCopy": true}, "TmpfsOptions": null}]),
    );
    let mount = &parse(&text).unwrap().task.container.mounts[0];
    assert_eq!(mount.options.keys().collect::<Vec<_>>(), ["BindOptions"]);
    assert_eq!(
        warnings(&text),
        [
            "TaskTemplate.ContainerSpec.Mounts[0].VolumeOptions: ignored: the mount has a different type"
        ]
    );
}

#[test]
fn unknown_fields_are_ignored() {
    parse_valid(
        "TaskTemplate.ContainerSpec.FromTheFuture",
        json!({"a": [1]}),
    );
}

#[test]
fn malformed_json_error_includes_position() {
    let error = parse("{\n \"Name\": \"web\",\n}").unwrap_err();
    assert_eq!(error.field, "ServiceSpec");
    assert!(error.reason.contains("line 3 column 1"), "{error}");
    assert_eq!(
        parse("[]").unwrap_err().to_string(),
        "ServiceSpec: expected an object"
    );
    let deep = "[".repeat(100_000);
    assert!(parse(&deep).unwrap_err().reason.contains("recursion limit"));
}

#[test]
fn oversized_spec_is_rejected_before_parsing() {
    let error = parse(&"x".repeat(crate::limits::MAX_SPEC_BYTES + 1)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "ServiceSpec: 1048577 bytes, more than the 1048576 allowed"
    );
}

proptest::proptest! {
    /// The parser does not panic for any value at any position in the spec.
    #[test]
    fn arbitrary_value_never_panics(position in 0usize..40, number in proptest::prelude::any::<i64>(), text in ".{0,12}", kind in 0u8..6) {
        let mut spec: Value = serde_json::from_str(RICH).unwrap();
        let value = match kind {
            0 => json!(number),
            1 => json!(text),
            2 => json!([text]),
            3 => json!({text: number}),
            4 => json!(true),
            _ => json!(number as f64 / 3.0),
        };
        let mut remaining = position;
        replace_nth(&mut spec, &mut remaining, &value);
        let _ = parse(&spec.to_string());
        let _ = super::super::with_replicas(&spec.to_string(), 2);
    }
}

fn replace_nth(current: &mut Value, remaining: &mut usize, value: &Value) {
    if *remaining == 0 {
        *current = value.clone();
        *remaining = usize::MAX;
        return;
    }
    *remaining -= 1;
    match current {
        Value::Object(map) => map.values_mut().for_each(|v| {
            if *remaining < usize::MAX {
                replace_nth(v, remaining, value)
            }
        }),
        Value::Array(list) => list.iter_mut().for_each(|v| {
            if *remaining < usize::MAX {
                replace_nth(v, remaining, value)
            }
        }),
        _ => {}
    }
}

#[test]
fn port_option_labels_are_validated_with_spec() {
    let spec = |labels: Value| {
        let mut spec = minimal();
        spec["Labels"] = labels;
        spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 8080, "PublishedPort": 80}]});
        parse_with_warnings(&spec.to_string())
    };
    let (good, warnings) = spec(json!({"peer.port.80": "protocol=http,prefer=local"})).unwrap();
    assert!(good.port_options(&good.ports[0]).is_http() && warnings.is_empty());
    let error = spec(json!({"peer.port.80": "protocol=smtp"})).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Labels.peer.port.80: invalid protocol \"smtp\": expected tcp, http or h2c"
    );
    let (_, warnings) = spec(json!({"peer.port.81": "protocol=http"})).unwrap();
    assert_eq!(
        warnings,
        [Warning::for_field(
            WarningCode::NoEffect,
            "Labels.peer.port.81",
            "has no effect: no such port is published in ingress mode"
        )]
    );
}

#[test]
fn mount_templates_are_validated_without_expansion() {
    let mounts = json!([
        {"Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data/{{.Node.Hostname}}"},
        {"Type": "bind", "Source": "{{index .Service.Labels \"dir\"}}", "Target": "{{.Service.Name}}"},
    ]);
    let spec = parse_valid("TaskTemplate.ContainerSpec.Mounts", mounts);
    assert_eq!(
        spec.task.container.mounts[0].source.as_deref(),
        Some("data-{{.Task.Slot}}")
    );
    let options = json!([{"Type": "volume", "Target": "/x", "VolumeOptions": {"DriverConfig": {"Options": {"o": "{{.Nope}}"}}}}]);
    let error = parse(&spec_with("TaskTemplate.ContainerSpec.Mounts", options)).unwrap_err();
    assert_eq!(
        error.field,
        "TaskTemplate.ContainerSpec.Mounts[0].VolumeOptions.DriverConfig.Options"
    );
}

#[test]
fn host_network_reaches_only_target_port_in_host_mode() {
    let parse_with = |networks: Value, ports: Value| {
        let text = spec_with("TaskTemplate.Networks", networks);
        let mut spec: Value = serde_json::from_str(&text).unwrap();
        spec["EndpointSpec"] = json!({"Ports": ports});
        parse_with_warnings(&spec.to_string()).unwrap()
    };
    let host = || json!([{"Target": "host", "Aliases": ["web"]}]);
    let port = |published: u16, mode: &str| json!([{"TargetPort": 80, "PublishedPort": published, "PublishMode": mode}]);
    let (spec, warnings) = parse_with(host(), port(80, "host"));
    assert_eq!(warnings, []);
    assert!(spec.task.container.host_network && spec.task.container.networks.is_empty());
    assert_eq!(
        spec.host_ports().count(),
        1,
        "the scheduler needs the host port"
    );
    let rejection = parse_with(host(), port(80, "ingress"))
        .0
        .task
        .container
        .rejection
        .unwrap();
    assert!(
        rejection.starts_with("EndpointSpec.Ports[0].PublishMode: a container on the host network"),
        "{rejection}"
    );
    let (spec, warnings) = parse_with(host(), port(8080, "host"));
    assert!(
        spec.task.container.rejection.is_none()
            && warnings[0].message.ends_with("its target port 80")
    );
}

#[test]
fn hardware_labels_change_container_spec() {
    let plain = parse_valid("Labels", json!({}));
    let labelled = parse_valid(
        "Labels",
        json!({"peer.privileged": "true", "peer.devices": "/dev/fuse"}),
    );
    assert!(labelled.task.container.hardware.privileged);
    assert!(
        labelled.needs_replacement(&plain),
        "unlike other labels, these change the container"
    );
    let error = parse(&spec_with("Labels", json!({"peer.gpus": "many"}))).unwrap_err();
    assert_eq!(error.field, "Labels.peer.gpus");
}

#[test]
fn docker_socket_label_is_validated_and_replaces_tasks() {
    let plain = parse_valid("Labels", json!({}));
    for (pointer, field) in [
        ("", "Labels"),
        (
            "/TaskTemplate/ContainerSpec",
            "TaskTemplate.ContainerSpec.Labels",
        ),
    ] {
        let with_label = |value: &str| {
            let mut spec = minimal();
            spec.pointer_mut(pointer).unwrap()["Labels"] = json!({"peer.docker-socket": value});
            parse(&spec.to_string())
        };
        let engine = with_label("engine").unwrap();
        assert!(engine.task.container.docker_socket == crate::spec::DockerSocket::Engine);
        assert!(
            engine.needs_replacement(&plain)
                && with_label("read-only").unwrap().needs_replacement(&plain)
        );
        assert_eq!(
            with_label("cluster").unwrap().task.container.docker_socket,
            crate::spec::DockerSocket::Cluster
        );
        let expected =
            format!("{field}.peer.docker-socket: \"no\": expected cluster, engine or read-only");
        assert_eq!(with_label("no").unwrap_err().to_string(), expected);
    }
}

#[test]
fn stop_after_disconnect_label_is_parsed_and_requires_stop_first() {
    let plain = parse_valid("Labels", json!({}));
    let labels = json!({"peer.stop-after-disconnect": "1m30s"});
    let labelled = parse_valid("Labels", labels.clone());
    assert_eq!(
        labelled.task.container.stop_after_disconnect,
        Some(std::time::Duration::from_secs(90))
    );
    assert!(
        labelled.needs_replacement(&plain) && plain.needs_replacement(&labelled),
        "adding or removing the label replaces the tasks"
    );
    let error = parse(&spec_with(
        "Labels",
        json!({"peer.stop-after-disconnect": "1s"}),
    ))
    .unwrap_err();
    assert_eq!(
        error.to_string(),
        "Labels.peer.stop-after-disconnect: \"1s\" is out of range: expected 10s to 1h"
    );
    for config in ["UpdateConfig", "RollbackConfig"] {
        let mut spec: serde_json::Value =
            serde_json::from_str(&spec_with("Labels", labels.clone())).unwrap();
        spec[config] = json!({"Order": "start-first"});
        let error = parse(&spec.to_string()).unwrap_err();
        assert!(
            error.field == format!("{config}.Order")
                && error.reason.contains("expected stop-first"),
            "{error}"
        );
    }
}

#[test]
fn generic_resources_are_reserved_by_number() {
    const PATH: &str = "TaskTemplate.Resources.Reservations.GenericResources";
    let gpu = |count: i64| json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": count}});
    let spec = parse_valid(
        PATH,
        json!([gpu(2), {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 0}}]),
    );
    assert_eq!(
        spec.task.resources.reserve_generic,
        [("gpu".to_owned(), 2)].into()
    );
    assert_eq!(
        parse_valid(PATH, json!([gpu(1), gpu(2)]))
            .task
            .resources
            .reserve_generic["gpu"],
        3
    );
}

#[test]
fn extra_replica_is_tolerated_only_by_stateless_services() {
    let with_replicas = |replicas: u64| {
        let mut spec = minimal();
        spec["Mode"] = json!({"Replicated": {"Replicas": replicas}});
        spec
    };
    let tolerates = |spec: &Value| parse(&spec.to_string()).unwrap().tolerates_extra_replica();
    assert!(tolerates(&with_replicas(2)));
    assert!(
        !tolerates(&with_replicas(1)),
        "a single replica may require exclusivity"
    );
    let container = "/TaskTemplate/ContainerSpec";
    let volume = |kind: &str, read_only: bool| json!([{"Type": kind, "Source": "/data", "Target": "/data", "ReadOnly": read_only}]);
    for (pointer, key, value, expected) in [
        ("", "UpdateConfig", json!({"Parallelism": 2}), false),
        ("", "RollbackConfig", json!({"Order": "stop-first"}), false),
        (
            "",
            "Labels",
            json!({"peer.stop-after-disconnect": "30s"}),
            false,
        ),
        (
            "",
            "EndpointSpec",
            json!({"Ports": [{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]}),
            true,
        ),
        (
            "/TaskTemplate",
            "RestartPolicy",
            json!({"Condition": "on-failure"}),
            false,
        ),
        (
            "/TaskTemplate",
            "RestartPolicy",
            json!({"Condition": "any", "MaxAttempts": 3}),
            false,
        ),
        (container, "Mounts", volume("bind", false), false),
        (container, "Mounts", volume("bind", true), true),
        (
            container,
            "Mounts",
            json!([{"Type": "tmpfs", "Target": "/tmp"}]),
            true,
        ),
        (container, "Env", json!(["SHARD={{.Task.Slot}}"]), false),
        (container, "Env", json!(["WHERE={{.Node.Hostname}}"]), true),
        (container, "Hostname", json!("kafka-{{.Task.Slot}}"), false),
    ] {
        let mut spec = with_replicas(2);
        spec.pointer_mut(pointer).unwrap()[key] = value;
        assert_eq!(tolerates(&spec), expected, "{spec}");
    }
}

#[test]
fn time_zone_that_a_schedule_ignores_causes_a_warning() {
    let spec = json!({
        "Name": "a", "Labels": {"peer.schedule": "@daily"}, "Mode": {"ReplicatedJob": {}},
        "TaskTemplate": {"ContainerSpec": {"Image": "a", "Env": ["TZ=Asia/Tokyo"]}},
    });

    let (_, warnings) = super::parse_with_warnings(&spec.to_string()).unwrap();
    let warnings = format!("{warnings:?}");
    assert!(warnings.contains("the schedule is in UTC"), "{warnings}");
}
