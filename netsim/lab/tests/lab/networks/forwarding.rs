//! Checks of nodes that stop forwarding their containers' packets.

use super::manual_changes::wait_all_serve;
use super::nodes::wait_recovered;
use super::{FRONT, Fixture};
use crate::support::{TIMEOUT, get, output_text};
use netsim_lab::address;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Waits until the network check on node 1 reports that node 2 does not forward, for `cause`.
fn wait_named(fixture: &Fixture, cause: &str) {
    fixture.wait_until(1, &format!("the network check reports {cause:?}"), || {
        let output = fixture.try_peer(1, &["network", "check"]);
        let text = output_text(&output);
        !output.status.success()
            && text.contains("Forwarding fails on node2")
            && text.contains(cause)
    });
}

fn wait_healthy(fixture: &Fixture) {
    fixture.wait_until(1, "the network check passes", || {
        fixture.try_peer(1, &["network", "check"]).status.success()
    });
    wait_recovered(fixture);
    wait_all_serve(fixture);
}

/// Returns the name of the bridge of the network `front`, which is the same on all nodes.
fn front_bridge(fixture: &Fixture) -> String {
    let script = format!("ip -o route show {FRONT}.0/24 | cut -d' ' -f3");
    fixture.run(1, &script).trim().to_owned()
}

pub fn node_that_drops_packets_is_named_and_avoided(fixture: &Fixture) {
    const TABLE: &str = "nft 'add table inet other; \
                         add chain inet other f { type filter hook forward priority 0; \
                         policy drop; }'";
    const BRIDGED: &str = "DOCKER-USER -i pb-+ -o pb-+ -p tcp -j DROP";
    const INBOUND: &str = "DOCKER-USER -i peer-ingress ! -o peer-ingress -j REJECT";
    const UPLINK: &str = "/proc/sys/net/ipv4/conf/eth0/forwarding";
    let server = fixture.container(2, "web").address(FRONT);
    let early_drop = format!("PREROUTING -t raw -i {} -j DROP", front_bridge(fixture));
    let faults = [
        (
            "iptables -w -I DOCKER-USER -p udp -j DROP".to_owned(),
            "iptables -w -D DOCKER-USER -p udp -j DROP".to_owned(),
            "DNS queries",
        ),
        (
            format!("iptables -w -I {early_drop}"),
            format!("iptables -w -D {early_drop}"),
            "to its containers",
        ),
        (
            format!("ip route add blackhole {server}"),
            format!("ip route del blackhole {server}"),
            "hides the addresses",
        ),
        (
            format!(
                "ip route add {FRONT}.0/24 dev eth0 table 52; ip rule add priority 100 lookup 52"
            ),
            "ip rule del priority 100; ip route flush table 52".to_owned(),
            "hides the addresses",
        ),
        (
            TABLE.to_owned(),
            "nft delete table inet other".to_owned(),
            "published ports",
        ),
        (
            "iptables -w -I DOCKER-USER -j REJECT".to_owned(),
            "iptables -w -D DOCKER-USER -j REJECT".to_owned(),
            "published ports",
        ),
        (
            format!("iptables -w -I {BRIDGED}"),
            format!("iptables -w -D {BRIDGED}"),
            "to its containers",
        ),
        (
            format!("iptables -w -I {INBOUND}"),
            format!("iptables -w -D {INBOUND}"),
            "to its containers",
        ),
        (
            format!("echo 0 > {UPLINK}"),
            format!("echo 1 > {UPLINK}"),
            "conf/eth0/forwarding=1",
        ),
    ];

    let client = fixture.container(1, "web");
    for (add_rule, delete_rule, cause) in faults {
        fixture.run(2, &add_rule);
        wait_named(fixture, cause);

        let doctor = output_text(&fixture.try_peer(1, &["doctor"]));
        assert!(doctor.contains("[forwarding-failed]"), "{doctor}");

        let responses: BTreeSet<String> = (0..6).map(|_| get(1, 9000).unwrap()).collect();
        assert_eq!(responses.len(), 2, "{responses:?}");
        client.run("for n in $(seq 12); do timeout 5 wget -qO- http://web:5000/ || exit 1; done");

        // This fails if the agent has removed the operator's rule.
        fixture.run(2, &delete_rule);
        wait_healthy(fixture);
    }
}

/// Fails if a node reports a fault within the time that the checks need to confirm one.
fn assert_stays_healthy(fixture: &Fixture) {
    let started = Instant::now();
    fixture.wait_until(1, "the checks have had time to fail", || {
        let text = output_text(&fixture.try_peer(1, &["network", "check"]));
        assert!(!text.contains("Forwarding fails"), "{text}");
        started.elapsed() > Duration::from_secs(12)
    });
}

pub fn list_of_allowed_ports_is_a_fault_only_without_the_tasks_port(fixture: &Fixture) {
    const TASKS_PORT: &str = "DOCKER-USER -p tcp --dport 5000 -j RETURN";
    const OTHERS: [&str; 4] = [
        "DOCKER-USER -p icmp -j DROP",
        "DOCKER-USER -m conntrack --ctstate ESTABLISHED,RELATED -j RETURN",
        "DOCKER-USER -p tcp -m multiport --dports 80,443 -j RETURN",
        "DOCKER-USER -p tcp -j DROP",
    ];

    for rule in OTHERS.iter().rev() {
        fixture.run(2, &format!("iptables -w -I {rule}"));
    }
    wait_named(fixture, "to its containers");

    fixture.run(2, &format!("iptables -w -I {TASKS_PORT}"));
    wait_healthy(fixture);
    assert_stays_healthy(fixture);

    fixture.run(2, &format!("iptables -w -D {TASKS_PORT}"));
    wait_named(fixture, "to its containers");

    for rule in OTHERS {
        fixture.run(2, &format!("iptables -w -D {rule}"));
    }
    wait_healthy(fixture);
}

pub fn port_opens_although_the_node_cannot_connect_to_containers(fixture: &Fixture) {
    const RULE: &str = "OUTPUT -o docker0 -j DROP";

    fixture.run(2, &format!("iptables -w -I {RULE}"));
    fixture.create_service("plain", "--constraint node.hostname==node2 -p 9002:5000");
    fixture.wait_response(1, 9002);

    fixture.run(2, &format!("iptables -w -D {RULE}"));
    fixture.peer(1, &["service", "rm", "plain"]);
}

pub fn devices_routes_and_settings_are_repaired(fixture: &Fixture) {
    let bridge = front_bridge(fixture);
    let container = fixture.wait_container(2, "web");

    for fault in [
        "echo 0 > /proc/sys/net/ipv4/ip_forward".to_owned(),
        format!("ip link set {bridge} down"),
        format!("ip address flush dev {bridge}"),
        format!("ip route del {FRONT}.0/24"),
        format!("ip link del {}", bridge.replace("pb-", "pr-")),
        "ip route flush dev peer-ingress".to_owned(),
        "ip link del peer-ingress".to_owned(),
    ] {
        eprintln!("{fault}");
        fixture.run(2, &fault);
        wait_recovered(fixture);
        wait_all_serve(fixture);
    }

    assert_eq!(fixture.wait_container(2, "web"), container);
}

pub fn flushed_rules_are_replaced_and_reported(fixture: &Fixture) {
    for flush in ["iptables -w -F && iptables -w -X", "nft flush ruleset"] {
        fixture.run(2, flush);
        wait_named(fixture, "restart Docker");

        // Only the way to the outside stays closed.
        let server = fixture.container(2, "web").address(FRONT);
        fixture.container(1, "web").wait_reaches(server);
        fixture.wait_until(2, "the port on node 2 reaches all tasks", || {
            (0..6).all(|_| get(2, 9000).is_ok())
        });

        fixture.lab.stop_engine(2).unwrap();
        fixture.lab.start_engine(2).unwrap();
        wait_healthy(fixture);
        assert!(!fixture.run(2, "iptables -w -S").contains("peer network"));
    }
}

pub fn missing_rule_stays_reported_by_a_new_daemon(fixture: &Fixture) {
    const DAEMON: &str = "pgrep --ns $$ --nslist net -x peer-net";

    fixture.run(2, "iptables -w -t nat -F POSTROUTING");
    wait_named(fixture, "restart Docker");

    // A new daemon starts without a problem, and then confirms it again.
    fixture.run(2, &format!("kill -KILL $({DAEMON})"));
    let killed = Instant::now();
    fixture.wait_until(1, "the new daemon reports the rule", || {
        let text = output_text(&fixture.try_peer(1, &["network", "check"]));
        text.contains("restart Docker") && killed.elapsed() > Duration::from_secs(8)
    });

    fixture.lab.stop_engine(2).unwrap();
    fixture.lab.start_engine(2).unwrap();
    wait_healthy(fixture);
}

pub fn idle_clients_leave_the_agent_some_open_files(fixture: &Fixture) {
    const AGENT: &str = "$(pgrep --ns $$ --nslist net --oldest -x peer)";

    let port = "published=9003,target=5000,protocol=http";
    fixture.peer(
        1,
        &["service", "update", "-d", "--publish-add", port, "web"],
    );
    fixture.wait_response(3, 9003);

    fixture.run(3, &format!("prlimit --pid {AGENT} --nofile=256:"));
    let clients: Vec<_> = (0..300)
        .map(|_| TcpStream::connect((address(3).as_str(), 9003)))
        .collect();
    fixture.wait_until(1, "the doctor reports the limit", || {
        output_text(&fixture.try_peer(1, &["doctor"])).contains("[open-files-exhausted] on node3")
    });

    // The agent still accepts a client of its API, and connects to its engine.
    fixture.run(3, "timeout 20 docker -H $PEER_HOST ps");

    drop(clients);
    fixture.wait_response(3, 9003);
}

pub fn killed_agent_resets_proxied_connections(fixture: &Fixture) {
    let port = "published=9001,target=5000,protocol=http";
    fixture.peer(
        1,
        &["service", "update", "-d", "--publish-add", port, "web"],
    );
    fixture.wait_response(3, 9001);

    let mut stream = TcpStream::connect((address(3).as_str(), 9001)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: web\r\n\r\n")
        .unwrap();
    stream.read_exact(&mut [0]).unwrap();

    fixture.lab.kill_agent(3).unwrap();
    let result = stream.read_to_end(&mut Vec::new());
    fixture.lab.start_agent(3, None).unwrap();
    assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

pub fn network_is_inspected_while_the_engine_is_frozen(fixture: &Fixture) {
    const ENGINE: &str = "$(pgrep --ns $$ --nslist net -x dockerd)";

    let script = format!(
        "kill -STOP {ENGINE}; timeout 10 peer network inspect front || true; kill -CONT {ENGINE}"
    );
    let network = fixture.run(2, &script);

    assert!(network.contains(FRONT), "{network}");
    wait_healthy(fixture);
}

/// Returns a shell expression for the veth device of the only container on `bridge`.
fn veth_on(bridge: &str) -> String {
    format!("$(ip -o link show master {bridge} | grep -o 'veth[0-9a-f]*')")
}

pub fn task_that_lost_its_device_without_an_agent_is_replaced(fixture: &Fixture) {
    let bridge = front_bridge(fixture);
    let container = fixture.wait_container(1, "web");

    fixture.lab.kill_agent(1).unwrap();
    let veth = veth_on(&bridge);
    fixture.run(
        1,
        &format!("ip link del {veth}; ip neigh flush dev {bridge}"),
    );
    fixture.lab.start_agent(1, None).unwrap();

    fixture.wait_until(2, "the task is replaced", || {
        !fixture.containers(1, "web").contains(&container)
    });
    wait_healthy(fixture);
}

pub fn tasks_without_their_devices_are_replaced(fixture: &Fixture) {
    let bridge = front_bridge(fixture);

    // An unused bridge of the cluster, as a failed removal leaves it.
    let cluster = fixture.run(
        1,
        "docker network inspect front -f '{{index .Labels \"peer.cluster\"}}'",
    );
    let labels = format!(
        "--label peer.network=x --label peer.cluster={}",
        cluster.trim()
    );
    fixture.run(1, &format!("docker network create {labels} unused"));

    let veth = veth_on(&bridge);
    let mut old = Vec::new();
    for (node, device) in [(2, &bridge), (3, &veth)] {
        old.push((node, fixture.wait_container(node, "web")));
        fixture.run(node, &format!("ip link del {device}"));
    }

    for (node, container) in old {
        fixture.wait_until(1, &format!("the task on node {node} is replaced"), || {
            !fixture.containers(node, "web").contains(&container)
        });
    }

    wait_healthy(fixture);
    let tasks = fixture.tasks(1, "web");
    let disconnected = tasks
        .iter()
        .filter(|task| task.error.contains("disconnected"));
    assert_eq!(disconnected.count(), 2, "{tasks:?}");

    fixture.wait_until(1, "the unused bridge is removed", || {
        !fixture.run(1, "docker network ls").contains("unused")
    });
}
