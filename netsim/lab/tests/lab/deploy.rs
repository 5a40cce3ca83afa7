//! `peer deploy`: from a folder with a Dockerfile to running tasks.

use crate::support::{Cluster, get, output_text};
use std::collections::BTreeSet;
use std::process::Output;

const COMPOSE_FILE: &str = "\
services:
  web:
    build: .
    ports: ['9000:5000']
    volumes: ['.:/app']
    deploy:
      replicas: 2
      update_config: {monitor: 2s}
      rollback_config: {monitor: 1s}
";

/// Deploys the folder `shop` from node 1, with a greeter that has the JSON list `arguments`.
fn deploy(cluster: &Cluster, arguments: &str) -> Output {
    let lab_dir = &cluster.lab.config.dir;
    let dir = lab_dir.join("shop");
    std::fs::create_dir_all(&dir).unwrap();

    let dockerfile = format!(
        "FROM scratch\nCOPY greeter /greeter\nENTRYPOINT [\"/greeter\"]\nCMD {arguments}\n"
    );
    std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    std::fs::write(dir.join("compose.yaml"), COMPOSE_FILE).unwrap();
    std::fs::copy(lab_dir.join("image/greeter"), dir.join("greeter")).unwrap();

    let command = ["peer", "deploy", "--timeout", "90s"].map(str::to_owned);
    let mut process = cluster.lab.command(1, &command);
    process.current_dir(dir).output().unwrap()
}

fn containers(cluster: &Cluster) -> BTreeSet<String> {
    (1..=2)
        .flat_map(|node| cluster.containers(node, "shop_web"))
        .collect()
}

fn wait_first_release(cluster: &Cluster) {
    cluster.wait_until(1, "the first release responds", || {
        get(2, 9000).is_ok_and(|body| body.starts_with("Hello from greeter 1 "))
    });
}

#[test]
fn folder_is_deployed_once_and_crashing_release_rolls_back() {
    let cluster = Cluster::up(2);

    let first = deploy(&cluster, r#"["1"]"#);
    let text = output_text(&first);
    assert!(first.status.success(), "{text}");
    assert!(text.contains("+ service shop_web"), "{text}");
    assert!(text.contains("leaving out the bind mount of ."), "{text}");
    wait_first_release(&cluster);

    let before = containers(&cluster);
    let repeated = deploy(&cluster, r#"["1"]"#);
    let text = output_text(&repeated);
    assert!(repeated.status.success(), "{text}");
    assert!(text.contains("Stack shop has no changes"), "{text}");
    assert_eq!(before.len(), 2);
    assert_eq!(containers(&cluster), before);

    let dir = cluster.lab.config.dir.display();
    let plan = cluster.run(1, &format!("cd {dir}/shop; peer deploy --dry-run 2>&1"));
    assert!(plan.contains("no changes"), "{plan}");

    let crashing = deploy(&cluster, r#"["2", "crash"]"#);
    let text = output_text(&crashing);
    assert_eq!(crashing.status.code(), Some(1), "{text}");
    assert!(text.contains("  greeter crashes on purpose"), "{text}");
    assert!(text.contains("rolled back: shop_web"), "{text}");
    wait_first_release(&cluster);

    cluster.tear_down();
}

#[test]
fn update_warns_about_the_last_task_that_it_has_killed() {
    let cluster = Cluster::up(1);
    cluster.create(1, "web", 9000, &["--env=DEAF=1", "--stop-grace-period=2s"]);

    for order in ["start-first", "stop-first"] {
        let update = format!("peer service update -q --force --update-order {order} web 2>&1");
        let output = cluster.run(1, &update);

        assert!(output.contains("were killed"), "{order}: {output}");
    }

    cluster.tear_down();
}
