//! Connections during agent restarts and changes of routes.

use super::backend::{PYTHON, SCRIPTS, create_backend};
use super::pebble::MockDns;
use super::programs::Background;
use super::site::{HOST, NODES, Setup, Site, repeat_during, with_site};
use crate::support::{TIMEOUT, output_text};
use netsim_lab::address;
use std::time::Duration;

/// Longer than any timeout of the proxy.
const STREAM_DURATION: Duration = Duration::from_secs(90);
/// The exit status of curl when a connection is refused.
const CURL_REFUSED: i32 = 7;
/// The exit status of curl when a request times out.
const CURL_TIMED_OUT: i32 = 28;

#[test]
fn agent_restart_refuses_no_connection() {
    with_site(Setup::default(), |site| {
        let _dns = site.route_to_greeters();
        site.wait_served(HOST);

        let restart_all = || {
            for node in NODES {
                site.lab.stop_agent(node).unwrap();
                site.lab.start_agent(node, None).unwrap();
                site.cluster.wait_ready(1, NODES.len());
                site.wait_served(HOST);
            }
        };
        let requests = repeat_during(|node| (node, site.get(node, HOST)), restart_all);

        let mut failures = Vec::new();
        for (node, output) in requests {
            let status = output.status.code().unwrap();
            let text = format!("node {node}: {}", output_text(&output));
            assert!(![CURL_REFUSED, CURL_TIMED_OUT].contains(&status), "{text}");

            // The end of an agent causes no TLS alert about the name.
            assert!(!text.contains("unrecognized name"), "{text}");

            if status != 0 {
                failures.push(text);
            }
        }

        // A connection that an agent has accepted may end with that agent. Each client has one
        // connection at a time, so a node that accepts and then fails its clients exceeds this.
        assert!(failures.len() <= NODES.len(), "{failures:#?}");
        assert_eq!(site.pebble.order_count(), 1, "a restart caused an order");
    });
}

#[test]
fn streams_survive_changes_of_other_routes() {
    with_site(Setup::default(), |site| {
        create_backend(site);
        let containers = site.cluster.containers(2, "backend");

        // Node 1 forwards to another node, node 2 has the task, and the worker relays.
        let mut streams = Vec::new();
        for node in NODES {
            for kind in ["websocket", "grpc", "upload"] {
                streams.push(open_stream(site, node, kind, STREAM_DURATION));
            }
        }

        // The new host also changes the table of certificates.
        let dns = MockDns::start(site.lab);
        dns.point_at(2);
        let other = "other.example.com";
        site.peer(&format!(
            "service update -q --route-add host={other},target=8001 backend"
        ));
        site.wait_served(other);

        site.peer(&format!("service update -q --route-rm {other} backend"));
        for node in NODES {
            let description = format!("node {node} no longer serves {other}");
            site.cluster
                .wait_until(1, &description, || !site.get(node, other).status.success());
        }

        for stream in &mut streams {
            assert!(stream.is_running(), "ended early: {}", stream.log());
        }
        for stream in streams {
            stream.finish(STREAM_DURATION + TIMEOUT);
        }
        assert_eq!(site.cluster.containers(2, "backend"), containers);
    });
}

/// Starts `stream_client.py`, and waits until its stream is open. The stream ends after `duration`.
pub fn open_stream(site: &Site, node: usize, kind: &str, duration: Duration) -> Background {
    let line = format!(
        "{PYTHON} {SCRIPTS}/stream_client.py {kind} {} {HOST} {} {}",
        address(node),
        site.pebble.root.display(),
        duration.as_secs()
    );
    let client = Background::start(site.lab, &format!("{kind}{node}"), &line);

    client.wait_until(&format!("the {kind} stream to node {node} is open"), || {
        message_count(&client) > 0
    });
    client
}

/// Returns the number of messages that the stream of `client` has carried so far.
pub fn message_count(client: &Background) -> usize {
    client.log().lines().filter(|line| *line == "open").count()
}
