//! Tests of the table that the builder derives, and of the DNS answers from that table.

use crate::builder::{ServiceInput, TableBuilder, TaskInput};
use crate::dns::{Answer, QueryType, ambiguity, answer};
use crate::table::{Change, DnsClient, Name, NetworkTable, Split, Target};
use crate::testing::{node_id, task};
use ipnet::Ipv4Net;
use peer_model::ids::{ObjectId, ServiceId, TaskId};
use peer_model::networks::{Addresses, Subnet};
use peer_model::nodes::Liveness;
use peer_model::tasks::{DesiredState, Task};
use peer_model::time::WallTime;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The networks are 10.1.0.0/24 and 10.2.0.0/24.
const FRONT: u8 = 1;
const BACK: u8 = 2;
/// The last byte of a container on the local node, which is attached to the front network only.
const CLIENT: u8 = 9;
const VIRTUAL_IP: u8 = 100;
/// The peer group of all services.
const PEER_GROUP: &str = "/image";

fn stack_of(service_name: &str) -> Option<&str> {
    service_name.split_once('_').map(|(stack, _)| stack)
}

fn id(network: u8) -> ObjectId {
    ObjectId::from_u128(network.into())
}

fn ip(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, network, 0, host)
}

fn subnet(network: u8, name: &str) -> (ObjectId, Subnet) {
    let prefix = Ipv4Net::new_assert(ip(network, 0), 24);
    let subnet = Subnet {
        network: id(network),
        name: name.to_owned(),
        network_created: WallTime(0),
        prefix,
        range: prefix,
        gateway: ip(network, 1),
        router: ip(network, 254),
        reserved: BTreeSet::new(),
        internal: false,
        attachable: false,
    };
    (id(network), subnet)
}

/// A replica with the address `ip(network, host)`.
#[derive(Debug, Clone, Copy)]
struct Replica {
    host: u8,
    desired: DesiredState,
    is_routable: bool,
    awaits_ports: bool,
    awaits_health: bool,
    created: u64,
    canary_percent: Option<u8>,
    liveness: Liveness,
}

fn ready(host: u8) -> Replica {
    Replica {
        host,
        desired: DesiredState::Running,
        is_routable: true,
        awaits_ports: false,
        awaits_health: false,
        created: 1,
        canary_percent: None,
        liveness: Liveness::Alive,
    }
}

fn builder() -> TableBuilder {
    let mut builder = TableBuilder::new(node_id(1), id(99));
    builder.set_networks(
        None,
        &BTreeMap::from([subnet(FRONT, "Front"), subnet(BACK, "back")]),
    );
    set_service(&mut builder, 0, FRONT, &["client"], false, &[ready(CLIENT)]);
    builder
}

fn set_service(
    builder: &mut TableBuilder,
    service: u128,
    network: u8,
    names: &[&str],
    has_vip: bool,
    replicas: &[Replica],
) {
    for host in 0..VIRTUAL_IP {
        set_task(
            builder,
            service,
            network,
            names[0],
            host,
            replicas.iter().find(|replica| replica.host == host),
        );
    }
    let virtual_ips = Addresses::from([(id(network), ip(network, VIRTUAL_IP))]);
    let stack = stack_of(names[0]);
    let names = BTreeMap::from([(id(network), names.to_vec())]);
    let input = ServiceInput {
        names,
        virtual_ips: has_vip.then_some(&virtual_ips),
        stack,
        peer_group: PEER_GROUP.to_owned(),
    };
    builder.update_service(ServiceId::from_u128(service), &input);
    builder.merge_claims();
}

fn set_task(
    builder: &mut TableBuilder,
    service: u128,
    network: u8,
    name: &str,
    host: u8,
    replica: Option<&Replica>,
) {
    let service = ServiceId::from_u128(service);
    let task_id = TaskId::from_u128(host.into());
    let Some(replica) = replica else {
        return builder.update_task(service, task_id, None);
    };
    let task = Task {
        desired: replica.desired,
        created: WallTime(replica.created),
        addresses: Addresses::from([(id(network), ip(network, host))]),
        ..task(host.into())
    };
    let input = TaskInput {
        task: &task,
        node: node_id(if host == CLIENT { 1 } else { 2 }),
        name: format!("{name}.{host}.x"),
        hostname: Some(format!("{}-host", name.rsplit('_').next().unwrap())),
        container_names: Vec::new(),
        stack: stack_of(name).map(str::to_owned),
        is_routable: replica.is_routable,
        awaits_ports: replica.awaits_ports,
        awaits_health: replica.awaits_health,
        canary_percent: replica.canary_percent,
        liveness: replica.liveness,
        dns: DnsClient {
            networks: vec![id(network)],
            forwards: true,
            servers: Vec::new(),
            has_own_servers: false,
            stack: stack_of(name).map(str::to_owned),
            service: Some(service),
            is_ready: replica.is_routable,
            peer_group: (name == "peer").then(|| PEER_GROUP.to_owned()),
        },
    };
    builder.update_task(service, task_id, Some(&input));
}

fn query<'a>(builder: &'a TableBuilder, name: &str, query_type: QueryType) -> Answer<'a> {
    answer(builder.table(), ip(FRONT, CLIENT), name, query_type)
}

/// Returns the last bytes of the addresses that `name` resolves to.
fn resolve(builder: &TableBuilder, name: &str) -> Vec<u8> {
    match query(builder, name, QueryType::A) {
        Answer::Addresses(addresses) => addresses
            .iter()
            .map(|address| address.octets()[3])
            .collect(),
        Answer::Empty => Vec::new(),
        other => panic!("{name}: {other:?}"),
    }
}

fn backends(builder: &TableBuilder) -> Vec<u8> {
    builder
        .table()
        .virtual_ips()
        .flat_map(|(_, backends)| backends)
        .map(|address| address.octets()[3])
        .collect()
}

#[test]
fn every_form_of_name_resolves() {
    let mut builder = builder();
    set_service(
        &mut builder,
        1,
        FRONT,
        &["shop_web", "web"],
        true,
        &[ready(10), ready(11)],
    );
    for name in ["shop_web", "WEB.", "web.front"] {
        assert_eq!(resolve(&builder, name), [VIRTUAL_IP], "{name}");
    }
    for name in ["tasks.shop_web", "tasks.web", "tasks.web.front", "web-host"] {
        assert_eq!(resolve(&builder, name), [10, 11], "{name}");
    }
    assert_eq!(resolve(&builder, "shop_web.11.x"), [11]);
    assert_eq!(
        query(&builder, "11.0.1.10.in-addr.arpa.", QueryType::Ptr),
        Answer::Name("shop_web.11.x.Front")
    );
    assert_eq!(
        query(&builder, "12.0.1.10.in-addr.arpa.", QueryType::Ptr),
        Answer::NotFound
    );
    assert_eq!(query(&builder, "web", QueryType::Other), Answer::Empty);
    assert_eq!(
        query(&builder, "example.com", QueryType::A),
        Answer::Forward
    );
}

#[test]
fn names_of_another_network_do_not_resolve() {
    let mut builder = builder();
    set_service(&mut builder, 1, BACK, &["db"], true, &[ready(10)]);
    for name in ["db", "db.back", "tasks.db", "db.10.x"] {
        assert_eq!(
            query(&builder, name, QueryType::A),
            Answer::Forward,
            "{name}"
        );
    }
    assert_eq!(
        query(&builder, "10.0.2.10.in-addr.arpa", QueryType::Ptr),
        Answer::Forward
    );
    let from_remote_task = answer(builder.table(), ip(BACK, 10), "db", QueryType::A);
    assert_eq!(from_remote_task, Answer::Refuse);
}

/// Regression: two leaders gave one address to two tasks on one node, and one of them resolved the
/// names of the other's networks.
#[test]
fn address_of_two_local_containers_resolves_only_their_common_networks() {
    let mut builder = builder();
    set_service(&mut builder, 1, BACK, &["db"], true, &[ready(10)]);

    // The older task wins the address. It is on both networks.
    let older = Task {
        created: WallTime(0),
        addresses: Addresses::from([(id(FRONT), ip(FRONT, CLIENT)), (id(BACK), ip(BACK, 11))]),
        ..task(200)
    };
    let input = TaskInput {
        task: &older,
        node: node_id(1),
        name: "other.1.x".to_owned(),
        hostname: None,
        container_names: Vec::new(),
        stack: None,
        is_routable: true,
        awaits_ports: false,
        awaits_health: false,
        canary_percent: None,
        liveness: Liveness::Alive,
        dns: DnsClient {
            networks: vec![id(FRONT), id(BACK)],
            forwards: true,
            ..DnsClient::default()
        },
    };
    builder.update_task(ServiceId::from_u128(2), older.id, Some(&input));
    builder.merge_claims();
    assert_eq!(query(&builder, "db", QueryType::A), Answer::Forward);

    set_service(&mut builder, 0, FRONT, &["client"], false, &[]);
    assert_eq!(resolve(&builder, "db"), [VIRTUAL_IP]);
}

#[test]
fn only_ready_tasks_receive_traffic_but_all_are_routed() {
    let mut builder = builder();
    let starting = Replica {
        is_routable: false,
        ..ready(11)
    };
    let stopping = Replica {
        desired: DesiredState::Shutdown,
        is_routable: false,
        ..ready(12)
    };
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[ready(10), starting, stopping],
    );
    assert_eq!(
        (backends(&builder), resolve(&builder, "tasks.web")),
        (vec![10], vec![10])
    );
    assert_eq!(
        (resolve(&builder, "web-host"), resolve(&builder, "web.11.x")),
        (vec![10], vec![11])
    );
    for host in 10..=12 {
        assert_eq!(
            builder.table().address(ip(FRONT, host)).unwrap().target,
            Target::Node(node_id(2))
        );
    }
}

#[test]
fn dns_lists_first_replicas_before_their_ports_open_but_not_later_ones() {
    let mut builder = builder();
    let waiting = |host, created| Replica {
        is_routable: false,
        awaits_ports: true,
        created,
        ..ready(host)
    };
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[waiting(10, 1), waiting(11, 1)],
    );
    assert_eq!(
        (backends(&builder), resolve(&builder, "tasks.web")),
        (vec![10, 11], vec![10, 11])
    );
    assert!(builder.table().waiting.contains_key(&ip(FRONT, VIRTUAL_IP)));
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[ready(10), waiting(11, 1), waiting(12, 2)],
    );
    assert_eq!(
        (backends(&builder), resolve(&builder, "tasks.web")),
        (vec![10], vec![10, 11])
    );
    assert_eq!(builder.table().waiting, BTreeMap::new());
}

fn unhealthy(host: u8) -> Replica {
    Replica {
        is_routable: false,
        awaits_health: true,
        ..ready(host)
    }
}

/// Makes the client a task of the service `name`.
fn set_client(builder: &mut TableBuilder, name: &str) {
    set_service(builder, 0, FRONT, &[name], false, &[ready(CLIENT)]);
}

#[test]
fn replicas_that_await_health_check_are_listed_only_while_none_is_ready() {
    let mut builder = builder();
    set_service(
        &mut builder,
        1,
        FRONT,
        &["es"],
        true,
        &[unhealthy(10), unhealthy(11)],
    );
    assert_eq!(resolve(&builder, "tasks.es"), [10, 11]);
    assert!(backends(&builder).is_empty());

    set_service(
        &mut builder,
        1,
        FRONT,
        &["es"],
        true,
        &[ready(10), unhealthy(11)],
    );
    assert_eq!(resolve(&builder, "tasks.es"), [10]);
}

#[test]
fn starting_member_finds_all_members_and_ready_one_only_first_replicas() {
    let mut builder = builder();
    let awaits_ports = Replica {
        is_routable: false,
        awaits_ports: true,
        created: 2,
        ..ready(12)
    };
    let awaits_health = Replica {
        created: 2,
        ..unhealthy(13)
    };

    for (client, expected) in [
        (unhealthy(CLIENT), vec![CLIENT, 10, 11, 12, 13]),
        (ready(CLIENT), vec![CLIENT, 10, 11]),
    ] {
        let members = [
            client,
            ready(10),
            unhealthy(11),
            awaits_ports,
            awaits_health,
        ];
        set_service(
            &mut builder,
            0,
            FRONT,
            &["db_node", "node"],
            false,
            &members,
        );

        for name in ["db_node", "node", "tasks.node", "TASKS.node.front."] {
            assert_eq!(resolve(&builder, name), expected, "{name}");
        }
    }
}

#[test]
fn virtual_ip_leads_only_peers_to_unhealthy_task_while_none_is_ready() {
    let mut builder = builder();
    set_service(&mut builder, 1, FRONT, &["zoo"], true, &[unhealthy(10)]);
    assert_eq!(builder.table().peer_routes(), BTreeMap::new());

    set_client(&mut builder, "peer");
    let route = ((ip(FRONT, CLIENT), ip(FRONT, VIRTUAL_IP)), ip(FRONT, 10));
    assert_eq!(builder.table().peer_routes(), BTreeMap::from([route]));
    assert_eq!(resolve(&builder, "zoo"), [VIRTUAL_IP]);

    set_service(
        &mut builder,
        1,
        FRONT,
        &["zoo"],
        true,
        &[unhealthy(10), ready(11)],
    );
    assert_eq!(builder.table().peer_routes(), BTreeMap::new());
}

#[test]
fn short_name_prefers_own_stack_and_is_otherwise_reported() {
    let mut builder = builder();
    let report = |builder: &TableBuilder, name: &str| {
        ambiguity(builder.table(), ip(FRONT, CLIENT), name).map(|found| found.stacks)
    };
    set_service(
        &mut builder,
        1,
        FRONT,
        &["prod_db", "db"],
        false,
        &[ready(10)],
    );
    assert_eq!(report(&builder, "db"), None);

    set_service(
        &mut builder,
        2,
        FRONT,
        &["test_db", "db"],
        false,
        &[ready(11)],
    );
    assert_eq!(resolve(&builder, "db"), [10, 11]);
    let both = BTreeSet::from(["prod".to_owned(), "test".to_owned()]);
    assert_eq!(report(&builder, "DB."), Some(both));
    assert_eq!(report(&builder, "prod_db"), None);

    set_client(&mut builder, "prod_app");
    for name in ["db", "DB.front", "tasks.db", "db-host"] {
        assert_eq!(resolve(&builder, name), [10], "{name}");
        assert_eq!(report(&builder, name), None, "{name}");
    }
    assert_eq!(resolve(&builder, "test_db"), [11]);

    // The other stack is no fallback for a service without tasks.
    set_service(&mut builder, 1, FRONT, &["prod_db", "db"], false, &[]);
    assert_eq!(query(&builder, "db", QueryType::A), Answer::Empty);
}

#[test]
fn service_without_virtual_ip_resolves_to_its_ready_tasks() {
    let mut builder = builder();
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        false,
        &[ready(10), ready(11)],
    );
    assert_eq!(resolve(&builder, "web"), [10, 11]);
    set_service(&mut builder, 1, FRONT, &["web"], false, &[]);
    assert_eq!(query(&builder, "web", QueryType::A), Answer::Empty);
}

#[test]
fn doubtful_nodes_are_avoided_but_never_empty_a_service() {
    let mut builder = builder();
    let on = |liveness, host| Replica {
        liveness,
        ..ready(host)
    };
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[ready(10), on(Liveness::Suspect, 11), on(Liveness::Away, 12)],
    );
    assert_eq!(
        (backends(&builder), resolve(&builder, "tasks.web")),
        (vec![10], vec![10, 12])
    );
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[on(Liveness::Suspect, 11)],
    );
    assert_eq!(
        (backends(&builder), resolve(&builder, "tasks.web")),
        (vec![11], vec![11])
    );
}

#[test]
fn canary_share_determines_backends_split_and_names() {
    let mut builder = builder();
    let canary = |percent| Replica {
        canary_percent: Some(percent),
        ..ready(12)
    };
    let suspect = |replica| Replica {
        liveness: Liveness::Suspect,
        ..replica
    };
    let split = Split {
        percent: 10,
        canary: vec![ip(FRONT, 12)],
    };
    // Each case has the replicas, the backends, the split and the addresses of `tasks.web`.
    let cases = [
        (vec![ready(10), canary(0)], vec![10], None, vec![10]),
        (vec![canary(0)], vec![], None, vec![]),
        (
            vec![ready(10), ready(11), canary(10)],
            vec![10, 11, 12],
            Some(&split),
            vec![10, 11, 12],
        ),
        (vec![canary(10)], vec![12], None, vec![12]),
        (
            vec![ready(10), suspect(canary(10))],
            vec![10],
            None,
            vec![10],
        ),
        (
            vec![suspect(ready(10)), canary(10)],
            vec![10, 12],
            Some(&split),
            vec![12],
        ),
        (vec![ready(10), canary(100)], vec![12], None, vec![10, 12]),
        (
            vec![ready(10), suspect(canary(100))],
            vec![10],
            None,
            vec![10],
        ),
        (
            vec![ready(10), canary(10)],
            vec![10, 12],
            Some(&split),
            vec![10, 12],
        ),
    ];
    for (replicas, expected_backends, expected_split, listed) in cases {
        set_service(&mut builder, 1, FRONT, &["web"], true, &replicas);
        let split = builder.table().splits.get(&ip(FRONT, VIRTUAL_IP));
        let actual = (backends(&builder), split, resolve(&builder, "tasks.web"));
        assert_eq!(
            actual,
            (expected_backends, expected_split, listed),
            "{replicas:?}"
        );
    }
    builder.update_service(ServiceId::from_u128(1), &ServiceInput::default());
    builder.merge_claims();
    assert_eq!(
        builder.table().splits,
        BTreeMap::new(),
        "a split ends with its virtual IP"
    );

    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &[ready(10), canary(0)],
    );
    assert_eq!(
        (resolve(&builder, "web-host"), resolve(&builder, "web.12.x")),
        (vec![10], vec![12])
    );
}

#[test]
fn shared_alias_lists_both_services_and_changes_reproduce_the_table() {
    let mut builder = builder();
    set_service(
        &mut builder,
        1,
        FRONT,
        &["blue", "web"],
        false,
        &[ready(10)],
    );
    set_service(
        &mut builder,
        2,
        FRONT,
        &["green", "web"],
        false,
        &[ready(11)],
    );
    assert_eq!(resolve(&builder, "web"), [10, 11]);
    builder.update_service(ServiceId::from_u128(1), &ServiceInput::default());
    builder.merge_claims();
    assert_eq!(resolve(&builder, "web"), [11]);

    let mut replica = NetworkTable::default();
    builder
        .take_changes()
        .into_iter()
        .for_each(|change| drop(replica.apply(change)));
    assert_eq!(replica.changes_to(builder.table()), []);
    set_service(
        &mut builder,
        2,
        FRONT,
        &["green", "web"],
        false,
        &[ready(11)],
    );
    assert_eq!(builder.take_changes(), []);
}

#[test]
fn stopping_one_task_changes_no_whole_list() {
    let mut builder = builder();
    set_service(
        &mut builder,
        1,
        FRONT,
        &["web"],
        true,
        &(10..90).map(ready).collect::<Vec<_>>(),
    );
    builder.take_changes();
    let stopping = Replica {
        desired: DesiredState::Shutdown,
        is_routable: false,
        ..ready(20)
    };
    set_task(&mut builder, 1, FRONT, "web", 20, Some(&stopping));
    let name = |text| Name::new(id(FRONT), text);
    let address = ip(FRONT, 20);
    let expected = [
        Change::Backend {
            virtual_ip: ip(FRONT, VIRTUAL_IP),
            backend: address,
            is_present: false,
        },
        Change::NameAddress {
            name: name("tasks.web"),
            address,
            is_present: false,
        },
        Change::NameAddress {
            name: name("web-host"),
            address,
            is_present: false,
        },
        Change::Name(name("web.20.x"), None),
    ];
    assert_eq!(builder.take_changes(), expected);
}

fn any_replica() -> impl Strategy<Value = Replica> {
    let liveness = prop::sample::select(vec![Liveness::Alive, Liveness::Suspect, Liveness::Away]);
    (10..15u8, 0..4u8, 1..4u64, liveness).prop_map(|(host, state, created, liveness)| Replica {
        is_routable: state == 0,
        awaits_ports: state == 1,
        awaits_health: state == 2,
        created,
        liveness,
        ..ready(host)
    })
}

/// Computes the backends of the virtual IP and the addresses of `tasks.NAME` from scratch.
fn expected_lists(replicas: &[Replica]) -> (Vec<u8>, Vec<u8>) {
    let ready = || replicas.iter().filter(|replica| replica.is_routable);
    let candidates = || replicas.iter().filter(|r| r.is_routable || r.awaits_ports);
    let rank = |r: &Replica| (r.awaits_ports, r.liveness);
    let best = candidates().map(rank).min();
    let has_no_candidate = best.is_none();
    let oldest = ready().map(|r| r.created).min();
    let are_all_suspect = ready().all(|r| r.liveness == Liveness::Suspect);
    let is_listed = |r: &&Replica| match r.is_routable {
        true => r.liveness != Liveness::Suspect || are_all_suspect,
        false if r.awaits_health => has_no_candidate,
        false => r.awaits_ports && oldest.is_none_or(|oldest| r.created <= oldest),
    };
    let backends = candidates()
        .filter(|r| Some(rank(r)) == best)
        .map(|r| r.host)
        .collect();
    (
        backends,
        replicas.iter().filter(is_listed).map(|r| r.host).collect(),
    )
}

proptest! {
    #[test]
    fn task_updates_give_the_same_table_as_a_fresh_builder(
        batches in prop::collection::vec(prop::collection::vec((any_replica(), prop::bool::weighted(0.8)), 1..4), 1..12),
    ) {
        let mut incremental = builder();
        let mut replicas = BTreeMap::new();
        let mut copy = NetworkTable::default();
        set_service(&mut incremental, 1, FRONT, &["web"], true, &[]);
        for batch in batches {
            for (replica, is_present) in batch {
                replicas.remove(&replica.host);
                replicas.extend(is_present.then_some((replica.host, replica)));
                set_task(&mut incremental, 1, FRONT, "web", replica.host, replicas.get(&replica.host));
            }
            incremental.take_changes().into_iter().for_each(|change| drop(copy.apply(change)));
            let mut fresh = builder();
            let all = replicas.values().copied().collect::<Vec<_>>();
            set_service(&mut fresh, 1, FRONT, &["web"], true, &all);
            prop_assert_eq!(&copy, fresh.table());
            prop_assert_eq!((backends(&incremental), resolve(&incremental, "tasks.web")), expected_lists(&all));
        }
    }

    #[test]
    fn changes_of_canary_share_give_the_same_table_as_a_fresh_builder(
        steps in prop::collection::vec((any_replica(), prop::sample::select(vec![0, 10, 50, 100])), 1..12),
    ) {
        let mut incremental = builder();
        let mut replicas = BTreeMap::new();
        let mut copy = NetworkTable::default();
        for (replica, percent) in steps {
            replicas.insert(replica.host, replica);
            let with_share = |r: &Replica| Replica { canary_percent: (r.host > 12).then_some(percent), ..*r };
            let mut fresh = builder();
            let all = replicas.values().map(with_share).collect::<Vec<_>>();
            set_service(&mut incremental, 1, FRONT, &["web"], true, &all);
            incremental.take_changes().into_iter().for_each(|change| drop(copy.apply(change)));
            set_service(&mut fresh, 1, FRONT, &["web"], true, &all);
            prop_assert_eq!(&copy, fresh.table());
        }
    }
}
