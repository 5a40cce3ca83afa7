//! Replays recorded Docker Swarm API traffic against a `peer` cluster.
//!
//! The recording in `recorded/` was made with docker 28.2.2 and dockerd 20.10.24. Each response
//! must have the recorded status and every recorded field with the same JSON type. Additional
//! fields are allowed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use peer_demo::Demo;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::Instant;

const RECORDED: &str = include_str!("recorded/conversations.json");
const PATIENCE: Duration = Duration::from_secs(60);

/// JSON paths that `peer` omits on purpose, each with the reason.
const LEFT_OUT: &[(&str, &str)] = &[
    // The demo engine is not Docker and has no plugins.
    ("Description.Engine.Plugins", "depends on the engine"),
    ("Description.TLSInfo", "nodes are authenticated by id, not by certificate subject"),
    ("TLSInfo.CertIssuer", "nodes are authenticated by id, not by certificate subject"),
    ("Plugins.", "depends on the engine"),
    ("SecurityOptions", "depends on the engine"),
    ("IPAM.Config", "each node's engine chooses the addresses of its bridge"),
    ("ContainerSpec.Isolation", "Windows only; the CLI does not show it"),
    ("TaskTemplate.Runtime", "returned only if the client set it; the CLI does not read it"),
    ("Placement.Platforms", "the CLI fills this in from the registry's response"),
    ("NetworksAttachments", "the bridge is node-local, so its addresses are meaningless on other nodes"),
    ("Endpoint.VirtualIPs", "there are no virtual addresses"),
    // The CLI reads these only for `docker swarm update`, which `peer` rejects.
    ("Spec.Raft", "peer does not use Raft"),
    ("Spec.EncryptionConfig", "peer has no autolock"),
    ("Swarm.Cluster", "available from /swarm"),
];
/// The fields of `/info` that are compared. The other fields come from the local engine.
const OURS_OF_INFO: &[&str] = &[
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

struct Api {
    demo: Demo,
    recorded: Vec<Value>,
    wrong: Vec<String>,
}

impl Api {
    async fn ask(&self, method: &str, path: &str, body: Option<&Value>) -> (u64, Value) {
        let asking = async {
            let mut stream = UnixStream::connect(self.demo.socket(0)).await.unwrap();
            let body = body.map(Value::to_string).unwrap_or_default();
            // With HTTP/1.0, the server closes the connection at the end of the response.
            let head = format!(
                "{method} /v1.41{path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            stream.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        let text = tokio::time::timeout(PATIENCE, asking).await.unwrap_or_else(|_| panic!("{method} {path} timed out"));
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, serde_json::from_str(body).unwrap_or(Value::Null))
    }

    /// Returns the first exchange recorded for the CLI command `command` whose path starts with
    /// `path`.
    fn recorded(&self, from: &str, path: &str) -> Value {
        let is_it = |e: &&Value| e["from"] == from && e["path"].as_str().unwrap().starts_with(path);
        self.recorded.iter().find(is_it).unwrap_or_else(|| panic!("{from} {path} was not recorded")).clone()
    }

    /// Sends `request` to `path` with the recorded method and returns the response. Differences
    /// from the recorded response are added to `mismatches`.
    async fn replay(&mut self, from: &str, path_then: &str, path: &str, request: Option<Value>) -> Value {
        let then = self.recorded(from, path_then);
        let (status, answer) = self.ask(then["method"].as_str().unwrap(), path, request.as_ref()).await;
        if status != then["status"] {
            self.wrong.push(format!("{from} {path}: expected status {}, got {status}: {answer}", then["status"]));
        }
        compare(&then["answer"], &answer, "", &mut |what| self.wrong.push(format!("{from} {path}: {what}")));
        answer
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

fn compare(then: &Value, now: &Value, at: &str, wrong: &mut impl FnMut(String)) {
    if LEFT_OUT.iter().any(|(place, _)| at.contains(place)) || then.is_null() {
        return;
    }
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => {
            for (key, value) in then {
                let at = if at.is_empty() { key.clone() } else { format!("{at}.{key}") };
                // The keys of these maps are user data, not schema fields, so they may be missing.
                let free = ["Labels", "Options", "Sysctls"].iter().any(|map| at.contains(&format!("{map}.")));
                match now.get(key) {
                    Some(found) => compare(value, found, &at, wrong),
                    None if free || value.is_null() => {}
                    None => compare(value, &Value::Null, &at, wrong),
                }
            }
        }
        (Value::Array(then), Value::Array(now)) => {
            if let (Some(then), Some(now)) = (then.first(), now.first()) {
                compare(then, now, &format!("{at}[]"), wrong);
            } else if !then.is_empty() {
                wrong(format!("{at} is empty"));
            }
        }
        (then, now) if kind(then) == kind(now) => {}
        (then, now) => wrong(format!("{at}: expected {}, got {}", kind(then), kind(now))),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_conversations_are_answered_with_every_field_of_the_same_type() {
    let demo = Demo::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let recorded = serde_json::from_str(RECORDED).unwrap();
    let mut api = Api { demo, recorded, wrong: Vec::new() };

    // Replay the requests that create the dependencies of the "rich" service, which uses many
    // options.
    for (from, path) in [
        ("29-secret-create", "/secrets/create"),
        ("32-config-create", "/configs/create"),
        ("34-network-create", "/networks/create"),
    ] {
        let request = api.recorded(from, path)["request"].clone();
        api.replay(from, path, path, Some(request)).await;
    }
    let rich = "36-service-create-rich";
    let network = api.replay(rich, "/networks/net1", "/networks/net1?scope=swarm", None).await;
    let secrets =
        api.replay(rich, "/secrets?", "/secrets?filters=%7B%22name%22%3A%7B%22token%22%3Atrue%7D%7D", None).await;
    let configs =
        api.replay(rich, "/configs?", "/configs?filters=%7B%22name%22%3A%7B%22motd%22%3Atrue%7D%7D", None).await;

    // Create the recorded service, but with an image that the demo engine has.
    let mut spec = api.recorded(rich, "/services/create")["request"].clone();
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
    api.replay(rich, "/services/create", "/services/create", Some(spec.clone())).await;
    let deadline = Instant::now() + PATIENCE;
    let tasks = "/tasks?filters=%7B%22service%22%3A%7B%22rich%22%3Atrue%7D%7D";
    loop {
        let running = |task: &Value| task["Status"]["State"] == "running";
        let (_, answer) = api.ask("GET", tasks, None).await;
        if answer.as_array().is_some_and(|tasks| !tasks.is_empty() && tasks.iter().all(running)) {
            break;
        }
        assert!(Instant::now() < deadline, "the service \"rich\" is not running: {answer}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let service =
        api.replay("37-service-inspect-rich", "/services/rich", "/services/rich?insertDefaults=true", None).await;
    api.replay("38-service-ps-rich", "/tasks?", tasks, None).await;
    api.replay("40-service-ls-two", "/services?", "/services?status=true", None).await;

    // Update the service and compare its update status.
    spec["TaskTemplate"]["ForceUpdate"] = json!(1);
    let update = format!("/services/rich/update?version={}", service["Version"]["Index"]);
    assert_eq!(api.ask("POST", &update, Some(&spec)).await.0, 200);
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (_, answer) = api.ask("GET", "/services/rich?insertDefaults=false", None).await;
        if answer["UpdateStatus"]["State"] == "completed" {
            break;
        }
        assert!(Instant::now() < deadline, "the update did not complete: {}", answer["UpdateStatus"]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let then = api.recorded("10-service-update-image", "/services/greeters")["answer"]["UpdateStatus"].clone();
    let (_, now) = api.ask("GET", "/services/rich?insertDefaults=false", None).await;
    compare(&then, &now["UpdateStatus"], "UpdateStatus", &mut |what| api.wrong.push(what));

    // Compare the node and cluster endpoints.
    let nodes = api.replay("03-node-ls", "/nodes", "/nodes", None).await;
    let node = format!("/nodes/{}", nodes[0]["ID"].as_str().unwrap());
    api.replay("18-node-inspect", "/nodes/", &node, None).await;
    api.replay("61-swarm-join-token", "/swarm", "/swarm", None).await;
    for (from, path) in [("02-info", "/info"), ("01-version", "/version")] {
        let then = api.recorded(from, path)["answer"].clone();
        let (status, now) = api.ask("GET", path, None).await;
        assert_eq!(status, 200);
        for (key, value) in then.as_object().unwrap() {
            if path == "/version" || OURS_OF_INFO.contains(&key.as_str()) {
                let mut told = |what| api.wrong.push(format!("{path}: {what}"));
                match (path, key.as_str()) {
                    ("/version", "Components" | "BuildTime" | "GitCommit" | "GoVersion" | "Platform") => {}
                    _ => compare(value, &now[key], key, &mut told),
                }
            }
        }
    }

    // Compare error responses and removals.
    api.replay("41-service-create-duplicate", "/services/create", "/services/create", Some(spec)).await;
    api.replay("44-service-inspect-missing", "/services/missing", "/services/missing?insertDefaults=true", None).await;
    api.replay("51-node-rm-refused", "/nodes/", &node, None).await;
    api.replay("70-swarm-leave-last-manager", "/swarm/leave", "/swarm/leave", None).await;
    api.replay("28-service-rm", "/services/", "/services/rich", None).await;
    api.replay("52-secret-rm", "/secrets/", "/secrets/token", None).await;
    assert!(api.wrong.is_empty(), "{}", api.wrong.join("\n"));
    api.demo.end().await;
}
