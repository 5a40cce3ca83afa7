//! The task that reports the containers of an earlier membership of this machine.
//!
//! A machine that joins with an empty data directory is a new node, and no agent manages the
//! containers of the old one. They are never removed automatically, because they may hold the only
//! copy of some data, or belong to an agent of another cluster that shares the engine.

use peer_engine::DockerEngine;
use peer_model::engine::LABEL_NODE;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_operations::agent_handle::AgentHandle;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the report current until the engine has no containers of another node than `me`.
pub async fn watch(engine: DockerEngine, me: NodeId, agent: AgentHandle) {
    loop {
        // An unreachable engine is reported elsewhere.
        if let Ok(mut owners) = engine.container_owners().await {
            owners.remove(&me);
            let is_done = owners.is_empty();

            // A live member may share this engine.
            let finding = agent.query(move |core| {
                owners.retain(|owner| {
                    let node = core.query().node(*owner);
                    node.is_none_or(|node| node.liveness == Liveness::Down)
                });
                owners
            });
            let Ok(absent) = finding.await else {
                return;
            };

            let reporter = agent.condition().problems();
            reporter.set(
                ConditionKind::LeftoverContainers,
                absent.into_iter().map(problem),
            );
            if is_done {
                return;
            }
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn problem(owner: NodeId) -> NodeProblem {
    NodeProblem::warning(
        ConditionKind::LeftoverContainers,
        format!(
            "its engine has containers of the earlier node {owner}, which the cluster does not \
             manage, and which may still use ports and write to volumes"
        ),
        format!(
            "remove them on the node with `docker rm -f $(docker ps -aq --filter \
             label={LABEL_NODE}={owner})`"
        ),
    )
}
