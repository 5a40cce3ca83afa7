//! Rotation of the nodes' signing keys: stolen keys, and nodes that miss a rotation.

use crate::support::agent::{RunningAgent, start, start_members, start_with_config};
use crate::support::agent_process::identity_on_disk;
use crate::support::net::{assert_not_a_member, endorsed_by};
use crate::support::wait_until;
use peer_agent::AgentConfig;
use peer_core::io::Request;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::secrets::ObjectKind;
use peer_model::trust::{PublicKey, Role};

async fn listed_key(observer: &RunningAgent, node: NodeId) -> Option<PublicKey> {
    observer
        .query(move |core| Some(core.query().roster().get(&node)?.key))
        .await
}

/// Waits until each node lists all of them as alive, with their keys of this generation.
async fn wait_for_keys(nodes: &[&RunningAgent], generation: u64) {
    for node in nodes {
        let id = node.id();
        let on_disk = || identity_on_disk(&node.config.data_dir);
        wait_until("the node has saved a new key", async || {
            on_disk().key_generation() == generation
        })
        .await;

        let key = Some(on_disk().credential().key());
        for observer in nodes {
            wait_until("the new key is listed", async || {
                listed_key(observer, id).await == key
            })
            .await;
            observer
                .wait_until("the node is alive", move |core| {
                    core.query()
                        .node(id)
                        .is_some_and(|node| node.liveness == Liveness::Alive)
                })
                .await;
        }
    }
}

fn create_config(name: &str) -> Request {
    Request::CreateObject {
        kind: ObjectKind::Config,
        spec_json: format!(r#"{{"Name":"{name}"}}"#),
        data: b"x".to_vec(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_key_is_useless_after_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let stolen = identity_on_disk(&node2.config.data_dir);

    node1.commit(Request::RotateNodeKeys).await;
    wait_for_keys(&[&node1, &node2], 1).await;
    node2.commit(create_config("after-rotation")).await;

    let rotated = stolen.rotated(1).unwrap();
    assert_ne!(rotated.wireguard_key(), stolen.wireguard_key());

    let node = node2.id();
    let stolen_key = peer_crypto::encryption_public_key(&stolen.secrets().unwrap().encryption_key);
    node1
        .wait_until("the cluster key is granted to a new key", move |core| {
            let admission = core.query().admission(node);
            admission.is_some_and(|admission| admission.keys.encryption != stolen_key)
        })
        .await;

    // The old key can neither connect, nor endorse a successor or another node.
    let forged = [
        stolen.rotated(2).unwrap(),
        endorsed_by(&stolen, None, Role::Full),
        stolen,
    ];
    let mut node1 = node1;
    for _ in 0..2 {
        for identity in &forged {
            assert_not_a_member(identity, node1.id(), node1.agent.addr).await;
        }
        node1 = node1.restart().await;
    }

    let node2 = node2.restart().await;
    wait_for_keys(&[&node1, &node2], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_was_down_during_joins_and_rotations_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2, node3] = start_members(dir.path()).await;
    node3.agent.stop().await;

    node1.commit(Request::RotateNodeKeys).await;
    wait_for_keys(&[&node1, &node2], 1).await;

    let node4 = start(dir.path(), 4, Some(node2.join_target().await)).await;
    let worker = start(
        dir.path(),
        5,
        Some(node2.join_target_as(Role::Worker).await),
    )
    .await;
    node1.commit(Request::RotateNodeKeys).await;
    wait_for_keys(&[&node1, &node2, &node4, &worker], 2).await;

    // No key that node 3 has listed is still in use.
    let node3 = start_with_config(AgentConfig {
        join: None,
        ..node3.config
    })
    .await;
    wait_for_keys(&[&node1, &node2, &node3, &node4, &worker], 2).await;
    node3.commit(create_config("after-return")).await;
}
