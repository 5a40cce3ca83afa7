//! Tests of `peer port-forward`, with real agents and the built-in engine.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, PEER, RunningCommand, command, peer, wait_for_output};
use crate::support::tls::Credentials;
use crate::support::{TIMEOUT, free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Replaces `ssh`. It runs each relay on this machine, and logs it. `$REPLACE` changes its options.
const FAKE_SSH: &str = r#"#!/bin/sh
for line; do :; done
case $line in
    'peer dial-stdio'*) echo "$line" >>sessions; eval "exec $(echo "$line" | sed "$REPLACE")" ;;
esac
"#;

/// Returns the local address in the next line of the command.
async fn next_address(forward: &mut RunningCommand) -> SocketAddr {
    let line = forward
        .wait_for_line("a listener", |line| line.starts_with("Forwarding "))
        .await;
    line.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Returns the response to one request, which is empty if the connection was closed.
async fn request(address: SocketAddr) -> String {
    request_on(TcpStream::connect(address).await.unwrap()).await
}

async fn request_on(mut stream: TcpStream) -> String {
    let _ = stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await;

    // The sending half stays open, so this returns only if the task's close is passed on.
    let mut response = String::new();
    let reading = stream.read_to_string(&mut response);
    let _ = timeout(TIMEOUT, reading).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn forward_reaches_only_ports_of_task_and_only_for_admin() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let full = AgentProcess::start(dir, 1, "").await;
    let api = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let join_addr = full.join_addr().await;
    let token = full.worker_token().await;
    let join = format!("--join {join_addr} --token {token} --api tcp://{api}");
    let _worker = AgentProcess::start(dir, 2, &join).await;
    full.wait_for_ready_nodes(2).await;

    for args in [
        "service create -q --name web --constraint node.hostname==node2 --update-monitor 100ms \
         demo/greeter:1",
        "cert issue --client ann --role admin --out ann",
    ] {
        full.run(args).await;
    }
    for (args, error) in [
        ("port-forward nosuch 0:80", "no such service: nosuch"),
        ("port-forward web.2 0:80", "web.2 has no running task"),
    ] {
        full.peer(args).run().await.expect_error(error);
    }

    // The address of a simulated container also belongs to this listener.
    let other_server = TcpListener::bind("0.0.0.0:0").await.unwrap();
    let other_port = other_server.local_addr().unwrap().port();

    let mut command = full.peer(&format!("port-forward web 0:5000 0:{other_port}"));
    let mut forward = RunningCommand::spawn(command.stderr(Stdio::piped()));
    let mut errors = BufReader::new(forward.child.stderr.take().unwrap()).lines();
    let open = next_address(&mut forward).await;
    let closed = next_address(&mut forward).await;

    assert_eq!(request(closed).await, "");
    let line = timeout(TIMEOUT, errors.next_line()).await.unwrap();
    let line = line.unwrap().unwrap();
    assert!(
        line.contains("web.1 on node2: connection refused"),
        "{line}"
    );

    // The listener continues, and follows an update.
    let before = request(open).await;
    assert!(before.contains("200 OK"), "{before}");
    full.run("service update -q --force web").await;
    assert!(request(open).await.contains("200 OK"));

    // Two connections to one port have one entry.
    let mut audit = full.peer("audit --filter type=container --format {{.Action}}|{{.Object}}");
    let entries = wait_for_output(&mut audit, |text| text.contains("web.1:5000")).await;
    let entry = "container.port-forward|web.1:5000";
    assert_eq!(entries.lines().filter(|line| *line == entry).count(), 1);

    // An administrator also gets through TLS and the worker's relay.
    let as_ann = |args: &str| {
        let mut command = peer(dir);
        command.words(&format!(
            "-H tcp://{api} --tlscacert ann/ca.pem --tlscert ann/cert.pem --tlskey ann/key.pem \
             {args}"
        ));
        command
    };
    wait_for_output(&mut as_ann("service ls"), |text| text.contains("web")).await;
    let mut relayed = RunningCommand::spawn(&mut as_ann("port-forward web.node2 0:5000"));
    let relayed_address = next_address(&mut relayed).await;
    assert!(request(relayed_address).await.contains("200 OK"));

    let reader = Credentials::issue(&full.socket, "bob", "read").await;
    wait_until("the read-only client is refused", async || {
        let upgrade = http::post("/peer/forward/web?port=5000", &json!({}))
            .header("connection", "Upgrade")
            .header("upgrade", "tcp");
        let response = reader.send(api, upgrade).await;
        response.is_ok_and(|response| response.status == 403 && response.body.contains("read-only"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_over_ssh_share_one_session_if_the_host_supports_that() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let agent = AgentProcess::start(dir, 1, "").await;
    agent.wait_for_ready_nodes(1).await;
    let create = "service create -q --name web --update-monitor 100ms demo/greeter:1";
    agent.run(create).await;

    std::fs::write(dir.join("script"), FAKE_SSH).unwrap();
    let installed = command("install", dir).words("script ssh").run().await;
    installed.expect_success();
    std::os::unix::fs::symlink(PEER, dir.join("peer")).unwrap();
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());

    // An earlier release refuses the option, and a forced command omits it.
    for (replace, is_shared) in [
        ("", true),
        ("s/--multiplex/--unknown/", false),
        ("s/--multiplex//", false),
    ] {
        let mut command = peer(dir);
        command.env("PATH", &path).env("REPLACE", replace);
        command.arg(format!("--host=ssh://node1{}", agent.socket.display()));
        let mut forward = RunningCommand::spawn(command.words("port-forward web 0:5000"));
        let address = next_address(&mut forward).await;

        let mut streams = Vec::new();
        for _ in 0..12 {
            streams.push(TcpStream::connect(address).await.unwrap());
        }
        for stream in streams.into_iter().rev() {
            assert!(request_on(stream).await.contains("200 OK"), "{replace}");
        }

        let sessions = std::fs::read_to_string(dir.join("sessions")).unwrap();
        assert_eq!(sessions.lines().count() == 1, is_shared, "{sessions}");
    }
}
