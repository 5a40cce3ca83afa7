//! Canary releases on real engines, for the traffic that the kernel forwards: a plain published
//! port and a virtual IP.

use crate::support::{Cluster, get, start_load};
use netsim_lab::{address, busybox_image, http, image};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

const PORT: u16 = 9000;
const PREVIEW_PORT: u16 = 9001;
const REPLICAS: usize = 2;
/// The number of consecutive connections over which a share is measured.
const SAMPLE: usize = 200;
const CANARY_GREETING: &str = "Hello from greeter 2 ";

/// The shares are measured through node 1. The load goes through node 2, so that it does not take
/// turns in node 1's rotation.
#[test]
fn plain_port_and_virtual_ip_follow_the_weights_and_refusing_release_is_rolled_back() {
    let cluster = Cluster::shared(2);
    cluster.run(1, "peer network create front");
    cluster.run(
        1,
        &format!(
            "peer service create -d --name client --mode global --network front {}",
            busybox_image()
        ),
    );
    let options = format!("--replicas {REPLICAS} --network front --rollback-monitor 500ms");
    cluster.create(1, "web", PORT, &options.split(' ').collect::<Vec<_>>());

    let clients = [1, 2].map(|node| cluster.wait_container(node, "client"));
    for (node, client) in (1..).zip(&clients) {
        cluster.wait_response(node, PORT);
        let responds = || {
            cluster
                .try_exec(node, client, "timeout 2 wget -qO- http://web:5000/")
                .status
                .success()
        };
        cluster.wait_until(node, "the virtual IP responds", responds);
    }

    assert_refusing_release_is_rolled_back(&cluster);

    let load = start_load(2, PORT);
    cluster.exec(2, &clients[1], "/greeter --load web > /tmp/load 2>&1 &");
    let release = |steps: &str| {
        cluster.run(
            1,
            &format!(
                "peer service update -d --canary {steps} --image {} web",
                image("2")
            ),
        );
    };

    release(&format!("0:manual,10:manual --preview-port {PREVIEW_PORT}"));
    let is_previewed = || get(1, PREVIEW_PORT).is_ok_and(|body| body.starts_with(CANARY_GREETING));
    cluster.wait_until(1, "the preview port leads to the canary", is_previewed);
    wait_for_step(&cluster, 0);
    assert_eq!(measure_shares(&cluster, &clients[0]), [0.0, 0.0]);

    cluster.run(1, "peer service promote -d web");
    assert_shares(&cluster, &clients[0], 10);

    cluster.run(1, "timeout 90 peer service abort web");
    assert_eq!(
        measure_shares(&cluster, &clients[0]),
        [0.0, 0.0],
        "after the abort"
    );
    cluster.wait_running(1, "web", "1", REPLICAS);

    release("75:manual");
    assert_shares(&cluster, &clients[0], 75);
    cluster.run(1, "timeout 90 peer service promote web");
    cluster.wait_running(1, "web", "2", REPLICAS);

    assert_eq!(load.stop(), ["1", "2"].map(str::to_owned).into());
    let responses = cluster.exec(2, &clients[1], "cat /tmp/load");
    let failed: Vec<&str> = responses
        .lines()
        .filter(|line| line.starts_with("FAILED"))
        .collect();
    assert!(
        failed.is_empty() && responses.contains(CANARY_GREETING),
        "requests to the virtual IP: {failed:?}"
    );

    assert!(
        !cluster.run(1, "nft list table ip peer").contains("counter"),
        "the counters should end with the release"
    );
    cluster.tear_down();
}

/// Releases a greeter that closes its port after it has become ready, and keeps running.
fn assert_refusing_release_is_rolled_back(cluster: &Cluster) {
    let update = format!(
        "peer service update -d --canary 50:manual --env-add ACCEPT_LIMIT=10 --image {}",
        image("2")
    );
    cluster.run(1, &format!("{update} web"));

    let target = SocketAddr::new(address(1).parse().unwrap(), PORT);
    cluster.wait_until(1, "the release is rolled back", || {
        // The mesh hides a refusal, so these clients give up instead of repeating their SYN.
        for _ in 0..20 {
            let _ = http::get(target, Duration::from_millis(50));
        }
        canary_status(cluster)["Verdict"] == "more_failed_connections"
    });
    eprintln!("{}", canary_status(cluster)["Summary"]);
    cluster.wait_running(1, "web", "1", REPLICAS);
}

fn canary_status(cluster: &Cluster) -> Value {
    http::request_json(
        &cluster.lab.socket(1),
        "GET",
        "/peer/services/web/canary",
        None,
    )
    .unwrap_or_default()
}

fn wait_for_step(cluster: &Cluster, percent: u8) {
    cluster.wait_until(1, &format!("the step of {percent} % is running"), || {
        let status = canary_status(cluster);
        status["State"] == "waiting" && status["Percent"] == percent
    });
}

fn assert_shares(cluster: &Cluster, client: &str, percent: u8) {
    wait_for_step(cluster, percent);
    // The rules follow the record after a short delay.
    cluster.wait_until(1, "the canary responds", || {
        measure_shares(cluster, client)
            .iter()
            .all(|share| *share > 0.0)
    });

    let shares = measure_shares(cluster, client);
    eprintln!(
        "weight {percent} %: {shares:?} % of {SAMPLE} connections to the port and to the virtual IP"
    );
    assert!(
        shares
            .iter()
            .all(|share| (share - f64::from(percent)).abs() <= 2.0),
        "{shares:?}"
    );
}

/// Returns the canary's percentage of the connections to the published port and to the virtual IP.
fn measure_shares(cluster: &Cluster, client: &str) -> [f64; 2] {
    let from_port: String = (0..SAMPLE).map(|_| get(1, PORT).unwrap()).collect();
    let requests = format!(
        "timeout 60 wget -qO- {}",
        "http://web:5000/ ".repeat(SAMPLE)
    );
    [from_port, cluster.exec(1, client, &requests)]
        .map(|responses| 100.0 * responses.matches(CANARY_GREETING).count() as f64 / SAMPLE as f64)
}
