//! Helpers for agents that run in the test process on the built-in engine.

use super::wait_until;
use peer_agent::{Agent, AgentConfig};
use peer_core::Core;
use peer_core::io::Request;
use peer_demo::DemoCluster;
use peer_engine::{AnyEngine, DemoEngine};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Starts a cluster and waits until all nodes are ready and a leader is elected.
pub async fn start_cluster(nodes: usize) -> DemoCluster {
    let demo = DemoCluster::start(nodes).await.unwrap();
    demo.wait_formed(nodes).await.unwrap();
    demo
}

/// Starts a single agent with an engine of its own.
pub async fn start_agent(config: &AgentConfig) -> Agent {
    let engine = AnyEngine::Demo(DemoEngine::new().on_host(&config.hostname));
    // Several of these futures in one test would overflow its stack in a debug build.
    Box::pin(Agent::start(config.clone(), engine))
        .await
        .unwrap()
}

/// Creates the `greeters` service through the first node and returns its id.
pub async fn deploy(demo: &DemoCluster, replicas: u32) -> String {
    deploy_with_monitor(demo, replicas, Duration::from_millis(100)).await
}

/// Like [`deploy`]. An update counts the failures of each new task during `monitor`.
pub async fn deploy_with_monitor(demo: &DemoCluster, replicas: u32, monitor: Duration) -> String {
    let spec = json!({
        "Name": "greeters",
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1", "Env": ["PASSWORD=SECRET"]}},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "UpdateConfig": {"Parallelism": 2, "Order": "start-first", "Monitor": monitor.as_nanos()},
    });
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };

    let agent = demo.agent(0).unwrap();
    agent.handle.request(create).await.unwrap().id
}

/// Waits until the agent's core satisfies `condition`. A timeout shows the nodes and tasks.
pub async fn wait_for_core(
    agent: &Agent,
    description: &str,
    condition: impl Fn(&Core) -> bool + Send + Clone + 'static,
) {
    wait_until(description, async || {
        let condition = condition.clone();
        let check = move |core: &Core| {
            if condition(core) {
                Ok(())
            } else {
                Err(describe(core))
            }
        };
        agent.handle.query(check).await.unwrap()
    })
    .await;
}

/// Formats the core's view of all nodes and tasks, for failure messages.
pub fn describe(core: &Core) -> String {
    let hostnames: BTreeMap<_, _> = core
        .query()
        .nodes()
        .into_iter()
        .filter_map(|node| Some((node.id, node.description?.hostname)))
        .collect();

    let mut lines = Vec::new();
    for node in core.query().nodes() {
        lines.push(format!(
            "{:?} {:?} leader {} voter {}",
            hostnames.get(&node.id),
            node.liveness,
            node.is_leader,
            node.is_voter
        ));
    }

    for view in core.query().tasks() {
        let status = view.status.map(|status| {
            let phase = status.phase.as_str();
            format!("{phase} attempt {} {}", status.attempt, status.error)
        });
        lines.push(format!(
            "{:?} on {:?}: desired {} actual {status:?} {}",
            view.task.slot,
            view.task.node.and_then(|node| hostnames.get(&node)),
            view.task.desired.as_str(),
            view.task.message
        ));
    }

    lines.join("\n")
}
