//! The *seed* of a member: the address in its `--join`, through which it also finds its cluster.
//!
//! The addresses that a node remembers may all be outdated. The agent therefore connects to the
//! seed at its start, and again while members are missing. It resolves the name each time. A seed
//! that does not respond, or belongs to another cluster, never stops the agent: a systemd unit
//! passes `--join` at every start, and its address may have been given to another machine.
//!
//! Any member may respond at the seed's address, so a worker does not take it for a full node. With
//! `--trust-join`, the operator *vouches* that it is one. That applies only until this worker first
//! reaches a full node.

use crate::{AgentConfig, bootstrap};
use peer_core::Core;
use peer_core::io::Event;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_operations::agent_handle::AgentHandle;
use peer_transport::{FindError, Net};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The pause between two attempts while this node knows no leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while there is a leader, but some members are missing.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a worker tries the full nodes that it knows before it trusts the seed. It reaches none
/// of them at its start, even in a healthy cluster.
const VOUCH_DELAY: Duration = Duration::from_secs(3);
/// How many of a name's addresses are tried.
const MAX_ADDRESSES: usize = 16;

/// How much of its cluster this node reaches.
struct Reach {
    has_leader: bool,
    /// True if any member is missing.
    is_incomplete: bool,
    /// True on a worker that reaches no full node.
    lacks_full_node: bool,
}

impl Reach {
    fn of(core: &Core) -> Self {
        let query = core.query();
        Self {
            has_leader: query.cluster().leader.is_some(),
            is_incomplete: query.has_unreachable_member(),
            lacks_full_node: query.is_worker_without_full_node(),
        }
    }

    /// Returns true if the node can work: it has a leader, and a worker reaches a full node.
    fn is_settled(&self) -> bool {
        self.has_leader && !self.lacks_full_node
    }

    /// Returns true if the node should connect to the seed again.
    fn is_retry_due(&self, since_attempt: Duration) -> bool {
        if !self.is_incomplete {
            return false;
        }
        !self.is_settled() || since_attempt >= SLOW_RETRY_INTERVAL
    }
}

/// The task that connects to the seed.
struct SeedDialer {
    host: String,
    started_at: Instant,
    /// True while the operator's `--trust-join` applies.
    is_trusted: bool,
    agent: AgentHandle,
    net: Net,
    events: mpsc::Sender<Event>,
    last_error: Option<FindError>,
}

/// Starts to connect to the seed, if `config` has one. Returns the events for the core.
pub fn start(
    config: &AgentConfig,
    is_restart: bool,
    agent: AgentHandle,
    net: Net,
    stop: CancellationToken,
) -> mpsc::Receiver<Event> {
    let (events, receiver) = mpsc::channel(1);
    let join_host = config.join.as_ref().map(|join| &join.host);
    let Some(host) = join_host.or(config.seed.as_ref()) else {
        return receiver;
    };

    let dialer = SeedDialer {
        host: host.clone(),
        started_at: Instant::now(),
        is_trusted: config.trusts_seed,
        agent,
        net,
        events,
        last_error: None,
    };
    task::spawn(stop.run_until_cancelled_owned(dialer.run(is_restart)));
    receiver
}

impl SeedDialer {
    /// Runs until the event loop has ended. A node that has just joined has current addresses, so
    /// only a restart begins with an attempt.
    async fn run(mut self, is_restart: bool) -> Option<()> {
        let mut is_first_attempt_due = is_restart;
        let mut attempted_at = Instant::now();

        loop {
            let reach = self.agent.query(Reach::of).await.ok()?;

            // `--trust-join` ends with the first contact to a full node.
            if !reach.lacks_full_node {
                self.is_trusted = false;
            }

            if is_first_attempt_due || reach.is_retry_due(attempted_at.elapsed()) {
                is_first_attempt_due = false;
                self.attempt().await?;
                attempted_at = Instant::now();
            }

            // An idle agent should rarely wake up.
            let pause = if reach.is_settled() {
                SLOW_RETRY_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Connects to the seed once, and reports the result. Returns `None` if the event loop has
    /// ended.
    async fn attempt(&mut self) -> Option<()> {
        let is_vouched = self.is_trusted && self.started_at.elapsed() >= VOUCH_DELAY;
        let result = self.find_member(is_vouched).await;
        self.report_error(result.as_ref().err().cloned());

        if let Ok((node, addr)) = result {
            let event = Event::SeedFound {
                node,
                addr,
                is_vouched,
            };
            self.events.send(event).await.ok()?;
        }
        Some(())
    }

    /// Returns the first member that responds at one of the seed's addresses.
    async fn find_member(&self, is_vouched: bool) -> Result<(NodeId, SocketAddr), FindError> {
        let resolved = bootstrap::resolve(&self.host).await;
        let addrs = resolved.map_err(|error| FindError::Failed(error.to_string()))?;

        let mut failure = FindError::Failed("the name has no address".to_owned());
        for addr in addrs.into_iter().take(MAX_ADDRESSES) {
            match self.net.find_member(addr, is_vouched).await {
                Ok(node) => return Ok((node, addr)),
                // Another cluster is the more useful finding.
                Err(_) if failure == FindError::OtherCluster => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Reports the error of an attempt, or its absence, if that differs from the last attempt.
    fn report_error(&mut self, error: Option<FindError>) {
        if error == self.last_error {
            return;
        }

        let host = &self.host;
        let mut problem = None;
        match &error {
            Some(FindError::OtherCluster) => {
                problem = Some(NodeProblem::warning(
                    ConditionKind::JoinOtherCluster,
                    format!(
                        "--join {host} leads to another cluster, and the node stays in its own"
                    ),
                    "correct or remove `--join`; to move the node to that cluster, first run `peer \
                     leave` on it",
                ));
            }
            Some(FindError::Failed(reason)) => tracing::warn!(
                "--join {host}: {reason}; this node also tries the addresses that it remembers"
            ),
            None => tracing::info!("--join {host}: connected to a member"),
        }

        let problems = self.agent.condition().problems();
        problems.set(ConditionKind::JoinOtherCluster, problem);
        self.last_error = error;
    }
}
