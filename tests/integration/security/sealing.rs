//! Attacks on sealed values: with a removed node's keys, from a worker, and on a worker's disk.

use crate::support::agent::{
    RunningAgent, config, start, start_members, start_on, start_with_config,
};
use crate::support::{files_contain, net, wait_until};
use peer_agent::AgentConfig;
use peer_core::Core;
use peer_core::io::Request;
use peer_engine::DemoEngine;
use peer_model::engine::{ContainerOwner, ContainerState};
use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_model::secrets::ObjectKind;
use peer_model::tasks::TaskPhase;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_transport::NetEvent;
use serde_json::{Value, json};
use std::path::Path;

/// Every confidential value in these tests contains this text.
const MARKER: &str = "hunter";

async fn create_object(node: &RunningAgent, kind: ObjectKind, spec: Value, data: &str) -> String {
    node.request(Request::CreateObject {
        kind,
        spec_json: spec.to_string(),
        data: data.into(),
    })
    .await
    .unwrap()
    .id
}

/// Creates a service on `target` with a secret, a config, an environment and credentials. The
/// config is a template that includes the environment. Returns the task.
async fn deploy(node: &RunningAgent, name: &str, target: NodeId) -> TaskId {
    // A sealed field needs the protocol version of each member.
    node.wait_until("the target is described", move |core| {
        let view = core.query().node(target);
        view.is_some_and(|view| view.description.is_some())
    })
    .await;

    let secret = create_object(
        node,
        ObjectKind::Secret,
        json!({"Name": name}),
        "hunter-secret",
    )
    .await;
    let template = json!({"Name": name, "Templating": {"Name": "golang"}});
    let config = create_object(
        node,
        ObjectKind::Config,
        template,
        r#"hunter-config {{env "A"}}"#,
    )
    .await;

    let file = |name: &str| json!({"Name": name, "UID": "0", "GID": "0", "Mode": 292});
    let container = json!({
        "Image": "demo/greeter:1",
        "Env": ["A=hunter-env"],
        "Args": ["hunter-argument"],
        "Labels": {peer_model::spec::SEALED_LABEL: r#"["Args"]"#},
        "Secrets": [{"SecretID": secret, "SecretName": name, "File": file("/secret")}],
        "Configs": [{"ConfigID": config, "ConfigName": name, "File": file("/config")}],
    });
    let task = json!({
        "ContainerSpec": container,
        "Placement": {"Constraints": [format!("node.id=={target}")]},
        "RestartPolicy": {"Delay": 1_000_000},
    });
    let spec_json = json!({"Name": name, "TaskTemplate": task}).to_string();
    node.request(Request::CreateService {
        spec_json,
        auth: Some("hunter-auth".into()),
        existing_volumes: Vec::new(),
    })
    .await
    .unwrap();

    let name = name.to_owned();
    let find = move |core: &Core| {
        let mut tasks = core.query().tasks().into_iter();
        tasks
            .find(|view| view.service_name == name && view.task.node == Some(target))
            .map(|view| view.task.id)
    };
    let is_assigned = find.clone();
    node.wait_until("the task is assigned", move |core| {
        is_assigned(core).is_some()
    })
    .await;
    node.query(find).await.unwrap()
}

async fn worker_config(dir: &Path, founder: &RunningAgent) -> AgentConfig {
    AgentConfig {
        join: Some(founder.join_target_as(Role::Worker).await),
        ..config(dir, 2)
    }
}

async fn wait_until_running(node: &RunningAgent, task: TaskId) {
    let is_running = move |core: &Core| {
        core.inspect()
            .store()
            .status(task)
            .is_some_and(|s| s.phase == TaskPhase::Running)
    };
    node.wait_until("the task runs", is_running).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_nodes_keys_open_old_secrets_but_no_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let old = create_object(
        &node1,
        ObjectKind::Secret,
        json!({"Name": "old"}),
        "hunter-old",
    )
    .await;
    node2
        .wait_until("the node has the key", |core| {
            core.query().keyring().derive(b"").is_ok()
        })
        .await;

    let stolen = node2.query(|core| core.query().keyring()).await;
    let removed = node2.id();
    node2.agent.kill().await;
    node1
        .request(Request::RemoveNode {
            id: removed,
            force: true,
        })
        .await
        .unwrap();

    let new = create_object(
        &node1,
        ObjectKind::Secret,
        json!({"Name": "new"}),
        "hunter-new",
    )
    .await;
    assert_eq!(node1.query(|core| core.query().key_generation()).await, 2);

    let open_with_stolen_keys = async |id: &str| {
        let id: ObjectId = id.parse().unwrap();
        let sealed = node1
            .query(move |core| {
                core.inspect()
                    .store()
                    .object(ObjectKind::Secret, id)
                    .cloned()
            })
            .await;
        stolen.open(
            &[&b"secret"[..], &id.as_u128().to_be_bytes()].concat(),
            &sealed.unwrap().data,
        )
    };
    assert_eq!(open_with_stolen_keys(&old).await.unwrap(), b"hunter-old");
    assert_eq!(
        open_with_stolen_keys(&new).await,
        Err(peer_crypto::SealError::NoKey)
    );

    let node3 = start(dir.path(), 3, Some(node1.join_target().await)).await;
    let opens_both = |core: &Core| {
        let secrets = core.query().objects(ObjectKind::Secret);
        secrets
            .iter()
            .filter(|view| view.object.data.starts_with(MARKER.as_bytes()))
            .count()
            == 2
    };
    node3
        .wait_until("a new node opens both secrets", opens_both)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_runs_its_task_but_stores_no_value_and_keeps_container_without_full_node() {
    let dir = tempfile::tempdir().unwrap();
    let founder = start(dir.path(), 1, None).await;
    let engine = DemoEngine::new().on_host("node2");
    let worker = start_on(&engine, worker_config(dir.path(), &founder).await).await;

    let task = deploy(&founder, "visible-name", worker.id()).await;
    wait_until_running(&founder, task).await;
    assert_eq!(engine.file(task, "/secret").unwrap(), b"hunter-secret");
    assert_eq!(
        engine.file(task, "/config").unwrap(),
        b"hunter-config hunter-env"
    );

    assert!(
        worker
            .query(|core| core.query().keyring().ids().is_empty())
            .await
    );

    let token = founder
        .query(|core| core.query().metrics_token())
        .await
        .unwrap();
    let sent = token.clone();
    assert!(
        worker
            .query(move |core| core.query().is_metrics_token(&sent)
                && core.query().metrics_token().is_err())
            .await
    );

    let owner = ContainerOwner {
        cluster: worker.query(|core| core.query().cluster().id).await,
        node: worker.id(),
    };
    let before = engine.containers(owner);
    founder.agent.kill().await;
    worker.agent.kill().await;

    assert!(
        files_contain(&worker.config.data_dir, "visible-name"),
        "the search must be able to find a record"
    );
    for config in [&worker.config, &founder.config] {
        assert!(
            !files_contain(&config.data_dir, MARKER) && !files_contain(&config.data_dir, &token)
        );
    }

    let worker = start_on(
        &engine,
        AgentConfig {
            join: None,
            ..worker.config
        },
    )
    .await;
    let is_adopted = move |core: &Core| core.inspect().current_container(task).is_some();
    worker
        .wait_until("the worker adopts the container", is_adopted)
        .await;
    assert!(matches!(before[0].state, ContainerState::Running { .. }));
    assert_eq!(engine.containers(owner), before);

    assert!(engine.kill(task));
    let shows_reason = move |core: &Core| {
        core.inspect()
            .store()
            .status(task)
            .is_some_and(|status| status.message.starts_with("waiting for a full node"))
    };
    worker
        .wait_until("the next attempt waits for its keys", shows_reason)
        .await;

    let _founder = start_with_config(founder.config).await;
    // The founder may have crashed before it stored the worker's address. It then replaces the
    // task.
    let running = || {
        let containers = engine.containers(owner).into_iter();
        containers
            .filter(|container| matches!(container.state, ContainerState::Running { .. }))
            .collect::<Vec<_>>()
    };
    wait_until("a new container runs", async || {
        running().iter().any(|new| new.id != before[0].id)
    })
    .await;
    assert_eq!(
        engine.file(running()[0].task, "/config").unwrap(),
        b"hunter-config hunter-env"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_worker_gets_only_the_keys_of_its_own_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let founder = start(dir.path(), 1, None).await;
    let worker = start_on(
        &DemoEngine::new(),
        worker_config(dir.path(), &founder).await,
    )
    .await;

    let own = deploy(&founder, "own", worker.id()).await;
    let other = deploy(&founder, "other", founder.id()).await;
    wait_until_running(&founder, own).await;

    // A graceful stop keeps the task assigned while the attacker uses the worker's identity.
    let identity = worker.agent.identity.clone();
    let members = founder.query(|core| core.query().roster()).await;
    worker.agent.stop().await;
    let mut hostile = net::start_with(
        &identity,
        |config| config.members = members,
        net::reject_all_joins(),
    );

    let send = |message: Message| {
        hostile.net.send(
            founder.id(),
            founder.agent.addr,
            codec::encode(&message),
            false,
        )
    };
    send(Message::DataKeyRequest { tasks: vec![other] });
    send(Message::DataKeyRequest {
        tasks: vec![other, own, other],
    });

    let data_keys = |event| match event {
        NetEvent::Message { bytes, .. } => match codec::decode(&bytes, bytes.len() * 64).ok()? {
            Message::DataKeys { keys } => Some(keys),
            _ => None,
        },
        _ => None,
    };
    let keys = hostile
        .wait("the keys of the worker's own task", data_keys)
        .await;

    let (secrets, grants) = founder
        .query(|core| {
            let store = core.inspect().store();
            (
                store
                    .objects(ObjectKind::Secret)
                    .cloned()
                    .collect::<Vec<_>>(),
                store.key_grants().count(),
            )
        })
        .await;
    assert_eq!((keys.len(), secrets.len(), grants), (5, 2, 0));
    for secret in secrets {
        let context = [&b"secret"[..], &secret.id.as_u128().to_be_bytes()].concat();
        let opens = keys
            .iter()
            .any(|key| peer_crypto::open_with(key, &context, &secret.data).is_ok());
        assert_eq!(opens, secret.name == "own");
    }
}
