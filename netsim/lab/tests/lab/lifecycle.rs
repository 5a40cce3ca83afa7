//! End-to-end test of a service's lifecycle on four real engines: create, scale, update, roll back,
//! drain and remove.

use crate::support::{Cluster, start_load};
use netsim_lab::{address, image};
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn service_lifecycle_works_on_new_cluster() {
    check_lifecycle(Cluster::with_mesh(4, "kernel"));
}

pub fn check_lifecycle(cluster: Cluster) {
    cluster.create(2, "greeters", 9000, &[]);
    for node in 1..=4 {
        assert!(
            cluster
                .wait_response(node, 9000)
                .starts_with("Hello from greeter 1 "),
            "node {node}"
        );
    }

    cluster.peer(3, &["service", "scale", "greeters=5"]);
    cluster.wait_running(1, "greeters", "1", 5);
    assert_balanced(&cluster, 9000, 5);

    // Under load on two nodes, the update serves both versions and fails no request. Afterwards
    // only the new version responds.
    let loads = [start_load(1, 9000), start_load(3, 9000)];
    cluster.peer(
        2,
        &["service", "update", "--image", &image("2"), "greeters"],
    );
    cluster.wait_running(1, "greeters", "2", 5);

    let mut versions = BTreeSet::new();
    for load in loads {
        versions.extend(load.stop());
    }
    assert_eq!(versions, ["1", "2"].map(str::to_owned).into());
    for node in 1..=4 {
        assert!(
            cluster
                .wait_response(node, 9000)
                .starts_with("Hello from greeter 2 "),
            "node {node}"
        );
    }

    // An image that crashes or never becomes healthy pauses the update, and `ps` shows the reason.
    for (bad_tag, reason) in [("crash", "non-zero exit (1)"), ("sick", "unhealthy")] {
        let paused = cluster.try_peer(
            1,
            &["service", "update", "--image", &image(bad_tag), "greeters"],
        );
        assert_eq!(paused.status.code(), Some(1), "{paused:?}");
        assert!(
            String::from_utf8_lossy(&paused.stderr).contains("paused"),
            "{paused:?}"
        );

        let rows = cluster.tasks(4, "greeters");
        assert!(
            rows.iter()
                .any(|row| row.tag == bad_tag && row.error.contains(reason)),
            "{reason}: {rows:?}"
        );

        let pretty = cluster.peer(2, &["service", "inspect", "--pretty", "greeters"]);
        for line in [
            "State:\t\tpaused",
            "Name:\t\tgreeters",
            "Replicas:\t5",
            "PublishedPort = 9000",
        ] {
            assert!(pretty.contains(line), "{line:?} is missing in\n{pretty}");
        }

        cluster.peer(3, &["service", "rollback", "greeters"]);
        cluster.wait_running(1, "greeters", "2", 5);
    }

    // Under load, drain one node and then all but one. Then reactivate them.
    let loads = [start_load(1, 9000), start_load(4, 9000)];
    cluster.peer(1, &["node", "update", "--availability", "drain", "node2"]);
    cluster.wait_until(1, "node2 runs nothing", || {
        let rows = cluster.running(1, "greeters");
        rows.len() == 5
            && rows.iter().all(|row| row.node != "node2")
            && cluster.containers(2, "greeters").is_empty()
    });

    for node in ["node3", "node4"] {
        cluster.peer(4, &["node", "update", "--availability", "drain", node]);
    }
    cluster.wait_until(1, "everything runs on node1", || {
        let rows = cluster.running(1, "greeters");
        rows.len() == 5 && rows.iter().all(|row| row.node == "node1")
    });

    for load in loads {
        load.stop();
    }
    assert!(
        cluster.wait_response(3, 9000).contains("greeter 2"),
        "a drained node should still serve the port"
    );
    let table = cluster.peer(2, &["node", "ls"]);
    assert_eq!(table.matches(" Drain ").count(), 3, "{table}");

    for node in ["node2", "node3", "node4"] {
        cluster.peer(2, &["node", "update", "--availability", "active", node]);
    }
    cluster.peer(2, &["service", "scale", "greeters=8"]);
    cluster.wait_until(1, "the new replicas run on the reactivated nodes", || {
        let rows = cluster.running(1, "greeters");
        rows.len() == 8 && rows.iter().filter(|row| row.node != "node1").count() == 3
    });

    cluster.peer(1, &["service", "rm", "greeters"]);
    cluster.wait_until(1, "all containers of the service have stopped", || {
        (1..=4).all(|node| cluster.containers(node, "greeters").is_empty())
    });
    cluster.tear_down();
}

/// Sends `requests` requests with `client`, which is a command that prints one response, and counts
/// each response.
fn count_responses(
    cluster: &Cluster,
    node: usize,
    client: &str,
    requests: usize,
) -> BTreeMap<String, usize> {
    let script = format!("for n in $(seq {requests}); do {client} || exit 1; echo; done");
    let output = cluster.try_run(node, &script);
    assert!(output.status.success(), "{client} on {node}: {output:?}");

    let mut counts = BTreeMap::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if !line.trim().is_empty() {
            *counts.entry(line.to_owned()).or_default() += 1;
        }
    }
    counts
}

/// Checks that two rounds of requests with `client` reach each replica twice.
fn assert_round_robin(cluster: &Cluster, node: usize, client: &str, replicas: usize) {
    // Docker 28 changes its firewall rules for each new container. The agent then writes its own
    // rules again, which restarts the rotation in the middle of one attempt.
    let mut attempts = Vec::new();
    for _ in 0..2 {
        let counts = count_responses(cluster, node, client, 2 * replicas);
        if counts.len() == replicas && counts.values().all(|count| *count == 2) {
            return;
        }
        attempts.push(counts);
    }

    panic!("{client} on node {node}: {attempts:?}");
}

/// Checks round-robin balancing for clients on the node itself (by loopback and by address), on
/// another node, and in a container.
fn assert_balanced(cluster: &Cluster, port: u16, replicas: usize) {
    let check_from = |node: usize, tool: &str, host: &str| {
        let client = format!("{tool} http://{host}:{port}/");
        assert_round_robin(cluster, node, &client, replicas);
    };

    let curl = "curl -sS -m 5";
    check_from(1, curl, "localhost");
    check_from(1, curl, &address(1));
    check_from(2, curl, &address(1));

    // Use the network of a container that is not a replica. The container's pid is valid only in
    // the engine's pid namespace.
    let client = cluster.docker(
        1,
        &[
            "run",
            "-d",
            "--name",
            "asks",
            "--entrypoint",
            "/greeter",
            &image("1"),
            "1",
        ],
    );
    let pid = cluster.docker(1, &["inspect", "--format", "{{.State.Pid}}", client.trim()]);
    let engine = cluster.lab.engine_pid(1).unwrap();
    check_from(
        1,
        &format!(
            "nsenter -t {engine} -m -p nsenter -t {} -n {curl}",
            pid.trim()
        ),
        &address(1),
    );
    cluster.docker(1, &["rm", "-f", "asks"]);
}
