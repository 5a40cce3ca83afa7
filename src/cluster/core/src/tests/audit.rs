//! Tests of the audit log's writes and bounds.

use super::*;
use peer_model::audit::Actor;

fn audited(node: &mut SingleNode, request: Request) {
    let actor = Some(Actor {
        client: "ann\x1b[2J".into(),
        source: "socket".into(),
    });
    let id = node.next_request_id();
    node.handle(Event::Request {
        id,
        request,
        options: RequestOptions {
            actor,
            ..RequestOptions::default()
        },
    });
}

fn wait(node: &mut SingleNode, seconds: u64) {
    (0..seconds).for_each(|_| node.advance(Duration::from_secs(1)));
}

#[test]
fn entry_is_in_same_disk_write_as_change_and_rejected_request_has_none() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    for _ in 0..2 {
        audited(&mut node, create_service("web"));
    }

    // The first write stores the entry, and the next one applies it.
    node.complete_writes();
    let written = node.unfinished_writes.clone();
    node.auto_persist = true;
    node.complete_writes();
    assert!(
        matches!(node.replies[..], [(_, Ok(_)), (_, Err(_))]),
        "{:?}",
        node.replies
    );

    let [entry] = &node.core.query().audit_log(WallTime(0))[..] else {
        panic!("expected one entry")
    };
    assert_eq!(
        (&*entry.action, &*entry.object, entry.revision),
        ("service.create", "web", Some(1))
    );
    assert_eq!(
        (&*entry.actor.client, &*entry.hostname),
        ("ann\u{fffd}[2J", "one")
    );
    let service = node.core.query().services()[0].service.id;
    assert_eq!(
        node.core.query().revisions(service)[0]
            .revision
            .author
            .as_ref(),
        Some(&entry.actor)
    );
    let keys = [Key::Audit(entry.id), Key::Service(service)]
        .map(|key| codec::encode_with_prefix(b'r', &key));
    assert!(
        written
            .iter()
            .any(|(_, written)| keys.iter().all(|key| written.contains(key)))
    );
}

#[test]
fn entry_shows_wall_clock_when_hybrid_clock_is_ahead() {
    let mut node = SingleNode::new_leader();
    let now = node.now();
    node.core.cluster.store.next_timestamp(Now {
        wall: WallTime(now.wall.0 + 3_600_000),
        ..now
    });
    audited(&mut node, Request::RecordBackup);
    assert_eq!(node.core.query().audit_log(now.wall)[0].time, now.wall);
    assert_eq!(node.core.query().audit_log(WallTime(now.wall.0 + 1)), []);
}

#[test]
fn leave_of_last_node_is_audited() {
    let mut node = SingleNode::new_leader();
    audited(&mut node, Request::Leave);

    let entries = node.core.query().audit_log(WallTime(0));
    assert_eq!(entries.last().unwrap().action, "node.leave");
}

#[test]
fn leader_deletes_oldest_entries_by_count_and_by_age() {
    let mut node = SingleNode::new_leader();
    audited(
        &mut node,
        Request::CreateService {
            spec_json: SPEC.into(),
            auth: None,
            existing_volumes: Vec::new(),
        },
    );
    wait(&mut node, 1);
    (0..limits::MAX_AUDIT_ENTRIES).for_each(|_| audited(&mut node, Request::RecordBackup));
    wait(&mut node, 15);
    let entries = node.core.query().audit_log(WallTime(0));
    assert_eq!(entries.len(), limits::MAX_AUDIT_ENTRIES);
    assert!(entries.iter().all(|entry| entry.action == "cluster.backup"));

    node.advance(limits::AUDIT_RETENTION);
    audited(&mut node, Request::RecordBackup);
    wait(&mut node, 30);
    assert_eq!(node.core.cluster.store.audit_count(), 1);
}

#[test]
fn container_accesses_do_not_displace_changes() {
    use crate::state::io::ContainerAccess;
    let mut node = SingleNode::new_leader();
    let access = |access| Request::RecordContainerAccess {
        access,
        slot: "web.1".to_owned(),
        detail: String::new(),
    };
    audited(&mut node, Request::RecordBackup);
    (0..600).for_each(|_| audited(&mut node, access(ContainerAccess::Exec)));
    (0..limits::MAX_AUDIT_ENTRIES)
        .for_each(|_| audited(&mut node, access(ContainerAccess::Inspect)));
    wait(&mut node, 15);
    let entries = node.core.query().audit_log(WallTime(0));
    let count = |action| {
        entries
            .iter()
            .filter(|entry| entry.action == action)
            .count()
    };
    assert_eq!(
        (
            entries.len(),
            count("cluster.backup"),
            count("container.exec")
        ),
        (limits::MAX_AUDIT_ENTRIES, 1, 600)
    );
    assert_eq!(entries.last().unwrap().object, "web.1");
}
