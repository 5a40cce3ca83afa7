//! Routes and certificates, with a real CA and real clients.
//!
//! The tests in this file are short. The tests in the submodules belong to the tier `long`.

mod attacks;
mod backend;
mod connections;
mod extensions;
mod orders;
mod pebble;
mod programs;
mod rules;
mod site;
mod wildcard;

use crate::support::output_text;
use netsim_lab::image;
use site::WORKER;

pub use pebble::{MockDns, Pebble};
pub use programs::Background;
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

#[test]
fn changes_of_the_target_fail_no_request() {
    with_site(Setup::default(), |site| {
        let _dns = site.route_to_greeters();
        site.wait_served(HOST);
        let retarget = |port: u16| format!("--route-add host={HOST},target={port}");

        site.under_load(HOST, || {
            site.peer(&format!("service update -d {} web", retarget(5001)));
            for node in [1, 2] {
                let description = format!("node {node} reports the wrong target");
                site.cluster.wait_until(1, &description, || {
                    let routes = site.cluster.peer(node, &["route", "ls"]);
                    routes.contains("still go to port 5000")
                });
            }

            site.peer(&format!(
                "service update -q --image {} --env-add TCP_PORT=6000 {} web",
                image("2"),
                retarget(6000)
            ));
        });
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
