//! Tests of the periodic housekeeping.

use super::*;

/// Runs the node for `secs` seconds, during which its wall clock is ahead by `offset`.
fn run_with_clock_ahead(node: &mut SingleNode, offset: Duration, secs: u64) {
    for _ in 0..secs {
        node.mono = node.mono + Duration::from_secs(1);

        let mut now = node.now();
        now.wall = WallTime(now.wall.0 + offset.as_millis() as u64);
        node.core.handle(Event::Wake, now);
        node.drain();
    }
}

#[test]
fn tombstone_after_clock_jump_is_kept_until_clock_is_stable() {
    let mut node = SingleNode::new_leader();
    let key = Key::TaskStatus(TaskId::from_u128(9));
    let now = node.now();
    let store = &mut node.core.cluster.store;
    store.write(vec![(key.clone(), None)], Term::ZERO, now);

    // The start of the agent also delays collection, so let that delay pass first.
    run_with_clock_ahead(&mut node, Duration::ZERO, 700);

    let offset = 2 * limits::TOMBSTONE_RETENTION;
    run_with_clock_ahead(&mut node, offset, 120);
    assert!(node.core.cluster.store.record(&key).is_some());

    run_with_clock_ahead(&mut node, offset, 600);
    assert_eq!(node.core.cluster.store.record(&key), None);
}
