//! Attacks by slow or greedy HTTP clients on the dashboard and on the TCP API.
//!
//! The tests of `peer-mesh` cover the published ports.

use crate::support::agent_process::AgentProcess;
use crate::support::tls::Credentials;
use crate::support::{TIMEOUT, free_tcp_addr, http, wait_until};
use std::net::SocketAddr;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

struct Node {
    agent: AgentProcess,
    api: SocketAddr,
    dashboard: SocketAddr,
    _dir: TempDir,
}

async fn start() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let api = free_tcp_addr(1);
    let dashboard = free_tcp_addr(1);

    let args = format!("--dashboard {dashboard} --api tcp://{api}");
    let agent = AgentProcess::start(dir.path(), 1, &args).await;
    agent.wait_for_ready_nodes(1).await;

    Node {
        agent,
        api,
        dashboard,
        _dir: dir,
    }
}

/// Sends `request`, and returns the status line. It is empty if the server resets the connection.
async fn status_line(addr: SocketAddr, request: &str) -> String {
    let mut stream = BufReader::new(TcpStream::connect(addr).await.unwrap());
    let _ = stream.write_all(request.as_bytes()).await;

    let mut line = String::new();
    let reading = timeout(TIMEOUT, stream.read_line(&mut line));
    let _ = reading.await.expect("the server waits for more");
    line
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_buffers_no_large_head_or_body_of_anonymous_client() {
    let node = start().await;
    let host = node.dashboard;

    let padding = "x".repeat(300 * 1024);
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\nX-Padding: {padding}\r\n\r\n");
    let line = status_line(host, &request).await;
    assert!(line.is_empty() || line.contains(" 431 "), "{line}");

    // The body never arrives.
    let request = format!(
        "POST /actions HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
         Content-Length: 2000000\r\n\r\n"
    );
    let line = status_line(host, &request).await;
    assert!(line.contains(" 401 "), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_connections_do_not_lock_out_administrator() {
    let node = start().await;
    let reader = Credentials::issue(&node.agent.socket, "reader", "read").await;
    let admin = Credentials::issue(&node.agent.socket, "ann", "admin").await;

    let mut held = Vec::new();
    loop {
        assert!(held.len() < 1_000, "the API accepts every connection");

        let Ok(mut connection) = reader.open(node.api).await else {
            break;
        };
        if connection.send(http::get("/_ping")).await.is_err() {
            break;
        }
        held.push(connection);
    }
    assert!(held.len() > 100, "refused after {} connections", held.len());

    let response = admin.send(node.api, http::get("/_ping")).await.unwrap();
    assert_eq!(response.status, 200);

    drop(held);
    wait_until("the read-only client is served again", async || {
        reader.send(node.api, http::get("/_ping")).await
    })
    .await;
}
