//! Tests of services, their revisions and the objects that they use.

use super::cluster::SEC;
use super::*;

/// Regression: after `service rm` and `service create` with the same name, the old revisions were
/// listed and were valid rollback targets.
#[test]
fn recreated_service_has_no_history() {
    let mut node = SingleNode::new_leader();
    let first = node.publish("web", "9901/tcp/host").unwrap().id;
    let service = first.parse().unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    node.request(Request::RemoveService {
        id: service,
        created: None,
    })
    .unwrap();
    let second = node.publish("web", "9902/tcp/host").unwrap().id;
    assert!(second != first && second.parse() == Ok(service));
    assert!(
        node.core.cluster.store.revision(service, before).is_some(),
        "the old revision is kept for tasks that are still stopping"
    );
    let revisions = node.core.query().revisions(service);
    assert_eq!(revisions.len(), 1, "{revisions:?}");
    assert!(revisions[0].current && revisions[0].revision.spec_json.contains("9902"));
    let rollback = Request::RollbackService {
        id: service,
        version: None,
        to: Some(before),
    };
    assert!(matches!(
        node.request(rollback),
        Err(io::RequestError::NoPreviousSpec { .. })
    ));
    node.advance(Duration::from_secs(10));
    assert_eq!(node.core.query().revisions(service).len(), 1);
}

#[test]
fn removed_object_is_not_counted_as_record() {
    let mut node = SingleNode::new_leader();
    let kind = ObjectKind::Config;
    let before = node.core.query().cluster().records;
    let create = Request::CreateObject {
        kind,
        spec_json: r#"{"Name": "a"}"#.into(),
        data: Vec::new(),
    };
    let id = node.request(create).unwrap().id.parse().unwrap();
    assert_eq!(node.core.query().cluster().records, before + 1);
    node.request(Request::RemoveObject {
        kind,
        id,
        created: None,
    })
    .unwrap();
    let cluster = node.core.query().cluster();
    assert_eq!((cluster.records, cluster.tombstones), (before, 0));
}

#[test]
fn id_of_removed_object_does_not_refer_to_its_successor() {
    for (kind, template) in [
        (
            ObjectKind::Config,
            r#"{"ContainerSpec": {"Image": "nginx", "Configs": [{"ConfigID": "OBJECT", "ConfigName": "a", "File": {}}]}}"#,
        ),
        (
            ObjectKind::Network,
            r#"{"ContainerSpec": {"Image": "nginx"}, "Networks": [{"Target": "OBJECT"}]}"#,
        ),
    ] {
        let mut node = SingleNode::new_leader();
        let create = || Request::CreateObject {
            kind,
            spec_json: r#"{"Name": "a"}"#.into(),
            data: Vec::new(),
        };
        let first = node.request(create()).unwrap().id;
        node.request(Request::RemoveObject {
            kind,
            id: first.parse().unwrap(),
            created: None,
        })
        .unwrap();
        node.advance(Duration::from_millis(1));
        let second = node.request(create()).unwrap().id;
        assert_ne!(first, second);
        let service = |id: &str| Request::CreateService {
            spec_json: format!(
                r#"{{"Name": "web", "TaskTemplate": {}}}"#,
                template.replace("OBJECT", id)
            ),
            auth: None,
            existing_volumes: Vec::new(),
        };
        let error = node.request(service(&first)).unwrap_err();
        assert!(
            matches!(
                error,
                RequestError::ReferenceNotFound { .. } | RequestError::NotFound(_)
            ),
            "{error}"
        );
        node.request(service(&second)).unwrap();
    }
}

#[test]
fn update_without_change_replaces_previous_spec_but_not_rollback_target() {
    let mut node = SingleNode::new_leader();
    let id = node
        .request(Request::CreateService {
            spec_json: SPEC.into(),
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap()
        .id
        .parse()
        .unwrap();
    let newer = SPEC.replace("nginx", "nginx:2");
    for _ in 0..2 {
        node.request(Request::UpdateService {
            id,
            version: None,
            spec_json: newer.clone(),
            auth: None,
        })
        .unwrap();
    }
    let view = node.core.query().service(id).unwrap();
    let (previous, previous_json) = view.previous.unwrap();
    assert_eq!(
        (previous_json, view.rollback_json.as_deref()),
        (newer.clone(), Some(SPEC))
    );

    node.request(Request::RollbackService {
        id,
        version: None,
        to: Some(previous),
    })
    .unwrap();
    assert_eq!(node.core.query().service(id).unwrap().spec_json, newer);
    node.request(Request::RollbackService {
        id,
        version: None,
        to: None,
    })
    .unwrap();
    assert_eq!(node.core.query().service(id).unwrap().spec_json, SPEC);
}

/// Regression: after two failed updates, a rollback returned to the first failed revision.
#[test]
fn rollback_target_skips_paused_updates() {
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node
        .publish("web", "9901/tcp/host")
        .unwrap()
        .id
        .parse()
        .unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    for image in ["nginx:2", "nginx:3"] {
        let spec_json = SPEC.replace("nginx", image);
        node.request(Request::UpdateService {
            id: service,
            version: None,
            spec_json,
            auth: None,
        })
        .unwrap();
        let updated = node.core.cluster.store.service(service).unwrap().clone();
        assert_eq!(updated.previous, Some(before), "{image}");
        node.write_rollout(service, before, updated.current, RolloutState::Paused);
    }
}

#[test]
fn scaled_canary_release_keeps_stable_revision_for_rollback_and_backup() {
    let mut node = SingleNode::new_leader();
    let id = node
        .request(Request::CreateService {
            spec_json: SPEC.into(),
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap()
        .id
        .parse()
        .unwrap();
    let stable = node.core.cluster.store.service(id).unwrap().current;
    for replicas in [1, 2] {
        node.advance(Duration::from_millis(100));
        let fields = format!(
            r#""Labels": {{"peer.canary": "10"}}, "Mode": {{"Replicated": {{"Replicas": {replicas}}}}}"#
        );
        let spec_json = SPEC
            .replace("nginx", "nginx:2")
            .replace(r#""web""#, &format!(r#""web", {fields}"#));
        node.request(Request::UpdateService {
            id,
            version: None,
            spec_json,
            auth: None,
        })
        .unwrap();
    }
    node.advance(Duration::from_millis(100));
    assert!(
        node.core
            .cluster
            .store
            .rollout(id)
            .and_then(Rollout::active_canary)
            .is_some()
    );
    assert_eq!(
        node.core.cluster.store.service(id).unwrap().previous,
        Some(stable)
    );
    let backup =
        crate::features::cluster_backup::capture(&node.core.cluster, node.now().wall).unwrap();
    assert_eq!(backup.services[0].service.current, stable);
    node.request(Request::RollbackService {
        id,
        version: None,
        to: None,
    })
    .unwrap();
    assert_eq!(node.core.query().service(id).unwrap().spec_json, SPEC);
}

/// Regression: the error reported that the cluster's settings were missing.
#[test]
fn backup_without_current_revision_names_the_service() {
    let mut node = SingleNode::new_leader();
    let created = node.publish("web", "9901/tcp/host").unwrap();
    let id: ServiceId = created.id.parse().unwrap();
    let now = node.now();

    let current = node.core.cluster.store.service(id).unwrap().current;
    node.commit(vec![(Key::Revision(id, current), None)]);

    let Err(error) = crate::features::cluster_backup::capture(&node.core.cluster, now.wall) else {
        panic!("a backup must not lack a service's current revision");
    };
    assert!(error.to_string().contains("service web"), "{error}");
}

/// Regression: revision numbers changed between `service history` and `rollback --to`.
#[test]
fn revision_keeps_its_number_when_older_ones_are_deleted() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    let service: ServiceId = node
        .publish("web", "9901/tcp/host")
        .unwrap()
        .id
        .parse()
        .unwrap();
    node.advance(Duration::from_secs(1));

    for n in 2..=limits::MAX_REVISIONS + 5 {
        let spec_json = SPEC.replace("nginx", &format!("nginx:{n}"));
        node.request(Request::UpdateService {
            id: service,
            version: None,
            spec_json,
            auth: None,
        })
        .unwrap();
    }

    // The leader deletes old revisions after a short delay.
    node.advance(Duration::from_millis(100));
    let revisions = node.core.query().revisions(service);
    assert!(
        revisions.len() <= limits::MAX_REVISIONS + 1,
        "{}",
        revisions.len()
    );
    // The first revision is kept because the tasks still run it.
    let gap = revisions
        .windows(2)
        .find(|pair| pair[1].revision.id.number() != pair[0].revision.id.number() + 1);
    assert!(
        gap.is_some_and(|pair| pair[0].revision.id.number() == 1),
        "{revisions:?}"
    );
    let number_matches_image = |r: &view::RevisionView| {
        r.revision
            .spec_json
            .contains(&format!("nginx:{}\"", r.revision.id.number()))
    };
    assert!(
        revisions.iter().skip(1).all(number_matches_image),
        "{revisions:?}"
    );

    // Once those tasks are deleted, the leader deletes the first revision too.
    let now = node.now();
    let ClusterState { store, lease, .. } = &mut node.core.cluster;
    let deletions = store
        .tasks_of(service)
        .filter(|task| task.revision.number() == 1)
        .map(|task| (Key::Task(task.id), None))
        .collect();
    store.write(deletions, lease.held_term(now.mono).unwrap(), now);
    for _ in 0..120 {
        node.advance(Duration::from_secs(1));
    }

    let store = &node.core.cluster.store;
    let revisions = node.core.query().revisions(service);
    assert!(store.tasks_of(service).next().is_some());
    assert!(
        store
            .tasks_of(service)
            .all(|task| store.revision(service, task.revision).is_some())
    );
    assert_eq!(revisions.len(), limits::MAX_REVISIONS);
    assert!(revisions.iter().all(number_matches_image), "{revisions:?}");
}

/// Regression: the failed revision is still `current`, so returning to it started no rollout and
/// its failures were ignored.
#[test]
fn returning_to_automatically_rolled_back_revision_creates_new_revision() {
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node
        .publish("web", "9901/tcp/host")
        .unwrap()
        .id
        .parse()
        .unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    let spec_json = SPEC.replace("nginx", "nginx:2");
    node.request(Request::UpdateService {
        id: service,
        version: None,
        spec_json,
        auth: None,
    })
    .unwrap();
    let failed = node.core.cluster.store.service(service).unwrap().current;
    node.write_rollout(service, before, failed, RolloutState::RollbackCompleted);
    node.request(Request::RollbackService {
        id: service,
        version: None,
        to: Some(failed),
    })
    .unwrap();
    let current = node.core.cluster.store.service(service).unwrap().clone();
    assert!(
        current.current != failed && current.rolled_back && current.previous == Some(before),
        "{current:?}"
    );
    assert!(
        node.core
            .cluster
            .store
            .revision(service, current.current)
            .unwrap()
            .spec_json
            .contains("nginx:2")
    );
}

/// A crash must not leave some services with the new object and others with the old object, or
/// leave the new object unused.
#[test]
fn object_rotation_updates_all_services_atomically() {
    let mut node = SingleNode::new_leader();
    let object = |name: &str| format!(r#"{{"Name": "{name}"}}"#);
    let created = node.request(Request::CreateObject {
        kind: ObjectKind::Config,
        spec_json: object("motd"),
        data: b"1".to_vec(),
    });
    let old_id = created.unwrap().id;
    let old: ObjectId = old_id.parse().unwrap();
    let spec_with_config = |name: &str| {
        format!(
            r#"{{"Name": "{name}", "TaskTemplate": {{"ContainerSpec": {{"Image": "nginx", "Configs": [
                {{"ConfigID": "{old_id}", "ConfigName": "motd", "File": {{"Name": "/motd", "UID": "7"}}}}]}}}}}}"#
        )
    };
    for name in ["a", "b"] {
        node.request(Request::CreateService {
            spec_json: spec_with_config(name),
            auth: Some("login".into()),
            existing_volumes: Vec::new(),
        })
        .unwrap();
    }
    node.request(Request::CreateService {
        spec_json: SPEC.into(),
        auth: None,
        existing_volumes: Vec::new(),
    })
    .unwrap();

    // The whole request fails if any part is invalid.
    let rotate = |name: &str, ids: &[ObjectId]| Request::RotateObject {
        kind: ObjectKind::Config,
        old: ids.iter().copied().collect(),
        spec_json: object(name),
        data: b"2".to_vec(),
    };
    let missing = ObjectId::from_name(ClusterId::from_u128(7), ObjectKind::Config, "nothing");
    assert!(matches!(
        node.request(rotate("motd.v2", &[old, missing])),
        Err(RequestError::NotFound(_))
    ));
    assert!(matches!(
        node.request(rotate("motd", &[old])),
        Err(RequestError::AlreadyExists(_))
    ));
    assert_eq!(node.core.query().objects(ObjectKind::Config).len(), 1);

    let applied = node.core.query().log_status().applied_index;
    node.request(rotate("motd.v2", &[old])).unwrap();
    assert_eq!(
        node.core.query().log_status().applied_index,
        applied + 1,
        "the object, two services and their revisions are one entry"
    );
    let files = |name: &str| {
        let services = node.core.query().services();
        let view = services
            .iter()
            .find(|view| view.service.name == name)
            .unwrap();
        view.spec
            .task
            .container
            .files
            .iter()
            .map(|f| (f.name.clone(), f.target.clone(), f.uid))
            .collect::<Vec<_>>()
    };
    for name in ["a", "b"] {
        assert_eq!(files(name), [("motd.v2".to_owned(), "/motd".to_owned(), 7)]);
    }
    assert!(files("web").is_empty());
}

#[test]
fn refused_update_keeps_the_credentials() {
    let mut node = SingleNode::new_leader();
    let create = Request::CreateService {
        spec_json: SPEC.into(),
        auth: Some("first".into()),
        existing_volumes: Vec::new(),
    };
    let created = node.request(create).unwrap();
    let id: ServiceId = created.id.parse().unwrap();
    let update = |spec_json: String, auth: &str| Request::UpdateService {
        id,
        version: Some(created.index),
        spec_json,
        auth: Some(auth.into()),
    };

    let changed = SPEC.replace("nginx", "nginx:2");
    node.request(update(SPEC.replace("web", "other"), "invalid"))
        .unwrap_err();
    node.request(update(changed.clone(), "winner")).unwrap();
    node.request(update(changed, "loser")).unwrap_err();

    let keyring = node.core.query().keyring();
    let context = crate::features::trust::sealing::auth_context(id);
    let mut stored = BTreeSet::new();
    for view in node.core.query().revisions(id) {
        let sealed = view.revision.registry_auth.as_ref().unwrap();
        stored.insert(keyring.open(&context, sealed).unwrap());
    }
    assert_eq!(stored, [b"first".to_vec(), b"winner".to_vec()].into());
}

#[test]
fn new_credentials_alone_create_no_revision() {
    let mut node = SingleNode::new_leader();
    let spec = SPEC.replace("web", "private");
    let create = Request::CreateService {
        spec_json: spec.clone(),
        auth: Some("old".into()),
        existing_volumes: Vec::new(),
    };
    let id: ServiceId = node.request(create).unwrap().id.parse().unwrap();
    let before = node.core.query().revisions(id);
    // The docker CLI sends the same spec with a different JSON encoding.
    let reencoded = spec.replace(
        r#"{"Name": "private","#,
        r#"{"Labels": null, "Name":"private","#,
    );
    assert_ne!(reencoded, spec);
    let refresh = |auth: &str| Request::UpdateService {
        id,
        version: None,
        spec_json: reencoded.clone(),
        auth: Some(auth.into()),
    };
    node.request(refresh("new")).unwrap();
    let after = node.core.query().revisions(id);
    assert_eq!(after.len(), 1);
    assert_eq!(
        after[0].revision.id, before[0].revision.id,
        "the revision is unchanged"
    );
    let sealed = after[0].revision.registry_auth.as_ref().unwrap();
    assert_eq!(
        node.core
            .query()
            .keyring()
            .open(&crate::features::trust::sealing::auth_context(id), sealed)
            .unwrap(),
        b"new"
    );
    // Together with any other change, new credentials do create a revision.
    let image = Request::UpdateService {
        id,
        version: None,
        spec_json: spec.replace("nginx", "nginx:2"),
        auth: Some("newer".into()),
    };
    node.request(image).unwrap();
    assert_eq!(node.core.query().revisions(id).len(), 2);
}

#[test]
fn credentials_do_not_follow_a_service_to_another_registry() {
    let mut node = SingleNode::new_leader();
    let spec = |image: &str| SPEC.replace("web", "private").replace("nginx", image);
    let create = Request::CreateService {
        spec_json: spec("a.example/app:1"),
        auth: Some("for a".into()),
        existing_volumes: Vec::new(),
    };
    let id: ServiceId = node.request(create).unwrap().id.parse().unwrap();

    for (image, expected) in [
        ("a.example/app:2", Some("for a")),
        ("b.example/app:2", None),
    ] {
        let update = Request::UpdateService {
            id,
            version: None,
            spec_json: spec(image),
            auth: None,
        };
        node.request(update).unwrap();

        let query = node.core.query();
        let revision = query.service(id).unwrap().service.current;
        assert_eq!(query.registry_auth(id, revision).as_deref(), expected);
    }
}

#[test]
fn service_with_too_many_bytes_of_configs_is_refused() {
    let mut node = SingleNode::new_leader();
    let spec_json = r#"{"Name": "big"}"#.to_owned();
    let data = vec![0; 1_000_000];
    let id = node
        .request(Request::CreateObject {
            kind: ObjectKind::Config,
            spec_json,
            data,
        })
        .unwrap()
        .id;
    let mut create = |count: usize| {
        let config = |n| {
            format!(r#"{{"ConfigID": "{id}", "ConfigName": "big", "File": {{"Name": "f{n}"}}}}"#)
        };
        let configs = (0..count).map(config).collect::<Vec<_>>().join(",");
        let spec_json = SPEC.replace(r#""Image""#, &format!(r#""Configs": [{configs}], "Image""#));
        node.request(Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        })
    };
    let error = create(17).unwrap_err().to_string();
    assert!(
        error.contains("17000000 bytes, more than the 16777216 allowed"),
        "{error}"
    );
    create(16).unwrap();
}

#[test]
fn service_lookup_returns_only_candidates() {
    let mut node = SingleNode::new_leader();
    let web = node.publish("web", "9901/tcp/host").unwrap().id;
    node.publish("db", "9902/tcp/host").unwrap();
    let query = node.core.query();
    let found = |reference: &str| -> Vec<String> {
        query
            .find_services(reference)
            .into_iter()
            .filter_map(|id| Some(query.service(id)?.service.name))
            .collect()
    };
    for reference in ["web", &web, &web[..12]] {
        assert_eq!(found(reference), ["web"], "{reference}");
    }
    assert!(found("my_web").is_empty());
}

#[test]
fn changed_tasks_are_listed_until_another_record_changes() {
    let mut node = SingleNode::new_leader();
    node.core.enable_event_recording(node.now());
    let start = node.core.change_count();
    node.create(1);
    node.advance(Duration::from_secs(1));
    assert_eq!(node.core.query().tasks_changed_since(start), None);
    let before = node.core.change_count();
    let task = node.core.query().tasks()[0].task.id;
    node.core.changes.record_changed(&Key::TaskStatus(task));
    assert_eq!(
        node.core.query().tasks_changed_since(before),
        Some([task].into())
    );
    assert_eq!(
        node.core.query().tasks_changed_since(before + 1),
        Some([].into())
    );
    node.core.changes.liveness_changed(ME);
    assert_eq!(node.core.query().tasks_changed_since(before), None);
}

#[test]
fn removal_of_removed_object_spares_its_successor() {
    let mut node = SingleNode::new_leader();
    let kind = ObjectKind::Config;
    let create = || Request::CreateObject {
        kind,
        spec_json: r#"{"Name": "a"}"#.into(),
        data: Vec::new(),
    };
    let id = node.request(create()).unwrap().id.parse().unwrap();
    let created = Some(node.core.cluster.store.object(kind, id).unwrap().created);
    let remove = || Request::RemoveObject { kind, id, created };
    node.request(remove()).unwrap();

    node.advance(Duration::from_millis(1));
    node.request(create()).unwrap();

    let result = node.request(remove());
    assert!(matches!(result, Err(io::RequestError::NotFound(_))));
}

#[test]
fn removal_of_removed_service_spares_its_successor() {
    let mut node = SingleNode::new_leader();
    let published = node.publish("web", "9901/tcp/host").unwrap();
    let id = published.id.parse().unwrap();
    let created = Some(node.core.cluster.store.service(id).unwrap().created);
    let remove = || Request::RemoveService { id, created };
    node.request(remove()).unwrap();

    node.advance(Duration::from_millis(1));
    node.publish("web", "9901/tcp/host").unwrap();

    let result = node.request(remove());
    assert!(matches!(result, Err(io::RequestError::NotFound(_))));
}

/// Regression: every update replaced a task that had no node, which left tombstones.
#[test]
fn pending_task_survives_label_update_but_not_constraint_update() {
    let spec = |label: &str, hostname: &str| {
        let placement = format!(r#""Placement": {{"Constraints": ["node.hostname=={hostname}"]}}"#);
        let fields = format!(r#""Labels": {{"a": "{label}"}}, "TaskTemplate": {{{placement}, "#);
        SPEC.replace(r#""TaskTemplate": {"#, &fields)
    };
    let mut cluster = Cluster::new(&[peer_model::trust::Role::Full]);
    let create = Request::CreateService {
        spec_json: spec("1", "absent"),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id: ServiceId = cluster.request(0, create).unwrap().id.parse().unwrap();
    let update = |spec_json| Request::UpdateService {
        id,
        version: None,
        spec_json,
        auth: None,
    };
    cluster.run_until(|cluster| cluster.store(0).tasks().count() == 1);
    let pending = cluster.store(0).tasks().next().unwrap().clone();
    assert_eq!(pending.node, None);

    cluster.request(0, update(spec("2", "absent"))).unwrap();
    cluster.run(5 * SEC);
    assert_eq!(Vec::from_iter(cluster.store(0).tasks()), [&pending]);

    cluster.request(0, update(spec("2", "node0"))).unwrap();
    cluster.run_until(|cluster| cluster.store(0).tasks().any(|task| task.node.is_some()));
}

#[test]
fn verdict_on_earlier_change_is_hidden_until_leader_has_planned() {
    use peer_api_types::VerdictState;

    let mut node = SingleNode::new_leader();
    let spec_json = SPEC.replacen('{', r#"{"Mode": {"Replicated": {"Replicas": 0}}, "#, 1);
    let request = Request::CreateService {
        spec_json,
        auth: None,
        existing_volumes: Vec::new(),
    };
    assert_eq!(node.request(request).unwrap().revision, Some(1));
    node.advance(Duration::from_millis(100));

    let mut service = node.core.cluster.store.services().next().unwrap().clone();
    let id = service.id;
    let verdict = |node: &SingleNode| {
        node.core
            .query()
            .service(id)
            .unwrap()
            .progress
            .rollout
            .state
    };
    assert_eq!(verdict(&node), VerdictState::Converged);

    // The record arrives as it does on a follower, without a plan.
    service.updated = WallTime(service.updated.0 + 1);
    let now = node.now();
    let cluster = &mut node.core.cluster;
    let term = cluster.lease.held_term(now.mono).unwrap();
    let stamp = entries::next_stamp(term, cluster, now);
    let changes = vec![(Key::Service(id), Some(Value::Service(service)))];
    let changes = entries::encode_changes(changes, stamp, 0);
    cluster
        .store
        .apply_ordered(entries::decode_records(&changes));

    assert_eq!(verdict(&node), VerdictState::InProgress);
}
