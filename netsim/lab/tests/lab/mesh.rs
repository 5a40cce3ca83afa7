//! Mesh tests on real engines: planned changes fail no request, and faults fail only unavoidable
//! ones.
//!
//! These are shorter runs of `lab scenarios` and `lab mesh-faults`.

use crate::support::{Cluster, get, port_address, require_peer};
use netsim_lab::load::faults::{self, Fault};
use netsim_lab::load::scenarios::{self, LoadScenario, ScenarioConfig};
use netsim_lab::{StopOnDrop, address};
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Pause between requests. Without the pause, the load uses all CPUs of a small machine and starves
/// the agents, so the test would measure their delays.
const THINK_TIME: Duration = Duration::from_millis(20);
/// The load of a scenario ends with its operation, but lasts at least this long.
const MAX_DURATION: Duration = Duration::from_secs(4);
/// Each replica that stops under load takes this long. It is twice the time of a slow request.
const STOP_GRACE: Duration = Duration::from_secs(3);
/// A deregistered replica is stopped once its UDP flows have been idle for three seconds.
const FLOW_IDLE_WAIT: Duration = Duration::from_millis(3_200);

/// Returns the settings for replicas that finish their requests on SIGTERM.
fn scenario_config() -> ScenarioConfig {
    ScenarioConfig {
        tag: "1".to_owned(),
        stop_grace: Some(STOP_GRACE),
        clients: 2,
        think_time: THINK_TIME,
        requests: 20_000,
        max_duration: MAX_DURATION,
    }
}

fn assert_no_request_fails(cluster: Cluster, config: &ScenarioConfig, selected: &[LoadScenario]) {
    let results = scenarios::run(&cluster.lab, selected, config).unwrap();

    let failures: Vec<String> = results
        .iter()
        .filter(|result| result.has_unexpected_failures())
        .map(|result| {
            format!(
                "{:?} {} {:?}: {}\n{}",
                result.scenario,
                result.port,
                result.mode,
                result.report,
                result.report.failure_messages.join("\n")
            )
        })
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        results.iter().all(|result| result.report.succeeded > 0),
        "every load should have successful requests"
    );
    cluster.tear_down();
}

/// Checks that no UDP datagram is lost during changes. Also checks that IPv6 clients reach the
/// IPv4-only containers.
fn assert_no_datagram_is_lost(cluster: Cluster) {
    let run = |node: usize, command: &str| {
        let argv: Vec<String> = command.split(' ').map(str::to_owned).collect();
        assert!(
            cluster.lab.exec(node, &argv).unwrap().status.success(),
            "{command}"
        );
    };

    let udp = "published=9053,target=5000,protocol=udp";
    cluster.create(1, "web", 9_054, &["--replicas", "3", "--publish", udp]);
    cluster.wait_until(1, "three replicas run", || {
        cluster.running(1, "web").len() == 3
    });

    let nodes = [1, 2, 3].map(|node| SocketAddr::new(address(node).parse().unwrap(), 9_053));
    for (n, node) in nodes.iter().enumerate() {
        cluster.wait_until(1, &format!("node {} responds", n + 1), || {
            udp_responses(*node, 1).is_some()
        });

        let clients: Vec<BTreeSet<String>> = (0..12)
            .map(|_| udp_responses(*node, 3).expect("every datagram should get a response"))
            .collect();
        assert!(
            clients.iter().all(|responses| responses.len() == 1),
            "each client should stay on one replica: {clients:?}"
        );

        let all: BTreeSet<String> = clients.into_iter().flatten().collect();
        assert_eq!(
            all.len(),
            3,
            "node {} should reach all replicas: {all:?}",
            n + 1
        );
    }

    assert!(
        Path::new("/proc/net/if_inet6").exists(),
        "this test needs a kernel with IPv6"
    );
    run(1, "ip addr add fd77::1/64 dev eth0 nodad");
    run(2, "ip addr add fd77::2/64 dev eth0 nodad");
    let curl = "curl -gsf -m 10 http://[fd77::1]:9054/";
    cluster.wait_until(1, "IPv6 clients get a response", || {
        let argv: Vec<String> = curl.split(' ').map(str::to_owned).collect();
        cluster
            .lab
            .exec(2, &argv)
            .is_ok_and(|out| out.stdout.starts_with(b"Hello from greeter"))
    });

    // Reuse the source ports of earlier clients just when the deregistered replica is stopped
    // because its flows are idle.
    let probe_fixed_ports = || -> Vec<_> {
        let probe = |port: u16| {
            udp_responses_from(port, nodes[usize::from(port) % 3], 1)
                .err()
                .map(|error| (port, error))
        };
        (20_000..20_450).filter_map(probe).collect()
    };

    assert!(probe_fixed_ports().is_empty());
    cluster.peer(2, &["service", "scale", "-d", "web=2"]);
    std::thread::sleep(FLOW_IDLE_WAIT);
    let lost = probe_fixed_ports();
    assert!(lost.is_empty(), "{} of 450: {lost:?}", lost.len());

    assert_all_answered_during(&nodes, || {
        cluster.peer(2, &["service", "update", "-q", "--force", "web"]);
        cluster.peer(2, &["service", "scale", "web=1"]);
        cluster.wait_until(2, "one replica runs", || {
            cluster.running(2, "web").len() == 1
        });
    });
    cluster.tear_down();
}

/// Sends datagrams from new sockets to each of `nodes` while `change` runs.
fn assert_all_answered_during(nodes: &[SocketAddr], change: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let sent = AtomicUsize::new(0);
    let lost = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let _stop_clients = StopOnDrop(&stop);
        for &node in nodes {
            let stop = &stop;
            let sent = &sent;
            let lost = &lost;
            scope.spawn(move || {
                let started_at = Instant::now();
                while !stop.load(Ordering::Relaxed) {
                    sent.fetch_add(1, Ordering::Relaxed);
                    let sent_at = started_at.elapsed();
                    if let Err(error) = udp_responses_from(0, node, 1) {
                        lost.lock().unwrap().push((node, sent_at, error));
                    }
                    std::thread::sleep(THINK_TIME);
                }
            });
        }
        change();
    });

    let lost = lost.into_inner().unwrap();
    assert!(
        lost.is_empty(),
        "{} of {}: {lost:?}",
        lost.len(),
        sent.into_inner()
    );
}

/// Sends `times` datagrams from a new socket. Returns the distinct responses, or `None` if a
/// response is missing.
fn udp_responses(node: SocketAddr, times: usize) -> Option<BTreeSet<String>> {
    udp_responses_from(0, node, times).ok()
}

/// Like `udp_responses`, from a given source port. Port 0 selects any free port.
fn udp_responses_from(port: u16, node: SocketAddr, times: usize) -> io::Result<BTreeSet<String>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
    // Datagrams are not resent. The long timeout distinguishes a lost response from a late
    // response.
    socket
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    socket.connect(node).unwrap();
    let round_trip = || {
        let mut buffer = [0; 256];
        socket.send(b"who is there?")?;
        let count = socket.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..count]).into_owned())
    };
    (0..times).map(|_| round_trip()).collect()
}

#[test]
fn kernel_mesh_balances_udp_and_loses_nothing_during_update() {
    assert_no_datagram_is_lost(Cluster::with_mesh(3, "kernel"));
}

#[test]
fn userspace_mesh_balances_udp_and_loses_nothing_during_update() {
    assert_no_datagram_is_lost(Cluster::with_mesh(3, "userspace"));
}

#[test]
fn new_replica_on_slow_node_loses_no_datagram() {
    let cluster = Cluster::with_mesh(2, "kernel");
    delay_rule_changes(&cluster, 2);

    let udp = "published=9053,target=5000,protocol=udp";
    cluster.create(1, "web", 9_054, &["--publish", udp]);
    let entry = port_address(1, 9_053);
    cluster.wait_until(1, "node 1 responds", || udp_responses(entry, 1).is_some());

    assert_all_answered_during(&[entry], || {
        cluster.peer(1, &["service", "scale", "web=4"]);
        cluster.wait_until(1, "all replicas respond", || {
            let responses = (0..20).filter_map(|_| udp_responses(entry, 1));
            responses.collect::<BTreeSet<_>>().len() == 4
        });
    });
    cluster.tear_down();
}

/// Restarts a node's agent with an `nft` that takes half a second longer to load rules.
fn delay_rule_changes(cluster: &Cluster, node: usize) {
    let dir = cluster.lab.agent_data_dir(node).with_file_name("slow-nft");
    std::fs::create_dir(&dir).unwrap();

    let nft = r#"[ "$1" != -f ] || sleep 0.5; PATH=${PATH#*:}; exec nft "$@""#;
    write_script(&dir.join("nft"), nft);

    let peer = format!(
        r#"export PATH="{}:$PATH"; exec '{}' "$@""#,
        dir.display(),
        require_peer().display()
    );
    write_script(&dir.join("peer"), &peer);

    cluster.lab.install(node, &dir.join("peer"));
    cluster.restart_agent(node);
    cluster.wait_ready(1, 2);
}

fn write_script(path: &Path, line: &str) {
    std::fs::write(path, format!("#!/bin/sh\n{line}\n")).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Without the kernel data plane, no rules would filter the traffic from the ingress network.
#[test]
fn node_with_userspace_mesh_has_no_ingress_address() {
    let cluster = Cluster::with_mesh(1, "userspace");
    cluster.create(1, "web", 9_062, &[]);
    cluster.wait_response(1, 9_062);
    let output = cluster
        .lab
        .exec(
            1,
            &["ip", "addr", "show", "peer-ingress"].map(str::to_owned),
        )
        .unwrap();
    assert!(
        output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("inet "),
        "{output:?}"
    );
    cluster.tear_down();
}

/// Uses the default data plane, in which the kernel forwards the layer 4 port.
#[test]
fn no_request_fails_while_service_scales_and_updates_and_leader_restarts() {
    let selected = [
        LoadScenario::Scale,
        LoadScenario::StopFirst,
        LoadScenario::Lease,
    ];
    assert_no_request_fails(Cluster::shared(3), &scenario_config(), &selected);
}

/// Runs the scenarios that the test above leaves out.
#[test]
fn start_first_update_drains_and_agent_restarts_fail_no_request() {
    let selected = [
        LoadScenario::StartFirst,
        LoadScenario::Drain,
        LoadScenario::Restart,
    ];
    assert_no_request_fails(Cluster::shared(3), &scenario_config(), &selected);
}

#[test]
fn direct_ports_bypass_ingress_network_and_fail_no_request() {
    let cluster = Cluster::shared(3);
    let refused = cluster.try_peer(1, &["network", "settings", "--direct-ports", "on"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("direct ports are not encrypted"),
        "{refused:?}"
    );

    cluster.peer(
        1,
        &[
            "network",
            "settings",
            "--encryption",
            "off",
            "--direct-ports",
            "on",
        ],
    );

    cluster.create(
        1,
        "direct",
        9_063,
        &["--replicas", "2", "--constraint", "node.hostname==node2"],
    );
    cluster.wait_until(
        1,
        "the replica sees the address of the receiving node",
        || {
            let output = cluster.run(
                3,
                &format!("curl -s -m 2 http://{}:9063/source || true", address(1)),
            );
            output.trim() == address(1)
        },
    );

    let responses: BTreeSet<String> = (0..4).map(|_| get(1, 9_063).unwrap()).collect();
    assert_eq!(
        responses.len(),
        2,
        "both replicas should respond: {responses:?}"
    );

    cluster.peer(1, &["service", "rm", "direct"]);
    assert_no_request_fails(cluster, &scenario_config(), &[LoadScenario::StopFirst]);
}

/// Uses the userspace data plane. Only keep-alive requests on the layer 4 port may fail.
#[test]
fn no_avoidable_failure_when_replicas_exit_immediately() {
    let config = ScenarioConfig {
        tag: "exit".to_owned(),
        stop_grace: None,
        ..scenario_config()
    };
    assert_no_request_fails(
        Cluster::with_mesh(3, "userspace"),
        &config,
        &[LoadScenario::Scale, LoadScenario::StartFirst],
    );
}

/// A layer 4 port cannot recover a connection to a failed node, but an HTTP-aware port retries the
/// request on another replica. The kernel keeps forwarding while its agent is dead.
#[test]
fn faults_fail_requests_only_on_tcp_port_when_node_is_lost() {
    let cluster = Cluster::own(3);
    let config = ScenarioConfig {
        tag: "1".to_owned(),
        stop_grace: None,
        clients: 2,
        think_time: THINK_TIME,
        requests: 0,
        max_duration: Duration::ZERO,
    };
    let results = faults::run(&cluster.lab, &[Fault::Node, Fault::Agent], &config).unwrap();

    for result in &results {
        let may_fail = result.fault == Fault::Node && result.port == "tcp";
        let failed = result.report.failures();
        assert!(
            failed == 0 || may_fail,
            "{:?} {} {:?}: {:?}",
            result.fault,
            result.port,
            result.mode,
            result.report.failure_messages
        );
        assert!(
            result.report.succeeded > 0,
            "every load should have successful requests"
        );
    }
    cluster.tear_down();
}

/// A firewall drops the tunnel's packets to node 2, but lets the agents' QUIC packets pass.
#[test]
fn requests_succeed_and_status_names_node_when_its_tunnel_is_blocked() {
    let cluster = Cluster::shared(3);
    cluster.create(1, "everywhere", 9_060, &["--mode", "global"]);
    cluster.create(
        1,
        "pinned",
        9_061,
        &["--constraint", "node.hostname==node2"],
    );

    let wait_for_routes = |service: &str, path: &str, replicas: usize| {
        cluster.wait_until(
            1,
            &format!("{service} has {replicas} replicas on the {path} path"),
            || {
                let table = cluster.peer(
                    1,
                    &["mesh", "ls", "--filter", &format!("service={service}")],
                );
                table
                    .lines()
                    .filter(|row| row.contains(path) && row.contains("routable"))
                    .count()
                    == replicas
            },
        );
    };
    let responders = |port: u16| {
        (0..12)
            .map(|_| get(1, port).unwrap())
            .collect::<BTreeSet<String>>()
            .len()
    };
    let nft = |script: &str| {
        let output = cluster
            .lab
            .exec(2, &["nft".to_owned(), script.to_owned()])
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    wait_for_routes("everywhere", "kernel", 3);
    wait_for_routes("pinned", "kernel", 1);
    assert_eq!((responders(9_060), responders(9_061)), (3, 1));

    // Full-size segments must fit the smaller MTU of the ingress network.
    let url = format!("http://{}:9061/large", address(1));
    let download = cluster
        .lab
        .exec(3, &["curl", "-sf", "-m", "30", &url].map(str::to_owned))
        .unwrap();
    assert_eq!(download.stdout.len(), 1_000_000);

    // The first four bytes of a WireGuard packet hold its message type.
    nft(
        "table ip firewall { chain input { type filter hook prerouting priority raw; \
         udp dport 7373 @th,64,32 { 0x01000000, 0x02000000, 0x03000000, 0x04000000 } drop; }; }",
    );
    cluster.wait_until(1, "the status names node 2", || {
        cluster.peer(1, &["status"]).contains("cannot reach node2")
    });
    let warnings = cluster.peer(1, &["status", "--format", "{{.Warnings}}"]);
    assert!(warnings.contains("node2 (UDP port 7373)"), "{warnings}");
    wait_for_routes("everywhere", "kernel", 2);
    wait_for_routes("pinned", "userspace", 1);
    assert_eq!((responders(9_060), responders(9_061)), (2, 1));

    nft("delete table ip firewall");
    wait_for_routes("everywhere", "kernel", 3);
    wait_for_routes("pinned", "kernel", 1);
    assert_eq!((responders(9_060), responders(9_061)), (3, 1));
    cluster.tear_down();
}

/// The replica listens on port 5000, which is inside the range. The service also has an anonymous
/// volume and a named one, because only a real engine has volumes.
#[test]
fn large_range_keeps_the_leader_and_scaling_to_zero_deletes_only_stateless_volumes() {
    let cluster = Cluster::shared(3);
    cluster.wait_voters(1, 3);
    let term = || cluster.peer(1, &["status", "--format", "{{.Leader.Term}}"]);
    let term_before = term();

    // Together, the two ranges have 10,001 ports. They leave out the agents' port.
    let ranges = "-p 1000-7000:1000-7000/udp -p 10000-13999:10000-13999/udp";
    let mounts = "--mount type=volume,target=/cache,volume-label=peer.stateless=true \
                  --mount type=volume,source=named,target=/named";
    let flags = format!("{ranges} {mounts} --constraint node.hostname==node2");
    cluster.create(1, "rtp", 9_064, &flags.split(' ').collect::<Vec<_>>());

    for node in 1..=3 {
        let addr = SocketAddr::new(address(node).parse().unwrap(), 5_000);
        cluster.wait_until(1, &format!("node {node} forwards the range"), || {
            udp_responses(addr, 1).is_some()
        });
        cluster.run(
            node,
            "test $(nft list table ip peer | wc -l) -lt 200 && \
             test $(wc -l < /proc/net/udp6) -lt 20",
        );
    }

    let ports = cluster.peer(
        3,
        &["mesh", "ls", "--format", "{{.Port}} {{.Path}} {{.Service}}"],
    );
    assert_eq!(
        ports,
        "9064/tcp kernel rtp\n1000-7000/udp kernel rtp\n10000-13999/udp kernel rtp\n"
    );

    let volumes = || cluster.docker(2, &["volume", "ls", "-q"]);
    assert_eq!(volumes().lines().count(), 2);
    cluster.peer(1, &["service", "scale", "-d", "rtp=0"]);
    cluster.wait_until(1, "only the named volume remains", || {
        volumes().trim() == "named"
    });
    assert_eq!(term(), term_before);
    cluster.tear_down();
}
