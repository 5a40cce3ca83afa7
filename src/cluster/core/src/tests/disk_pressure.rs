//! Tests of a node's disk pressure record.

use super::*;
use peer_model::nodes::disk::DiskSpace;

/// Returns a measurement of a disk whose pressure starts below 100 bytes and ends at 150.
pub(super) fn free(available_bytes: u64) -> Event {
    Event::DiskSpace(Some(DiskSpace {
        available_bytes,
        total_bytes: 1_000,
    }))
}

fn has_pressure(node: &SingleNode) -> bool {
    node.core.query().node(ME).unwrap().disk_pressure.is_some()
}

fn restart(node: &mut SingleNode) {
    let boot = Boot {
        durable: node.disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    node.core = Core::boot(boot, node.now()).unwrap();
    node.drain();
    (0..100).for_each(|_| node.advance(Duration::from_millis(100)));
}

#[test]
fn record_is_written_only_when_pressure_starts_and_ends() {
    let mut node = SingleNode::new_leader();
    let first_seq = node.core.cluster.store.own_seq();
    for (available, expected) in [
        (500, false),
        (100, false),
        (99, true),
        (5, true),
        (149, true),
        (150, false),
        (120, false),
    ] {
        node.handle(free(available));
        assert_eq!(has_pressure(&node), expected, "{available}");
    }
    assert_eq!(node.core.cluster.store.own_seq(), first_seq + 2);
}

#[test]
fn pressure_survives_a_restart_and_ends_if_the_disk_cannot_be_measured() {
    let mut node = SingleNode::new_leader();
    node.handle(free(99));
    restart(&mut node);
    assert!(has_pressure(&node));
    node.handle(free(120));
    assert!(has_pressure(&node));
    node.handle(Event::DiskSpace(None));
    assert!(!has_pressure(&node));
}

#[test]
fn images_of_earlier_revisions_are_kept_until_the_service_is_removed() {
    let mut node = SingleNode::new_leader();
    node.request(Request::CreateService {
        spec_json: SPEC.into(),
        auth: None,
        existing_volumes: Vec::new(),
    })
    .unwrap();
    let id = node.core.cluster.store.services().next().unwrap().id;
    let spec_json = SPEC.replace("nginx", "caddy");
    node.request(Request::UpdateService {
        id,
        version: None,
        spec_json,
        auth: None,
    })
    .unwrap();
    assert_eq!(
        Vec::from_iter(node.core.query().images_in_use()),
        ["caddy", "nginx"]
    );
    node.request(Request::RemoveService { id, created: None })
        .unwrap();
    assert!(node.core.query().images_in_use().is_empty());
}
