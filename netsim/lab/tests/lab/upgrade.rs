//! The upgrade from the previous release, of stacks that this release would refuse as new ones.

use crate::support::{Cluster, output_text, path_from_env, require_peer, start_load};
use netsim_lab::{Lab, busybox_image};
use std::collections::BTreeSet;
use std::path::Path;

const NODES: usize = 3;
const PORT: u16 = 9000;

/// `IMAGE` stands for the lab's busybox. `REPLICA_KEYS` stands for further keys.
const PROJECT: &str = r#"
cat > compose.yaml <<'END'
x-service: &service
  image: IMAGE
  entrypoint: [sleep, '1000']
  stop_grace_period: 0s
services:
  db:
    <<: *service
    cpuset: '0'
    labels: {note: '${TOKEN}'}
    healthcheck: {test: [CMD, 'true', '${TOKEN}'], interval: 1s}
    volumes: ['/srv/common:/data']
    deploy: {labels: {peer.volume.shared: 'true'}}
  cache: {<<: *service, image: IMAGE-volume}
  replicas:
    <<: *service
    image: IMAGE-volume
    volumes: ['files:/data', /scratch]
    deploy: {replicas: 2, labels: {peer.volume.shared: 'true'}}
    REPLICA_KEYS
volumes: {files: {}}
END
"#;

/// Returns the script that deploys [`PROJECT`] as `stack` with the program `client`.
fn deploy(cluster: &Cluster, client: &Path, stack: &str, replica_keys: &str) -> String {
    let dir = cluster.lab.config.dir.join("project");
    std::fs::create_dir_all(&dir).unwrap();

    let project = PROJECT
        .replace("IMAGE", &busybox_image())
        .replace("REPLICA_KEYS", replica_keys);
    let command = format!("{} deploy --timeout 90s {stack}", client.display());
    format!("set -e; cd {}\n{project}\n{command}", dir.display())
}

fn running_containers(cluster: &Cluster) -> BTreeSet<String> {
    let ids = String::from_iter((1..=NODES).map(|node| cluster.run(node, "docker ps -q")));
    ids.lines().map(str::to_owned).collect()
}

#[test]
fn upgrade_from_previous_release_restarts_no_task_and_refuses_only_new_faults() {
    let previous = path_from_env("PEER_TEST_PREVIOUS_RELEASE");
    let current = require_peer();
    let cluster = Cluster::bring_up(NODES, |mut config| {
        config.peer = Some(previous.clone());
        Lab::up(config)
    });
    cluster.wait_voters(1, NODES);

    let base = busybox_image();
    cluster.run(
        1,
        &format!(
            "set -e; printf 'FROM {base}\\nVOLUME /data/state' | docker build -t {base}-volume -
             docker push {base}-volume"
        ),
    );
    cluster.create(1, "web", PORT, &["--replicas", "3"]);
    for stack in ["shop", "blog"] {
        cluster.run(1, &format!("peer env set --stack {stack} TOKEN=hunter2"));
        cluster.run(1, &deploy(&cluster, &previous, stack, ""));
    }
    let before = running_containers(&cluster);
    assert_eq!(before.len(), 11);

    // A new agent first follows an old leader. The election then has agents of both releases.
    let leader = cluster.leader(1).expect("the cluster should have a leader");
    let first = 1 + leader % NODES;
    for node in [first, leader, 1 + first % NODES] {
        let load = start_load(1 + node % NODES, PORT);
        cluster.lab.install(node, &current);
        cluster.restart_agent(node);
        cluster.wait_ready(node, NODES);
        load.stop();
    }

    for stack in ["shop", "blog"] {
        cluster.run(1, &deploy(&cluster, &current, stack, ""));
    }
    assert_eq!(running_containers(&cluster), before);

    // An update that keeps a fault is accepted too.
    cluster.run(1, &deploy(&cluster, &current, "shop", "environment: [A=1]"));

    let refused = cluster.try_run(1, &deploy(&cluster, &current, "shop", "cpuset: '0'"));
    let error = output_text(&refused);
    assert!(error.contains("replicas.cpuset: not supported"), "{error}");
    assert!(!error.contains("db.cpuset: not supported"), "{error}");

    cluster.tear_down();
}
