//! Tests of published ports.

use super::cluster::{SEC, id};
use super::*;
use peer_model::spec::Protocol;
use peer_model::trust::Role::Full;

/// The ingress address must be in the local route table before the task is reported as running, so
/// that other nodes never find the port closed.
#[test]
fn ingress_address_is_routed_before_task_is_reported_running() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "9000/tcp/ingress").unwrap();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    let mut engine = Engine::new();
    engine.address = "172.17.0.2".parse().ok();
    let is_running = |node: &SingleNode| {
        node.core
            .cluster
            .store
            .statuses()
            .any(|s| s.phase == TaskPhase::Running)
    };
    for _ in 0..200 {
        for (op, operation) in std::mem::take(&mut node.ops) {
            if matches!(operation, EngineOp::Probe { .. }) {
                assert_eq!(node.core.routes.router_table().ingress_targets.len(), 1);
            }
            node.handle(engine.execute(op, operation));
            node.handle(engine.listing());
        }
        if is_running(&node) {
            break;
        }
        node.advance(Duration::from_millis(100));
    }
    assert!(is_running(&node));
    let task = node.core.cluster.store.tasks().next().unwrap();
    let from = std::net::SocketAddrV4::new(
        task.addresses[&ObjectId::ingress(node.core.cluster.id)],
        5000,
    );
    let expected = BTreeMap::from([(
        (spec::Protocol::Tcp, from),
        "172.17.0.2:5000".parse().unwrap(),
    )]);
    assert_eq!(
        node.core
            .routes
            .router_table()
            .ingress_targets
            .clone()
            .into_iter()
            .collect::<BTreeMap<_, _>>(),
        expected
    );
}

/// Regression: an unsupported port was accepted but never served.
#[test]
fn unsupported_port_gets_warning_and_agent_port_is_rejected() {
    let mut node = SingleNode::new_leader();
    let warnings = node.publish("m3ua", "2905/sctp/ingress").unwrap().warnings;
    assert!(
        warnings
            .iter()
            .any(|warning| warning.message.contains("does not forward sctp")),
        "{warnings:?}"
    );
    assert_eq!(node.publish("m2ua", "2904/sctp/host").unwrap().warnings, []);
    node.publish("dns", "53/udp/ingress").unwrap();
    let error = node
        .publish("ours", "7373/udp/ingress")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("port 7373/udp cannot be published"),
        "{error}"
    );
}

/// Both services would compete for the port on every node that runs a task.
#[test]
fn host_port_conflicts_with_ingress_port() {
    let mut node = SingleNode::new_leader();
    let first = node.publish("a", "9901/tcp/host").unwrap().id;
    let error = node.publish("b", "9901/tcp/ingress").unwrap_err();
    let expected =
        format!("port '9901' is already in use by service 'a' ({first}) as a host-published port");
    assert!(
        error.code() == io::ErrorCode::PortInUse && error.to_string().contains(&expected),
        "{error}"
    );
    node.publish("c", "9901/tcp/host")
        .expect("the scheduler resolves conflicts between host ports");
    node.publish("d", "9902/tcp/ingress").unwrap();
    for mode in ["host", "ingress"] {
        let error = node
            .publish("e", &format!("9902/tcp/{mode}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("in use by service 'd'") && error.contains("as an ingress port"),
            "{error}"
        );
    }
    // Automatic assignment also skips ports that are used in host mode.
    node.publish("f", "30000/tcp/host").unwrap();
    node.publish("g", "0/tcp/ingress").unwrap();
    let chosen = node
        .core
        .query()
        .services()
        .into_iter()
        .find(|s| s.service.name == "g")
        .unwrap()
        .service
        .ports[0]
        .published;
    assert_eq!(chosen, 30_001);
}

/// A rollback of format version 1 can cause such a conflict.
#[test]
fn service_with_port_conflict_gets_warning_and_stays_updatable() {
    let mut node = SingleNode::new_leader();
    let first: ServiceId = node
        .publish("a", "9901/tcp/ingress")
        .unwrap()
        .id
        .parse()
        .unwrap();
    node.advance(Duration::from_secs(1));
    let later: ServiceId = node
        .publish("b", "9902/tcp/ingress")
        .unwrap()
        .id
        .parse()
        .unwrap();
    let ports = node
        .core
        .cluster
        .store
        .service(first)
        .unwrap()
        .ports
        .clone();
    let conflicting = Service {
        ports: ports.clone(),
        ..node.core.cluster.store.service(later).unwrap().clone()
    };
    node.commit(vec![(
        Key::Service(later),
        Some(Value::Service(conflicting)),
    )]);
    let warning = "port 9901/tcp routes to service a, which publishes it too: b is unreachable on that port; give it another port, or remove a";
    assert_eq!(node.warnings, [warning]);
    let conflicts_of = |name: &str| {
        node.core
            .query()
            .services()
            .into_iter()
            .find(|s| s.service.name == name)
            .unwrap()
            .port_conflicts
    };
    assert_eq!(
        conflicts_of("b").into_iter().collect::<Vec<_>>(),
        [((spec::Protocol::Tcp, 9901), warning.to_owned())]
    );
    assert!(conflicts_of("a").is_empty());

    let reported = conditions::texts(&node.core, ConditionKind::PortConflict);
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert!(reported[0].contains("b is unreachable on that port"));

    let revision = node.core.cluster.store.service(later).unwrap().current;
    let spec = node
        .core
        .cluster
        .store
        .revision(later, revision)
        .unwrap()
        .spec_json
        .replace("9902", "9901");
    let mut update = |spec_json: &str| {
        node.request(Request::UpdateService {
            id: later,
            version: None,
            spec_json: spec_json.into(),
            auth: None,
        })
        .unwrap()
    };
    assert_eq!(
        update(&spec.replace("\"Image\"", "\"Env\": [\"A=1\"], \"Image\"")).warnings,
        [io::Warning::new(io::WarningCode::PortConflict, warning)]
    );
    assert!(update(&spec.replace("9901", "9903")).warnings.is_empty());
    assert!(conditions::texts(&node.core, ConditionKind::PortConflict).is_empty());
    assert!(
        node.core
            .routes
            .router_table()
            .ports
            .contains_key(&(spec::Protocol::Tcp, 9903))
    );
}

/// Regression: the error appeared only in `node inspect`.
#[test]
fn blocked_port_is_logged_with_its_service() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "7373/tcp/ingress").unwrap();
    let blocked = |ports: &[u16]| {
        let reason = |port: &u16| (*port, "address in use".to_owned());
        Event::Mesh(MeshEvent::PortsBlocked(ports.iter().map(reason).collect()))
    };
    for event in [blocked(&[7373]), blocked(&[7373, 80]), blocked(&[])] {
        node.handle(event);
    }
    assert_eq!(
        node.warnings,
        [
            "port 7373 of service web cannot be opened on this node: address in use",
            "port 80 cannot be opened on this node: address in use",
        ]
    );
    assert_eq!(node.infos, ["port 7373 of service web is open now"]);
}

/// Returns a spec that publishes these UDP ports. Each target is `shift` higher than its port.
fn spec_with_ports(name: &str, numbers: std::ops::RangeInclusive<u16>, shift: u16) -> String {
    let port = |n| {
        format!(
            r#"{{"Protocol":"udp","TargetPort":{},"PublishedPort":{n}}}"#,
            n + shift
        )
    };
    let ports = numbers.map(port).collect::<Vec<_>>().join(",");
    let fields = format!(
        r#"{{"Mode": {{"Replicated": {{"Replicas": 2}}}}, "EndpointSpec": {{"Ports": [{ports}]}}, "#
    );
    SPEC.replace("web", name).replacen('{', &fields, 1)
}

#[test]
fn large_range_is_one_route_and_its_tasks_share_the_spec() {
    let mut node = SingleNode::new_leader();
    node.request(Request::CreateService {
        spec_json: spec_with_ports("rtp", 10_000..=20_000, 0),
        auth: None,
        existing_volumes: Vec::new(),
    })
    .unwrap();
    node.advance(Duration::from_millis(100));
    let table = node.core.routes.router_table();
    assert_eq!(
        (
            table.ports.len(),
            table.ranges[&(spec::Protocol::Udp, 10_000)]
        ),
        (1, 20_000)
    );
    let texts: Vec<_> = node
        .core
        .query()
        .tasks()
        .into_iter()
        .map(|view| view.spec_json.unwrap())
        .collect();
    assert!(Arc::ptr_eq(&texts[0], &texts[1]));
    let error = node.publish("other", "15000/udp/ingress").unwrap_err();
    assert_eq!(error.code(), io::ErrorCode::PortInUse);
}

#[test]
fn cluster_refuses_more_separate_ports_than_its_limit() {
    let mut node = SingleNode::new_leader();
    for (name, numbers) in [("a", 10_001..=11_024), ("b", 20_001..=21_024)] {
        node.request(Request::CreateService {
            spec_json: spec_with_ports(name, numbers, 1),
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap();
    }
    let error = node.publish("c", "80/tcp/ingress").unwrap_err().to_string();
    assert!(
        error.contains("2049 separate ingress ports, more than the 2048 allowed"),
        "{error}"
    );
    node.publish("c", "80/tcp/host").unwrap();
    let id = ServiceId::from_name(node.core.cluster.id, "a");
    let spec_json = spec_with_ports("a", 10_002..=11_025, 1);
    node.request(Request::UpdateService {
        id,
        version: None,
        spec_json,
        auth: None,
    })
    .expect("it adds no port");
}

#[test]
fn blocked_paths_are_reported_once_with_node_and_port() {
    use peer_model::wire::message::{MemberEntry, MemberState};
    let mut node = SingleNode::new_leader();
    let other = NodeId::from_u128(2);
    let addr = "10.0.0.2:7474".parse().unwrap();
    let entry = MemberEntry {
        node: other,
        addr,
        generation: 1,
        incarnation: 0,
        state: MemberState::Alive,
    };
    node.core
        .cluster
        .members
        .detector
        .handle_members(other, vec![entry], false, node.mono);
    for _ in 0..2 {
        node.handle(Event::Network(io::NetworkEvent::Unreachable(
            [other].into(),
        )));
        node.handle(Event::Mesh(MeshEvent::DirectPortsBlocked(
            [(other, [80, 443].into())].into(),
        )));
    }
    let [tunnel, direct] = &node.warnings[..] else {
        panic!("{:?}", node.warnings)
    };
    assert!(tunnel.starts_with(&format!(
        "node {other} is unreachable on the cluster network (UDP port 7474)"
    )));
    assert!(direct.starts_with(&format!(
        "node {other} does not accept direct connections to 80/tcp, 443/tcp"
    )));
    let listed = conditions::texts(&node.core, ConditionKind::DirectPortBlocked);
    assert!(listed.concat().contains("80/tcp, 443/tcp"), "{listed:?}");

    node.handle(Event::Mesh(MeshEvent::DirectPortsBlocked(BTreeMap::new())));
    assert!(conditions::texts(&node.core, ConditionKind::DirectPortBlocked).is_empty());
}

/// The records are written directly, so the routes must follow them without the orchestrator.
#[test]
fn split_follows_rollout_and_abort_command() {
    use peer_model::canary::{Canary, CanaryCommand, CanaryPhase};
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node
        .publish("web", "9000/tcp/ingress")
        .unwrap()
        .id
        .parse()
        .unwrap();
    let id = node.core.cluster.store.service(service).unwrap().current;
    node.write_rollout(service, id, id, RolloutState::Completed);
    let rollout = node.core.cluster.store.rollout(service).unwrap().clone();
    let phase = CanaryPhase::Running;
    let since = WallTime(0);
    let canary = Canary {
        id,
        step: 0,
        phase,
        percent: 10,
        slots: [2].into(),
        since,
        outcome: None,
    };
    let with_canary = |canary| {
        (
            Key::Rollout(service),
            Value::Rollout(Rollout {
                canary,
                ..rollout.clone()
            }),
        )
    };
    let abort = CanaryCommand {
        service,
        canary: id,
        promoted_steps: 0,
        abort: true,
    };
    for ((key, value), expected) in [
        (with_canary(Some(canary.clone())), Some(10)),
        (
            with_canary(Some(Canary {
                percent: 50,
                ..canary
            })),
            Some(50),
        ),
        (
            (Key::CanaryCommand(service), Value::CanaryCommand(abort)),
            Some(0),
        ),
        (with_canary(None), None),
    ] {
        let now = node.now();
        let Core {
            routes,
            cluster,
            local,
            outbox,
            ..
        } = &mut node.core;
        let term = cluster.lease.held_term(now.mono).unwrap();
        let changes = vec![(key.clone(), Some(value))];
        if key.is_ordered() {
            let stamp = entries::next_stamp(term, cluster, now);
            let changes = entries::encode_changes(changes, stamp, 0);
            cluster
                .store
                .apply_ordered(entries::decode_records(&changes));
        } else {
            cluster.store.write(changes, term, now);
        }

        while let Some(output) = cluster.store.poll_output() {
            if let peer_store::Output::Changed(key) = output {
                routes.record_changed(&key, &cluster.store);
            }
        }
        assert!(routes.publish(cluster, &local.executor, outbox));
        assert_eq!(
            routes
                .router_table()
                .splits
                .values()
                .next()
                .map(|split| split.percent),
            expected
        );
    }
}

/// Returns the nodes to whose replicas `node` sends the connections of the port 9000.
fn backend_nodes(cluster: &Cluster, node: usize) -> Vec<NodeId> {
    let table = cluster.cores[node].routes.router_table();
    let backends = &table.ports[&(Protocol::Tcp, 9000)];
    backends.iter().map(|backend| backend.node).collect()
}

#[test]
fn paused_replica_gets_no_connections_from_restarted_agent() {
    for paused in 0..3 {
        let mut cluster = Cluster::new(&[Full, Full, Full]);
        let mut engines = Engines::new(&cluster);
        for engine in &mut engines.nodes {
            engine.address = "172.17.0.2".parse().ok();
        }

        // The node that restarts has a replica only if that one is paused.
        let constraint = if paused == 2 { "none" } else { "node2" };
        let spec_json = format!(
            r#"{{"Name": "web", "Mode": {{"Global": {{}}}},
                "EndpointSpec": {{"Ports": [{{"TargetPort": 5000, "PublishedPort": 9000}}]}},
                "TaskTemplate": {{
                    "ContainerSpec": {{"Image": "web:1"}},
                    "Placement": {{"Constraints": ["node.hostname!={constraint}"]}}}}}}"#
        );
        let request = Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        };
        cluster.request(0, request).unwrap();
        engines.run(&mut cluster, 7 * SEC);
        assert!(backend_nodes(&cluster, 2).contains(&id(paused)));

        engines.nodes[paused].set_health(Health::Paused);
        engines.run(&mut cluster, 7 * SEC);
        let healthy = backend_nodes(&cluster, 2);
        assert!(!healthy.contains(&id(paused)));

        // The other nodes are away until their first message arrives.
        cluster.isolate(&[2]);
        cluster.restart(2);
        engines.run(&mut cluster, SEC);
        assert_eq!(backend_nodes(&cluster, 2), healthy, "paused: {paused}");
    }
}
