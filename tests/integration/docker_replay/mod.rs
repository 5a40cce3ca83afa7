//! Replays recorded Docker Swarm API traffic against a `peer` cluster.
//!
//! The recording in `conversations.json` was made with docker 28.2.2 and dockerd 20.10.24. Each
//! response must have the recorded status and every recorded field with the same JSON type.
//! Additional fields are allowed.

use crate::support::cluster::{Cluster, start_cluster};
use crate::support::{http, wait_until};
use serde_json::{Value, json};

const RECORDED: &str = include_str!("conversations.json");

/// JSON paths that `peer` omits on purpose, each with the reason.
const OMITTED_FIELDS: &[(&str, &str)] = &[
    // The demo engine is not Docker and has no plugins.
    ("Description.Engine.Plugins", "depends on the engine"),
    (
        "Description.TLSInfo",
        "nodes are authenticated by id, not by certificate subject",
    ),
    (
        "TLSInfo.CertIssuer",
        "nodes are authenticated by id, not by certificate subject",
    ),
    ("Plugins.", "depends on the engine"),
    ("SecurityOptions", "depends on the engine"),
    (
        "ContainerSpec.Isolation",
        "Windows only; the CLI does not show it",
    ),
    (
        "TaskTemplate.Runtime",
        "returned only if the client set it; the CLI does not read it",
    ),
    (
        "Placement.Platforms",
        "the CLI fills this in from the registry's response",
    ),
    (
        "NetworksAttachments",
        "tasks on the demo engine have no addresses",
    ),
    // The CLI reads these only for `docker swarm update`, which `peer` rejects.
    ("Spec.Raft", "peer does not use Raft"),
    ("Swarm.Cluster", "available from /swarm"),
];
/// The fields of `/info` that are compared. The other fields come from the local engine.
const COMPARED_INFO_FIELDS: &[&str] = &[
    "Swarm",
    "ID",
    "Name",
    "NCPU",
    "MemTotal",
    "ServerVersion",
    "OSType",
    "Architecture",
    "Plugins",
    "SecurityOptions",
];

struct Replayer {
    demo: Cluster,
    recorded: Vec<Value>,
    mismatches: Vec<String>,
}

impl Replayer {
    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let response = http::request(method, &format!("/v1.41{path}"), body)
            .send(&self.demo.socket(0))
            .await;
        (response.status, response.json())
    }

    /// Returns the first exchange recorded for the CLI command `command` whose path starts with
    /// `path`.
    fn find_recorded(&self, command: &str, path: &str) -> Value {
        let is_match =
            |e: &&Value| e["command"] == command && e["path"].as_str().unwrap().starts_with(path);
        self.recorded
            .iter()
            .find(is_match)
            .unwrap_or_else(|| panic!("{command} {path} was not recorded"))
            .clone()
    }

    /// Sends `request` to `path` with the recorded method and returns the response. Differences
    /// from the recorded response are added to `mismatches`.
    async fn replay(
        &mut self,
        command: &str,
        recorded_path: &str,
        path: &str,
        request: Option<Value>,
    ) -> Value {
        let expected = self.find_recorded(command, recorded_path);
        let (status, response) = self
            .send(expected["method"].as_str().unwrap(), path, request.as_ref())
            .await;

        if status != expected["status"] {
            self.mismatches.push(format!(
                "{command} {path}: expected status {}, got {status}: {response}",
                expected["status"]
            ));
        }

        compare(&expected["response"], &response, "", &mut |mismatch| {
            self.mismatches
                .push(format!("{command} {path}: {mismatch}"))
        });
        response
    }
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// Reports each recorded field that `actual` lacks or has with another type.
fn compare(expected: &Value, actual: &Value, json_path: &str, report: &mut impl FnMut(String)) {
    let is_omitted = OMITTED_FIELDS
        .iter()
        .any(|(omitted, _)| json_path.contains(omitted));
    if is_omitted || expected.is_null() {
        return;
    }

    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            for (key, value) in expected {
                let json_path = if json_path.is_empty() {
                    key.clone()
                } else {
                    format!("{json_path}.{key}")
                };

                // The keys of these maps are user data, not schema fields, so they may be missing.
                let is_map_entry = ["Labels", "Options", "Sysctls"]
                    .iter()
                    .any(|map| json_path.contains(&format!("{map}.")));
                match actual.get(key) {
                    Some(found) => compare(value, found, &json_path, report),
                    None if is_map_entry || value.is_null() => {}
                    None => compare(value, &Value::Null, &json_path, report),
                }
            }
        }
        (Value::Array(expected), Value::Array(actual)) => {
            if let (Some(expected), Some(actual)) = (expected.first(), actual.first()) {
                compare(expected, actual, &format!("{json_path}[]"), report);
            } else if !expected.is_empty() {
                report(format!("{json_path} is empty"));
            }
        }
        (expected, actual) if json_type(expected) == json_type(actual) => {}
        (expected, actual) => report(format!(
            "{json_path}: expected {}, got {}",
            json_type(expected),
            json_type(actual)
        )),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_match_recorded_swarm_status_fields_and_types() {
    let demo = start_cluster(1).await;
    let recorded = serde_json::from_str(RECORDED).unwrap();
    let mut replayer = Replayer {
        demo,
        recorded,
        mismatches: Vec::new(),
    };

    // Replay the requests that create the dependencies of the "rich" service, which uses many
    // options.
    for (command, path) in [
        ("29-secret-create", "/secrets/create"),
        ("32-config-create", "/configs/create"),
        ("34-network-create", "/networks/create"),
    ] {
        let request = replayer.find_recorded(command, path)["request"].clone();
        replayer.replay(command, path, path, Some(request)).await;
    }

    let rich = "36-service-create-rich";
    let network = replayer
        .replay(rich, "/networks/net1", "/networks/net1?scope=swarm", None)
        .await;
    let secrets = replayer
        .replay(
            rich,
            "/secrets?",
            "/secrets?filters=%7B%22name%22%3A%7B%22token%22%3Atrue%7D%7D",
            None,
        )
        .await;
    let configs = replayer
        .replay(
            rich,
            "/configs?",
            "/configs?filters=%7B%22name%22%3A%7B%22motd%22%3Atrue%7D%7D",
            None,
        )
        .await;

    // Create the recorded service, but with an image that the demo engine has.
    let mut spec = replayer.find_recorded(rich, "/services/create")["request"].clone();
    let task = &mut spec["TaskTemplate"];
    task["ContainerSpec"]["Image"] = json!("demo/greeter:1");
    task["ContainerSpec"]["Secrets"][0]["SecretID"] = secrets[0]["ID"].clone();
    task["ContainerSpec"]["Configs"][0]["ConfigID"] = configs[0]["ID"].clone();
    task["Networks"][0]["Target"] = network["Id"].clone();
    task["Placement"]["Constraints"] = json!(["node.platform.os==linux"]);
    task["Placement"]["Platforms"] = Value::Null;
    spec["Name"] = json!("rich");
    // The service publishes a host port and the cluster has one node, so only one replica fits.
    spec["Mode"]["Replicated"]["Replicas"] = json!(1);
    spec["UpdateConfig"]["Order"] = json!("stop-first");
    spec["UpdateConfig"]["Monitor"] = json!(100_000_000);

    replayer
        .replay(
            rich,
            "/services/create",
            "/services/create",
            Some(spec.clone()),
        )
        .await;

    let tasks = "/tasks?filters=%7B%22service%22%3A%7B%22rich%22%3Atrue%7D%7D";
    wait_until("the service runs", async || {
        let running = |task: &Value| task["Status"]["State"] == "running";
        let (_, response) = replayer.send("GET", tasks, None).await;
        let all_run = response
            .as_array()
            .is_some_and(|tasks| !tasks.is_empty() && tasks.iter().all(running));
        if all_run { Ok(()) } else { Err(response) }
    })
    .await;

    let service = replayer
        .replay(
            "37-service-inspect-rich",
            "/services/rich",
            "/services/rich?insertDefaults=true",
            None,
        )
        .await;
    replayer
        .replay("38-service-ps-rich", "/tasks?", tasks, None)
        .await;
    replayer
        .replay(
            "40-service-ls-two",
            "/services?",
            "/services?status=true",
            None,
        )
        .await;

    // Update the service and compare its update status.
    spec["TaskTemplate"]["ForceUpdate"] = json!(1);
    let update = format!(
        "/services/rich/update?version={}",
        service["Version"]["Index"]
    );
    assert_eq!(replayer.send("POST", &update, Some(&spec)).await.0, 200);
    let actual = wait_until("the update is completed", async || {
        let (_, response) = replayer
            .send("GET", "/services/rich?insertDefaults=false", None)
            .await;
        if response["UpdateStatus"]["State"] == "completed" {
            Ok(response)
        } else {
            Err(response)
        }
    })
    .await;

    let recorded = replayer.find_recorded("10-service-update-image", "/services/greeters");
    let expected = recorded["response"]["UpdateStatus"].clone();
    compare(
        &expected,
        &actual["UpdateStatus"],
        "UpdateStatus",
        &mut |mismatch| replayer.mismatches.push(mismatch),
    );

    // Compare the node and cluster endpoints.
    let nodes = replayer
        .replay("03-node-ls", "/nodes", "/nodes", None)
        .await;
    let node = format!("/nodes/{}", nodes[0]["ID"].as_str().unwrap());
    replayer
        .replay("18-node-inspect", "/nodes/", &node, None)
        .await;
    replayer
        .replay("61-swarm-join-token", "/swarm", "/swarm", None)
        .await;

    for (command, path) in [("02-info", "/info"), ("01-version", "/version")] {
        let expected = replayer.find_recorded(command, path)["response"].clone();
        let (status, actual) = replayer.send("GET", path, None).await;
        assert_eq!(status, 200);
        for (key, value) in expected.as_object().unwrap() {
            if path == "/version" || COMPARED_INFO_FIELDS.contains(&key.as_str()) {
                let mut report = |mismatch| replayer.mismatches.push(format!("{path}: {mismatch}"));
                match (path, key.as_str()) {
                    (
                        "/version",
                        "Components" | "BuildTime" | "GitCommit" | "GoVersion" | "Platform",
                    ) => {}
                    _ => compare(value, &actual[key], key, &mut report),
                }
            }
        }
    }

    // Compare error responses and removals.
    replayer
        .replay(
            "41-service-create-duplicate",
            "/services/create",
            "/services/create",
            Some(spec),
        )
        .await;
    replayer
        .replay(
            "44-service-inspect-missing",
            "/services/missing",
            "/services/missing?insertDefaults=true",
            None,
        )
        .await;
    replayer
        .replay("51-node-rm-refused", "/nodes/", &node, None)
        .await;
    replayer
        .replay(
            "70-swarm-leave-last-manager",
            "/swarm/leave",
            "/swarm/leave",
            None,
        )
        .await;
    replayer
        .replay("28-service-rm", "/services/", "/services/rich", None)
        .await;
    replayer
        .replay("52-secret-rm", "/secrets/", "/secrets/token", None)
        .await;
    assert!(
        replayer.mismatches.is_empty(),
        "{}",
        replayer.mismatches.join("\n")
    );
    replayer.demo.shutdown().await;
}
