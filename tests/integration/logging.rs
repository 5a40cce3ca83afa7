//! Tests of the JSON logs of two real agents at trace level.
//!
//! A change must be traceable from the API request to the container on the other node, and no log
//! line may contain a secret.

use crate::support::agent_process::AgentProcess;
use crate::support::{free_port, http, wait_until};
use serde_json::{Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};

const ENV_SECRET: &str = "hunter2-of-the-environment";
const REGISTRY_AUTH: &str = "bG9naW4tb2YtdGhlLXJlZ2lzdHJ5LWh1bnRlcjI=";
/// Base64 of "content-of-a-secret-hunter2".
const SECRET_BASE64: &str = "Y29udGVudC1vZi1hLXNlY3JldC1odW50ZXIy";

/// An agent process and its log file.
struct Agent {
    process: AgentProcess,
    log: PathBuf,
}

impl Agent {
    async fn start(dir: &Path, number: usize, join: Option<(&str, &str)>) -> Self {
        let log = dir.join(format!("{number}.log"));
        let args = format!("--log-format json --log-level trace --dashboard 127.0.0.1:{}", free_port());
        let mut command = AgentProcess::command(dir, number, &args);
        if let Some((host, token)) = join {
            command.args(["--join", host]).env("PEER_TOKEN", token);
        }
        Self { process: AgentProcess::spawn(command.stderr(File::create(&log).unwrap()), dir, number).await, log }
    }

    fn lines(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.log).unwrap();
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"))).collect()
    }
}

#[tokio::test]
async fn logs_trace_a_change_across_nodes_and_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let first = Agent::start(dir.path(), 1, None).await;
    let (socket, token) = (&first.process.socket, first.process.join_token().await);
    let second = Agent::start(dir.path(), 2, Some((&first.process.join_addr().await, &token))).await;
    first.process.wait_for_ready_nodes(2).await;
    let secret = json!({"Name": "s", "Data": SECRET_BASE64});
    let secret = http::post("/secrets/create", &secret).send(socket).await.expect_json(201)["ID"].take();
    let spec = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {
            "Image": "demo/greeter:1", "Env": [format!("PASSWORD={ENV_SECRET}")],
            "Secrets": [{"SecretID": secret, "SecretName": "s", "File": {"Name": "s", "UID": "0", "GID": "0", "Mode": 292}}],
        }},
        "Mode": {"Replicated": {"Replicas": 2}},
    });
    let create = http::post("/services/create", &spec).header("x-registry-auth", REGISTRY_AUTH);
    create.header("x-request-id", "deploy-17").send(socket).await.expect_json(201);
    let history = first.process.get("/peer/services/web/history").await;
    let change = history[0]["Change"].as_str().unwrap().to_owned();
    let find_change_line = |agent: &Agent, message: &str| {
        agent.lines().into_iter().find(|line| line["message"] == message && line["change"] == change.as_str())
    };
    let has_running_task = |agent: &Agent| {
        agent
            .lines()
            .iter()
            .any(|line| line["message"] == "task" && line["change"] == change.as_str() && line["phase"] == "running")
    };
    wait_until("the first node's task runs", async || has_running_task(&first)).await;
    wait_until("the second node's task runs", async || has_running_task(&second)).await;
    // Every log line of the request carries the client's request id. Once the change is accepted,
    // the lines also carry the change id, which is the same on every node.
    let accepted = find_change_line(&first, "change accepted").expect("a log line for the accepted change");
    assert_eq!(accepted["service"], "web");
    let span = &accepted["spans"][0];
    assert_eq!(
        (&span["name"], &span["request"], &span["method"]),
        (&json!("api"), &json!("deploy-17"), &json!("POST"))
    );
    assert_eq!((&span["path"], &span["change"]), (&json!("/services/create"), &json!(change)));
    let response_line = first.lines().into_iter().find(|line| line["message"] == "api" && line["spans"][0] == *span);
    assert_eq!(response_line.expect("a log line for the API response")["status"], 201);
    // The agent generates a request id if the client sends none.
    let is_secret_request = |line: &Value| line["message"] == "api" && line["spans"][0]["path"] == "/secrets/create";
    let id = first.lines().into_iter().find(is_secret_request).expect("a log line for the secret's creation")["spans"]
        [0]["request"]
        .clone();
    assert!(id.as_str().is_some_and(|id| id.len() == 16 && id.bytes().all(|b| b.is_ascii_hexdigit())), "{id}");
    // Engine calls on the other node are logged in spans that carry the change id.
    let started = second.lines().into_iter().find(|line| line["message"] == "starting the container: done");
    let spans = started.expect("a log line for the engine call")["spans"].clone();
    assert_eq!((&spans[0]["name"], &spans[0]["change"]), (&json!("engine"), &json!(change)));

    let rotated = http::request("POST", "/peer/token/rotate", None).send(socket).await.expect_json(200);
    let dashboard_token = first.process.dashboard_token().await;
    let key = std::fs::read_to_string(dir.path().join("data1/ca-key.pem")).unwrap();
    let key = key.lines().nth(1).unwrap().to_owned();
    let token_secret = |token: &str| token.rsplit('-').next().unwrap().to_owned();
    let secrets = [
        ENV_SECRET.to_owned(),
        REGISTRY_AUTH.to_owned(),
        SECRET_BASE64.to_owned(),
        "content-of-a-secret-hunter2".to_owned(),
        token_secret(&token),
        token_secret(rotated["Token"].as_str().unwrap()),
        dashboard_token,
        key,
    ];
    for agent in [&first, &second] {
        let text = std::fs::read_to_string(&agent.log).unwrap();
        assert!(text.lines().count() > 100, "the log is unexpectedly short");
        for secret in &secrets {
            assert!(secret.len() > 10, "{secret}");
            let line = text.lines().find(|line| line.contains(secret.as_str()));
            assert_eq!(line, None, "a secret is in the log");
        }
    }
}
