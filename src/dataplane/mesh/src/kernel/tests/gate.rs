//! Tests of published ports behind the rules that ufw installs.

use super::*;

/// See the tests of `firewall::sources` for what these rules allow.
const UFW: &str = include_str!("../../firewall/ufw.txt");
const OPEN_TO_SUBNET: u16 = 9001;
const RATE_LIMITED: u16 = 9002;
const CLOSED: u16 = 5432;
/// A host-mode port, and one of a container that is not a task.
const HOST_MODE: u16 = 6379;
const FOREIGN: u16 = 6380;
/// A range, of which only 9004 and 9006 are open.
const RANGE: (u16, u16) = (9003, 9100);

fn routes() -> Arc<RouteTable> {
    let mut routes = RouteTable::clone(&table(&[ONE]));
    for number in [OPEN_TO_SUBNET, RATE_LIMITED, CLOSED] {
        let backends = [backend(ONE, 80)].into();
        routes.ports.insert((Protocol::Tcp, number), backends);
    }

    let (first, last) = RANGE;
    let backends = [backend(TWO, first)].into();
    routes.ports.insert((Protocol::Tcp, first), backends);
    routes.ranges.insert((Protocol::Tcp, first), last);

    routes.host_mode_ports = Arc::new([(Protocol::Tcp, HOST_MODE)].into());
    Arc::new(routes)
}

fn connects(client: &Namespace, port: u16) -> bool {
    let addr = SocketAddr::new(NODE.into(), port);
    client.run(move || TcpStream::connect_timeout(&addr, Duration::from_millis(500)).is_ok())
}

#[test]
fn published_ports_obey_ufw_as_it_changes() {
    let [node, one, two, three, _other, client] = create_namespaces();
    let _replicas = [
        one.replica("one", 80),
        two.replica("two", 9004),
        two.replica("two", 9005),
    ];
    node.sh(&format!(
        "iptables -t nat -A PREROUTING -p tcp -m multiport --dports {HOST_MODE},{FOREIGN} \
         -j DNAT --to {ONE}:80"
    ));
    let mut agent = node.run(Node::start);
    agent.apply_table(1, routes());

    let closed = [CLOSED, HOST_MODE, 9005];
    let from_client = format!("one {CLIENT}");
    for port in closed {
        client.read_greeting(NODE, port).unwrap();
    }

    node.sh(&format!(
        "iptables-restore <<'END'\n*filter\n{UFW}COMMIT\nEND"
    ));
    wait_until("the port is closed", || !connects(&client, CLOSED));
    for port in closed {
        assert!(!connects(&client, port), "{port}");
    }
    assert_eq!(three.responders(1, NODE, CLOSED), ["one"]);
    assert_eq!(node.responders(1, NODE, CLOSED), ["one"]);

    // The kernel still forwards what is allowed, so the replica sees the client's address.
    for port in [9000, OPEN_TO_SUBNET, FOREIGN] {
        assert_eq!(
            client.read_greeting(NODE, port),
            Ok(from_client.clone()),
            "{port}"
        );
    }
    assert_eq!(client.responders(1, NODE, 9004), ["two"]);
    let proxied = client.read_greeting(NODE, RATE_LIMITED);
    assert_eq!(proxied, Ok(format!("one {GATEWAY}")));

    node.sh(&format!(
        "iptables -A ufw-user-input -p tcp --dport {HOST_MODE} -j ACCEPT"
    ));
    wait_until("the opened port is forwarded", || {
        connects(&client, HOST_MODE)
    });

    node.sh(&format!("iptables -I ufw-user-input -s {CLIENT} -j DROP"));
    wait_until("the client is banned", || !connects(&client, 9000));

    node.sh("iptables -P INPUT ACCEPT; iptables -F; iptables -X");
    wait_until("the range is forwarded again", || connects(&client, 9005));
    agent.exit();
}

#[test]
fn strict_forwarding_of_firewalld_rules_out_the_kernel_data_plane() {
    let node = Namespace::new();
    let check = || {
        node.run(|| {
            let config = RuleConfig {
                publish_on: None,
                round_robin_offset: 0,
            };
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            runtime.block_on(check_support(&config))
        })
    };

    node.sh("nft 'add table inet firewalld; add chain inet firewalld filter_FORWARD'");
    check().unwrap();

    node.sh("nft add chain inet firewalld filter_FORWARD_dnat");
    assert!(matches!(check(), Err(AcquireError::StrictForwarding)));
}
