//! Tests that an agent's arguments, output, metrics and dashboard contain no secrets.

use crate::support::agent_process::{AgentProcess, private_key_texts};
use crate::support::{free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn token_is_removed_from_command_line_of_running_agent() {
    let dir = tempfile::tempdir().unwrap();
    let first = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let join_addr = first.join_addr().await;
    let token = first.join_token().await;
    let secret = token.rsplit('-').next().unwrap();

    for (number, token_args) in [
        (2, format!("--token {token}")),
        (3, format!("--token={token}")),
    ] {
        let extra_args =
            format!("--dashboard none --join {join_addr} {token_args} --label zone=east");
        let agent = AgentProcess::start(dir.path(), number, &extra_args).await;
        assert_eq!(
            agent.get("/peer/status").await["ClusterID"]
                .as_str()
                .unwrap(),
            first.get("/peer/status").await["ClusterID"]
        );

        let arguments = std::fs::read_to_string(agent.proc_path("cmdline")).unwrap();
        assert!(
            !arguments.contains(secret) && !arguments.contains("--token"),
            "{arguments}"
        );
        // The other arguments are unchanged.
        assert!(
            arguments.contains("--label\0zone=east")
                && arguments.contains(&format!("--join\0{join_addr}")),
            "{arguments}"
        );
        let environment = std::fs::metadata(agent.proc_path("environ")).unwrap();
        assert_eq!(environment.permissions().mode() & 0o077, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redirected_agent_output_contains_no_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("output.log");
    let mut command = AgentProcess::command(
        dir.path(),
        1,
        &format!("--dashboard 127.0.0.1:{}", free_port()),
    );
    let log = std::fs::File::create(&log_path).unwrap();
    command.stdout(log.try_clone().unwrap()).stderr(log);
    let agent = AgentProcess::spawn(&mut command, dir.path(), 1).await;
    let token = agent.join_token().await;
    let dashboard_token = agent.dashboard_token().await;

    let output = wait_until("the instructions to add a node", async || {
        let text = std::fs::read_to_string(&log_path).unwrap();
        if text.contains("peer token") {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await;
    for secret in [token.rsplit('-').next().unwrap(), dashboard_token.as_str()] {
        assert!(secret.len() > 10 && !output.contains(secret), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_dashboard_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let agent = AgentProcess::start(dir.path(), 1, &format!("--dashboard {dashboard}")).await;

    let secret = json!({"Name": "key", "Data": "aHVudGVyMi1pbi1hLXNlY3JldA=="});
    let id = http::post("/secrets/create", &secret)
        .send(&agent.socket)
        .await
        .expect_json(201)["ID"]
        .take();
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let container = json!({
        "Image": "demo/greeter:1", "Env": ["PASSWORD=hunter2-of-the-environment"],
        "Secrets": [{"SecretID": id, "SecretName": "key", "File": file}],
    });
    let spec = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": 1}},
    });
    http::post("/services/create", &spec)
        .send(&agent.socket)
        .await
        .expect_json(201);
    wait_until("the task runs", async || {
        agent.get("/services?status=true").await[0]["ServiceStatus"]["RunningTasks"] == 1
    })
    .await;

    let token = agent.join_token().await;
    let dashboard_token = agent.dashboard_token().await;
    let keys = private_key_texts(&dir.path().join("data1"));
    let mut secrets = vec![
        "hunter2-in-a-secret",
        "aHVudGVyMi1pbi1hLXNlY3JldA==",
        "hunter2-of-the-environment",
        token.rsplit('-').next().unwrap(),
        dashboard_token.as_str(),
    ];
    secrets.extend(keys.iter().map(String::as_str));

    for path in [
        "/metrics",
        "/stream",
        "/history/web",
        "/logs/web/follow",
        "/network",
        "/js/main.js",
        "/",
    ] {
        let mut stream = http::get(path).stream(dashboard).await;
        let mut response = format!("{:?}", stream.headers).into_bytes();
        // An endless stream is read until it is idle.
        while let Ok(Some(chunk)) = timeout(Duration::from_secs(3), stream.next_chunk()).await {
            response.extend(chunk);
        }

        let response = String::from_utf8_lossy(&response);
        for secret in &secrets {
            assert!(
                secret.len() > 10 && !response.contains(secret),
                "{path} shows {secret}"
            );
        }
    }
}
