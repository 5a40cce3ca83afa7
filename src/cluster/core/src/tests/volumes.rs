//! Tests of the rules for bound volumes that the core enforces.

use super::cluster::{SEC, id};
use super::conditions::{drain, texts};
use super::*;
use peer_model::trust::Role::Full;
use serde_json::json;

/// Returns the spec of a service that runs PostgreSQL on the volume `data`.
fn database(name: &str, stack: &str) -> serde_json::Value {
    json!({
        "Name": name,
        "Labels": { "com.docker.stack.namespace": stack },
        "TaskTemplate": { "ContainerSpec": {
            "Image": "postgres:17",
            "Env": ["ROLE=server"],
            "Mounts": [{ "Type": "volume", "Source": "data", "Target": "/d" }],
        } },
    })
}

/// Creates a service, and returns the number of warnings.
fn create(node: &mut SingleNode, spec: &serde_json::Value) -> Result<usize, RequestError> {
    let receipt = node.request(Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    })?;
    Ok(receipt.warnings.len())
}

/// Each mount has the name of the data that it reaches. A name contains those that it starts with.
fn mounts_by_data() -> Vec<(&'static str, serde_json::Value)> {
    let volume = |name: &str, options: serde_json::Value| {
        let driver = json!({ "DriverConfig": { "Name": "local", "Options": options } });
        json!({ "Type": "volume", "Source": name, "Target": "/d", "VolumeOptions": driver })
    };
    let directory = |path: &str| json!({ "Type": "bind", "Source": path, "Target": "/e" });
    let export = |device: &str| json!({ "type": "nfs", "o": "addr=nas,rw", "device": device });

    vec![
        ("data", volume("data", json!({}))),
        ("data", directory("/var/lib/docker/volumes/data/_data")),
        ("other", volume("other", json!({}))),
        ("pg", directory("/srv/pg")),
        (
            "pg",
            volume("bound", json!({ "o": "bind", "device": "/srv/pg/" })),
        ),
        ("pg/wal", directory("/srv/pg/wal")),
        ("old", directory("/srv/pg.old")),
        ("nas/a", volume("one", export(":/a"))),
        ("nas/a", volume("two", export(":/a"))),
        ("nas/b", volume("three", export(":/b"))),
    ]
}

#[test]
fn other_stack_writes_to_data_only_if_it_names_the_owner() {
    let with_mount = |stack: &str, mount: &serde_json::Value| {
        let mut spec = database(&format!("{stack}_db"), stack);
        spec["Labels"]["peer.volume.shared"] = json!("true");
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(stack);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
        spec
    };

    for (first_data, first) in mounts_by_data() {
        for (second_data, second) in mounts_by_data() {
            let mut node = SingleNode::new_leader();
            create(&mut node, &with_mount("a", &first)).unwrap();

            let mut guest = with_mount("b", &second);
            let overlaps =
                first_data.starts_with(second_data) || second_data.starts_with(first_data);
            let result = create(&mut node, &guest);
            assert_eq!(result.is_err(), overlaps, "{first} and {second}");

            if let Err(error) = result {
                assert!(error.to_string().contains("peer.volume.owner=a"), "{error}");
                guest["Labels"]["peer.volume.owner"] = json!("a");
                create(&mut node, &guest).unwrap();
            }
        }
    }
}

#[test]
fn job_or_stateless_service_of_other_stack_is_refused_but_reader_is_not() {
    let mut node = SingleNode::new_leader();
    create(&mut node, &database("a_db", "a")).unwrap();

    let mut job = database("b_job", "b");
    job["Mode"] = json!({ "ReplicatedJob": {} });
    assert!(create(&mut node, &job).is_err());

    let mut cache = database("b_cache", "b");
    cache["Labels"]["peer.stateless"] = json!("true");
    assert!(create(&mut node, &cache).is_err());

    let mut reader = database("b_reader", "b");
    reader["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["ReadOnly"] = json!(true);
    assert_eq!(create(&mut node, &reader).unwrap(), 0);
}

#[test]
fn directory_of_removed_stack_keeps_its_owner_until_it_is_released() {
    use peer_model::stacks::{StackAction, StackRequest};

    let on_host = |stack: &str| {
        let mut spec = database(&format!("{stack}_db"), stack);
        let mount = json!({ "Type": "bind", "Source": "/srv/pg", "Target": "/d" });
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
        spec
    };
    let mut node = SingleNode::new_leader();
    let name = "host-directory.srv.pg";
    bind(&mut node, name);
    create(&mut node, &on_host("a")).unwrap();

    let stack = "a".to_owned();
    let action = StackAction::Remove { with_data: false };
    node.request(StackRequest { stack, action }.into()).unwrap();
    assert!(create(&mut node, &on_host("b")).is_err());

    let version = node.core.cluster.store.index(&Key::Volume(name.to_owned()));
    let release = Request::UpdateVolumes {
        volumes: vec![(name.to_owned(), version)],
        change: io::VolumeChange::Unbind,
    };
    node.request(release).unwrap();
    create(&mut node, &on_host("b")).unwrap();
}

#[test]
fn guest_does_not_become_the_owner_of_an_external_volume() {
    use peer_model::stacks::{StackAction, StackRequest};

    let with_volume = |stack: &str| {
        let mut spec = database(&format!("{stack}_db"), stack);
        let mount = json!({ "Type": "volume", "Source": "files", "Target": "/d" });
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([mount]);
        spec["Labels"]["peer.volume.shared"] = json!("true");
        spec
    };
    let mut guest = with_volume("b");
    guest["Labels"]["peer.volume.owner"] = json!("a");

    let mut node = SingleNode::new_leader();
    bind(&mut node, "files");
    create(&mut node, &with_volume("a")).unwrap();
    create(&mut node, &guest).unwrap();

    let stack = "a".to_owned();
    let action = StackAction::Remove { with_data: false };
    node.request(StackRequest { stack, action }.into()).unwrap();

    let error = create(&mut node, &with_volume("c")).unwrap_err();
    assert!(error.to_string().contains("peer.volume.owner=a"), "{error}");
    create(&mut node, &with_volume("a")).unwrap();
}

fn update(node: &mut SingleNode, spec: &serde_json::Value) -> Result<(), String> {
    let request = Request::UpdateService {
        id: ServiceId::from_name(node.core.cluster.id, spec["Name"].as_str().unwrap()),
        version: None,
        spec_json: spec.to_string(),
        auth: None,
    };
    node.request(request)
        .map(drop)
        .map_err(|error| error.to_string())
}

fn bind(node: &mut SingleNode, volume: &str) {
    let request = Request::UpdateVolumes {
        volumes: vec![(volume.to_owned(), None)],
        change: io::VolumeChange::Bind(node.core.cluster.me()),
    };
    node.request(request).unwrap();
}

#[test]
fn second_task_on_the_data_of_one_writer_is_refused() {
    let nfs = json!({"DriverConfig": {"Name": "local", "Options": {"type": "nfs"}}});

    for mounts in [
        json!([{ "Type": "volume", "Source": "data", "Target": "/d" }]),
        json!([{ "Type": "bind", "Source": "/srv/db", "Target": "/d" }]),
        json!([{ "Type": "volume", "Source": "data", "Target": "/d", "VolumeOptions": nfs }]),
        json!([]),
    ] {
        let mut node = SingleNode::new_leader();
        let mut spec = database("db", "a");
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts.clone();
        create(&mut node, &spec).unwrap();
        if mounts == json!([]) {
            bind(&mut node, "db.anonymous.d");
        }

        let mut with_canary = spec.clone();
        with_canary["Labels"]["peer.canary"] = json!("10");
        let error = update(&mut node, &with_canary).unwrap_err();
        assert!(error.contains("canary release"), "{mounts}: {error}");

        spec["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
        let error = update(&mut node, &spec).unwrap_err();
        assert!(error.contains("peer.stateless=true"), "{mounts}: {error}");

        spec["Labels"]["peer.stateless"] = json!("true");
        update(&mut node, &spec).unwrap();
        assert_eq!(node.core.cluster.store.volumes().count(), 0, "{mounts}");
    }
}

#[test]
fn mount_that_would_hide_an_anonymous_volume_is_refused_until_it_is_filled() {
    let mut node = SingleNode::new_leader();
    let named = database("db", "a");
    let mut anonymous = named.clone();
    anonymous["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([]);
    create(&mut node, &anonymous).unwrap();
    bind(&mut node, "db.anonymous.d");

    let error = update(&mut node, &named).unwrap_err();
    assert!(error.contains("peer volume import --node"), "{error}");

    // The running task would make a copy outdated.
    bind(&mut node, "data");
    let error = update(&mut node, &named).unwrap_err();
    assert!(error.contains("peer service scale db=0"), "{error}");

    anonymous["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
    update(&mut node, &anonymous).unwrap();
    update(&mut node, &named).unwrap();
}

#[test]
fn new_service_may_not_hide_the_anonymous_volume_of_a_removed_one() {
    let mut node = SingleNode::new_leader();
    bind(&mut node, "db.anonymous.d");

    let mut spec = database("db", "a");
    let error = create(&mut node, &spec).unwrap_err().to_string();
    assert!(error.contains("would hide it"), "{error}");

    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([]);
    spec["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
    let error = create(&mut node, &spec).unwrap_err().to_string();
    assert!(error.contains("keep one replica"), "{error}");
}

#[test]
fn global_writer_of_a_bound_name_is_refused() {
    let mut node = SingleNode::new_leader();
    create(&mut node, &database("db", "a")).unwrap();

    let mut global = database("agent", "a");
    global["Mode"] = json!({ "Global": {} });
    let error = create(&mut node, &global).unwrap_err().to_string();
    assert!(error.contains("each would see other data"), "{error}");
}

#[test]
fn renamed_service_is_refused_beside_the_old_one() {
    let mut node = SingleNode::new_leader();
    create(&mut node, &database("a_db", "a")).unwrap();

    let mut renamed = database("a_mariadb", "a");
    renamed["TaskTemplate"]["ContainerSpec"]["Image"] = json!("mariadb");
    let error = create(&mut node, &renamed).unwrap_err().to_string();
    assert!(error.contains("service a_db already writes"), "{error}");

    renamed["Labels"]["peer.volume.shared"] = json!("true");
    assert_eq!(create(&mut node, &renamed).unwrap(), 0);
}

#[test]
fn writers_of_two_stacks_are_reported_until_one_names_the_owner() {
    let mut cluster = Cluster::new(&[Full]);
    let bind = Request::UpdateVolumes {
        volumes: vec![("data".to_owned(), None)],
        change: io::VolumeChange::Bind(id(0)),
    };
    cluster.request(0, bind).unwrap();

    // The leader refuses every other way into this state: a stack that discards its writes owns
    // nothing.
    let mut first = database("a_db", "a");
    first["Labels"]["peer.stateless"] = json!("true");
    first["Labels"]["peer.volume.shared"] = json!("true");
    for spec in [&first, &database("b_db", "b")] {
        let create = Request::CreateService {
            spec_json: spec.to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        };
        cluster.request(0, create).unwrap();
    }
    cluster.run(SEC);
    let text = texts(&cluster.cores[0], ConditionKind::VolumeShared).concat();
    assert!(text.contains("a_db and b_db"), "{text}");

    first["Labels"]["peer.volume.owner"] = json!("b");
    let update = Request::UpdateService {
        id: ServiceId::from_name(cluster.cores[0].cluster.id, "a_db"),
        version: None,
        spec_json: first.to_string(),
        auth: None,
    };
    cluster.request(0, update).unwrap();
    cluster.run(SEC);
    assert!(texts(&cluster.cores[0], ConditionKind::VolumeShared).is_empty());
}

#[test]
fn pre_copy_permits_only_the_move_of_its_own_agent() {
    use io::VolumeChange::{Bind, Hold, Unbind};
    use peer_model::volumes::HoldPurpose::{Backup, Move, PreCopy};

    let mut cluster = Cluster::new(&[Full, Full]);
    let mut version = None;
    for (node, change, is_accepted) in [
        (0, Bind(id(0)), true),
        (0, Hold(PreCopy), true),
        (0, Bind(id(1)), false),
        (0, Hold(Backup), false),
        (0, Unbind, false),
        (1, Hold(Move), false),
        (0, Hold(Move), true),
        (0, Hold(PreCopy), false),
        (0, Bind(id(1)), true),
    ] {
        let volumes = vec![("data".to_owned(), version)];
        let result = cluster.request(node, Request::UpdateVolumes { volumes, change });

        assert_eq!(
            result.is_ok(),
            is_accepted,
            "{change:?} through node {node}"
        );
        if let Ok(receipt) = result {
            version = Some(receipt.index);
        }
        cluster.run(SEC);
    }
}

#[test]
fn volume_is_not_bound_to_a_drained_node() {
    let mut cluster = Cluster::new(&[Full, Full]);
    cluster.request(0, drain(1)).unwrap();
    let bind = |node| Request::UpdateVolumes {
        volumes: vec![("data".to_owned(), None)],
        change: io::VolumeChange::Bind(id(node)),
    };

    let error = cluster.request(0, bind(1)).unwrap_err();
    assert!(
        matches!(error, RequestError::DestinationInactive { .. }),
        "{error}"
    );
    cluster.request(0, bind(0)).unwrap();
}

#[test]
fn services_with_nested_host_directories_run_on_one_node() {
    let (outer, inner) = ("/srv/media", "/srv/media/films");

    for (mounts, nodes) in [
        ([(outer, false), (inner, false)], 1),
        ([(inner, false), (outer, false)], 1),
        ([(outer, false), (inner, true)], 1),
        ([(inner, false), (outer, true)], 1),
        ([(outer, false), ("/srv/media.old", false)], 2),
    ] {
        let mut cluster = Cluster::new(&[Full; 3]);
        let mut engines = Engines::new(&cluster);

        for (name, (path, read_only)) in ["a", "b"].into_iter().zip(mounts) {
            let mount =
                json!({ "Type": "bind", "Source": path, "Target": "/d", "ReadOnly": read_only });
            let spec = json!({
                "Name": name,
                "Labels": { "peer.volume.shared": "true" },
                "TaskTemplate": { "ContainerSpec": { "Image": name, "Mounts": [mount] } },
            });
            let create = Request::CreateService {
                spec_json: spec.to_string(),
                auth: None,
                existing_volumes: Vec::new(),
            };
            cluster.request(0, create).unwrap();
        }
        engines.run(&mut cluster, 3 * SEC);

        let counts = engines.nodes.iter().map(|engine| engine.running_count());
        let counts = Vec::from_iter(counts.filter(|count| *count > 0));
        assert_eq!(counts, vec![2 / nodes; nodes], "{mounts:?}");
    }
}

/// Returns a cluster whose last node has run a task on a bound volume. Only that node is up, and
/// its container is gone.
fn lone_survivor() -> (Cluster, Engines) {
    let mut cluster = Cluster::new(&[Full; 3]);
    let mut engines = Engines::new(&cluster);
    let mut spec = database("db", "a");
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==node2"] });
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.request(0, create).unwrap();
    engines.run(&mut cluster, 3 * SEC);
    assert_eq!(engines.nodes[2].running_count(), 1);

    cluster.stopped.extend([0, 1]);
    let engines = Engines::new(&cluster);
    (cluster, engines)
}

#[test]
fn booted_machine_starts_no_task_on_its_volume_until_recovery() {
    let (mut cluster, mut engines) = lone_survivor();

    // A restart of the agent does not end the wait.
    for start in [Cluster::reboot, Cluster::restart] {
        start(&mut cluster, 2);
        engines.run(&mut cluster, 2 * limits::BINDING_CHECK_TIMEOUT);
        assert_eq!(engines.nodes[2].running_count(), 0);
    }
    let text = texts(&cluster.cores[2], ConditionKind::VolumeUnavailable).concat();
    assert!(text.contains("have not moved: data"), "{text}");
    assert!(
        text.contains("`peer cluster recover` on this node"),
        "{text}"
    );

    cluster.request(2, Request::Recover).unwrap();
    engines.run(&mut cluster, 3 * SEC);
    assert_eq!(engines.nodes[2].running_count(), 1);
    assert!(texts(&cluster.cores[2], ConditionKind::VolumeUnavailable).is_empty());
}

#[test]
fn restarted_agent_starts_task_on_its_volume_without_a_quorum() {
    let (mut cluster, mut engines) = lone_survivor();

    cluster.restart(2);
    engines.run(&mut cluster, limits::BINDING_CHECK_TIMEOUT + 3 * SEC);

    assert_eq!(engines.nodes[2].running_count(), 1);
}
