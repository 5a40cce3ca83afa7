//! Tests of the rules of routes across a cluster: their secrets, their services, and maintenance.

use crate::support::agent::{RunningAgent, config, start_on};
use crate::support::cli::{CliCommand, CliHarness, PEER};
use crate::support::http::{self, Connection};
use crate::support::{address, free_port, wait_until};
use base64::prelude::{BASE64_STANDARD, Engine};
use peer_agent::AgentConfig;
use peer_model::trust::Role;
use serde_json::json;
use tokio::net::TcpStream;

const HOST: &str = "shop.example.com";
/// The user `ann` with the passwords `secret` and `changed`.
const SECRET: &str = "ann:$apr1$fp0b9ChR$0wvypqrKgNYPjtayEPlDX.\n";
const CHANGED: &str = "ann:$apr1$tq7EMzPG$Mp6WwSPrRH2ZrG2vBQuKy.\n";

/// No service mounts the secret or the config, and `sso` has no route.
const PROJECT: &str = "\
name: shop
services:
  web:
    image: demo/greeter:1
    deploy:
      labels:
        peer.route.web: host=shop.example.com,target=5000,tls=off,${RULES}
      update_config: {monitor: 100ms}
  sso:
    image: demo/greeter:1
    deploy: {update_config: {monitor: 100ms}}
secrets:
  users: {file: ./users}
configs:
  sorry: {content: '<h1>Sorry</h1>'}
";

/// A full node and a worker.
struct Shop {
    cli: CliHarness,
    worker: RunningAgent,
    port: u16,
}

impl Shop {
    async fn deploy(rules: &str) -> Self {
        let cli = CliHarness::start(PEER, 1).await;
        let config = AgentConfig {
            join: Some(cli.demo.node(0).join_target_as(Role::Worker).await),
            ..config(cli.demo.dir(), 2)
        };
        let engine = cli.demo.engine.on_host(&config.hostname);
        let worker = start_on(&engine.publishing_on(config.publish_on), config).await;

        let port = free_port();
        let ports = json!({ "HttpPort": port, "HttpsPort": free_port() });
        let settings = http::post("/peer/tls/settings", &ports);
        settings.send(&cli.demo.socket(0)).await.expect_json(200);

        cli.write_file("compose.yaml", PROJECT);
        cli.write_file(".env", &format!("RULES={rules}"));
        cli.write_file("users", SECRET);
        cli.run(0, "deploy").await;
        Self { cli, worker, port }
    }

    async fn get(&self, node: usize, password: &str) -> anyhow::Result<http::Response> {
        let login = format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("ann:{password}"))
        );
        let stream = TcpStream::connect((address(node), self.port)).await?;
        let request = http::get("/").header("authorization", &login);
        Connection::over(stream, HOST).await?.send(request).await
    }

    /// Waits until both nodes respond to `password` with this status. Returns the last body.
    async fn wait_for(&self, password: &str, status: u16) -> String {
        wait_until(&format!("{password} gets {status}"), async || {
            let mut body = String::new();
            for node in [1, 2] {
                let response = self.get(node, password).await?;
                anyhow::ensure!(response.status == status, "node{node}: {response:?}");
                body = response.body;
            }
            anyhow::Ok(body)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn password_follows_deploys_and_updates_on_every_node() {
    let mut shop = Shop::deploy("basic-auth=users").await;
    shop.wait_for("secret", 200).await;
    let tasks = shop.cli.run(0, "service ps -q shop_web").await;

    shop.cli.write_file("users", CHANGED);
    shop.cli.run(0, "deploy").await;
    for node in [1, 2] {
        assert_eq!(shop.get(node, "secret").await.unwrap().status, 401);
    }
    shop.wait_for("changed", 200).await;
    let refused = shop
        .cli
        .run(0, "route ls --format {{.Rules}}:{{.Refused}}")
        .await;
    assert_eq!(refused, "basic-auth:basic-auth=2\n");

    // Only the file restores a password, and no rollback does.
    shop.cli.run(0, "stack rollback shop").await;
    assert_eq!(shop.get(1, "secret").await.unwrap().status, 401);
    shop.cli.write_file("users", SECRET);
    shop.cli.run(0, "deploy").await;
    assert_eq!(shop.get(1, "changed").await.unwrap().status, 401);

    shop.cli.write_file("next", CHANGED);
    shop.cli.run(0, "secret update shop_users next").await;
    shop.wait_for("secret", 401).await;
    assert_eq!(shop.cli.run(0, "service ps -q shop_web").await, tasks);

    shop.worker = shop.worker.restart().await;
    shop.wait_for("changed", 200).await;

    shop.cli.write_file("next", "ann:hunter2");
    for (args, expected) in [
        ("secret update shop_users next", "line 1 has no bcrypt"),
        ("secret rm shop_users.v4", "shop_web"),
        (
            "service update --publish-add 9999:5000 shop_web",
            "also publishes",
        ),
        (
            "service update --route-add host=a.test,target=1,basic-auth=users shop_web",
            "shop_users",
        ),
    ] {
        shop.cli.try_run(0, args).await.expect_error(expected);
    }
    shop.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn auth_service_needs_no_route_and_its_absence_closes_the_site() {
    let shop = Shop::deploy("forward-auth=sso:5000/,error-page=sorry").await;
    shop.wait_for("none", 200).await;

    let mut misspelled = shop.cli.command(0, "deploy");
    let refused = misspelled
        .env("RULES", "forward-auth=ssso:5000/")
        .run()
        .await;
    refused.expect_error("ssso, which does not exist");

    let open =
        format!("service update -d --route-add host={HOST},path=/a,target=5000,tls=off shop_web");
    let warning = shop.cli.try_run(0, &open).await.stderr;
    assert!(warning.contains("/a is open to everyone"), "{warning}");

    shop.cli.run(0, "service scale shop_sso=0").await;
    assert_eq!(shop.wait_for("none", 503).await, "<h1>Sorry</h1>");

    let status = shop.cli.command(0, "status").run().await.text();
    assert!(status.contains("no task of its forward-auth"), "{status}");
    assert_eq!(
        shop.cli.run(0, "route ls --format {{.State}}").await,
        "auth-unavailable\nready\n"
    );
    shop.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_reaches_every_node_and_changes_no_service() {
    let shop = Shop::deploy("compress=true").await;
    let service = shop.cli.run(0, "service inspect shop_web").await;

    let misspelled = shop
        .cli
        .try_run(0, "route maintenance on shpo.example.com")
        .await;
    misspelled.expect_error("no route has the host");

    shop.cli
        .run(0, &format!("route maintenance on {HOST} --message Soon"))
        .await;
    assert_eq!(shop.wait_for("none", 503).await, "Soon\n");
    let status = shop.cli.command(0, "status").run().await.text();
    assert!(status.contains("peer route maintenance off"), "{status}");

    shop.cli
        .run(
            0,
            &format!("route maintenance on {HOST} --allow 127.0.0.0/8"),
        )
        .await;
    shop.wait_for("none", 200).await;
    shop.cli
        .run(0, &format!("route maintenance off {HOST}"))
        .await;
    assert_eq!(
        shop.cli.run(0, "route ls --format {{.State}}").await,
        "ready\n"
    );
    assert_eq!(shop.cli.run(0, "service inspect shop_web").await, service);
    shop.cli.demo.shutdown().await;
}
