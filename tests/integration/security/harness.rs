//! Test harness that runs real agents, either in this process or as child processes.

use crate::support::net::{DEADLINE, Node, long_timeouts, loopback, reject_all_joins};
use peer_agent::{Agent, AgentConfig, JoinTarget};
use peer_core::Core;
use peer_core::io::{Reply, Request};
use peer_demo::{address, config, free_udp_port};
use peer_engine::{AnyEngine, DemoEngine};
use peer_identity::{Identity, Token};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_runtime::clock::wall;
use peer_transport::{JoinError, JoinOutcome, Net, NetConfig};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub struct RunningAgent {
    pub config: AgentConfig,
    pub agent: Agent,
}

pub async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> RunningAgent {
    start_with_config(AgentConfig { join, ..config(dir, number).unwrap() }).await
}

pub async fn start_with_config(config: AgentConfig) -> RunningAgent {
    let engine = AnyEngine::Demo(DemoEngine::new().on_host(&config.hostname));
    let agent = Agent::start(config.clone(), engine).await.unwrap();
    RunningAgent { config, agent }
}

/// Starts a two-node cluster. Returns when each node sees both nodes alive and a leader is elected.
pub async fn start_pair(dir: &Path) -> (RunningAgent, RunningAgent) {
    let node1 = start(dir, 1, None).await;
    let node2 = start(dir, 2, Some(node1.join_config().await)).await;
    for agent in [&node1, &node2] {
        agent
            .wait_until("both nodes are alive and a leader is elected", |core| {
                let alive = core
                    .query()
                    .nodes()
                    .iter()
                    .filter(|n| n.liveness == Liveness::Alive && n.description.is_some())
                    .count();
                alive == 2 && core.query().cluster().leader.is_some() && !core.query().cluster().join_secret.is_empty()
            })
            .await;
    }
    (node1, node2)
}

impl RunningAgent {
    pub fn id(&self) -> NodeId {
        self.agent.node
    }

    pub async fn token(&self) -> Token {
        Token::parse(&self.agent.token().await.unwrap()).unwrap()
    }

    pub async fn join_config(&self) -> JoinTarget {
        JoinTarget { host: self.agent.addr.to_string(), token: self.agent.token().await.unwrap() }
    }

    /// Tries to join this agent's cluster as a new node with `token`.
    pub async fn try_join(&self, token: &Token) -> Result<JoinOutcome, JoinError> {
        let listen = SocketAddr::from(([0, 0, 0, 0], 7373));
        let addrs = [self.agent.addr];
        let joining = peer_transport::join(&addrs, token, "joiner", listen, wall());
        timeout(DEADLINE, joining).await.expect("the join timed out")
    }

    pub async fn query<T: Send + 'static>(&self, read: impl FnOnce(&Core) -> T + Send + 'static) -> T {
        self.agent.handle.query(read).await.unwrap()
    }

    pub async fn request(&self, request: Request) -> Reply {
        self.agent.handle.request(request).await
    }

    pub async fn wait_until(
        &self,
        description: &str,
        condition: impl Fn(&Core) -> bool + Send + Sync + Clone + 'static,
    ) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let condition = condition.clone();
            if self.query(move |core| condition(core)).await {
                return;
            }
            assert!(Instant::now() < deadline, "timed out waiting until {description}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn restart(self) -> RunningAgent {
        self.agent.kill().await;
        start_with_config(AgentConfig { join: None, ..self.config }).await
    }
}

/// Starts a member's transport without a core, so that a test can send arbitrary messages.
pub fn start_transport_only(identity: Identity) -> Node {
    let identity = Arc::new(identity);
    let mut config = NetConfig::new(loopback(), identity.clone());
    config.timing = long_timeouts();
    let (net, events) = Net::start(config, reject_all_joins()).unwrap();
    let addr = net.local_addr().unwrap();
    Node { net, events, identity, addr }
}

/// An agent in a child process, which tests inspect from outside.
pub struct AgentProcess {
    pub child: Child,
    pub socket: PathBuf,
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds a `peer start` command that uses the demo engine. `number` gives the agent its own
/// address, socket and data directory.
pub fn command(dir: &Path, number: usize, extra_args: &[&str]) -> Command {
    let ip = address(number);
    let listen = SocketAddr::new(ip, free_udp_port(ip).unwrap()).to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
    command.args(["start", "--engine", "demo", "--mesh", "userspace", "--hostname", &format!("node{number}")]);
    command.args(["--listen-addr", &listen, "--publish-addr", &ip.to_string()]);
    command.arg("--socket").arg(dir.join(format!("{number}.sock")));
    command.arg("--data-dir").arg(dir.join(format!("data{number}"))).args(extra_args);
    command.current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

pub async fn spawn(mut command: Command, socket: PathBuf) -> AgentProcess {
    let process = AgentProcess { child: command.spawn().unwrap(), socket };
    let deadline = Instant::now() + DEADLINE;
    while std::os::unix::net::UnixStream::connect(&process.socket).is_err() {
        assert!(Instant::now() < deadline, "timed out waiting for the agent's socket");
        sleep(Duration::from_millis(20)).await;
    }
    process
}

impl AgentProcess {
    pub fn proc_path(&self, file: &str) -> String {
        format!("/proc/{}/{file}", self.child.id())
    }

    pub fn resident_kib(&self) -> u64 {
        let status = std::fs::read_to_string(self.proc_path("status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").trim().parse().unwrap()
    }

    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(self.proc_path("fd")).unwrap().count()
    }

    /// Runs the `peer` CLI against this agent. Returns whether it succeeded, and its stdout and
    /// stderr.
    pub fn peer(&self, args: &[&str]) -> (bool, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
        let output = command.arg("-H").arg(format!("unix://{}", self.socket.display())).args(args).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&text).into_owned())
    }

    pub fn get(&self, path: &str) -> serde_json::Value {
        use std::io::{Read, Write};
        let mut stream = std::os::unix::net::UnixStream::connect(&self.socket).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str(body.trim()).unwrap_or_else(|error| panic!("{path}: {error}: {response}"))
    }
}
