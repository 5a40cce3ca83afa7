//! Tests of a removal's effects on one node. `membership` tests how a cluster decides it.

use super::*;
use peer_model::nodes::NodeSpec;
use peer_model::record::{Hlc, Record, Stamp};
use peer_model::trust::Admission;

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
fn removed_node_stays_banned_after_its_records_are_collected() {
    let mut node = SingleNode::new_leader();
    let admission = Admission {
        node: OTHER,
        ..node.core.query().admission(ME).unwrap()
    };
    node.commit(vec![(
        Key::Admission(OTHER),
        Some(Value::Admission(admission)),
    )]);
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
        key: Key::NodeDescription(OTHER),
        value: None,
        seq: LogId {
            author: OTHER,
            generation: 1,
        }
        .seq(1),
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
            && core
                .cluster
                .store
                .record(&Key::NodeDescription(OTHER))
                .is_none()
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
