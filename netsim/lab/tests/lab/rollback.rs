//! Rollbacks of services and stacks across an upgrade.

use crate::support::{Cluster, output_text, path_from_env, refuses_tcp, require_peer, start_load};
use netsim_lab::{Lab, busybox_image, image};
use std::collections::BTreeSet;
use std::path::Path;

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

/// Starts a cluster whose agents and client are the program `PEER_TEST_OLD_RELEASE`.
fn old_cluster() -> Cluster {
    let cluster = Cluster::bring_up(NODES, |mut config| {
        config.peer = Some(path_from_env("PEER_TEST_OLD_RELEASE"));
        Lab::up(config)
    });
    cluster.wait_voters(1, NODES);
    cluster
}

/// The rollbacks of the old release do not write the service.
#[test]
fn upgrade_from_old_release_keeps_rollback_and_restarts_no_task() {
    let cluster = old_cluster();
    let new_release = require_peer();
    cluster.create(1, "web", PORT, &["--replicas", "3"]);
    cluster.wait_running(1, "web", "1", 3);
    fail_update(&cluster, 1);
    cluster.wait_running(1, "web", "1", 3);
    assert_rolled_back(&cluster);

    let before = containers_of(&cluster, "web");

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

    assert_eq!(containers_of(&cluster, "web"), before);

    fail_update(&cluster, 2);
    assert_rolled_back(&cluster);
    cluster.tear_down();
}

/// A stack that has the files of [`PROJECT`].
struct Stack {
    name: &'static str,
    /// The arguments of `peer` that deploy it.
    command: &'static str,
    /// The keys of `web` that provide its image and its variable `BUILD`.
    web_keys: &'static str,
}

const BLOG: Stack = Stack {
    name: "blog",
    command: "deploy",
    web_keys: "build: .",
};
const SHOP: Stack = Stack {
    name: "shop",
    command: "stack deploy -c compose.yaml shop",
    web_keys: "image: IMAGE, environment: {BUILD: VERSION}",
};

/// `IMAGE` stands for the lab's busybox. `VERSION` changes the variable, the secret and the config
/// of `web`, and nothing of `db`.
const PROJECT: &str = r#"
printf 'FROM IMAGE\nENV BUILD=VERSION\n' > Dockerfile
echo VERSION | tee secret.txt > config.txt
echo secret.txt > .dockerignore

cat > compose.yaml <<'END'
x-service: &service
  entrypoint: [sleep, '1000']
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
services:
  db:
    <<: *service
    image: IMAGE
    environment: {PASSWORD: hunter2}
    volumes: ['data:/data']
  web:
    {<<: *service, WEB_KEYS, depends_on: [db], secrets: [key], configs: [settings]}
volumes: {data: {}}
secrets: {key: {file: secret.txt}}
configs: {settings: {file: config.txt}}
END
"#;

/// Deploys a version of a stack with the program `client`.
fn deploy(cluster: &Cluster, client: &Path, stack: &Stack, version: &str) {
    let dir = cluster.lab.config.dir.join(stack.name);
    std::fs::create_dir_all(&dir).unwrap();

    let project = PROJECT
        .replace("WEB_KEYS", stack.web_keys)
        .replace("IMAGE", &busybox_image())
        .replace("VERSION", version);
    let command = format!("{} {} --timeout 90s", client.display(), stack.command);
    let script = format!("set -e; cd {}\n{project}\n{command}", dir.display());
    cluster.run(1, &script);
}

/// Returns the ids of a service's running containers on all nodes.
fn containers_of(cluster: &Cluster, service: &str) -> BTreeSet<String> {
    (1..=NODES)
        .flat_map(|node| cluster.containers(node, service))
        .collect()
}

/// Asserts that the service `web` of a stack has one container, with all parts of `version`.
#[track_caller]
fn assert_web_runs(cluster: &Cluster, stack: &Stack, version: &str) {
    let service = format!("{}_web", stack.name);
    let script = "echo $BUILD; cat /run/secrets/key /settings";

    let mut outputs = Vec::new();
    for node in 1..=NODES {
        for container in cluster.containers(node, &service) {
            outputs.push(cluster.exec(node, &container, script));
        }
    }
    assert_eq!(outputs, [format!("{version}\n").repeat(3)]);
}

/// The old release deploys a stack without a record of the deploy.
#[test]
fn stack_keeps_rollback_and_accepts_deploys_after_upgrade_from_old_release() {
    let cluster = old_cluster();
    let old_release = path_from_env("PEER_TEST_OLD_RELEASE");
    let new_release = require_peer();
    for stack in [BLOG, SHOP] {
        for version in ["one", "two"] {
            deploy(&cluster, &old_release, &stack, version);
        }
    }

    let containers = |stack: &Stack| {
        ["db", "web"].map(|key| containers_of(&cluster, &format!("{}_{key}", stack.name)))
    };
    let before = containers(&SHOP);
    for node in 1..=NODES {
        cluster.lab.install(node, &new_release);
        cluster.restart_agent(node);
    }

    // An unchanged deploy replaces neither a task nor the target of the rollback.
    deploy(&cluster, &new_release, &SHOP, "two");
    assert_eq!(containers(&SHOP), before);

    for stack in [BLOG, SHOP] {
        let client = new_release.display();
        let rollback = format!("{client} stack rollback --timeout 90s {}", stack.name);
        cluster.run(1, &rollback);
        assert_web_runs(&cluster, &stack, "one");

        deploy(&cluster, &new_release, &stack, "three");
        assert_web_runs(&cluster, &stack, "three");
    }

    // The first `peer deploy` after the upgrade adds network aliases, which replaces the tasks.
    let before = containers(&BLOG);
    deploy(&cluster, &new_release, &BLOG, "three");
    assert_eq!(containers(&BLOG), before);

    cluster.tear_down();
}
