//! Connection attempts with the certificate of a removed node or of another cluster's member.

use super::harness::{RunningAgent, start, start_pair, start_transport_only};
use crate::support::net::{RogueClient, closed, connect_as_removed};
use crate::support::wait_until;
use peer_core::io::Request;
use peer_identity::Identity;
use peer_model::ids::NodeId;
use peer_model::node::NodeSpec;
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_runtime::clock::wall;
use quinn::ConnectionError;
use std::net::SocketAddr;

/// Asserts that the node rejects `identity` during the TLS handshake.
async fn assert_rejected(identity: &Identity, node: NodeId, addr: SocketAddr) {
    let error = match RogueClient::new(Some(identity), b"peer/1").dial(node, addr).await {
        Ok(conn) => closed(&conn).await,
        Err(error) => error,
    };
    assert!(matches!(error, ConnectionError::ConnectionClosed(_)), "{error:?}");
}

/// Asserts that `node` responds to a removed node with that node's removal record.
async fn assert_sends_removal_record(removed: &Identity, node: &RunningAgent) {
    let id = removed.node();
    let record = node.query(move |core| core.query().removal_records().remove(&id)).await.unwrap();
    let client = RogueClient::new(Some(removed), b"peer/1");
    // The ban follows when the record is durable.
    wait_until("the node responds with the removal record", async || {
        connect_as_removed(&client, node.id(), node.agent.addr).await.ends_with(&record)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_rejected_by_every_node_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2) = start_pair(dir.path()).await;
    let joined = node1.try_join(&node1.token().await).await.unwrap();
    let mut removed_node = start_transport_only(joined.identity.clone());
    let id = removed_node.id();
    // Publish a record about the node, so that the cluster has a node to remove.
    let record = Record {
        key: Key::NodeSpec(id),
        value: Some(Value::NodeSpec(NodeSpec::new(id))),
        stamp: Stamp { term: Term::ZERO, hlc: Hlc::new(wall(), 0), author: id },
        seq: LogId { author: id, generation: 1 }.seq(1),
        extension: None,
        lineage: Default::default(),
    };
    let bytes = codec::encode(&Message::Push { records: vec![record] });
    removed_node.net.send(node1.id(), node1.agent.addr, bytes, false);
    node1.wait_until("the node is known", move |core| core.query().node(id).is_some()).await;
    let remove_request = Request::RemoveNode { id: removed_node.id(), force: true };
    node1.request(remove_request).await.unwrap();
    removed_node.link_lost(node1.id()).await;
    for node in [&node1, &node2] {
        node.wait_until("the removal has replicated", move |core| core.query().is_removed(id)).await;
        assert_sends_removal_record(&joined.identity, node).await;
    }
    let node2 = node2.restart().await;
    assert_sends_removal_record(&joined.identity, &node2).await;
    // The restarted node does not connect to the removed node either.
    assert!(!removed_node.net.is_connected(node2.id()));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_of_another_cluster_is_rejected() {
    let (local_dir, foreign_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node1 = start(local_dir.path(), 1, None).await;
    let foreign = start(foreign_dir.path(), 2, None).await;
    assert_rejected(&foreign.agent.identity, node1.id(), node1.agent.addr).await;
    assert_rejected(&node1.agent.identity, foreign.id(), foreign.agent.addr).await;
}
