//! Generated service specs: random combinations of fields, with keys in random case.
//!
//! The node is paused, so no task starts. Some of these specs would crash Docker 20.10 if one did.

use super::harness::Pair;
use super::services::wait_until_tasks_are_removed;
use netsim::rng::Rng;
use serde_json::{Value, json};

const SEED: u64 = 33;
const SPECS: usize = 120;
/// The keys of the objects whose own keys are data.
const MAPS: &[&str] = &["Labels", "Options", "Sysctls", "DriverOpts"];

/// Returns the values that Swarm accepts, by path. `C` is the container's spec and `T` the task's.
fn accepted() -> Value {
    let file = json!({ "Name": "a", "UID": "0", "GID": "0", "Mode": 256 });
    let secret = "${/secrets/generated#/ID}";
    let config = "${/configs/generated#/ID}";
    let resource = |spec: &str, value: Value| json!([{ spec: { "Kind": "gpu", "Value": value } }]);

    let service = json!({
        "Labels": [null, {}, { "a": "1", "A": "", "": null }],
        "Unknown": [1, { "Name": "x" }],
        "Mode": [
            {},
            { "Replicated": {} },
            { "Replicated": { "Replicas": 0 }, "Global": null },
            { "Global": {} },
        ],
        "UpdateConfig": [
            {},
            { "Order": "start-first", "Monitor": 0 },
            { "Parallelism": 1u64 << 40, "Delay": 5 },
            {
                "MaxFailureRatio": 0.123_456_789,
                "FailureAction": "rollback",
                "Monitor": 7,
                "Order": "",
            },
        ],
        "RollbackConfig": [
            {},
            { "MaxFailureRatio": 2, "Delay": -1 },
            { "FailureAction": "rollback", "MaxFailureRatio": 1.0 },
        ],
        "Networks": [[], [{ "Target": "generated", "Aliases": [] }]],
        "EndpointSpec": [
            {},
            { "Mode": "dnsrr", "Ports": [{ "TargetPort": 80, "PublishMode": "HOST" }] },
            {
                "Ports": [
                    { "Name": "a", "TargetPort": 80, "PublishedPort": 8_080 },
                    { "TargetPort": 53, "Protocol": "UDP" },
                ],
            },
            {
                "Ports": [
                    { "TargetPort": 80, "Protocol": "sctp" },
                    { "Protocol": "icmp", "PublishMode": "x" },
                ],
            },
        ],
        "T.ForceUpdate": [0, 3],
        "T.Runtime": ["", "container"],
        "T.PluginSpec": [null, { "Name": "x" }],
        "T.LogDriver": [
            {},
            { "Name": "json-file", "Options": { "max-size": "1m" } },
            { "Options": {} },
        ],
        "T.Networks": [
            null,
            [{ "Target": "generated", "Aliases": ["a", ""], "DriverOpts": { "k": "v" } }],
        ],
        "T.RestartPolicy": [
            {},
            { "Condition": "on-failure", "Delay": 0, "Window": 0 },
            { "MaxAttempts": 2, "Delay": null },
        ],
        "T.Resources.Limits": [
            null,
            {},
            { "NanoCPUs": 1_000_000, "MemoryBytes": 0 },
            { "Pids": -1 },
        ],
        "T.Resources.Reservations": [
            {},
            { "MemoryBytes": 4_194_304, "GenericResources": [] },
            { "GenericResources": resource("NamedResourceSpec", json!("a")) },
            { "GenericResources": resource("DiscreteResourceSpec", json!(0)) },
        ],
        "T.Placement.Constraints": [
            [],
            ["node.label == a"],
            ["node.role==leader", "node.ip != x", "node.labels.a==b c"],
        ],
        "T.Placement.Preferences": [
            [{}],
            [{ "Spread": {} }, { "Spread": { "SpreadDescriptor": "zone" } }],
        ],
        "T.Placement.Platforms": [[{}], [{ "OS": "linux", "Architecture": "amd64" }]],
        "T.Placement.MaxReplicas": [0, 2],
    });

    let process = json!({
        "C.Labels": [{}, { "Image": "x" }],
        "C.Command": [[], ["sh", "-c"], [null]],
        "C.Args": [null, ["", "é"]],
        "C.Hostname": ["", "a b_", "{{.Task.Slot}}"],
        "C.Env": [[], ["A=1", "A=2", "B"], ["", "=x"], ["A={{.Service.Name}}"]],
        "C.Dir": ["", "/srv", "srv"],
        "C.User": ["", "no body:1"],
        "C.Groups": [[], ["", "audio"]],
        "C.Init": [null, false, true],
        "C.TTY": [false, true],
        "C.OpenStdin": [false, true],
        "C.ReadOnly": [false, true],
        "C.StopSignal": ["", "term", "NOPE"],
        "C.StopGracePeriod": [null, 0, -1, 10_000_000_000u64],
        "C.Hosts": [["10.0.0.1 a b"], ["a", "db 10.0.0.1"]],
        "C.DNSConfig": [{}, { "Nameservers": ["x", "9.9.9.9"], "Search": [""], "Options": [] }],
        "C.Isolation": ["", "default", "HyperV", "process", "other"],
        "C.Sysctls": [{}, { "net.core.somaxconn": "1" }],
        "C.CapabilityAdd": [[], ["net_admin", ""]],
        "C.CapabilityDrop": [["ALL"]],
        "C.Ulimits": [[{}], [{ "Name": "nofile", "Soft": 9, "Hard": 8 }]],
        "C.Healthcheck": [
            {},
            { "Test": ["NONE", "x"] },
            { "Test": ["RUN"], "Retries": 0 },
            {
                "Test": ["CMD", "true"],
                "Interval": 1_000_000,
                "Timeout": 0,
                "StartPeriod": 1_000_000,
                "Retries": 2,
            },
        ],
    });

    let files = json!({
        "C.Privileges": [
            {},
            { "SELinuxContext": { "Type": "t" } },
            { "CredentialSpec": { "File": "x" } },
        ],
        "C.Secrets": [
            [],
            [{ "SecretID": secret, "SecretName": "generated", "File": file }],
            [
                {
                    "SecretID": secret,
                    "SecretName": "generated",
                    "File": { "Name": "../a/", "UID": "root" },
                },
            ],
        ],
        "C.Configs": [
            [{ "ConfigID": config, "ConfigName": "generated", "File": file }],
            [{ "ConfigID": config, "ConfigName": "generated", "Runtime": {} }],
        ],
        "C.Mounts": [
            [{ "Source": "relative", "Target": "/a", "BindOptions": {}, "Consistency": "cached" }],
            [
                {
                    "Type": "BIND",
                    "Source": "/a",
                    "Target": "a",
                    "ReadOnly": true,
                    "BindOptions": { "NonRecursive": true },
                },
            ],
            [
                {
                    "Type": "bind",
                    "Target": "/a",
                    "BindOptions": { "Propagation": "RSlave" },
                    "VolumeOptions": {},
                },
            ],
            [
                {
                    "Type": "tmpfs",
                    "Source": "a",
                    "Target": "/a",
                    "TmpfsOptions": { "SizeBytes": 1, "Mode": 0 },
                },
            ],
            [
                { "Type": "npipe", "Source": "a", "Target": "/a" },
                { "Type": "volume", "Target": "/a/" },
            ],
            [
                {
                    "Type": "volume",
                    "Source": "v",
                    "Target": "/a",
                    "VolumeOptions": {
                        "NoCopy": true,
                        "Labels": { "NoCopy": "1" },
                        "DriverConfig": { "Options": { "o": "bind" } },
                    },
                },
            ],
        ],
    });

    [service, process, files]
        .iter()
        .flat_map(|part| part.as_object().unwrap().clone())
        .collect()
}

/// A value that Swarm refuses.
struct RefusedValue {
    path: &'static str,
    value: Value,
    /// The part of the error to compare. `None` compares Swarm's whole message.
    message: Option<&'static str>,
}

fn refused() -> Vec<RefusedValue> {
    let secret = |name: &str| {
        json!({
            "SecretID": "${/secrets/generated#/ID}",
            "SecretName": name,
            "File": { "Name": "a" },
        })
    };
    let port = json!({ "TargetPort": 80, "PublishedPort": 80 });

    let whole_message = [
        ("Name", json!("-a")),
        ("Name", json!("a".repeat(64))),
        ("Mode", json!({ "Global": {}, "Replicated": {} })),
        ("UpdateConfig", json!({ "Order": "START-FIRST" })),
        ("UpdateConfig", json!({ "FailureAction": "stop" })),
        ("UpdateConfig", json!({ "Delay": -1 })),
        ("UpdateConfig", json!({ "Monitor": -1 })),
        ("UpdateConfig", json!({ "MaxFailureRatio": 1.5 })),
        ("RollbackConfig", json!({ "Order": "x" })),
        ("EndpointSpec", json!({ "Mode": "VIP" })),
        ("EndpointSpec", json!({ "Mode": "dnsrr", "Ports": [port] })),
        ("EndpointSpec", json!({ "Ports": [port, port] })),
        ("T.Runtime", json!("vm")),
        ("T.ContainerSpec", json!(null)),
        ("T.Networks", json!([{ "Target": "ingress" }])),
        ("T.RestartPolicy", json!({ "Condition": "always" })),
        ("T.RestartPolicy", json!({ "Delay": -1 })),
        ("T.RestartPolicy", json!({ "Window": -1 })),
        ("T.Resources.Limits", json!({ "NanoCPUs": 500_000 })),
        ("T.Resources.Reservations", json!({ "MemoryBytes": -1 })),
        ("T.Placement.Constraints", json!(["node.role=worker"])),
        ("T.Placement.Constraints", json!(["a b==c"])),
        ("T.Placement.Constraints", json!(["node.id=="])),
        ("C.Image", json!("")),
        ("C.Image", json!("Upper")),
        ("C.Healthcheck", json!({ "Timeout": 5 })),
        ("C.Healthcheck", json!({ "Retries": -1 })),
        ("C.Mounts", json!([{ "Type": "nfs" }])),
        (
            "C.Mounts",
            json!([{ "BindOptions": { "Propagation": "up" } }]),
        ),
        ("C.Mounts", json!([{ "Target": "/a" }, { "Target": "/a" }])),
        (
            "C.Secrets",
            json!([secret("generated"), secret("generated")]),
        ),
        ("C.Secrets", json!([{ "SecretID": "x", "SecretName": "x" }])),
        (
            "C.Secrets",
            json!([{ "SecretID": "0".repeat(25), "SecretName": "gone", "File": { "Name": "a" } }]),
        ),
        (
            "C.Configs",
            json!([{ "ConfigID": "x", "ConfigName": "gone", "File": { "Name": "a" } }]),
        ),
        ("C.Configs", json!([{ "ConfigID": "x", "ConfigName": "x" }])),
        (
            "C.Privileges",
            json!({ "CredentialSpec": { "Config": "x" } }),
        ),
    ];

    let part_of_message = [
        (
            "C.Privileges",
            json!({ "CredentialSpec": {} }),
            "invalid CredentialSpec",
        ),
        ("C.Env", json!(["A={{.Nope}}"]), "expanding env failed"),
        ("C.Hostname", json!("{{"), "expanding hostname failed"),
        ("C.Env", json!("A=1"), "Env"),
        ("C.TTY", json!(1), "TTY"),
        ("Labels", json!({ "a": 1 }), "Labels"),
        ("T.ForceUpdate", json!(-1), "ForceUpdate"),
        ("UpdateConfig", json!({ "Parallelism": 1.5 }), "Parallelism"),
    ];

    let mut refused = Vec::new();
    for (path, value) in whole_message {
        refused.push(RefusedValue {
            path,
            value,
            message: None,
        });
    }
    for (path, value, text) in part_of_message {
        refused.push(RefusedValue {
            path,
            value,
            message: Some(text),
        });
    }
    refused
}

/// Sets the value at a dotted path. See [`accepted`] for its abbreviations.
pub fn set(spec: &mut Value, path: &str, value: Value) {
    let keys = path.split('.').flat_map(|key| match key {
        "T" => vec!["TaskTemplate"],
        "C" => vec!["TaskTemplate", "ContainerSpec"],
        key => vec![key],
    });

    let mut place = spec;
    for key in keys {
        place = &mut place[key];
    }
    *place = value;
}

/// Returns a spec that sets about 30 % of `fields`, each to one of its values.
fn random_spec(rng: &mut Rng, fields: &Value) -> Value {
    let mut spec =
        json!({ "Name": "generated", "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } } });
    for (path, values) in fields.as_object().unwrap() {
        if rng.permille(300) {
            let value = rng.pick(values.as_array().unwrap()).unwrap();
            set(&mut spec, path, value.clone());
        }
    }
    spec
}

/// Changes the case of random keys, except inside the [`MAPS`].
fn with_random_case(value: &Value, rng: &mut Rng) -> Value {
    match value {
        Value::Array(items) => items
            .iter()
            .map(|item| with_random_case(item, rng))
            .collect(),
        Value::Object(members) => {
            let mut object = serde_json::Map::new();
            for (key, value) in members {
                let spellings = [key.clone(), key.to_lowercase(), key.to_uppercase()];
                let spelling = spellings[rng.index(3)].clone();
                let value = if MAPS.contains(&key.as_str()) {
                    value.clone()
                } else {
                    with_random_case(value, rng)
                };
                object.insert(spelling, value);
            }
            Value::Object(object)
        }
        other => other.clone(),
    }
}

fn set_availability(pair: &mut Pair, availability: &str) {
    let path = "/nodes/${/nodes#/0/ID}/update?version=${/nodes#/0/Version/Index}";
    let [swarm, _] = pair.post(
        path,
        json!({ "Role": "manager", "Availability": availability }),
    );
    assert_eq!(swarm.status, 200, "{swarm:?}");
}

pub fn specs(pair: &mut Pair) {
    set_availability(pair, "pause");
    pair.post(
        "/networks/create",
        json!({ "Name": "generated", "Driver": "overlay" }),
    );
    for path in ["/secrets/create", "/configs/create"] {
        pair.post(path, json!({ "Name": "generated", "Data": "YQ==" }));
    }

    let mut rng = Rng::for_purpose(SEED, "specs");
    let fields = accepted();
    for _ in 0..SPECS {
        let spec = with_random_case(&random_spec(&mut rng, &fields), &mut rng);
        let [swarm, _] = pair.post("/services/create", spec.clone());
        assert_eq!(swarm.status, 201, "{swarm:?}: {spec}");
        pair.only("/Spec").get("/services/generated");
        pair.only("/Spec")
            .get("/services/generated?insertDefaults=true");
        pair.delete("/services/generated");
    }

    for RefusedValue {
        path,
        value,
        message,
    } in refused()
    {
        let mut spec = random_spec(&mut rng, &fields);
        set(&mut spec, path, value);
        if let Some(text) = message {
            pair.message(text);
        }
        let [swarm, _] = pair.post("/services/create", with_random_case(&spec, &mut rng));
        assert!(swarm.status >= 400, "{swarm:?}: {spec}");
    }

    wait_until_tasks_are_removed(pair);
    for kind in ["networks", "secrets", "configs"] {
        pair.delete(&format!("/{kind}/generated"));
    }
    set_availability(pair, "active");
}
