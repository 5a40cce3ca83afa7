//! Tests of HTTP routes and of the settings of the edge.

use crate::features::view::{RouteConflict, RouteView};
use crate::state::io::EdgeError;
use crate::tests::conditions::texts;
use crate::tests::*;
use peer_api_types::VerdictState;
use peer_model::https::edge::{EdgeSettings, EdgeSettingsChange};
use peer_model::spec::TlsMode;
use peer_model::tasks::Task;
use std::collections::BTreeSet;

const SHOP: &str = "host=shop.test,target=8080";

/// Returns a spec with these routes. The `ports` are published TCP ports in ingress mode.
fn spec_json(name: &str, routes: &[&str], ports: &[u16]) -> String {
    let labels: Vec<String> = routes
        .iter()
        .enumerate()
        .map(|(n, route)| format!(r#""peer.route.r{n}": "{route}""#))
        .collect();
    let ports: Vec<String> = ports
        .iter()
        .map(|port| format!(r#"{{"PublishedPort": {port}, "TargetPort": 8080}}"#))
        .collect();

    format!(
        r#"{{"Name": "{name}", "Labels": {{{}}}, "EndpointSpec": {{"Ports": [{}]}},
            "TaskTemplate": {{"ContainerSpec": {{"Image": "nginx"}}}}}}"#,
        labels.join(","),
        ports.join(",")
    )
}

fn http_port(port: u16) -> Request {
    Request::UpdateEdgeSettings(EdgeSettingsChange {
        http_port: Some(port),
        ..EdgeSettingsChange::default()
    })
}

#[track_caller]
fn refusal(reply: Reply) -> EdgeError {
    match reply {
        Err(RequestError::Edge(error)) => error,
        other => panic!("expected a refusal by the edge: {other:?}"),
    }
}

fn published_by(port: u16, service: &str) -> EdgeError {
    let service = service.to_owned();
    EdgeError::PortPublished { port, service }
}

fn needed_by(port: u16, service: &str) -> EdgeError {
    let service = service.to_owned();
    EdgeError::PortNeededByRoutes { port, service }
}

/// A single node with an engine whose containers listen on all ports except 9999.
struct Edge {
    node: SingleNode,
    engine: Engine,
}

impl Edge {
    fn new() -> Self {
        let mut engine = Engine::new();
        engine.address = "172.17.0.2".parse().ok();
        engine.closed_ports.insert(9999);

        Self {
            node: SingleNode::new_leader(),
            engine,
        }
    }

    /// Creates a service and runs its task.
    fn with_running(spec_json: String, health: Health) -> Self {
        let mut edge = Self::new();
        edge.engine.set_health(health);
        let reachable = EngineEvent::Reachable(EngineInfo::default());
        edge.node.handle(Event::Engine(reachable));

        edge.apply("web", spec_json).unwrap();
        edge.run(20);
        edge
    }

    fn service(&self, name: &str) -> Option<&Service> {
        let cluster = &self.node.core.cluster;
        cluster
            .store
            .service(ServiceId::from_name(cluster.id, name))
    }

    /// Creates or updates a service.
    fn apply(&mut self, name: &str, spec_json: String) -> Reply {
        let request = match self.service(name) {
            Some(service) => Request::UpdateService {
                id: service.id,
                version: None,
                spec_json,
                auth: None,
            },
            None => Request::CreateService {
                spec_json,
                auth: None,
                existing_volumes: Vec::new(),
            },
        };

        let reply = self.node.request(request);
        self.node.advance(Duration::from_millis(100));
        reply
    }

    fn deploy(&mut self, name: &str, routes: &[&str], ports: &[u16]) -> Reply {
        self.apply(name, spec_json(name, routes, ports))
    }

    /// Requests a rollback, as an operator would.
    fn roll_back(&mut self, name: &str) {
        let rollback = Request::RollbackService {
            id: self.service(name).unwrap().id,
            version: None,
            to: None,
        };
        self.node.request(rollback).unwrap();
    }

    /// Returns a service from its latest update to the revision before it, as a failure would.
    fn roll_back_automatically(&mut self, name: &str) {
        let service = self.service(name).unwrap().clone();
        let from = service.previous.unwrap();

        let state = RolloutState::RollbackStarted;
        self.node
            .write_rollout(service.id, from, service.current, state);
    }

    fn run(&mut self, secs: u64) {
        for _ in 0..secs * 4 {
            for (op, operation) in std::mem::take(&mut self.node.ops) {
                self.node.handle(self.engine.execute(op, operation));
                self.node.handle(self.engine.listing());
            }
            self.node.advance(Duration::from_millis(250));
        }
    }

    fn routes(&self) -> Vec<RouteView> {
        self.node.core.query().routes()
    }

    /// Returns the ports of the tasks to which the requests for `shop.test` go.
    fn backend_ports(&self) -> BTreeSet<u16> {
        let table = self.node.core.routes.router_table();
        let frontend = table.hosts.find("shop.test", "/").unwrap().frontend();

        let backends = table.backends(frontend.unwrap()).unwrap();
        backends.iter().map(|backend| backend.target).collect()
    }

    fn tasks(&self) -> Vec<Task> {
        self.node.core.cluster.store.tasks().cloned().collect()
    }

    fn conditions(&self, kind: ConditionKind) -> String {
        texts(&self.node.core, kind).concat()
    }

    fn edge_ports(&self) -> [Option<u16>; 2] {
        let table = self.node.core.routes.router_table();
        [table.http_port(), table.https_port()]
    }
}

#[test]
fn route_of_another_service_is_refused_with_its_name() {
    let mut edge = Edge::new();
    edge.deploy("shop", &[SHOP], &[]).unwrap();

    let error = edge.deploy("blog", &[SHOP], &[]).unwrap_err();
    assert_eq!(error.code(), io::ErrorCode::Conflict);
    assert_eq!(error.field(), Some("Labels.peer.route.r0"));
    assert!(error.to_string().contains("service 'shop'"), "{error}");

    let others = ["host=shop.test,path=/blog,target=1", "host=*.test,target=1"];
    edge.deploy("blog", &others, &[]).unwrap();
}

#[test]
fn route_moves_within_a_stack_if_it_is_added_before_it_is_removed() {
    let in_stack = |stack: &str, name: &str, route: &str| {
        let labels = format!(r#""Labels": {{"com.docker.stack.namespace": "{stack}", "#);
        spec_json(name, &[route], &[]).replace(r#""Labels": {"#, &labels)
    };
    let mut edge = Edge::new();
    edge.apply("old", in_stack("a", "old", SHOP)).unwrap();

    // A create cannot take the route, and neither can an update in another stack.
    for (stack, name) in [("a", "new"), ("b", "foreign")] {
        let reply = edge.apply(name, in_stack(stack, name, SHOP));
        assert!(matches!(refusal(reply), EdgeError::RouteInUse { .. }));

        let own = format!("host={name}.test,target=8080");
        edge.apply(name, in_stack(stack, name, &own)).unwrap();
    }
    let reply = edge.apply("foreign", in_stack("b", "foreign", SHOP));
    assert!(matches!(refusal(reply), EdgeError::RouteInUse { .. }));

    let receipt = edge.apply("new", in_stack("a", "new", SHOP)).unwrap();
    let warning = &receipt.warnings.last().unwrap().message;
    assert!(warning.starts_with("service old also has"), "{warning}");
    assert_ne!(edge.conditions(ConditionKind::RouteConflict), "");

    let other = "host=other.test,target=8080";
    edge.apply("old", in_stack("a", "old", other)).unwrap();
    assert_eq!(edge.conditions(ConditionKind::RouteConflict), "");
}

#[test]
fn route_that_peer_stack_deploy_shares_causes_no_warning() {
    let deployed = |stack: &str, name: &str, stamp: &str| {
        let namespace = format!(r#""com.docker.stack.namespace": "{stack}""#);
        let labels = format!(r#""Labels": {{{namespace}, "com.peer.stack.deployed": "{stamp}", "#);
        spec_json(name, &[SHOP], &[]).replace(r#""Labels": {"#, &labels)
    };
    let mut edge = Edge::new();
    edge.apply("old", deployed("a", "old", "1")).unwrap();

    let reply = edge.apply("foreign", deployed("b", "foreign", "2"));
    assert!(matches!(refusal(reply), EdgeError::RouteInUse { .. }));

    // The first write creates the service. The last keeps the timestamp, as other commands do.
    for (stamp, is_expected) in [("2", false), ("3", false), ("3", true)] {
        let receipt = edge.apply("new", deployed("a", "new", stamp)).unwrap();

        let warnings = format!("{:?}", receipt.warnings);
        assert_eq!(warnings.contains("also has"), is_expected, "{warnings}");
    }
}

#[test]
fn redirect_that_closes_a_loop_is_refused() {
    let mut edge = Edge::new();
    let a_to_b = "host=a.test,redirect=b.test";
    let reply = edge.deploy("a", &[a_to_b, "host=b.test,redirect=a.test"], &[]);
    assert!(matches!(refusal(reply), EdgeError::RedirectLoop { .. }));

    // This loop spans two services, and exists only below /old.
    let others = [
        "host=b.test,path=/old,redirect=c.test",
        "host=c.test,redirect=a.test",
    ];
    edge.deploy("b", &others, &[]).unwrap();
    edge.deploy("a", &["host=a.test,target=1"], &[]).unwrap();

    let expected = EdgeError::RedirectLoop {
        field: "Labels.peer.route.r0".to_owned(),
        chain: "b.test/old -> c.test -> a.test -> b.test/old".to_owned(),
    };
    assert_eq!(refusal(edge.deploy("a", &[a_to_b], &[])), expected);

    edge.deploy("a", &[a_to_b, "host=a.test,path=/old,target=1"], &[])
        .expect("the longer path ends the redirects");
}

#[test]
fn service_remains_updatable_in_a_loop_that_a_rollback_has_restored() {
    let mut edge = Edge::new();
    let a_to_b = "host=a.test,redirect=b.test";
    let b_to_a = "host=b.test,redirect=a.test";
    edge.deploy("a", &[a_to_b], &[]).unwrap();
    edge.deploy("a", &[], &[]).unwrap();
    edge.deploy("b", &[b_to_a], &[]).unwrap();

    edge.roll_back_automatically("a");

    edge.deploy("b", &[b_to_a, "host=c.test,redirect=d.test"], &[])
        .unwrap();
}

#[test]
fn route_is_refused_while_a_tcp_port_of_the_edge_is_published() {
    for port in ["443/tcp/ingress", "443/tcp/host"] {
        let mut edge = Edge::new();
        edge.node.publish("proxy", port).unwrap();

        let reply = edge.deploy("shop", &[SHOP], &[]);
        assert_eq!(refusal(reply), published_by(443, "proxy"));
    }
}

#[test]
fn tcp_port_of_the_edge_is_refused_while_a_route_exists() {
    let mut edge = Edge::new();
    let reply = edge.deploy("shop", &[SHOP], &[80]);
    assert_eq!(refusal(reply), needed_by(80, "shop"));

    edge.deploy("shop", &[SHOP], &[]).unwrap();
    let reply = edge.node.publish("proxy", "80/tcp/host");
    assert_eq!(refusal(reply), needed_by(80, "shop"));

    let range: Vec<u16> = (100..=500).collect();
    let reply = edge.deploy("proxy", &[], &range);
    assert_eq!(refusal(reply), needed_by(443, "shop"));

    edge.node.publish("quic", "443/udp/ingress").unwrap();
}

#[test]
fn one_update_swaps_published_port_and_route_in_both_directions() {
    let mut edge = Edge::new();
    edge.deploy("shop", &[], &[80]).unwrap();

    edge.deploy("shop", &[SHOP], &[]).unwrap();
    assert_eq!(edge.edge_ports(), [Some(80), Some(443)]);

    edge.deploy("shop", &[], &[80]).unwrap();
    assert_eq!(edge.edge_ports(), [None, None]);
}

#[test]
fn edge_cannot_move_to_a_published_port_and_dynamic_ports_avoid_it() {
    let mut edge = Edge::new();
    edge.deploy("shop", &[SHOP], &[]).unwrap();
    edge.deploy("db", &[], &[0]).unwrap();

    let reply = edge.node.request(http_port(30_000));
    assert_eq!(refusal(reply), published_by(30_000, "db"));

    edge.node.request(http_port(30_001)).unwrap();
    assert_eq!(edge.edge_ports(), [Some(30_001), Some(443)]);

    edge.deploy("cache", &[], &[0]).unwrap();
    assert_eq!(edge.service("cache").unwrap().ports[0].published, 30_002);
}

#[test]
fn settings_of_one_batch_add_up_and_are_in_the_backup() {
    let mut edge = Edge::new();
    let access_log = Request::UpdateEdgeSettings(EdgeSettingsChange {
        access_log: Some(true),
        ..EdgeSettingsChange::default()
    });
    let batch = Request::batch(vec![http_port(81), access_log]);
    edge.node.request(batch).unwrap();

    let expected = EdgeSettings {
        http_port: 81,
        access_log: true,
        ..EdgeSettings::default()
    };
    let query = edge.node.core.query();
    assert_eq!(query.edge_settings(), expected);

    let restored = restored_values(query.backup().unwrap()).unwrap();
    assert!(restored.contains(&(Key::EdgeSettings, Value::EdgeSettings(expected))));
}

#[test]
fn rollback_to_a_taken_route_gives_it_to_the_older_service() {
    let mut edge = Edge::new();
    edge.deploy("old", &["host=shop.test,target=8080,tls=off"], &[])
        .unwrap();
    edge.deploy("old", &[], &[]).unwrap();
    edge.deploy("new", &[SHOP], &[]).unwrap();

    edge.roll_back_automatically("old");

    let conflicts: BTreeMap<String, Option<RouteConflict>> = edge
        .routes()
        .into_iter()
        .map(|view| (view.service_name, view.conflict))
        .collect();
    let service = "old".to_owned();
    assert_eq!(conflicts["old"], None);
    assert_eq!(conflicts["new"], Some(RouteConflict::Address { service }));

    let condition = edge.conditions(ConditionKind::RouteConflict);
    assert!(condition.starts_with("service new: its route for shop.test"));
    assert_eq!(
        edge.node.core.cluster.route_hosts()["shop.test"],
        TlsMode::Off
    );

    let retargeted = ["host=shop.test,target=8081"];
    edge.deploy("new", &retargeted, &[])
        .expect("the service remains updatable");
}

#[test]
fn rollback_to_a_port_of_the_edge_keeps_that_port_and_is_reported() {
    let mut edge = Edge::new();
    edge.deploy("proxy", &[], &[80]).unwrap();
    edge.deploy("proxy", &[], &[]).unwrap();
    edge.deploy("shop", &[SHOP], &[]).unwrap();

    edge.roll_back_automatically("proxy");

    let condition = edge.conditions(ConditionKind::RouteConflict);
    assert!(condition.starts_with("service proxy: it publishes port 80/tcp"));
    assert!(edge.routes()[0].conflict.is_some());
    assert_eq!(edge.edge_ports(), [None, Some(443)]);
}

#[test]
fn host_has_the_strongest_tls_mode_of_its_routes() {
    let mut edge = Edge::new();
    let routes = [
        "host=a.test,target=1,tls=off",
        "host=a.test,path=/x,target=1,tls=custom",
        "host=b.test,redirect=a.test",
    ];
    edge.deploy("shop", &routes, &[]).unwrap();

    let modes: Vec<TlsMode> = edge.node.core.cluster.route_hosts().into_values().collect();
    assert_eq!(modes, [TlsMode::Custom, TlsMode::Auto]);
}

#[test]
fn only_the_report_of_the_edge_marks_routes_as_blocked() {
    let mut edge = Edge::new();
    edge.deploy("shop", &[SHOP], &[]).unwrap();
    let in_use = || BTreeMap::from([(443, "address in use".to_owned())]);

    edge.node
        .handle(Event::Mesh(MeshEvent::PortsBlocked(in_use())));
    assert!(edge.routes()[0].blocked_nodes.is_empty());

    edge.node
        .handle(Event::Mesh(MeshEvent::EdgePortsBlocked(in_use())));
    assert_eq!(edge.routes()[0].blocked_nodes[0].hostname, "one");
    let condition = edge.conditions(ConditionKind::EdgePortBlocked);
    assert!(condition.starts_with("node one: port 443 cannot be opened"));

    edge.node
        .handle(Event::Mesh(MeshEvent::EdgePortsBlocked(BTreeMap::new())));
    assert!(edge.routes()[0].blocked_nodes.is_empty());
}

#[test]
fn running_task_becomes_backend_of_new_targets_without_replacement_or_canary() {
    let with_canary = |routes: &[&str]| {
        let labels = r#""Labels": {"peer.canary": "10:manual","#;
        spec_json("web", routes, &[]).replace(r#""Labels": {"#, labels)
    };
    let mut edge = Edge::with_running(with_canary(&[SHOP]), Health::None);
    let tasks = edge.tasks();
    assert_eq!(edge.routes()[0].ready_backends, 1);

    edge.apply("web", with_canary(&["host=shop.test,target=8081"]))
        .unwrap();
    edge.run(1);

    assert_eq!(edge.routes()[0].ready_backends, 1);
    assert_eq!(edge.tasks(), tasks);

    let new_image = with_canary(&[SHOP]).replace("nginx", "caddy");
    let error = edge.apply("web", new_image).unwrap_err().to_string();
    assert!(
        error.contains("retargets the route for shop.test"),
        "{error}"
    );
}

#[test]
fn target_that_never_opens_is_in_the_verdict_the_view_and_a_condition() {
    let other_host = ["host=other.test,target=8080"];
    let mut edge = Edge::with_running(spec_json("web", &other_host, &[]), Health::None);
    let progress = |edge: &Edge| edge.node.core.query().services().remove(0).progress;
    let converged = progress(&edge).tasks;

    edge.deploy("web", &["host=shop.test,target=9999"], &[])
        .unwrap();
    assert_ne!(progress(&edge).tasks, converged, "the probe has no result");

    edge.run(65);
    let view = edge.routes().remove(0);
    assert_eq!((view.ready_backends, view.closed_tasks), (0, 1));
    assert_eq!(progress(&edge).tasks.state, VerdictState::Failed);

    let condition = edge.conditions(ConditionKind::RouteUnreachable);
    assert!(condition.contains("target port 9999"), "{condition}");
}

#[test]
fn verdict_on_new_route_waits_for_probe_of_task_with_health_check() {
    let mut edge = Edge::with_running(spec_json("web", &[], &[]), Health::Healthy);
    let progress = |edge: &Edge| edge.node.core.query().services().remove(0).progress;

    for (target, expected) in [
        (8080, VerdictState::Converged),
        (9999, VerdictState::Failed),
        (8081, VerdictState::Converged),
        (8080, VerdictState::Converged),
    ] {
        let route = format!("host=shop.test,target={target}");
        edge.deploy("web", &[route.as_str()], &[]).unwrap();
        assert_eq!(progress(&edge).rollout.state, VerdictState::InProgress);

        edge.run(35);
        assert_eq!(progress(&edge).rollout.state, expected);
    }
}

/// Starts an update to a release that keeps its target closed, and runs it for 50 seconds.
fn update_to_closed_target(health: Health, order: &str, action: &str) -> Edge {
    let settings = format!(
        r#""UpdateConfig": {{"Parallelism": 1, "Order": "{order}", "FailureAction": "{action}"}},
           "Mode": {{"Replicated": {{"Replicas": 2}}}}, "TaskTemplate""#
    );
    let spec = spec_json("web", &[SHOP], &[]).replace(r#""TaskTemplate""#, &settings);
    let mut edge = Edge::with_running(spec.clone(), health);

    edge.engine.closed_ports.insert(8080);
    edge.apply("web", spec.replace("nginx", "caddy")).unwrap();
    edge.run(50);
    edge
}

#[test]
fn release_with_closed_target_fails_and_keeps_old_tasks() {
    let cases = [
        ("start-first", "pause", VerdictState::Paused, 2),
        ("start-first", "rollback", VerdictState::RolledBack, 2),
        ("stop-first", "pause", VerdictState::Paused, 1),
    ];

    for health in [Health::None, Health::Healthy] {
        for (order, action, state, old_tasks) in cases.clone() {
            let mut edge = update_to_closed_target(health, order, action);
            edge.run(120);

            let verdict = edge.node.core.query().services().remove(0).progress.rollout;
            assert_eq!(verdict.state, state, "{health:?} {order}");
            assert!(format!("{verdict:?}").contains("port 8080"), "{verdict:?}");

            let service = edge.service("web").unwrap();
            let tasks = edge.node.core.cluster.store.tasks_of(service.id);
            let kept = tasks.filter(|task| task.desired.is_live() && task.replaces.is_none());
            assert_eq!(kept.count(), old_tasks, "{health:?} {order}");
        }
    }
}

#[test]
fn update_warns_only_if_an_old_task_had_to_be_killed() {
    for (stop_code, has_warning) in [(0, false), (143, false), (137, true)] {
        let spec = spec_json("web", &[SHOP], &[]);
        let mut edge = Edge::with_running(spec.clone(), Health::None);
        edge.engine.stop_code = stop_code;

        edge.apply("web", spec.replace("nginx", "caddy")).unwrap();
        edge.run(90);

        let progress = edge.node.core.query().services().remove(0).progress;
        assert_eq!(progress.warning.contains("stop_grace_period"), has_warning);
    }
}

/// Rolls a bad deploy back after `secs` seconds, and returns the resulting conditions. Asserts that
/// the next change ends them.
fn conditions_after_rollback(secs: u64) -> String {
    let in_stack = r#""Labels": {"com.docker.stack.namespace": "shop", "#;
    let spec = spec_json("web", &[SHOP], &[]).replace(r#""Labels": {"#, in_stack);
    let mut edge = Edge::with_running(spec.clone(), Health::None);
    edge.apply("web", spec.replace("8080", "9999")).unwrap();
    edge.run(secs);

    edge.roll_back("web");
    edge.run(10);
    let conditions = edge.conditions(ConditionKind::RolledBack);

    edge.apply("web", spec).unwrap();
    assert_eq!(edge.conditions(ConditionKind::RolledBack), "");
    conditions
}

#[test]
fn rollback_of_a_failed_deploy_is_reported_until_the_next_change() {
    assert!(conditions_after_rollback(65).contains("port 9999"));
}

#[test]
fn rollback_of_a_timed_out_deploy_is_reported_until_the_next_change() {
    assert!(conditions_after_rollback(28).contains("had not converged"));
}

#[test]
fn early_rollback_without_a_failure_is_not_reported() {
    assert_eq!(conditions_after_rollback(5), "");
}

#[test]
fn update_warns_only_if_old_tasks_cannot_keep_their_targets() {
    let spec = |image: &str, shop: &str, blog: &str| {
        let shop = format!("host=shop.test,target={shop}");
        let blog = format!("host=blog.test,target={blog}");
        spec_json("web", &[shop.as_str(), blog.as_str()], &[]).replace("nginx", image)
    };

    for (changed, has_warning) in [
        (spec("caddy", "3000", "81"), false),
        (spec("nginx", "80,protocol=h2c", "81"), false),
        (spec("caddy", "80,protocol=h2c", "81"), true),
        (spec("caddy", "3000", "3000"), true),
    ] {
        let mut edge = Edge::new();
        edge.apply("web", spec("nginx", "80", "81")).unwrap();

        let warnings = edge.apply("web", changed).unwrap().warnings;

        let text = format!("{warnings:?}");
        assert_eq!(text.contains("changes at once"), has_warning, "{text}");
    }
}

/// Returns the spec of a service with start-first updates, and with a route for `shop.test`.
fn release(image: &str, target: u16) -> String {
    let settings = r#""UpdateConfig": {"Order": "start-first"}, "TaskTemplate""#;
    let route = format!("host=shop.test,target={target}");

    spec_json("web", &[route.as_str()], &[])
        .replace(r#""TaskTemplate""#, settings)
        .replace("nginx", image)
}

#[test]
fn wrong_target_fails_the_change_and_keeps_the_route_on_the_previous_one() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = Edge::with_running(release("nginx", 8080), health);
        edge.engine.closed_ports.insert(9998);

        // The previous target is the last one that has worked, and not the task's first one.
        edge.apply("web", release("nginx", 8081)).unwrap();
        edge.run(10);
        assert_eq!(edge.backend_ports(), [8081].into(), "{health:?}");

        for target in [9999, 9998] {
            edge.apply("web", release("nginx", target)).unwrap();
            assert_eq!(edge.backend_ports(), [8081].into(), "{health:?}");
            edge.run(65);
            assert_eq!(edge.backend_ports(), [8081].into(), "{health:?}");
        }

        let verdict = edge.node.core.query().services().remove(0).progress.rollout;
        let condition = edge.conditions(ConditionKind::RouteUnreachable);
        assert_eq!(verdict.state, VerdictState::Failed);
        assert_eq!(edge.routes()[0].previous_target, Some(8081));
        assert!(condition.contains("leads to port 8081"), "{condition}");
    }
}

#[test]
fn new_task_of_the_same_release_serves_the_previous_target() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = Edge::with_running(release("nginx", 8080), health);
        let two_replicas = r#""Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate""#;
        let scaled = release("nginx", 9999).replace(r#""TaskTemplate""#, two_replicas);

        edge.apply("web", scaled).unwrap();
        edge.run(20);

        assert_eq!(edge.backend_ports(), [8080].into(), "{health:?}");
        assert_eq!(edge.routes()[0].ready_backends, 2, "{health:?}");
    }
}

#[test]
fn previous_target_that_never_opened_is_neither_used_nor_reported() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = Edge::with_running(release("nginx", 9999), health);
        edge.engine.closed_ports.insert(9998);

        edge.apply("web", release("nginx", 9998)).unwrap();
        edge.run(130);

        let view = edge.routes().remove(0);
        assert_eq!(view.ready_backends, 0, "{health:?}");
        assert_eq!(view.previous_target, None, "{health:?}");

        let store = &edge.node.core.cluster.store;
        let status = store.status_of(&edge.tasks()[0]).unwrap();
        assert_eq!(status.closed_ports, [9998].into(), "{health:?}");
    }
}

#[test]
fn release_with_corrected_target_does_not_wait_for_the_wrong_one() {
    let mut edge = Edge::with_running(release("nginx", 8080), Health::None);
    edge.engine.closed_ports.insert(8080);
    edge.apply("web", release("caddy", 8080)).unwrap();
    edge.run(5);

    edge.apply("web", release("caddy", 9000)).unwrap();
    edge.run(30);

    let verdict = edge.node.core.query().services().remove(0).progress.rollout;
    assert_eq!(verdict.state, VerdictState::Converged);
}

#[test]
fn reverted_target_is_no_previous_target() {
    let mut edge = Edge::with_running(release("nginx", 8080), Health::None);
    let first = edge.service("web").unwrap().clone();

    // The first of these changes is superseded before its probe, so it gets no outcome.
    edge.apply("web", release("nginx", 9090)).unwrap();
    edge.apply("web", release("nginx", 9091)).unwrap();
    edge.run(10);

    let rollback = Request::RollbackService {
        id: first.id,
        version: None,
        to: Some(first.current),
    };
    edge.node.request(rollback).unwrap();
    edge.run(10);

    edge.apply("web", release("nginx", 9999)).unwrap();

    assert_eq!(edge.backend_ports(), [8080].into());
}

#[test]
fn old_task_serves_its_own_target_until_a_release_opens_the_new_one() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = Edge::with_running(release("nginx", 8080), health);
        edge.run(60);

        edge.apply("web", release("caddy", 9999)).unwrap();
        edge.run(30);
        assert!(edge.backend_ports().contains(&8080), "{health:?}");
        assert_eq!(edge.routes()[0].ready_backends, 1, "{health:?}");
        assert_eq!(edge.conditions(ConditionKind::RouteUnreachable), "");
        assert_eq!(edge.conditions(ConditionKind::PortClosed), "");

        edge.engine.closed_ports.clear();
        edge.run(90);
        assert_eq!(edge.backend_ports(), [9999].into(), "{health:?}");
        assert_eq!(edge.routes()[0].previous_target, None);
    }
}

#[test]
fn rollback_keeps_the_replaced_task_on_its_own_target() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = Edge::with_running(release("nginx", 8080), health);
        edge.apply("web", release("caddy", 3000)).unwrap();
        edge.run(90);
        edge.engine.closed_ports.insert(8080);

        edge.roll_back("web");

        assert_eq!(edge.routes()[0].route.proxy().unwrap().target, 8080);
        assert_eq!(edge.backend_ports(), [3000].into(), "{health:?}");
    }
}

#[test]
fn release_that_opens_its_target_late_converges() {
    for health in [Health::None, Health::Healthy] {
        let mut edge = update_to_closed_target(health, "start-first", "pause");
        edge.engine.closed_ports.clear();
        edge.run(90);

        let verdict = edge.node.core.query().services().remove(0).progress.rollout;
        assert_eq!(verdict.state, VerdictState::Converged);
    }
}

#[test]
fn route_in_container_label_is_refused_by_create_and_update() {
    let mut edge = Edge::new();
    let container = format!(r#""Image": "nginx", "Labels": {{"peer.route.web": "{SHOP}"}}"#);
    let misplaced = SPEC.replace(r#""Image": "nginx""#, &container);
    let expected = r#""peer.route.web" has no effect as a container label"#;

    for write in ["create", "update"] {
        let error = edge.apply("web", misplaced.clone()).unwrap_err();
        assert!(error.to_string().contains(expected), "{write}: {error}");
        edge.deploy("web", &[SHOP], &[]).unwrap();
    }
}

#[test]
fn misspelled_route_label_is_refused_by_create_and_update() {
    let mut edge = Edge::new();
    let misspelled = spec_json("web", &[SHOP], &[]).replace("peer.route.", "peer.routes.");

    for write in ["create", "update"] {
        let error = edge.apply("web", misspelled.clone()).unwrap_err();
        let expected = r#"did you mean "peer.route.r0"?"#;
        assert!(error.to_string().contains(expected), "{write}: {error}");

        edge.deploy("web", &[], &[]).unwrap();
    }
}
