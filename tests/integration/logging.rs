//! Tests of the logs of real agents.
//!
//! A change must be traceable from the API request to the container on another node. No log line
//! may contain a secret, an id without a name, or Rust's debug syntax.

use crate::support::agent_process::AgentProcess;
use crate::support::{free_port, http, wait_until};
use peer_model::ids::NodeId;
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
        let args = format!(
            "--log-format json --log-level trace --dashboard 127.0.0.1:{}",
            free_port()
        );
        let mut command = AgentProcess::command(dir, number, &args);
        if let Some((host, token)) = join {
            command.args(["--join", host]).env("PEER_TOKEN", token);
        }
        Self {
            process: AgentProcess::spawn(command.stderr(File::create(&log).unwrap()), dir, number)
                .await,
            log,
        }
    }

    fn lines(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.log).unwrap();
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}")))
            .collect()
    }
}

#[tokio::test]
async fn logs_trace_a_change_across_nodes_and_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let first = Agent::start(dir.path(), 1, None).await;
    let socket = &first.process.socket;
    let token = first.process.join_token().await;
    let second = Agent::start(
        dir.path(),
        2,
        Some((&first.process.join_addr().await, &token)),
    )
    .await;
    first.process.wait_for_ready_nodes(2).await;

    let secret = json!({"Name": "s", "Data": SECRET_BASE64});
    let secret = http::post("/secrets/create", &secret)
        .send(socket)
        .await
        .expect_json(201)["ID"]
        .take();

    let spec = json!({
        "Name": "web",
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "demo/greeter:1",
                "Env": [format!("PASSWORD={ENV_SECRET}")],
                "Secrets": [
                    {
                        "SecretID": secret,
                        "SecretName": "s",
                        "File": {"Name": "s", "UID": "0", "GID": "0", "Mode": 292},
                    },
                ],
            },
        },
        "Mode": {"Replicated": {"Replicas": 2}},
    });
    let create = http::post("/services/create", &spec).header("x-registry-auth", REGISTRY_AUTH);
    create
        .header("x-request-id", "deploy-17")
        .send(socket)
        .await
        .expect_json(201);

    let history = first.process.get("/peer/services/web/history").await;
    let change = history[0]["Change"].as_str().unwrap().to_owned();
    let find_change_line = |agent: &Agent, message: &str| {
        agent
            .lines()
            .into_iter()
            .find(|line| line["message"] == message && line["change"] == change.as_str())
    };
    let has_running_task = |agent: &Agent| {
        agent.lines().iter().any(|line| {
            line["message"] == "task"
                && line["change"] == change.as_str()
                && line["phase"] == "running"
        })
    };

    wait_until("the first node's task runs", async || {
        has_running_task(&first)
    })
    .await;
    wait_until("the second node's task runs", async || {
        has_running_task(&second)
    })
    .await;

    // Every log line of the request carries the client's request id. Once the change is accepted,
    // the lines also carry the change id, which is the same on every node.
    let accepted =
        find_change_line(&first, "change accepted").expect("a log line for the accepted change");
    assert_eq!(accepted["service"], "web");

    let task_line = find_change_line(&second, "task").unwrap();
    let task_name = &task_line["names"][task_line["task"].as_str().unwrap()];
    assert!(
        task_name
            .as_str()
            .is_some_and(|name| name.starts_with("web.")),
        "{task_line}"
    );

    let span = &accepted["spans"][0];
    assert_eq!(
        (&span["name"], &span["request"], &span["method"]),
        (&json!("api"), &json!("deploy-17"), &json!("POST"))
    );
    assert_eq!(
        (&span["path"], &span["change"]),
        (&json!("/services/create"), &json!(change))
    );

    let response_line = first
        .lines()
        .into_iter()
        .find(|line| line["message"] == "api" && line["spans"][0] == *span);
    assert_eq!(
        response_line.expect("a log line for the API response")["status"],
        201
    );

    // The agent generates a request id if the client sends none.
    let is_secret_request =
        |line: &Value| line["message"] == "api" && line["spans"][0]["path"] == "/secrets/create";
    let id = first
        .lines()
        .into_iter()
        .find(is_secret_request)
        .expect("a log line for the secret's creation")["spans"][0]["request"]
        .clone();
    assert!(
        id.as_str()
            .is_some_and(|id| id.len() == 16 && id.bytes().all(|b| b.is_ascii_hexdigit())),
        "{id}"
    );

    // Engine calls on the other node are logged in spans that carry the change id.
    let started = second
        .lines()
        .into_iter()
        .find(|line| line["message"] == "starting the container: done");
    let spans = started.expect("a log line for the engine call")["spans"].clone();
    assert_eq!(
        (&spans[0]["name"], &spans[0]["change"]),
        (&json!("engine"), &json!(change))
    );

    let rotated = http::request("POST", "/peer/tokens/rotate", None)
        .send(socket)
        .await
        .expect_json(200);
    let dashboard_token = first.process.dashboard_token().await;
    let token_secret = |token: &str| token.rsplit('-').next().unwrap().to_owned();
    let mut secrets = vec![
        ENV_SECRET.to_owned(),
        REGISTRY_AUTH.to_owned(),
        SECRET_BASE64.to_owned(),
        "content-of-a-secret-hunter2".to_owned(),
        token_secret(&token),
        token_secret(rotated["Token"].as_str().unwrap()),
        dashboard_token,
    ];
    secrets.extend(crate::support::agent_process::private_key_texts(
        &dir.path().join("data1"),
    ));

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

/// Returns what makes a line of a text log hard to read, if anything.
fn readability_problem(line: &str) -> Option<&'static str> {
    let words = || line.split([' ', '=', '"', ',']);
    // For example `Some(1)`, `NodeId(a)`, `[NodeId(a)]` and `Transmit {`.
    let is_constructor = |word: &str| {
        word.split_once('(')
            .is_some_and(|(name, _)| name.trim_start_matches('[').starts_with(char::is_uppercase))
    };
    let is_bare_id =
        |word: &str| word.parse::<NodeId>().is_ok() && !line.contains(&format!("{word} ("));

    let has_debug_syntax = words().any(|word| is_constructor(word) || word == "None")
        || line.contains(" { ")
        || line.contains("=[");
    if has_debug_syntax {
        return Some("debug syntax");
    }

    if words().any(|word| is_bare_id(word.trim_end_matches([':', ';']))) {
        return Some("an id without a name");
    }

    line.contains("=\"\"").then_some("an empty field")
}

#[test]
fn readability_check_rejects_known_bad_lines() {
    let id = NodeId::from_u128(7);
    let bare_id = format!("node is down node={id}");
    for line in [
        &bare_id,
        "voters=[NodeId(znfra1)]",
        "other=Some(10.0.0.1:7373)",
        "Transmit { len: 1 }",
        "change=\"\"",
    ] {
        assert!(readability_problem(line).is_some(), "{line}");
    }
    assert_eq!(
        readability_problem(&format!("node is down node={id} (node3)")),
        None
    );
}

#[tokio::test]
async fn default_logs_name_all_ids_and_contain_no_debug_syntax() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = |number: usize| dir.path().join(format!("{number}.log"));
    let log = |number| std::fs::read_to_string(log_path(number)).unwrap();
    let start = async |number: usize, args: &str| {
        let mut command = AgentProcess::command(dir.path(), number, args);
        let file = File::options()
            .create(true)
            .append(true)
            .open(log_path(number))
            .unwrap();
        AgentProcess::spawn(
            command
                .env_remove("PEER_LOG")
                .env_remove("RUST_LOG")
                .stderr(file),
            dir.path(),
            number,
        )
        .await
    };

    let first = start(1, "").await;
    let join = first.join_flags().await;
    let second = start(2, &join).await;
    let third = start(3, &join).await;
    wait_until("all nodes vote", async || {
        first.get("/peer/status").await["Voters"][2].is_object()
    })
    .await;

    let run = async |args: &str| {
        let output = first.peer(args).output().await.unwrap();
        assert!(output.status.success(), "{args}: {output:?}");
    };
    run("service create -q --name web --replicas 3 --update-monitor 100ms demo/greeter:1").await;
    run("service update -q --update-parallelism 3 --env-add A=1 web").await;

    drop(third);
    wait_until("the third node is down", async || {
        log(1).contains("node is down")
    })
    .await;

    // The first node may learn of the failure while its link to the third is still open. It then
    // dials only after it has closed that link.
    wait_until("the first node fails to connect", async || {
        log(1).contains("failed to connect")
    })
    .await;

    // A socket on loopback cannot send to this address, which makes the UDP library log a warning.
    let third = start(3, "--advertise-addr 192.0.2.1").await;
    first.wait_for_ready_nodes(3).await;

    drop(third);
    run("node rm --force node3").await;
    run("service rm web").await;
    wait_until("all tasks are gone", async || {
        second.get("/tasks").await == json!([])
    })
    .await;

    for expected in [
        "(node3)",
        r#"service="web""#,
        "(web.",
        "voter set changed",
        "failed to connect",
    ] {
        assert!(log(1).contains(expected), "{expected}: {}", log(1));
    }
    for number in 1..=3 {
        for line in log(number).lines() {
            assert_eq!(readability_problem(line), None, "node {number}: {line}");
        }
    }
}
