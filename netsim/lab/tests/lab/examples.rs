//! Deploys the stack files in `examples/` on three nodes, with real programs in stand-in images.

use crate::support::Cluster;
use netsim_lab::{address, example_images, image};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

pub const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
const NODES: [usize; 3] = [1, 2, 3];

/// Builds the images that are not cached.
pub fn build_images(names: &[&str]) {
    example_images::build(names).unwrap();
}

/// Returns the shell assignments that select these stand-in images in a stack file.
pub fn image_variables(names: &[&str]) -> String {
    let assign = |name: &&str| {
        format!(
            "{}_IMAGE={} ",
            name.to_uppercase().replace('-', "_"),
            example_images::name(name)
        )
    };
    names.iter().map(assign).collect()
}

fn deploy(cluster: &Cluster, example: &str, variables: &str) {
    cluster.run(
        1,
        &format!(
            "{variables} peer stack deploy -d --resolve-image never \
             -c {EXAMPLES}/{example}/stack.yml {example}"
        ),
    );
}

#[test]
fn three_tier_stack_runs_on_fresh_machines_after_restore() {
    const IMAGES: [&str; 4] = ["nginx", "python", "postgres", "redis"];
    build_images(&IMAGES);
    let cluster = Cluster::own(2);
    example_images::import(&cluster.lab, &[1, 2], &["nginx", "python"]).unwrap();
    example_images::import(&cluster.lab, &[2], &["postgres", "redis"]).unwrap();
    cluster.run(
        1,
        "peer node update --label-add data=true node2 && echo s3cret | \
         peer secret create db_password -",
    );
    deploy(
        &cluster,
        "three-tier",
        &format!("VERSION=7 {}", image_variables(&IMAGES)),
    );

    let wait_running = |services: &[(&str, usize)]| {
        for (name, replicas) in services {
            cluster.wait_running(1, &format!("three-tier_{name}"), "1", *replicas);
        }
    };

    // Returns the version, the number of visits in PostgreSQL, and the number of hits in Redis.
    let visit = |node| -> Vec<u64> {
        cluster
            .wait_response(node, 8_080)
            .split([' ', ',', '\n'])
            .filter_map(|word| word.parse().ok())
            .collect()
    };

    wait_running(&[("db", 1), ("cache", 1), ("web", 3), ("proxy", 2)]);
    let before = [1, 2, 1].map(visit)[2].clone();

    // The proxy is not on the database's network.
    let proxy = cluster.wait_container(1, "three-tier_proxy");
    cluster.exec(1, &proxy, "nslookup -type=a web && ! nslookup -type=a db");

    let [backup, passphrase, archive] =
        ["backup.age", "passphrase", "db.tar"].map(|name| cluster.lab.config.dir.join(name));
    std::fs::write(&passphrase, "correct horse").unwrap();
    cluster.run(
        1,
        &format!(
            "peer cluster backup -o {} --passphrase-file {}",
            backup.display(),
            passphrase.display()
        ),
    );
    cluster.run(
        1,
        &format!("peer volume export -o {} three-tier_db", archive.display()),
    );

    for node in [1, 2] {
        cluster.lab.wipe(node).unwrap();
    }

    cluster
        .lab
        .start_agent_from_backup(1, &backup, &passphrase)
        .unwrap();
    cluster
        .lab
        .start_agent(2, Some(cluster.peer(1, &["token", "-q"]).trim()))
        .unwrap();
    wait_running(&[("web", 3), ("proxy", 2)]);
    assert_eq!(
        cluster.docker(2, &["volume", "ls", "-q"]),
        "",
        "a task has started on an empty volume"
    );

    cluster.run(
        1,
        &format!(
            "peer volume import --replace --node node2 three-tier_db {}",
            archive.display()
        ),
    );
    cluster.run(1, "peer volume release three-tier_cache");
    wait_running(&[("db", 1), ("cache", 1)]);
    let after = visit(2);
    assert!(
        matches!(after[..], [7, visits, hits] if visits > before[1] && hits < visits),
        "{before:?} {after:?}"
    );
    cluster.tear_down();
}

#[test]
fn traefik_and_prometheus_discover_and_reach_tasks_on_all_nodes() {
    const IMAGES: [&str; 4] = ["traefik", "whoami", "prometheus", "node-exporter"];
    build_images(&IMAGES);
    let cluster = Cluster::own(3);
    example_images::import(&cluster.lab, &NODES, &IMAGES).unwrap();
    deploy(&cluster, "traefik", &image_variables(&IMAGES));
    deploy(&cluster, "prometheus", &image_variables(&IMAGES));

    cluster.wait_running(1, "traefik_whoami", "1", 3);
    let hosts: BTreeSet<String> = cluster
        .running(1, "traefik_whoami")
        .into_iter()
        .map(|task| task.node)
        .collect();
    assert_eq!(hosts.len(), 3, "the replicas should be on all nodes");

    let replicas = BTreeSet::from([1, 2, 3].map(|slot| format!("Hostname: whoami-{slot}")));
    for node in NODES {
        let curl = format!(
            "curl -s -m 5 -H 'Host: whoami.localhost' http://{}/",
            address(node)
        );
        cluster.wait_until(
            1,
            &format!("Traefik reaches exactly the three replicas through node {node}"),
            || {
                let responses = cluster.run(
                    node % 3 + 1,
                    &format!("for n in 1 2 3 4 5 6; do {curl} || echo failed; done"),
                );
                responses
                    .lines()
                    .map(str::to_owned)
                    .collect::<BTreeSet<_>>()
                    == replicas
            },
        );
    }

    let query = format!(
        "curl -s -m 5 'http://{}:9090/api/v1/query?query=node_load1' || true",
        address(2)
    );
    cluster.wait_until(1, "Prometheus has scraped every node's exporter", || {
        let response: Value = serde_json::from_str(&cluster.run(1, &query)).unwrap_or_default();
        let series = response["data"]["result"].as_array().into_iter().flatten();
        series
            .filter_map(|series| Some(series["metric"]["node"].as_str()?.to_owned()))
            .collect::<BTreeSet<_>>()
            == hosts
    });
    cluster.tear_down();
}

/// Creates the same services with `docker` or `peer`, and returns the targets that Prometheus
/// discovers on `socket`. A target is described by its port and by the labels that do not depend on
/// ids, addresses or placement.
fn discover_targets(cluster: &Cluster, cli: &str, socket: &Path) -> Vec<String> {
    const LABELS: [&str; 8] = [
        "service_name",
        "service_mode",
        "service_endpoint_port_publish_mode",
        "task_slot",
        "task_state",
        "task_port_publish_mode",
        "network_name",
        "network_ingress",
    ];

    cluster.run(
        1,
        &format!("{cli} network create -d overlay front && {cli} network create -d overlay back"),
    );
    for flags in [
        "--name web --replicas 3 --network front -p 9000:5000",
        "--name both --network front --network back",
        "--name listed --network back --endpoint-mode dnsrr",
        "--name host --mode global -p mode=host,published=9001,target=5000",
        "--name isolated",
    ] {
        cluster.run(
            1,
            &format!("timeout 90 {cli} service create -q {flags} {}", image("1")),
        );
    }

    let job = |role| {
        format!(
            "{{job_name: {role}, dockerswarm_sd_configs: [{{host: 'unix:///socket', role: \
             {role}}}]}}"
        )
    };
    let config = cluster.lab.config.dir.join("prometheus.yml");
    let jobs = ["nodes", "services", "tasks"].map(job).join(", ");
    std::fs::write(&config, format!("scrape_configs: [{jobs}]")).unwrap();
    let mounts = format!(
        "-v {}:/socket -v {}:/etc/prometheus/prometheus.yml",
        socket.display(),
        config.display()
    );
    cluster.run(
        1,
        &format!(
            "docker run -d --name sd --network host {mounts} {}",
            example_images::name("prometheus")
        ),
    );

    let mut targets = Vec::new();
    cluster.wait_until(1, "Prometheus has targets of all three roles", || {
        let response = cluster.run(
            1,
            "curl -s -m 5 http://127.0.0.1:9090/api/v1/targets || true",
        );
        let response: Value = serde_json::from_str(&response).unwrap_or_default();
        targets = response["data"]["activeTargets"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        targets
            .iter()
            .map(|target| target["scrapePool"].as_str())
            .collect::<BTreeSet<_>>()
            .len()
            == 3
    });
    cluster.run(1, "docker rm -f sd");

    let describe = |target: &Value| {
        let label = |name: &str| {
            target["discoveredLabels"][name]
                .as_str()
                .unwrap_or("-")
                .to_owned()
        };
        let values = LABELS
            .map(|name| label(&format!("__meta_dockerswarm_{name}")))
            .join(" ");
        format!(
            "{} {} {values}",
            label("job"),
            label("__address__").rsplit(':').next().unwrap()
        )
    };
    let mut descriptions: Vec<String> = targets.iter().map(describe).collect();
    descriptions.sort();
    descriptions
}

#[test]
fn prometheus_discovers_same_targets_as_on_swarm() {
    build_images(&["prometheus"]);
    let cluster = Cluster::own(2);
    example_images::import(&cluster.lab, &[1], &["prometheus"]).unwrap();

    cluster.run(
        1,
        &format!("docker swarm init --advertise-addr {}", address(1)),
    );
    let token = cluster.run(1, "docker swarm join-token -q worker");
    cluster.run(
        2,
        &format!(
            "docker swarm join --token {} {}:2377",
            token.trim(),
            address(1)
        ),
    );

    let on_swarm = discover_targets(&cluster, "docker", &cluster.lab.engine_socket(1));

    // An engine that leaves with running tasks can keep their overlays, whose names peer needs.
    cluster.run(1, "docker service rm $(docker service ls -q)");
    for node in [2, 1] {
        cluster.wait_until(1, "the tasks of Swarm are gone", || {
            cluster.docker(node, &["ps", "-aq"]).is_empty()
        });
    }
    for node in [2, 1] {
        cluster.run(
            node,
            "docker swarm leave --force && docker network prune -f",
        );
    }
    eprintln!("{}", on_swarm.join("\n"));

    assert_eq!(
        discover_targets(&cluster, "peer", &cluster.lab.socket(1)),
        on_swarm
    );
    cluster.tear_down();
}
