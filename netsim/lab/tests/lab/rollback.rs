//! Automatic rollbacks across an upgrade.

use crate::support::{Cluster, output_text, path_from_env, refuses_tcp, start_load};
use netsim_lab::{Lab, image};
use std::collections::BTreeSet;
use std::path::PathBuf;

const NODES: usize = 3;
const PORT: u16 = 9000;
const REJECTED_PORT: u16 = 9001;

/// Updates `web` to another port and a task that exits, and waits for the rollback.
fn fail_update(cluster: &Cluster, node: usize) {
    let update = format!(
        "peer service update --update-failure-action rollback --entrypoint /missing --image {} \
         --publish-rm 5000 --publish-add {REJECTED_PORT}:5000 web",
        image("2")
    );
    let output = cluster.try_run(node, &update);
    assert!(output_text(&output).contains("rolled back"), "{output:?}");
}

/// Asserts that every node serves the first revision, and reports the rollback.
fn assert_rolled_back(cluster: &Cluster) {
    for node in 1..=NODES {
        assert!(cluster.wait_response(node, PORT).contains("greeter 1"));
        cluster.wait_until(node, "the rejected port is closed", || {
            refuses_tcp(node, REJECTED_PORT)
        });

        let format = "{{.UpdateStatus.State}} {{.Spec.TaskTemplate.ContainerSpec.Image}}";
        let expected = format!("rollback_completed {}", image("1"));
        cluster.wait_until(node, "the node reports the rollback", || {
            let inspect = ["service", "inspect", "--format", format, "web"];
            let output = cluster.try_peer(node, &inspect);
            String::from_utf8_lossy(&output.stdout).starts_with(&expected)
        });
    }
}

/// `PEER_TEST_OLD_RELEASE` is the program of a release whose rollbacks do not write the service.
#[test]
fn upgrade_from_old_release_keeps_rollback_and_restarts_no_task() {
    let old_release = path_from_env("PEER_TEST_OLD_RELEASE");
    let mut new_release = PathBuf::new();
    let cluster = Cluster::bring_up(NODES, |mut config| {
        new_release = config.peer.replace(old_release).unwrap();
        Lab::up(config)
    });
    cluster.wait_voters(1, NODES);
    cluster.create(1, "web", PORT, &["--replicas", "3"]);
    cluster.wait_running(1, "web", "1", 3);
    fail_update(&cluster, 1);
    cluster.wait_running(1, "web", "1", 3);
    assert_rolled_back(&cluster);

    let containers = || -> BTreeSet<String> {
        (1..=NODES)
            .flat_map(|node| cluster.containers(node, "web"))
            .collect()
    };
    let before = containers();

    // A new agent first follows an old leader. The election then has agents of both releases.
    let leader = cluster.leader(1).expect("the cluster should have a leader");
    let first = 1 + leader % NODES;
    for node in [first, leader, 1 + first % NODES] {
        let load = start_load(1 + node % NODES, PORT);
        cluster.lab.install(node, &new_release);
        cluster.restart_agent(node);
        cluster.wait_ready(node, NODES);

        assert_rolled_back(&cluster);
        load.stop();
    }

    assert_eq!(containers(), before);

    fail_update(&cluster, 2);
    assert_rolled_back(&cluster);
    cluster.tear_down();
}
