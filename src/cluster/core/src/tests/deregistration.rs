//! Tests of the confirmations that a node sends for other nodes' deregistrations.

use super::*;
use peer_model::record::{LogId, Record, Stamp};
use peer_model::wire::message::{MemberEntry, MemberState};

const OTHER: NodeId = NodeId::from_u128(2);
const LOG: LogId = LogId {
    author: OTHER,
    generation: 1,
};

/// Handles an event, and returns the record numbers that the node confirms.
fn confirmations(node: &mut SingleNode, event: Event) -> Vec<u32> {
    let mut numbers = Vec::new();
    node.core.handle(event, node.now());
    while let Some(effect) = node.core.poll_effect() {
        match effect {
            Effect::Persist { id, .. } => node.core.handle(Event::Persisted(id), node.now()),
            Effect::Send { bytes, .. } => {
                if let Ok(Message::RoutesApplied { author, seq }) =
                    codec::decode(&bytes, limits::MAX_MESSAGE_BYTES)
                {
                    numbers.push(LogId::from_seq(author, seq).1);
                }
            }
            _ => {}
        }
    }
    numbers
}

#[test]
fn requests_share_one_confirmation_after_records_and_routes_are_applied() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "9000/tcp/ingress").unwrap();
    let addr = "10.0.0.2:7373".parse().unwrap();
    let member = MemberEntry {
        node: OTHER,
        addr,
        generation: 1,
        incarnation: 0,
        state: MemberState::Alive,
    };
    node.core
        .cluster
        .members
        .detector
        .restore(vec![member], node.mono);
    for number in 1..=100 {
        let bytes = codec::encode(&Message::RoutesAppliedRequest {
            author: OTHER,
            seq: LOG.seq(number),
        });
        assert!(confirmations(&mut node, Event::Message { from: OTHER, bytes }).is_empty());
    }

    let now = node.now();
    let stamp = Stamp {
        term: Term::ZERO,
        hlc: node.core.cluster.store.next_timestamp(now),
        author: OTHER,
    };
    let record = |number: u32| {
        let key = Key::TaskStatus(TaskId::from_u128(number.into()));
        Record {
            key,
            value: None,
            stamp,
            seq: LOG.seq(number),
            extension: None,
        }
    };
    assert_eq!(
        node.core
            .cluster
            .store
            .handle_push(OTHER, (1..=60).map(record).collect(), now)
            .len(),
        60
    );
    assert!(
        confirmations(&mut node, Event::Wake).is_empty(),
        "the data planes have applied nothing"
    );

    let version = node.core.routes.version();
    node.core.routes.mark_network_applied(version);
    assert_eq!(
        confirmations(&mut node, Event::Mesh(MeshEvent::Applied { version })),
        [60]
    );
    assert_eq!(node.core.deregistrations.pending_confirmations(), 40);
}

#[test]
fn missing_record_is_fetched_only_when_request_is_repeated() {
    let Core {
        cluster,
        deregistrations,
        ..
    } = &mut SingleNode::new_leader().core;
    deregistrations.handle_request(
        OTHER,
        (LOG, 1),
        &mut cluster.store,
        &cluster.members,
        peer_model::time::MonoTime(0),
    );
    assert_eq!(cluster.store.poll_output(), None);
    deregistrations.handle_request(
        OTHER,
        (LOG, 1),
        &mut cluster.store,
        &cluster.members,
        peer_model::time::MonoTime(0),
    );
    let output = cluster.store.poll_output();
    assert!(matches!(
        output,
        Some(peer_store::Output::Send {
            to: OTHER,
            message: Message::CompareHash { .. }
        })
    ));
}
