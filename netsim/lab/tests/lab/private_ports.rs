//! A private port is reachable only on its addresses and for its clients, on both data planes.

use crate::support::{Cluster, get, ping_udp, port_address, refuses_tcp, udp_client};
use netsim_lab::{address, http, image};
use std::time::Duration;

/// The service publishes this number for both TCP and UDP.
const PORT: u16 = 9_080;
const NODES: [usize; 2] = [1, 2];
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Removes both ports and adds them again, with `options` such as `,listen=::1`.
fn republish(cluster: &Cluster, options: &str) {
    let port = format!("published={PORT},target=5000{options}");
    let script = format!(
        "peer service update -d --publish-rm 5000 --publish-rm 5000/udp \
         --publish-add {port} --publish-add {port},protocol=udp web"
    );
    cluster.run(1, &script);
}

/// Returns true if a client on `node` gets a response from `ip` over both TCP and UDP.
fn responds_on(cluster: &Cluster, node: usize, ip: &str) -> bool {
    let script = format!(
        "ask() {{
             exec 3<>/dev/$1/{ip}/{PORT} || return
             printf 'GET / HTTP/1.1\\r\\nConnection: close\\r\\n\\r\\n' | cat >&3
             timeout 2 head -c 1 <&3 | grep -q .
         }}
         if (ask tcp) && (ask udp); then echo yes; fi"
    );
    cluster.run(node, &script).trim() == "yes"
}

/// Returns true if a client outside the cluster gets a response over TCP or UDP.
fn responds_outside(node: usize) -> bool {
    get(node, PORT).is_ok() || ping_udp(&udp_client(node, PORT, REPLY_TIMEOUT)).is_ok()
}

fn start(mesh: &str) -> Cluster {
    // With a third node, the cluster keeps its quorum while an agent is down.
    let cluster = Cluster::with_mesh(3, mesh);
    cluster.wait_voters(1, 3);

    let udp = format!("{PORT}:5000/udp");
    let args = ["-p", udp.as_str(), "--constraint", "node.hostname==node1"];

    cluster.create(1, "web", PORT, &args);
    for node in NODES {
        cluster.wait_response(node, PORT);
    }
    cluster
}

fn assert_listen_closes_open_port_and_its_connections(cluster: &Cluster) {
    let mut stream = http::connect(port_address(2, PORT), REPLY_TIMEOUT).unwrap();
    http::get_on(&mut stream, "/", true, REPLY_TIMEOUT).unwrap();
    let flow = udp_client(2, PORT, REPLY_TIMEOUT);
    cluster.wait_until(1, "the UDP flow works", || ping_udp(&flow).is_ok());

    republish(cluster, ",listen=127.0.0.1,listen=::1");

    for node in NODES {
        cluster.wait_until(1, "the port is closed to the outside", || {
            refuses_tcp(node, PORT) && !responds_outside(node)
        });
        for ip in ["127.0.0.1", "::1"] {
            cluster.wait_until(1, &format!("node {node} responds on {ip}"), || {
                responds_on(cluster, node, ip)
            });
        }
        cluster.run(
            node,
            &format!("! nft list ruleset | grep -E '(tcp|udp)_{PORT}'"),
        );
    }

    cluster.wait_until(1, "the earlier clients are cut off", || {
        ping_udp(&flow).is_err() && http::get_on(&mut stream, "/", true, REPLY_TIMEOUT).is_err()
    });

    let ports = cluster.peer(2, &["mesh", "ls", "--format", "{{.Options}} {{.Path}}"]);
    assert_eq!(ports, "listen=127.0.0.1,listen=::1 userspace\n".repeat(2));
}

fn assert_port_stays_private_during_restart(cluster: &Cluster) {
    cluster.lab.stop_agent(2).unwrap();
    assert!(refuses_tcp(2, PORT));

    cluster.lab.spawn_agent(2).unwrap();
    cluster.wait_until(1, "the port responds again", || {
        assert!(refuses_tcp(2, PORT));
        responds_on(cluster, 2, "127.0.0.1")
    });
}

fn assert_port_opens_after_change_without_agent(cluster: &Cluster) {
    cluster.lab.kill_agent(2).unwrap();
    republish(cluster, "");
    cluster.lab.start_agent(2, None).unwrap();

    cluster.wait_response(2, PORT);
    cluster.wait_until(1, "both ports have one wildcard socket", || {
        let sockets = cluster.run(2, &format!("ss -Htuln 'sport = :{PORT}'"));
        sockets.lines().count() == 2 && sockets.matches(&format!("*:{PORT}")).count() == 2
    });
}

fn assert_stopped_node_is_reported_while_its_port_is_open(cluster: &Cluster) {
    let is_reported = || {
        let status = cluster.try_peer(1, &["status", "--format", "json"]);
        String::from_utf8_lossy(&status.stdout).contains("is not confirmed on node2,")
    };
    cluster.wait_until(1, "node 2 has a kernel rule", || {
        let rules = cluster.run(2, "nft list ruleset");
        rules.contains(&format!("tcp_{PORT}"))
    });

    cluster.lab.stop_agent(2).unwrap();
    republish(cluster, ",listen=127.0.0.1");
    cluster.wait_until(1, "node 2 is reported", is_reported);

    cluster.lab.start_agent(2, None).unwrap();
    cluster.wait_until(1, "the port is closed and the report is gone", || {
        refuses_tcp(2, PORT) && !is_reported()
    });
}

fn assert_allow_admits_only_its_clients(cluster: &Cluster) {
    republish(cluster, &format!(",allow={}", address(1)));

    cluster.wait_until(1, "the outside client is denied", || !responds_outside(2));
    cluster.wait_until(1, "node 1 is admitted", || {
        responds_on(cluster, 1, &address(2))
    });
}

fn assert_listen_selects_nodes(cluster: &Cluster) {
    let is_reported = || {
        let status = cluster.try_peer(1, &["status", "--format", "json"]);
        String::from_utf8_lossy(&status.stdout).contains("listen matches no address")
    };

    republish(cluster, ",listen=203.0.113.0/24");
    cluster.wait_until(1, "the port is reported as closed", is_reported);

    republish(cluster, &format!(",listen={}", address(2)));
    cluster.wait_response(2, PORT);
    assert!(refuses_tcp(1, PORT));
    cluster.wait_until(1, "the report is gone", || !is_reported());
}

fn assert_compose_address_is_kept_in_both_modes(cluster: &Cluster) {
    let file = cluster.lab.config.dir.join("private.yml");
    let ports = "['127.0.0.1:9081:5000', \
                 {target: 5000, published: 9082, mode: host, host_ip: 127.0.0.1}]";
    let image = image("1");
    let service = format!("image: '{image}', ports: {ports}, deploy: {{mode: global}}");
    std::fs::write(&file, format!("services: {{db: {{{service}}}}}")).unwrap();

    cluster.peer(
        1,
        &["stack", "deploy", "-d", "-c", file.to_str().unwrap(), "st"],
    );

    for port in [9_081, 9_082] {
        let script = format!("curl -s -m 2 http://127.0.0.1:{port}/ || true");
        cluster.wait_until(1, &format!("port {port} responds on loopback"), || {
            cluster.run(1, &script).starts_with("Hello")
        });
        assert!(get(1, port).is_err(), "port {port}");
    }
}

#[test]
fn port_is_private_with_kernel_mesh() {
    let cluster = start("kernel");

    assert_listen_closes_open_port_and_its_connections(&cluster);
    assert_port_stays_private_during_restart(&cluster);
    assert_port_opens_after_change_without_agent(&cluster);
    assert_stopped_node_is_reported_while_its_port_is_open(&cluster);
    assert_allow_admits_only_its_clients(&cluster);
    assert_compose_address_is_kept_in_both_modes(&cluster);
    cluster.tear_down();
}

#[test]
fn port_is_private_with_userspace_mesh() {
    let cluster = start("userspace");

    assert_listen_closes_open_port_and_its_connections(&cluster);
    assert_port_stays_private_during_restart(&cluster);
    assert_allow_admits_only_its_clients(&cluster);
    assert_listen_selects_nodes(&cluster);
    cluster.tear_down();
}
