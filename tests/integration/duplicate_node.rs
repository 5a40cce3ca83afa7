//! Tests of agents that start from a copy of another node's data directory.

use crate::support::agent::{config, start_on};
use crate::support::cluster::{Cluster, deploy, start_cluster};
use crate::support::{http, wait_until};
use peer_agent::{Agent, AgentConfig};
use peer_engine::{DemoEngine, Engine};
use peer_model::engine::{ContainerOwner, ContainerState};
use peer_model::nodes::Liveness;
use std::path::Path;

/// Starts three nodes with one task each, and stops the third. Returns the configuration of a
/// fourth machine that has a copy of that node's data directory.
async fn cluster_and_copy() -> (Cluster, AgentConfig) {
    let mut demo = start_cluster(3).await;
    deploy(&demo, 3).await;
    let all_run = |core: &peer_core::Core| {
        core.query()
            .services()
            .first()
            .is_some_and(|service| service.running == 3)
    };
    demo.wait_until(2, "all tasks run", all_run).await;
    demo.stop(2).await;

    let config = AgentConfig {
        hostname: "node3".to_owned(),
        ..config(demo.dir(), 4)
    };
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&demo.configs[2].data_dir, &config.data_dir])
        .status();
    assert!(copied.unwrap().success());
    (demo, config)
}

/// Starts an agent on a machine without containers, and returns it with its engine.
async fn start_copy(config: &AgentConfig) -> (Agent, DemoEngine) {
    let engine = DemoEngine::new().on_host(&config.hostname);
    (start_on(&engine, config.clone()).await.agent, engine)
}

async fn containers(agent: &Agent, engine: &DemoEngine) -> Vec<ContainerState> {
    let owner = ContainerOwner {
        cluster: agent.identity.cluster(),
        node: agent.node,
    };
    engine
        .list(owner)
        .await
        .unwrap()
        .into_iter()
        .map(|container| container.state)
        .collect()
}

async fn wait_for_address(demo: &Cluster, agent: &Agent) {
    let node = agent.node;
    let addr = agent.addr;
    for observer in 0..2 {
        demo.wait_until(
            observer,
            &format!("the node is alive at {addr}"),
            move |core| {
                let view = core.query().node(node).unwrap();
                view.liveness == Liveness::Alive && view.description.unwrap().addr == addr
            },
        )
        .await;
    }
}

/// Waits until `peer status` fails on this socket, and returns the message.
async fn wait_for_refusal(socket: &Path) -> String {
    wait_until("the agent is refused", async || {
        http::get("/peer/status").send(socket).await.status == 503
    })
    .await;
    http::get("/peer/status")
        .send(socket)
        .await
        .expect_json(503)["message"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_running_node_is_refused_and_named_everywhere() {
    let (mut demo, config) = cluster_and_copy().await;
    demo.restart(2).await.unwrap();
    let original_addr = demo.agent(2).addr;
    let status = async |demo: &Cluster, node| {
        http::get("/peer/status")
            .send(&demo.socket(node))
            .await
            .expect_json(200)
    };
    wait_until("the original has rejoined", async || {
        status(&demo, 0).await["Nodes"]["Ready"] == 3
            && status(&demo, 1).await["Nodes"]["Ready"] == 3
    })
    .await;

    let (copy, engine) = start_copy(&config).await;
    let message = wait_for_refusal(&config.socket).await;
    assert!(
        message.contains(&format!("the node at {original_addr}")),
        "{message}"
    );
    assert!(
        message.contains("--join") && !message.contains("recover"),
        "{message}"
    );

    for node in 0..3 {
        let warnings = wait_until("the status names the copy", async || {
            let warnings = status(&demo, node).await["Warnings"].to_string();
            if warnings.contains(&config.listen.to_string()) {
                Ok(warnings)
            } else {
                Err(warnings)
            }
        })
        .await;
        assert!(
            warnings.contains("node3") && !warnings.contains("recover"),
            "{warnings}"
        );
    }

    // The copy must not be able to remove the original, or to take over while it restarts.
    http::request("POST", "/swarm/leave?force=1", None)
        .send(&config.socket)
        .await
        .expect_json(503);
    demo.stop(2).await;
    demo.restart(2).await.unwrap();
    wait_for_address(&demo, demo.agent(2)).await;
    assert_eq!(containers(&copy, &engine).await, []);

    copy.stop().await;
    wait_until("the warning expires", async || {
        status(&demo, 0).await["Warnings"] == serde_json::json!([])
    })
    .await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_node_is_admitted_and_its_old_machine_is_refused() {
    let (mut demo, config) = cluster_and_copy().await;
    let (moved, engine) = start_copy(&config).await;
    wait_for_address(&demo, &moved).await;
    wait_until("the moved node runs its task", async || {
        matches!(
            containers(&moved, &engine).await[..],
            [ContainerState::Running { .. }]
        )
    })
    .await;

    demo.restart(2).await.unwrap();
    assert!(
        wait_for_refusal(&demo.socket(2))
            .await
            .contains(&moved.addr.to_string())
    );
    moved.kill().await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_is_refused_late_stops_its_containers() {
    let (mut demo, config) = cluster_and_copy().await;
    demo.stop(0).await;
    demo.stop(1).await;
    demo.restart(2).await.unwrap();

    // The original must have been running clearly longer than the copy.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    let (copy, engine) = start_copy(&config).await;
    let is_running = async || {
        containers(&copy, &engine)
            .await
            .iter()
            .any(|c| matches!(c, ContainerState::Running { .. }))
    };
    wait_until(
        "the copy runs its task, because no member is up",
        async || is_running().await,
    )
    .await;

    demo.restart(0).await.unwrap();
    demo.restart(1).await.unwrap();
    wait_for_refusal(&config.socket).await;
    wait_until("the copy has stopped its task", async || {
        !is_running().await
    })
    .await;
    wait_for_address(&demo, demo.agent(2)).await;
    copy.kill().await;
    demo.shutdown().await;
}
