//! Tests of what the rollback of a stack restores, and what it must leave.

use super::data::{volume, with_mounts};
use super::*;
use peer_model::stacks::BUILT_LABEL;

fn with_labels(mut service: Json, labels: &[(&str, &str)]) -> Json {
    for (key, value) in labels {
        service["Spec"]["Labels"][key] = json!(value);
    }
    service
}

impl Fixture {
    fn pruning() -> Self {
        let mut fixture = Self::new();
        fixture.options.prunes = true;
        fixture
    }

    fn service_names(&self) -> Vec<String> {
        let services = self.cluster.store(0).listed_services();
        let mut names = Vec::from_iter(services.map(|service| service.name.clone()));
        names.sort();
        names
    }

    fn start_undo(&mut self) -> Result<u64, RequestError> {
        let id = self.send(StackAction::Undo(self.options))?.id;
        Ok(id.split_once('.').unwrap().0.parse().unwrap())
    }

    /// Returns true if a route of the stack serves `path` to the client 10.9.9.9.
    fn is_open(&self, path: &str) -> bool {
        let state = &self.cluster.cores[0].cluster;
        let routes = state.specs.all_routes(&state.store).map(|(_, route)| route);
        let matching = routes.filter(|route| path.starts_with(&route.path));

        let client: std::net::IpAddr = [10, 9, 9, 9].into();
        matching
            .max_by_key(|it| it.path.len())
            .is_some_and(|route| {
                let allow = &route.rules.allow;
                allow.is_empty() || allow.iter().any(|network| network.contains(&client))
            })
    }
}

#[test]
fn undo_removes_added_services_and_restores_removed_ones() {
    let mut fixture = Fixture::pruning();
    let mut first = with_secret("one");
    first["Services"][0] = with_port(first["Services"][0].clone(), 8080);
    fixture.deploy(&first);
    fixture.deploy(&manifest(&[with_port(service("front", "web:2"), 8080)]));

    for _ in 0..2 {
        fixture.undo();

        assert_eq!(fixture.service_names(), ["shop_web"]);
        assert_eq!(fixture.mounted_secret(), "shop_key");
    }
}

#[test]
fn undo_of_a_deploy_that_only_adds_or_removes_is_complete() {
    let one = manifest(&[service("web", "web:1")]);
    let two = manifest(&[service("web", "web:1"), service("api", "api:1")]);

    for (before, after) in [(&one, &two), (&two, &one)] {
        let mut fixture = Fixture::pruning();
        fixture.deploy(before);
        let expected = fixture.service_names();
        fixture.deploy(after);

        fixture.undo();
        assert_eq!(fixture.service_names(), expected);
    }
}

#[test]
fn undo_of_a_rename_starts_no_earlier_image_on_upgraded_data() {
    let mut fixture = Fixture::pruning();
    for (key, image) in [("mysql", "mysql:8"), ("maria", "mariadb:11")] {
        let writer = with_mounts(service(key, image), &[volume("shop_db", "/d")]);
        fixture.deploy(&manifest(&[writer]));
    }

    assert!(fixture.start_undo().is_err());
    assert_eq!(fixture.service_names(), ["shop_maria"]);
}

#[test]
fn new_image_on_data_is_left_only_if_it_may_have_upgraded_that() {
    let shared = [("peer.volume.shared", "true")];
    let none: &[(&str, &str)] = &[];
    let base = |name| [(BUILT_LABEL, name)];

    for (before, after, is_left) in [
        (none, none, true),
        (&shared[..], &shared[..], false),
        (&base("python:3")[..], &base("python:3")[..], false),
        (&base("mysql:8.0")[..], &base("mysql:8.4")[..], true),
        (none, &base("mysql:8.4")[..], true),
    ] {
        let mut fixture = Fixture::new();
        for (image, labels) in [("app:1", before), ("app:2", after)] {
            let app = with_mounts(service("app", image), &[volume("shop_d", "/d")]);
            fixture.deploy(&manifest(&[with_labels(app, labels)]));
        }

        let number = fixture.start_undo().unwrap();
        let notes = fixture.status(number).notes;
        assert_eq!(notes.len(), usize::from(is_left), "{after:?}: {notes:?}");

        fixture.run(10);
        assert_eq!(fixture.image("app") == "app:2", is_left, "{after:?}");
    }
}

#[test]
fn rollback_that_leaves_a_database_names_the_added_services_that_stay() {
    let mut fixture = Fixture::pruning();
    let db = |image| with_mounts(service("db", image), &[volume("shop_d", "/d")]);
    fixture.deploy(&manifest(&[db("db:1")]));
    fixture.deploy(&manifest(&[db("db:2"), service("added", "app:1")]));

    let number = fixture.start_undo().unwrap();

    let notes = fixture.status(number).notes.join("\n");
    assert!(notes.contains("leaves service shop_added"), "{notes}");
    fixture.run(10);
    assert_eq!(fixture.service_names(), ["shop_added", "shop_db"]);
}

/// Each layout has the routes of the services `a` and `b`.
#[test]
fn rollback_opens_no_path_that_was_refused() {
    let open = "host=a.test,target=80,tls=off";
    let closed = "host=a.test,target=80,tls=off,allow=10.1.0.0/16";
    let wide = "host=a.test,target=80,tls=off,allow=10.0.0.0/8";
    let open_admin = "host=a.test,path=/admin,target=80,tls=off";
    let closed_admin = "host=a.test,path=/admin,target=80,tls=off,allow=10.1.0.0/16";
    let layouts: [[&[&str]; 2]; 7] = [
        [&[open], &[]],
        [&[closed], &[]],
        [&[wide], &[]],
        [&[], &[closed]],
        [&[open, closed_admin], &[]],
        [&[open], &[closed_admin]],
        [&[closed, open_admin], &[]],
    ];

    let stack = |layout: &[&[&str]; 2], version: u32| {
        let mut services = Vec::new();
        for (key, routes) in ["a", "b"].into_iter().zip(layout) {
            let mut service = service(key, &format!("app:{version}"));
            for (index, route) in routes.iter().enumerate() {
                service["Spec"]["Labels"][format!("peer.route.r{index}")] = json!(route);
            }
            if key == "a" || !routes.is_empty() {
                services.push(service);
            }
        }
        manifest(&services)
    };

    for before in &layouts {
        for after in &layouts {
            let mut fixture = Fixture::pruning();
            fixture.engines.nodes[0].address = Some([10, 0, 0, 2].into());
            fixture.deploy(&stack(before, 1));
            fixture.deploy(&stack(after, 2));
            let paths = ["/", "/admin"];
            let was_open = paths.map(|path| fixture.is_open(path));

            fixture.undo();

            let case = format!("{after:?} to {before:?}");
            assert_eq!(fixture.image("a"), "app:1", "{case}");
            for (path, was_open) in paths.into_iter().zip(was_open) {
                assert!(was_open || !fixture.is_open(path), "{case}: {path}");
            }
        }
    }
}

/// Each pair has the services of two deploys. The second one restricts the route and the port.
#[test]
fn rollback_keeps_restrictions_that_a_rename_has_added_or_is_refused() {
    let worker = |key| with_mounts(service(key, "app:1"), &[volume("shop_d", "/d")]);
    let open = |key| {
        let route = [("peer.route.r", "host=a.test,target=81,tls=off")];
        with_labels(with_port(worker(key), 8080), &route)
    };
    let closed = |key, host: &str| {
        let route = format!("host={host},target=81,tls=off,allow=10.1.0.0/16");
        let port = ("peer.port.8080", "allow=10.1.0.0/16");
        with_labels(open(key), &[("peer.route.r", &route), port])
    };

    for (before, after, is_accepted) in [
        (vec![open("web")], vec![closed("site", "a.test")], true),
        (vec![open("web")], vec![closed("site", "b.test")], true),
        (vec![open("web")], vec![closed("web", "b.test")], true),
        (
            vec![worker("a"), open("web")],
            vec![closed("site", "a.test")],
            false,
        ),
    ] {
        let mut fixture = Fixture::pruning();
        fixture.engines.nodes[0].address = Some([10, 0, 0, 2].into());
        fixture.deploy(&manifest(&before));
        fixture.deploy(&manifest(&after));

        let result = fixture.start_undo();
        fixture.run(20);

        assert_eq!(result.is_ok(), is_accepted, "{after:?}: {result:?}");
        assert!(!fixture.is_open("/"), "{after:?}");
        let spec = fixture.spec(if is_accepted { "web" } else { "site" });
        assert!(spec.port_access(&spec.ports[0]).is_private(), "{after:?}");
    }
}

#[test]
fn volume_counts_as_a_copy_only_if_it_was_filled_after_the_stop() {
    let stack = |key: &str, name: &str, replicas: u32| {
        let mut db = with_mounts(service(key, "db:1"), &[volume(name, "/d")]);
        db["Spec"]["Mode"] = json!({"Replicated": {"Replicas": replicas}});
        manifest(&[db])
    };
    let import = |fixture: &mut Fixture, name: &str| {
        fixture.run(1);
        let node = fixture.cluster.cores[0].cluster.me();
        let request = Request::UpdateVolumes {
            volumes: vec![(name.to_owned(), None)],
            change: crate::state::io::VolumeChange::Bind(node),
        };
        fixture.cluster.request(0, request).unwrap();
        fixture.run(1);
    };

    for key in ["db", "renamed"] {
        let mut fixture = Fixture::pruning();
        fixture.deploy(&stack("db", "shop_a", 1));
        import(&mut fixture, "shop_early");
        fixture.deploy(&stack("db", "shop_a", 0));
        import(&mut fixture, "shop_b");

        assert!(fixture.submit(&stack(key, "shop_early", 1)).is_err());
        fixture.deploy(&stack(key, "shop_b", 1));

        // The first volume lacks what the service has written since.
        _ = fixture.start_undo();
        fixture.run(20);
        assert_eq!(fixture.spec(key).written_data()[0].name, "shop_b");
    }
}

#[test]
fn rollback_leaves_out_a_port_that_would_bypass_a_kept_rule() {
    let mut fixture = Fixture::new();
    fixture.engines.nodes[0].address = Some([10, 0, 0, 2].into());
    let web = |image, route| with_labels(service("web", image), &[("peer.route.r", route)]);
    let open = "host=a.test,target=80,tls=off";
    let closed = "host=a.test,target=80,tls=off,allow=10.1.0.0/16";
    fixture.deploy(&manifest(&[with_port(web("web:1", open), 8080)]));
    fixture.deploy(&manifest(&[web("web:2", closed)]));

    fixture.undo();

    assert_eq!(fixture.image("web"), "web:1");
    assert!(!fixture.is_open("/") && fixture.spec("web").ports.is_empty());
}

#[test]
fn failed_deploy_keeps_the_restriction_of_its_port() {
    let mut fixture = Fixture::new();
    let web = |image| with_port(service("web", image), 8080);
    fixture.deploy(&manifest(&[web("web:1")]));

    let private = with_labels(web("web:2"), &[("peer.port.8080", "allow=10.1.0.0/16")]);
    let number = fixture.submit(&manifest(&[unschedulable(private)]));
    fixture.expect(number.unwrap(), ReleaseState::RolledBack);

    let spec = fixture.spec("web");
    assert_eq!(spec.task.container.image, "web:1");
    assert!(spec.port_access(&spec.ports[0]).is_private());
}

#[test]
fn rollback_of_one_service_that_would_open_its_port_is_refused() {
    let mut fixture = Fixture::new();
    let web = with_port(service("web", "web:1"), 8080);
    let private = with_labels(web.clone(), &[("peer.port.8080", "listen=127.0.0.1")]);
    fixture.deploy(&manifest(&[web]));
    fixture.deploy(&manifest(&[private]));

    let request = Request::RollbackService {
        id: fixture.id("web"),
        version: None,
        to: None,
    };
    assert!(fixture.cluster.request(0, request).is_err());
}
