//! Tests of the removal of nodes.

use super::*;
use peer_model::node::NodeSpec;
use peer_model::record::{Hlc, Record, Stamp};

const OTHER: NodeId = NodeId::from_u128(2);

/// Returns an encoded spec of `node` that another node wrote.
fn spec_record(node: NodeId, removed: bool) -> Vec<u8> {
    let value = Some(Value::NodeSpec(NodeSpec {
        removed,
        ..NodeSpec::new(node)
    }));
    let stamp = Stamp {
        term: Term::ZERO,
        hlc: Hlc(1),
        author: OTHER,
    };
    codec::encode(&Record {
        key: Key::NodeSpec(node),
        value,
        stamp,
        seq: 9,
        extension: None,
        lineage: Default::default(),
    })
}

fn removal_from(from: NodeId) -> Event {
    Event::RemovalRecord {
        from,
        bytes: spec_record(ME, true),
    }
}

#[test]
fn node_stays_unless_a_member_sends_its_own_removal_record() {
    let mut node = SingleNode::new_leader();
    for bytes in [Vec::new(), spec_record(ME, false), spec_record(OTHER, true)] {
        node.handle(Event::RemovalRecord { from: OTHER, bytes });
    }
    node.core.cluster.members.remove(OTHER);
    node.handle(removal_from(OTHER));
    assert!(!node.core.query().is_removed(ME));
}

#[test]
fn last_node_cannot_be_removed_but_can_leave() {
    let mut node = SingleNode::new_leader();
    let error = node
        .request(Request::RemoveNode {
            id: ME,
            force: true,
        })
        .unwrap_err();
    assert_eq!(
        error,
        RequestError::LastNode {
            hostname: "one".to_owned()
        }
    );
    assert!(!node.core.query().is_removed(ME));
    node.request(Request::Leave).unwrap();
    assert!(node.core.query().is_removed(ME));
}

#[test]
fn self_removal_is_acknowledged_only_by_the_same_record() {
    let mut node = SingleNode::new_leader();
    set_voters(&mut node, &[OTHER], 0);
    node.handle(Event::Request {
        id: RequestId(7),
        actor: None,
        request: Request::Leave,
    });
    node.handle(removal_from(OTHER));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    let bytes = codec::encode(node.core.cluster.store.record(&Key::NodeSpec(ME)).unwrap());
    node.handle(Event::RemovalRecord { from: OTHER, bytes });
    assert!(
        matches!(&node.replies[..], [(_, Ok(receipt))] if receipt.pending().is_none()),
        "{:?}",
        node.replies
    );
}

#[test]
fn received_removal_survives_a_crash() {
    let mut node = SingleNode::new_leader();
    node.handle(removal_from(OTHER));
    let boot = Boot {
        durable: node.disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    assert!(Core::boot(boot, node.now()).unwrap().query().is_removed(ME));
}

/// Members ban a removed node immediately, so replication rarely delivers the removal record.
/// Regression: the node's containers kept running unmanaged.
#[test]
fn node_with_removal_record_stops_containers_and_exits() {
    let mut node = SingleNode::new_leader();
    node.observe_orphan();
    assert_eq!(node.ops, [], "an unknown container is left running");
    node.handle(removal_from(OTHER));
    node.create(1);
    assert!(
        matches!(&node.replies[..], [(_, Err(io::RequestError::NodeRemoved))]),
        "{:?}",
        node.replies
    );
    let mut operations = Vec::new();
    // Allow for the grace period in which connections drain.
    for _ in 0..20 {
        assert!(!node.stopped);
        node.advance(Duration::from_secs(1));
        for (op, operation) in std::mem::take(&mut node.ops) {
            match operation {
                EngineOp::Stop { name, .. } => operations.push(("stop", name)),
                EngineOp::Remove { name } => operations.push(("remove", name)),
                EngineOp::List => {}
                other => panic!("{other:?}"),
            }
            node.handle(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
        }
        if operations.len() == 2 {
            break;
        }
    }
    assert_eq!(
        operations,
        [
            ("stop", "web.1.x".to_owned()),
            ("remove", "web.1.x".to_owned())
        ]
    );
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    node.advance(Duration::from_secs(1));
    assert!(node.stopped, "{:?}", node.ops);
}

#[test]
fn removed_node_exits_when_engine_never_responds() {
    let mut node = SingleNode::new_leader();
    node.handle(removal_from(OTHER));
    node.advance(Duration::from_secs(1));
    assert!(!node.stopped);
    node.advance(REMOVAL_TIMEOUT);
    assert!(node.stopped);
}

#[test]
fn voter_removal_fails_with_two_voters_and_succeeds_with_one() {
    let mut node = SingleNode::new_leader();
    let other = NodeId::from_u128(2);
    set_voters(&mut node, &[ME, other], 0);
    let error = crate::requests::check_voter_removal(other, &node.core.cluster)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("would leave only 1 of 2 voters alive"),
        "{error}"
    );
    set_voters(&mut node, &[other], 1);
    assert!(crate::requests::check_voter_removal(other, &node.core.cluster).is_ok());
}

/// Regression (swarm, seed 893897484359, S3): another node removed this node, and the resulting
/// rejections were counted as acknowledgements of this node's write.
#[test]
fn rejection_as_removed_does_not_acknowledge_write() {
    let mut node = SingleNode::new_leader();
    let labels = Some(BTreeMap::from([("a".to_owned(), "b".to_owned())]));
    node.request(Request::UpdateNode {
        id: ME,
        version: None,
        availability: None,
        labels,
        name: None,
        role: None,
    })
    .unwrap();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    set_voters(&mut node, &[ME, others[0], others[1]], 0);
    node.create(7);
    for by in others {
        node.handle(removal_from(by));
    }
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    for _ in 0..3 {
        node.advance(Duration::from_secs(1));
    }
    let [(RequestId(7), Ok(receipt))] = &node.replies[..] else {
        panic!("{:?}", node.replies)
    };
    assert!(
        receipt
            .pending()
            .is_some_and(|w| w.message.starts_with("pending: stored on 1 of ")),
        "{:?}",
        receipt.warnings
    );
}

/// Regression (rewind, seed 31052 at 600 s, L5): the node exited before its removal was replicated,
/// so the cluster waited for it as a failed voter.
#[test]
fn self_removed_node_exits_only_after_ack_or_timeout() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    let other = NodeId::from_u128(2);
    let state = peer_model::wire::message::MemberState::Alive;
    let addr = "10.0.0.2:7373".parse().unwrap();
    let entry = peer_model::wire::message::MemberEntry {
        node: other,
        addr,
        generation: 1,
        incarnation: 0,
        state,
    };
    node.core
        .cluster
        .members
        .detector
        .handle_members(other, vec![entry], false, node.mono);
    set_voters(&mut node, &[other], 0);
    node.advance(Duration::ZERO);
    node.handle(Event::Request {
        id: RequestId(7),
        actor: None,
        request: Request::RemoveNode {
            id: ME,
            force: true,
        },
    });
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    node.advance(Duration::from_millis(500));
    assert!(
        !node.stopped && node.replies.is_empty(),
        "{:?}",
        node.replies
    );
    for _ in 0..30 {
        node.advance(Duration::from_millis(100));
    }
    assert!(
        node.stopped && matches!(&node.replies[..], [(RequestId(7), Ok(_))]),
        "{:?}",
        node.replies
    );
}

#[test]
fn removed_node_stays_banned_after_its_records_are_collected() {
    let mut node = SingleNode::new_leader();
    let now = node.now();
    let spec = Value::NodeSpec(NodeSpec::new(OTHER));
    node.core
        .cluster
        .store
        .write(vec![(Key::NodeSpec(OTHER), Some(spec))], Term::ZERO, now);
    node.request(Request::RemoveNode {
        id: OTHER,
        force: true,
    })
    .unwrap();
    for _ in 0..2 {
        node.advance(limits::TOMBSTONE_RETENTION);
        (0..100).for_each(|_| node.advance(Duration::from_secs(1)));
    }
    assert_eq!(node.core.cluster.store.record(&Key::NodeSpec(OTHER)), None);

    let boot = Boot {
        durable: node.disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    let mut core = Core::boot(boot, node.now()).unwrap();
    let record = Record {
        seq: 1,
        ..codec::decode(&spec_record(OTHER, false), 1_000).unwrap()
    };
    let push = Message::Push {
        records: vec![record],
    };
    core.handle(
        Event::Message {
            from: OTHER,
            bytes: codec::encode(&push),
        },
        node.now(),
    );
    assert!(
        core.query().is_removed(OTHER)
            && core.cluster.store.record(&Key::NodeSpec(OTHER)).is_none()
    );

    let bytes = core.query().removal_records().remove(&OTHER).unwrap();
    let mut removed = Core::boot(
        Boot {
            node: OTHER,
            ..SingleNode::boot_config()
        },
        node.now(),
    )
    .unwrap();
    removed.handle(Event::RemovalRecord { from: ME, bytes }, node.now());
    assert!(removed.query().is_removed(OTHER));
}
