//! Tests of rejected input, concurrent writes and the wait for a quorum.

use super::*;
use peer_model::audit::{Actor, AuditOutcome};
use peer_model::lineage::{Lineage, WriteId};
use peer_model::record::{Hlc, LogId, Record, Stamp};
use peer_model::wire::message::{CommittedVersion, MemberEntry, MemberState};

const OTHERS: [NodeId; 2] = [NodeId::from_u128(2), NodeId::from_u128(3)];

fn add_members(node: &mut SingleNode, members: &[NodeId]) {
    let addr = "10.0.0.2:7373".parse().unwrap();
    let entry = |id: &NodeId| MemberEntry {
        node: *id,
        addr,
        generation: 1,
        incarnation: 0,
        state: MemberState::Alive,
    };
    node.core.cluster.members.detector.handle_members(
        members[0],
        members.iter().map(entry).collect(),
        false,
        node.mono,
    );
    node.core
        .cluster
        .members
        .detector
        .record_message(members[0], node.mono);
}

/// Creates one of three voters, with the service `web`. The other voters send nothing.
fn follower() -> SingleNode {
    let mut node = SingleNode::new_leader();
    node.request(Request::CreateService {
        spec_json: SPEC.into(),
        auth: None,
    })
    .unwrap();
    add_members(&mut node, &OTHERS);
    set_voters(&mut node, &[ME, OTHERS[0], OTHERS[1]], 0);
    node.advance(Duration::from_millis(1));
    node
}

fn receive(node: &mut SingleNode, message: &Message) {
    node.handle(Event::Message {
        from: OTHERS[0],
        bytes: codec::encode(message),
    });
}

/// Starts an update of `web` as request 7. Returns the service's record before and after it.
fn start_update(node: &mut SingleNode) -> (Record, Record) {
    let id = node.core.query().services()[0].service.id;
    let record = |node: &SingleNode| {
        node.core
            .cluster
            .store
            .record(&Key::Service(id))
            .unwrap()
            .clone()
    };
    let base = record(node);
    let request = Request::UpdateService {
        id,
        version: None,
        spec_json: SPEC.replace("nginx", "ours"),
        auth: None,
    };
    node.handle(Event::Request {
        id: RequestId(7),
        actor: Some(Actor::agent()),
        request,
    });
    (base, record(node))
}

/// Returns `record` as the leader `OTHERS[0]` would confirm it.
fn confirmed(record: &Record) -> Record {
    let author = OTHERS[0];
    let stamp = Stamp {
        term: Term {
            round: 9,
            node: author,
        },
        hlc: Hlc::new(WallTime(1), 0),
        author,
    };
    Record {
        stamp,
        seq: LogId {
            author,
            generation: 1,
        }
        .seq(1),
        ..record.clone()
    }
}

/// Returns a confirmed write of another node that is based on `base`.
fn rival_of(base: &Record) -> Record {
    let write = WriteId {
        hlc: Hlc(base.write_id().hlc.0 + 1),
        author: OTHERS[1],
    };
    Record {
        lineage: Lineage::new(write, base.lineage.writes()),
        ..confirmed(base)
    }
}

fn committed(record: &Record) -> Message {
    let Record {
        key,
        stamp,
        lineage,
        ..
    } = record.clone();
    Message::Committed(CommittedVersion {
        key,
        stamp,
        lineage,
        is_deleted: false,
    })
}

#[test]
fn write_fails_without_conflict_report_when_rival_is_committed() {
    let mut node = follower();
    let rival = rival_of(&start_update(&mut node).0);
    receive(&mut node, &committed(&rival));
    assert_eq!(
        node.replies,
        [(RequestId(7), Err(RequestError::OutOfSequence))]
    );
    receive(
        &mut node,
        &Message::Push {
            records: vec![rival],
        },
    );
    assert_eq!(node.core.query().cluster().conflicts, [""; 0]);
}

#[test]
fn pending_write_that_loses_is_reported_as_conflict() {
    let mut node = follower();
    let rival = rival_of(&start_update(&mut node).0);
    (0..11).for_each(|_| node.advance(Duration::from_millis(100)));
    assert!(
        matches!(&node.replies[..], [(_, Ok(receipt))] if receipt.pending().is_some()),
        "{:?}",
        node.replies
    );
    receive(
        &mut node,
        &Message::Push {
            records: vec![rival.clone()],
        },
    );
    assert_eq!(node.core.query().services()[0].index, rival.write_id().hlc);
    let conflicts = node.core.query().cluster().conflicts;
    assert!(
        matches!(&conflicts[..], [text] if text.contains("change to service web")),
        "{conflicts:?}"
    );
}

fn audit_outcomes(node: &SingleNode) -> Vec<AuditOutcome> {
    node.core
        .query()
        .audit_log(WallTime(0))
        .into_iter()
        .map(|entry| entry.outcome)
        .collect()
}

/// The node may have restarted before the leader's response arrives.
#[test]
fn audit_entry_keeps_outcome_after_lineage_has_moved_on() {
    for (wins, restarts) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut node = follower();
        let (base, proposal) = start_update(&mut node);
        assert_eq!(audit_outcomes(&node), [AuditOutcome::Pending]);
        if restarts {
            node.core.audit = requests::audit::AuditOutcomes::load(ME, &node.core.cluster.store);
        }
        let decided = if wins {
            confirmed(&proposal)
        } else {
            rival_of(&base)
        };
        let expected = [if wins {
            AuditOutcome::Applied
        } else {
            AuditOutcome::Conflict
        }];
        receive(
            &mut node,
            &Message::Push {
                records: vec![decided.clone()],
            },
        );
        assert_eq!(audit_outcomes(&node), expected);
        receive(&mut node, &committed(&decided));

        let later = |base: Record, _| rival_of(&base);
        let start = Record {
            lineage: Lineage::new(
                WriteId {
                    author: OTHERS[1],
                    ..proposal.write_id()
                },
                &[],
            ),
            ..base
        };
        let mut last = (0..=limits::MAX_LINEAGE).fold(start, later);
        (last.stamp.hlc, last.seq) = (Hlc::new(WallTime(2), 0), last.seq + 1);
        receive(
            &mut node,
            &Message::Push {
                records: vec![last],
            },
        );
        assert_eq!(audit_outcomes(&node), [AuditOutcome::Unknown]);
        node.advance(Duration::from_secs(5));
        assert_eq!(audit_outcomes(&node), expected);
    }
}

/// Regression: on a busy machine the voters responded after 160 ms, and the write was pending.
#[test]
fn write_is_acknowledged_when_voters_respond_slowly() {
    let mut node = follower();
    let (_, proposal) = start_update(&mut node);
    for _ in 0..3 {
        (0..8).for_each(|_| node.advance(Duration::from_millis(100)));
        node.core
            .cluster
            .members
            .detector
            .record_message(OTHERS[0], node.mono);
    }
    assert_eq!(node.replies, []);
    receive(&mut node, &committed(&confirmed(&proposal)));
    assert!(
        matches!(&node.replies[..], [(_, Ok(receipt))] if receipt.warnings.is_empty()),
        "{:?}",
        node.replies
    );
}

#[test]
fn sole_voter_acknowledges_write_only_when_second_node_has_it() {
    let mut node = SingleNode::new_leader();
    add_members(&mut node, &OTHERS[..1]);
    node.create(7);
    node.advance(Duration::from_millis(100));
    assert_eq!(node.replies, []);
    let versions = node.core.cluster.store.version_vector().clone();
    receive(&mut node, &Message::PushAck { versions });
    assert!(
        matches!(&node.replies[..], [(_, Ok(receipt))] if receipt.warnings.is_empty()),
        "{:?}",
        node.replies
    );
}

#[test]
fn malformed_message_is_logged_and_dropped() {
    let mut node = SingleNode::new_leader();
    let before = node.core.query().cluster().records;
    for bytes in [
        vec![],
        vec![0xff; 3],
        vec![1; 4_096],
        b"GET / HTTP/1.1".to_vec(),
    ] {
        node.warnings.clear();
        node.sent = 0;
        node.handle(Event::Message {
            from: NodeId::from_u128(2),
            bytes,
        });
        assert!(
            node.warnings
                .iter()
                .any(|w| w.starts_with("dropped a message from node")),
            "{:?}",
            node.warnings
        );
        assert_eq!(node.sent, 0);
    }
    assert_eq!(node.core.query().cluster().records, before);
}

#[test]
fn rejected_request_changes_nothing() {
    let mut node = SingleNode::new_leader();
    node.create(1);
    node.create(2);
    let [(_, Ok(_)), (RequestId(2), Err(error))] = &node.replies[..] else {
        panic!("{:?}", node.replies)
    };
    assert!(error.to_string().contains("web"), "{error}");
    let changes = node.core.change_count();
    let service = node.core.query().services()[0].service.id;
    let bad = Request::UpdateService {
        id: service,
        version: None,
        spec_json: "{\"Name\": 1".into(),
        auth: None,
    };
    node.handle(Event::Request {
        id: RequestId(3),
        actor: None,
        request: bad,
    });
    let stale = Some(Hlc(1));
    let stale = Request::UpdateService {
        id: service,
        version: stale,
        spec_json: SPEC.into(),
        auth: None,
    };
    node.handle(Event::Request {
        id: RequestId(4),
        actor: None,
        request: stale,
    });
    assert!(matches!(
        &node.replies[2..],
        [
            (_, Err(io::RequestError::InvalidSpec(_))),
            (_, Err(io::RequestError::OutOfSequence))
        ]
    ));
    assert_eq!(node.core.change_count(), changes);
}
