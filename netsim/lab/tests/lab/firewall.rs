//! Tests of published ports on a real engine, behind the rules that ufw installs.

use crate::support::{Cluster, port_address};
use std::net::TcpStream;
use std::time::Duration;

/// These rules allow 9000/tcp, and none of the other ports in this file.
const UFW: &str = include_str!("../../../../src/dataplane/mesh/src/firewall/ufw.txt");

fn is_open(port: u16) -> bool {
    TcpStream::connect_timeout(&port_address(1, port), Duration::from_secs(1)).is_ok()
}

#[test]
fn mesh_and_host_mode_ports_obey_ufw() {
    let cluster = Cluster::own(1);
    let ports = [
        "--publish=5432:5000",
        "--publish=mode=host,published=6379,target=5000",
        "--publish=mode=host,target=5000",
    ];
    cluster.create(1, "web", 9000, &ports);

    let container = cluster.wait_container(1, "web");
    let mut closed = vec![5432];
    for binding in cluster.docker(1, &["port", &container, "5000"]).lines() {
        closed.extend(
            binding
                .strip_prefix("0.0.0.0:")
                .map(|port| port.parse::<u16>().unwrap()),
        );
    }
    assert_eq!(closed.len(), 3, "{closed:?}");
    for port in &closed {
        cluster.wait_response(1, *port);
    }

    let enable = format!("iptables-restore --noflush <<'END'\n*filter\n{UFW}COMMIT\nEND");
    cluster.run(1, &enable);
    cluster.wait_until(1, "the ports are closed", || {
        !closed.iter().any(|port| is_open(*port))
    });
    cluster.wait_response(1, 9000);

    let report = cluster.run(1, "peer doctor || true");
    for port in &closed {
        assert!(
            report.contains(&format!("ufw allow {port}/tcp")),
            "{report}"
        );
    }

    cluster.run(
        1,
        "iptables -A ufw-user-input -p tcp --dport 6379 -j ACCEPT",
    );
    cluster.wait_response(1, 6379);
    assert!(!is_open(5432));
    cluster.tear_down();
}
