//! Tests of rejected input, concurrent writes and the wait for a quorum.

use super::*;

#[test]
fn write_fails_when_replaced_by_concurrent_remote_write() {
    let mut node = SingleNode::new_leader();
    node.create(1);
    let service = node.core.query().services()[0].service.clone();
    node.auto_persist = false;
    let update = |image: &str| Request::UpdateService {
        id: service.id,
        version: None,
        spec_json: SPEC.replace("nginx", image),
        auth: None,
    };
    node.handle(Event::Request { id: RequestId(2), request: update("ours") });
    // A concurrent write from another node, with a slightly later hybrid time.
    let other = NodeId::from_u128(2);
    let key = Key::Service(service.id);
    let hlc = node.core.cluster.store.next_timestamp(node.now());
    let stamp = peer_model::record::Stamp { term: Term::ZERO, hlc, author: other };
    let seq = peer_model::record::LogId { author: other, generation: 1 }.seq(1);
    let now = node.now();
    let remote_record = peer_model::record::Record { key, value: Some(Value::Service(service.clone())), stamp, seq };
    assert_eq!(node.core.cluster.store.handle_push(other, vec![remote_record], now).len(), 1, "the record is accepted");
    node.complete_writes();
    assert!(
        matches!(node.replies.last(), Some((RequestId(2), Err(RequestError::OutOfSequence)))),
        "{:?}",
        node.replies
    );

    // A later write from the same node is not a conflict.
    node.handle(Event::Request { id: RequestId(3), request: update("first") });
    node.handle(Event::Request { id: RequestId(4), request: update("second") });
    node.complete_writes();
    assert_eq!(node.replies.iter().filter(|(_, reply)| reply.is_err()).count(), 1, "{:?}", node.replies);
}

#[test]
fn malformed_message_is_logged_and_dropped() {
    let mut node = SingleNode::new_leader();
    let before = node.core.query().cluster().records;
    for bytes in [vec![], vec![0xff; 3], vec![1; 4_096], b"GET / HTTP/1.1".to_vec()] {
        node.warnings.clear();
        node.sent = 0;
        node.handle(Event::Message { from: NodeId::from_u128(2), bytes });
        assert!(node.warnings.iter().any(|w| w.starts_with("dropped a message from node")), "{:?}", node.warnings);
        assert_eq!(node.sent, 0);
    }
    assert_eq!(node.core.query().cluster().records, before);
}

#[test]
fn rejected_request_changes_nothing() {
    let mut node = SingleNode::new_leader();
    node.create(1);
    node.create(2);
    let [(_, Ok(_)), (RequestId(2), Err(error))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert!(error.to_string().contains("web"), "{error}");
    let (changes, service) = (node.core.change_count(), node.core.query().services()[0].service.id);
    let bad = Request::UpdateService { id: service, version: None, spec_json: "{\"Name\": 1".into(), auth: None };
    node.handle(Event::Request { id: RequestId(3), request: bad });
    let stale = Some(peer_model::record::Hlc(1));
    let stale = Request::UpdateService { id: service, version: stale, spec_json: SPEC.into(), auth: None };
    node.handle(Event::Request { id: RequestId(4), request: stale });
    assert!(matches!(
        &node.replies[2..],
        [(_, Err(io::RequestError::InvalidSpec(_))), (_, Err(io::RequestError::OutOfSequence))]
    ));
    assert_eq!(node.core.change_count(), changes);
}

/// Regression: with two voters powered off, a node's first write waited 200 ms while later writes
/// waited 100 ms.
#[test]
fn first_write_uses_measured_quorum_rtt() {
    let mut node = SingleNode::new_leader();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    let entry = |member: NodeId| peer_model::wire::message::MemberEntry {
        node: member,
        addr: "10.0.0.2:7373".parse().unwrap(),
        generation: 1,
        incarnation: 0,
        state: peer_model::wire::message::MemberState::Alive,
    };
    node.core.cluster.members.detector.handle_members(others[0], others.map(entry).to_vec(), false, node.mono);
    node.core.cluster.members.detector.record_message(others[0], node.mono);
    set_voters(&mut node, &[ME, others[0], others[1]], 0);
    node.advance(Duration::ZERO);
    node.advance(Duration::from_millis(1));
    node.core.cluster.members.detector.record_message(others[0], node.mono);
    // From here on, neither voter responds.
    node.advance(Duration::from_millis(1));
    node.create(7);
    node.advance(Duration::from_millis(80));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.advance(Duration::from_millis(10));
    let [(RequestId(7), Ok(receipt))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert!(
        receipt.pending().is_some_and(|w| w.message.starts_with("pending: stored on 1 of ")),
        "{:?}",
        receipt.warnings
    );
}
