//! The ports that an agent proxies stay open while it restarts, and close when no agent follows.

use crate::support::{Cluster, ping_udp, port_address, refuses_tcp, require_peer, udp_client};
use netsim_lab::{StopOnDrop, http};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TCP_PORT: u16 = 9_070;
const HTTP_PORT: u16 = 9_071;
const UDP_PORT: u16 = 9_072;
/// How long a client waits. It covers a restart of the agent.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between the requests of one client.
const THINK_TIME: Duration = Duration::from_millis(10);

/// Starts one node with a service on the three ports.
fn start(mesh: &str) -> Cluster {
    let cluster = Cluster::with_mesh(1, mesh);
    let http = format!("published={HTTP_PORT},target=5000,protocol=http");
    let udp = format!("{UDP_PORT}:5000/udp");

    cluster.create(1, "web", TCP_PORT, &["-p", &http, "-p", &udp]);
    cluster.wait_response(1, TCP_PORT);
    wait_until_held(&cluster);
    cluster
}

/// Waits until the current network daemon has the sockets of all three ports.
fn wait_until_held(cluster: &Cluster) {
    cluster.wait_until(1, "the network daemon holds the ports", || {
        let Some(pid) = cluster.lab.network_daemon_pid(1) else {
            return false;
        };

        let filter = format!("sport >= :{TCP_PORT} and sport <= :{UDP_PORT}");
        let sockets = cluster.run(1, &format!("ss -Htulnp '{filter}'"));
        sockets.matches(&format!("pid={pid},")).count() == 3
    });
}

/// Sends one request to `port`, from a new socket.
fn request(port: u16) -> Result<(), String> {
    let result = if port == UDP_PORT {
        ping_udp(&udp_client(1, port, CLIENT_TIMEOUT)).map_err(|error| error.to_string())
    } else {
        let response = http::get(port_address(1, port), CLIENT_TIMEOUT);
        response.map(drop).map_err(|error| error.to_string())
    };
    result.map_err(|error| format!("port {port}: {error}"))
}

/// Runs `change` while one client for each port sends requests. Panics if any request fails.
fn assert_no_request_fails(change: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let send_requests = |port: u16| -> Result<(), String> {
        while !stop.load(Ordering::Relaxed) {
            request(port)?;
            std::thread::sleep(THINK_TIME);
        }
        request(port)
    };

    std::thread::scope(|scope| {
        let stop_clients = StopOnDrop(&stop);
        let clients =
            [TCP_PORT, HTTP_PORT, UDP_PORT].map(|port| scope.spawn(move || send_requests(port)));

        change();
        drop(stop_clients);

        for client in clients {
            assert_eq!(client.join().unwrap(), Ok(()));
        }
    });
}

#[test]
fn restart_and_upgrade_fail_no_request_on_proxied_ports() {
    let cluster = start("userspace");
    let old_daemon = cluster.lab.network_daemon_pid(1);

    // A copy has another time of modification, so its agent replaces the network daemon.
    let next_release = cluster.lab.config.dir.join("next-peer");
    std::fs::copy(require_peer(), &next_release).unwrap();

    assert_no_request_fails(|| {
        cluster.restart_agent(1);
        assert_eq!(cluster.lab.network_daemon_pid(1), old_daemon);

        cluster.lab.install(1, &next_release);
        cluster.restart_agent(1);
        cluster.wait_until(1, "the old network daemon has exited", || {
            cluster.lab.network_daemon_pid(1) != old_daemon
        });

        wait_until_held(&cluster);
        cluster.restart_agent(1);
    });
    cluster.tear_down();
}

#[test]
fn ports_outlast_a_killed_agent_only_briefly_and_close_with_the_node() {
    let cluster = start("kernel");

    cluster.lab.kill_agent(1).unwrap();
    let mut waiting = TcpStream::connect(port_address(1, HTTP_PORT)).unwrap();
    cluster.lab.start_agent(1, None).unwrap();
    let response = http::get_on(&mut waiting, "/", false, CLIENT_TIMEOUT).unwrap();
    assert_eq!(response.status, 200);

    cluster.lab.kill_agent(1).unwrap();
    cluster.wait_until(1, "the proxied port refuses clients", || {
        refuses_tcp(1, HTTP_PORT)
    });
    assert_eq!(request(TCP_PORT), Ok(()), "the kernel keeps forwarding");

    cluster.lab.start_agent(1, None).unwrap();
    cluster.wait_response(1, HTTP_PORT);
    wait_until_held(&cluster);

    let udp = format!("{UDP_PORT}:5000/udp");
    cluster.peer(1, &["service", "update", "-q", "--publish-rm", &udp, "web"]);
    cluster.wait_until(1, "no process has the removed port", || {
        let script = format!("ss -Huln 'sport = :{UDP_PORT}'");
        cluster.run(1, &script).is_empty()
    });

    cluster.peer(1, &["leave", "--force"]);
    assert_eq!(cluster.lab.network_daemon_pid(1), None);
    cluster.wait_until(1, "the ports are closed", || {
        refuses_tcp(1, HTTP_PORT) && refuses_tcp(1, TCP_PORT)
    });
    cluster.tear_down();
}
