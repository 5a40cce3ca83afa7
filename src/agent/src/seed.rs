//! The *seed* of a member: the address in its `--join`, through which it also finds its cluster.
//!
//! The addresses that a node remembers may all be outdated. The agent therefore connects to the
//! seed at its start, and again while members are missing. It resolves the name each time. A seed
//! that does not respond, or belongs to another cluster, never stops the agent: a systemd unit
//! passes `--join` at every start, and its address may have been given to another machine.
//!
//! Only a value that the node has not used before *vouches* that the seed is a full node. With an
//! old value, a worker that took over that address would gain control of this node. The node
//! therefore remembers all values: a unit's value is still old after a manual start with another.

use crate::{AgentConfig, bootstrap};
use peer_api::agent_handle::AgentHandle;
use peer_core::Core;
use peer_core::io::Event;
use peer_identity::DataDir;
use peer_identity::data_dir::SEED;
use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem};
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

/// A report to the event loop.
pub enum SeedReport {
    /// An event for the core.
    Event(Box<Event>),
    /// The new content of the file [`SEED`], which must be saved.
    Used(String),
}

/// The values of `--join` that this node has used, one per line.
struct UsedSeeds(String);

impl UsedSeeds {
    fn read(dir: &DataDir) -> anyhow::Result<Self> {
        let bytes = dir.read_private(SEED)?.unwrap_or_default();
        Ok(Self(String::from_utf8_lossy(&bytes).into_owned()))
    }

    fn contains(&self, host: &str) -> bool {
        self.0.lines().any(|line| line == host)
    }

    /// Returns the content of the file with `host` added.
    fn with(&self, host: &str) -> String {
        let mut lines: Vec<&str> = self.0.lines().collect();
        lines.push(host);
        lines.join("\n")
    }
}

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
}

/// The task that connects to the seed.
struct SeedDialer {
    host: String,
    used: UsedSeeds,
    started_at: Instant,
    /// True until the value is saved as used.
    is_new: bool,
    /// True if a new value vouches for the seed. A node that has just joined needs no repair.
    may_vouch: bool,
    agent: AgentHandle,
    net: Net,
    reports: mpsc::Sender<SeedReport>,
    last_error: Option<FindError>,
}

/// Starts to connect to the seed, if `config` has one.
pub fn start(
    config: &AgentConfig,
    dir: &DataDir,
    is_restart: bool,
    agent: AgentHandle,
    net: Net,
    stop: CancellationToken,
) -> anyhow::Result<mpsc::Receiver<SeedReport>> {
    let (reports, receiver) = mpsc::channel(1);
    let join_host = config.join.as_ref().map(|join| &join.host);
    let Some(host) = join_host.or(config.seed.as_ref()) else {
        return Ok(receiver);
    };

    let used = UsedSeeds::read(dir)?;
    let dialer = SeedDialer {
        host: host.clone(),
        is_new: !used.contains(host),
        used,
        started_at: Instant::now(),
        may_vouch: is_restart,
        agent,
        net,
        reports,
        last_error: None,
    };
    tokio::spawn(stop.run_until_cancelled_owned(dialer.run(is_restart)));
    Ok(receiver)
}

impl SeedDialer {
    /// Runs until the event loop has ended. A node that has just joined has current addresses, so
    /// only a restart begins with an attempt.
    async fn run(mut self, is_restart: bool) -> Option<()> {
        let mut is_first_attempt_due = is_restart;
        let mut attempted_at = Instant::now();

        loop {
            let Reach {
                has_leader,
                is_incomplete,
                lacks_full_node,
            } = self.agent.query(Reach::of).await.ok()?;

            if self.is_new && !lacks_full_node {
                self.is_new = false;
                let used = SeedReport::Used(self.used.with(&self.host));
                self.reports.send(used).await.ok()?;
            }

            let is_settled = has_leader && !self.is_new;
            let is_retry_due = !is_settled || attempted_at.elapsed() >= SLOW_RETRY_INTERVAL;
            if is_first_attempt_due || (is_incomplete && is_retry_due) {
                is_first_attempt_due = false;
                self.attempt().await?;
                attempted_at = Instant::now();
            }

            // An idle agent should rarely wake up.
            let pause = if is_settled {
                SLOW_RETRY_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Connects to the seed once, and reports the result. Returns `None` if the loop has ended.
    async fn attempt(&mut self) -> Option<()> {
        let is_vouched = self.is_new && self.may_vouch && self.started_at.elapsed() >= VOUCH_DELAY;
        let result = self.find_member(is_vouched).await;
        self.report_error(result.as_ref().err().cloned());

        if let Ok((node, addr)) = result {
            let event = Event::SeedFound {
                node,
                addr,
                is_vouched,
            };
            self.reports
                .send(SeedReport::Event(Box::new(event)))
                .await
                .ok()?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_stays_used_after_a_start_with_another() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();

        for host in ["10.0.0.10", "10.0.0.5"] {
            let content = UsedSeeds::read(&dir).unwrap().with(host);
            dir.write_private(SEED, content.as_bytes()).unwrap();
        }

        let used = UsedSeeds::read(&dir).unwrap();
        assert!(used.contains("10.0.0.10") && used.contains("10.0.0.5"));
        assert!(!used.contains("10.0.0.1"));
    }
}
