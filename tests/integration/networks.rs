//! Tests of `peer network` and of the addresses in the API.
//!
//! With the built-in engine, networks have subnets and services have virtual IPs, but no node has a
//! router and tasks have no addresses. The lab tests cover those.

use crate::support::cli::{CliHarness, PEER};
use crate::support::{http, wait_until};
use serde_json::{Value, json};

async fn inspect(cli: &CliHarness, node: usize, args: &str) -> Value {
    serde_json::from_str::<Value>(&cli.run(node, args).await).unwrap()[0].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn created_network_has_its_subnet_at_once_and_can_be_removed() {
    let cli = CliHarness::start(PEER, 2).await;
    for node in 0..2 {
        let id = cli
            .run(
                node,
                &format!("network create --attachable --label a=b net{node}"),
            )
            .await;
        let network = inspect(&cli, node, &format!("network inspect net{node}")).await;
        assert_eq!(
            (&network["Id"], &network["Attachable"]),
            (&json!(id.trim()), &json!(true))
        );
        assert!(
            network["IPAM"]["Config"][0]["Subnet"]
                .as_str()
                .unwrap()
                .ends_with("/20"),
            "{network}"
        );
    }

    cli.run(
        0,
        "network create --subnet 10.9.0.0/24 --gateway 10.9.0.9 \
         --aux-address printer=10.9.0.5 back",
    )
    .await;
    assert_eq!(
        inspect(&cli, 0, "network inspect back").await["IPAM"]["Config"],
        json!([
            {
                "Subnet": "10.9.0.0/24",
                "Gateway": "10.9.0.9",
                "AuxiliaryAddresses": { "printer": "10.9.0.5" },
            },
        ])
    );

    let list = cli.run(0, "network ls").await;
    let back: Vec<&str> = list
        .lines()
        .nth(1)
        .unwrap()
        .split_whitespace()
        .skip(1)
        .collect();
    assert_eq!(back, ["back", "overlay", "swarm", "10.9.0.0/24"], "{list}");
    assert!(list.contains("ingress"), "{list}");

    cli.try_run(0, "network create --subnet 10.9.0.0/16 other")
        .await
        .expect_error("of network back");

    cli.run(0, "network create -d macvlan --config-from conf lan")
        .await;
    let lan = inspect(&cli, 0, "network inspect lan").await;
    assert_eq!(
        (&lan["Driver"], &lan["ConfigFrom"]["Network"]),
        (&json!("macvlan"), &json!("conf"))
    );
    assert_eq!(lan["IPAM"]["Config"], json!([]));

    assert_eq!(cli.run(0, "network rm ingress").await, "ingress\n");
    cli.try_run(0, "service create -d -p 18080:80 demo/greeter:1")
        .await
        .expect_error("no ingress network");

    assert_eq!(cli.run(0, "network rm back").await, "back\n");
    cli.try_run(0, "network rm back")
        .await
        .expect_error("no such network: back");
    assert_eq!(cli.run(0, "network rm --force back").await, "");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_with_address_options_gets_virtual_ips_from_its_subnet() {
    let cli = CliHarness::start(PEER, 1).await;
    let stack = "
services:
  web: {image: 'demo/greeter:1', networks: {front: {aliases: [www]}}, ports: [5000]}
  db: {image: 'demo/greeter:1', networks: [front, local], deploy: {endpoint_mode: dnsrr}}
networks:
  local: {driver: bridge}
  front:
    internal: true
    driver_opts: {encrypted: ''}
    ipam: {config: [{subnet: 10.9.0.0/24, aux_addresses: {printer: 10.9.0.5}}]}
";
    cli.write_file("stack.yml", stack);
    let output = cli
        .try_run(0, "stack deploy -d --resolve-image never -c stack.yml st")
        .await;
    assert!(
        output.success() && output.stderr.matches("warning:").count() == 1,
        "{output:?}"
    );

    let pretty = cli
        .wait_for_output(0, "service inspect --pretty st_web", |text| {
            text.contains("Virtual IPs")
        })
        .await;
    assert!(
        pretty.contains("Virtual IPs:\n ingress = 10.") && pretty.contains(" st_front = 10.9.0."),
        "{pretty}"
    );

    let network = inspect(&cli, 0, "network inspect st_front").await;
    assert_eq!(network["Internal"], true);
    let local = inspect(&cli, 0, "network inspect st_local").await;
    assert_eq!(
        (&local["Driver"], &local["Scope"]),
        (&json!("bridge"), &json!("swarm"))
    );

    let endpoint = inspect(&cli, 0, "service inspect st_web").await["Endpoint"].take();
    assert_eq!(
        (
            &endpoint["Spec"]["Mode"],
            &endpoint["VirtualIPs"][1]["NetworkID"]
        ),
        (&json!("vip"), &network["Id"])
    );
    assert_eq!(
        inspect(&cli, 0, "service inspect st_db").await["Endpoint"],
        json!({ "Spec": {} })
    );

    let link = cli.run(0, "dashboard").await;
    let addr: std::net::SocketAddr = link.split('/').nth(2).unwrap().parse().unwrap();
    let metrics = http::get("/metrics").send(addr).await.body;
    for line in [
        "used{network=\"st_front\"} 1\n",
        "capacity{network=\"st_front\"} 251\n",
    ] {
        assert!(
            metrics.contains(&format!("peer_network_addresses_{line}")),
            "{line} is missing from {metrics}"
        );
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_settings_apply_to_new_networks_on_every_node() {
    let cli = CliHarness::start(PEER, 2).await;
    let change =
        "network settings --default-addr-pool 10.64.0.0/16 --default-addr-pool-mask-length 26";
    assert!(cli.run(0, change).await.starts_with("Encryption:     on"));
    cli.try_run(0, "network settings --default-addr-pool 10.64.0.0/26")
        .await
        .expect_error("--default-addr-pool: ");

    cli.run(0, "network create --opt encrypted vault").await;
    cli.try_run(0, "network settings --encryption off")
        .await
        .expect_error("network vault has the option encrypted");
    cli.run(0, "network rm vault").await;

    cli.run(0, "network settings --encryption off").await;
    let expected = "Encryption:     off (VXLAN)\nDirect ports:   off\n\
                    Address pools:  10.64.0.0/16\nMask length:    26\n";
    cli.wait_for_output(1, "network settings", |text| text == expected)
        .await;

    cli.try_run(1, "network create --opt encrypted front")
        .await
        .expect_error("--encryption on");
    cli.run(1, "network create front").await;
    let subnet = cli
        .run(1, "network ls --filter name=front --format {{.Subnet}}")
        .await;
    assert!(
        subnet.starts_with("10.64.") && subnet.ends_with("/26\n"),
        "{subnet}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_and_status_without_routers_give_the_reason() {
    let cli = CliHarness::start(PEER, 2).await;
    let reason = "the built-in engine has no networks";
    wait_until("both nodes in the report", async || {
        let output = cli.try_run(0, "network check").await;
        assert_eq!(output.code, Some(1));
        output.stdout == format!("The cluster network is unavailable on node1, node2: {reason}.\n")
    })
    .await;

    let output = cli.try_run(0, "network check --format json").await;
    let check: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(
        (
            output.code,
            &check["Healthy"],
            &check["Nodes"][0]["Unavailable"]
        ),
        (Some(1), &json!(false), &json!(reason))
    );

    assert!(
        cli.run(0, "status")
            .await
            .contains(&format!("Network:    unavailable ({reason})"))
    );
    cli.demo.shutdown().await;
}
