//! Tests of rejected input, of the size limits of an entry, and of the growth of the store.

use super::*;
use peer_model::record::Hlc;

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
        options: RequestOptions::default(),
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
        options: RequestOptions::default(),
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

fn create_config(name: &str, bytes: usize) -> Request {
    Request::CreateObject {
        kind: ObjectKind::Config,
        spec_json: format!(r#"{{"Name": "{name}"}}"#),
        data: vec![b'x'; bytes],
    }
}

#[test]
fn oversized_command_is_refused_without_an_entry() {
    let mut node = SingleNode::new_leader();
    let status = node.core.query().log_status();

    let refusal = node.request(create_config("big", limits::MAX_ENTRY_BYTES));

    assert!(
        matches!(refusal, Err(RequestError::ChangeTooLarge { .. })),
        "{refusal:?}"
    );
    assert_eq!(node.core.query().log_status().last_index, status.last_index);
}

#[test]
fn small_command_with_oversized_changes_is_refused_entirely() {
    let mut node = SingleNode::new_leader();
    let old = node.request(create_config("motd", 1)).unwrap().id;
    for number in 0..8 {
        let file = serde_json::json!({"Name": "/motd"});
        let container = serde_json::json!({
            "Image": "nginx",
            "Args": ["x".repeat(500_000)],
            "Configs": [{"ConfigID": old, "ConfigName": "motd", "File": file}],
        });
        let spec = serde_json::json!({
            "Name": format!("web{number}"),
            "TaskTemplate": {"ContainerSpec": container},
        });
        let spec_json = spec.to_string();
        node.request(Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap();
    }

    let refusal = node.request(Request::RotateObject {
        kind: ObjectKind::Config,
        old: [old.parse().unwrap()].into(),
        spec_json: r#"{"Name": "motd.v2"}"#.into(),
        data: b"2".to_vec(),
    });

    assert!(
        matches!(refusal, Err(RequestError::ChangeTooLarge { .. })),
        "{refusal:?}"
    );
    assert_eq!(node.core.query().objects(ObjectKind::Config).len(), 1);
    assert_eq!(node.core.cluster.store.all_revisions().count(), 8);
}

#[test]
fn oversized_reply_is_abridged() {
    let mut node = SingleNode::new_leader();
    let keys = &mut node.core.cluster.keys;
    let receipt = io::WriteReceipt {
        id: "web".into(),
        index: Hlc(1),
        revision: None,
        warnings: vec![io::Warning::new(io::WarningCode::General, "x".repeat(100)); 1_000],
    };
    let error = RequestError::ImageInUse {
        name: "app".into(),
        services: vec!["\u{1f600}".repeat(20); 1_000],
    };

    let fingerprint = io::Fingerprint {
        route: [0xff; 16],
        content: Some([0xff; 16]),
    };

    for is_confidential in [false, true] {
        let bytes = entries::encode_reply(Ok(receipt.clone()), is_confidential, keys);
        let bytes = entries::add_fingerprint(bytes, Some(fingerprint), keys);
        assert!(bytes.len() <= limits::MAX_REPLY_BYTES, "{}", bytes.len());
        let stored = entries::decode_reply(&bytes, Some(fingerprint), keys)
            .unwrap()
            .unwrap();
        assert_eq!(stored.id, receipt.id);
        assert!((50..1_000).contains(&stored.warnings.len()));

        let bytes = entries::encode_reply(Err(error.clone()), is_confidential, keys);
        let bytes = entries::add_fingerprint(bytes, Some(fingerprint), keys);
        assert!(bytes.len() <= limits::MAX_REPLY_BYTES, "{}", bytes.len());
        let stored = entries::decode_reply(&bytes, Some(fingerprint), keys)
            .unwrap()
            .unwrap_err();
        assert!(
            stored.to_string().starts_with("image app is in use"),
            "{stored}"
        );
    }
}

/// Regression: every update left tombstones for a day, so memory and disk use kept growing.
#[test]
fn records_and_disk_level_off_under_many_updates() {
    let mut node = SingleNode::new_leader();

    // The engine lets the task be placed. Every update would replace a task without a node.
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    let id: ServiceId = node
        .request(create_service("web"))
        .unwrap()
        .id
        .parse()
        .unwrap();

    // Each round overwrites the whole audit log and the whole table of replies.
    let mut sizes = Vec::new();
    for _ in 0..2 {
        for number in 0..limits::MAX_AUDIT_ENTRIES + 100 {
            let labels = format!(r#"{{"Labels": {{"n": "{number}"}}, "#);
            let request = Request::UpdateService {
                id,
                version: None,
                spec_json: SPEC.replacen('{', &labels, 1),
                auth: None,
            };
            let id = node.next_request_id();
            node.mono = node.mono + Duration::from_millis(5);
            node.handle(Event::Request {
                id,
                request,
                options: with_actor(),
            });
            assert!(matches!(node.replies.pop(), Some((_, Ok(_)))));
        }
        (0..15).for_each(|_| node.advance(Duration::from_secs(1)));

        let view = node.core.query().cluster();
        assert_eq!(view.tombstones, 0);
        sizes.push((view.records, node.disk.len()));
    }

    let [(records, disk_keys), (later_records, later_disk_keys)] = sizes[..] else {
        unreachable!()
    };
    assert_eq!(later_records, records);
    // The table of replies has no row for the leader's own entries, whose number varies.
    assert!(later_disk_keys <= disk_keys + 20, "{sizes:?}");
}
