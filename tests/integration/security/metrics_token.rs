//! The metrics token reads `/metrics` on every node, and grants nothing else.

use crate::support::agent::{RunningAgent, config, start_with_config};
use crate::support::cli::{CliCommand, peer};
use crate::support::net::loopback;
use crate::support::{http, wait_until};
use peer_agent::{AgentConfig, DashboardChoice};
use serde_json::json;
use std::net::SocketAddr;
use tokio::net::TcpStream;

fn dashboard_addr(node: &RunningAgent) -> SocketAddr {
    node.agent
        .dashboard_url
        .as_ref()
        .unwrap()
        .split('/')
        .nth(2)
        .unwrap()
        .parse()
        .unwrap()
}

/// Sends a request as a remote client would, and returns the status.
async fn status(node: &RunningAgent, request: http::Request) -> u16 {
    let stream = TcpStream::connect(dashboard_addr(node)).await.unwrap();
    http::Connection::over(stream, "node.example")
        .await
        .unwrap()
        .send(request)
        .await
        .unwrap()
        .status
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_token_reads_only_metrics_on_every_node_until_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard = DashboardChoice::On(loopback());
    let config = |number, join| AgentConfig {
        join,
        dashboard,
        ..config(dir.path(), number)
    };
    let node1 = start_with_config(config(1, None)).await;
    let node2 = start_with_config(config(2, Some(node1.join_target().await))).await;

    let token = async |flags: &str| {
        let output = peer(dir.path())
            .socket(&node1.config.socket)
            .words("token --metrics -q")
            .words(flags)
            .run()
            .await;
        output.expect_success().trim().to_owned()
    };
    let scrape = async |node: &RunningAgent, token: &str| {
        status(node, http::get("/metrics").token(token)).await
    };

    let first = token("").await;
    let node2 = node2.restart().await;
    for node in [&node1, &node2] {
        assert_eq!(status(node, http::get("/metrics")).await, 401);
        wait_until("the node accepts the token", async || {
            scrape(node, &first).await == 200
        })
        .await;
    }

    // Any id will do, because the token is checked before the lookup.
    let id = node1.id();
    for path in [
        "/stream",
        "/logs/services/ID",
        "/crashes/ID",
        "/drain-plan/ID",
        "/login/key",
        "/usage/stacks/ID",
        "/history/ID",
        "/network/ID",
        "/routes",
        "/routes/dns",
        "/stacks",
        "/stacks/ID",
        "/canary/ID",
        "/usage/nodes/ID",
    ] {
        let path = path.replace("ID", &id.to_string());
        assert_eq!(
            status(&node1, http::get(&path).token(&first)).await,
            401,
            "{path}"
        );
    }
    let drain =
        json!({"action": "availability", "node": node1.id().to_string(), "availability": "drain"});
    assert_eq!(
        status(&node1, http::post("/actions", &drain).token(&first)).await,
        401
    );

    peer(dir.path())
        .socket(&node1.config.socket)
        .words("token --rotate")
        .run()
        .await
        .expect_success();
    assert_eq!(
        token("").await,
        first,
        "rotating the join token must not affect scrapers"
    );

    let second = token("--rotate").await;
    for node in [&node1, &node2] {
        wait_until("the node accepts the new token", async || {
            scrape(node, &second).await == 200
        })
        .await;
        assert_eq!(scrape(node, &first).await, 401);
    }
}
