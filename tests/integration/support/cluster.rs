//! A cluster of agents that run in the test process and share one built-in engine.

use super::agent::{RunningAgent, config, try_start_on};
use super::http::{self, Response};
use super::{free_tcp_addr, wait_until};
use peer_agent::{Agent, AgentConfig, DashboardChoice};
use peer_core::Core;
use peer_core::io::{Reply, Request};
use peer_core::view::TaskView;
use peer_engine::DemoEngine;
use peer_model::tasks::TaskPhase;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Full nodes with dashboards. Index 0 is the founder, whose hostname is `node1`.
pub struct Cluster {
    /// The agent of each node, or `None` while it is stopped.
    nodes: Vec<Option<RunningAgent>>,
    pub configs: Vec<AgentConfig>,
    pub engine: DemoEngine,
    dir: tempfile::TempDir,
}

/// Starts a cluster, and waits until it has formed on every node.
pub async fn start_cluster(count: usize) -> Cluster {
    let mut cluster = Cluster {
        nodes: Vec::new(),
        configs: Vec::new(),
        engine: DemoEngine::new(),
        dir: tempfile::tempdir().unwrap(),
    };

    for number in 1..=count {
        let mut config = config(cluster.dir(), number);
        config.socket = config.data_dir.join("peer.sock");
        config.advertise = Some(config.listen);
        config.dashboard = DashboardChoice::On(free_tcp_addr(number));
        cluster.configs.push(config.clone());

        if number > 1 {
            config.join = Some(cluster.node(0).join_target().await);
        }
        let node = cluster.start_node(config).await.unwrap();
        cluster.nodes.push(Some(node));
    }

    for index in 0..count {
        cluster.node(index).wait_formed(count).await;
    }
    cluster
}

impl Cluster {
    async fn start_node(&self, config: AgentConfig) -> anyhow::Result<RunningAgent> {
        let engine = self.engine.on_host(&config.hostname);
        try_start_on(&engine.publishing_on(config.publish_on), config).await
    }

    /// Returns a node. Panics if it is stopped.
    #[track_caller]
    pub fn node(&self, index: usize) -> &RunningAgent {
        self.nodes[index].as_ref().expect("that node is stopped")
    }

    /// Returns the agent of a node. Panics if it is stopped.
    #[track_caller]
    pub fn agent(&self, index: usize) -> &Agent {
        &self.node(index).agent
    }

    /// Takes the agent out of the cluster, which then treats the node as stopped.
    #[track_caller]
    pub fn take(&mut self, index: usize) -> Agent {
        self.nodes[index]
            .take()
            .expect("that node is stopped")
            .agent
    }

    /// Returns the API socket of a node.
    pub fn socket(&self, index: usize) -> PathBuf {
        self.configs[index].socket.clone()
    }

    /// Returns the directory that holds all nodes' data.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops an agent abruptly, like `kill -9`.
    pub async fn kill(&mut self, index: usize) {
        self.take(index).kill().await;
    }

    /// Stops an agent gracefully.
    pub async fn stop(&mut self, index: usize) {
        self.take(index).stop().await;
    }

    /// Starts a stopped agent again with its existing data directory.
    pub async fn restart(&mut self, index: usize) -> anyhow::Result<()> {
        self.nodes[index] = Some(self.start_node(self.configs[index].clone()).await?);
        Ok(())
    }

    /// Kills some nodes, and waits until `survivor` has lost its quorum and its leader.
    pub async fn isolate(&mut self, survivor: usize, others: &[usize]) {
        for index in others {
            self.kill(*index).await;
        }

        self.wait_until(survivor, "the quorum is lost", |core| {
            let view = core.query().cluster();
            !view.has_quorum && view.leader.is_none()
        })
        .await;
    }

    /// Stops all agents and removes their data directories.
    pub async fn shutdown(self) {
        for node in self.nodes.into_iter().flatten() {
            node.agent.kill().await;
        }
    }

    /// Reads from a node's core.
    pub async fn query<T: Send + 'static>(
        &self,
        index: usize,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> T {
        self.node(index).query(read).await
    }

    /// Submits a request to a node's core, without the API.
    pub async fn request(&self, index: usize, request: Request) -> Reply {
        self.node(index).request(request).await
    }

    /// Sends a request to a node's API.
    pub async fn send(&self, index: usize, request: http::Request) -> Response {
        request.send(&self.socket(index)).await
    }

    /// Sends a `GET` request to a node's API and returns the successful response.
    pub async fn get(&self, index: usize, path: &str) -> Value {
        self.send(index, http::get(path)).await.expect_json(200)
    }

    /// Returns the index of the leader, as the first node reports it.
    pub async fn leader(&self) -> usize {
        let status = self.get(0, "/peer/status").await;
        let mut configs = self.configs.iter();
        configs
            .position(|config| status["Leader"]["Hostname"] == *config.hostname)
            .expect("the cluster should have a leader")
    }

    /// Waits until a node's core satisfies `condition`.
    pub async fn wait_until(
        &self,
        index: usize,
        description: &str,
        condition: impl Fn(&Core) -> bool + Send + Clone + 'static,
    ) {
        self.node(index).wait_until(description, condition).await;
    }

    /// Waits until the service has exactly `count` live tasks, all running, and returns them.
    pub async fn wait_for_running(&self, service: &'static str, count: usize) -> Vec<TaskView> {
        wait_until(&format!("{count} running tasks of {service}"), async || {
            let mut tasks = self.query(0, |core| core.query().tasks()).await;
            tasks.retain(|view| view.service_name == service && view.task.desired.is_live());

            if tasks.len() == count && tasks.iter().all(is_running) {
                Ok(tasks)
            } else {
                Err(format!("{tasks:#?}"))
            }
        })
        .await
    }

    /// Like [`Self::wait_for_running`], but returns the image of each task.
    pub async fn running_images(&self, service: &'static str, count: usize) -> Vec<String> {
        let tasks = self.wait_for_running(service, count).await;
        tasks
            .iter()
            .map(|view| view.spec.as_ref().unwrap().task.container.image.clone())
            .collect()
    }
}

fn is_running(view: &TaskView) -> bool {
    view.status
        .as_ref()
        .is_some_and(|status| status.phase == TaskPhase::Running)
}

/// Creates the `greeters` service through the first node and returns its id.
pub async fn deploy(demo: &Cluster, replicas: u32) -> String {
    deploy_with_monitor(demo, replicas, Duration::from_millis(100)).await
}

/// Like [`deploy`]. An update counts the failures of each new task during `monitor`.
pub async fn deploy_with_monitor(demo: &Cluster, replicas: u32, monitor: Duration) -> String {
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

    demo.request(0, create).await.unwrap().id
}
