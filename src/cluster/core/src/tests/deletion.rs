//! Tests of the deletion of volumes and pushed images, and of which of them belong to a stack.

use super::cluster::{SEC, id};
use super::*;
use crate::state::io::{DeletionError, StackError, VolumeChange};
use peer_model::deletion::{Deletion, DeletionRequest};
use peer_model::images::pushed::ImageVersion;
use peer_model::stacks::{BUILT_LABEL, StackAction, StackRequest};
use peer_model::trust::Role::{Full, Worker};
use peer_model::volumes::HoldPurpose;
use serde_json::{Value as Json, json};

/// Returns the mount of a volume that the files of `stack` declare.
fn declared(volume: &str, stack: &str) -> Json {
    let mut mount = external(volume);
    mount["VolumeOptions"] = json!({"Labels": {spec::STACK_LABEL: stack}});
    mount
}

fn external(volume: &str) -> Json {
    json!({"Type": "volume", "Source": volume, "Target": format!("/{volume}")})
}

/// Returns the spec of the service `STACK_KEY`, which may write to the volumes of any other.
fn service(stack: &str, key: &str, mounts: &[Json]) -> Json {
    json!({
        "Name": format!("{stack}_{key}"),
        "Labels": {spec::STACK_LABEL: stack, spec::OWNER_LABEL: "shop,shop_x", spec::SHARED_LABEL: "true"},
        "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": mounts}},
    })
}

fn create(spec: &Json) -> Request {
    Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    }
}

fn update(node: &mut SingleNode, spec: &Json) -> ServiceId {
    let id = ServiceId::from_name(node.core.cluster.id, spec["Name"].as_str().unwrap());
    let request = Request::UpdateService {
        id,
        version: None,
        spec_json: spec.to_string(),
        auth: None,
    };
    node.request(request).unwrap();
    id
}

fn bind(volume: &str, node: NodeId) -> Request {
    Request::UpdateVolumes {
        volumes: vec![(volume.to_owned(), None)],
        change: VolumeChange::Bind(node),
    }
}

fn delete(volume: &str) -> Request {
    Request::Deletion(DeletionRequest::DeleteVolume(volume.to_owned()))
}

fn confirm(deletion: &Deletion) -> Request {
    Request::Deletion(DeletionRequest::Confirm(deletion.id))
}

fn remove_stack(stack: &str, with_data: bool) -> Request {
    let stack = stack.to_owned();
    let action = StackAction::Remove { with_data };
    StackRequest { stack, action }.into()
}

/// Removes a stack with its data, and returns the deletion.
fn purge(node: &mut SingleNode, stack: &str) -> Deletion {
    node.request(remove_stack(stack, true)).unwrap();
    let deletion = node.core.query().assigned_deletions().remove(0);
    node.request(confirm(&deletion)).unwrap();
    deletion
}

/// Pushes an image, and returns its name with its digest.
fn push(node: &mut SingleNode, name: &str, digit: &str) -> String {
    let id = format!("sha256:{}", digit.repeat(64));
    let version = ImageVersion {
        id: id.clone(),
        size: 1,
        os: "linux".to_owned(),
        arch: "amd64".to_owned(),
        pushed: node.now().wall,
        nodes: [ME].into(),
    };

    let name = format!("{name}:1");
    let reference = format!("{name}@{id}");
    node.request(Request::PushImage { name, version }).unwrap();
    reference
}

fn built(stack: &str, key: &str, image: &str) -> Json {
    let mut spec = service(stack, key, &[]);
    spec["Labels"][BUILT_LABEL] = json!("true");
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
    spec
}

#[track_caller]
fn assert_pending(reply: Reply) {
    let is_pending = matches!(
        reply,
        Err(RequestError::Deletion(DeletionError::Pending { .. }))
    );
    assert!(is_pending, "{reply:?}");
}

#[test]
fn stack_removal_deletes_only_own_volumes_even_after_plain_removal() {
    for is_removed_first in [false, true] {
        let mut node = SingleNode::new_leader();
        let look_alike = [
            declared("shop_x_db", "shop_x"),
            declared("shop_x_both", "shop_x"),
        ];
        node.request(create(&service("shop_x", "db", &look_alike)))
            .unwrap();
        node.request(bind("shop_x_db.anonymous.a", ME)).unwrap();
        node.request(remove_stack("shop_x", false)).unwrap();

        let mounts = [
            declared("shop_db", "shop"),
            declared("shop_read", "shop"),
            declared("shop_x_both", "shop"),
            declared("named", "shop"),
            external("shop_external"),
            json!({"Type": "bind", "Source": "/srv/db", "Target": "/host"}),
        ];
        node.request(create(&service("shop", "db", &mounts)))
            .unwrap();
        node.request(bind("shop_db.anonymous.a", ME)).unwrap();
        node.request(create(&service(
            "other",
            "reader",
            &[external("shop_read")],
        )))
        .unwrap();

        if is_removed_first {
            node.request(remove_stack("shop", false)).unwrap();
        }
        let plan = node.core.query().plan_stack_deletion("shop").unwrap();
        let line = "volume shop_read stays, because service other_reader mounts it";
        assert!(plan.kept.iter().any(|kept| kept == line), "{plan:?}");

        let volumes = Vec::from_iter(purge(&mut node, "shop").volumes);
        assert_eq!(volumes, ["shop_db", "shop_db.anonymous.a"]);

        let store = &node.core.cluster.store;
        assert!(store.volume("shop_db.anonymous.a").is_none());
        assert!(store.leftovers().all(|leftover| leftover.stack == "shop_x"));

        let error = node.request(remove_stack("shop", true)).unwrap_err();
        assert_eq!(error, StackError::NoStack("shop".to_owned()).into());
    }
}

#[test]
fn stack_removal_deletes_dropped_volume_but_not_one_that_became_external() {
    let mut node = SingleNode::new_leader();
    let mounts = [declared("shop_kept", "shop"), declared("shop_old", "shop")];
    let mut spec = service("shop", "db", &mounts);
    node.request(create(&spec)).unwrap();
    node.request(remove_stack("shop", false)).unwrap();

    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([external("shop_kept")]);
    node.request(create(&spec)).unwrap();

    assert_eq!(
        Vec::from_iter(purge(&mut node, "shop").volumes),
        ["shop_old"]
    );
}

#[test]
fn stack_removal_deletes_volumes_of_all_slots_and_of_removed_service() {
    let mut node = SingleNode::new_leader();
    node.request(delete("first-use-of-version-3")).unwrap();
    let deletion = node.core.query().assigned_deletions().remove(0);
    node.request(confirm(&deletion)).unwrap();

    let mut mount = declared("shop_db{{.Task.Slot}}", "shop");
    mount["Target"] = json!("/data");
    let receipt = node
        .request(create(&service("shop", "db", &[mount])))
        .unwrap();
    node.request(bind("shop_db2", ME)).unwrap();

    let id = receipt.id.parse().unwrap();
    node.request(Request::RemoveService { id, created: None })
        .unwrap();

    assert_eq!(
        Vec::from_iter(purge(&mut node, "shop").volumes),
        ["shop_db1", "shop_db2"]
    );
}

#[test]
fn stack_removal_deletes_only_built_images_that_nothing_else_uses() {
    for is_removed_first in [false, true] {
        let mut node = SingleNode::new_leader();
        let own = push(&mut node, "own", "a");
        let shared = push(&mut node, "shared", "b");
        let replaced = push(&mut node, "replaced", "c");

        let mut plain = service("shop", "plain", &[]);
        plain["TaskTemplate"]["ContainerSpec"]["Image"] = json!(push(&mut node, "plain", "d"));
        for spec in [
            built("shop", "own", &own),
            built("shop", "shared", &shared),
            built("shop", "replaced", &replaced),
            built("other", "shared", &shared),
            plain,
        ] {
            node.request(create(&spec)).unwrap();
        }

        if is_removed_first {
            node.request(remove_stack("shop", false)).unwrap();
        }
        node.advance(SEC);
        push(&mut node, "replaced", "e");

        assert_eq!(purge(&mut node, "shop").images, [own].into());
        let names = node
            .core
            .query()
            .pushed_images()
            .into_iter()
            .map(|image| image.name);
        assert_eq!(Vec::from_iter(names), ["plain:1", "replaced:1", "shared:1"]);
    }
}

#[test]
fn deletion_of_mounted_or_held_volume_or_host_directory_is_refused() {
    let mut node = SingleNode::new_leader();
    let mut idle = service("shop", "db", &[declared("shop_db", "shop")]);
    idle["Mode"] = json!({"Replicated": {"Replicas": 0}});
    node.request(create(&idle)).unwrap();

    let error = node.request(delete("shop_db")).unwrap_err().to_string();
    assert!(
        error.starts_with("service shop_db mounts volume shop_db"),
        "{error}"
    );
    let error = node
        .request(delete("host-directory.srv.db"))
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("/srv/db is a host directory"), "{error}");

    let version = node.request(bind("shop_db", ME)).unwrap().index;
    let hold = Request::UpdateVolumes {
        volumes: vec![("shop_db".to_owned(), Some(version))],
        change: VolumeChange::Hold(HoldPurpose::Export),
    };
    node.request(hold).unwrap();

    for request in [delete("shop_db"), remove_stack("shop", true)] {
        let error = node.request(request).unwrap_err();
        assert!(matches!(error, RequestError::VolumeHeld { .. }), "{error}");
    }
    assert_eq!(node.core.cluster.store.services().count(), 1);
}

#[test]
fn name_of_volume_is_refused_until_its_deletion_has_ended() {
    let mut node = SingleNode::new_leader();
    let mut spec = service("shop", "db", &[external("data")]);
    node.request(create(&spec)).unwrap();
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([]);
    let id = update(&mut node, &spec);
    node.advance(SEC);
    node.request(delete("data")).unwrap();

    let rollback = || Request::RollbackService {
        id,
        version: None,
        to: None,
    };
    assert_pending(node.request(rollback()));
    assert_pending(node.request(bind("data", ME)));
    assert_pending(node.request(create(&service("new", "db", &[external("data")]))));

    let deletion = node.core.query().assigned_deletions().remove(0);
    node.request(confirm(&deletion)).unwrap();
    node.request(rollback()).unwrap();
}

#[test]
fn deletion_waits_for_worker_and_lost_node_until_confirmation_or_removal() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    let mut engines = Engines::new(&cluster);
    cluster.stopped.insert(2);
    cluster.request(0, delete("data")).unwrap();
    engines.run(&mut cluster, 30 * SEC);

    for node in [0, 1] {
        let deletion = cluster.cores[node].query().assigned_deletions().remove(0);
        cluster.request(node, confirm(&deletion)).unwrap();
    }

    let mut conditions = cluster.cores[0].query().conditions();
    conditions.retain(|condition| condition.kind == ConditionKind::DeletionPending);
    assert_eq!(conditions.len(), 1);
    assert_eq!(
        conditions[0].cause,
        "it has not deleted volume data yet, because the node is down"
    );
    assert_pending(cluster.request(0, bind("data", id(0))));

    let removal = Request::RemoveNode {
        id: id(2),
        force: true,
    };
    cluster.request(0, removal).unwrap();
    cluster.request(0, bind("data", id(0))).unwrap();
    cluster.run_until(|cluster| cluster.store(0).deletions().next().is_none());
}

#[test]
fn forced_recovery_cancels_deletion() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    cluster.request(0, delete("data")).unwrap();
    cluster.run(SEC);

    cluster.stopped.extend([0, 1]);
    cluster.run(30 * SEC);
    assert_eq!(cluster.cores[2].query().assigned_deletions().len(), 1);
    cluster.request(2, Request::Recover).unwrap();

    assert_eq!(cluster.cores[2].query().assigned_deletions(), []);
}
