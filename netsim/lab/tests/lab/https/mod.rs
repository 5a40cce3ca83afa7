//! Routes and certificates, with a real CA and real clients.
//!
//! The test in this file is short. The tests in the submodules belong to the tier `long`.

mod attacks;
mod backend;
mod connections;
mod extensions;
mod orders;
mod pebble;
mod programs;
mod site;
mod wildcard;

use crate::support::output_text;
use netsim_lab::image;
use site::WORKER;

pub use pebble::MockDns;
pub use site::{HOST, NODES, Setup, Site, repeat_during, with_site};

#[test]
fn one_order_serves_every_node_and_update_fails_no_request() {
    with_site(Setup::default(), |site| {
        let dns = MockDns::start(site.lab);
        site.create_greeters();

        // The CA reaches only the node that the name points at, which has not sent the order.
        let leader = site.cluster.leader(1).unwrap();
        let follower = if leader == 1 { 2 } else { 1 };
        dns.point_at(follower);
        assert_one_order_serves_every_node(site, HOST);

        dns.point_at(WORKER);
        assert_one_order_serves_every_node(site, "shop.example.com");

        for node in NODES {
            assert_redirects_to_https(site, node);
        }

        site.under_load(HOST, || {
            site.peer(&format!("service update -q --image {} web", image("2")));
            site.cluster.wait_running(1, "web", "2", 3);
        });

        for node in NODES {
            let body = output_text(&site.get(node, HOST));
            assert!(body.starts_with("Hello from greeter 2"), "{body}");
        }
        assert_eq!(site.pebble.order_count(), 2, "the update caused an order");
    });
}

/// Adds a route, and checks that all nodes present the certificate of one new order.
fn assert_one_order_serves_every_node(site: &Site, host: &str) {
    let orders_before = site.pebble.order_count();
    site.add_route(host);
    site.wait_served(host);
    assert_eq!(site.pebble.order_count(), orders_before + 1, "{host}");

    let issued = site.pebble.serials().pop().unwrap();
    for node in NODES {
        assert_eq!(site.serial(node, host), issued, "{host} on node {node}");
    }
}

fn assert_redirects_to_https(site: &Site, node: usize) {
    let args = format!("-o /dev/null -w '%{{http_code}} %{{redirect_url}}' 'http://{HOST}/a?b=c'");
    assert_eq!(
        output_text(&site.curl(node, HOST, &args)),
        format!("308 https://{HOST}/a?b=c"),
        "node {node}"
    );
}
