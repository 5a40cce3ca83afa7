//! Tests of the daemon and its client in network namespaces. They need root, `ip` and `nft`.

mod fixture;
mod late_start;

use crate::connections::{self, BackendChange, Job};
use crate::process::Process;
use crate::protocol::Reporter;
use crate::{SharedTable, Unavailable};
use fixture::*;
use peer_linux::conntrack::{self, EntryFilter, MARK};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_model::ids::{NodeId, TaskId};
use peer_model::networks::bridge_name;
use peer_network::table::{DnsClient, Name, Split, StartingTasks, Target, Transport};
use peer_network::{Change, NetworkEvent};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Makes the test executable run as a daemon. The last argument is a filter that matches no test.
const DAEMON_ARGS: &[&str] = &[
    "--exact",
    "--nocapture",
    "tests::daemon_without_agent_refuses_to_run",
    "as-daemon",
];

/// This test is also the entry point of the daemons that the other tests start.
#[test]
fn daemon_without_agent_refuses_to_run() {
    if std::env::args().any(|arg| arg == "as-daemon") {
        return crate::run_daemon().unwrap();
    }
    let output = std::process::Command::new("/proc/self/exe")
        .args(DAEMON_ARGS)
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("only the agent can start"),
        "{output:?}"
    );
}

/// Starts a container with a server on `node`, and routes its address on `other`.
fn add_server(node: &mut Node, other: &mut Node, ip: Ipv4Addr) -> Container {
    other.apply([address(ip, Target::Node(node.id))]);
    node.add_container(ip).serve()
}

fn name(text: &str, addresses: &[Ipv4Addr]) -> Change {
    Change::Name(Name::new(network_id(1), text), Some(addresses.to_vec()))
}

#[test]
fn ip_forwarding_is_enabled_only_after_the_engine_has_a_bridge() {
    const PATH: &str = "/proc/sys/net/ipv4/ip_forward";

    require_router_support();
    let mut node = Node::new(1);
    sh(&node.namespace, &format!("echo 0 > {PATH}"));
    node.apply([
        Change::Transport(Some(Transport::Vxlan)),
        Change::Ingress(Some(node.ingress)),
    ]);

    let is_enabled = |node: &Node| sh(&node.namespace, &format!("cat {PATH}")).trim() == "1";
    let started = Instant::now();
    wait_until("a round of checks has passed", || {
        assert!(!is_enabled(&node));
        started.elapsed() > Duration::from_secs(3)
    });

    node.add_network(1);
    wait_until("forwarding is enabled", || is_enabled(&node));
}

#[test]
fn settings_of_own_devices_are_restored() {
    require_router_support();
    let mut node = Node::new(1);
    node.apply([
        Change::Transport(Some(Transport::Vxlan)),
        Change::Ingress(Some(node.ingress)),
    ]);
    node.add_network(1);

    let bridge = bridge_name(network_id(1));
    let port = bridge.replace("pb-", "pr-");
    let settings = format!(
        "cd /proc/sys/net/ipv4; set -- conf/{bridge}/forwarding conf/peer-ingress/forwarding"
    );
    let show = format!("{settings}; cat $@ neigh/{bridge}/base_reachable_time_ms");
    let has_settings = || sh(&node.namespace, &show) == "1\n1\n2000\n";
    wait_until("the settings are applied", has_settings);

    sh(&node.namespace, &format!("{settings}; echo 0 | tee $@"));
    wait_until("the settings are restored", has_settings);

    sh(&node.namespace, &format!("ip link set {port} mtu 1000"));
    wait_until("the MTU is restored", || {
        sh(&node.namespace, &format!("ip link show {port}")).contains("mtu 1400")
    });
}

#[test]
fn traffic_between_nodes_keeps_its_source_on_both_transports() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::WireGuard);
    let one = add_server(&mut a, &mut b, ip(1, 10));
    let two = add_server(&mut b, &mut a, ip(1, 20));
    for (transport, kind) in [
        (Transport::WireGuard, "wireguard"),
        (Transport::Vxlan, "vxlan"),
    ] {
        a.apply([Change::Transport(Some(transport))]);
        b.apply([Change::Transport(Some(transport))]);
        assert_eq!(one.get(two.ip), "10.1.0.20 from 10.1.0.10");
        assert_eq!(two.get(one.ip), "10.1.0.10 from 10.1.0.20");
        let router = a.router();
        let (stats, probes) =
            a.run(async move { (router.stats().await.unwrap(), router.probe().await.unwrap()) });
        assert!(
            stats.tunnel.starts_with(kind) && stats.sent_bytes > 5_000,
            "{stats:?}"
        );
        assert!(probes[&b.id].round_trip.is_some(), "{probes:?}");
    }

    // A local address stands in for the routing mesh's translation.
    let task = ip(INGRESS, 50);
    a.apply([address(task, Target::Node(b.id))]);
    b.apply([address(task, Target::Host)]);
    sh(&b.namespace, &format!("ip address add {task} dev lo"));
    Container {
        namespace: b.namespace.clone(),
        ip: task,
    }
    .serve();
    let host = Container {
        namespace: a.namespace.clone(),
        ip: a.ingress.host,
    };
    assert_eq!(host.get(task), "10.0.0.50 from 10.0.0.2");
}

#[test]
fn peer_that_is_added_late_is_reachable_before_the_handshake_is_retried() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::WireGuard);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let server = add_server(&mut b, &mut a, ip(1, 20));
    let peer_a = b.table.peers[&a.id];
    let peer_b = a.table.peers[&b.id];
    a.apply([Change::Peer(b.id, None)]);
    b.apply([Change::Peer(a.id, None)]);
    a.apply([Change::Peer(b.id, Some(peer_b))]);
    assert!(client.connect(server.ip, SILENCE).is_err());
    b.apply([Change::Peer(a.id, Some(peer_a))]);
    // WireGuard repeats a handshake after five seconds.
    client
        .connect(server.ip, Duration::from_millis(3_500))
        .unwrap();
}

#[test]
fn connection_to_unreachable_node_is_reset() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let service = ip(1, 100);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let local = add_server(&mut a, &mut b, ip(1, 11));
    let remote = add_server(&mut b, &mut a, ip(1, 20));
    a.apply([address(service, Target::Virtual(vec![remote.ip]))]);
    let mut connection = client.connect(service, DEADLINE).unwrap();
    request(&connection);
    sh(&b.namespace, "ip address flush dev lan");
    a.expect(&NetworkEvent::Unreachable([b.id].into()));
    a.apply([address(service, Target::Virtual(vec![local.ip]))]);
    connection.write_all(b"\n").unwrap();
    assert_eq!(
        connection.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[test]
fn address_that_moves_to_another_node_is_announced() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let old = add_server(&mut a, &mut b, ip(1, 11));
    client.get(old.ip);
    sh(&old.namespace, "ip link delete eth0");
    let new = add_server(&mut b, &mut a, old.ip);
    assert!(sh(&client.namespace, "ip neighbour show 10.1.0.11").contains("02:70:0a:01:00:02"));
    assert_eq!(client.get(new.ip), "10.1.0.11 from 10.1.0.10");
}

#[test]
fn outside_server_sends_segments_that_fit_a_small_uplink() {
    require_router_support();
    let [mut a, b] = Node::pair(Transport::Vxlan);
    let client = a.add_container(ip(1, 10));
    sh(&client.namespace, "ip route add default via 10.1.0.1");
    sh(
        &a.namespace,
        "ip link set lan mtu 1280; echo 1 > /proc/sys/net/ipv4/ip_forward
         nft 'table ip engine { chain nat {
             type nat hook postrouting priority srcnat; oifname lan masquerade; }; }'",
    );

    // The other node stands for a server whose own MTU is 1,500 bytes.
    let server = Ipv4Addr::new(192, 168, 0, 2);
    let listener = b.namespace.run(|| TcpListener::bind((server, PORT)));
    let listener = listener.unwrap();
    let _connection = client.connect(server, DEADLINE).unwrap();
    let (accepted, _) = listener.accept().unwrap();

    let segment_size = socket2::SockRef::from(&accepted).tcp_mss().unwrap();
    assert!(segment_size <= 1_240, "{segment_size}");
}

#[test]
fn virtual_ip_balances_over_its_current_backends() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let service = ip(1, 100);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let local = add_server(&mut a, &mut b, ip(1, 11));
    let remote = add_server(&mut b, &mut a, ip(1, 20));
    let responses = || {
        Vec::from_iter(
            (0..60)
                .map(|_| client.get(service))
                .collect::<BTreeSet<_>>(),
        )
    };

    a.apply([address(service, Target::Virtual(Vec::new()))]);
    assert_eq!(
        client.connect(service, SILENCE).unwrap_err().kind(),
        ErrorKind::TimedOut
    );
    a.apply([address(
        service,
        Target::Virtual(vec![client.ip, local.ip, remote.ip]),
    )]);
    assert_eq!(
        responses(),
        [
            "10.1.0.10 from 10.1.0.2",
            "10.1.0.11 from 10.1.0.2",
            "10.1.0.20 from 10.1.0.10"
        ]
    );
    a.apply([address(service, Target::Virtual(vec![remote.ip]))]);
    assert_eq!(responses(), ["10.1.0.20 from 10.1.0.10"]);

    // A UDP flow leaves a removed backend.
    let flow = client.udp(client.ip, 0, SILENCE);
    let is_served_by = |backend: &[u8]| {
        let mut response = [0; 64];
        flow.send_to(b"\n", (service, PORT)).unwrap();
        flow.recv(&mut response).is_ok() && response.starts_with(backend)
    };
    wait_until("the flow has a backend", || is_served_by(b"10.1.0.20"));
    a.apply([address(service, Target::Virtual(vec![local.ip]))]);
    wait_until("the flow has moved", || is_served_by(b"10.1.0.11"));

    a.apply([Change::Address(service.into(), None)]);
    assert!(client.connect(service, SILENCE).is_err());
}

#[test]
fn split_virtual_ip_gives_exact_shares_and_keeps_connections() {
    require_router_support();
    let mut node = Node::new(1);
    let service = ip(1, 100);
    node.add_network(1);
    let client = node.add_container(ip(1, 10));
    // The canary's address is between the stable ones.
    let [first, canary, last] = [11, 12, 13].map(|host| node.add_container(ip(1, host)).serve().ip);
    let backends = |all: &[Ipv4Addr]| address(service, Target::Virtual(all.to_vec()));
    let split = |percent| {
        Change::Split(
            service,
            Some(Split {
                percent,
                canary: vec![canary],
            }),
        )
    };
    let canary_share = || {
        (0..100)
            .filter(|_| client.get(service).starts_with("10.1.0.12"))
            .count()
    };

    node.apply([backends(&[canary])]);
    let connection = client.connect(service, DEADLINE).unwrap();
    node.apply([backends(&[first, canary, last]), split(7)]);
    assert_eq!(canary_share(), 7);
    node.apply([split(90)]);
    assert_eq!(canary_share(), 90);
    node.apply([Change::Backend {
        virtual_ip: service,
        backend: first,
        is_present: false,
    }]);
    assert_eq!(canary_share(), 90);
    node.apply([backends(&[first, last]), Change::Split(service, None)]);
    assert_eq!(canary_share(), 0);
    assert!(request(&connection).starts_with("10.1.0.12"));

    node.apply([backends(&[first, canary, last]), split(1)]);
    node.apply([Change::Split(service, None)]);
    assert!(
        canary_share() > 5,
        "a promoted task should get a third of the connections"
    );
    node.apply([split(1)]);
    node.apply([
        Change::Address(service.into(), None),
        Change::Split(service, None),
    ]);
    assert!(client.connect(service, SILENCE).is_err());
}

/// The rules that add a backend again take effect before the tracker receives that change. An
/// agent's restart takes about as long as the tracker waits before it reroutes connections.
#[test]
fn pending_connection_to_backend_that_has_returned_is_not_rerouted() {
    require_router_support();
    let namespace = Namespace::create().unwrap();
    let returned = ip(1, 11);
    let removed = ip(1, 12);
    let mark = format!(
        "table ip t {{ chain c {{ type filter hook output priority 0; ct mark set {MARK}; }}; }}"
    );
    sh(
        &namespace,
        "ip link add lan up type veth peer other; ip link set other up; ip address add 10.1.0.1/24 dev lan",
    );
    sh(&namespace, &format!("echo '{mark}' | nft -f -"));
    for backend in [returned, removed] {
        namespace
            .run(|| TcpStream::connect_timeout(&(backend, PORT).into(), Duration::from_millis(1)))
            .unwrap_err();
    }
    let table = SharedTable::default();
    table
        .write()
        .apply(address(ip(1, 100), Target::Virtual(vec![returned])));

    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(async {
            let (agent, mut reports) = tokio::sync::mpsc::unbounded_channel();
            let jobs = connections::start(
                &namespace,
                table,
                tokio::sync::watch::channel(Default::default()).1,
            )
            .unwrap();
            let backends = [
                (returned, BackendChange::Removed),
                (removed, BackendChange::Removed),
            ]
            .into();
            let not_before = tokio::time::Instant::now();
            assert!(
                jobs.send(Job::Confirm {
                    version: 1,
                    backends,
                    not_before,
                    agent: Reporter(agent)
                })
                .is_ok()
            );
            reports.recv().await.unwrap();
        });
    let entries = namespace
        .run(|| conntrack::list(&mut Netlink::open()?, EntryFilter::All))
        .unwrap();
    assert_eq!(
        Vec::from_iter(entries.iter().map(|entry| *entry.backend_addr.ip())),
        [returned]
    );
}

#[test]
fn new_backend_that_is_not_listening_refuses_no_connection() {
    require_router_support();
    let mut node = Node::new(1);
    let service = ip(1, 100);
    node.add_network(1);
    let client = node.add_container(ip(1, 10));
    let starting = node.add_container(ip(1, 20));
    let ready: Vec<Ipv4Addr> = (11..14)
        .map(|host| node.add_container(ip(1, host)).serve().ip)
        .collect();
    node.apply([address(service, Target::Virtual(vec![starting.ip]))]);
    assert_eq!(
        client.connect(service, DEADLINE).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    node.apply([address(service, Target::Virtual(ready.clone()))]);
    node.apply([address(
        service,
        Target::Virtual([&ready[..], &[starting.ip]].concat()),
    )]);
    // Each retransmission takes a second, so an attempt that reaches the new backend times out.
    let errors = (0..200).filter_map(|_| client.connect(service, SILENCE).err());
    assert_eq!(
        errors.map(|error| error.kind()).next(),
        Some(ErrorKind::TimedOut)
    );
    std::thread::scope(|scope| (0..10).for_each(|_| drop(scope.spawn(|| client.get(service)))));
}

#[test]
fn waiting_backend_serves_open_port_and_refuses_no_connection() {
    require_router_support();
    let mut node = Node::new(1);
    let service = ip(1, 100);
    node.add_network(1);
    let client = node.add_container(ip(1, 10));
    let starting = node.add_container(ip(1, 20));
    let tasks = StartingTasks {
        peer_group: String::new(),
        addresses: vec![starting.ip],
    };
    let error = || client.connect(service, SILENCE).unwrap_err().kind();

    node.apply([
        address(service, Target::Virtual(vec![starting.ip])),
        Change::Waiting(service, Some(tasks.clone())),
    ]);
    assert_eq!(error(), ErrorKind::TimedOut);

    node.apply([Change::Waiting(service, None)]);
    wait_until("the port refuses", || {
        error() == ErrorKind::ConnectionRefused
    });

    node.apply([Change::Waiting(service, Some(tasks.clone()))]);
    let _serving = starting.serve();
    assert_eq!(client.get(service), "10.1.0.20 from 10.1.0.2");
}

#[test]
fn udp_flow_of_peer_follows_replaced_starting_task() {
    require_router_support();
    let mut node = Node::new(1);
    let service = ip(1, 100);
    node.add_network(1);
    let member = node.add_container(ip(1, 10));
    let tasks = [ip(1, 20), ip(1, 21)].map(|address| node.add_container(address));
    let client = DnsClient {
        peer_group: Some("group".to_owned()),
        ..DnsClient::default()
    };
    node.apply([
        address(member.ip, Target::Container(client)),
        address(service, Target::Virtual(Vec::new())),
    ]);

    let sender = member.udp(member.ip, 0, SILENCE);
    for task in &tasks {
        let receiver = task.udp(task.ip, 7946, SILENCE);
        let starting = StartingTasks {
            peer_group: "group".to_owned(),
            addresses: vec![task.ip],
        };
        node.apply([Change::Waiting(service, Some(starting))]);

        wait_until("the flow reaches the task", || {
            sender.send_to(b"gossip", (service, 7946)).unwrap();
            receiver.recv(&mut [0; 16]).is_ok()
        });
    }
}

#[test]
fn dns_burst_is_answered_and_flood_spares_other_clients() {
    const BURST: usize = 400;
    require_router_support();
    let mut node = Node::new(1);
    node.add_network(1);
    let sender = node.add_container(ip(1, 10));
    let client = node.add_container(ip(1, 11));
    node.apply([name("web", &[client.ip])]);

    // The first query resolves the router's MAC address.
    assert_eq!(sender.resolve("web"), ["10.1.0.11"]);
    let socket = sender.udp(sender.ip, 0, DEADLINE);
    socket.connect((ip(1, 2), 53)).unwrap();
    socket2::SockRef::from(&socket)
        .set_recv_buffer_size(1 << 20)
        .unwrap();

    // The server responds to each of these headers, which announce no question.
    for _ in 0..BURST {
        socket.send(&[0; 12]).unwrap();
    }
    for _ in 0..BURST {
        socket.recv(&mut [0; 64]).expect("a query was dropped");
    }

    std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            for _ in 0..8_000 {
                socket.send(&[0; 12]).unwrap();
            }
        });
        while !flood.is_finished() {
            assert_eq!(client.resolve("web"), ["10.1.0.11"]);
        }
    });
}

#[test]
fn networks_are_isolated_even_from_forged_sources() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let member = add_server(&mut a, &mut b, ip(1, 10));
    let intruder = add_server(&mut a, &mut b, ip(2, 10));
    let local = add_server(&mut a, &mut b, ip(1, 11));
    let remote = add_server(&mut b, &mut a, ip(1, 20));
    a.apply([address(ip(1, 100), Target::Virtual(vec![remote.ip]))]);
    sh(&intruder.namespace, "ip route add default via 10.2.0.2");
    let hosts = [&a, &b].map(|node| Container {
        namespace: node.namespace.clone(),
        ip: node.ingress.host,
    });
    let victims =
        [&local, &remote, &hosts[0], &hosts[1]].map(|victim| victim.udp(victim.ip, 9, SILENCE));

    for source in [
        intruder.ip,
        member.ip,
        ip(2, 1),
        a.ingress.host,
        ip(INGRESS, 50),
    ] {
        let socket = intruder.udp(source, 0, SILENCE);
        for destination in [local.ip, remote.ip, ip(1, 100), hosts[0].ip, hosts[1].ip] {
            socket.send_to(b"intruder", (destination, 9)).unwrap();
        }
    }
    // The node forwards packets of other networks with its gateway address as their source.
    hosts[0]
        .udp(ip(1, 1), 0, SILENCE)
        .send_to(b"gateway", (remote.ip, 9))
        .unwrap();
    // Nothing listens on this port of the router, so an accepted SYN would be refused.
    assert_eq!(
        member.connect(ip(1, 2), SILENCE).unwrap_err().kind(),
        ErrorKind::TimedOut
    );
    for victim in &victims {
        assert!(
            victim.recv_from(&mut [0; 16]).is_err(),
            "{victim:?} received a packet"
        );
    }
    wait_until("a member's packet arrives", || {
        member
            .udp(member.ip, 0, SILENCE)
            .send_to(b"member", (ip(1, 100), 9))
            .unwrap();
        victims[1].recv(&mut [0; 16]).is_ok()
    });
}

#[test]
fn drain_waits_for_dns_answers_and_active_connections() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::Vxlan);
    let service = ip(1, 100);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let server = add_server(&mut b, &mut a, ip(1, 20));
    a.apply([
        address(service, Target::Virtual(vec![server.ip])),
        name("tasks.web", &[server.ip]),
    ]);
    let connection = client.connect(service, DEADLINE).unwrap();
    let resolved_at = Instant::now();
    assert_eq!(client.resolve("tasks.web"), ["10.1.0.20"]);
    a.apply([
        address(service, Target::Virtual(Vec::new())),
        name("tasks.web", &[]),
    ]);
    assert!(resolved_at.elapsed() >= peer_network::dns::TTL);

    let task = TaskId::from_u128(1);
    request(&connection);
    b.router().await_drained(task, vec![server.ip]);
    for _ in 0..3 {
        assert!(!b.receives(&NetworkEvent::Drained { task }, SILENCE));
        assert_eq!(request(&connection), "10.1.0.20 from 10.1.0.10");
    }
    // A new daemon continues the drain.
    b.halt_daemon(Signal::KILL);
    drop(connection);
    b.expect(&NetworkEvent::Drained { task });
}

#[test]
fn restarts_of_agent_and_daemon_fail_no_query_or_request() {
    require_router_support();
    let [mut a, mut b] = Node::pair(Transport::WireGuard);
    let service = ip(1, 100);
    let client = add_server(&mut a, &mut b, ip(1, 10));
    let server = add_server(&mut b, &mut a, ip(1, 20));
    a.apply([
        address(service, Target::Virtual(vec![server.ip])),
        name("web", &[service]),
        name("old", &[service]),
    ]);
    let connection = client.connect(service, DEADLINE).unwrap();
    let is_done = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    let query_in_flight = parking_lot::Mutex::new(());
    let expect_progress = || {
        let start = rounds.load(Ordering::Relaxed);
        wait_until("the client makes progress", || {
            rounds.load(Ordering::Relaxed) > start + 3
        });
    };
    let mut restart = || {
        let key = a.router().public_key();
        let daemon = a.daemon();
        a.stop_agent();
        expect_progress();
        a.start_agent();
        expect_progress();
        assert_eq!(
            client.resolve("old").len(),
            1,
            "the table is kept until the first update"
        );
        a.table
            .apply(Change::Name(Name::new(network_id(1), "old"), None));
        a.resend_table();
        assert_eq!(client.resolve("old").len(), 0);
        assert_eq!((a.router().public_key(), a.daemon()), (key, daemon));

        for signal in [Signal::KILL, Signal::STOP] {
            let daemon = a.daemon();

            // A query that the daemon has already read dies with it, and this client never repeats
            // one. Those that arrive afterwards must be answered.
            let between_queries = query_in_flight.lock();
            a.halt_daemon(signal);
            drop(between_queries);

            expect_progress();
            assert_ne!(a.daemon(), daemon);
        }

        // The data directory's path is a setting, so this agent replaces the daemon.
        let daemon = a.daemon();
        let moved = a.data_dir.with_file_name("moved");
        a.stop_agent();
        std::fs::rename(&a.data_dir, &moved).unwrap();
        std::os::unix::fs::symlink(&moved, std::mem::replace(&mut a.data_dir, moved.clone()))
            .unwrap();
        a.start_agent();

        // The old daemon serves until the agent has a table for the new one.
        expect_progress();
        assert_eq!(a.daemon(), daemon);

        let between_queries = query_in_flight.lock();
        a.resend_table();
        drop(between_queries);
        expect_progress();
        assert_ne!(a.daemon(), daemon);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let in_flight = query_in_flight.lock();
                assert_eq!(client.resolve("web"), ["10.1.0.100"]);
                drop(in_flight);

                assert_eq!(client.get(service), request(&connection));
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&mut restart));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn daemon_that_waits_for_the_kernel_answers_queries_and_is_kept() {
    require_router_support();
    let mut node = Node::new(1);
    node.apply([Change::Ingress(Some(node.ingress))]);
    node.add_network(1);
    let client = node.add_container(ip(1, 10));
    node.apply([name("db", &[ip(1, 11)])]);

    // The agent replaces a daemon that has not responded for 12 s.
    node.with_blocked_main_loop(|| {
        let start = Instant::now();
        wait_until("the agent has sent its pings", || {
            assert_eq!(client.resolve("db"), ["10.1.0.11"]);
            start.elapsed() > Duration::from_secs(14)
        });
    });
}

#[test]
fn daemon_is_killed_even_after_it_has_closed_the_connection() {
    require_router_support();
    let mut node = Node::new(1);
    node.stop_agent();
    assert!(node.daemon().is_some());

    let data_dir = node.data_dir.clone();
    node.run(async move {
        let mut greeting = Process::connect(&data_dir).await.unwrap();

        // The daemon closes its end when the agent has closed the other.
        greeting.stream.shutdown().await.unwrap();
        greeting.stream.read_to_end(&mut Vec::new()).await.unwrap();

        greeting.process.kill().await;
    });

    assert_eq!(node.daemon(), None);
}

#[test]
fn changes_on_the_node_are_repaired_and_reported() {
    require_router_support();
    let mut node = Node::new(1);
    node.apply([
        Change::Ingress(Some(node.ingress)),
        name("web", &[ip(1, 100)]),
    ]);
    node.add_network(1);
    sh(
        &node.namespace,
        &format!(
            "ip link delete {}; ip link delete peer-ingress",
            bridge_name(network_id(1))
        ),
    );
    node.create_bridge(1);
    wait_until("the links are repaired", || {
        sh(&node.namespace, "ip link").contains("master pb-")
            && node.kernel_state().contains("via 10.0.0.3")
    });
    assert_eq!(node.add_container(ip(1, 10)).resolve("web"), ["10.1.0.100"]);

    sh(&node.namespace, "ip route add 172.30.0.0/16 dev lo");
    node.expect(&NetworkEvent::Routes(vec![
        "172.30.0.0/16".parse().unwrap(),
    ]));
    node.apply([Change::Network(network_id(1), None)]);
    assert!(!node.kernel_state().contains("pr-"));
}

#[test]
fn uninstall_and_deleted_data_directory_leave_nothing() {
    require_router_support();
    let mut node = Node::new(1);
    node.create_bridge(1);
    sh(&node.namespace, "ip address add 192.168.0.1 dev lo");
    let before = node.kernel_state();
    let network = Change::Network(network_id(1), Some(subnet(1)));
    node.apply([
        Change::Transport(Some(Transport::WireGuard)),
        Change::Ingress(Some(node.ingress)),
        network,
    ]);
    assert_ne!(node.kernel_state(), before);
    assert!(node.data_dir.join(crate::process::SOCKET_FILE).exists());
    for file in std::fs::read_dir(&node.data_dir).unwrap() {
        assert_eq!(
            file.unwrap().metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    let other = tempfile::tempdir().unwrap();
    assert!(matches!(
        node.try_start(other.path().to_owned()),
        Err(Unavailable::InUse)
    ));
    let former_member = tempfile::tempdir().unwrap();
    std::fs::write(former_member.path().join(crate::process::SOCKET_FILE), "").unwrap();
    assert!(matches!(
        node.try_start(former_member.path().to_owned()),
        Err(Unavailable::RestartFailed(_))
    ));

    let key = node.router().public_key();
    node.stop_agent();
    node.id = NodeId::from_u128(9);
    node.start_agent();
    node.resend_table();
    assert_ne!(node.router().public_key(), key);

    let router = node.router();
    node.run(async move { router.uninstall().await });
    assert_eq!((node.kernel_state(), node.daemon()), (before.clone(), None));
    assert_eq!(std::fs::read_dir(&node.data_dir).unwrap().count(), 0);

    // An agent with a restored data directory replaces the daemon that it cannot connect to.
    node.start_agent();
    node.resend_table();
    node.stop_agent();
    let socket_file = node.data_dir.join(crate::process::SOCKET_FILE);
    std::fs::remove_file(&socket_file).unwrap();
    std::fs::write(&socket_file, "").unwrap();
    node.start_agent();
    node.resend_table();
    node.stop_agent();
    std::fs::remove_dir_all(&node.data_dir).unwrap();
    wait_until("the daemon has exited", || node.daemon().is_none());
    assert_eq!(node.kernel_state(), before);
}
