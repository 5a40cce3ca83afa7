//! Benchmark of the cluster network on the kernel's WireGuard.

use crate::cluster;
use crate::machines::{Machines, address};
use netsim_lab::bench::median_and_range;

const ROUNDS: usize = 5;

/// One end of the bare link. The keys are the test vectors of RFC 7748, section 6.1.
struct LinkEnd {
    node: usize,
    private_key: &'static str,
    public_key: &'static str,
}

const CLIENT: LinkEnd = LinkEnd {
    node: 1,
    private_key: "dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo=",
    public_key: "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo=",
};
const SERVER: LinkEnd = LinkEnd {
    node: 2,
    private_key: "XasIfmJKikt54X+Lg4AO5m87sSkmGLb9HC+LJ/+I4Os=",
    public_key: "3p7bfXt9wbTTW2HC7OQ1Nz+DQ8hbeGdNrfx+FG+IK08=",
};

/// Creates the WireGuard device `bare`, with the address 192.0.2.NODE.
fn create_bare_link(machines: &Machines, own: &LinkEnd, other: &LinkEnd) {
    let node = own.node;
    let device = format!(
        "[NetDev]\nName=bare\nKind=wireguard\n\
         [WireGuard]\nListenPort=51820\nPrivateKey={}\n\
         [WireGuardPeer]\nPublicKey={}\nEndpoint={}:51820\nAllowedIPs=192.0.2.0/24",
        own.private_key,
        other.public_key,
        address(other.node)
    );
    machines.run(
        node,
        &format!("echo '{device}' >/etc/systemd/network/bare.netdev"),
    );
    machines.run(
        node,
        "ufw allow 51820/udp; ufw allow in on bare; networkctl reload",
    );
    machines.wait_for_success(
        node,
        &format!("ip link set bare up; ip address replace 192.0.2.{node}/24 dev bare"),
    );
}

/// Returns the throughput of one TCP stream from a container on the client's node, in Mbit/s.
fn measure(machines: &Machines, container: &str, server: &str) -> f64 {
    let exec = format!("docker exec $(docker ps -q -f name={container})");
    machines.wait_for_success(CLIENT.node, &format!("{exec} ping -c1 {server}"));

    let iperf = format!(
        "{exec} iperf3 --client {server} --time 8 --format m | awk '/receiver/ {{print $7}}'"
    );
    machines.run(CLIENT.node, &iperf).parse().unwrap()
}

#[test]
#[ignore = "a benchmark"]
fn benchmark_tasks_against_bare_wireguard() {
    let machines = cluster::start();
    cluster::import_example_image(&machines, "iperf3", &[CLIENT.node, SERVER.node]);
    create_bare_link(&machines, &CLIENT, &SERVER);
    create_bare_link(&machines, &SERVER, &CLIENT);

    machines.run(1, "peer network create bench");
    for node in [CLIENT.node, SERVER.node] {
        machines.run(node, "docker run -d --name bare --network host iperf3:1");
        machines.run(
            1,
            &format!(
                "peer service create --name task{node} --network bench --no-resolve-image \
                 --cap-add NET_RAW \
                 --constraint node.hostname==node{node} iperf3:1"
            ),
        );
    }

    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let bare = measure(&machines, "bare", "192.0.2.2");
        let tasks = measure(&machines, "task1", "task2");
        machines.log(&format!("bare link: {bare} Mbit/s; tasks: {tasks} Mbit/s"));
        ratios.push(tasks / bare);
    }

    eprintln!("ratio of the throughputs: {}", median_and_range(ratios, 2));
}
