//! An agent that runs in the test process on the built-in engine.

use super::net::{self, Node};
use super::{TIMEOUT, free_udp_addr, wait_until};
use peer_agent::{Agent, AgentConfig, DashboardChoice, EngineChoice, JoinTarget, MeshChoice};
use peer_core::Core;
use peer_core::io::{Reply, Request, Timing};
use peer_core::view::NodeView;
use peer_engine::{AnyEngine, DemoEngine};
use peer_identity::{Identity, Token};
use peer_io_util::clock::wall;
use peer_model::ids::NodeId;
use peer_model::nodes::{EngineState, Liveness};
use peer_model::record::Record;
use peer_model::trust::{DEFAULT_TOKEN_LIFETIME, Role};
use peer_transport::{JoinError, JoinOutcome, JoinParams};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// An agent in this process, with the configuration that restarts it.
pub struct RunningAgent {
    pub config: AgentConfig,
    pub agent: Agent,
}

/// Returns the configuration of node `number` in `dir`. The node has its own address and no
/// dashboard, and creates a cluster.
pub fn config(dir: &Path, number: usize) -> AgentConfig {
    let listen = free_udp_addr(number);
    AgentConfig {
        socket: dir.join(format!("node{number}.sock")),
        data_dir: dir.join(format!("node{number}")),
        listen,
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
        publish_on: listen.ip(),
        mesh: MeshChoice::Userspace,
        dashboard: DashboardChoice::None,
        dashboard_certificate: None,
        api: None,
        autolock: peer_agent::AutolockOptions::default(),
        timing: Timing::default(),
        restore: None,
        trace_file: None,
    }
}

/// Starts node `number` in `dir`. Without `join`, it creates a cluster.
pub async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> RunningAgent {
    let config = AgentConfig {
        join,
        ..config(dir, number)
    };
    start_with_config(config).await
}

/// Starts an agent with an engine of its own.
pub async fn start_with_config(config: AgentConfig) -> RunningAgent {
    start_on(&DemoEngine::new().on_host(&config.hostname), config).await
}

/// Starts an agent on an engine that the test can inspect.
pub async fn start_on(engine: &DemoEngine, config: AgentConfig) -> RunningAgent {
    try_start_on(engine, config).await.unwrap()
}

/// Like [`start_on`], but returns the error of a failed start.
pub async fn try_start_on(
    engine: &DemoEngine,
    config: AgentConfig,
) -> anyhow::Result<RunningAgent> {
    // Several of these futures in one test would overflow its stack in a debug build.
    let starting = Box::pin(Agent::start(
        config.clone(),
        AnyEngine::Demo(engine.clone()),
    ));
    let agent = starting.await?;
    Ok(RunningAgent { config, agent })
}

/// Starts `N` full nodes for a test that owns them one by one. Returns when the cluster has formed
/// and each node has the key for the standing tokens.
pub async fn start_members<const N: usize>(dir: &Path) -> [RunningAgent; N] {
    let mut nodes = vec![start(dir, 1, None).await];
    nodes[0].request_standing_tokens().await;
    for number in 2..=N {
        let target = nodes[0].join_target().await;
        nodes.push(start(dir, number, Some(target)).await);
    }

    for node in &nodes {
        node.wait_formed(N).await;
        node.standing_token(Role::Full).await;
    }
    nodes.try_into().ok().expect("there are N nodes")
}

impl RunningAgent {
    pub fn id(&self) -> NodeId {
        self.agent.node
    }

    /// Issues a token for full nodes.
    pub async fn token(&self) -> Token {
        Token::parse(&self.agent.token().await.unwrap()).unwrap()
    }

    /// Returns this agent's address with a new token for full nodes.
    pub async fn join_target(&self) -> JoinTarget {
        JoinTarget {
            host: self.agent.addr.to_string(),
            token: self.agent.token().await.unwrap(),
        }
    }

    /// Issues a token without a use limit.
    pub async fn issue_token(&self, role: Role) -> Token {
        self.issue_token_with(role, DEFAULT_TOKEN_LIFETIME, None)
            .await
    }

    pub async fn issue_token_with(
        &self,
        role: Role,
        lifetime: Duration,
        max_uses: Option<u32>,
    ) -> Token {
        let (token, secret) = Token::generate(self.agent.identity.cluster()).unwrap();
        self.commit(Request::CreateToken {
            secret,
            role,
            lifetime,
            max_uses,
        })
        .await;
        token
    }

    /// Gives both roles a standing token, as `docker swarm init` does.
    async fn request_standing_tokens(&self) {
        let settings = peer_model::record::SwarmSettings {
            spec_json: "{}".to_owned(),
            data_path_port: 0,
        };
        self.commit(Request::UpdateSwarm {
            version: None,
            settings,
            task_history: peer_model::limits::DEFAULT_TASK_HISTORY,
            rotate_tokens: [Role::Full, Role::Worker].into(),
        })
        .await;
    }

    /// Returns the token that Docker's API shows for `role`.
    pub async fn standing_token(&self, role: Role) -> Token {
        let query = async || {
            self.query(move |core| core.query().standing_token(role))
                .await
        };
        let secret = wait_until("the node has the cluster key", query).await;
        Token::new(self.agent.identity.cluster(), secret)
    }

    /// Returns this agent's address with a new token for `role`.
    pub async fn join_target_as(&self, role: Role) -> JoinTarget {
        JoinTarget {
            host: self.agent.addr.to_string(),
            token: self.issue_token(role).await.to_string(),
        }
    }

    /// Admits a node that runs no agent.
    pub async fn join_as(&self, role: Role) -> Identity {
        let token = self.issue_token(role).await;
        self.try_join(&token).await.unwrap().identity
    }

    /// Admits a node and starts only its transport, which accepts all current members.
    pub async fn start_hostile(&self, role: Role) -> Node {
        let node = net::start(&Arc::new(self.join_as(role).await));
        let roster = self.query(|core| core.query().roster()).await;
        node.net.update_roster(roster);
        node
    }

    /// Submits a request, and asserts that it is committed.
    pub async fn commit(&self, request: Request) {
        self.request(request).await.unwrap();
    }

    /// Tries to join this agent's cluster as a new node with `token`.
    pub async fn try_join(&self, token: &Token) -> Result<JoinOutcome, JoinError> {
        let addrs = [self.agent.addr];
        let joining = peer_transport::join(&addrs, JoinParams::new(token, "joiner"), wall());
        timeout(TIMEOUT, joining).await.expect("the join timed out")
    }

    /// Reads from the core.
    pub async fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> T {
        self.agent.handle.query(read).await.unwrap()
    }

    /// Submits a request to the core, without the API.
    pub async fn request(&self, request: Request) -> Reply {
        self.agent.handle.request(request).await
    }

    /// Waits until the core satisfies `condition`. A timeout shows the nodes and tasks.
    pub async fn wait_until(
        &self,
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
            self.query(check).await
        })
        .await;
    }

    /// Waits until this node knows a leader, `count` ready full nodes and their final voter set.
    pub async fn wait_formed(&self, count: usize) {
        assert!(count < 5, "a larger cluster has more voters");
        let voters = if count < 3 { 1 } else { 3 };

        self.wait_until("the cluster has formed", move |core| {
            let cluster = core.query().cluster();
            let ready = core.query().nodes().into_iter().filter(is_ready).count();
            ready == count && cluster.voters.len() == voters && cluster.leader.is_some()
        })
        .await;
    }

    /// Waits until this node has stored exactly `record`.
    pub async fn wait_for_record(&self, record: &Record) {
        let record = record.clone();
        self.wait_until("the record is stored", move |core| {
            core.inspect().store().record(&record.key) == Some(&record)
        })
        .await;
    }

    /// Kills the agent and starts it again from its data directory.
    pub async fn restart(self) -> RunningAgent {
        self.agent.kill().await;
        let config = AgentConfig {
            join: None,
            ..self.config
        };
        start_with_config(config).await
    }
}

/// Returns true if the node is alive and its engine is ready.
fn is_ready(node: &NodeView) -> bool {
    let description = node.description.as_ref();
    node.liveness == Liveness::Alive
        && description.is_some_and(|description| description.engine == EngineState::Ready)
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
