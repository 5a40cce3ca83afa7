//! Tests of the sealed values in records.

use super::*;
use peer_model::secrets::FileContent;
use peer_model::tasks::{DesiredState, Task};
use serde_json::json;

fn spec_with(env: &[&str], container: serde_json::Value) -> String {
    let mut spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("nginx");
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(env);
    spec::CanonicalSpec::parse(&spec.to_string())
        .unwrap()
        .to_string()
}

/// Creates a secret, and a service with that secret, an environment and credentials. Every value
/// contains "hunter".
fn deploy(node: &mut SingleNode) -> (ServiceId, String) {
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    let kind = ObjectKind::Secret;
    let spec_json = r#"{"Name":"token"}"#.to_owned();
    let secret = node
        .request(Request::CreateObject {
            kind,
            spec_json,
            data: b"hunter1".to_vec(),
        })
        .unwrap()
        .id;
    let file = json!({"Name": "token", "UID": "0", "GID": "0", "Mode": 292});
    let spec_json = spec_with(
        &["A=hunter2"],
        json!({"Secrets": [{"SecretID": secret, "SecretName": "token", "File": file}]}),
    );
    let create = Request::CreateService {
        spec_json: spec_json.clone(),
        auth: Some("hunter3".into()),
        existing_volumes: Vec::new(),
    };
    let id = node.request(create).unwrap().id.parse().unwrap();
    node.advance(Duration::from_secs(1));
    (id, spec_json)
}

fn update(node: &mut SingleNode, id: ServiceId, spec_json: &str) -> Reply {
    node.request(Request::UpdateService {
        id,
        version: None,
        spec_json: spec_json.to_owned(),
        auth: None,
    })
}

fn rotate(node: &mut SingleNode) {
    let generation = node.core.query().key_generation();
    node.request(Request::RotateClusterKey).unwrap();
    assert_eq!(node.core.query().key_generation(), generation + 1);
}

#[test]
fn values_are_sealed_on_disk_and_plaintext_in_views_and_engine_operations() {
    let mut node = SingleNode::new_leader();
    let (id, spec_json) = deploy(&mut node);
    let Some((op, EngineOp::Pull { auth, .. })) = node.ops.pop() else {
        panic!("{:?}", node.ops)
    };
    assert_eq!(auth.as_deref(), Some("hunter3"));
    node.handle(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
    let Some((_, EngineOp::Create(plan))) = node.ops.pop() else {
        panic!("{:?}", node.ops)
    };
    assert_eq!(plan.env, ["A=hunter2"]);
    assert_eq!(
        plan.files[0].content,
        FileContent::Plain(b"hunter1".to_vec())
    );
    assert!(
        !node
            .disk
            .values()
            .any(|bytes| bytes.windows(6).any(|window| window == b"hunter"))
    );

    rotate(&mut node);
    let boot = Boot {
        durable: node.disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    let core = Core::boot(boot, node.now()).unwrap();
    assert_eq!(core.query().service(id).unwrap().spec_json, spec_json);
    assert_eq!(core.query().revisions(id)[0].revision.spec_json, spec_json);
    assert_eq!(
        core.query().tasks()[0].spec_json.as_deref(),
        Some(spec_json.as_str())
    );
    assert_eq!(
        core.query().objects(ObjectKind::Secret)[0].object.data,
        b"hunter1"
    );
}

#[test]
fn update_after_rotation_replaces_tasks_only_if_environment_differs() {
    let mut node = SingleNode::new_leader();
    let (id, spec_json) = deploy(&mut node);
    let first = node.core.query().service(id).unwrap().spec;
    rotate(&mut node);
    update(&mut node, id, &spec_json).unwrap();
    assert_eq!(node.core.query().revisions(id).len(), 1);
    for (env, needs_replacement) in [("hunter2", false), ("hunter4", true), ("hunter2", false)] {
        update(
            &mut node,
            id,
            &spec::with_replicas(&spec_json.replace("hunter2", env), 2),
        )
        .unwrap();
        assert_eq!(
            node.core
                .query()
                .service(id)
                .unwrap()
                .spec
                .needs_replacement(&first),
            needs_replacement,
            "{env}"
        );
    }
}

#[test]
fn spec_with_placeholder_is_refused() {
    let mut node = SingleNode::new_leader();
    let (id, _) = deploy(&mut node);
    let stored = node
        .core
        .cluster
        .store
        .revisions(id)
        .next()
        .unwrap()
        .spec_json
        .clone();
    assert_eq!(
        update(&mut node, id, &stored).unwrap_err().field(),
        Some("TaskTemplate.ContainerSpec.Env")
    );
}

#[test]
fn rejection_of_nameless_variable_omits_its_value() {
    let mut node = SingleNode::new_leader();
    let (id, _) = deploy(&mut node);
    update(&mut node, id, &spec_with(&["=hunter5"], json!({}))).unwrap();
    let is_rejected = |node: &SingleNode| {
        node.core
            .cluster
            .store
            .statuses()
            .any(|s| s.error.contains("has no name"))
    };
    for _ in 0..30 {
        node.advance(Duration::from_millis(200));
    }
    assert!(is_rejected(&node), "{:?}", node.core.query().tasks());
    assert!(
        !node
            .disk
            .values()
            .any(|bytes| bytes.windows(6).any(|window| window == b"hunter"))
    );
}

#[test]
fn rotations_keep_one_key_record_and_the_metrics_token() {
    let mut node = SingleNode::new_leader();
    let token = node.core.query().metrics_token().unwrap();
    (0..5).for_each(|_| rotate(&mut node));
    assert_eq!(node.core.cluster.store.cluster_keys().count(), 1);
    assert_eq!(node.core.query().metrics_token(), Ok(token.clone()));
    assert!(node.core.query().is_metrics_token(&token) && !node.core.query().is_metrics_token(""));
}

#[test]
fn data_keys_are_only_for_live_tasks_that_a_leader_assigned_to_the_sender() {
    let mut node = SingleNode::new_leader();
    deploy(&mut node);
    let now = node.now();
    let term = node.core.cluster.lease.held_term(node.mono).unwrap();
    let cluster = &mut node.core.cluster;
    let task = cluster.store.tasks().next().unwrap().clone();
    assert_eq!(cluster.data_keys_for(ME, &[task.id]).len(), 3);
    assert_eq!(cluster.data_keys_for(NodeId::from_u128(2), &[task.id]), []);
    let provisional = Task {
        is_provisional: true,
        is_canary: false,
        ..task.clone()
    };
    let cases = [
        (
            Task {
                desired: DesiredState::Shutdown,
                ..task.clone()
            },
            term,
        ),
        (provisional.clone(), term),
        (
            Task {
                id: TaskId::from_u128(5),
                ..provisional
            },
            Term::ZERO,
        ),
    ];
    for (task, term) in cases {
        cluster.store.write(
            vec![(Key::Task(task.id), Some(Value::Task(task.clone())))],
            term,
            now,
        );
        assert_eq!(cluster.data_keys_for(ME, &[task.id]), [], "{task:?}");
    }
}
