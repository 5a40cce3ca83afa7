//! Cluster setup and reset for both orchestrators.
//!
//! Each node starts with an engine and, for peer, an agent on standby. The same API requests then
//! form the cluster.

use super::cluster::Cluster;
use crate::engines::containers;
use anyhow::{Context, Result};
use netsim_lab::http::{request, request_json, request_with_timeout};
use netsim_lab::process::{sh, sh_ok};
use netsim_lab::{Lab, address, namespace, wait_until};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for leaving a Swarm, which can be slow without a quorum. After the timeout, the engine
/// is killed and its Swarm state is deleted.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of Swarm managers: nodes 1 to `MANAGERS`. The others are workers. In peer, all nodes are
/// equal.
pub const MANAGERS: usize = 3;

/// An orchestrator under benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Orchestrator {
    /// Docker Swarm, built into the engine.
    Swarm,
    /// This project's agent.
    Peer,
}

impl Orchestrator {
    /// Both orchestrators, in the order in which they are measured.
    pub const BOTH: [Self; 2] = [Self::Swarm, Self::Peer];

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Swarm => "Swarm",
            Self::Peer => "peer",
        }
    }

    /// Returns the socket on which `node` serves this orchestrator's Docker API.
    pub fn socket(self, lab: &Lab, node: usize) -> PathBuf {
        match self {
            Self::Swarm => lab.engine_socket(node),
            Self::Peer => lab.socket(node),
        }
    }

    /// Returns the port that joining nodes connect to.
    fn port(self) -> u16 {
        match self {
            Self::Swarm => 2377,
            Self::Peer => 7373,
        }
    }

    /// Prepares every node to create or join a cluster.
    pub fn prepare_nodes(self, lab: &Lab) -> Result<()> {
        // Swarm is part of the engine, which is already running.
        if self == Self::Swarm {
            return Ok(());
        }

        for node in 1..=lab.config.nodes {
            lab.start_agent_on_standby(node)?;
        }
        Ok(())
    }

    /// Forms a cluster of nodes 1 to `nodes`. The nodes join sequentially.
    pub fn form_cluster<'l>(
        self,
        lab: &'l Lab,
        nodes: usize,
        image: &str,
    ) -> Result<FormedCluster<'l>> {
        let cluster = Cluster::new(lab, self, nodes, image);
        let started_at = Instant::now();
        self.init_and_join(lab, nodes)?;

        cluster.wait_until("all nodes are ready", TIMEOUT, |cluster| {
            Ok(cluster.ready_nodes()?.len() == nodes)
        })?;
        let ready = started_at.elapsed();

        cluster.wait_until(
            "the cluster can survive the loss of the leader",
            TIMEOUT,
            |cluster| Ok(self.voter_count(cluster)? >= MANAGERS),
        )?;
        let fault_tolerant = started_at.elapsed();

        if self == Self::Peer {
            // The voter set has an odd size of at most five. These clusters have three or five
            // nodes, so every node becomes a voter.
            cluster.wait_until("all nodes vote", TIMEOUT, |cluster| {
                Ok(self.voter_count(cluster)? == nodes)
            })?;
        }

        Ok(FormedCluster {
            ready,
            fault_tolerant,
            cluster,
        })
    }

    /// Creates a cluster on node 1, and makes nodes 2 to `nodes` join it.
    fn init_and_join(self, lab: &Lab, nodes: usize) -> Result<()> {
        let first = self.socket(lab, 1);
        let listen = "0.0.0.0:2377";
        let init = json!({"ListenAddr": listen, "AdvertiseAddr": address(1), "Spec": {}});
        request(&first, "POST", "/swarm/init", Some(&init))?;

        let tokens = request_json(&first, "GET", "/swarm", None)?["JoinTokens"].take();
        for node in 2..=nodes {
            // All of peer's nodes are full nodes, which is its default.
            let role = if node <= MANAGERS || self == Self::Peer {
                "Manager"
            } else {
                "Worker"
            };
            let token = tokens[role]
                .as_str()
                .with_context(|| format!("no token for a {role}"))?;

            let join = json!({
                "ListenAddr": listen,
                "AdvertiseAddr": address(node),
                "RemoteAddrs": [format!("{}:{}", address(1), self.port())],
                "JoinToken": token,
            });
            request(&self.socket(lab, node), "POST", "/swarm/join", Some(&join))?;
        }
        Ok(())
    }

    /// Counts the nodes that elect the leader: Swarm's reachable managers, or peer's voters, which
    /// are added one at a time.
    fn voter_count(self, cluster: &Cluster) -> Result<usize> {
        match self {
            Self::Swarm => {
                let nodes = cluster.list_nodes()?;
                Ok(nodes
                    .iter()
                    .filter(|node| node["ManagerStatus"]["Reachability"] == "reachable")
                    .count())
            }
            Self::Peer => Ok(cluster.get("/peer/status")?["Voters"]
                .as_array()
                .map_or(0, Vec::len)),
        }
    }
}

/// A new cluster and the time that it took to form.
pub struct FormedCluster<'l> {
    /// Client for the cluster.
    pub cluster: Cluster<'l>,
    /// Time until all nodes were ready.
    pub ready: Duration,
    /// Time until the cluster could survive the loss of its leader.
    pub fault_tolerant: Duration,
}

/// Resets every node from any state: the link is up, the engine runs, and there is no cluster
/// membership and no container.
pub fn reset_nodes(lab: &Lab) -> Result<()> {
    lab.heal()?;

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for node in 1..=lab.config.nodes {
            threads.push(scope.spawn(move || {
                reset_node(lab, node).with_context(|| format!("clearing node {node}"))
            }));
        }

        for thread in threads {
            thread
                .join()
                .unwrap_or_else(|_| anyhow::bail!("a thread panicked"))?;
        }
        Ok(())
    })
}

/// Gives every node a freshly started engine that belongs to no cluster.
pub fn restart_engines(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        lab.kill_engine(node)?;
    }
    reset_nodes(lab)
}

fn reset_node(lab: &Lab, node: usize) -> Result<()> {
    if lab.is_agent_running(node) {
        lab.kill_agent(node)?;
    }
    lab.kill_network_daemon(node)?;

    let node_dir = format!("{}/{node}", lab.config.dir.display());
    sh(&format!("rm -rf {node_dir}/peer {node_dir}/peer.sock"))?;

    // Ignore failures: the tables exist only if an agent left them behind.
    for table in ["ip peer", "ip peer-isolation", "inet peer-tunnel"] {
        sh_ok(&format!(
            "ip netns exec {} nft delete table {table}",
            namespace(node)
        ));
    }

    // An engine that cannot leave its Swarm is killed, and then restarted without its Swarm state.
    if lab.is_engine_running(node) {
        let engine = lab.engine_socket(node);
        let leave_result =
            request_with_timeout(LEAVE_TIMEOUT, &engine, "POST", "/swarm/leave?force=1", None);
        if leave_result.is_err_and(|error| !error.to_string().contains("not part of a swarm")) {
            lab.kill_engine(node)?;
        }
    }

    if !lab.is_engine_running(node) {
        sh(&format!("rm -rf {node_dir}/data/swarm"))?;
        lab.start_engine(node)?;
    }

    // Ignore failed deletions: the engine may already be removing the Swarm's containers.
    wait_until(&format!("node {node} has no containers"), TIMEOUT, || {
        let Ok(remaining) = containers(lab, node) else {
            return false;
        };

        for container in &remaining {
            let _ = request(
                &lab.engine_socket(node),
                "DELETE",
                &format!("/containers/{container}?force=1"),
                None,
            );
        }
        remaining.is_empty()
    })
}
