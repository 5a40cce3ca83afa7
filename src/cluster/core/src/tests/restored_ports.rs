//! Tests of published ports in automatic rollbacks and canary releases.

use super::conditions::texts;
use super::*;
use crate::features::services::rollback::roll_back_automatically;
use peer_model::canary::{Canary, CanaryPhase};
use peer_model::services::Rejection;
use peer_orchestrator::RollbackRequest;

const CANARY: &str = r#""peer.canary": "0:manual""#;

/// Returns a spec whose `ports` are pairs of a published port and its target.
fn web(image: &str, ports: &[(u16, u16)], labels: &str) -> String {
    let port = |(published, target): &(u16, u16)| {
        format!(r#"{{"PublishedPort":{published},"TargetPort":{target}}}"#)
    };
    let ports = ports.iter().map(port).collect::<Vec<_>>().join(",");
    let fields = format!(r#"{{"Labels": {{{labels}}}, "EndpointSpec": {{"Ports": [{ports}]}}, "#);
    SPEC.replace("nginx", image).replacen('{', &fields, 1)
}

struct Web {
    node: SingleNode,
    id: ServiceId,
    stable: RevisionId,
}

impl Web {
    fn create(ports: &[(u16, u16)], labels: &str) -> Self {
        let mut node = SingleNode::new_leader();
        node.request(Request::CreateService {
            spec_json: web("web:1", ports, labels),
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap();
        node.advance(Duration::from_millis(100));
        let &Service {
            id,
            current: stable,
            ..
        } = node.core.cluster.store.services().next().unwrap();
        Self { node, id, stable }
    }

    fn update(&mut self, image: &str, ports: &[(u16, u16)], labels: &str) -> Reply {
        let spec_json = web(image, ports, labels);
        let reply = self.node.request(Request::UpdateService {
            id: self.id,
            version: None,
            spec_json,
            auth: None,
        });
        self.node.advance(Duration::from_millis(100));
        reply
    }

    /// Commits the rollback of the latest update, as the leader does after its failure.
    fn roll_back_automatically(&mut self) {
        let now = self.node.now();
        let cluster = &mut self.node.core.cluster;
        let request = RollbackRequest {
            service: self.id,
            target: self.stable,
            rejection: Rejection {
                revision: cluster.store.service(self.id).unwrap().current,
                message: String::new(),
                cause: String::new(),
                pre_start: None,
                canary_outcome: None,
                reason: Default::default(),
            },
        };

        let changes = roll_back_automatically(request, cluster, now).unwrap();
        let term = cluster.lease.held_term(now.mono).unwrap();
        let stamp = crate::state::entries::next_stamp(term, cluster, now);
        let entry =
            crate::state::entries::encode_changes(changes, stamp, cluster.log.last().index + 1);
        cluster.log.append(entry, now.mono);
        self.node.advance(Duration::from_millis(100));
    }

    /// Writes the rollback of the latest update as a leader of format version 1 does.
    fn roll_back_in_format_1(&mut self) {
        let current = self
            .node
            .core
            .cluster
            .store
            .service(self.id)
            .unwrap()
            .current;
        self.node
            .write_rollout(self.id, self.stable, current, RolloutState::RollbackStarted);
    }

    /// Carries out the node's engine operations for five seconds.
    fn run(&mut self, engine: &mut Engine) {
        for _ in 0..50 {
            for (op, operation) in std::mem::take(&mut self.node.ops) {
                self.report(engine.execute(op, operation));
                self.report(engine.listing());
            }
            self.node.advance(Duration::from_millis(100));
        }
    }

    /// Handles an engine's event after the planner's cooldown, so that it causes a plan at once.
    fn report(&mut self, event: Event) {
        // The first step may run a plan that was due, which starts another cooldown.
        self.node.advance(Duration::from_millis(10));
        self.node.advance(Duration::from_millis(10));
        self.node.handle(event);
    }

    fn canary(&self) -> Option<&Canary> {
        self.node
            .core
            .cluster
            .store
            .rollout(self.id)?
            .canary
            .as_ref()
    }

    /// Checks the API's view and the route table.
    #[track_caller]
    fn assert_ports(&self, expected: &[(u16, u16)]) {
        let view = self
            .node
            .core
            .query()
            .services()
            .into_iter()
            .find(|view| view.service.id == self.id)
            .unwrap();
        assert_eq!(
            view.service
                .ports
                .iter()
                .map(|p| (p.published, p.target))
                .collect::<Vec<_>>(),
            expected
        );
        let routed: BTreeSet<u16> = self
            .node
            .core
            .routes
            .router_table()
            .ports
            .keys()
            .map(|port| port.1)
            .collect();
        assert_eq!(routed, expected.iter().map(|port| port.0).collect());
    }
}

#[test]
fn automatic_rollback_restores_ports_options_and_reservations() {
    let mut web = Web::create(&[(80, 5000)], r#""peer.port.80": "protocol=http""#);
    web.update("web:2", &[(81, 6000)], "").unwrap();
    web.assert_ports(&[(81, 6000)]);
    web.roll_back_automatically();
    web.assert_ports(&[(80, 5000)]);
    assert!(
        web.node
            .core
            .routes
            .router_table()
            .options((spec::Protocol::Tcp, 80))
            .is_http()
    );
    assert_eq!(
        web.node.publish("a", "80/tcp/ingress").unwrap_err().code(),
        io::ErrorCode::PortInUse
    );
    web.node.publish("b", "81/tcp/ingress").unwrap();
    assert_eq!(
        web.update("web:2", &[(81, 6000)], "").unwrap_err().code(),
        io::ErrorCode::PortInUse
    );
}

#[test]
fn rollback_of_format_1_restores_its_ports_and_keeps_its_format() {
    let mut web = Web::create(&[(80, 5000), (0, 7000)], "");
    web.update("web:2", &[(81, 6000)], "").unwrap();
    web.node.publish("other", "80/tcp/ingress").unwrap();
    let rejected = web.node.core.query().service(web.id).unwrap();

    web.roll_back_in_format_1();
    web.node.advance(Duration::from_millis(100));

    web.assert_ports(&[(80, 5000), (30_000, 7000)]);
    let view = web.node.core.query().service(web.id).unwrap();
    assert_eq!(view.service.current, web.stable);
    assert_eq!(view.service.requested(), rejected.service.current);

    let error = web.node.publish("a", "30000/tcp/ingress").unwrap_err();
    assert_eq!(error.code(), io::ErrorCode::PortInUse);
    web.node.publish("b", "81/tcp/ingress").unwrap();

    // The leader has completed the rollback in the form that an older agent can read.
    let mut engine = Engine::new();
    let reachable = EngineEvent::Reachable(EngineInfo::default());
    web.node.handle(Event::Engine(reachable));
    for _ in 0..3 {
        web.run(&mut engine);
    }
    let store = &web.node.core.cluster.store;
    let Some(Value::Rollout(stored)) = store.get(&Key::Rollout(web.id)) else {
        panic!("the rollout should exist");
    };
    assert_eq!(stored.state, RolloutState::RollbackCompleted);
    assert_eq!(stored.to, rejected.service.current);
    assert_eq!(store.index(&Key::Service(web.id)), Some(rejected.index));
}

#[test]
fn abort_pauses_the_update_if_a_stable_port_is_taken() {
    let preview = r#""peer.port.8081": "preview=true""#;
    let mut web = Web::create(&[(80, 5000), (8081, 5000)], preview);
    web.update("web:2", &[(80, 5000)], CANARY).unwrap();
    web.node.publish("other", "8081/tcp/ingress").unwrap();

    let abort = Request::AbortCanary {
        id: web.id,
        change: None,
    };
    web.node.request(abort).unwrap();
    for _ in 0..2 {
        web.node.advance(Duration::from_millis(100));
    }

    assert_eq!(web.canary().unwrap().phase, CanaryPhase::Aborted);
    let rollout = web.node.core.cluster.store.rollout(web.id).unwrap();
    assert_eq!(rollout.state, RolloutState::Paused);
    assert!(rollout.message.contains("8081"), "{}", rollout.message);
}

const PRIVATE: &str = r#""peer.port.80": "listen=127.0.0.1""#;

#[test]
fn opening_a_private_port_warns_and_automatic_rollback_closes_it() {
    let is_private = |web: &Web| !web.node.core.routes.router_table().access.is_empty();
    let mut web = Web::create(&[(80, 5000)], PRIVATE);
    assert!(is_private(&web));

    let warnings = web.update("web:2", &[(80, 5000)], "").unwrap().warnings;
    assert!(warnings[0].message.contains("port 80/tcp was private"));
    assert!(!is_private(&web));

    web.roll_back_automatically();
    assert!(is_private(&web));
}

#[test]
fn automatic_rollback_that_closes_a_port_stays_pending_until_it_is_applied() {
    let is_pending = |web: &Web| {
        let core = &web.node.core;
        let restrictions = &core.routes.restrictions;
        !restrictions.pending_nodes(web.id, &core.cluster).is_empty()
    };
    let apply_table = |web: &mut Web| {
        let version = web.node.core.routes.version();
        web.node.handle(Event::Mesh(MeshEvent::Applied { version }));
    };
    let mut web = Web::create(&[(80, 5000)], PRIVATE);
    web.update("web:2", &[(80, 5000)], "").unwrap();
    apply_table(&mut web);
    assert!(!is_pending(&web));

    // The time that the nodes had for the update has passed, but the rollback gets its own.
    for _ in 0..22 {
        web.node.advance(Duration::from_millis(500));
    }
    web.roll_back_automatically();
    assert!(is_pending(&web));
    assert!(texts(&web.node.core, ConditionKind::RestrictionPending).is_empty());

    // This update ends the rollback, and leaves the port as it is.
    web.update("web:3", &[(80, 5000)], PRIVATE).unwrap();
    assert!(is_pending(&web));

    apply_table(&mut web);
    assert!(!is_pending(&web));
}

#[test]
fn release_cannot_make_a_port_private_because_its_abort_would_open_it() {
    let mut web = Web::create(&[(80, 5000)], "");
    let labels = format!("{CANARY}, {PRIVATE}");

    let error = web.update("web:2", &[(80, 5000)], &labels).unwrap_err();
    assert!(error.to_string().contains("would open the port again"));

    web.update("web:1", &[(80, 5000)], PRIVATE).unwrap();
    web.update("web:2", &[(80, 5000)], &labels).unwrap();
}

#[test]
fn restored_dynamic_ports_keep_their_numbers() {
    let stable = [(0, 5000), (0, 7000)];
    let both = [(30_000, 5000), (30_001, 7000)];
    for rejected in [
        &[(81, 5000), (0, 7000), (0, 5000)][..],
        &[(30_000, 5000), (0, 7000)],
        &[(81, 5000), (0, 7000)],
        &[(0, 6000), (0, 7000)],
        &[(0, 7000)],
        &[],
    ] {
        let mut web = Web::create(&stable, "");
        web.update("web:2", rejected, "").unwrap();
        web.roll_back_automatically();
        web.assert_ports(&both);
        web.update("web:1", &stable, "").unwrap();
        web.assert_ports(&both);
    }
}

#[test]
fn removed_dynamic_port_is_reserved_until_service_converges() {
    let mut web = Web::create(&[(0, 5000)], "");
    web.update("web:2", &[], "").unwrap();
    web.update("web:3", &[], "").unwrap();

    let error = web.node.publish("a", "30000/tcp/ingress").unwrap_err();
    assert_eq!(error.code(), io::ErrorCode::PortInUse);
    web.node.publish("b", "0/tcp/ingress").unwrap();

    // Without replicas, the service converges at once.
    let mode = r#"{"Mode": {"Replicated": {"Replicas": 0}}, "#;
    let request = Request::UpdateService {
        id: web.id,
        version: None,
        spec_json: SPEC.replacen('{', mode, 1),
        auth: None,
    };
    web.node.request(request).unwrap();
    web.node.advance(Duration::from_millis(100));
    web.node.publish("a", "30000/tcp/ingress").unwrap();
}

#[test]
fn abort_closes_and_frees_the_preview_port() {
    let mut web = Web::create(&[(80, 5000)], "");
    let labels = format!(r#"{CANARY}, "peer.port.8081": "preview=true""#);
    web.update("web:2", &[(80, 5000), (8081, 5000)], &labels)
        .unwrap();
    web.assert_ports(&[(80, 5000), (8081, 5000)]);
    web.node
        .request(Request::AbortCanary {
            id: web.id,
            change: None,
        })
        .unwrap();
    // One plan requests the rollback, and the next one starts it.
    for _ in 0..2 {
        web.node.advance(Duration::from_millis(100));
    }
    assert_eq!(web.canary().unwrap().phase, CanaryPhase::Aborted);
    web.assert_ports(&[(80, 5000)]);
    web.node.publish("other", "8081/tcp/ingress").unwrap();
}

/// The release is promoted in advance, so the leader ends it in the event that reports its task as
/// running. That event changes the task's routes twice.
#[test]
fn preview_port_has_backends_in_each_table_of_a_promotion() {
    let ports = [(80, 5000), (8081, 5000)];
    let labels = format!(r#"{CANARY}, "peer.port.8081": "preview=true""#);
    let mut engine = Engine::new();
    engine.address = "172.17.0.2".parse().ok();

    let mut web = Web::create(&ports, &labels);
    let reachable = EngineEvent::Reachable(EngineInfo::default());
    web.node.handle(Event::Engine(reachable));
    web.run(&mut engine);

    web.update("web:2", &ports, &labels).unwrap();
    let promote = Request::PromoteCanary {
        id: web.id,
        change: None,
        step: None,
        full: false,
    };
    web.node.request(promote).unwrap();
    let mut tasks = web.node.core.cluster.store.tasks();
    let canary_task = tasks.find(|task| task.is_canary).unwrap().id;
    drop(tasks);

    web.run(&mut engine);

    assert_eq!(web.canary().unwrap().phase, CanaryPhase::Promoted);
    let mut checked_tables = 0;
    for table in &web.node.route_tables {
        let leads_to_canary = |port| {
            let backends = table.backends((spec::Protocol::Tcp, port));
            backends.is_some_and(|backends| backends.contains(canary_task))
        };
        if leads_to_canary(80) {
            assert!(leads_to_canary(8081), "{table:?}");
            checked_tables += 1;
        }
    }
    assert!(checked_tables > 0);
}

#[test]
fn canary_release_keeps_the_ports_of_the_stable_revision() {
    let mut web = Web::create(
        &[(80, 5000), (8081, 5000)],
        r#""peer.port.8081": "preview=true""#,
    );
    let assert_refused = |web: &mut Web| {
        for (ports, verb) in [(&[(80, 6000)][..], "retargets"), (&[(81, 5000)], "removes")] {
            let error = web.update("web:2", ports, CANARY).unwrap_err().to_string();
            assert!(error.contains(&format!("{verb} port 80/tcp")), "{error}");
        }
    };
    assert_refused(&mut web);
    // The preview port goes, a port is added, and an option changes.
    web.update(
        "web:2",
        &[(80, 5000), (90, 6000)],
        &format!(r#"{CANARY}, "peer.port.80": "protocol=http""#),
    )
    .unwrap();
    assert!(web.canary().unwrap().phase.is_active());
    assert_refused(&mut web);
    web.update("web:2", &[(80, 5000)], CANARY)
        .expect("the stable revision does not have port 90");
    web.update("web:2", &[(80, 6000)], "")
        .expect("the update ends the release");

    let mut web = Web::create(&[(80, 5000)], CANARY);
    web.update("web:1", &[(81, 5000)], CANARY)
        .expect("the update replaces no task");
}
