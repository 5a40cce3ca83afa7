//! Tests of persistence and of slow or failing disks.

use super::*;

#[test]
fn write_is_acknowledged_only_when_durable() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    assert!(
        node.core.query().services().is_empty(),
        "nothing is visible before the commit"
    );
    assert!(
        !node.unfinished_writes.is_empty() && node.replies.is_empty(),
        "no reply is sent before the write is durable"
    );
    node.complete_writes();
    let [(RequestId(1), Ok(receipt))] = &node.replies[..] else {
        panic!("{:?}", node.replies)
    };
    assert_eq!(receipt.warnings, []);
    // The reply contains the id of the created service.
    assert_eq!(
        receipt.id,
        node.core.query().services()[0]
            .service
            .public_id()
            .to_string()
    );
}

#[test]
fn command_on_slow_disk_has_unknown_outcome_and_applies_later() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);

    node.advance(limits::COMMIT_TIMEOUT - Duration::from_millis(1));
    assert_eq!(node.replies, []);
    node.advance(Duration::from_millis(1));
    let [(_, Err(RequestError::OutcomeUnknown { ticket }))] = node.replies[..] else {
        panic!("{:?}", node.replies)
    };

    node.auto_persist = true;
    node.complete_writes();
    (0..100).for_each(|_| node.advance(Duration::from_millis(100)));
    assert_eq!(node.core.query().services().len(), 1);
    assert!(matches!(
        node.core.query().command_reply(ticket.command),
        Some(Ok(_))
    ));
}

#[test]
fn failing_disk_refuses_new_command_but_not_a_retry() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    for (id, _) in std::mem::take(&mut node.unfinished_writes) {
        let reason = "no space left".into();
        node.handle(Event::PersistFailed { id, reason });
    }

    let refusal = node.request(create_service("other"));
    assert!(
        matches!(refusal, Err(RequestError::DiskFailing { .. })),
        "{refusal:?}"
    );

    let ticket = Ticket {
        command: CommandId::from_u128(1),
        since: Some(1),
    };
    node.handle(Event::Request {
        id: RequestId(2),
        request: create_service("other"),
        options: RequestOptions {
            ticket: Some(ticket),
            ..RequestOptions::default()
        },
    });
    assert_eq!(
        node.replies,
        [(RequestId(2), Err(RequestError::OutcomeUnknown { ticket }))]
    );
}

#[test]
fn failed_disk_write_is_retried_before_reply() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    let failed_writes = std::mem::take(&mut node.unfinished_writes);
    for (id, _) in &failed_writes {
        node.handle(Event::PersistFailed {
            id: *id,
            reason: "no space left".into(),
        });
    }
    assert!(
        node.warnings.iter().any(|w| w.contains("no space left")),
        "{:?}",
        node.warnings
    );
    assert_eq!(
        node.core.query().cluster().disk_error.as_deref(),
        Some("no space left")
    );
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.advance(Duration::from_millis(1_100));
    let retried: Vec<&Vec<u8>> = node
        .unfinished_writes
        .iter()
        .flat_map(|(_, keys)| keys)
        .collect();
    for key in failed_writes.iter().flat_map(|(_, keys)| keys) {
        assert!(retried.contains(&key), "every failed key is written again");
    }
    node.complete_writes();
    assert!(
        matches!(&node.replies[..], [(RequestId(1), Ok(_))]),
        "{:?}",
        node.replies
    );
    assert_eq!(node.core.query().cluster().disk_error, None);
}

/// Regression: the first start used two writes, and a power failure lost the write with the join
/// secret.
#[test]
fn first_boot_is_persisted_atomically() {
    let (mut core, _) = SingleNode::first_boot();
    let first = std::iter::from_fn(|| core.poll_effect()).find_map(|effect| match effect {
        Effect::Persist { writes, .. } => Some(writes),
        _ => None,
    });
    let disk: BTreeMap<Vec<u8>, Vec<u8>> = first
        .unwrap()
        .into_iter()
        .filter_map(|(k, v)| Some((k, v?)))
        .collect();
    assert!(disk.contains_key(crate::disk::LEASE) && disk.contains_key(crate::disk::GENERATION));
    assert!(disk.record(&Key::Cluster).is_some() && disk.record(&Key::NodeSpec(ME)).is_some());
}
