//! Tests of ranges of published ports.

use super::*;

const FIRST: u16 = 10_000;
const LAST: u16 = 20_000;

/// Returns a table that publishes the range for TCP and UDP. [`ONE`] is always a local container.
fn range_table(replicas: &[Ipv4Addr]) -> RouteTable {
    let mut routes = RouteTable {
        subnets: table(&[]).subnets.clone(),
        ..RouteTable::default()
    };
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let port = (protocol, FIRST);
        let ingress = (protocol, SocketAddrV4::new(ONE_INGRESS, FIRST));
        routes.ports.insert(
            port,
            replicas.iter().map(|ip| backend(*ip, FIRST)).collect(),
        );
        routes.ranges.insert(port, LAST);
        routes
            .local_targets
            .insert((task(ONE), port), (ONE, FIRST).into());
        routes.ingress_targets.insert(ingress, (ONE, FIRST).into());
        routes.ingress_ranges.insert(ingress, LAST);
    }
    routes
}

#[test]
fn range_is_forwarded_without_sockets_and_spares_ports_of_other_programs() {
    let [node, one, _, _, other, client] = create_namespaces();
    let _replicas = [FIRST, 15_000, LAST, LAST + 1]
        .map(|port| [one.replica("one", port), other.replica("other", port)]);
    let mut agent = node.run(Node::start);
    agent.apply_table(1, range_table(&[ONE, OTHER]).into());
    for port in [FIRST, 15_000, LAST] {
        assert_eq!(client.responders(2, NODE, port), ["one", "other"], "{port}");
        assert_eq!(other.responders(1, ONE_INGRESS, port), ["one"], "{port}");
    }
    assert_eq!(
        client.read_greeting(NODE, LAST + 1),
        Err(ErrorKind::ConnectionRefused)
    );
    assert_eq!(
        other.read_greeting(ONE_INGRESS, LAST + 1),
        Err(ErrorKind::ConnectionRefused)
    );
    node.sh("test $(nft list ruleset | wc -l) -lt 150");
    assert_eq!(
        node.run(|| crate::kernel::ranges::host_ports(&range_table(&[]).ranges)),
        BTreeSet::new()
    );

    let plane = agent.plane.clone().unwrap();
    let view = agent
        .runtime
        .block_on(agent.runtime.spawn(async move { plane.view() }))
        .unwrap();
    assert_eq!(
        (
            view.ports.len(),
            view.ports[0].last_port,
            view.ports[0].path
        ),
        (2, Some(LAST), "kernel")
    );
    let open: Vec<u64> = view.ports[0]
        .replicas
        .iter()
        .map(|replica| replica.open)
        .collect();
    assert_eq!(
        open,
        [3, 6],
        "the connections to all ports of the range are counted"
    );

    // The rules for the second listener show that the first one has been noticed too.
    let _loopback = node.run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, LAST)).unwrap());
    let _host = node.replica("host", 15_000);
    wait_until("the program gets its port", || {
        client.responders(1, NODE, 15_000) == ["host"]
    });
    assert_eq!(client.responders(2, NODE, LAST), ["one", "other"]);
    agent.exit();
}

#[test]
fn flow_through_range_waits_for_replica_delays_its_drain_and_moves_on() {
    let [node, one, _, _, other, client] = create_namespaces();
    let [local, remote] = [&one, &other].map(|replica| {
        let socket = replica.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 15_000)).unwrap());
        socket
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        socket
    });
    let flow = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    let reaches = |replica: &UdpSocket| {
        flow.send_to(b"hello", (NODE, 15_000)).unwrap();
        replica.recv(&mut [0; 5]).is_ok()
    };
    let mut agent = node.run(Node::start);
    agent.apply_table(1, range_table(&[]).into());
    assert!(!reaches(&local));
    agent.apply_table(2, range_table(&[ONE]).into());
    wait_until("the flow reaches the first replica", || reaches(&local));

    // The replica also loses its ingress address, so no rule refers to it any more.
    let (ingress_targets, ingress_ranges) = Default::default();
    agent.apply_table(
        3,
        RouteTable {
            ingress_targets,
            ingress_ranges,
            ..range_table(&[OTHER])
        }
        .into(),
    );
    wait_until("the flow stays with its replica", || reaches(&local));
    let drain_started = std::time::Instant::now();
    agent.plane.as_ref().unwrap().await_drained(task(ONE), true);
    agent.await_event(&MeshEvent::Drained { task: task(ONE) });
    assert!(
        drain_started.elapsed() > Duration::from_secs(1),
        "recent traffic must delay the drain"
    );
    wait_until("the flow moves to the other replica", || reaches(&remote));
    agent.exit();
}

#[test]
fn range_skips_unreachable_replicas_and_is_reported_if_none_remains() {
    let [node, one, _, _, _, client] = create_namespaces();
    let _one = one.replica("one", LAST);
    let address = BackendAddress::Remote {
        agent: (OTHER, 7373).into(),
        ingress_ip: None,
    };
    let unreachable = Backend {
        address,
        ..backend(OTHER, FIRST)
    };
    let mut routes = range_table(&[]);
    routes
        .ports
        .insert((Protocol::Tcp, FIRST), [unreachable.clone()].into());
    let mut agent = node.run(Node::start);
    agent
        .plane
        .as_ref()
        .unwrap()
        .apply(1, routes.clone().into());
    // The data plane may report its initial empty table first.
    let mut events = std::iter::from_fn(|| agent.runtime.block_on(agent.events.recv()));
    let event = events.find(|event| *event != MeshEvent::Applied { version: 0 });
    assert!(
        matches!(&event, Some(MeshEvent::PortsBlocked(ports)) if ports[&FIRST].contains("10000-20000/tcp")),
        "{event:?}"
    );
    routes.ports.insert(
        (Protocol::Tcp, FIRST),
        [unreachable, backend(ONE, FIRST)].into(),
    );
    agent.plane.as_ref().unwrap().apply(2, routes.into());
    agent.await_event(&MeshEvent::PortsBlocked(BTreeMap::new()));
    assert_eq!(client.responders(2, NODE, LAST), ["one", "one"]);
    agent.exit();
}
