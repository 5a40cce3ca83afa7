//! Tests of `peer port-forward`, with real agents and the built-in engine.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, RunningCommand, peer, wait_for_output};
use crate::support::tls::Credentials;
use crate::support::{TIMEOUT, free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Returns the local address in the next line of the command.
async fn next_address(forward: &mut RunningCommand) -> SocketAddr {
    let line = forward
        .wait_for_line("a listener", |line| line.starts_with("Forwarding "))
        .await;
    line.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Returns the response to one request, which is empty if the connection was closed.
async fn request(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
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
        full.peer(args).run().await.expect_success();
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
    full.peer("service update -q --force web")
        .run()
        .await
        .expect_success();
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
