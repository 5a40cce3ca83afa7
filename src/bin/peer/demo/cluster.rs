//! Setup and teardown of the demo cluster. [`LocalCluster::run`] lists the steps.
//!
//! The *greeter* is the demo's sample web server. The *tour* (`--tour`) is a scripted demonstration
//! that runs on the cluster.

mod engine;
mod instructions;
mod samples;
mod supervisor;

use super::addresses::{address, free_tcp_addr};
use super::chaos::Chaos;
use super::image::DemoDocker;
use super::node::{Node, NodeExit};
use super::tour::Tour;
use super::{DemoArgs, image, temp_dir};
use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use peer_agent::{JoinTarget, StartError};
use peer_api_types::{IssueTokenResponse, NodeState, Swarm};
use peer_cli::{CliError, Client};
use std::net::TcpListener;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// How long to wait for all nodes to be ready.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the sample service.
pub const SERVICE: &str = "greeters";

/// The demo's nodes and the resources that must be cleaned up with them.
pub struct LocalCluster {
    dir: temp_dir::PrivateTempDir,
    port: u16,
    /// How long a killed node stays down.
    restart_delay: Duration,
    /// `None` if the nodes use the built-in `demo` engine instead of Docker.
    docker: Option<Docker>,
    nodes: Vec<Node>,
    cluster_id: Option<String>,
    exit_receiver: mpsc::UnboundedReceiver<NodeExit>,
    exit_sender: mpsc::UnboundedSender<NodeExit>,
}

/// The Docker Engine on which the demo runs.
struct Docker {
    socket: PathBuf,
    engine: DemoDocker,
}

/// The running tour, or a future that never completes if there is none.
type TourFuture = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

impl LocalCluster {
    /// Creates the temporary directory. `port` is the published port of the sample service.
    pub fn new(port: u16, restart_delay: Duration) -> anyhow::Result<Self> {
        let (exit_sender, exit_receiver) = mpsc::unbounded_channel();
        let dir = temp_dir::PrivateTempDir::new()?;

        Ok(Self {
            dir,
            port,
            restart_delay,
            docker: None,
            nodes: Vec::new(),
            cluster_id: None,
            exit_receiver,
            exit_sender,
        })
    }

    /// Returns true if nodes or Docker resources have been created.
    pub fn needs_cleanup(&self) -> bool {
        self.docker.is_some() || !self.nodes.is_empty()
    }

    /// Returns true if the demo uses Docker. Docker keeps the containers until they are removed.
    pub fn uses_docker(&self) -> bool {
        self.docker.is_some()
    }

    /// Starts the cluster, deploys the sample service and supervises the nodes. Returns only on
    /// failure.
    pub async fn run(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        check_port_is_free(args)?;
        ensure!(
            !args.chaos || args.nodes >= 3,
            "--chaos requires 3 nodes or more: a smaller cluster cannot lose a node and keep a \
             majority"
        );

        self.choose_engine(&args.engine).await?;
        outln!("Starting {} agents on this machine ...", args.nodes)?;
        self.start_nodes(args).await?;

        // On a Docker Engine, the stack's networks and volume could collide with the user's.
        if self.docker.is_none() {
            self.deploy_stack().await?;
        }
        self.deploy_service().await?;
        self.print_instructions(args).await?;

        let (kill_sender, kill_requests) = mpsc::unbounded_channel();
        let tour: TourFuture = if args.tour {
            Box::pin(Tour::new(self, args.pace(), kill_sender)?.run())
        } else {
            Box::pin(std::future::pending())
        };
        let chaos = if args.chaos {
            Some(Chaos::new(self.nodes.len(), args.pace())?)
        } else {
            None
        };

        self.supervise(tour, kill_requests, chaos).await
    }

    /// Starts the first node, lets the others join it, and waits until all are ready.
    async fn start_nodes(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        self.configure_nodes(args)?;
        let Some((first, others)) = self.nodes.split_first_mut() else {
            bail!("the demo has no nodes")
        };

        first.start(None).await?;
        let client = first.client();
        let swarm: Swarm = client.get("/swarm").await.map_err(CliError::from)?;
        self.cluster_id = Some(swarm.id);

        let IssueTokenResponse { token, .. } = client
            .post_empty("/peer/tokens")
            .await
            .map_err(CliError::from)?;
        let target = JoinTarget {
            host: first.join_addr(),
            token,
        };
        try_join_all(others.iter_mut().map(|node| node.start(Some(&target)))).await?;

        wait_until_nodes_are_ready(&client, self.nodes.len()).await
    }

    fn configure_nodes(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        let engine = match &self.docker {
            Some(docker) => format!("unix://{}", docker.socket.display()),
            None => "demo".to_owned(),
        };

        for index in 0..usize::from(args.nodes) {
            // Only the first node's dashboard URL is printed. The other dashboards stay available
            // if that node is killed.
            let dashboard = if index == 0 || !args.has_dashboard() {
                args.dashboard.clone()
            } else {
                Some(free_tcp_addr(address(index + 1))?.to_string())
            };

            let exits = self.exit_sender.clone();
            let node = Node::new(index, self.dir.path(), &engine, dashboard, exits)?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Returns the first node's socket in the form used by `PEER_HOST`.
    pub fn host(&self) -> anyhow::Result<String> {
        Ok(format!("unix://{}", self.first_node()?.socket().display()))
    }

    /// Returns the name of the greeter image with the given tag, for the engine in use.
    pub fn image(&self, tag: &str) -> String {
        let repository = if self.docker.is_some() {
            image::REPOSITORY
        } else {
            "demo/greeter"
        };
        format!("{repository}:{tag}")
    }

    /// Returns the published port of the sample service.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns how long a killed node stays down.
    pub fn restart_delay(&self) -> Duration {
        self.restart_delay
    }

    /// Returns the node that receives the demo's commands.
    pub fn first_node(&self) -> anyhow::Result<&Node> {
        self.nodes.first().context("no node")
    }

    /// Returns the node that the tour and the suggested commands drain.
    pub fn last_node(&self) -> anyhow::Result<&Node> {
        self.nodes.last().context("no node")
    }

    /// Returns the node that the tour and the suggested commands kill: the second node, if there is
    /// one.
    pub fn victim(&self) -> Option<&Node> {
        self.nodes.get(1)
    }

    /// Kills all nodes and removes the demo's Docker resources.
    pub async fn clean_up(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.kill().await;
        }
        self.clean_up_docker().await
    }
}

async fn wait_until_nodes_are_ready(client: &Client, count: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + FORMATION_TIMEOUT;
    loop {
        let nodes: Vec<peer_api_types::Node> =
            client.get("/nodes").await.map_err(CliError::from)?;
        let ready = nodes
            .iter()
            .filter(|node| node.status.state == NodeState::Ready)
            .count();
        if ready == count {
            return Ok(());
        }

        ensure!(
            Instant::now() < deadline,
            "only {ready} of {count} nodes are ready after {FORMATION_TIMEOUT:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the published port is free on every node address. Otherwise the service would start
/// but be unreachable.
fn check_port_is_free(args: &DemoArgs) -> anyhow::Result<()> {
    for number in 1..=usize::from(args.nodes) {
        let ip = address(number);
        if let Err(error) = TcpListener::bind((ip, args.port)) {
            bail!(StartError {
                reason: format!("--port {}: cannot listen on {ip}: {error}", args.port),
                hint: "another demo or program may be using this port; choose another one, such \
                       as --port 9100",
            });
        }
    }
    Ok(())
}
