//! Tests of the files and processes that remain after a node has left or was removed.

use crate::support::agent::{start_members, start_with_config};
use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, wait_for_output};
use crate::support::{TIMEOUT, address, free_port, http, wait_until};
use peer_agent::ExitReason;
use peer_core::io::{Request, RequestError};
use std::net::SocketAddr;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

fn assert_erased(data_dir: &Path) {
    let files: Vec<_> = std::fs::read_dir(data_dir)
        .unwrap()
        .map(|file| file.unwrap().file_name())
        .collect();
    let harmless = ["left-cluster", "lock", "settings.json", "dashboard-addr"];
    assert!(
        files
            .iter()
            .all(|file| harmless.iter().any(|name| file == name)),
        "{files:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_left_is_erased_and_neither_rejoins_nor_creates_a_cluster() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let mut node1 = AgentProcess::start(dir, 1, "").await;
    let join = node1.join_flags().await;
    let mut node2 = AgentProcess::start(dir, 2, &join).await;
    node1.wait_for_ready_nodes(2).await;
    node2.wait_for_ready_nodes(2).await;

    node2.run("leave").await;
    assert_erased(&dir.join("data2"));
    assert_eq!(node2.wait_for_exit().await.code(), Some(6));

    // After a reboot, a service manager runs the same command again.
    for args in [join.as_str(), ""] {
        let output = AgentProcess::command(dir, 2, args)
            .stderr(std::process::Stdio::piped())
            .run()
            .await;
        assert_eq!(output.code, Some(3));
        output.expect_error("data2/left-cluster");
        assert_erased(&dir.join("data2"));
    }

    node1.wait_for_ready_nodes(1).await;
    node1
        .peer("node rm --force node1")
        .run()
        .await
        .expect_error("is the last node");

    node1.run("leave --force").await;
    assert_erased(&dir.join("data1"));
    assert_eq!(node1.wait_for_exit().await.code(), Some(6));

    std::fs::remove_file(dir.join("data1/left-cluster")).unwrap();
    AgentProcess::start(dir, 1, "")
        .await
        .wait_for_ready_nodes(1)
        .await;
}

/// Regression test: the agent exited while the request was waiting for a replica.
#[tokio::test(flavor = "multi_thread")]
async fn leaving_node_responds_to_accepted_request() {
    let dir = tempfile::tempdir().unwrap();
    let node = AgentProcess::start(dir.path(), 1, "").await;
    node.wait_for_ready_nodes(1).await;

    let port = free_port();
    let publish = format!("--publish published={port},target=5000,protocol=http");
    let create = format!("service create -d --name web --replicas 0 {publish} demo/greeter:1");
    node.run(&create).await;

    let server = SocketAddr::new(address(1), port);
    let mut client = wait_until("the port opens", async || TcpStream::connect(server).await).await;
    let request = b"GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n";
    client.write_all(request).await.unwrap();

    // The proxy refuses this request itself. It has then accepted the earlier connection too.
    let later = http::request("CONNECT", "web:443", None);
    assert_eq!(later.send(server).await.status, 501);

    node.run("leave --force").await;

    let mut status_line = [0; 12];
    let reading = client.read_exact(&mut status_line);
    timeout(TIMEOUT, reading).await.unwrap().unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 503");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_removed_while_stopped_is_erased_at_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let id = node2.id();
    node2.agent.stop().await;

    node1
        .request(Request::RemoveNode { id, force: true })
        .await
        .unwrap();
    let node2 = start_with_config(node2.config).await;
    assert_eq!(
        timeout(TIMEOUT, node2.agent.wait()).await.unwrap(),
        ExitReason::Removed
    );
    assert_erased(&node2.config.data_dir);
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_after_rejected_self_removal_is_not_reported_as_leave() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let id = node2.id();

    let rejected = node2
        .request(Request::RemoveNode { id, force: false })
        .await;
    assert!(
        matches!(rejected, Err(RequestError::NodeNotDown { .. })),
        "{rejected:?}"
    );

    node1
        .request(Request::RemoveNode { id, force: true })
        .await
        .unwrap();
    assert_eq!(
        timeout(TIMEOUT, node2.agent.wait()).await.unwrap(),
        ExitReason::Removed
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leave_fails_when_another_operator_ends_the_drain() {
    let root = tempfile::tempdir().unwrap();
    let node1 = AgentProcess::start(root.path(), 1, "").await;
    let join = node1.join_flags().await;
    let node2 = AgentProcess::start(root.path(), 2, &join).await;
    node2.wait_for_ready_nodes(2).await;

    // The drain waits for this job, which never ends.
    let create = "service create -d --name job --mode replicated-job --restart-condition none \
                  --constraint node.hostname==node2 demo/greeter:1";
    node2.run(create).await;
    wait_for_output(
        &mut node2.peer("service ps --format {{.CurrentState}} job"),
        |list| list.contains("Running "),
    )
    .await;

    for availability in ["active", "pause"] {
        let end_drain = async {
            wait_for_output(&mut node1.peer("node ls"), |list| list.contains("Drain")).await;

            let update = format!("node update --availability {availability} node2");
            node1.run(&update).await;
        };
        let mut leave = node2.peer("leave");
        let (output, ()) = tokio::join!(leave.run(), end_drain);

        output.expect_error(&format!(
            "availability of node2 was changed to {availability}"
        ));
        node1.wait_for_ready_nodes(2).await;
    }
}
