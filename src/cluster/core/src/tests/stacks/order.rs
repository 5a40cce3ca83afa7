//! Tests of the order in which a release replaces a service's tasks.

use super::data::{volume, with_mounts};
use super::*;

fn web(image: &str, edit: fn(Json) -> Json) -> Json {
    let mut web = with_port(service("web", image), 8080);
    web["PrefersStartFirst"] = json!(true);
    manifest(&[edit(web)])
}

fn with_label(mut service: Json, key: &str, value: &str) -> Json {
    service["Spec"]["Labels"][key] = json!(value);
    service
}

fn with_uploads(service: Json) -> Json {
    with_mounts(service, &[volume("shop_up", "/up")])
}

fn with_shared_uploads(service: Json) -> Json {
    with_label(with_uploads(service), "peer.volume.shared", "true")
}

fn with_route(service: Json) -> Json {
    with_label(service, "peer.route.a", "host=a.example,target=80")
}

fn set(mut service: Json, key: &str, value: Json) -> Json {
    service["Spec"][key] = value;
    service
}

impl Fixture {
    /// Updates `web` from one image to another, and returns true if the new task was to start while
    /// the old one ran.
    fn starts_first(&mut self, image: &str, edit: fn(Json) -> Json) -> bool {
        self.deploy(&web(&format!("{image}:1"), edit));
        let number = self.submit(&web(&format!("{image}:2"), edit)).unwrap();

        self.cluster.run(Duration::from_secs(1));
        let tasks = self.cluster.store(0).tasks_of(self.id("web"));
        let desired = tasks.max_by_key(|task| task.created).unwrap().desired;

        self.expect(number, ReleaseState::Succeeded);
        desired == peer_model::tasks::DesiredState::Running
    }
}

#[test]
fn service_with_traffic_starts_first_unless_its_tasks_must_not_overlap() {
    let overlapping: [fn(Json) -> Json; 4] = [
        |it| it,
        |it| set(it, "UpdateConfig", json!({"Parallelism": 2})),
        |it| with_route(with_shared_uploads(it)),
        |it| with_route(set(it, "EndpointSpec", json!({}))),
    ];
    let exclusive: [fn(Json) -> Json; 11] = [
        with_uploads,
        with_shared_uploads,
        |it| with_label(with_uploads(it), "peer.stateless", "true"),
        |it| with_label(it, "peer.stop-after-disconnect", "30s"),
        |it| set(it, "EndpointSpec", json!({})),
        |it| set(it, "UpdateConfig", json!({"Order": "stop-first"})),
        |it| set(it, "RollbackConfig", json!({"Order": "stop-first"})),
        |it| {
            let port = json!({"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"});
            set(it, "EndpointSpec", json!({"Ports": [port]}))
        },
        |mut it| {
            it["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["ID={{.Task.Slot}}"]);
            it
        },
        |mut it| {
            it["Spec"]["TaskTemplate"]["Placement"] = json!({"MaxReplicas": 1});
            it
        },
        |mut it| {
            it["PrefersStartFirst"] = json!(false);
            it
        },
    ];

    for (edits, expected) in [(&overlapping[..], true), (&exclusive[..], false)] {
        for (case, edit) in edits.iter().enumerate() {
            assert_eq!(
                Fixture::new().starts_first("web", *edit),
                expected,
                "case {case}"
            );
        }
    }
}

#[test]
fn task_with_a_volume_of_its_image_stops_first() {
    let mut fixture = Fixture::new();
    for image in ["db:1", "db:2"] {
        let volumes = &mut fixture.engines.nodes[0].image_volumes;
        volumes.insert(image.to_owned(), ["/data".to_owned()].into());
    }

    assert!(!fixture.starts_first("db", |it| it));
}

#[test]
fn order_of_the_file_replaces_the_implied_one_without_a_new_task() {
    let mut fixture = Fixture::new();
    let implied = web("web:1", |it| it);
    let mut named = implied.clone();
    named["Services"][0]["Spec"]["UpdateConfig"]["Order"] = json!("stop-first");

    for (files, order) in [
        (&implied, spec::Order::StartFirst),
        (&named, spec::Order::StopFirst),
        (&implied, spec::Order::StartFirst),
    ] {
        fixture.deploy(files);
        assert_eq!(fixture.spec("web").update.order, Some(order));
        assert!(fixture.deploy(files).changes.is_empty());
    }
    assert_eq!(
        fixture.cluster.store(0).tasks_of(fixture.id("web")).count(),
        1
    );
}

#[test]
fn dependent_waits_for_the_monitor_period_only_without_a_health_check() {
    for has_check in [true, false] {
        let mut fixture = Fixture::new();
        let mut db = service("db", "db:1");
        db["Spec"]["UpdateConfig"] = json!({"Monitor": 20_000_000_000_u64});
        if has_check {
            fixture.engines.nodes[0].set_health(peer_model::engine::Health::Healthy);
        }
        let mut web = service("web", "web:1");
        web["DependsOn"] = json!({"db": {"Condition": "healthy", "Required": true}});

        let number = fixture.submit(&manifest(&[db, web])).unwrap();
        fixture.run(5);

        assert_eq!(
            fixture.engines.nodes[0].running_count(),
            1 + usize::from(has_check)
        );
        fixture.expect(number, ReleaseState::Succeeded);
    }
}
