//! Harness for attacks on real agents that run in this process.

use crate::support::cluster::{start_agent, wait_for_core};
use crate::support::net::{self, Node};
use crate::support::{TIMEOUT, wait_until};
use peer_agent::{Agent, AgentConfig, JoinTarget};
use peer_core::Core;
use peer_core::io::{Reply, Request};
use peer_demo::config;
use peer_identity::{Identity, Token};
use peer_io_util::clock::wall;
use peer_model::disk::DiskSpace;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::trust::{DEFAULT_TOKEN_LIFETIME, Role};
use peer_transport::{JoinError, JoinOutcome, JoinParams};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// An agent in this process, with the configuration that restarts it.
pub struct RunningAgent {
    pub config: AgentConfig,
    pub agent: Agent,
}

/// Starts the demo's node `number` in `dir`. Without `join`, it founds a cluster.
pub async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> RunningAgent {
    let config = AgentConfig {
        join,
        ..config(dir, number).unwrap()
    };
    start_with_config(config).await
}

pub async fn start_with_config(config: AgentConfig) -> RunningAgent {
    let agent = start_agent(&config).await;
    RunningAgent { config, agent }
}

/// Starts a two-node cluster. Returns when each node sees both nodes alive and a leader is elected.
pub async fn start_pair(dir: &Path) -> (RunningAgent, RunningAgent) {
    let node1 = start(dir, 1, None).await;
    node1.request_standing_tokens().await;
    let node2 = start(dir, 2, Some(node1.join_target().await)).await;

    for agent in [&node1, &node2] {
        agent
            .wait_until("both nodes are alive and a leader is elected", |core| {
                alive_count(core) == 2 && can_admit_nodes(core)
            })
            .await;
    }
    (node1, node2)
}

/// Starts a three-node cluster. Returns when all three are voters and have the cluster key.
pub async fn start_trio(dir: &Path) -> [RunningAgent; 3] {
    let (node1, node2) = start_pair(dir).await;
    let node3 = start(dir, 3, Some(node1.join_target().await)).await;

    let nodes = [node1, node2, node3];
    for node in &nodes {
        node.wait_until("three nodes vote", |core| {
            core.query().cluster().voters.len() == 3 && can_admit_nodes(core)
        })
        .await;
    }
    nodes
}

/// Returns the number of nodes that are alive and whose description has arrived.
fn alive_count(core: &Core) -> usize {
    core.query()
        .nodes()
        .iter()
        .filter(|node| node.liveness == Liveness::Alive && node.description.is_some())
        .count()
}

/// Returns whether the cluster has a leader, and this node has the key for the standing token.
fn can_admit_nodes(core: &Core) -> bool {
    core.query().cluster().leader.is_some() && core.query().standing_token(Role::Full).is_ok()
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
        let node = start_transport_only(self.join_as(role).await);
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

    pub async fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> T {
        self.agent.handle.query(read).await.unwrap()
    }

    pub async fn request(&self, request: Request) -> Reply {
        self.agent.handle.request(request).await
    }

    pub async fn wait_until(
        &self,
        description: &str,
        condition: impl Fn(&Core) -> bool + Send + Clone + 'static,
    ) {
        wait_for_core(&self.agent, description, condition).await;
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

/// Starts a member's transport without a core, so that a test can send arbitrary messages.
pub fn start_transport_only(identity: Identity) -> Node {
    net::start(&Arc::new(identity))
}

/// Builds record `number` of `log`: a report of disk pressure, which the log's author may write.
/// Once a node has stored it, that node has processed the whole message that carried it.
pub fn marker_record(log: LogId, number: u32, hlc: Hlc) -> Record {
    let space = DiskSpace {
        available_bytes: number.into(),
        total_bytes: 1 << 30,
    };
    Record {
        key: Key::DiskPressure(log.author),
        value: Some(Value::DiskPressure(space)),
        stamp: Stamp {
            term: Term::ZERO,
            hlc,
            author: log.author,
        },
        seq: log.seq(number),
        extension: None,
    }
}

/// Encodes a command as a node forwards it to the leader: a request without an actor, a
/// fingerprint or pins.
pub fn encode_command(request: peer_core::io::Request) -> Vec<u8> {
    let command = (request, None::<()>, None::<()>, Vec::<()>::new());
    peer_model::wire::codec::encode(&command)
}
