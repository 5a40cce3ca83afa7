//! Tests of the audit log, with real agents.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, peer, wait_for_output};
use crate::support::{free_port, wait_until};
use serde_json::Value;

const FORMAT: &str = "{{.Client}}|{{.Node}}|{{.Action}}|{{.Object}}|{{.Revision}}";

async fn wait_for_entries(agent: &AgentProcess, args: &str, expected: &[&str]) {
    let mut command = agent.peer(&format!("audit --format {FORMAT} {args}"));
    wait_for_output(&mut command, |text| {
        text.lines().eq(expected.iter().copied())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_through_socket_and_certificate_are_attributed_on_every_node() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let first = AgentProcess::start(dir, 1, "").await;
    let addr = first.join_addr().await;
    let token = first.join_token().await;
    let api = format!("tcp://127.0.0.1:{}", free_port());
    let second = AgentProcess::start(
        dir,
        2,
        &format!("--join {addr} --token {token} --api {api}"),
    )
    .await;
    second.wait_for_ready_nodes(2).await;

    std::fs::write(dir.join("password"), "content-of-the-secret").unwrap();
    for args in [
        "secret create password password",
        "service create -d --name web --env KEY=value-of-the-variable demo/greeter:1",
        "cert issue --client ann --role admin --out ann",
    ] {
        first.run(args).await;
    }
    first
        .peer("secret create password password")
        .run()
        .await
        .expect_error("already exists");

    let as_ann = |args: &str| {
        let mut command = peer(dir);
        command.words(&format!(
            "-H {api} --tlscacert ann/ca.pem --tlscert ann/cert.pem --tlskey ann/key.pem {args}"
        ));
        command
    };
    wait_for_output(&mut as_ann("service ls"), |text| text.contains("web")).await;
    as_ann("service scale -d web=2")
        .run()
        .await
        .expect_success();

    let mut login = tokio::process::Command::new("sh");
    login.args(["-c", "id -un $(cat /proc/self/loginuid) || id -un"]);
    let user = login.run().await.expect_success().trim().to_owned();
    let web = [
        &*format!("{user}|node1|service.create|web|1"),
        "ann|node2|service.update|web|2",
    ];

    for agent in [&first, &second] {
        wait_for_entries(agent, "web", &web).await;
    }
    wait_for_entries(&first, "--filter client=ann", &web[1..]).await;
    wait_for_entries(
        &second,
        "--filter type=secret",
        &[&format!("{user}|node1|secret.create|password|")],
    )
    .await;
    wait_for_entries(
        &second,
        "--filter type=cert",
        &[&format!("{user}|node1|cert.issue|ann|")],
    )
    .await;
    wait_for_entries(&first, "--since 2200-01-01T00:00:00Z", &[]).await;

    first
        .peer("audit --filter colour=red")
        .run()
        .await
        .expect_error("invalid filter");

    let history = first.run("service history --format {{.Author}} web").await;
    let authors: Vec<&str> = history.lines().collect();
    assert!(
        authors[0].starts_with("ann (127.0.0.1:") && authors[1] == format!("{user} (socket)"),
        "{history}"
    );

    // The entries of a node outlive it, including the one of its own departure.
    second.run("leave --force").await;
    let log = wait_until("the departure is in the log", async || {
        let log = first.get("/peer/audit").await;
        if log.to_string().contains("node.leave") || log.to_string().contains("node.remove") {
            Ok(log)
        } else {
            Err(log)
        }
    })
    .await;

    let join = log
        .as_array()
        .unwrap()
        .iter()
        .find(|entry| entry["Action"] == "node.join")
        .unwrap();
    assert_eq!(join["Object"], Value::from("node2"));
    assert!(
        join["Client"].as_str().unwrap().starts_with("token "),
        "{join}"
    );

    wait_for_entries(&first, "web", &web).await;
    for value in [
        "content-of-the-secret",
        "value-of-the-variable",
        token.rsplit('-').next().unwrap(),
    ] {
        assert!(!log.to_string().contains(value), "{log}");
    }
}
