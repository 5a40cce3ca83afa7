//! Tests of HTTP routes in the route table.

use super::*;

fn routes(texts: &[&str]) -> Vec<Route> {
    texts
        .iter()
        .map(|text| Route::parse(text).unwrap())
        .collect()
}

/// Returns the input for a service with only routes. [`WEB`] is older than [`OTHER`].
fn routed(service: ServiceId, routes: &[Route]) -> ServicePorts<'_> {
    ServicePorts {
        created: WallTime(if service == WEB { 7 } else { 8 }),
        routes,
        ..ServicePorts::default()
    }
}

fn set_routes(
    router: &mut Router,
    service: ServiceId,
    texts: &[&str],
    endpoints: &[Endpoint],
) -> bool {
    let routes = routes(texts);
    router.update(
        service,
        &routed(service, &routes),
        endpoints.iter().cloned(),
    )
}

fn frontend_of(table: &RouteTable, host: &str) -> Frontend {
    table.hosts.find(host, "/").unwrap().frontend().unwrap()
}

fn tasks_of(table: &RouteTable, host: &str) -> Vec<u128> {
    let backends = table.backends(frontend_of(table, host)).unwrap();
    backends.iter().map(|b| b.task.as_u128()).collect()
}

#[test]
fn lookup_prefers_exact_host_and_then_longest_path() {
    let mut router = Router::new(ME);
    let texts = [
        "host=*.a.com,target=1",
        "host=*.a.com,path=/api/v1,target=1",
        "host=x.a.com,path=/api,target=1",
        "host=x.a.com,path=/api/v2,target=1",
    ];
    set_routes(&mut router, WEB, &texts, &[]);

    for (host, path, expected) in [
        ("x.a.com", "/api/v1", Some("x.a.com/api")),
        ("x.a.com", "/api/v2/users", Some("x.a.com/api/v2")),
        ("x.a.com", "/apiary", Some("*.a.com")),
        ("y.a.com", "/api/v1", Some("*.a.com/api/v1")),
        ("a.com", "/", None),
        (".a.com", "/", None),
        ("x.y.a.com", "/", None),
    ] {
        let found = router.table().hosts.find(host, path);
        let name = found.map(|served| served.route.name.as_str());
        assert_eq!(name, expected, "{host}{path}");
    }
}

#[test]
fn route_has_backends_and_local_targets_but_no_port_or_ingress_target() {
    let local = Endpoint {
        ingress_ip: Some(Ipv4Addr::new(10, 192, 0, 7)),
        ..endpoint(1, 1)
    };
    let mut router = Router::new(ME);
    let endpoints = [local, endpoint(2, 2)];
    set_routes(&mut router, WEB, &["host=a.com,target=8080"], &endpoints);

    let table = router.table();
    let key = (TaskId::from_u128(1), (Protocol::Tcp, 8080));
    assert_eq!(tasks_of(table, "a.com"), [1, 2]);
    assert!(table.local_targets.contains_key(&key));
    assert!(table.ports.is_empty() && table.options.is_empty());
    assert!(table.ingress_targets.is_empty());
}

#[test]
fn route_leads_only_to_tasks_that_have_opened_its_target() {
    let probed = |task, open| Endpoint {
        open_ports: Some([open].into()),
        ..endpoint(task, 2)
    };
    let mut router = Router::new(ME);
    let endpoints = [probed(1, 80), probed(2, 8080), endpoint(3, 2)];
    set_routes(&mut router, WEB, &["host=a.com,target=8080"], &endpoints);

    assert_eq!(tasks_of(router.table(), "a.com"), [2, 3]);
}

/// Returns a local task that still receives the requests for port 8081 on port 8080.
fn on_previous_target() -> Endpoint {
    Endpoint {
        open_ports: Some([8080].into()),
        previous_targets: [(8081, 8080)].into(),
        ..endpoint(1, 1)
    }
}

#[test]
fn previous_target_applies_to_routes_but_not_to_published_ports() {
    let routes = routes(&["host=a.com,target=8081"]);
    let ports = [port(90, 8081)];
    let published = ServicePorts {
        ports: &ports,
        ..routed(WEB, &routes)
    };
    let mut router = Router::new(ME);
    router.update(WEB, &published, [on_previous_target()].into_iter());

    let table = router.table();
    let task = TaskId::from_u128(1);
    let backends = table.backends(frontend_of(table, "a.com")).unwrap();
    let previous_key = (task, (Protocol::Tcp, 8080));
    assert_eq!(backends.get(task).unwrap().target, 8080);
    assert!(table.local_targets.contains_key(&previous_key));
    assert!(backend_tasks(table, 90).is_empty());
}

#[test]
fn previous_target_stays_local_while_another_route_uses_it() {
    let texts = ["host=a.com,target=8081", "host=b.com,target=8080"];
    let mut router = Router::new(ME);
    set_routes(&mut router, WEB, &texts, &[on_previous_target()]);

    let task = TaskId::from_u128(1);
    router.update_task(WEB, task, Some(endpoint(1, 1)));

    let local_targets = &router.table().local_targets;
    for target in [8080, 8081] {
        assert!(local_targets.contains_key(&(task, (Protocol::Tcp, target))));
    }
}

#[test]
fn changed_target_keeps_running_tasks_and_drains_old_target() {
    let mut router = Router::new(ME);
    let endpoints = [endpoint(1, 1)];
    set_routes(&mut router, WEB, &["host=a.com,target=80"], &endpoints);
    set_routes(&mut router, WEB, &["host=a.com,target=81"], &endpoints);

    let table = router.table();
    let old_target = (TaskId::from_u128(1), (Protocol::Tcp, 80));
    assert_eq!(tasks_of(table, "a.com"), [1]);
    assert_eq!(table.route_backends.len(), 1);
    assert!(table.draining_targets.contains_key(&old_target));
}

#[test]
fn routes_with_equal_destination_share_backends() {
    let mut router = Router::new(ME);
    let texts = [
        "host=a.com,target=80",
        "host=b.com,target=80,max-body=1m",
        "host=c.com,target=80,sticky=source",
    ];
    set_routes(&mut router, WEB, &texts, &[]);

    let table = router.table();
    assert_eq!(frontend_of(table, "a.com"), frontend_of(table, "b.com"));
    assert!(table.options(frontend_of(table, "c.com")).sticky_source);
    assert_eq!(table.route_backends.len(), 2);
}

#[test]
fn route_to_away_node_allows_no_keep_alive() {
    let task = TaskId::from_u128(1);
    let mut router = Router::new(ME);
    set_routes(
        &mut router,
        WEB,
        &["host=a.com,target=80"],
        &[endpoint(1, 2)],
    );
    let frontend = frontend_of(router.table(), "a.com");
    assert!(router.table().allows_keep_alive(frontend, task, 80));

    let away = Endpoint {
        liveness: Liveness::Away,
        ..endpoint(1, 2)
    };
    router.update_task(WEB, task, Some(away));
    assert!(!router.table().allows_keep_alive(frontend, task, 80));
}

#[test]
fn canary_splits_a_route_and_alone_serves_a_preview_route() {
    let routes = routes(&["host=a.com,target=80", "host=b.com,target=80,preview=true"]);
    let published = ServicePorts {
        canary: share(10),
        ..routed(WEB, &routes)
    };
    let mut router = Router::new(ME);
    router.update(WEB, &published, [endpoint(1, 2), canary(2, 2)].into_iter());

    let table = router.table();
    let split = table.split(frontend_of(table, "a.com")).unwrap();
    assert_eq!(split.percent, 10);
    assert!(split.stable.contains(TaskId::from_u128(1)));
    assert!(split.canary.contains(TaskId::from_u128(2)));
    assert!(table.has_splits() && table.splits.is_empty());

    assert_eq!(tasks_of(table, "b.com"), [2]);
    assert_eq!(table.split(frontend_of(table, "b.com")), None);
}

#[test]
fn route_conflict_is_won_by_oldest_service_until_it_is_removed() {
    let shared = "host=a.com,target=80";
    let mut router = Router::new(ME);
    let texts = [shared, "host=a.com,path=/b,target=80"];
    set_routes(&mut router, OTHER, &texts, &[endpoint(2, 2)]);
    set_routes(&mut router, WEB, &[shared], &[endpoint(1, 2)]);

    let hosts = &router.table().hosts;
    let owner = hosts.owner_of(&Route::parse(shared).unwrap());
    assert_eq!(owner.unwrap().service, WEB);
    assert_eq!(hosts.find("a.com", "/b").unwrap().service, OTHER);
    assert_eq!(tasks_of(router.table(), "a.com"), [1]);

    assert!(set_routes(&mut router, WEB, &[], &[]));
    assert_eq!(tasks_of(router.table(), "a.com"), [2]);
}

#[test]
fn edge_ports_are_open_while_a_route_exists_and_no_service_publishes_them() {
    let edge_ports = |router: &Router| [router.table().http_port(), router.table().https_port()];
    let publish = |router: &mut Router, ports: &[PublishedPort]| {
        router.update(OTHER, &service_ports(ports), std::iter::empty());
    };
    let mut router = Router::new(ME);
    assert_eq!(edge_ports(&router), [None, None]);

    set_routes(&mut router, WEB, &["host=a.com,redirect=b.com"], &[]);
    assert_eq!(edge_ports(&router), [Some(80), Some(443)]);

    let quic = PublishedPort {
        protocol: Protocol::Udp,
        ..port(443, 443)
    };
    publish(&mut router, &[port(80, 80), quic]);
    assert_eq!(edge_ports(&router), [None, Some(443)]);

    publish(&mut router, &range(100, 443));
    assert_eq!(edge_ports(&router), [Some(80), None]);

    assert!(router.set_edge_settings(EdgeSettings {
        https_port: 444,
        ..EdgeSettings::default()
    }));
    assert_eq!(edge_ports(&router), [Some(80), Some(444)]);
}

/// The inputs of one service. Its port and its routes can share a target.
#[derive(Debug, Clone)]
struct ServiceInput {
    routes: Vec<Route>,
    ports: Vec<PublishedPort>,
    canary: Option<CanaryTraffic>,
    endpoints: BTreeMap<TaskId, Endpoint>,
}

impl ServiceInput {
    fn apply(&self, service: ServiceId, router: &mut Router) -> bool {
        let published = ServicePorts {
            ports: &self.ports,
            canary: self.canary,
            ..routed(service, &self.routes)
        };

        // A task belongs to one service.
        let endpoints = self.endpoints.values().map(|endpoint| Endpoint {
            task: TaskId::from_u128(service.as_u128() + endpoint.task.as_u128()),
            ..endpoint.clone()
        });
        router.update(service, &published, endpoints)
    }
}

fn any_service() -> impl Strategy<Value = ServiceInput> {
    let routes = prop::collection::btree_map(
        "host=(\\*\\.)?a\\.com(,path=/[ab])?",
        "redirect=b\\.com|target=808[01](,preview=true)?",
        0..4,
    );
    let previous_targets = prop::collection::btree_map(8080..8082u16, 8079..8082u16, 0..2);
    let endpoints = prop::collection::vec((any_endpoint(), any::<bool>(), previous_targets), 0..4);
    let percent = prop::option::of(0..=100u8);

    (routes, any::<bool>(), percent, endpoints).prop_map(
        |(routes, has_port, percent, endpoints)| {
            let endpoints = endpoints
                .into_iter()
                .map(|(endpoint, is_canary, previous_targets)| Endpoint {
                    is_canary,
                    previous_targets,
                    ..endpoint
                });
            ServiceInput {
                routes: routes
                    .iter()
                    .map(|(address, action)| Route::parse(&format!("{address},{action}")).unwrap())
                    .collect(),
                ports: has_port.then(|| port(90, 8080)).into_iter().collect(),
                canary: percent.and_then(share),
                endpoints: endpoints
                    .map(|endpoint| (endpoint.task, endpoint))
                    .collect(),
            }
        },
    )
}

proptest! {
    #[test]
    fn route_updates_give_the_same_table_as_a_fresh_router(
        steps in prop::collection::vec((prop::sample::select(vec![WEB, OTHER]), any_service()), 1..10),
    ) {
        let mut router = Router::new(ME);
        let mut services = BTreeMap::new();

        for (service, input) in steps {
            let before = router.table().clone();
            let changed = input.apply(service, &mut router);
            prop_assert!(changed || before == *router.table());
            services.insert(service, input);

            let draining = router.table().draining_targets.clone();
            for (task, _) in draining.keys() {
                router.prune_draining_targets(*task, None);
            }

            let mut fresh = Router::new(ME);
            for (service, input) in &services {
                input.apply(*service, &mut fresh);
            }
            prop_assert_eq!(router.table(), fresh.table());
        }

        for service in [WEB, OTHER] {
            set_routes(&mut router, service, &[], &[]);
        }
        prop_assert!(router.has_no_services() && router.table().hosts.is_empty());
    }
}
