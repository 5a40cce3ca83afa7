//! Orders across changes of the leader, and renewals.

use super::pebble::MockDns;
use super::site::{HOST, NODES, Setup, Site, with_site};
use netsim_lab::http::request_json;
use serde_json::Value;
use std::time::{Duration, Instant};

/// The wait after the first failed order.
const FIRST_BACKOFF: Duration = Duration::from_secs(60);

fn three_voters() -> Setup {
    Setup {
        has_worker: false,
        ..Setup::default()
    }
}

/// Returns a node other than `node`.
fn other_node(node: usize) -> usize {
    node % NODES.len() + 1
}

/// Waits until a node other than the killed one leads, and then starts the killed agent again.
fn restart_after_election(site: &Site, killed: usize) {
    let survivor = other_node(killed);
    site.cluster.wait_until(survivor, "another node leads", || {
        let leader = site.cluster.leader(survivor);
        leader.is_some_and(|leader| leader != killed)
    });

    site.lab.start_agent(killed, None).unwrap();
}

/// Returns the API's entry for the only certificate, or null.
fn certificate(site: &Site, node: usize) -> Value {
    let socket = site.lab.socket(node);
    let list = request_json(&socket, "GET", "/peer/tls/certificates", None);
    list.map_or(Value::Null, |list| list[0].clone())
}

#[test]
fn order_resumes_when_leader_is_killed() {
    with_site(three_voters(), |site| {
        let dns = MockDns::start(site.lab);
        site.create_greeters();

        let leader = site.cluster.leader(1).unwrap();
        let survivor = other_node(leader);
        dns.point_at(survivor);

        // The CA repeats its dropped SYN packets, so the order cannot finish before the kill.
        site.cluster.run(
            survivor,
            "nft 'add table inet hold; \
             add chain inet hold drops { type filter hook prerouting priority -400; }; \
             add rule inet hold drops tcp dport 80 drop'",
        );
        site.add_route(HOST);
        site.cluster.wait_until(1, "the CA validates", || {
            site.pebble.process.log().contains("Attempting to validate")
        });

        site.lab.kill_agent(leader).unwrap();
        assert!(site.pebble.serials().is_empty(), "the kill came too late");
        site.cluster.run(survivor, "nft delete table inet hold");

        site.cluster.wait_until(survivor, "a survivor serves", || {
            site.get(survivor, HOST).status.success()
        });
        restart_after_election(site, leader);
        site.wait_served(HOST);

        assert_eq!(site.pebble.order_count(), 1);
        for node in NODES {
            assert_eq!(site.pebble.serials(), [site.serial(node, HOST)]);
        }
    });
}

#[test]
fn backoff_holds_when_leader_changes() {
    with_site(three_voters(), |site| {
        // The name does not resolve yet.
        let dns = MockDns::start(site.lab);
        site.create_greeters();
        let before_first_order = Instant::now();
        site.add_route(HOST);

        let leader = site.cluster.leader(1).unwrap();
        let survivor = other_node(leader);
        site.cluster.wait_until(1, "the order has failed", || {
            certificate(site, survivor)["State"] == "failed"
        });

        let failed = certificate(site, survivor);
        assert!(failed["NextAttempt"].is_string(), "{failed}");
        assert!(failed["Error"].to_string().contains("resolve"), "{failed}");
        assert_eq!(site.pebble.order_count(), 1);

        dns.point_at(survivor);
        site.lab.kill_agent(leader).unwrap();
        restart_after_election(site, leader);

        // A slow machine can only lengthen this time.
        site.cluster.wait_until(1, "the CA has a second order", || {
            site.pebble.order_count() > 1
        });
        let waited = before_first_order.elapsed();
        assert!(waited >= FIRST_BACKOFF, "ordered again after {waited:?}");

        site.wait_served(HOST);
        assert_eq!(site.pebble.order_count(), 2);
    });
}

#[test]
fn renewal_under_load_fails_no_request() {
    // A renewal is due after a minute, and has half a minute to finish.
    let setup = Setup {
        certificate_lifetime: Duration::from_secs(90),
        ..Setup::default()
    };

    with_site(setup, |site| {
        let _dns = site.route_to_greeters();
        site.wait_served(HOST);

        site.under_load(HOST, || wait_for_renewal(site));
        assert_eq!(site.pebble.order_count(), 2);
    });
}

/// Waits until every node presents the renewed certificate.
fn wait_for_renewal(site: &Site) {
    site.cluster
        .wait_until(1, "the CA has renewed", || site.pebble.serials().len() > 1);
    let renewed = site.pebble.serials()[1];

    for node in NODES {
        let description = format!("node {node} presents the renewed certificate");
        site.cluster.wait_until(1, &description, || {
            // h2load verifies no certificate, so only curl would notice an expired one.
            let output = site.get(node, HOST);
            assert!(output.status.success(), "node {node}: {output:?}");

            site.serial(node, HOST) == renewed
        });
    }
}
