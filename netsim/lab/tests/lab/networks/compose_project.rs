//! A project that is written for Docker Compose on one machine, deployed on three nodes.

use crate::support::{Cluster, get, output_text};
use netsim_lab::busybox_image;

/// The project. Only its constraints are meant for a cluster: they put the services that connect to
/// each other on different nodes. `web` has none, and must follow the volume that `seed` fills.
///
/// `store` starts slowly, and neither `seed` nor `web` retries, so both need their `depends_on`.
const COMPOSE_FILE: &str = r#"
x-service: &service
  image: IMAGE
  networks: [inner]

services:
  store:
    <<: *service
    container_name: shop-store
    networks: {inner: {ipv4_address: 172.29.7.254}}
    restart: always
    command: [sh, -c, "sleep 3; exec /greeter 1"]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1:5000
      interval: 1s
      start_period: 30s
    deploy: {placement: {constraints: [node.hostname==node1]}}
  seed:
    <<: *service
    restart: "no"
    command: [sh, -c, "wget -q -O /data/seeded http://shop-store:5000 && echo ran >> /data/runs"]
    volumes: ["files:/data"]
    depends_on:
      store: {condition: service_healthy}
    deploy: {placement: {constraints: [node.hostname==node2]}}
  web:
    <<: *service
    container_name: shop-web
    restart: unless-stopped
    command: [sh, -c, "cp /data/seeded /data/index.html; exec httpd -f -p 8000 -h /data"]
    volumes: ["files:/data"]
    ports: ["9000:8000"]
    depends_on:
      seed: {condition: service_completed_successfully}
  client:
    <<: *service
    restart: on-failure
    links: ["store:backend"]
    depends_on: [web]
    deploy: {placement: {constraints: [node.hostname==node3]}}

networks:
  inner:
    driver: bridge
    ipam: {config: [{subnet: 172.29.7.0/24}]}

volumes:
  files:
"#;

/// Deploys the folder `shop` from node 1, and returns both of the command's outputs.
fn deploy(cluster: &Cluster) -> String {
    let dir = cluster.lab.config.dir.join("shop");
    let compose_file = COMPOSE_FILE.replace("IMAGE", &busybox_image());
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("compose.yaml"), compose_file).unwrap();

    let command = ["peer", "deploy", "--timeout", "90s"].map(str::to_owned);
    let mut process = cluster.lab.command(1, &command);
    let output = process.current_dir(dir).output().unwrap();

    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    text
}

/// Waits until the task of `client` gets a response from `url` that starts with `prefix`, and
/// returns that response.
fn wait_client_response(cluster: &Cluster, url: &str, prefix: &str) -> String {
    let client = cluster.wait_container(3, "shop_client");
    let request = format!("timeout 5 wget -q -O - http://{url}");

    let mut response = String::new();
    cluster.wait_until(1, &format!("the client reaches {url}"), || {
        response = output_text(&cluster.try_exec(3, &client, &request));
        response.starts_with(prefix)
    });
    response
}

#[test]
fn project_for_one_machine_works_on_three_nodes_without_a_warning() {
    const GREETING: &str = "Hello from greeter 1 ";
    let cluster = Cluster::shared(3);

    let output = deploy(&cluster);
    assert!(!output.to_lowercase().contains("warning"), "{output}");

    // The greeting went from `store` through `seed` and the volume to `web`.
    cluster.wait_container(2, "shop_web");
    cluster.wait_until(1, "the published port serves the seeded file", || {
        get(3, 9000).is_ok_and(|body| body.starts_with(GREETING))
    });

    for url in [
        "store:5000",
        "shop-store:5000",
        "backend:5000",
        "172.29.7.254:5000",
    ] {
        wait_client_response(&cluster, url, GREETING);
    }

    // `restart: always` also covers an exit with 0, and the names lead to the new container.
    let stopped = cluster.wait_container(1, "shop_store");
    cluster.docker(1, &["stop", &stopped]);
    for url in ["shop-store:5000", "backend:5000"] {
        wait_client_response(&cluster, url, GREETING);
    }

    // Neither that restart nor another deploy repeats a service that has completed.
    let output = deploy(&cluster);
    assert!(output.contains("Stack shop has no changes"), "{output}");
    assert!(!output.to_lowercase().contains("warning"), "{output}");
    let runs = wait_client_response(&cluster, "shop-web:8000/runs", "ran");
    assert_eq!(runs, "ran\n");

    cluster.tear_down();
}
