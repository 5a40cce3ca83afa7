//! Tests of ports that have a split.

use super::*;
use peer_model::spec::PortOptions;
use peer_routing::Split;

const RANGE: Port = (Protocol::Tcp, 7000);
const PREVIEW: Port = (Protocol::Tcp, 9001);

/// Returns a table in which `port` has a split. The replicas listen on `target`.
fn split_table(
    port: Port,
    target: u16,
    percent: u8,
    stable: &[Ipv4Addr],
    canary: &[Ipv4Addr],
) -> RouteTable {
    let backends = |ips: &[Ipv4Addr]| ips.iter().map(|ip| backend(*ip, target)).collect();
    let mut routes = RouteTable::clone(&table(&[ONE]));
    routes
        .ports
        .insert(port, backends(&[stable, canary].concat()));
    routes.splits.insert(
        port,
        Split {
            percent,
            stable: backends(stable),
            canary: backends(canary),
        },
    );
    routes
}

/// Makes 100 connections, and returns how many of them the replica `name` accepted.
fn share_of(name: &str, client: &Namespace, port: u16) -> usize {
    client
        .responders(100, NODE, port)
        .iter()
        .filter(|responder| *responder == name)
        .count()
}

/// The connections and the failed connections that were reported for each task.
#[derive(Default)]
struct Totals(BTreeMap<TaskId, (u64, u64)>);

impl Totals {
    /// Adds the agent's reports until they equal `expected`.
    fn expect(&mut self, agent: &mut Node, expected: &[(Ipv4Addr, u64, u64)]) {
        let expected: BTreeMap<_, _> = expected
            .iter()
            .map(|(ip, all, failed)| (task(*ip), (*all, *failed)))
            .collect();
        while self.0 != expected {
            let event = agent
                .runtime
                .block_on(async { tokio::time::timeout(DEADLINE, agent.events.recv()).await });
            let Ok(Some(event)) = event else {
                panic!("expected {expected:?}, but got {:?}", self.0)
            };
            let MeshEvent::Traffic(report) = event else {
                continue;
            };
            for (task, counts) in report {
                let totals = self.0.entry(task).or_default();
                *totals = (
                    totals.0 + counts.connections,
                    totals.1 + counts.failed_connections,
                );
            }
        }
    }
}

#[test]
fn split_gives_exact_shares_on_ports_ranges_and_direct_ports() {
    let [node, one, two, three, other, client] = create_namespaces();
    let _replicas = [80, 7005].map(|port| {
        [
            one.replica("one", port),
            two.replica("two", port),
            other.replica("other", port),
        ]
    });
    let mut agent = node.run(Node::start);
    agent.apply_table(1, split_table(WEB, 80, 100, &[ONE, TWO], &[OTHER]).into());
    assert_eq!(share_of("other", &client, WEB.1), 100);
    let mut established = client.run(|| TcpStream::connect((NODE, WEB.1)).unwrap());
    established.read_exact(&mut [0; 5]).unwrap();

    agent.apply_table(2, split_table(WEB, 80, 7, &[ONE, TWO], &[OTHER]).into());
    assert_eq!(share_of("other", &client, WEB.1), 7);
    assert!(
        agent
            .replica_states()
            .iter()
            .all(|(_, state, _)| *state == ReplicaState::Routable)
    );
    agent.apply_table(3, split_table(WEB, 80, 10, &[], &[TWO]).into());
    assert_eq!(
        share_of("two", &client, WEB.1),
        100,
        "an empty group yields its share"
    );

    let mut range = split_table(RANGE, RANGE.1, 90, &[ONE, OTHER], &[TWO]);
    range.ranges.insert(RANGE, 7010);
    agent.apply_table(4, range.into());
    assert_eq!(share_of("two", &client, 7005), 90);

    // The third container's namespace stands for the other node's own address. Nothing listens
    // there.
    let mut direct = split_table(WEB, 80, 20, &[OTHER], &[TWO]);
    let address = BackendAddress::Remote {
        agent: (THREE, 7373).into(),
        ingress_ip: Some(OTHER),
    };
    let remote = Backend {
        address,
        ..backend(OTHER, 80)
    };
    direct
        .ports
        .insert(WEB, [remote.clone(), backend(TWO, 80)].into());
    direct.splits[&WEB].stable = [remote].into();
    direct.direct_peers = BTreeSet::from([THREE]).into();
    agent.apply_table(5, direct.into());
    assert_eq!(share_of("two", &client, WEB.1), 20, "from a client");
    assert_eq!(
        share_of("two", &three, WEB.1),
        20,
        "from a direct peer that has no split yet"
    );

    let mut preview = split_table(WEB, 80, 0, &[ONE], &[]);
    preview.ports.insert(PREVIEW, [backend(TWO, 80)].into());
    preview.options.insert(
        PREVIEW,
        PortOptions {
            preview: true,
            ..PortOptions::default()
        },
    );
    agent.apply_table(6, preview.into());
    assert_eq!(share_of("one", &client, WEB.1), 100);
    // Only the kernel preserves the client's address.
    assert_eq!(
        client.read_greeting(NODE, PREVIEW.1),
        Ok(format!("two {CLIENT}"))
    );

    established.write_all(b"still there?").unwrap();
    established
        .read_exact(&mut vec![0; format!(" {NODE_INGRESS}").len()])
        .unwrap();
    established
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    assert_eq!(
        established.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::WouldBlock,
        "it was not reset"
    );
    agent.exit();
}

#[test]
fn attempts_and_failures_are_counted_once_across_replacement_and_restart() {
    let [node, one, two, three, other, client] = create_namespaces();
    let _replicas = [
        one.replica("one", 80),
        three.replica("three", 80),
        other.replica("other", 80),
    ];
    let mut agent = node.run(Node::start);
    let mut totals = Totals::default();
    agent.apply_table(1, split_table(WEB, 80, 10, &[ONE], &[OTHER]).into());
    share_of("other", &client, WEB.1);
    // The new table restarts the counters, probably before their last increments were reported.
    agent
        .plane
        .as_ref()
        .unwrap()
        .apply(2, split_table(WEB, 80, 50, &[ONE], &[THREE]).into());
    totals.expect(&mut agent, &[(ONE, 90, 0), (OTHER, 10, 0)]);
    agent.apply_table(3, split_table(WEB, 80, 50, &[ONE], &[THREE]).into());
    share_of("three", &client, WEB.1);
    totals.expect(&mut agent, &[(ONE, 140, 0), (OTHER, 10, 0), (THREE, 50, 0)]);
    agent.exit();

    // Each client gives up before its first retransmission, so it makes exactly one attempt.
    let connect = || {
        client.run(|| TcpStream::connect_timeout(&(NODE, WEB.1).into(), Duration::from_millis(100)))
    };
    // Nothing listens in the second container.
    let mut agent = node.run(Node::start);
    let mut totals = Totals::default();
    agent.apply_table(1, split_table(WEB, 80, 25, &[ONE], &[TWO]).into());
    let errors: Vec<ErrorKind> = (0..4)
        .filter_map(|_| Some(connect().err()?.kind()))
        .collect();
    assert!(
        !errors.contains(&ErrorKind::ConnectionRefused),
        "a refusal should stay hidden"
    );
    totals.expect(&mut agent, &[(ONE, 3, 0), (TWO, 1, 1)]);

    // The attempt to the replica that is then removed, as after the death of its node, does not
    // count as failed.
    for (version, replica, ip) in [(2, &three, THREE), (3, &two, TWO)] {
        replica.sh("nft 'table ip f { chain c { type filter hook input priority 0; tcp dport 80 drop; }; }'");
        agent.apply_table(version, split_table(WEB, 80, 100, &[ONE], &[ip]).into());
        connect().unwrap_err();
        totals.expect(
            &mut agent,
            &[(ONE, 3, 0), (TWO, version - 1, 1), (THREE, 1, 0)],
        );
    }
    totals.expect(&mut agent, &[(ONE, 3, 0), (TWO, 2, 2), (THREE, 1, 0)]);
    agent.exit();
}

#[test]
fn connections_that_are_reset_or_get_no_response_are_counted() {
    let [node, one, two, _, _, client] = create_namespaces();
    let [stable, canary] = [&one, &two]
        .map(|replica| replica.run(|| std::net::TcpListener::bind("0.0.0.0:80").unwrap()));
    let mut agent = node.run(Node::start);

    // The stable replica responds. The canary closes without a response, and then resets.
    for (version, percent, listener, response, is_reset) in [
        (1, 0, &stable, "hello", false),
        (2, 100, &canary, "", false),
        (3, 100, &canary, "hel", true),
    ] {
        agent.apply_table(
            version,
            split_table(WEB, 80, percent, &[ONE], &[TWO]).into(),
        );
        let mut connection = client.run(|| TcpStream::connect((NODE, WEB.1)).unwrap());
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.write_all(response.as_bytes()).unwrap();
        if is_reset {
            let socket = socket2::SockRef::from(&accepted);
            socket.set_linger(Some(Duration::ZERO)).unwrap();
        }
        drop(accepted);
        let _ = connection.read_to_end(&mut Vec::new());

        let mut counts = peer_model::canary::traffic::TrafficCounts::default();
        let expected = u64::from(percent > 0);
        while counts.connections == 0 || counts.unfinished < expected {
            let next = async { tokio::time::timeout(DEADLINE, agent.events.recv()).await };
            if let Some(MeshEvent::Traffic(report)) = agent.runtime.block_on(next).unwrap() {
                counts.add(&report[0].1);
            }
        }
        assert_eq!(counts.unfinished, expected, "{response:?}");
    }
    agent.exit();
}

#[test]
fn busy_udp_flow_leaves_aborted_canary() {
    let [node, one, two, _, _, client] = create_namespaces();
    let [stable, canary] =
        [&one, &two].map(|replica| replica.run(|| UdpSocket::bind("0.0.0.0:53").unwrap()));
    let flow = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    let reaches = |replica: &UdpSocket| {
        replica
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        flow.send_to(b"hello", (NODE, DNS.1)).unwrap();
        replica.recv(&mut [0; 5]).is_ok()
    };
    // The canary stays an ingress target, so no other rule deletes its flows.
    let routes = |percent, canary: &[Ipv4Addr]| {
        let mut routes = split_table(DNS, 53, percent, &[ONE], canary);
        routes.ingress_targets.insert(
            (Protocol::Udp, SocketAddrV4::new(ONE_INGRESS, 53)),
            (TWO, 53).into(),
        );
        Arc::new(routes)
    };
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes(100, &[TWO]));
    wait_until("the flow reaches the canary", || reaches(&canary));
    agent.apply_table(2, routes(0, &[]));
    wait_until("the flow has moved", || reaches(&stable));
    agent.exit();
}
