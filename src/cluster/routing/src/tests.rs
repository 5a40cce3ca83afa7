//! Tests of the route table.

mod routes;

use super::*;
use peer_model::record::{Hlc, RevisionId};
use peer_model::tasks::{DesiredState, Slot};
use peer_model::time::WallTime;
use proptest::prelude::*;

const ME: NodeId = NodeId::from_u128(1);

fn map<K: Ord + Clone, V: Clone, const N: usize>(entries: [(K, V); N]) -> OrdMap<K, V> {
    entries.into_iter().collect()
}

fn node(n: u128) -> NodeId {
    NodeId::from_u128(n)
}

fn port(published: u16, target: u16) -> PublishedPort {
    PublishedPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        target,
        published,
        mode: PublishMode::Ingress,
    }
}

fn endpoint(task: u128, node_number: u128) -> Endpoint {
    Endpoint {
        task: TaskId::from_u128(task),
        node: node(node_number),
        node_addr: SocketAddr::from(([10, 0, 0, node_number as u8], 2377)),
        liveness: Liveness::Alive,
        routable: true,
        open_ports: None,
        previous_targets: BTreeMap::new(),
        local_ip: (node(node_number) == ME).then_some(IpAddr::from([172, 17, 0, task as u8])),
        ingress_ip: None,
        is_canary: false,
    }
}

const WEB: ServiceId = ServiceId::from_u128(100);
const OTHER: ServiceId = ServiceId::from_u128(50);

fn service_ports(ports: &[PublishedPort]) -> ServicePorts<'_> {
    ServicePorts {
        created: WallTime(7),
        ports,
        ..ServicePorts::default()
    }
}

fn table_for(ports: &[PublishedPort], endpoints: &[Endpoint]) -> RouteTable {
    let mut router = Router::new(ME);
    router.update(WEB, &service_ports(ports), endpoints.iter().cloned());
    RouteTable::clone(router.table())
}

fn build(endpoints: &[Endpoint]) -> RouteTable {
    table_for(&[port(80, 8080)], endpoints)
}

fn backend_tasks(table: &RouteTable, published: u16) -> Vec<u128> {
    table.ports[&(Protocol::Tcp, published)]
        .iter()
        .map(|b| b.task.as_u128())
        .collect()
}

fn any_endpoint() -> impl Strategy<Value = Endpoint> {
    let liveness = prop::sample::select(vec![Liveness::Alive, Liveness::Suspect, Liveness::Away]);
    let open_ports = prop::option::of(prop::collection::btree_set(8080..8082u16, 0..3));
    let addresses = (prop::option::of(0..2u8), prop::option::of(0..2u8));
    (
        0..6u128,
        1..3u128,
        liveness,
        any::<bool>(),
        open_ports,
        addresses,
    )
        .prop_map(
            |(task, node, liveness, routable, open_ports, (local, ingress))| Endpoint {
                liveness,
                routable,
                open_ports,
                local_ip: local.map(|n| IpAddr::from([172, 17, n, task as u8])),
                ingress_ip: ingress.map(|n| Ipv4Addr::new(10, 192, 0, n)),
                ..endpoint(task, node)
            },
        )
}

proptest! {
    #[test]
    fn task_updates_give_the_same_table_as_a_fresh_router(
        steps in prop::collection::vec((any_endpoint(), prop::bool::weighted(0.8)), 1..40),
    ) {
        let ports = [port(80, 8080), port(81, 8080), port(82, 8081)];
        let mut router = Router::new(ME);
        let mut endpoints = BTreeMap::new();
        router.update(WEB, &service_ports(&ports), std::iter::empty());
        for (endpoint, is_present) in steps {
            let task = endpoint.task;
            let before = router.table().clone();
            endpoints.remove(&task);
            endpoints.extend(is_present.then_some((task, endpoint)));
            let changed = router.update_task(WEB, task, endpoints.get(&task).cloned());
            router.prune_draining_targets(task, None);
            prop_assert!(changed || before == *router.table());
            let all: Vec<Endpoint> = endpoints.values().cloned().collect();
            prop_assert_eq!(&**router.table(), &table_for(&ports, &all));
        }
    }
}

#[test]
fn iteration_after_a_task_visits_every_backend_once() {
    let table = build(&[endpoint(2, 2), endpoint(4, 2), endpoint(6, 2)]);
    let after = |task: Option<u128>| -> Vec<u128> {
        let backends = table.ports[&(Protocol::Tcp, 80)].iter_after(task.map(TaskId::from_u128));
        backends.map(|backend| backend.task.as_u128()).collect()
    };
    assert_eq!(
        [None, Some(2), Some(5)].map(after),
        [[2, 4, 6], [4, 6, 2], [6, 2, 4]]
    );
    assert_eq!([Some(6), Some(u128::MAX)].map(after), [[2, 4, 6]; 2]);
}

#[test]
fn backend_order_is_independent_of_input_order() {
    let endpoints = [endpoint(3, 2), endpoint(1, 1), endpoint(2, 3)];
    let table = build(&endpoints);
    assert_eq!(backend_tasks(&table, 80), [1, 2, 3]);
    let addresses: Vec<_> = table.ports[&(Protocol::Tcp, 80)]
        .iter()
        .map(|b| b.address.clone())
        .collect();
    assert_eq!(
        addresses[0],
        BackendAddress::Local(IpAddr::from([172, 17, 0, 1]))
    );
    let agent = SocketAddr::from(([10, 0, 0, 3], 2377));
    assert_eq!(
        addresses[1],
        BackendAddress::Remote {
            agent,
            ingress_ip: None
        }
    );
    let mut reversed = endpoints.to_vec();
    reversed.reverse();
    assert_eq!(build(&reversed), table);
}

#[test]
fn deregistered_local_replica_accepts_tunnels_but_no_new_connections() {
    let deregistered = Endpoint {
        routable: false,
        ..endpoint(1, 1)
    };
    let table = build(&[deregistered, endpoint(2, 2)]);
    assert_eq!(backend_tasks(&table, 80), [2]);
    let target = SocketAddr::from(([172, 17, 0, 1], 8080));
    assert_eq!(
        table.local_targets,
        map([((TaskId::from_u128(1), (Protocol::Tcp, 8080)), target)])
    );
}

/// The ingress address also works for a deregistered replica, because other nodes may still have
/// old routes.
#[test]
fn ingress_address_forwards_to_local_replica_and_is_used_for_remote_backends() {
    let local_ip = Ipv4Addr::new(10, 192, 0, 7);
    let remote_ip = Ipv4Addr::new(10, 192, 0, 8);
    let local_endpoint = Endpoint {
        routable: false,
        ingress_ip: Some(local_ip),
        ..endpoint(1, 1)
    };
    let table = build(&[
        local_endpoint,
        Endpoint {
            ingress_ip: Some(remote_ip),
            ..endpoint(2, 2)
        },
    ]);
    let from = SocketAddrV4::new(local_ip, 8080);
    let to = SocketAddr::from(([172, 17, 0, 1], 8080));
    assert_eq!(table.ingress_targets, map([((Protocol::Tcp, from), to)]));
    let backends: Vec<_> = table.ports[&(Protocol::Tcp, 80)].iter().collect();
    let agent = SocketAddr::from(([10, 0, 0, 2], 2377));
    assert_eq!(
        backends[0].address,
        BackendAddress::Remote {
            agent,
            ingress_ip: Some(remote_ip)
        }
    );
}

#[test]
fn remote_container_address_is_never_a_local_target() {
    let foreign = Endpoint {
        local_ip: Some(IpAddr::from([172, 17, 0, 9])),
        ..endpoint(1, 2)
    };
    assert!(build(&[foreign]).local_targets.is_empty());
}

#[test]
fn suspicion_moves_traffic_but_never_empties_a_port() {
    let suspect = Endpoint {
        liveness: Liveness::Suspect,
        ..endpoint(1, 2)
    };
    let away = Endpoint {
        liveness: Liveness::Away,
        ..endpoint(2, 3)
    };
    let alive = endpoint(3, 4);
    assert_eq!(
        backend_tasks(&build(&[suspect.clone(), away.clone(), alive]), 80),
        [3]
    );
    assert_eq!(backend_tasks(&build(&[suspect, away.clone()]), 80), [1]);
    assert_eq!(backend_tasks(&build(&[away]), 80), [2]);
}

#[test]
fn liveness_preference_applies_per_port() {
    let suspect = Endpoint {
        liveness: Liveness::Suspect,
        ..endpoint(1, 2)
    };
    let mut router = Router::new(ME);
    assert!(router.update(
        WEB,
        &service_ports(&[port(81, 8081)]),
        [suspect].into_iter()
    ));
    assert!(router.update(
        OTHER,
        &service_ports(&[port(80, 8080)]),
        [endpoint(2, 3)].into_iter()
    ));
    assert_eq!(backend_tasks(router.table(), 80), [2]);
    assert_eq!(backend_tasks(router.table(), 81), [1]);
}

#[test]
fn private_port_has_no_ingress_target_until_it_is_opened() {
    let ports = [port(80, 8080)];
    let access = peer_model::spec::PortLabel::parse("allow=::1")
        .unwrap()
        .access;
    let private = ServicePorts {
        access: BTreeMap::from([((Protocol::Tcp, 80), access.clone())]),
        ..service_ports(&ports)
    };
    let local = Endpoint {
        node: ME,
        local_ip: Some(Ipv4Addr::new(172, 17, 0, 2).into()),
        ingress_ip: Some(Ipv4Addr::new(10, 192, 0, 9)),
        ..endpoint(1, 1)
    };
    let mut router = Router::new(ME);

    router.update(WEB, &private, [local.clone()].into_iter());
    let table = router.table();
    assert_eq!(table.access.get(&(Protocol::Tcp, 80)), Some(&access));
    assert_eq!(table.local_targets.len(), 1);
    assert!(table.ingress_targets.is_empty());

    assert!(router.update(WEB, &service_ports(&ports), [local].into_iter()));
    assert!(router.table().access.is_empty());
    assert_eq!(router.table().ingress_targets.len(), 1);
}

/// Mixing two services on one port would be worse than leaving one of them unreachable.
#[test]
fn port_conflict_is_won_by_oldest_service_on_every_node() {
    let both = [port(80, 8080), port(81, 8081)];
    let shared = [port(80, 8080)];
    let sticky = PortOptions {
        sticky_source: true,
        ..PortOptions::default()
    };
    let options = BTreeMap::from([((Protocol::Tcp, 80), sticky)]);
    let later = ServicePorts {
        created: WallTime(8),
        options,
        ..service_ports(&both)
    };
    let mut routers = [Router::new(ME), Router::new(ME)];
    for (n, router) in routers.iter_mut().enumerate() {
        for step in [n, 1 - n] {
            match step {
                0 => router.update(OTHER, &later, [endpoint(2, 3)].into_iter()),
                _ => router.update(WEB, &service_ports(&shared), [endpoint(1, 2)].into_iter()),
            };
        }
        assert_eq!(backend_tasks(router.table(), 80), [1]);
        assert_eq!(
            backend_tasks(router.table(), 81),
            [2],
            "the later service keeps its other port"
        );
        assert_eq!(
            router.table().options((Protocol::Tcp, 80)),
            PortOptions::default()
        );
        assert_eq!(
            *router.conflicts(),
            BTreeMap::from([(((Protocol::Tcp, 80), OTHER), WEB)])
        );
    }
    let [mut router, _] = routers;
    assert!(
        router.update(WEB, &ServicePorts::default(), std::iter::empty()),
        "the older service was removed"
    );
    assert_eq!(backend_tasks(router.table(), 80), [2]);
    assert_eq!(router.table().options((Protocol::Tcp, 80)), sticky);
    assert!(router.conflicts().is_empty());
}

fn range(first: u16, last: u16) -> Vec<PublishedPort> {
    (first..=last).map(|number| port(number, number)).collect()
}

#[test]
fn range_has_one_entry_in_each_part_of_the_table() {
    let ingress_ip = Ipv4Addr::new(10, 192, 0, 7);
    let endpoints = [
        Endpoint {
            ingress_ip: Some(ingress_ip),
            ..endpoint(1, 1)
        },
        endpoint(2, 2),
    ];
    let mut router = Router::new(ME);
    router.update(
        WEB,
        &service_ports(&range(10_000, 20_000)),
        endpoints.into_iter(),
    );
    let table = router.table();
    assert_eq!(
        (
            table.ports.len(),
            table.local_targets.len(),
            table.ingress_targets.len()
        ),
        (1, 1, 1)
    );
    assert_eq!(backend_tasks(table, 10_000), [1, 2]);
    assert_eq!(
        table.ranges,
        BTreeMap::from([((Protocol::Tcp, 10_000), 20_000)])
    );
    let ingress_target = (Protocol::Tcp, SocketAddrV4::new(ingress_ip, 10_000));
    assert_eq!(table.ingress_ranges, map([(ingress_target, 20_000)]));
    router.update(WEB, &ServicePorts::default(), std::iter::empty());
    router.prune_draining_targets(TaskId::from_u128(1), None);
    assert_eq!(**router.table(), RouteTable::default());
}

/// Regression: a task inherited the range of another task with the same ingress address, so ports
/// that it does not publish were forwarded to it.
#[test]
fn shared_ingress_address_has_only_the_range_of_its_routed_task() {
    let ingress_ip = Ipv4Addr::new(10, 192, 0, 7);
    let target = (Protocol::Tcp, SocketAddrV4::new(ingress_ip, 10_000));
    let replica = |task| {
        std::iter::once(Endpoint {
            ingress_ip: Some(ingress_ip),
            ..endpoint(task, 1)
        })
    };

    // The first task also publishes the start of its range as a single port.
    let mut ports = range(10_000, 20_000);
    ports.push(port(30_000, 10_000));
    let mut router = Router::new(ME);
    router.update(WEB, &service_ports(&ports), replica(1));
    assert_eq!(router.table().ingress_ranges, map([(target, 20_000)]));

    router.update(OTHER, &service_ports(&[port(80, 10_000)]), replica(2));
    let second_task = SocketAddr::from(([172, 17, 0, 2], 10_000));
    assert_eq!(router.table().ingress_targets, map([(target, second_task)]));
    assert!(router.table().ingress_ranges.is_empty());

    router.update_task(OTHER, TaskId::from_u128(2), None);
    assert_eq!(router.table().ingress_ranges, map([(target, 20_000)]));
}

#[test]
fn overlap_with_range_is_won_by_oldest_service_in_any_order() {
    let low = range(1_000, 2_000);
    let high = range(2_000, 3_000);
    let single = [port(1_500, 80)];
    let cases: [(&[_], &[_]); 4] = [
        (&low, &high),
        (&high, &low),
        (&low, &single),
        (&single, &low),
    ];
    for (older, newer) in cases {
        let mut updates = [
            (WEB, service_ports(older)),
            (
                OTHER,
                ServicePorts {
                    created: WallTime(8),
                    ..service_ports(newer)
                },
            ),
        ];
        for _ in 0..2 {
            updates.reverse();
            let mut router = Router::new(ME);
            for (service, ports) in &updates {
                router.update(*service, ports, std::iter::empty());
            }
            let routed = |router: &Router| {
                router
                    .table()
                    .ports
                    .keys()
                    .map(|port| port.1)
                    .collect::<Vec<_>>()
            };
            assert_eq!(routed(&router), [older[0].published]);
            assert_eq!(
                *router.conflicts(),
                BTreeMap::from([(((Protocol::Tcp, newer[0].published), OTHER), WEB)])
            );
            router.update(WEB, &ServicePorts::default(), std::iter::empty());
            assert_eq!(routed(&router), [newer[0].published]);
            assert!(router.conflicts().is_empty());
        }
    }
}

#[test]
fn removed_service_loses_its_ports_and_targets() {
    let mut router = Router::new(ME);
    let tasks = [endpoint(1, 1), endpoint(2, 2)];
    assert!(router.update(
        WEB,
        &service_ports(&[port(80, 8080)]),
        tasks.iter().cloned()
    ));
    assert!(
        !router.update(
            WEB,
            &service_ports(&[port(80, 8080)]),
            tasks.iter().cloned()
        ),
        "nothing has changed"
    );
    assert!(router.update(
        WEB,
        &service_ports(&[port(90, 8080)]),
        tasks.iter().cloned()
    ));
    assert_eq!(
        router.table().ports.keys().copied().collect::<Vec<_>>(),
        [(Protocol::Tcp, 90)]
    );
    assert!(router.update(WEB, &ServicePorts::default(), tasks.into_iter()));
    assert!(router.prune_draining_targets(TaskId::from_u128(1), None));
    assert_eq!(**router.table(), RouteTable::default());
    assert!(router.has_no_services());
}

/// The target receives no new connections, but requests in progress must complete.
#[test]
fn unpublished_target_drains_while_its_container_runs() {
    let mut router = Router::new(ME);
    let target = (
        (TaskId::from_u128(1), (Protocol::Tcp, 8080)),
        SocketAddr::from(([172, 17, 0, 1], 8080)),
    );
    router.update(
        WEB,
        &service_ports(&[port(80, 8080)]),
        [endpoint(1, 1)].into_iter(),
    );
    router.update(
        WEB,
        &service_ports(&[port(90, 9090)]),
        [endpoint(1, 1)].into_iter(),
    );
    assert!(
        !router.prune_draining_targets(TaskId::from_u128(1), Some(IpAddr::from([172, 17, 0, 1])))
    );
    assert_eq!(router.table().draining_targets, map([target]));
    assert!(!router.table().local_targets.contains_key(&target.0));
    router.update(
        WEB,
        &service_ports(&[port(80, 8080)]),
        [endpoint(1, 1)].into_iter(),
    );
    assert_eq!(router.table().local_targets, map([target]));
    assert!(
        !router.table().draining_targets.contains_key(&target.0),
        "the target is published again"
    );
    router.update(WEB, &ServicePorts::default(), std::iter::empty());
    assert!(
        router.table().draining_targets.contains_key(&target.0)
            && router.table().local_targets.is_empty()
    );
    assert!(
        router.prune_draining_targets(TaskId::from_u128(1), Some(IpAddr::from([172, 17, 0, 9])))
    );
    assert_eq!(**router.table(), RouteTable::default());
}

#[test]
fn probed_port_routes_to_tasks_that_opened_it_and_other_ports_to_running_tasks() {
    let probed = |task, routable, open: &[u16]| Endpoint {
        routable,
        open_ports: Some(open.iter().copied().collect()),
        ..endpoint(task, 2)
    };
    let endpoints = [
        probed(1, true, &[]),
        probed(2, true, &[8080]),
        probed(3, false, &[8443]),
        endpoint(4, 2),
    ];
    let mut ports = range(100, 110);
    ports.extend([
        port(80, 8080),
        port(443, 8443),
        PublishedPort {
            protocol: Protocol::Udp,
            ..port(80, 8080)
        },
    ]);
    let table = table_for(&ports, &endpoints);
    assert_eq!(backend_tasks(&table, 80), [2, 4]);
    assert_eq!(backend_tasks(&table, 443), [3, 4]);
    assert_eq!(backend_tasks(&table, 105), [1, 2, 4]);
    assert_eq!(table.ports[&(Protocol::Udp, 80)].len(), 3);
}

#[test]
fn port_without_routable_replicas_stays_open() {
    let starting = Endpoint {
        routable: false,
        ..endpoint(1, 2)
    };
    assert_eq!(backend_tasks(&build(&[starting]), 80), [0u128; 0]);
}

#[test]
fn service_without_tasks_has_open_ports() {
    let host = PublishedPort {
        mode: PublishMode::Host,
        ..port(81, 80)
    };
    let ports = [port(80, 8080), host];
    assert_eq!(
        table_for(&ports, &[]).ports,
        map([((Protocol::Tcp, 80), Backends::default())])
    );
}

#[test]
fn host_mode_sctp_and_unnumbered_ports_are_not_routed() {
    let ports = [
        PublishedPort {
            mode: PublishMode::Host,
            ..port(80, 80)
        },
        PublishedPort {
            protocol: Protocol::Sctp,
            ..port(53, 53)
        },
        port(0, 8080),
    ];
    assert_eq!(table_for(&ports, &[endpoint(1, 1)]), RouteTable::default());
}

#[test]
fn task_is_routable_when_desired_and_running_on_node_that_is_not_down() {
    let assigned = Task {
        id: TaskId::from_u128(1),
        service: ServiceId::from_u128(1),
        slot: Slot::Replica(1),
        node: Some(node(2)),
        revision: RevisionId {
            hlc: Hlc(1),
            author: ME,
        },
        desired: DesiredState::Running,
        created: WallTime(0),
        updated: WallTime(0),
        replaces: None,
        in_rollout: false,
        is_provisional: false,
        is_canary: false,
        is_evicted: false,
        run: None,
        message: String::new(),
        addresses: Default::default(),
        reason: Default::default(),
    };
    let running = TaskStatus {
        phase: TaskPhase::Running,
        ..TaskStatus::new(assigned.id, node(2), WallTime(0))
    };
    for (liveness, routable) in [
        (Liveness::Alive, true),
        (Liveness::Suspect, true),
        (Liveness::Away, true),
        (Liveness::Down, false),
    ] {
        assert_eq!(
            is_routable(&assigned, Some(&running), liveness),
            routable,
            "{liveness:?}"
        );
    }
    let routable =
        |task: &Task, status: &TaskStatus| is_routable(task, Some(status), Liveness::Alive);
    assert!(!is_routable(&assigned, None, Liveness::Alive));
    let has_open_port = |desired, phase, liveness| {
        let status = TaskStatus {
            phase,
            open_ports: Some([80].into()),
            ..running.clone()
        };
        open_ports(
            &Task {
                desired,
                ..assigned.clone()
            },
            Some(&status),
            liveness,
        )
        .is_some()
    };
    assert!(has_open_port(
        DesiredState::Running,
        TaskPhase::Starting,
        Liveness::Alive
    ));
    assert!(!has_open_port(
        DesiredState::Shutdown,
        TaskPhase::Running,
        Liveness::Alive
    ));
    assert!(!has_open_port(
        DesiredState::Running,
        TaskPhase::Failed,
        Liveness::Alive
    ));
    assert!(!has_open_port(
        DesiredState::Running,
        TaskPhase::Running,
        Liveness::Down
    ));
    assert!(!routable(
        &Task {
            desired: DesiredState::Shutdown,
            ..assigned.clone()
        },
        &running
    ));
    assert!(!routable(
        &assigned,
        &TaskStatus {
            phase: TaskPhase::Starting,
            ..running.clone()
        }
    ));
    assert!(!routable(
        &assigned,
        &TaskStatus {
            phase: TaskPhase::Failed,
            ..running.clone()
        }
    ));
    assert!(
        !routable(
            &assigned,
            &TaskStatus {
                node: node(3),
                ..running.clone()
            }
        ),
        "a status from another node is ignored"
    );
}

const TCP_80: Port = (Protocol::Tcp, 80);

fn canary(task: u128, node_number: u128) -> Endpoint {
    Endpoint {
        is_canary: true,
        ..endpoint(task, node_number)
    }
}

/// Publishes port 80 and the preview port 81.
fn release(router: &mut Router, canary: Option<CanaryTraffic>, endpoints: &[Endpoint]) -> bool {
    let ports = [port(80, 8080), port(81, 8080)];
    let options = BTreeMap::from([(
        (Protocol::Tcp, 81),
        PortOptions {
            preview: true,
            ..PortOptions::default()
        },
    )]);
    router.update(
        WEB,
        &ServicePorts {
            options,
            canary,
            ..service_ports(&ports)
        },
        endpoints.iter().cloned(),
    )
}

fn share(percent: u8) -> Option<CanaryTraffic> {
    Some(CanaryTraffic {
        percent,
        is_aborted: false,
    })
}

fn release_table(canary: Option<CanaryTraffic>, endpoints: &[Endpoint]) -> RouteTable {
    let mut router = Router::new(ME);
    release(&mut router, canary, endpoints);
    RouteTable::clone(router.table())
}

/// Returns the tasks of the stable and of the canary group of port 80.
fn groups(table: &RouteTable) -> [Vec<u128>; 2] {
    let Split { stable, canary, .. } = &table.splits[&TCP_80];
    assert_eq!(
        table.ports[&TCP_80],
        stable.iter().chain(canary.iter()).cloned().collect()
    );
    [stable, canary].map(|group| group.iter().map(|backend| backend.task.as_u128()).collect())
}

#[test]
fn canary_at_zero_percent_is_only_a_local_target_and_a_preview_backend() {
    let table = release_table(share(0), &[endpoint(1, 2), canary(2, 1)]);
    assert_eq!(groups(&table), [vec![1], vec![]]);
    assert_eq!(backend_tasks(&table, 81), [2]);
    assert_eq!((table.splits.len(), table.local_targets.len()), (1, 1));
    assert_eq!(
        backend_tasks(&release_table(share(0), &[canary(2, 1)]), 80),
        [0u128; 0]
    );
}

#[test]
fn preview_port_routes_to_stable_tasks_after_abort_and_to_all_without_release() {
    let aborted = release_table(
        Some(CanaryTraffic {
            percent: 0,
            is_aborted: true,
        }),
        &[endpoint(1, 2), canary(2, 1)],
    );
    assert_eq!(
        [80, 81].map(|port| backend_tasks(&aborted, port)),
        [[1], [1]]
    );
    let promoted = release_table(None, &[endpoint(1, 2), endpoint(2, 1)]);
    assert_eq!(backend_tasks(&promoted, 81), [1, 2]);
    assert!(promoted.splits.is_empty());
}

#[test]
fn suspicion_moves_traffic_within_a_group_and_never_towards_the_canary() {
    let suspect = |endpoint| Endpoint {
        liveness: Liveness::Suspect,
        ..endpoint
    };
    let groups_of = |endpoints: &[Endpoint]| groups(&release_table(share(10), endpoints));
    assert_eq!(
        groups_of(&[
            endpoint(1, 2),
            suspect(endpoint(2, 3)),
            canary(3, 2),
            suspect(canary(4, 3))
        ]),
        [[1], [3]]
    );
    assert_eq!(
        groups_of(&[suspect(endpoint(1, 3)), canary(3, 2)]),
        [[1], [3]]
    );
    assert_eq!(
        groups_of(&[endpoint(1, 2), suspect(canary(3, 3))]),
        [vec![1], vec![]]
    );
    assert_eq!(groups_of(&[suspect(canary(3, 3))]), [vec![], vec![3]]);
}

proptest! {
    #[test]
    fn release_updates_give_the_same_table_as_a_fresh_router(
        steps in prop::collection::vec((any_endpoint(), any::<bool>(), prop::option::of((0..3u8, any::<bool>()))), 1..30),
    ) {
        let mut router = Router::new(ME);
        let mut endpoints = BTreeMap::new();
        for (endpoint, is_canary, traffic) in steps {
            let task = endpoint.task;
            let before = router.table().clone();
            endpoints.insert(task, Endpoint { is_canary, ..endpoint });
            let all: Vec<Endpoint> = endpoints.values().cloned().collect();
            let traffic = traffic.map(|(half, is_aborted)| CanaryTraffic { percent: half * 50, is_aborted });
            let changed = release(&mut router, traffic, &all);
            router.prune_draining_targets(task, None);
            prop_assert!(changed || before == *router.table());
            prop_assert_eq!(&**router.table(), &release_table(traffic, &all));
        }
    }

    #[test]
    fn split_cursor_stays_within_one_selection_of_the_share(steps in prop::collection::vec((0..=100u8, 1..300u32), 1..5)) {
        let mut cursor = SplitCursor::default();
        for (percent, count) in steps {
            let canaries = (0..count).filter(|_| cursor.next_is_canary(percent)).count() as u32;
            prop_assert!((canaries * 100).abs_diff(count * u32::from(percent)) < 100);
        }
    }
}

#[test]
fn handover_follows_the_label_and_keeps_the_backends() {
    let ports = [port(80, 8080)];
    let mut router = Router::new(ME);

    for (value, expected) in [
        ("swarm", Some(PortOwner::Swarm)),
        ("peer", Some(PortOwner::Peer)),
        ("", None),
    ] {
        let labels = BTreeMap::from([("com.peer.migration.ports".to_owned(), value.to_owned())]);
        let published = ServicePorts {
            handover: PortOwner::from_labels(&labels),
            ..service_ports(&ports)
        };

        assert!(router.update(WEB, &published, [endpoint(1, 1)].into_iter()));

        let table = router.table();
        assert_eq!(table.handovers.get(&(Protocol::Tcp, 80)).copied(), expected);
        assert_eq!(backend_tasks(table, 80), [1]);
    }
}
