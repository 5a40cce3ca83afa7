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

/// `IMAGE` stands for the lab's busybox. `VERSION` changes the image, the secret and the config of
/// `web`, and nothing of `db`.
const PROJECT: &str = r#"
printf 'FROM IMAGE\nENV BUILD=VERSION\n' > Dockerfile
echo VERSION | tee secret.txt > config.txt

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
    <<: *service
    build: .
    depends_on: [db]
    secrets: [key]
    configs: [settings]
volumes: {data: {}}
secrets: {key: {file: secret.txt}}
configs: {settings: {file: config.txt}}
END
"#;

/// Deploys a version of the stack `name` with the program `client`, and returns its output.
fn deploy(cluster: &Cluster, client: &Path, name: &str, version: &str) -> String {
    let dir = cluster.lab.config.dir.join(name);
    std::fs::create_dir_all(&dir).unwrap();

    let project = PROJECT
        .replace("IMAGE", &busybox_image())
        .replace("VERSION", version);
    let dir = dir.display();
    let client = client.display();
    let script = format!("set -e; exec 2>&1; cd {dir}\n{project}\n{client} deploy --timeout 90s");
    cluster.run(1, &script)
}

/// Returns the ids of a service's running containers on all nodes.
fn containers_of(cluster: &Cluster, service: &str) -> BTreeSet<String> {
    (1..=NODES)
        .flat_map(|node| cluster.containers(node, service))
        .collect()
}

/// Asserts that the service `web` of a stack has one container, with all parts of `version`.
#[track_caller]
fn assert_web_runs(cluster: &Cluster, stack: &str, version: &str) {
    let script = "echo $BUILD; cat /run/secrets/key /settings";

    let mut outputs = Vec::new();
    for node in 1..=NODES {
        for container in cluster.containers(node, &format!("{stack}_web")) {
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
    for stack in ["blog", "shop"] {
        for version in ["one", "two"] {
            deploy(&cluster, &old_release, stack, version);
        }
    }

    let databases = || ["blog_db", "shop_db"].map(|service| containers_of(&cluster, service));
    let databases_before = databases();
    let web_before = containers_of(&cluster, "shop_web");
    for node in 1..=NODES {
        cluster.lab.install(node, &new_release);
        cluster.restart_agent(node);
    }

    // The first release of one stack is a rollback, and that of the other an unchanged deploy.
    let roll_back = |stack: &str| {
        let client = new_release.display();
        cluster.run(1, &format!("{client} stack rollback --timeout 90s {stack}"));
    };
    roll_back("blog");
    assert_web_runs(&cluster, "blog", "one");

    let output = deploy(&cluster, &new_release, "shop", "two");
    assert!(output.contains("Stack shop has no changes"), "{output}");
    assert_eq!(containers_of(&cluster, "shop_web"), web_before);

    // The unchanged deploy has not replaced the target of the rollback.
    roll_back("shop");
    assert_web_runs(&cluster, "shop", "one");

    deploy(&cluster, &new_release, "blog", "three");
    assert_web_runs(&cluster, "blog", "three");

    assert_eq!(databases(), databases_before);
    cluster.tear_down();
}
