//! Checks of addresses, virtual IPs, isolation and encryption.

use super::{BACK, FRONT, Fixture, NODES};
use crate::support::{KillOnDrop, get};
use netsim_lab::{address, busybox_image};
use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;

pub fn tcp_and_udp_keep_source_address(fixture: &Fixture) {
    for (service, network) in [("web", FRONT), ("db", BACK)] {
        let client = fixture.container(2, service);
        let source = client.address(network).to_string();
        for server in fixture.addresses(service, network) {
            client.wait_reaches(server);
            assert_eq!(
                client.run(&format!("timeout 5 wget -qO- http://{server}:5000/source")),
                source
            );
            assert_eq!(
                client.run(&format!("/greeter --udp {server} source")),
                source
            );
        }
    }
}

pub fn virtual_ip_balances_over_all_tasks(fixture: &Fixture) {
    let expected = NODES.map(|node| format!("Hello from greeter 1 host-node{node}"));
    for request in [
        "timeout 5 wget -qO- http://web:5000/",
        "/greeter --udp web hello",
    ] {
        // The chance that 50 random choices miss one of three tasks is below 1e-8.
        let responses = fixture
            .container(3, "web")
            .run(&format!("for n in $(seq 50); do {request} || exit 1; done"));
        assert_eq!(
            responses
                .lines()
                .map(str::to_owned)
                .collect::<BTreeSet<_>>(),
            expected.clone().into()
        );
    }
}

pub fn networks_are_isolated_even_with_forged_address(fixture: &Fixture) {
    let attacker = fixture.container(1, "db");
    let own = attacker.address(BACK);
    let forged = format!("{FRONT}.200").parse::<Ipv4Addr>().unwrap();

    // The attacker sends directly to its router, which has the last host address.
    let setup =
        format!("ip route add {FRONT}.0/24 via {BACK}.254 && ip address add {forged}/32 dev lo");
    attacker.run(&setup);

    let member = fixture.container(1, "web");
    let mut targets = fixture.addresses("web", FRONT);
    targets.extend(member.resolve("web"));

    // Each datagram waits for a response until it times out, so send them concurrently.
    std::thread::scope(|scope| {
        let attacker = &attacker;
        for target in targets {
            for source in [own, forged] {
                scope.spawn(move || attacker.send_logged(source, target, "intruder"));
            }
        }
    });

    for node in NODES {
        let victim = fixture.container(node, "web");
        member.send_logged(member.address(FRONT), victim.address(FRONT), "member");
        victim.wait_logged("member");
        assert!(
            !victim.log().contains("intruder"),
            "a datagram crossed networks to node {node}"
        );
    }

    let registry = format!("timeout 2 wget -qO- http://{}:5555/v2/", address(254));
    assert!(
        member.succeeds(&registry),
        "an ordinary network should reach the outside"
    );
    assert!(
        !attacker.succeeds(&registry),
        "an internal network should not reach the outside"
    );
}

/// Sends through the node instead of the router, without the engine's own isolation rules.
pub fn node_does_not_forward_between_networks(fixture: &Fixture) {
    fixture.create_service(
        "echo",
        "--constraint node.hostname==node1 --network front -p 9001:5000/udp",
    );
    let [attacker, member, victim] =
        ["db", "web", "echo"].map(|service| fixture.container(1, service));
    let own = attacker.address(BACK);
    let forged = format!("{FRONT}.201").parse::<Ipv4Addr>().unwrap();
    let gateway = format!("{BACK}.1").parse::<Ipv4Addr>().unwrap();
    let target = victim.address(FRONT);
    attacker.run(&format!(
        "ip route add {target} via {gateway} && ip address add {forged}/32 dev lo"
    ));

    let saved = fixture
        .lab
        .config
        .dir
        .join("iptables")
        .display()
        .to_string();
    fixture.run(1, &format!("iptables-save > {saved} && nft flush ruleset"));
    fixture.wait_until(1, "the node's tables are restored", || {
        let tables = fixture.run(1, "nft list tables");
        ["ip peer\n", "ip peer-isolation", "inet peer-tunnel"]
            .iter()
            .all(|table| tables.contains(table))
    });

    attacker.send_logged(own, target, "intruder");
    attacker.send_logged_to_port(forged, gateway, 9_001, "intruder");
    attacker.send_logged_to_port(own, gateway, 9_001, "published");
    member.send_logged(member.address(FRONT), target, "member");
    fixture.run(1, &format!("iptables-restore < {saved}"));

    victim.wait_logged("published");
    victim.wait_logged("member");
    assert!(
        !victim.log().contains("intruder"),
        "the node forwarded a datagram between networks"
    );
    fixture.peer(1, &["service", "rm", "echo"]);
}

pub fn recreated_network_waits_for_stopping_tasks(fixture: &Fixture) {
    // `sleep` ignores SIGTERM as process 1, so the old task keeps its bridge for the grace period.
    let create = "peer service create -d --constraint node.hostname==node1 --network again \
                  --restart-condition none --stop-grace-period 3s --entrypoint sleep";
    let image = busybox_image();
    fixture.run(
        1,
        &format!("peer network create again && {create} --name old {image} 600"),
    );
    fixture.container(1, "old");

    let recreate =
        "peer service rm old && peer network rm again && peer network create --internal again";
    fixture.run(1, &format!("{recreate} && {create} --name new {image} 600"));
    fixture.container(1, "new");
    fixture.peer(1, &["service", "rm", "new"]);
}

pub fn full_subnet_leaves_task_pending(fixture: &Fixture) {
    // A /29 has four free addresses, and the virtual IP takes one.
    fixture.run(1, "peer network create --subnet 10.203.0.0/29 tiny");
    fixture.run(
        1,
        &format!(
            "peer service create -d --name crowd --replicas 4 --network tiny {}",
            busybox_image()
        ),
    );

    fixture.wait_until(
        1,
        "three tasks run and one is pending for lack of an address",
        || {
            let tasks = fixture.tasks(1, "crowd");
            tasks.iter().filter(|task| task.state == "Running").count() == 3
                && tasks.iter().any(|task| {
                    task.state == "Pending" && task.error.contains("tiny has no free address")
                })
        },
    );
    fixture.peer(1, &["service", "rm", "crowd"]);
}

pub fn overlapping_subnet_is_refused(fixture: &Fixture) {
    let of_nodes = format!("{}/24", address(0));
    let of_front = format!("{FRONT}.128/25");
    for (subnet, reason) in [(of_nodes, "already uses"), (of_front, "network front")] {
        let output = fixture.try_peer(2, &["network", "create", "--subnet", &subnet, "clash"]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains(&subnet) && error.contains(reason),
            "{output:?}"
        );
    }
}

/// The capture without encryption shows that the capture would find the payload.
pub fn payload_is_visible_only_without_encryption(fixture: &Fixture) {
    assert!(
        !capture_shows_payload(fixture),
        "the payload crossed the link in clear"
    );

    fixture.run(1, "peer network settings --encryption off");
    fixture.wait_until(1, "the payload crosses the link in clear", || {
        capture_shows_payload(fixture)
    });
    fixture.wait_connected();
}

/// Captures the packets between nodes 1 and 2 during requests between tasks and to a published
/// port.
fn capture_shows_payload(fixture: &Fixture) -> bool {
    let file = fixture.lab.config.dir.join("capture");
    let log = fixture.lab.config.dir.join("capture.log");
    let tcpdump = format!(
        "tcpdump -i eth0 -Z root -U --immediate-mode -B 16384 -w - host {}",
        address(2)
    );

    let mut command = fixture.lab.command(
        1,
        &tcpdump.split(' ').map(str::to_owned).collect::<Vec<_>>(),
    );
    command
        .stdout(fs::File::create(&file).unwrap())
        .stderr(fs::File::create(&log).unwrap());
    let _tcpdump = KillOnDrop(command.spawn().unwrap());
    fixture.wait_until(1, "tcpdump captures", || {
        fs::read_to_string(&log).unwrap().contains("listening on")
    });

    let client = fixture.container(1, "web");
    let server = fixture.container(2, "web").address(FRONT);
    client.wait_reaches(server);
    client.send_logged(client.address(FRONT), server, "Hello from greeter");
    fixture.wait_until(1, "node 2 responds through node 1", || {
        get(1, 9_000).is_ok_and(|body| body.contains("node2"))
    });

    // Once the capture has grown by a large response, it also contains the earlier packets.
    let size = || fs::metadata(&file).unwrap().len();
    let before = size();
    fixture.wait_until(1, "the capture contains a large response", || {
        let download = format!("timeout 5 wget -qO /dev/null http://{server}:5000/large");
        let is_downloaded = client.succeeds(&download);
        is_downloaded && size() > before + 500_000
    });

    let capture = fs::read(&file).unwrap();
    let contains = |text: &[u8]| capture.windows(text.len()).any(|window| window == text);
    contains(b"Hello from greeter") || contains(&[b'x'; 32])
}
