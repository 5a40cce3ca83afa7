//! Tests of the records of pushed images.

use super::*;
use peer_model::images::pushed::ImageVersion;
use peer_model::tasks::{Task, TaskStatus};
use peer_model::trust::Role::{Full, Worker};

fn id(digit: char) -> String {
    format!("sha256:{}", digit.to_string().repeat(64))
}

fn pinned(digit: char) -> String {
    format!("app:1@{}", id(digit))
}

fn push(node: &mut SingleNode, digit: char) -> Reply {
    let os = "linux".to_owned();
    let arch = "amd64".to_owned();
    let nodes = [ME].into();
    let version = ImageVersion {
        id: id(digit),
        size: 1,
        os,
        arch,
        pushed: node.now().wall,
        nodes,
    };
    node.request(Request::PushImage {
        name: "app:1".into(),
        version,
    })
}

fn create(node: &mut SingleNode, image: &str) -> ServiceId {
    let request = Request::CreateService {
        spec_json: SPEC.replace("nginx", image),
        auth: None,
        existing_volumes: Vec::new(),
    };
    node.request(request).unwrap().id.parse().unwrap()
}

#[test]
fn push_keeps_only_recent_versions_and_those_that_revisions_use() {
    let mut node = SingleNode::new_leader();
    push(&mut node, 'a').unwrap();
    create(&mut node, &pinned('a'));
    push(&mut node, 'b').unwrap();
    push(&mut node, 'c').unwrap();
    let recent = node.core.query().pushed_version(&pinned('b'));
    assert!(recent.is_some(), "a deploy may be about to submit it");

    node.advance(crate::features::images::commands::SUBMISSION_GRACE);
    push(&mut node, 'c').unwrap();
    let query = node.core.query();
    let resolve = |image: &str| query.pushed_version(image).map(|version| version.id);
    assert_eq!(resolve("app:1"), Some(id('c')));
    assert_eq!(
        ['a', 'b', 'c'].map(|digit| resolve(&pinned(digit)).is_some()),
        [true, false, true]
    );
    assert_eq!(query.images_in_use(), [pinned('a'), pinned('c')].into());
}

#[test]
fn image_of_a_pre_start_step_is_kept() {
    let mut node = SingleNode::new_leader();
    push(&mut node, 'a').unwrap();

    let steps = format!(r#"[{{"command": "migrate", "image": "{}"}}]"#, pinned('a'));
    let labels = format!(r#""Labels": {{"peer.pre-start": {steps:?}}}, "TaskTemplate""#);
    let request = Request::CreateService {
        spec_json: SPEC.replace(r#""TaskTemplate""#, &labels),
        auth: None,
        existing_volumes: Vec::new(),
    };
    node.request(request).unwrap();
    push(&mut node, 'b').unwrap();

    assert!(node.core.query().images_in_use().contains(&pinned('a')));
    let removal = node.request(Request::RemoveImage("app:1".into()));
    assert!(matches!(
        removal,
        Err(RequestError::ImageInUse { services, .. }) if services.contains(&"web".to_owned())
    ));
}

#[test]
fn image_cannot_be_removed_while_a_service_uses_it() {
    let mut node = SingleNode::new_leader();
    push(&mut node, 'a').unwrap();
    let service = create(&mut node, &pinned('a'));
    push(&mut node, 'b').unwrap();
    let remove = |node: &mut SingleNode| node.request(Request::RemoveImage("app:1".into()));
    assert!(
        matches!(remove(&mut node), Err(RequestError::ImageInUse { services, .. }) if services == ["web"])
    );
    node.request(Request::RemoveService {
        id: service,
        created: None,
    })
    .unwrap();
    remove(&mut node).unwrap();
    assert!(node.core.query().pushed_images().is_empty());
    assert!(matches!(remove(&mut node), Err(RequestError::NotFound(_))));
}

#[test]
fn node_needs_only_the_images_of_its_tasks() {
    for image in [pinned('a'), "app:1".to_owned()] {
        let mut node = SingleNode::new_leader();
        node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        push(&mut node, 'a').unwrap();
        create(&mut node, &image);
        (0..20).for_each(|_| node.advance(Duration::from_millis(100)));
        let needs = |id: NodeId, image: &str| node.core.query().node_needs_image(id, image);
        assert!(needs(ME, &pinned('a')), "{image}");
        assert!(
            !needs(ME, &pinned('b'))
                && !needs(ME, "app:1")
                && !needs(ME, &pinned('a').replace("app", "db"))
        );
        assert!(!needs(NodeId::from_u128(2), &pinned('a')));
    }
}

#[test]
fn content_is_kept_and_served_only_while_a_service_mounts_it() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    for name in ["peer-content/mounted:1", "peer-content/dropped:1"] {
        let version = ImageVersion {
            id: id('a'),
            size: 1,
            os: "linux".to_owned(),
            arch: "amd64".to_owned(),
            pushed: node.now().wall,
            nodes: [ME].into(),
        };
        let name = name.to_owned();
        node.request(Request::PushImage { name, version }).unwrap();
    }

    let mounted = format!("peer-content/mounted:1@{}", id('a'));
    let driver = serde_json::json!({"Name": "peer-content", "Options": {"image": mounted}});
    let spec = serde_json::json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Mounts": [{
            "Type": "volume", "Source": "site", "Target": "/site", "ReadOnly": true,
            "VolumeOptions": {"DriverConfig": driver},
        }]}},
    });
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    node.request(create).unwrap();
    for _ in 0..20 {
        node.advance(Duration::from_millis(100));
    }

    let mut query = node.core.query();
    assert!(query.node_needs_image(ME, &mounted));
    assert_eq!(query.images_in_use().len(), 3);

    query.now.wall.0 += 24 * 3_600_000;
    assert_eq!(query.images_in_use(), ["nginx".to_owned(), mounted].into());
}

/// Returns a spec of `web` with one constraint.
fn constrained(constraint: &str) -> String {
    let placement =
        format!(r#""TaskTemplate": {{"Placement": {{"Constraints": ["{constraint}"]}}, "#);
    SPEC.replace(r#""TaskTemplate": {"#, &placement)
}

/// Creates a service, and makes the full nodes see its task as running.
fn start(cluster: &mut Cluster, spec_json: String, auth: Option<String>) -> Task {
    cluster
        .request(
            0,
            Request::CreateService {
                spec_json,
                auth,
                existing_volumes: Vec::new(),
            },
        )
        .unwrap();
    cluster.run(Duration::from_secs(2));

    let now = cluster.now();
    let task = cluster.store(0).tasks().next().unwrap().clone();
    let running = TaskStatus {
        phase: TaskPhase::Running,
        ..TaskStatus::new(task.id, task.node.unwrap(), now.wall)
    };
    for core in &mut cluster.cores {
        if core.cluster.is_worker(core.cluster.me()) {
            continue;
        }

        let status = Value::TaskStatus(running.clone());
        let change = (Key::TaskStatus(task.id), Some(status));
        core.cluster.store.write(vec![change], Term::ZERO, now);
    }

    task
}

#[test]
fn private_image_of_worker_gets_one_spare_copy_with_credentials() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    start(
        &mut cluster,
        constrained("node.role==worker"),
        Some("hunter3".into()),
    );

    let cores = cluster.cores.iter();
    let spares = Vec::from_iter(cores.flat_map(|core| core.query().spare_images()));

    assert_eq!(spares.len(), 1, "{spares:?}");
    assert_eq!(spares[0].auth.as_deref(), Some("hunter3"));
}

#[test]
fn image_of_scheduled_job_has_two_spare_copies_between_runs() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let job = serde_json::json!({
        "Name": "report",
        "Labels": {"peer.schedule": "0 0 29 2 *"},
        "TaskTemplate": {"ContainerSpec": {"Image": "report"}},
        "Mode": {"ReplicatedJob": {}},
    });
    let create = Request::CreateService {
        spec_json: job.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.request(0, create).unwrap();
    cluster.run(Duration::from_secs(2));

    let cores = cluster.cores.iter();
    assert_eq!(
        cores.flat_map(|core| core.query().spare_images()).count(),
        2
    );
}

#[test]
fn spare_copy_prefers_node_that_can_run_the_service() {
    for excluded in 0..3 {
        let mut cluster = Cluster::new(&[Full, Full, Full]);
        let constraint = format!("node.id!={}", super::cluster::id(excluded));
        start(&mut cluster, constrained(&constraint), None);

        let holds_spare = |core: &Core| !core.query().spare_images().is_empty();
        assert!(cluster.cores.iter().any(holds_spare));
        assert!(!holds_spare(&cluster.cores[excluded]));
    }
}

#[test]
fn node_without_tasks_keeps_only_the_last_two_images_of_a_service() {
    let mut cluster = Cluster::new(&[Full, Full]);
    let pinned = constrained(&format!("node.id=={}", super::cluster::id(0)));
    let spec = |image: &str| pinned.replace("nginx", image);
    let create = Request::CreateService {
        // No task of the first revision stays behind, because none is placed.
        spec_json: constrained("node.labels.a==b").replace("nginx", "app:1"),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id = cluster.request(0, create).unwrap().id.parse().unwrap();

    for image in ["app:2", "app:3"] {
        let update = Request::UpdateService {
            id,
            version: None,
            spec_json: spec(image),
            auth: None,
        };
        cluster.request(0, update).unwrap();
    }
    cluster.run(Duration::from_secs(5));

    let kept = |node: usize| Vec::from_iter(cluster.cores[node].query().images_in_use());
    assert_eq!(kept(0), ["app:1", "app:2", "app:3"]);
    assert_eq!(kept(1), ["app:2", "app:3"]);

    let essential = cluster.cores[0].query().essential_images();
    assert_eq!(Vec::from_iter(essential), ["app:2", "app:3"]);
}
