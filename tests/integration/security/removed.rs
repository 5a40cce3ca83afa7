//! Attacks with the disk of a removed node.

use super::hostile::{marker_record, start_transport_only};
use super::joining::assert_token_rejected;
use crate::support::agent::{RunningAgent, start_members};
use crate::support::agent_process::identity_on_disk;
use crate::support::net::{
    RogueClient, assert_not_a_member, closed, connect_as_removed, endorsed_by,
};
use crate::support::wait_until;
use peer_core::io::Request;
use peer_crypto::{ClusterSecret, Keyring};
use peer_identity::Identity;
use peer_io_util::clock::wall;
use peer_model::command_log::LogMessage;
use peer_model::ids::{CommandId, NodeId};
use peer_model::nodes::Availability;
use peer_model::record::{Hlc, Key, LogId, Record, Value};
use peer_model::secrets::ObjectKind;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::Message;

/// Asserts that `node` responds to a removed node with that node's removal record.
async fn assert_sends_removal_record(removed: &Identity, node: &RunningAgent) {
    let id = removed.node();
    let record = node
        .query(move |core| core.query().removal_records().remove(&id))
        .await
        .unwrap();
    let client = RogueClient::new(Some(removed), b"peer/1");
    // The ban follows when the record is durable.
    wait_until("the node responds with the removal record", async || {
        connect_as_removed(&client, node.id(), node.agent.addr)
            .await
            .ends_with(&record)
    })
    .await;
}

/// Encodes a command that drains `node`.
fn drain_message(node: NodeId) -> Vec<u8> {
    let request = Request::UpdateNode {
        id: node,
        version: None,
        availability: Some(Availability::Drain),
        labels: None,
        name: None,
        role: None,
    };

    // A command is a request and its actor.
    codec::encode(&Message::Log(LogMessage::Submit {
        id: CommandId::from_u128(1),
        since: 0,
        command: super::hostile::encode_command(request),
    }))
}

/// Returns the secrets in `records` whose cluster key an attacker with `identity` can get from
/// them.
fn readable_secrets(identity: &Identity, records: &[Record]) -> Vec<String> {
    let encryption_key = identity.secrets().unwrap().encryption_key;
    let mut keyring = Keyring::default();
    for record in records {
        let (id, grants) = match (&record.key, &record.value) {
            (_, Some(Value::ClusterKey(key))) => (key.id, key.grants.values().collect()),
            (Key::KeyGrant(id, _), Some(Value::KeyGrant(grant))) => (*id, vec![grant]),
            _ => continue,
        };
        for grant in grants {
            if let Ok(key) = ClusterSecret::from_grant(id, grant, &encryption_key) {
                keyring.insert(key);
            }
        }
    }

    let readable = |record: &Record| match &record.value {
        Some(Value::Object(object)) => keyring
            .data_key(b"", &object.data)
            .ok()
            .map(|_| object.name.clone()),
        _ => None,
    };
    std::collections::BTreeSet::from_iter(records.iter().filter_map(readable))
        .into_iter()
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_of_removed_node_gives_no_link_identity_token_write_or_new_secret() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2, node3] = start_members(dir.path()).await;
    let create_secret = |name: &str| Request::CreateObject {
        kind: ObjectKind::Secret,
        spec_json: format!(r#"{{"Name":"{name}"}}"#),
        data: b"hunter2".to_vec(),
    };
    let records_of = async |node: &RunningAgent| {
        node.query(|core| {
            core.inspect()
                .store()
                .records()
                .cloned()
                .collect::<Vec<_>>()
        })
        .await
    };

    node3.commit(create_secret("old")).await;
    // The attacker has everything that the node can derive from its disk.
    let tokens = [
        node3.standing_token(Role::Full).await,
        node3.standing_token(Role::Worker).await,
    ];
    let id = node3.id();
    let mut records = records_of(&node3).await;
    node3.agent.stop().await;
    let stolen = identity_on_disk(&node3.config.data_dir);

    // Before the removal, the node is accepted, and so is a key that it endorses.
    let minted = endorsed_by(&stolen, None, Role::Full);
    let early = RogueClient::new(Some(&minted), b"peer/1")
        .request_link(node1.id(), node1.agent.addr)
        .await
        .unwrap();

    node1.commit(Request::RemoveNode { id, force: true }).await;
    closed(&early).await;
    for (node, token) in [&node1, &node2].into_iter().zip(&tokens) {
        node.wait_until("the removal has replicated", move |core| {
            core.query().is_removed(id)
        })
        .await;

        assert_sends_removal_record(&stolen, node).await;
        let new_key = endorsed_by(&stolen, Some(node2.id()), Role::Full);
        for forged in [&minted, &endorsed_by(&minted, None, Role::Full), &new_key] {
            assert_not_a_member(forged, node.id(), node.agent.addr).await;
        }
        assert_token_rejected(node, token, "wrong token").await;
    }

    let mut attacker = start_transport_only(stolen.clone());
    attacker.net.send(
        node1.id(),
        node1.agent.addr,
        drain_message(node2.id()),
        false,
    );
    attacker.removal_record().await;

    node1.commit(create_secret("new")).await;
    let target = node2.id();
    let availability = node1
        .query(move |core| core.query().node(target).unwrap().spec.availability)
        .await;
    assert_eq!(availability, Availability::Active);

    // Even with a later copy of all records, the attacker reads only the earlier secret.
    records.extend(records_of(&node1).await);
    assert_eq!(readable_secrets(&stolen, &records), ["old"]);
    assert_eq!(
        readable_secrets(&node2.agent.identity, &records),
        ["new", "old"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_rejected_by_every_node_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let joined = node1.try_join(&node1.token().await).await.unwrap();
    let mut removed_node = start_transport_only(joined.identity.clone());
    let id = removed_node.id();

    let log = LogId {
        author: id,
        generation: 1,
    };
    let marker = marker_record(log, 1, Hlc::new(wall(), 0));
    let push = codec::encode(&Message::Push {
        records: vec![marker.clone()],
    });
    removed_node
        .net
        .send(node1.id(), node1.agent.addr, push, false);
    node1.wait_for_record(&marker).await;

    let remove_request = Request::RemoveNode {
        id: removed_node.id(),
        force: true,
    };
    node1.request(remove_request).await.unwrap();
    removed_node.link_lost(node1.id()).await;
    for node in [&node1, &node2] {
        node.wait_until("the removal has replicated", move |core| {
            core.query().is_removed(id)
        })
        .await;
        assert_sends_removal_record(&joined.identity, node).await;
    }

    let node2 = node2.restart().await;
    assert_sends_removal_record(&joined.identity, &node2).await;
    // The restarted node does not connect to the removed node either.
    assert!(!removed_node.net.is_connected(node2.id()));
}
