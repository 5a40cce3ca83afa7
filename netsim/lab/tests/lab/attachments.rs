//! Tests of how containers attach to the cluster network: standalone containers, DNS settings,
//! internal networks and the lifetime of bridges.

use crate::support::Cluster;
use netsim_lab::{address, busybox_image};
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

/// The address that [`OutsideDns`] returns for every name.
const OUTSIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
/// A script that succeeds if the container reaches the service `web` by name.
const REACH_WEB: &str = "timeout 5 wget -q -O - http://web:5000/source";

/// A DNS server outside the cluster. It stops when this value is dropped.
struct OutsideDns(Arc<UdpSocket>);

impl OutsideDns {
    fn start() -> Self {
        let socket = Arc::new(UdpSocket::bind((address(254), 53)).unwrap());
        socket
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();

        let weak = Arc::downgrade(&socket);
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Some(socket) = weak.upgrade() {
                if let Ok((len, client)) = socket.recv_from(&mut query) {
                    socket
                        .send_to(&Self::response(&query[..len]), client)
                        .unwrap();
                }
            }
        });
        Self(socket)
    }

    fn response(query: &[u8]) -> Vec<u8> {
        let name_len = query[12..].iter().position(|byte| *byte == 0).unwrap() + 1;
        let question = &query[12..12 + name_len + 4];
        let is_a = question[name_len..][..2] == [0, 1];

        let header = [
            query[0],
            query[1],
            0x81,
            0x80,
            0,
            1,
            0,
            u8::from(is_a),
            0,
            0,
            0,
            0,
        ];
        let record = [
            &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4][..],
            &OUTSIDE_ADDRESS.octets(),
        ]
        .concat();
        [&header[..], question, if is_a { &record } else { &[] }].concat()
    }
}

/// Runs the `docker` CLI against the agent of `node`.
fn try_docker(cluster: &Cluster, node: usize, args: &str) -> Output {
    let script = format!(
        "docker -H unix://{} {args}",
        cluster.lab.socket(node).display()
    );
    cluster.try_run(node, &script)
}

#[track_caller]
fn docker(cluster: &Cluster, node: usize, args: &str) {
    let output = try_docker(cluster, node, args);
    assert!(output.status.success(), "docker {args}: {output:?}");
}

/// Starts a standalone container on node 2.
#[track_caller]
fn run_container(cluster: &Cluster, name: &str, options: &str) {
    docker(
        cluster,
        2,
        &format!(
            "run -d --stop-signal KILL --name {name} {options} {}",
            busybox_image()
        ),
    );
}

/// Starts a container on node 2 while node 1 removes its network. At most one of them may succeed.
fn assert_start_excludes_removal(cluster: &Cluster) {
    for delay_ms in [0, 50, 100, 200] {
        docker(
            cluster,
            2,
            "network create -d overlay --attachable contested",
        );
        let image = busybox_image();
        let create = format!("create --name racer --network contested {image}");
        docker(cluster, 2, &create);

        let remove = || try_docker(cluster, 1, "network rm contested");
        let (started, removed) = std::thread::scope(|scope| {
            let socket = cluster.lab.socket(2);
            let start = scope.spawn(move || {
                let host = format!("unix://{}", socket.display());
                let mut command = std::process::Command::new("docker");
                command
                    .args(["-H", &host, "start", "racer"])
                    .output()
                    .unwrap()
            });

            // The delay selects the step of the start at which the removal arrives.
            std::thread::sleep(Duration::from_millis(delay_ms));
            let removed = remove();
            (start.join().unwrap(), removed)
        });
        assert!(
            !(started.status.success() && removed.status.success()),
            "both succeeded with a delay of {delay_ms} ms"
        );

        docker(cluster, 2, "rm -f racer");
        if !removed.status.success() {
            cluster.wait_until(1, "the network is removed", || remove().status.success());
        }
    }
}

fn create_service(cluster: &Cluster, node: usize, name: &str, options: &str) {
    let common = format!("-d --stop-signal SIGKILL --constraint node.hostname==node{node}");
    let command = format!(
        "service create --name {name} {common} {options} {}",
        busybox_image()
    );
    cluster.peer(1, &command.split(' ').collect::<Vec<_>>());
}

/// Waits until `script` succeeds in a container, and returns its output.
fn wait_success(cluster: &Cluster, node: usize, container: &str, script: &str) -> String {
    let mut stdout = Vec::new();
    cluster.wait_until(node, &format!("`{script}` succeeds in {container}"), || {
        let output = cluster.try_exec(node, container, script);
        stdout = output.stdout;
        output.status.success()
    });
    String::from_utf8_lossy(&stdout).trim().to_owned()
}

/// Returns the names of the cluster's bridges on the engine of `node`.
fn bridges(cluster: &Cluster, node: usize) -> String {
    cluster.docker(
        node,
        &[
            "network",
            "ls",
            "--filter",
            "label=peer.network",
            "--format",
            "{{.Name}}",
        ],
    )
}

/// Makes node 1 of two run the service `web` on the attachable network `front`.
fn with_web(cluster: Cluster) -> Cluster {
    docker(
        &cluster,
        1,
        "network create -d overlay --attachable --subnet 10.201.0.0/24 front",
    );
    create_service(&cluster, 1, "web", "--network front");
    cluster.wait_running(2, "web", "1", 1);
    cluster
}

#[test]
fn standalone_containers_join_an_attachable_network_on_any_node() {
    let cluster = with_web(Cluster::own(2));
    let web = cluster.wait_container(1, "web");
    let reach = |name: &str| {
        wait_success(
            &cluster,
            1,
            &web,
            &format!("timeout 5 wget -q -O - http://{name}:5000/"),
        )
    };

    // The first request of the first container on a node must succeed.
    docker(
        &cluster,
        2,
        &format!("run --rm --network front {} {REACH_WEB}", busybox_image()),
    );
    cluster.wait_until(2, "the idle bridge is removed", || {
        bridges(&cluster, 2).is_empty()
    });

    run_container(
        &cluster,
        "tool",
        "--network front --network-alias helper --hostname box",
    );
    for name in ["tool", "helper", "box"] {
        reach(name);
    }

    docker(&cluster, 2, "network create -d overlay --attachable tools");
    run_container(&cluster, "user", "--network tools");
    // The name resolves on node 1 once the node has announced the container.
    docker(&cluster, 2, "network connect front user");
    reach("user");

    let remove_tools = || try_docker(&cluster, 2, "network rm tools");
    let refused = remove_tools();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("in use by container user on node node2"),
        "{refused:?}"
    );
    docker(&cluster, 2, "stop user");
    cluster.wait_until(2, "the unused network can be removed", || {
        remove_tools().status.success()
    });

    // The stopped container keeps the bridge, but cannot start on it.
    let refused = try_docker(&cluster, 2, "start user");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("network tools not found"),
        "{refused:?}"
    );
    docker(&cluster, 2, "rm user");
    assert_start_excludes_removal(&cluster);

    let web_address = cluster.exec(1, &web, "hostname -i");
    let taken = format!(
        "create --network front --ip {} {}",
        web_address.trim(),
        busybox_image()
    );
    let refused = try_docker(&cluster, 2, &taken);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("is in use by web.1."),
        "{refused:?}"
    );

    let virtual_ip = cluster.exec(1, &web, "nslookup -type=a web");
    let is_free = |ip: &&str| !web_address.contains(ip) && !virtual_ip.contains(ip);
    let free = ["10.201.0.20", "10.201.0.30", "10.201.0.40"]
        .into_iter()
        .find(is_free)
        .unwrap();
    run_container(&cluster, "pinned", &format!("--network front --ip {free}"));
    assert_eq!(wait_success(&cluster, 2, "pinned", REACH_WEB), free);

    // Another node takes the address while its container is stopped.
    docker(&cluster, 2, "kill pinned");
    let rival = format!(
        "run -d --name rival --network front --ip {free} {}",
        busybox_image()
    );
    cluster.wait_until(1, "the address is free on node 1", || {
        try_docker(&cluster, 1, &rival).status.success()
    });
    wait_success(&cluster, 2, "tool", "nslookup -type=a rival");
    let refused = try_docker(&cluster, 2, "start pinned");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("is in use by rival"),
        "{refused:?}"
    );
    docker(&cluster, 1, "rm -f rival");

    run_container(&cluster, "late", "");
    docker(&cluster, 2, "network connect --alias joined front late");
    reach("joined");

    cluster.docker(
        2,
        &[
            "run",
            "-d",
            "--name",
            "direct",
            "--network",
            "front",
            &busybox_image(),
        ],
    );
    reach("direct");
    docker(&cluster, 2, "rm -f pinned late direct");

    docker(&cluster, 2, "stop tool");
    wait_success(
        &cluster,
        1,
        &web,
        "! nslookup -type=a tool | grep 10.201.0.",
    );

    cluster.lab.stop_agent(2).unwrap();
    cluster.lab.start_agent(2, None).unwrap();
    cluster.wait_ready(2, 2);
    docker(&cluster, 2, "start tool");
    wait_success(&cluster, 2, "tool", REACH_WEB);
    reach("tool");

    cluster.peer(2, &["leave", "--force"]);
    cluster.wait_until(1, "the node that left has no bridges", || {
        bridges(&cluster, 2).is_empty()
    });
    assert_eq!(
        cluster.docker(2, &["ps", "--format", "{{.Names}}"]),
        "tool\n"
    );
    cluster.tear_down();
}

#[test]
fn containers_keep_their_dns_settings_and_outside_access() {
    let cluster = with_web(Cluster::shared(2));
    let dns = OutsideDns::start();
    let outside = dns.0.local_addr().unwrap().ip();
    docker(&cluster, 1, "network create -d overlay --internal back");

    let settings = [
        ("dns", format!("--dns {outside}")),
        ("ndots", format!("--dns {outside} --dns-option ndots:1")),
    ];
    for (name, options) in &settings {
        create_service(
            &cluster,
            2,
            name,
            &format!("--network back --network front --cap-add NET_RAW {options}"),
        );
        run_container(
            &cluster,
            &format!("standalone-{name}"),
            &format!("--network front {options}"),
        );
    }

    create_service(&cluster, 1, "db", "--network back");

    let reach_outside = format!("ping -c 1 -W 1 {outside}");
    for (name, _) in settings {
        for container in [
            cluster.wait_container(2, name),
            format!("standalone-{name}"),
        ] {
            wait_success(&cluster, 2, &container, REACH_WEB);
            cluster.exec(2, &container, &reach_outside);
            wait_success(
                &cluster,
                2,
                &container,
                &format!("ping -c 1 -W 1 outside.test | grep -F {OUTSIDE_ADDRESS}"),
            );
        }
    }

    let db = cluster.wait_container(1, "db");
    wait_success(
        &cluster,
        1,
        &db,
        "timeout 5 wget -q -O - http://ndots:5000/",
    );
    assert!(
        !cluster.try_exec(1, &db, &reach_outside).status.success(),
        "an internal network has outside access"
    );
    cluster.tear_down();
}

#[test]
fn tasks_use_node_local_networks_and_report_chosen_ports() {
    let cluster = with_web(Cluster::own(2));
    for node in [1, 2] {
        docker(
            &cluster,
            node,
            &format!("network create --config-only --subnet 10.202.{node}.0/24 conf"),
        );
    }

    docker(
        &cluster,
        1,
        "network create -d bridge --scope swarm --attachable --config-from conf lan",
    );
    create_service(&cluster, 1, "local", "--network lan -p 8081:5000");
    create_service(
        &cluster,
        2,
        "both",
        "--network lan --network front -p 8082:5000 -p mode=host,target=5000",
    );

    docker(&cluster, 1, "secret create --driver vault external");
    create_service(
        &cluster,
        1,
        "rejected",
        "--secret external --restart-condition none",
    );

    let [web, local, both] = [(1, "web"), (1, "local"), (2, "both")]
        .map(|(node, name)| cluster.wait_container(node, name));
    wait_success(&cluster, 1, &local, "ip addr | grep -F 10.202.1.");
    wait_success(&cluster, 2, &both, "ip addr | grep -F 10.202.2.");
    wait_success(&cluster, 2, &both, REACH_WEB);

    let get = |host: &str, port: &str| format!("timeout 5 wget -q -O - http://{host}:{port}/");
    docker(
        &cluster,
        1,
        &format!(
            "run --rm --network lan {} {}",
            busybox_image(),
            get("local", "5000")
        ),
    );

    let query = |args: &str| String::from_utf8(try_docker(&cluster, 1, args).stdout).unwrap();
    assert!(
        query("network inspect front").contains(&web)
            && query("network inspect lan").contains(&local)
    );

    let mut chosen = String::new();
    cluster.wait_until(1, "the task reports its port", || {
        let ports = query("service ps --format {{.Ports}} both");
        chosen = ports
            .trim()
            .trim_start_matches("*:")
            .trim_end_matches("->5000/tcp")
            .to_owned();
        chosen.parse().is_ok_and(|port: u16| port != 0)
    });
    wait_success(&cluster, 1, &web, &get("both", "5000"));
    for (node, port) in [(2, "8081"), (1, "8082"), (2, &chosen)] {
        wait_success(&cluster, 1, &web, &get(&address(node).to_string(), port));
    }

    cluster.wait_until(1, "the task with the driver's secret is rejected", || {
        query("service ps --no-trunc --format {{.Error}} rejected")
            .contains("secret external needs the driver vault")
    });

    docker(&cluster, 1, "service rm both");
    cluster.wait_until(2, "the idle networks are removed", || {
        bridges(&cluster, 2).is_empty()
    });
    cluster.tear_down();
}

#[test]
fn overlapping_subnet_replaces_a_leftover_bridge_but_not_a_route() {
    let cluster = Cluster::own(1);
    let run = format!("run --rm --network front {} true", busybox_image());
    docker(
        &cluster,
        1,
        "network create -d overlay --attachable --subnet 10.201.0.0/24 front",
    );
    cluster.wait_until(1, "the network has its subnet", || {
        try_docker(&cluster, 1, &run).status.success()
    });
    cluster.wait_until(1, "the idle bridge is removed", || {
        bridges(&cluster, 1).is_empty()
    });

    let sh = |script: &str| {
        let command = ["sh", "-ec", script].map(str::to_owned);
        let output = cluster.lab.exec(1, &command).unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    };

    sh("ip route add 10.201.0.128/25 dev lo");
    let refused = try_docker(&cluster, 1, &run);
    let expected = "network front overlaps this node's route to 10.201.0.128/25";
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains(expected),
        "{refused:?}"
    );
    sh("ip route del 10.201.0.128/25 dev lo");

    // A broader route is no obstacle.
    sh("ip route add 10.200.0.0/15 dev lo");
    docker(&cluster, 1, &run);
    cluster.wait_until(1, "the idle bridge is removed again", || {
        bridges(&cluster, 1).is_empty()
    });
    sh("ip route del 10.200.0.0/15 dev lo");

    // An engine that has lost its state leaves a device like this one.
    sh("ip link add pb-000000000000 type bridge
        ip address add 10.201.0.1/24 dev pb-000000000000
        ip link set pb-000000000000 up
        ip link add pr-000000000000 master pb-000000000000 type veth peer name old-router");

    // A container of another engine keeps the bridge.
    sh("ip link add busy0 master pb-000000000000 type veth peer name busy1");
    let refused = try_docker(&cluster, 1, &run);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("has ports in use (busy0)"),
        "{refused:?}"
    );
    sh("ip link show pb-000000000000");

    // The router's port does not.
    sh("ip link del busy0");
    docker(&cluster, 1, &run);
    sh("! ip link show pb-000000000000");
    sh("ip link del pr-000000000000");
    cluster.wait_until(1, "the new bridge is removed", || {
        bridges(&cluster, 1).is_empty()
    });

    cluster.docker(
        1,
        &[
            "network",
            "create",
            "--label",
            "peer.network=old",
            "--subnet",
            "10.201.0.0/16",
            "leftover",
        ],
    );
    docker(&cluster, 1, &run);
    assert!(!bridges(&cluster, 1).contains("leftover"));
    cluster.tear_down();
}
