//! Tests of the rules that connect the ingress network to the node.

use super::*;
use crate::kernel::reconciler::ADOPTION_TIMEOUT;

const REFUSED: Result<String, ErrorKind> = Err(ErrorKind::ConnectionRefused);

#[test]
fn ingress_network_reaches_only_ingress_targets() {
    let [node, one, _, three, other, _] = create_namespaces();
    let _replicas = [
        one.replica("one", 80),
        one.replica("private", 81),
        node.replica("host", 22),
    ];
    let mut agent = node.run(Node::start);
    agent.apply(1, &[ONE]);
    assert_eq!(
        other.read_greeting(ONE_INGRESS, 80),
        Ok(format!("one {OTHER}"))
    );
    assert_eq!(
        node.read_greeting(ONE_INGRESS, 80),
        Ok(format!("one {NODE_INGRESS}"))
    );
    assert_eq!(
        three.read_greeting(ONE_INGRESS, 80),
        Ok(format!("one {GATEWAY}"))
    );
    for (ip, port) in [
        (ONE_INGRESS, 81),
        (ONE, 80),
        (NODE_INGRESS, 22),
        (NODE, 22),
        (NODE_INGRESS, WEB.1),
        (CLIENT, 80),
    ] {
        assert_eq!(other.read_greeting(ip, port), REFUSED, "{ip}:{port}");
    }

    // A replica's refusal must reach the other node, which then selects another replica.
    let mut closed = RouteTable::clone(&table(&[ONE]));
    for (from, to) in closed.ingress_targets.clone() {
        closed
            .ingress_targets
            .insert(from, SocketAddr::new(to.ip(), 82));
    }
    agent.apply_table(2, closed.into());
    assert_eq!(other.read_greeting(ONE_INGRESS, 80), REFUSED);

    // The filter remains when no port is published.
    agent.apply_table(
        3,
        RouteTable {
            subnets: table(&[]).subnets.clone(),
            ..RouteTable::default()
        }
        .into(),
    );
    assert_eq!(other.read_greeting(NODE_INGRESS, 22), REFUSED);
    agent.exit();
}

#[test]
fn lan_cannot_send_to_ingress_network() {
    let [node, one, _, three, other, client] = create_namespaces();
    node.sh("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $file; done");
    let forged = Ipv4Addr::new(10, 192, 0, 77);
    client.sh(&format!("ip addr add {forged}/32 dev lo"));
    let mut routes = RouteTable::clone(&table(&[ONE]));
    routes.ingress_targets.insert(
        (Protocol::Udp, SocketAddrV4::new(ONE_INGRESS, 53)),
        (ONE, 53).into(),
    );
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes.into());
    let send = |from: &Namespace, source: Ipv4Addr, to: (Ipv4Addr, u16), text: &'static str| {
        from.run(move || {
            UdpSocket::bind((source, 0))
                .unwrap()
                .send_to(text.as_bytes(), to)
                .unwrap()
        });
    };
    for (replica, ingress_ip) in [(&one, ONE_INGRESS), (&other, OTHER)] {
        let socket = replica.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        send(&client, CLIENT, (ingress_ip, 53), "routed");
        send(&client, forged, (NODE, DNS.1), "forged");
        send(&three, THREE, (ingress_ip, 53), "container");
        let mut buffer = [0; 16];
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(
            String::from_utf8_lossy(&buffer[..length]),
            "container",
            "first datagram at {ingress_ip}"
        );
    }
    agent.exit();
}

#[test]
fn replica_without_default_route_is_reachable_on_internal_network() {
    let [node, one, _, _, other, client] = create_namespaces();
    one.sh("ip route del default");
    let _one = one.replica("one", 80);
    let mut routes = RouteTable::clone(&table(&[ONE]));
    routes
        .subnets
        .internal
        .insert("172.30.0.0/24".parse().unwrap());
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes.into());
    assert_eq!(
        client.read_greeting(NODE, WEB.1),
        Ok(format!("one {GATEWAY}"))
    );
    assert_eq!(
        other.read_greeting(ONE_INGRESS, 80),
        Ok(format!("one {GATEWAY}"))
    );
    agent.exit();
}

#[test]
fn restarted_agent_keeps_ingress_targets_until_it_has_found_its_containers() {
    let [node, one, _, _, other, _] = create_namespaces();
    let _one = one.replica("one", 80);
    let mut agent = node.run(Node::start);
    agent.apply(1, &[OTHER]);
    agent.exit();

    let mut agent = node.run(Node::start);
    let started = std::time::Instant::now();
    let incomplete = RouteTable {
        ingress_targets: Default::default(),
        ..RouteTable::clone(&table(&[OTHER]))
    };
    agent.apply_table(1, incomplete.into());
    assert!(
        started.elapsed() >= ADOPTION_TIMEOUT / 2,
        "the adopted rules were replaced too early"
    );
    assert_eq!(other.read_greeting(ONE_INGRESS, 80), REFUSED);
    agent.exit();
}

#[test]
fn flows_to_replica_are_deleted_when_its_node_goes_down() {
    let [node, _, _, _, other, client] = create_namespaces();
    let mut routes = RouteTable::clone(&table(&[OTHER]));
    routes.ports.insert(DNS, [backend(OTHER, 53)].into());
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes.clone().into());
    let replica = other.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
    replica.set_read_timeout(Some(DEADLINE)).unwrap();
    client.run(|| {
        UdpSocket::bind((CLIENT, 0))
            .unwrap()
            .send_to(b"hello", (NODE, DNS.1))
            .unwrap()
    });
    replica.recv(&mut [0; 5]).unwrap();
    let flows = || {
        node.run(|| {
            conntrack::list(&mut Netlink::open().unwrap(), EntryFilter::BackendIp(OTHER)).unwrap()
        })
    };
    assert_eq!(flows().len(), 1);
    routes.down_nodes = BTreeSet::from([OTHER_NODE]).into();
    agent.apply_table(2, routes.into());
    assert_eq!(flows(), []);
    agent.exit();
}
