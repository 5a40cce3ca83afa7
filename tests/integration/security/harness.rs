//! Harness for attacks on real agents that run in this process.

use crate::support::TIMEOUT;
use crate::support::cluster::{start_agent, wait_for_core};
use crate::support::net::{self, Node};
use peer_agent::{Agent, AgentConfig, JoinTarget};
use peer_core::Core;
use peer_core::io::{Reply, Request};
use peer_demo::config;
use peer_identity::{Identity, Token};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_runtime::clock::wall;
use peer_transport::{JoinError, JoinOutcome};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::time::timeout;

pub struct RunningAgent {
    pub config: AgentConfig,
    pub agent: Agent,
}

pub async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> RunningAgent {
    start_with_config(AgentConfig { join, ..config(dir, number).unwrap() }).await
}

pub async fn start_with_config(config: AgentConfig) -> RunningAgent {
    let agent = start_agent(&config).await;
    RunningAgent { config, agent }
}

/// Starts a two-node cluster. Returns when each node sees both nodes alive and a leader is elected.
pub async fn start_pair(dir: &Path) -> (RunningAgent, RunningAgent) {
    let node1 = start(dir, 1, None).await;
    let node2 = start(dir, 2, Some(node1.join_target().await)).await;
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

    pub async fn join_target(&self) -> JoinTarget {
        JoinTarget { host: self.agent.addr.to_string(), token: self.agent.token().await.unwrap() }
    }

    /// Tries to join this agent's cluster as a new node with `token`.
    pub async fn try_join(&self, token: &Token) -> Result<JoinOutcome, JoinError> {
        let listen = SocketAddr::from(([0, 0, 0, 0], 7373));
        let addrs = [self.agent.addr];
        let joining = peer_transport::join(&addrs, token, "joiner", listen, wall());
        timeout(TIMEOUT, joining).await.expect("the join timed out")
    }

    pub async fn query<T: Send + 'static>(&self, read: impl FnOnce(&Core) -> T + Send + 'static) -> T {
        self.agent.handle.query(read).await.unwrap()
    }

    pub async fn request(&self, request: Request) -> Reply {
        self.agent.handle.request(request).await
    }

    pub async fn wait_until(&self, description: &str, condition: impl Fn(&Core) -> bool + Send + Clone + 'static) {
        wait_for_core(&self.agent, description, condition).await;
    }

    pub async fn restart(self) -> RunningAgent {
        self.agent.kill().await;
        start_with_config(AgentConfig { join: None, ..self.config }).await
    }
}

/// Starts a member's transport without a core, so that a test can send arbitrary messages.
pub fn start_transport_only(identity: Identity) -> Node {
    net::start(&Arc::new(identity))
}
