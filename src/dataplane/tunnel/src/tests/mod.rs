//! Tests with real devices in network namespaces. They need root.
//!
//! The tests of the kernel's WireGuard are ignored by default. `scripts/test vm` runs them in a
//! virtual machine.

mod testbed;

use crate::TunnelChanges;
use ipnet::Ipv4Net;
use peer_linux::namespace::Namespace;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};
use testbed::{DEADLINE, Kind, Lan, Node, adding, bind, connect, deliver, path, receive, sh};

/// Defines a module that runs each scenario with two kinds of node.
macro_rules! suite {
    ($module:ident, $kinds:expr, $attribute:meta, [$($scenario:ident),*]) => {
        mod $module {
            use super::{Kind, Lan};
            suite!(@tests $kinds, $attribute, [
                tcp_stream_arrives_intact, payload_is_visible_only_with_vxlan, agent_port_still_works,
                removed_peer_loses_access, private_port_is_unreachable, reopening_adopts_device_and_prunes_routes,
                repair_restores_rules_routes_and_device, routes_follow_changes,
                cloud_network_carries_streams_without_fragments $(, $scenario)*
            ]);
        }
    };
    (@tests $kinds:expr, $attribute:meta, [$($scenario:ident),*]) => {$(
        #[test]
        #[$attribute]
        fn $scenario() {
            super::$scenario(&Lan::create(), $kinds);
        }
    )*};
}

suite!(
    vxlan,
    [Kind::Vxlan; 2],
    cfg(test),
    [
        container_cannot_inject_vxlan,
        changed_transport_replaces_device
    ]
);
suite!(
    userspace,
    [Kind::Userspace; 2],
    cfg(test),
    [
        forged_source_is_dropped,
        peer_behind_nat_is_reached,
        ipv6_underlay_works,
        large_table_is_adopted,
        tcp_stream_arrives_without_checksum_offload
    ]
);
suite!(
    kernel,
    [Kind::Kernel; 2],
    ignore = "needs WireGuard in the kernel",
    [
        forged_source_is_dropped,
        peer_behind_nat_is_reached,
        ipv6_underlay_works,
        large_table_is_adopted
    ]
);
suite!(
    kernel_and_userspace,
    [Kind::Userspace, Kind::Kernel],
    ignore = "needs WireGuard in the kernel",
    []
);

/// Asserts that what `attack` sends does not reach `target`, while `honest` does.
fn assert_dropped(honest: &UdpSocket, target: &UdpSocket, attack: impl Fn()) {
    for round in 0..3 {
        attack();
        let others = deliver(honest, target, &[round]);
        assert!(
            others.iter().all(|datagram| datagram.len() == 1),
            "{others:?} arrived"
        );
    }
    assert!(receive(target).is_none_or(|datagram| datagram.len() == 1));
}

fn send(from: &UdpSocket, to: &UdpSocket) {
    from.send_to(b"forbidden", to.local_addr().unwrap())
        .unwrap();
}

fn tcp_stream_arrives_intact(lan: &Lan, kinds: [Kind; 2]) {
    transfer_streams(&lan.add_cluster(kinds));
}

fn tcp_stream_arrives_without_checksum_offload(lan: &Lan, kinds: [Kind; 2]) {
    let nodes = lan.add_cluster(kinds);
    for node in &nodes {
        sh(&node.host, "ethtool -K eth0 tx off rx off");
    }
    transfer_streams(&nodes);
}

/// Each host has a /32 address, an on-link gateway, a strict reverse path filter and a small MTU.
fn cloud_network_carries_streams_without_fragments(lan: &Lan, kinds: [Kind; 2]) {
    let mut nodes = [lan.add_node(1, kinds[0]), lan.add_node(2, kinds[1])];
    sh(
        &lan.0,
        "ip addr add 192.0.2.254/24 dev lan
         cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects",
    );
    for node in &nodes {
        let ip = node.endpoint.ip();
        let script = format!(
            "ip -4 addr flush dev eth0; ip addr add {ip}/32 dev eth0; ip link set eth0 mtu 1300
             ip route add default via 192.0.2.254 dev eth0 onlink
             echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter
             nft 'table ip fragments {{
                 chain prerouting {{
                     type filter hook prerouting priority -450; ip frag-off & 0x3fff != 0 drop
                 }}
             }}'"
        );
        sh(&node.host, &script);
    }

    connect(&mut nodes);
    transfer_streams(&nodes);
}

fn transfer_streams([a, b]: &[Node; 2]) {
    let data: Vec<u8> = (0..4_000_000u32).map(|i| (i % 251) as u8).collect();
    for (from, to) in [(a, b), (b, a)] {
        let listener = to
            .router
            .run(|| TcpListener::bind((to.address(), 0)))
            .unwrap();
        let mut client = from
            .router
            .run(|| TcpStream::connect_timeout(&listener.local_addr()?, DEADLINE))
            .unwrap();
        let (mut server, source) = listener.accept().unwrap();
        assert_eq!(source.ip(), from.address());
        client.set_write_timeout(Some(DEADLINE)).unwrap();
        server.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut received = vec![0; data.len()];
        std::thread::scope(|scope| {
            // A blocking write returns early only when its timeout expires.
            scope.spawn(|| {
                let written = client.write(&data);
                client.shutdown(Shutdown::Write).unwrap();
                assert_eq!(written.unwrap(), data.len(), "the stream is too slow");
            });
            server.read_exact(&mut received).unwrap();
        });
        assert!(received == data);
        deliver(&from.socket(), &to.socket(), &data[..9_000]);
    }
}

fn payload_is_visible_only_with_vxlan(lan: &Lan, kinds: [Kind; 2]) {
    let [a, b] = lan.add_cluster(kinds);
    a.exchange_with(&b);
    let secret = b"a secret of the application ";
    let frames = lan.capture(|| drop(deliver(&a.socket(), &b.socket(), &secret.repeat(40))));
    assert!(
        frames.len() > 40 * secret.len(),
        "the capture missed the packet"
    );
    assert_eq!(
        frames.windows(secret.len()).any(|window| window == secret),
        a.kind == Kind::Vxlan
    );
}

fn agent_port_still_works(lan: &Lan, kinds: [Kind; 2]) {
    let [a, b] = lan.add_cluster(kinds);
    let agent_a = bind(&a.host, a.endpoint);
    let agent_b = bind(&b.host, b.endpoint);
    a.exchange_with(&b);
    // QUIC's short and long headers.
    for first_byte in [0x41, 0x48, 0xc0] {
        let others = deliver(
            &agent_a,
            &agent_b,
            &[first_byte, 0, 0, 0, 0x70, 0x65, 0x72, 0],
        );
        assert!(
            others.iter().all(|datagram| datagram[0] & 0x40 != 0),
            "the agent received tunnel packets"
        );
    }
    drop(agent_b);
    let probe = bind(&a.host, (a.endpoint.ip(), 0));
    probe.set_read_timeout(Some(DEADLINE)).unwrap();
    probe
        .connect(b.endpoint)
        .and_then(|()| probe.send(&[0]))
        .unwrap();
    assert_eq!(
        probe.recv(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    a.exchange_with(&b);
}

fn removed_peer_loses_access(lan: &Lan, [first, second]: [Kind; 2]) {
    let [mut a, member, removed] = lan.add_cluster([first, second, second]);
    let mut non_member = lan.add_node(4, second);
    non_member.open(adding([&a]));
    a.exchange_with(&removed);
    a.apply(TunnelChanges {
        peers: [(removed.id(), None)].into(),
        ..TunnelChanges::default()
    });
    let target = a.socket();
    let attackers = [removed.socket(), non_member.socket()];
    assert_dropped(&member.socket(), &target, || {
        for attacker in &attackers {
            send(attacker, &target);
        }
    });
    assert!(!sh(&a.router, "ip route").contains(&removed.prefix().to_string()));
    a.apply(adding([&non_member]));
    a.exchange_with(&non_member);
}

fn private_port_is_unreachable(lan: &Lan, kinds: [Kind; 2]) {
    let [mut a, member] = lan.add_cluster(kinds);
    let mut direct = lan.add_node(3, kinds[1]);
    a.apply(adding([&direct]));
    for node in [&a, &direct] {
        sh(&node.host, "nft delete table inet firewall");
    }
    let private_port = a.private_port();
    a.endpoint.set_port(private_port);
    direct.open(adding([&a]));
    let target = a.socket();
    let attacker = direct.socket();
    assert_dropped(&member.socket(), &target, || send(&attacker, &target));
}

fn reopening_adopts_device_and_prunes_routes(lan: &Lan, [first, second]: [Kind; 2]) {
    let [mut a, b, gone] = lan.add_cluster([first, second, second]);
    a.exchange_with(&b);
    a.exchange_with(&gone);
    sh(&a.router, "ip route add 10.9.200.1 dev tunnel");
    let index = |node: &Node| sh(&node.router, "ip -o link show tunnel | cut -d: -f1");
    let old_index = index(&a);
    a.open(adding([&b]));
    assert_eq!(index(&a), old_index);
    let start = Instant::now();
    deliver(&b.socket(), &a.socket(), b"sent with the old session");
    assert!(
        start.elapsed() < Duration::from_secs(10),
        "the peer had to wait for its own timeout"
    );
    assert_eq!(
        sh(&a.router, "ip route | cut -d' ' -f1"),
        "10.9.2.0/24\n10.9.200.1\n"
    );
    let target = a.socket();
    let attacker = gone.socket();
    assert_dropped(&b.socket(), &target, || send(&attacker, &target));

    a.uninstall();
    a.uninstall();
    assert_eq!(sh(&a.host, "nft list tables"), "table inet firewall\n");
}

fn repair_restores_rules_routes_and_device(lan: &Lan, kinds: [Kind; 2]) {
    let [mut a, b] = lan.add_cluster(kinds);
    a.exchange_with(&b);
    let handles = |node: &Node| sh(&node.host, "nft -a list table inet peer-tunnel");
    let before = handles(&a);
    sh(&a.host, "nft add table ip unrelated");
    a.repair();
    assert_eq!(handles(&a), before, "an intact table was replaced");
    for (in_host, damage) in [
        (true, "nft flush ruleset"),
        (true, "nft flush chain inet peer-tunnel input"),
        (false, "ip route flush dev tunnel"),
        (false, "ip link set tunnel down"),
        (false, "ip link del tunnel"),
    ] {
        sh(if in_host { &a.host } else { &a.router }, damage);
        // Without the rules, this packet shows the private port to the peer.
        let _ = a.socket().send_to(b"lost", (b.address(), 9));
        a.repair();
        b.exchange_with(&a);
    }
}

fn routes_follow_changes(lan: &Lan, [first, second]: [Kind; 2]) {
    let [b, mut a, c] = lan.add_cluster([first, second, second]);
    let task = Ipv4Addr::new(10, 9, 1, 7);
    let routing = |node| TunnelChanges {
        routes: [(task.into(), node)].into(),
        ..TunnelChanges::default()
    };
    let [on_b, on_c] = [&b, &c].map(|node| {
        sh(&node.router, &format!("ip addr add {task}/32 dev lo"));
        bind(&node.router, (task, 9))
    });
    let client = a.socket();
    deliver(&client, &on_b, b"the block");
    a.apply(routing(Some(c.id())));
    deliver(&client, &on_c, b"the longer prefix");
    a.apply(routing(None));
    deliver(&client, &on_b, b"the block again");
    a.exchange_with(&c);

    for mtu in [Some(1_250), None] {
        a.apply(TunnelChanges {
            mtus: [(b.id(), mtu)].into(),
            ..TunnelChanges::default()
        });
        let routes = sh(&a.router, "ip route");
        let limited: Vec<_> = routes
            .lines()
            .filter(|line| line.contains("mtu 1250"))
            .map(|line| &line[..11])
            .collect();
        assert_eq!(limited, Vec::from_iter(mtu.map(|_| "10.9.1.0/24")));
    }
}

fn forged_source_is_dropped(lan: &Lan, [first, second]: [Kind; 2]) {
    let [a, forger, victim] = lan.add_cluster([first, second, second]);
    a.exchange_with(&forger);
    let forged = [victim.address(), Ipv4Addr::new(10, 9, 99, 1)].map(|address| {
        sh(&forger.router, &format!("ip addr add {address}/32 dev lo"));
        bind(&forger.router, (address, 0))
    });
    let target = a.socket();
    assert_dropped(&forger.socket(), &target, || {
        for socket in &forged {
            send(socket, &target);
        }
    });
}

fn peer_behind_nat_is_reached(lan: &Lan, [first, second]: [Kind; 2]) {
    let mut nodes = [lan.add_node(1, first), lan.add_node(2, second)];
    // The second node advertises an address that it does not have, so it must connect first.
    nodes[1].endpoint.set_ip([192, 0, 2, 99].into());
    connect(&mut nodes);
    nodes[0].exchange_with(&nodes[1]);
}

fn ipv6_underlay_works(lan: &Lan, [first, second]: [Kind; 2]) {
    let mut nodes = [lan.add_node(1, first), lan.add_node(2, second)];
    for node in &mut nodes {
        node.endpoint.set_ip(node.ipv6());
    }
    let mut ipv4_only = lan.add_node(3, second);
    connect(&mut nodes);
    let [mut a, b] = nodes;
    a.exchange_with(&b);
    deliver(&a.socket(), &b.socket(), &[7; 3_000]);

    a.apply(adding([&ipv4_only]));
    a.endpoint.set_ip([192, 0, 2, 1].into());
    ipv4_only.open(adding([&a]));
    a.exchange_with(&ipv4_only);
}

fn large_table_is_adopted(lan: &Lan, kinds: [Kind; 2]) {
    let [mut a, b] = lan.add_cluster(kinds);
    let table = |routes: u32| {
        let mut changes = adding([&b]);
        let peer = changes.peers[&b.id()].unwrap();
        for i in 0..1_000u32 {
            let mut other = peer;
            other.public_key[..4].copy_from_slice(&i.to_be_bytes());
            other.endpoint = SocketAddr::from((Ipv4Addr::from(0xc612_0000 + i), 7_000));
            changes.peers.insert(
                peer_model::ids::NodeId::from_u128(u128::from(i) + 100),
                Some(other),
            );
        }
        changes.routes.extend(
            (0..routes).map(|i| (Ipv4Net::from(Ipv4Addr::from(0x0a0a_0000 + i)), Some(b.id()))),
        );
        changes
    };
    a.apply(table(3_000));
    a.open(table(1));
    assert_eq!(
        sh(&a.router, "ip route | cut -d' ' -f1"),
        "10.9.2.0/24\n10.10.0.0\n"
    );
    sh(
        &b.router,
        "ip addr add 10.10.0.0/32 dev lo; ip addr add 10.10.11.0/32 dev lo",
    );
    let [kept, removed] = [0, 11].map(|third| bind(&b.router, ([10, 10, third, 0], 0)));
    let target = a.socket();
    assert_dropped(&kept, &target, || send(&removed, &target));
}

fn container_cannot_inject_vxlan(lan: &Lan, kinds: [Kind; 2]) {
    let [a, b] = lan.add_cluster(kinds);
    let honest = b.socket();
    let target = a.socket();
    let container = Namespace::create().unwrap();
    a.exchange_with(&b);
    let frames = lan.capture(|| drop(deliver(&honest, &target, b"replayed")));
    let start = frames
        .windows(7)
        .position(|bytes| bytes == [8, 0, 0, 0, 0x70, 0x65, 0x72])
        .unwrap();
    let mut packet = frames[start..start + 8 + 14 + 20 + 8 + 8].to_vec();
    // The inner UDP checksum was left to the network card. Zero means that there is none.
    packet[48..50].fill(0);
    bind(&b.host, (b.endpoint.ip(), 0))
        .send_to(&packet, a.endpoint)
        .unwrap();
    target.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(
        receive(&target).unwrap(),
        b"replayed",
        "a member's host can send this packet"
    );
    target
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();

    // The container is masqueraded by one member, and then forges that member on the other.
    for (node, source) in [(&b, [172, 17, 0, 2].into()), (&a, b.endpoint.ip())] {
        let script = format!(
            "ip link add docker0 up type veth peer name eth0 netns {}; ip addr add 172.17.0.1/24 dev docker0
             cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/rp_filter
             nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100; iif docker0 masquerade; }}; }}'",
            path(&container)
        );
        sh(&node.host, &script);
        let addresses =
            format!("ip addr add 172.17.0.2/24 dev eth0; ip addr replace {source}/32 dev eth0");
        sh(
            &container,
            &format!("ip link set eth0 up; {addresses}; ip route add default via 172.17.0.1"),
        );
        let attacker = bind(&container, (source, 0));
        let agent = bind(&a.host, a.endpoint);
        deliver(&attacker, &agent, b"other datagrams pass");
        assert_dropped(&honest, &target, || {
            assert!(attacker.send_to(&packet, a.endpoint).is_ok())
        });
        sh(&container, "ip link del eth0");
    }
}

fn changed_transport_replaces_device(lan: &Lan, kinds: [Kind; 2]) {
    let mut nodes = lan.add_cluster(kinds);
    for kind in [Kind::Userspace, Kind::Vxlan] {
        for node in &mut nodes {
            node.kind = kind;
        }
        connect(&mut nodes);
        nodes[0].exchange_with(&nodes[1]);
    }
}
