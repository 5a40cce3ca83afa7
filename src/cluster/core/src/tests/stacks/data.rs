//! Tests of the deploys that would hide a service's data, or give it to another project.

use super::*;

pub fn volume(source: &str, target: &str) -> Json {
    let options = json!({"Labels": {spec::STACK_LABEL: STACK}});
    json!({"Type": "volume", "Source": source, "Target": target, "VolumeOptions": options})
}

fn directory(source: &str, target: &str) -> Json {
    json!({"Type": "bind", "Source": source, "Target": target})
}

fn anonymous(target: &str) -> Json {
    json!({"Type": "volume", "Target": target})
}

pub fn with_mounts(mut service: Json, mounts: &[Json]) -> Json {
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!(mounts);
    service
}

fn database(image: &str, mounts: &[Json]) -> Json {
    manifest(&[with_mounts(service("db", image), mounts)])
}

impl Fixture {
    fn declare_volumes(&mut self, image: &str, paths: &[&str]) {
        let paths = paths.iter().map(|path| (*path).to_owned()).collect();
        let images = &mut self.engines.nodes[0].image_volumes;
        images.insert(image.to_owned(), paths);
    }

    /// Returns the paths of the anonymous volumes of the one task of `db` that should run.
    fn anonymous_paths(&self) -> Vec<String> {
        let store = self.cluster.store(0);
        let mut tasks = store.tasks_of(self.id("db"));
        let task = tasks.find(|task| task.desired.is_live()).unwrap();
        store.status_of(task).unwrap().anonymous_volumes.clone()
    }
}

/// The oracle puts a file at each mounted path, and looks for it under the same path afterwards.
#[test]
fn change_of_mounts_is_accepted_only_if_each_path_keeps_its_files() {
    let layouts = [
        vec![],
        vec![volume("shop_a", "/d")],
        vec![volume("shop_b", "/d")],
        vec![volume("shop_a", "/e")],
        vec![volume("shop_a", "/d"), volume("shop_b", "/e")],
        vec![volume("shop_b", "/d"), volume("shop_a", "/e")],
        vec![volume("shop_a", "/d"), volume("shop_b", "/d/x")],
        vec![directory("/srv/a", "/d")],
        vec![directory("/srv/b", "/d")],
        vec![directory("/srv/a/x", "/d/x")],
        vec![directory("/srv/a", "/d"), directory("/srv/a/x", "/d/x")],
        vec![directory("/var/log/a", "/d")],
        vec![anonymous("/d")],
        vec![json!({"Type": "tmpfs", "Target": "/d"})],
    ];
    let place_of = |path: &str, mounts: &[Json]| {
        let target = |mount: &Json| mount["Target"].as_str().unwrap().to_owned();
        let containing = mounts.iter().filter(|it| path.starts_with(&target(it)));
        let mount = containing.max_by_key(|it| target(it).len())?;

        let source = mount["Source"].as_str().unwrap_or("anonymous");
        (mount["Type"] != "tmpfs").then(|| format!("{source}{}", &path[target(mount).len()..]))
    };

    for old in &layouts {
        for new in &layouts {
            let mut fixture = Fixture::new();
            fixture.deploy(&database("db:1", old));

            // An anonymous volume passes to the next task unless a mount takes its path.
            let mut effective = new.clone();
            if old.contains(&anonymous("/d")) && new.iter().all(|it| it["Target"] != "/d") {
                effective.push(anonymous("/d"));
            }
            let keeps_files = ["/d", "/d/x", "/e"].into_iter().all(|path| {
                let before = place_of(path, old);
                before.is_none() || before == place_of(path, &effective)
            });

            let result = fixture.submit(&database("db:1", new));
            assert_eq!(
                result.is_ok(),
                keeps_files,
                "{old:?} to {new:?}: {result:?}"
            );
        }
    }
}

#[test]
fn other_volume_is_refused_also_after_a_read_only_mount_or_a_removal() {
    let external = json!({"Type": "volume", "Source": "shop_a", "Target": "/d"});

    for mount in [volume("shop_a", "/d"), directory("/srv/a", "/d"), external] {
        let mut read_only = mount.clone();
        read_only["ReadOnly"] = json!(true);
        let mounts = [mount];

        let forgetting = peer_model::limits::MAX_REVISIONS + 1;
        for (reads, is_removed) in [(0, true), (1, false), (1, true), (forgetting, false)] {
            let mut fixture = Fixture::new();
            fixture.deploy(&database("db:1", &mounts));
            for number in 0..reads {
                fixture.deploy(&database(&format!("db:r{number}"), &[read_only.clone()]));
            }
            if is_removed {
                let removal = StackAction::Remove { with_data: false };
                fixture.send(removal).unwrap();
            }

            let error = fixture.submit(&database("db:1", &[volume("shop_b", "/d")]));
            assert!(error.unwrap_err().to_string().contains("would hide it"));
            fixture.deploy(&database("db:1", &mounts));
        }
    }
}

#[test]
fn external_volume_outlasts_the_data_of_its_removed_stack() {
    let mut fixture = Fixture::new();
    let external = json!({"Type": "volume", "Source": "shop_a", "Target": "/d"});
    fixture.deploy(&database("db:1", &[external, volume("shop_b", "/e")]));

    for with_data in [false, true] {
        fixture.send(StackAction::Remove { with_data }).unwrap();
        fixture.run(10);
    }

    let store = fixture.cluster.store(0);
    assert!(store.volume("shop_a").is_some());
    assert!(store.volume("shop_b").is_none());
}

#[test]
fn move_does_not_turn_an_outdated_volume_into_a_copy() {
    use crate::state::io::VolumeChange;
    use peer_model::volumes::HoldPurpose;

    let mut fixture = Fixture::new();
    let change = |fixture: &mut Fixture, change: VolumeChange| {
        let key = peer_model::record::Key::Volume("shop_b".to_owned());
        let volumes = vec![("shop_b".to_owned(), fixture.cluster.store(0).index(&key))];
        let request = Request::UpdateVolumes { volumes, change };
        fixture.cluster.request(0, request).unwrap();
    };
    let stopped = |name: &str| {
        let mut stack = database("db:1", &[volume(name, "/d")]);
        stack["Services"][0]["Spec"]["Mode"] = json!({"Replicated": {"Replicas": 0}});
        stack
    };

    fixture.deploy(&database("db:1", &[volume("shop_a", "/d")]));
    let node = fixture.cluster.store(0).volume("shop_a").unwrap().node;
    change(&mut fixture, VolumeChange::Bind(node));
    fixture.run(5);
    fixture.deploy(&stopped("shop_a"));

    for (purpose, is_copy) in [(HoldPurpose::Move, false), (HoldPurpose::Import, true)] {
        change(&mut fixture, VolumeChange::Hold(purpose));
        change(&mut fixture, VolumeChange::Bind(node));
        assert_eq!(fixture.submit(&stopped("shop_b")).is_ok(), is_copy);
    }
}

#[test]
fn volume_moves_to_another_path_in_two_deploys() {
    let mut fixture = Fixture::new();
    let old = volume("shop_a", "/d");
    let new = volume("shop_a", "/e");

    for mounts in [vec![old.clone()], vec![old, new.clone()], vec![new]] {
        fixture.deploy(&database("db:1", &mounts));
    }
}

#[test]
fn anonymous_volume_of_several_replicas_is_refused_unless_stateless() {
    let mut fixture = Fixture::new();
    let mut web = with_mounts(service("web", "web:1"), &[anonymous("/tmp/uploads")]);
    web["Spec"]["Mode"] = json!({"Replicated": {"Replicas": 2}});

    let error = fixture.submit(&manifest(&[web.clone()])).unwrap_err();
    assert!(error.to_string().contains("peer.stateless=true"), "{error}");

    web["Spec"]["Labels"]["peer.stateless"] = json!("true");
    fixture.deploy(&manifest(&[web]));
}

#[test]
fn anonymous_volume_of_a_job_is_bound() {
    let mut fixture = Fixture::new();
    let mut job = with_mounts(service("db", "job:1"), &[anonymous("/state")]);
    job["Spec"]["Mode"] = json!({"ReplicatedJob": {}});

    fixture.submit(&manifest(&[job])).unwrap();
    fixture.run(5);

    let store = fixture.cluster.store(0);
    assert!(store.volume("shop_db.anonymous.state").is_some());
    assert_eq!(fixture.engines.nodes[0].running_count(), 1);
}

#[test]
fn new_volume_of_an_image_inside_data_fails_the_update() {
    let mut fixture = Fixture::new();
    fixture.declare_volumes("db:2", &["/db/data"]);
    let mounts = [volume("shop_db", "/db")];
    fixture.deploy(&database("db:1", &mounts));

    for _ in 0..2 {
        let number = fixture.submit(&database("db:2", &mounts)).unwrap();
        fixture.expect(number, ReleaseState::RolledBack);

        assert_eq!(fixture.image("db"), "db:1");
        assert!(fixture.anonymous_paths().is_empty());
    }

    // The volume of the rejected task has no data, so no later task takes it over.
    fixture.deploy(&database("db:3", &mounts));
    let removal = StackAction::Remove { with_data: false };
    fixture.send(removal).unwrap();
    fixture.run(10);
    fixture.deploy(&database("db:3", &mounts));
    assert!(fixture.anonymous_paths().is_empty());
}

#[test]
fn replicas_that_would_lose_a_volume_inside_their_mount_do_not_start() {
    let replicas = |mounts: &[Json]| {
        let mut web = with_mounts(service("web", "web:1"), mounts);
        web["Spec"]["Mode"] = json!({"Replicated": {"Replicas": 2}});
        web["Spec"]["Labels"]["peer.volume.shared"] = json!("true");
        manifest(&[web])
    };

    for is_read_only in [false, true] {
        let mut fixture = Fixture::new();
        fixture.declare_volumes("web:1", &["/up/state"]);
        let mut mount = volume("shop_up", "/up");
        mount["ReadOnly"] = json!(is_read_only);

        let number = fixture.submit(&replicas(&[mount.clone()])).unwrap();
        fixture.expect(number, ReleaseState::Failed);
        assert_eq!(fixture.engines.nodes[0].running_count(), 0);

        // The volume is no fault until a mount contains it.
        let mut fixture = Fixture::new();
        fixture.declare_volumes("web:1", &["/up/state"]);
        fixture.deploy(&replicas(&[]));
        let number = fixture.submit(&replicas(&[mount])).unwrap();
        fixture.expect(number, ReleaseState::RolledBack);
    }
}

#[test]
fn image_must_keep_a_volume_whose_name_does_not_show_its_path() {
    let with_replicas = |image, replicas: u32| {
        let mut stack = database(image, &[]);
        stack["Services"][0]["Spec"]["Mode"] = json!({"Replicated": {"Replicas": replicas}});
        stack
    };

    for (image, end) in [
        ("db:1", ReleaseState::Succeeded),
        ("db:2", ReleaseState::RolledBack),
    ] {
        let mut fixture = Fixture::new();
        fixture.declare_volumes("db:1", &["/my-data"]);
        fixture.deploy(&with_replicas("db:1", 1));
        fixture.deploy(&with_replicas("db:1", 0));
        fixture.run(10);

        let number = fixture.submit(&with_replicas(image, 1)).unwrap();
        fixture.expect(number, end);
    }
}

#[test]
fn rollback_does_not_hand_data_to_a_service_while_its_writer_runs() {
    let mut fixture = Fixture::new();
    let data = [volume("shop_db", "/d")];
    let stack = |first: &[Json], second: &[Json]| {
        manifest(&[
            with_mounts(service("first", "db:1"), first),
            with_mounts(service("second", "db:1"), second),
        ])
    };
    fixture.deploy(&stack(&data, &[]));
    fixture.deploy(&stack(&data, &data));
    fixture.deploy(&stack(&[], &data));

    let error = fixture.submit_as(&stack(&data, &[]), Basis::Rollback(1));

    let error = error.unwrap_err().to_string();
    assert!(error.contains("before shop_second has stopped"), "{error}");
}

#[test]
fn volume_that_the_next_image_lacks_stays_mounted() {
    let mut fixture = Fixture::new();
    fixture.declare_volumes("db:1", &["/data"]);

    let first = fixture.deploy(&database("db:1", &[]));
    assert!(first.notes[0].contains("peer.stateless"), "{first:?}");

    for image in ["db:2", "db:3"] {
        fixture.deploy(&database(image, &[]));
        assert_eq!(fixture.anonymous_paths(), ["/data"], "{image}");
    }
}

#[test]
fn volumes_of_images_are_compared_also_after_a_scale_down() {
    let mounts = [volume("shop_db", "/db")];
    let with_replicas = |image, replicas: u32| {
        let mut stack = database(image, &mounts);
        stack["Services"][0]["Spec"]["Mode"] = json!({"Replicated": {"Replicas": replicas}});
        stack
    };

    for (first, second, end) in [
        ("inner", "plain", ReleaseState::Succeeded),
        ("plain", "inner", ReleaseState::RolledBack),
    ] {
        let mut fixture = Fixture::new();
        fixture.declare_volumes("inner", &["/db/data"]);
        fixture.deploy(&with_replicas(first, 1));
        fixture.deploy(&with_replicas(first, 0));
        fixture.run(10);
        assert_eq!(
            fixture.cluster.store(0).tasks_of(fixture.id("db")).count(),
            0
        );

        let number = fixture.submit(&with_replicas(second, 1)).unwrap();
        fixture.expect(number, end.clone());
        if end == ReleaseState::Succeeded {
            assert_eq!(fixture.anonymous_paths(), ["/db/data"]);
        }
    }
}

#[test]
fn renamed_service_with_a_renamed_volume_is_refused() {
    let mut fixture = Fixture::new();
    fixture.options.prunes = true;
    fixture.deploy(&database("mysql", &[volume("shop_mysql", "/d")]));
    let renamed = |name| {
        manifest(&[with_mounts(
            service("new", "mariadb"),
            &[volume(name, "/d")],
        )])
    };

    let error = fixture.submit(&renamed("shop_maria")).unwrap_err();
    assert!(error.to_string().contains("shop_mysql"), "{error}");

    let status = fixture.deploy(&renamed("shop_mysql"));
    assert_eq!(status.changes[0].name, "shop_db");
}

#[test]
fn service_that_has_left_the_files_gets_no_second_writer() {
    for mount in [volume("shop_db", "/d"), directory("/srv/db", "/d")] {
        let mut fixture = Fixture::new();
        let mounts = [mount];
        let writer = |key, image| with_mounts(service(key, image), &mounts);
        fixture.deploy(&manifest(&[writer("db", "mysql"), writer("tool", "mysql")]));

        let error = fixture.submit(&manifest(&[writer("new", "mariadb")]));
        assert!(error.unwrap_err().to_string().contains("--prune"));
    }
}

#[test]
fn deploy_from_another_repository_is_refused_also_after_the_removal() {
    let from = |remote: &str| {
        let mut stack = database("db:1", &[volume("shop_db", "/d")]);
        stack["Project"] = json!({"Remotes": [remote], "FirstCommits": ["template"]});
        stack
    };
    let mut fixture = Fixture::new();
    fixture.deploy(&from("git.test/a"));

    for _ in 0..2 {
        let error = fixture.submit(&from("git.test/b")).unwrap_err();
        assert!(error.to_string().contains("git.test/a"), "{error}");

        _ = fixture.send(StackAction::Remove { with_data: false });
    }

    let forced = files("compose.yaml", true, None);
    let number = fixture.submit_as(&from("git.test/b"), forced).unwrap();
    fixture.expect(number, ReleaseState::Succeeded);
    fixture.deploy(&from("git.test/b"));
}

#[test]
fn secret_that_has_become_external_outlasts_repeated_removals() {
    let mut fixture = Fixture::new();
    let mut stack = with_secret("one");
    fixture.deploy(&stack);
    stack["Objects"][0]["Spec"] = Json::Null;
    fixture.deploy(&stack);

    for with_data in [false, false, true] {
        _ = fixture.send(StackAction::Remove { with_data });

        let secrets = fixture.cluster.store(0).objects(ObjectKind::Secret);
        assert_eq!(secrets.count(), usize::from(!with_data));
    }
}
