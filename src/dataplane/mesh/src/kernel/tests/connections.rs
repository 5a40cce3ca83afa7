//! Tests of what a connection keeps on its way through the kernel.

use super::*;
use peer_routing::PortOwner;

#[test]
fn half_closed_connection_outlives_the_default_conntrack_timeout() {
    let [node, one, _, _, _, client] = create_namespaces();
    let listener = one.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap());

    // This stands for the kernel's default of 60 s.
    node.sh("echo 1 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait");
    let mut agent = node.run(Node::start);
    agent.apply(1, &[ONE]);

    // Abandoned connections must not stay in the table for days.
    node.sh("grep -x 3600 /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait");

    let mut stream = client.run(|| TcpStream::connect((NODE, WEB.1)).unwrap());
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 0);

    stream
        .set_read_timeout(Some(Duration::from_secs(3)))
        .unwrap();
    assert!(stream.read(&mut [0]).is_err(), "the replica is silent");

    server.write_all(b"x").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 1);
    agent.exit();
}

fn bind_udp(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = namespace.run(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap());
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Installs the rules with which Swarm would forward [`DNS`] to [`THREE`].
fn forward_dns_like_swarm(node: &Namespace) {
    node.sh(&format!(
        "iptables -t nat -N DOCKER-INGRESS
         iptables -t nat -A PREROUTING -j DOCKER-INGRESS
         iptables -t nat -A DOCKER-INGRESS -p udp --dport 5353 -j DNAT --to-destination {THREE}:5353
         iptables -I FORWARD -d {THREE} -j ACCEPT
         echo 1 > /proc/sys/net/ipv4/ip_forward"
    ));
}

/// Returns a table in which [`DNS`] is being handed over to `owner`.
fn dns_owned_by(owner: PortOwner) -> Arc<RouteTable> {
    let mut routes = RouteTable::clone(&table(&[ONE]));
    routes.handovers.insert(DNS, owner);
    Arc::new(routes)
}

#[test]
fn steady_udp_client_follows_port_from_swarm_to_userspace_data_plane() {
    let [node, one, _, three, _, client] = create_namespaces();
    let replica = bind_udp(&one, 53);
    let swarm_ingress = bind_udp(&three, DNS.1);
    let sender = bind_udp(&client, 0);
    forward_dns_like_swarm(&node);

    sender.send_to(b"first", (NODE, DNS.1)).unwrap();
    assert_eq!(swarm_ingress.recv(&mut [0; 8]).unwrap(), 5);

    // The runtime's threads inherit the namespace.
    let runtime = node.run(|| tokio::runtime::Runtime::new().unwrap());
    let _context = runtime.enter();
    let (event_sender, mut events) = mpsc::channel(16);
    let bind = Ipv4Addr::UNSPECIFIED.into();
    let stop = CancellationToken::new();
    let plane = UserspaceDataPlane::start(
        bind,
        Default::default(),
        Arc::new(NoTunnels),
        event_sender,
        stop,
    );

    plane.apply(1, dns_owned_by(PortOwner::Peer));
    let reasons = [(DNS.1, "5353/udp is served by Swarm".to_owned())].into();
    let event = runtime.block_on(events.recv());
    assert_eq!(event, Some(MeshEvent::PortsBlocked(reasons)));
    let event = runtime.block_on(events.recv());
    assert_eq!(event, Some(MeshEvent::Applied { version: 1 }));

    sender.send_to(b"again", (NODE, DNS.1)).unwrap();
    assert_eq!(swarm_ingress.recv(&mut [0; 8]).unwrap(), 5);

    // Docker's own NAT rules remain, and keep the kernel translating known flows.
    node.sh(&format!(
        "iptables -t nat -A PREROUTING -p tcp --dport 1 -j DNAT --to-destination {THREE}
         iptables -t nat -F DOCKER-INGRESS"
    ));
    let event = runtime.block_on(events.recv());
    assert_eq!(event, Some(MeshEvent::PortsBlocked(BTreeMap::new())));

    sender.send_to(b"second", (NODE, DNS.1)).unwrap();
    assert_eq!(replica.recv(&mut [0; 8]).unwrap(), 6);
}

#[test]
fn steady_udp_client_follows_port_that_is_taken_from_swarm() {
    let [node, one, _, three, _, client] = create_namespaces();
    let replica = bind_udp(&one, 53);
    let swarm_ingress = bind_udp(&three, DNS.1);
    let sender = bind_udp(&client, 0);
    forward_dns_like_swarm(&node);

    let mut agent = node.run(Node::start);
    agent.apply_table(1, dns_owned_by(PortOwner::Swarm));
    sender.send_to(b"first", (NODE, DNS.1)).unwrap();
    assert_eq!(swarm_ingress.recv(&mut [0; 8]).unwrap(), 5);

    agent.apply_table(2, dns_owned_by(PortOwner::Peer));
    sender.send_to(b"second", (NODE, DNS.1)).unwrap();
    assert_eq!(replica.recv(&mut [0; 8]).unwrap(), 6);
    agent.exit();
}

/// Returns a table in which [`WEB`] prefers local replicas.
fn preferring(replicas: &[Ipv4Addr], sticky_source: bool) -> Arc<RouteTable> {
    let options = peer_model::spec::PortOptions {
        prefer_local: true,
        sticky_source,
        ..Default::default()
    };

    let mut routes = RouteTable::clone(&table(replicas));
    routes.options.insert(WEB, options);
    Arc::new(routes)
}

#[test]
fn port_that_prefers_local_replicas_fails_over_while_they_refuse() {
    let [node, one, _, _, other, client] = create_namespaces();
    let _other = other.replica("other", 80);
    let mut agent = node.run(Node::start);
    agent.apply_table(1, preferring(&[ONE, OTHER], false));

    assert_eq!(client.responders(1, NODE, WEB.1), ["other"]);
    assert_eq!(node.responders(1, NODE, WEB.1), ["other"]);

    let _one = one.replica("one", 80);
    assert_eq!(client.responders(2, NODE, WEB.1), ["one", "one"]);
    agent.exit();
}

#[test]
fn port_that_prefers_local_replicas_keeps_the_client_address() {
    let [node, one, _, _, other, client] = create_namespaces();
    let _one = one.replica("one", 80);
    let _other = other.replica("other", 80);
    let mut agent = node.run(Node::start);

    for (version, is_sticky) in [(1, false), (2, true)] {
        agent.apply_table(version, preferring(&[ONE, OTHER], is_sticky));
        for _ in 0..4 {
            assert_eq!(
                client.read_greeting(NODE, WEB.1),
                Ok(format!("one {CLIENT}"))
            );
        }

        let states = agent.replica_states();
        assert!(
            states
                .iter()
                .all(|(_, state, _)| *state == ReplicaState::Routable)
        );
    }

    agent.apply_table(3, preferring(&[OTHER], false));
    assert_eq!(client.responders(2, NODE, WEB.1), ["other", "other"]);
    agent.exit();
}

#[test]
fn listener_on_one_address_keeps_it_and_the_port_opens_on_the_others() {
    let [node, one, _, three, _, client] = create_namespaces();
    let _one = one.replica("one", 80);
    let replica = one.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
    replica.set_read_timeout(Some(DEADLINE)).unwrap();

    let stub_address = Ipv4Addr::new(127, 0, 0, 53);
    let stub = node.run(move || UdpSocket::bind((stub_address, DNS.1)).unwrap());
    stub.set_read_timeout(Some(DEADLINE)).unwrap();
    let program = node.run(|| TcpListener::bind((GATEWAY, WEB.1)).unwrap());

    // The listener on a loopback address is not a problem.
    let mut agent = node.run(Node::start);
    agent.plane.as_ref().unwrap().apply(1, table(&[ONE]));
    let reason = "9000/tcp is in use by another program on 172.30.0.1, and is published on the \
                  other addresses";
    agent.await_event(&MeshEvent::PortsBlocked(
        [(WEB.1, reason.to_owned())].into(),
    ));
    agent.await_event(&MeshEvent::Applied { version: 1 });

    assert_eq!(
        client.read_greeting(NODE, WEB.1),
        Ok(format!("one {CLIENT}"))
    );
    assert_eq!(node.responders(1, Ipv4Addr::LOCALHOST, WEB.1), ["one"]);
    let _connection = three.run(|| TcpStream::connect((GATEWAY, WEB.1)).unwrap());
    program.set_nonblocking(true).unwrap();
    wait_until("the program has its client", || program.accept().is_ok());

    let send = |from: &Namespace, to: Ipv4Addr| {
        let socket = from.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap());
        socket.send_to(b"query", (to, DNS.1)).unwrap();
    };
    send(&client, NODE);
    assert_eq!(replica.recv(&mut [0; 5]).unwrap(), 5);
    send(&node, stub_address);
    assert_eq!(stub.recv(&mut [0; 5]).unwrap(), 5);

    // The mesh takes the address when the program exits.
    drop(program);
    agent.await_event(&MeshEvent::PortsBlocked(BTreeMap::new()));
    assert_eq!(three.responders(1, GATEWAY, WEB.1), ["one"]);
    agent.exit();
}

#[test]
fn lost_publish_address_is_reported_until_it_returns() {
    let [node, one, _, _, _, client] = create_namespaces();
    let _one = one.replica("one", 80);
    let mut agent = node.run(|| Node::start_on(NODE));
    agent.apply(1, &[ONE]);

    node.sh(&format!("ip addr del {NODE}/24 dev lan"));
    let advice = "needs the address 10.88.0.1: restore it, or change the agent's --publish-addr";
    let reasons = [
        (WEB.1, format!("9000/tcp {advice}")),
        (DNS.1, format!("5353/udp {advice}")),
    ];
    agent.await_event(&MeshEvent::PortsBlocked(reasons.into()));

    node.sh(&format!("ip addr add {NODE}/24 dev lan"));
    agent.await_event(&MeshEvent::PortsBlocked(BTreeMap::new()));
    assert_eq!(client.responders(1, NODE, WEB.1), ["one"]);
    agent.exit();
}

#[test]
fn port_that_becomes_private_loses_its_rule_and_its_forwarded_connections() {
    let [node, one, _, _, _, client] = create_namespaces();
    let listener = one.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap());
    let replica = bind_udp(&one, 53);
    let mut agent = node.run(Node::start);
    agent.apply(1, &[ONE]);

    let mut stream = client.run(|| TcpStream::connect((NODE, WEB.1)).unwrap());
    let _server = listener.accept().unwrap();
    let sender = bind_udp(&client, 0);
    sender.connect((NODE, DNS.1)).unwrap();
    sender.send(b"open").unwrap();
    assert_eq!(replica.recv(&mut [0; 8]).unwrap(), 4);

    let label = peer_model::spec::PortLabel::parse("listen=127.0.0.1").unwrap();
    let mut routes = RouteTable::clone(&table(&[ONE]));
    routes.access.insert(WEB, label.access.clone());
    routes.access.insert(DNS, label.access);
    agent.apply_table(2, Arc::new(routes));

    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(b"x").unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert_eq!(
        client.read_greeting(NODE, WEB.1),
        Err(ErrorKind::ConnectionRefused)
    );

    sender.send(b"closed").unwrap();
    let error = sender.recv(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    let local = bind_udp(&node, 0);
    local
        .send_to(b"local", (Ipv4Addr::LOCALHOST, DNS.1))
        .unwrap();
    assert_eq!(replica.recv(&mut [0; 8]).unwrap(), 5);
    agent.exit();
}
