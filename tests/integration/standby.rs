//! Tests of `peer start --standby` with the Docker CLI.
//!
//! A standby agent belongs to no cluster. It joins and leaves clusters through requests on its
//! socket.

use crate::support::agent::config;
use crate::support::cli::{CliCommand, docker, wait_for_output};
use crate::support::{TIMEOUT, require_program, wait_until};
use peer_agent::{AgentConfig, ExitReason};
use std::path::Path;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

struct Node {
    config: AgentConfig,
    stop: CancellationToken,
    task: JoinHandle<anyhow::Result<ExitReason>>,
}

fn standby_config(dir: &Path, number: usize) -> AgentConfig {
    AgentConfig {
        standby: true,
        ..config(dir, number)
    }
}

impl Node {
    async fn start(config: AgentConfig) -> Self {
        let stop = CancellationToken::new();
        let task = tokio::spawn(peer_agent::run(
            config.clone(),
            Box::pin(stop.clone().cancelled_owned()),
        ));
        let mut node = Self { config, stop, task };

        wait_until("the agent responds", async || {
            assert!(
                !node.task.is_finished(),
                "the agent exited: {:?}",
                (&mut node.task).await
            );
            node.docker("info").run().await.success()
        })
        .await;
        node
    }

    async fn stop(self) -> AgentConfig {
        self.stop.cancel();
        let result = tokio::time::timeout(TIMEOUT, self.task)
            .await
            .expect("timed out waiting for the agent to stop");
        assert_eq!(result.unwrap().unwrap(), ExitReason::Stopped);
        assert!(
            !self.config.socket.exists(),
            "the agent must remove its socket when it stops"
        );
        self.config
    }

    fn docker(&self, args: &str) -> Command {
        let mut command = docker(self.config.data_dir.parent().unwrap());
        command.socket(&self.config.socket).words(args);
        command
    }

    async fn expect_success(&self, args: &str) -> String {
        self.docker(args).run().await.expect_success()
    }

    async fn expect_failure(&self, args: &str, expected_error: &str) {
        self.docker(args).run().await.expect_error(expected_error);
    }
}

/// Extracts the token and the address from the join command that `docker swarm init` prints.
fn parse_join_command(text: &str) -> (String, String) {
    let mut words = text
        .split_whitespace()
        .skip_while(|word| *word != "--token")
        .skip(1);
    (
        words.next().unwrap().to_owned(),
        words.next().unwrap().to_owned(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_makes_standby_node_join_and_leave() {
    require_program("docker");
    let dir = tempfile::tempdir().unwrap();
    let node1 = Node::start(standby_config(dir.path(), 1)).await;
    let node2 = Node::start(standby_config(dir.path(), 2)).await;

    assert!(
        node1
            .expect_success("info")
            .await
            .contains("Swarm: inactive")
    );
    assert!(node1.expect_success("version").await.contains("peer"));

    node1
        .expect_failure(
            "node ls",
            "This node is not a swarm manager. Use \"docker swarm init\"",
        )
        .await;
    node1
        .expect_failure(
            "service create demo/greeter:1",
            "This node is not a swarm manager",
        )
        .await;
    node1
        .expect_failure("swarm leave", "This node is not part of a swarm")
        .await;

    node1
        .expect_failure(
            "swarm init --external-ca protocol=cfssl,url=https://ca",
            "external CAs",
        )
        .await;
    node1
        .expect_failure("swarm init --force-new-cluster", "peer cluster recover")
        .await;
    node1
        .expect_failure(
            "swarm init --advertise-addr nosuch0",
            "invalid advertise address",
        )
        .await;

    node1
        .expect_failure(
            "swarm join --token SWMTKN-1-a-b 127.0.0.1",
            "a Docker Swarm token",
        )
        .await;
    node1
        .expect_failure("swarm join --token nonsense 127.0.0.1", "token")
        .await;

    // The address does not belong to this machine. The failed attempt must leave no state behind.
    node1
        .expect_failure("swarm init --listen-addr 192.0.2.7:7373", "192.0.2.7")
        .await;
    assert!(
        node1
            .expect_success("info")
            .await
            .contains("Swarm: inactive")
    );
    assert!(
        !node1.config.data_dir.join("member.json").exists()
            && !node1.config.data_dir.join("identity.json").exists()
    );

    node1
        .expect_failure("swarm init --default-addr-pool 10.20.0.0/24", "too small")
        .await;

    let settings = "--default-addr-pool 10.20.0.0/16 --snapshot-interval 77 --task-history-limit 3";
    let init = format!(
        "swarm init {settings} --advertise-addr {}",
        node1.config.listen.ip()
    );
    let output = node1.expect_success(&init).await;
    assert!(output.contains("is now a manager"), "{output}");
    let (token, addr) = parse_join_command(&output);
    assert_eq!(addr, node1.config.listen.to_string());

    node1.expect_failure("swarm init", "already part of").await;
    node2
        .expect_failure(&format!("swarm join --token {token}x {addr}"), "token")
        .await;
    assert_eq!(
        node1
            .expect_success("swarm join-token -q worker")
            .await
            .trim(),
        token
    );

    let manager_token = node1
        .expect_success("swarm join-token -q manager")
        .await
        .trim()
        .to_owned();
    let output = node2
        .expect_success(&format!(
            "swarm join --availability drain --token {manager_token} {addr}"
        ))
        .await;
    assert!(
        output.contains("This node joined a swarm as a manager"),
        "{output}"
    );
    wait_for_output(&mut node1.docker("node ls"), |text| {
        text.contains("node2") && text.contains("Drain")
    })
    .await;

    // A cluster that was created through the API survives a restart of its agents.
    let node1 = node1.stop().await;
    let node2 = node2.stop().await;
    let node1 = Node::start(node1).await;
    let node2 = Node::start(node2).await;
    wait_for_output(&mut node1.docker("node ls"), |text| {
        text.matches("Ready").count() == 2 && text.contains("Leader")
    })
    .await;

    let pools = "info --format {{.Swarm.Cluster.DefaultAddrPool}}{{.Swarm.Cluster.SubnetSize}}";
    wait_for_output(&mut node2.docker(pools), |text| {
        text.trim() == "[10.20.0.0/16]24"
    })
    .await;
    let stored = ["Snapshot Interval: 77", "Task History Retention Limit: 3"];
    wait_for_output(&mut node2.docker("info"), |text| {
        stored.iter().all(|line| text.contains(line))
    })
    .await;

    // A node that leaves returns to standby immediately and can join again.
    node2.expect_success("swarm leave --force").await;
    assert!(
        node2
            .expect_success("info")
            .await
            .contains("Swarm: inactive")
    );
    wait_for_output(&mut node1.docker("node ls"), |text| !text.contains("node2")).await;

    // It was a full node and knew Docker's tokens, so they have changed.
    node2
        .expect_failure(
            &format!("swarm join --token {manager_token} {addr}"),
            "wrong token",
        )
        .await;

    let (token, _) = parse_join_command(&node1.expect_success("swarm join-token worker").await);
    let output = node2
        .expect_success(&format!("swarm join --token {token} {addr}"))
        .await;
    assert!(
        output.contains("This node joined a swarm as a worker"),
        "{output}"
    );
    wait_for_output(&mut node1.docker("node ls"), |text| {
        text.contains("node2") && !text.contains("Drain")
    })
    .await;

    // A node that is removed also returns to standby. When the last node leaves, the cluster no
    // longer exists.
    node1.expect_success("node rm --force node2").await;
    wait_for_output(&mut node2.docker("info"), |text| {
        text.contains("Swarm: inactive")
    })
    .await;

    node1.expect_success("swarm leave --force").await;
    let (new_token, _) = parse_join_command(&node1.expect_success("swarm init").await);
    assert_ne!(
        new_token, token,
        "the new cluster must have a different token"
    );
    assert!(!node1.expect_success("node ls").await.contains("node2"));
    node1.stop().await;
    node2.stop().await;
}
