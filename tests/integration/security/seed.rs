//! A member that finds its cluster through `--join`.

use crate::support::agent::{RunningAgent, config, start, start_members, start_with_config};
use peer_agent::{AgentConfig, JoinTarget};
use peer_core::io::Request;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::problem::ConditionKind;
use peer_model::trust::Role;
use std::net::SocketAddr;
use std::time::Duration;

/// Stops an agent, and returns its configuration without `--join`.
async fn stop(node: RunningAgent) -> AgentConfig {
    node.agent.stop().await;
    AgentConfig {
        join: None,
        ..node.config
    }
}

async fn start_with_seed(config: AgentConfig, seed: SocketAddr) -> RunningAgent {
    start_with_config(AgentConfig {
        seed: Some(seed.to_string()),
        ..config
    })
    .await
}

/// Waits until each node has a leader, and sees all of `nodes` alive at their current addresses.
async fn wait_formed(nodes: &[&RunningAgent]) {
    for observer in nodes {
        for node in nodes {
            let id = node.id();
            let addr = node.agent.addr;
            observer
                .wait_until("the cluster has formed", move |core| {
                    let query = core.query();
                    let view = query.node(id);
                    view.is_some_and(|view| view.liveness == Liveness::Alive)
                        && query.member_address(id) == Some(addr)
                        && query.cluster().leader.is_some()
                })
                .await;
        }
    }
}

fn promote(id: NodeId) -> Request {
    Request::UpdateNode {
        id,
        version: None,
        availability: None,
        labels: None,
        name: None,
        role: Some(Role::Full),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_forms_again_after_all_addresses_change() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2, node3] = start_members(dir.path()).await;
    let target = node1.join_target_as(Role::Worker).await;
    let worker = start(dir.path(), 4, Some(target.clone())).await;
    wait_formed(&[&node1, &node2, &node3, &worker]).await;

    let mut configs = Vec::new();
    for node in [node1, node2, node3, worker] {
        configs.push(stop(node).await);
    }

    // The first round gives every node a new address and port, and has a full node as the seed. The
    // second one swaps the addresses between the nodes, and has the worker as the seed.
    let mut addrs = Vec::from_iter((11..15).map(|n| config(dir.path(), n).listen));
    for seed in [0, 3] {
        let mut nodes = Vec::new();
        for (index, config) in configs.iter().enumerate() {
            let mut config = AgentConfig {
                listen: addrs[index],
                ..config.clone()
            };
            let host = addrs[seed].to_string();
            if index == 1 {
                let token = target.token.clone();
                config.join = Some(JoinTarget { host, token });
            } else {
                config.seed = Some(host);
            }
            nodes.push(start_with_config(config).await);
        }

        wait_formed(&Vec::from_iter(&nodes)).await;
        nodes[2].commit(Request::RotateMetricsToken).await;

        for node in nodes {
            stop(node).await;
        }
        addrs.rotate_left(1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn seed_of_another_cluster_is_reported_and_member_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let config = stop(start(dir.path(), 1, None).await).await;
    let other = start(dir.path(), 2, None).await;

    let node = start_with_seed(config, other.agent.addr).await;

    node.wait_until("the other cluster is reported", |core| {
        let conditions = core.query().conditions();
        let mut kinds = conditions.iter().map(|condition| &condition.kind);
        kinds.any(|kind| *kind == ConditionKind::JoinOtherCluster)
    })
    .await;
    wait_formed(&[&node]).await;
    assert_eq!(other.query(|core| core.query().nodes().len()).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stranded_workers_follow_a_promoted_node_and_a_node_that_it_admitted() {
    let dir = tempfile::tempdir().unwrap();
    let founder = start(dir.path(), 1, None).await;
    let target = founder.join_target_as(Role::Worker).await;
    let promoted = start(dir.path(), 2, Some(target.clone())).await;
    let first = start(dir.path(), 3, Some(target.clone())).await;
    let second = start(dir.path(), 4, Some(target)).await;
    wait_formed(&[&founder, &promoted, &first, &second]).await;
    let first = stop(first).await;
    let second = stop(second).await;

    founder.commit(promote(promoted.id())).await;
    let promoted_id = promoted.id();
    promoted
        .wait_until("the node is promoted", move |core| {
            core.query().role(promoted_id) == Role::Full
        })
        .await;
    let removal = Request::RemoveNode {
        id: founder.id(),
        force: true,
    };
    promoted.commit(removal).await;
    founder.agent.kill().await;
    let admitted = start(dir.path(), 5, Some(promoted.join_target().await)).await;
    wait_formed(&[&promoted, &admitted]).await;

    // An address alone does not make the worker trust the member that responds there.
    let untrusting = start_with_seed(first, promoted.agent.addr).await;
    let following = untrusting.wait_until("the worker follows its seed", move |core| {
        core.query().role(promoted_id) == Role::Full
    });
    let followed = tokio::time::timeout(Duration::from_secs(6), following).await;
    assert!(followed.is_err());
    let first = stop(untrusting).await;

    let trusting = |config: AgentConfig| AgentConfig {
        trusts_seed: true,
        ..config
    };
    let first = start_with_seed(trusting(first), promoted.agent.addr).await;
    let second = start_with_seed(trusting(second), admitted.agent.addr).await;

    wait_formed(&[&promoted, &admitted, &first, &second]).await;
}
