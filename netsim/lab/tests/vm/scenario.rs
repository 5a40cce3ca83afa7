//! The main scenario, and the example stack of the quick start.

use crate::cluster;
use crate::load::{self, Load, assert_no_failure};
use crate::machines::{NODES, text};

const PORT: u16 = 9_000;
const EXAMPLE: &str = "/usr/local/share/doc/peer/examples/three-tier/stack.yml";
const EXAMPLE_PORT: u16 = 8_080;

#[test]
fn update_bad_image_and_drain_fail_no_request() {
    let machines = cluster::start();
    machines.run(1, "peer stack rm --detach=false shop");

    let create = format!("peer service create --name hello --publish {PORT}:5000 greeter:1");
    machines.run(2, &create);
    machines.run(3, "peer service scale hello=5");

    let loads = NODES.map(|node| Load::http(node, PORT));
    machines.run(2, "peer service update --image greeter:2 hello");
    for node in NODES {
        let response = load::get(node, PORT).unwrap();
        assert!(response.contains("greeter 2"), "{response}");
    }

    let update = machines.try_run(1, "peer service update --image greeter:crash hello");
    assert_eq!(update.status.code(), Some(1), "{}", text(&update));
    assert!(text(&update).contains("paused"), "{}", text(&update));
    machines.run(3, "peer service rollback hello");

    // Node 3 remains, so that all traffic passes between the two kinds of WireGuard.
    for node in [1, 2] {
        let drain = format!("peer node update --availability drain node{node}");
        machines.run(1, &drain);
    }
    machines.wait_for_output(3, "docker ps --quiet | wc -l", "5");
    for node in [1, 2] {
        machines.wait_for_output(node, "docker ps --quiet | wc -l", "0");
    }

    let responses = assert_no_failure(loads);
    assert!(responses.iter().any(|body| body.contains("greeter 1")));
}

#[test]
fn example_stack_stores_visits_from_every_node() {
    let machines = cluster::start();
    machines.run(1, "peer stack rm --detach=false shop");

    // The databases run on node 2, and the Python service on every node.
    machines.run(1, "peer node update --label-add data=true node2");
    cluster::import_example_image(&machines, "postgres", &[2]);
    cluster::import_example_image(&machines, "python", &NODES);

    let images = "NGINX_IMAGE=nginx:1 PYTHON_IMAGE=python:1 POSTGRES_IMAGE=postgres:1 \
                  REDIS_IMAGE=redis:1";
    machines.run(1, "peer secret create db_password password");
    machines.run(1, &format!("{images} peer stack deploy -c {EXAMPLE} demo"));

    // Each node's port reaches each node's replica, which reaches both databases.
    for entry in NODES {
        for replica in NODES {
            let description = format!("node{replica} responds through node{entry}");
            let expected = format!("Hello from version 1 on node{replica}: visit ");
            machines.wait_until(&description, || {
                (0..NODES.len() * 2).any(|_| {
                    load::get(entry, EXAMPLE_PORT).is_ok_and(|body| body.starts_with(&expected))
                })
            });
        }
    }
}
