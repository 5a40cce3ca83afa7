//! Tests of the JSON logs of two real agents at trace level.
//!
//! A change must be traceable from the API request to the container on the other node, and no log
//! line may contain a secret.

use serde_json::{Value, json};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const ENV_SECRET: &str = "hunter2-of-the-environment";
const REGISTRY_AUTH: &str = "bG9naW4tb2YtdGhlLXJlZ2lzdHJ5LWh1bnRlcjI=";
/// Base64 of "content-of-a-secret-hunter2".
const SECRET_BASE64: &str = "Y29udGVudC1vZi1hLXNlY3JldC1odW50ZXIy";

struct Agent {
    child: Child,
    socket: PathBuf,
    log: PathBuf,
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Agent {
    fn start(dir: &Path, number: u8, join: Option<(&str, &str)>) -> Self {
        let (socket, log) = (dir.join(format!("{number}.sock")), dir.join(format!("{number}.log")));
        let ip = format!("127.0.0.{number}");
        let udp = std::net::UdpSocket::bind((ip.as_str(), 0)).unwrap().local_addr().unwrap();
        let dashboard_addr = std::net::TcpListener::bind((ip.as_str(), 0)).unwrap().local_addr().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
        command.args(["start", "--engine", "demo", "--log-format", "json", "--log-level", "trace"]);
        command.args(["--hostname", &format!("node{number}"), "--publish-addr", &ip]);
        command.args(["--listen-addr", &udp.to_string(), "--advertise-addr", &udp.to_string()]);
        command.args(["--dashboard", &dashboard_addr.to_string()]).arg("--socket").arg(&socket);
        command.arg("--data-dir").arg(dir.join(format!("data{number}")));
        if let Some((host, token)) = join {
            command.args(["--join", host]).env("PEER_TOKEN", token);
        }
        let child = command.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let agent = Self { child, socket, log };
        wait_until("the agent's socket accepts connections", || UnixStream::connect(&agent.socket).is_ok());
        agent
    }

    fn call(&self, method: &str, path: &str, extra_headers: &str, body: Option<&Value>) -> Value {
        let mut stream = UnixStream::connect(&self.socket).unwrap();
        let body = body.map(Value::to_string).unwrap_or_default();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n{extra_headers}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 2"), "{method} {path}: {response}");
        serde_json::from_str(body.trim()).unwrap_or(Value::Null)
    }

    fn lines(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.log).unwrap();
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        complete.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"))).collect()
    }
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn logs_trace_a_change_across_nodes_and_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let first = Agent::start(dir.path(), 1, None);
    let token = first.call("GET", "/peer/token", "", None)["Token"].as_str().unwrap().to_owned();
    let join_addr = first.call("GET", "/peer/status", "", None)["Node"]["Addr"].as_str().unwrap().to_owned();
    let second = Agent::start(dir.path(), 2, Some((&join_addr, &token)));
    wait_until("both nodes are ready", || first.call("GET", "/peer/status", "", None)["Nodes"]["Ready"] == 2);
    let secret = json!({"Name": "s", "Data": SECRET_BASE64});
    let secret = first.call("POST", "/secrets/create", "", Some(&secret))["ID"].as_str().unwrap().to_owned();
    let spec = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {
            "Image": "demo/greeter:1", "Env": [format!("PASSWORD={ENV_SECRET}")],
            "Secrets": [{"SecretID": secret, "SecretName": "s", "File": {"Name": "s", "UID": "0", "GID": "0", "Mode": 292}}],
        }},
        "Mode": {"Replicated": {"Replicas": 2}},
    });
    let headers = format!("X-Registry-Auth: {REGISTRY_AUTH}\r\nX-Request-Id: deploy-17\r\n");
    first.call("POST", "/services/create", &headers, Some(&spec));
    let history = first.call("GET", "/peer/services/web/history", "", None);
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
    wait_until("the first node's task runs", || has_running_task(&first));
    wait_until("the second node's task runs", || has_running_task(&second));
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

    let rotated = first.call("POST", "/peer/token/rotate", "", None)["Token"].as_str().unwrap().to_owned();
    let dashboard_link = first.call("GET", "/peer/dashboard", "", None)["Link"].as_str().unwrap().to_owned();
    let dashboard_token = dashboard_link.split("token=").nth(1).unwrap().to_owned();
    let key = std::fs::read_to_string(dir.path().join("data1/ca-key.pem")).unwrap();
    let key = key.lines().nth(1).unwrap().to_owned();
    let token_secret = |token: &str| token.rsplit('-').next().unwrap().to_owned();
    let secrets = [
        ENV_SECRET.to_owned(),
        REGISTRY_AUTH.to_owned(),
        SECRET_BASE64.to_owned(),
        "content-of-a-secret-hunter2".to_owned(),
        token_secret(&token),
        token_secret(&rotated),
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
