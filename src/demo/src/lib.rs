//! Building blocks of `peer demo`: the [`greeter`] server, its [`image`]s, node addresses and a
//! temporary directory.
//!
//! The command runs each agent as a separate process. For tests, [`DemoCluster`] runs several real
//! agents in one process on the built-in engine.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod archive;
pub mod greeter;
pub mod image;
mod self_bundle;

use anyhow::{Context, bail};
use peer_agent::{Agent, AgentConfig, DashboardChoice, EngineChoice, JoinTarget, MeshChoice};
use peer_core::io::Timing;
use peer_core::view::NodeView;
use peer_engine::{AnyEngine, DemoEngine};
use peer_model::node::{EngineState, Liveness};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for the cluster to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_NODES: usize = 50;

/// An in-process cluster. Call [`DemoCluster::shutdown`] to stop its agents.
pub struct DemoCluster {
    /// The agent of each node, or `None` while it is stopped.
    pub agents: Vec<Option<Agent>>,
    /// The configuration of each node.
    pub configs: Vec<AgentConfig>,
    /// The engine that all nodes share.
    pub engine: DemoEngine,
    dir: temp_dir::PrivateTempDir,
}

impl DemoCluster {
    /// Starts `nodes` agents. The first creates the cluster and the others join it.
    pub async fn start(nodes: usize) -> anyhow::Result<Self> {
        if nodes == 0 || nodes > MAX_NODES {
            bail!("--nodes {nodes}: expected 1 to {MAX_NODES}");
        }

        let dir = temp_dir::PrivateTempDir::new()?;
        let mut demo = Self {
            agents: Vec::new(),
            configs: Vec::new(),
            engine: DemoEngine::new(),
            dir,
        };

        for number in 1..=nodes {
            let join = match demo.agents.first().and_then(Option::as_ref) {
                Some(first) => Some(JoinTarget {
                    host: first.addr.to_string(),
                    token: first.token().await?,
                }),
                None => None,
            };

            let config = demo.config(number, join)?;
            let agent = Agent::start(config.clone(), demo.engine_for(&config)).await?;
            demo.agents.push(Some(agent));
            demo.configs.push(config);
        }

        Ok(demo)
    }

    fn engine_for(&self, config: &AgentConfig) -> AnyEngine {
        AnyEngine::Demo(
            self.engine
                .on_host(&config.hostname)
                .publishing_on(config.publish_on),
        )
    }

    fn config(&self, number: usize, join: Option<JoinTarget>) -> anyhow::Result<AgentConfig> {
        let config = config(self.dir.path(), number)?;
        let dashboard = if number == 1 {
            DashboardChoice::Default
        } else {
            DashboardChoice::On(SocketAddr::new(config.publish_on, 0))
        };

        Ok(AgentConfig {
            socket: config.data_dir.join("peer.sock"),
            advertise: Some(config.listen),
            join,
            dashboard,
            ..config
        })
    }

    /// Returns the agent of node `index`. Fails if it is stopped.
    pub fn agent(&self, index: usize) -> anyhow::Result<&Agent> {
        self.agents
            .get(index)
            .and_then(Option::as_ref)
            .context("that node is stopped")
    }

    /// Returns the API socket of node `index`.
    pub fn socket(&self, index: usize) -> PathBuf {
        self.configs[index].socket.clone()
    }

    /// Returns the directory that holds all nodes' data.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops an agent abruptly, like `kill -9`.
    pub async fn kill(&mut self, index: usize) {
        if let Some(agent) = self.agents[index].take() {
            agent.kill().await;
        }
    }

    /// Stops an agent gracefully.
    pub async fn stop(&mut self, index: usize) {
        if let Some(agent) = self.agents[index].take() {
            agent.stop().await;
        }
    }

    /// Starts a stopped agent again with its existing data directory.
    pub async fn restart(&mut self, index: usize) -> anyhow::Result<()> {
        let config = AgentConfig {
            join: None,
            ..self.configs[index].clone()
        };

        let agent = Agent::start(config.clone(), self.engine_for(&config)).await?;
        self.agents[index] = Some(agent);
        Ok(())
    }

    /// Waits until the first running agent sees a leader and at least `count` ready nodes,
    /// including itself.
    pub async fn wait_formed(&self, count: usize) -> anyhow::Result<()> {
        let agent = self
            .agents
            .iter()
            .flatten()
            .next()
            .context("no node is running")?;

        let deadline = Instant::now() + FORMATION_TIMEOUT;
        loop {
            let (ready, has_leader) = agent
                .handle
                .query(|core| {
                    let nodes = core.query().nodes();
                    let ready = nodes.iter().filter(|node| is_ready(node)).count();
                    let has_leader = core.query().cluster().leader.is_some();
                    (ready, has_leader)
                })
                .await?;

            if ready >= count && has_leader {
                return Ok(());
            }

            if Instant::now() > deadline {
                bail!(
                    "{ready} of {count} nodes are ready after {} s",
                    FORMATION_TIMEOUT.as_secs()
                );
            }

            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops all agents and removes their data directories.
    pub async fn shutdown(mut self) {
        for index in 0..self.agents.len() {
            self.kill(index).await;
        }
    }
}

/// Returns true if the node is alive and its engine is ready.
fn is_ready(node: &NodeView) -> bool {
    let description = node.description.as_ref();
    node.liveness == Liveness::Alive
        && description.is_some_and(|description| description.engine == EngineState::Ready)
}

/// Returns a loopback address for node `number`. On Linux, each node gets its own address in 127/8,
/// so all nodes can publish the same ports.
pub fn address(number: usize) -> IpAddr {
    let last_octet = u8::try_from(number).unwrap_or(u8::MAX);
    let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 0, last_octet));

    if TcpListener::bind((ip, 0)).is_ok() {
        ip
    } else {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    }
}

/// Returns the configuration of a node in `dir` that creates a cluster. It uses the built-in engine
/// and its own address, and has no dashboard.
///
/// # Errors
/// Fails if there is no free UDP port on the node's address.
pub fn config(dir: &Path, number: usize) -> anyhow::Result<AgentConfig> {
    let ip = address(number);
    Ok(AgentConfig {
        socket: dir.join(format!("node{number}.sock")),
        data_dir: dir.join(format!("node{number}")),
        listen: SocketAddr::new(ip, free_udp_port(ip)?),
        advertise: None,
        join: None,
        seed: None,
        trusts_seed: false,
        standby: false,
        engine: EngineChoice::Demo,
        hostname: format!("node{number}"),
        labels: BTreeMap::new(),
        network: Default::default(),
        availability: None,
        publish_on: ip,
        mesh: MeshChoice::Userspace,
        dashboard: DashboardChoice::None,
        dashboard_certificate: None,
        api: None,
        autolock: peer_agent::AutolockOptions::default(),
        timing: Timing::default(),
        restore: None,
        trace_file: None,
    })
}

/// Returns a TCP address on `ip` that is currently unused.
pub fn free_tcp_addr(ip: IpAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((ip, 0)).context("no free TCP port")?;
    Ok(listener.local_addr()?)
}

/// Returns a UDP port on `ip` that is currently unused.
pub fn free_udp_port(ip: IpAddr) -> anyhow::Result<u16> {
    let socket = UdpSocket::bind((ip, 0)).context("no free UDP port")?;
    Ok(socket.local_addr()?.port())
}

/// Private temporary directories.
pub mod temp_dir {
    use peer_identity::random;
    use std::os::unix::fs::DirBuilderExt;
    use std::path::{Path, PathBuf};

    /// A temporary directory that is removed on drop.
    pub struct PrivateTempDir(PathBuf);

    impl PrivateTempDir {
        /// Creates a directory that only the current user can access.
        pub fn new() -> anyhow::Result<Self> {
            let name = format!("peer-demo-{:08x}", random::number()? as u32);
            let path = std::env::temp_dir().join(name);

            // The agents' sockets and keys grant control of this user's engine.
            std::fs::DirBuilder::new().mode(0o700).create(&path)?;
            Ok(Self(path))
        }

        /// Returns the directory's path.
        pub fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for PrivateTempDir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}
