//! Tests of persistence and of slow or failing disks.

use super::*;

#[test]
fn write_is_acknowledged_only_when_durable() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    assert_eq!(
        node.core.query().services().len(),
        1,
        "the service is visible locally at once"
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
fn write_waits_for_slow_disk_until_timeout() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    node.advance(Duration::from_secs(9));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.complete_writes();
    let [(RequestId(1), Ok(receipt))] = &node.replies[..] else {
        panic!("{:?}", node.replies)
    };
    assert_eq!(receipt.warnings, []);

    node.handle(Event::Request {
        id: RequestId(2),
        actor: None,
        request: Request::RotateMetricsToken,
    });
    node.advance(limits::DISK_TIMEOUT);
    let Some((RequestId(2), Err(RequestError::NotSaved { reason }))) = node.replies.last() else {
        panic!("{:?}", node.replies)
    };
    assert!(reason.contains("timed out"), "{reason}");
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
