//! Tests of `peer env set`: what it changes, what it refuses, and what it stores.

use crate::support::cli::{CliCommand, CliHarness, PEER};
use serde_json::{Value, json};

/// `N` stands for the version of the files.
const PROJECT: &str = "\
name: shop
x-fast: &fast {update_config: {monitor: 100ms}, rollback_config: {monitor: 100ms}}
services:
  db:
    image: demo/greeter:N
    environment: {CACHE: '${CACHE:-1}'}
    volumes: ['data:/d']
    deploy: *fast
  web:
    image: demo/greeter:N
    environment: {L: '${LEVEL:-info}'}
    secrets: [key]
    deploy: *fast
  worker:
    image: demo/greeter:1
    environment: {L: '${LEVEL:-info}'}
    deploy: *fast
  migrate:
    image: demo/job:1
    command: migration N
    deploy: {mode: replicated-job}
secrets:
  key: {environment: KEY}
volumes:
  data:
";

async fn deploy(cli: &CliHarness, version: u32) {
    let text = PROJECT.replace(":N", &format!(":{version}"));
    cli.write_file("compose.yaml", &text.replace(" N", &format!(" {version}")));
    cli.run(0, "deploy").await;
}

async fn start() -> CliHarness {
    let cli = CliHarness::start(PEER, 1).await;
    cli.write_file(".env", "KEY=first");
    deploy(&cli, 1).await;
    cli
}

async fn service(cli: &CliHarness, key: &str) -> Value {
    cli.demo.get(0, &format!("/services/shop_{key}")).await
}

async fn container(cli: &CliHarness, key: &str) -> Value {
    service(cli, key).await["Spec"]["TaskTemplate"]["ContainerSpec"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn variable_leaves_alone_what_a_partial_rollback_has_kept() {
    let cli = start().await;
    deploy(&cli, 2).await;
    cli.try_run(0, "stack rollback shop").await;
    let db = service(&cli, "db").await["Spec"].clone();
    let migrate = service(&cli, "migrate").await["Version"].clone();
    assert_eq!(container(&cli, "db").await["Image"], "demo/greeter:2");

    for level in ["debug", "trace"] {
        cli.run(0, &format!("env set LEVEL={level}")).await;
    }

    assert_eq!(container(&cli, "web").await["Env"], json!(["L=trace"]));
    assert_eq!(service(&cli, "migrate").await["Version"], migrate);

    let refused = cli.try_run(0, "env set CACHE=2").await;
    refused.expect_error("shop_db uses these variables, but it runs the files of release 2");
    assert_eq!(service(&cli, "db").await["Spec"], db);
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn variable_keeps_the_changes_of_operators() {
    let cli = start().await;
    let update = "service update --image demo/greeter:2 --env-add A=b --replicas 2 shop_web";
    cli.run(0, update).await;
    cli.run(0, "service update --env-add CACHE=9 shop_db").await;
    cli.run(0, "service rm shop_worker").await;
    cli.run(
        0,
        "service create -d --name extra --label com.docker.stack.namespace=shop demo/greeter:1",
    )
    .await;

    cli.run(0, "env set LEVEL=debug").await;
    cli.run(0, "env set KEY=second").await;

    let web = container(&cli, "web").await;
    assert_eq!(web["Env"], json!(["A=b", "L=debug"]));
    assert_eq!(web["Image"], "demo/greeter:2");
    assert_eq!(web["Secrets"][0]["SecretName"], "shop_key.v2");
    let mode = service(&cli, "web").await["Spec"]["Mode"].clone();
    assert_eq!(mode["Replicated"]["Replicas"], 2);

    let names = cli.run(0, "service ls --format {{.Name}}").await;
    assert_eq!(names, "extra\nshop_db\nshop_migrate\nshop_web\n");

    let conflict = cli.try_run(0, "env set CACHE=2").await;
    conflict.expect_error("Env.CACHE, which another command has changed");
    assert_eq!(cli.run(0, "env ls -q").await, "KEY\nLEVEL\n");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_name_and_unknown_stack_need_force() {
    let cli = start().await;

    let misspelled = cli.try_run(0, "env set LEVLE=debug").await;
    misspelled.expect_error("do not use LEVLE");
    let unknown = cli.try_run(0, "env set --stack tpyo LEVEL=debug").await;
    unknown.expect_error("the cluster has no stack tpyo");
    assert_eq!(cli.run(0, "stack ls -q").await, "shop\n");

    cli.run(0, "env set --force LEVLE=debug").await;
    cli.run(0, "env unset LEVLE").await;
    cli.run(0, "env set --force --stack tpyo LEVEL=debug").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_reaches_the_service_exactly() {
    let cli = start().await;

    for value in [" a $B ${C} $$ \"d\" 'e' #f \\n = ", "one\r\n two \n\n"] {
        let mut set = cli.command(0, "env set");
        set.arg(format!("LEVEL={value}"))
            .run()
            .await
            .expect_success();
        assert_eq!(
            container(&cli, "web").await["Env"],
            json!([format!("L={value}")])
        );

        cli.write_file("value", value);
        let input = std::fs::File::open(cli.dir.path().join("value")).unwrap();
        let mut set = cli.command(0, "env set CACHE");
        set.stdin(input).run().await.expect_success();
        assert_eq!(
            container(&cli, "db").await["Env"],
            json!([format!("CACHE={value}")])
        );
    }

    let unchanged = cli.run(0, "deploy").await;
    assert!(unchanged.contains("has no changes"), "{unchanged}");
    cli.demo.shutdown().await;
}
