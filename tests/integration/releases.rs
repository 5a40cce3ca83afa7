//! Tests of the commands for a stack's environments, variables, history and lifetime.

use crate::support::cli::{CliCommand, CliHarness, PEER};
use serde_json::Value;

/// The project `shop`. Its service has the version `TAG` and the variable `MESSAGE`.
pub const PROJECT: &str = "\
name: shop
services:
  web:
    image: demo/greeter:${TAG:-1}
    environment: ['MESSAGE=${MESSAGE:-none}']
    deploy:
      update_config: {monitor: 100ms}
      rollback_config: {monitor: 100ms}
      placement: {constraints: ['node.hostname==${NODE:-node1}']}
";

async fn start() -> CliHarness {
    let cli = CliHarness::start(PEER, 1).await;
    cli.write_file("compose.yaml", PROJECT);
    cli
}

/// Returns the image and the variables of the service `web`.
async fn web_of(cli: &CliHarness, stack: &str) -> String {
    let spec = ".Spec.TaskTemplate.ContainerSpec";
    let format = format!("{{{{{spec}.Image}}}} {{{{{spec}.Env}}}}");

    let mut inspect = cli.command(0, &format!("service inspect {stack}_web"));
    inspect.args(["--format", &format]);
    inspect.run().await.expect_success().trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn environment_has_its_own_stack_and_files() {
    let cli = start().await;
    cli.write_file(".env", "MESSAGE=development");
    cli.write_file(".env.staging", "TAG=2");
    let replicas = "services: {web: {deploy: {replicas: 2}}}";
    cli.write_file("compose.staging.yaml", replicas);

    cli.run(0, "deploy -e staging").await;

    let web = web_of(&cli, "shop-staging").await;
    assert_eq!(web, "demo/greeter:2 [MESSAGE=none]");
    let services = cli.run(0, "stack services -e staging").await;
    assert!(services.contains("2/2"), "{services}");

    let misspelled = cli.try_run(0, "deploy -e stagign").await;
    misspelled.expect_error("unknown environment");
    for forgotten in ["deploy", "env set MESSAGE=x"] {
        let refused = cli.try_run(0, forgotten).await;
        refused.expect_error("has the stack shop-staging, but no stack shop");
    }
    let ambiguous = cli.try_run(0, "stack rm -e staging shop").await.text();
    assert!(ambiguous.contains("cannot be used with"), "{ambiguous}");

    cli.run(0, "deploy shop").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_without_its_environment_needs_force() {
    let cli = start().await;
    cli.write_file("compose.production.yaml", "name: shop");
    cli.run(0, "deploy -e production").await;

    let forgotten = cli.try_run(0, "deploy").await;
    forgotten.expect_error("was deployed from compose.yaml, compose.production.yaml");

    cli.run(0, "deploy --force").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_apply_without_the_folder_and_are_never_printed() {
    let cli = start().await;
    let mut printed = cli.try_run(0, "env set MESSAGE=hunter1").await.text();
    printed += &cli.try_run(0, "deploy").await.text();
    let web = web_of(&cli, "shop").await;
    assert_eq!(web, "demo/greeter:1 [MESSAGE=hunter1]");

    std::fs::remove_file(cli.dir.path().join("compose.yaml")).unwrap();
    cli.write_file("value", "hunter2\n");
    let value = std::fs::File::open(cli.dir.path().join("value")).unwrap();
    let mut set = cli.command(0, "env set --stack shop MESSAGE");
    printed += &set.stdin(value).run().await.text();
    let web = web_of(&cli, "shop").await;
    assert_eq!(web, "demo/greeter:1 [MESSAGE=hunter2]");

    let names = cli.run(0, "env ls --stack shop").await;
    assert_eq!(names, "NAME\nMESSAGE\n");
    printed += &cli.run(0, "stack history --format json shop").await;
    assert!(!printed.contains("hunter"), "{printed}");

    cli.run(0, "env unset --stack shop MESSAGE").await;
    assert_eq!(web_of(&cli, "shop").await, "demo/greeter:1 [MESSAGE=none]");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_a_listed_release_keeps_the_current_variables() {
    let cli = start().await;
    for tag in [1, 2] {
        cli.write_file(".env", &format!("TAG={tag}"));
        cli.run(0, "deploy").await;
    }
    cli.run(0, "env set MESSAGE=new").await;

    cli.run(0, "stack rollback --to 1 shop").await;

    assert_eq!(web_of(&cli, "shop").await, "demo/greeter:1 [MESSAGE=new]");
    let list = "stack history --format {{.Release}}:{{.State}} shop";
    assert_eq!(
        cli.run(0, list).await,
        "1:succeeded\n2:succeeded\n3:succeeded\n4:succeeded\n"
    );

    let unknown = cli.try_run(0, "stack rollback --to 9 shop").await;
    unknown.expect_error("stack shop has no release 9");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_rolls_back_the_release_and_fails_its_deploy() {
    let cli = start().await;
    cli.run(0, "deploy").await;
    cli.write_file(".env", "TAG=2\nNODE=absent");

    let (deploy, cancel) = tokio::join!(cli.try_run(0, "deploy"), async {
        cli.wait_for_output(0, "service inspect shop_web", |it| it.contains("absent"))
            .await;
        cli.run(0, "stack cancel shop").await
    });

    assert!(cancel.contains("rolled back: shop_web"), "{cancel}");
    deploy.expect_error("release 2 of stack shop did not complete");
    assert_eq!(web_of(&cli, "shop").await, "demo/greeter:1 [MESSAGE=none]");

    let repeated = cli.try_run(0, "stack cancel shop").await;
    repeated.expect_error("no such active release");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_is_listed_with_its_expiry_and_then_removed() {
    let cli = start().await;
    let zero = cli.try_run(0, "deploy --ttl 0 pr-1").await;
    zero.expect_error("expected a duration above 0");

    cli.run(0, "deploy --ttl 3d pr-1").await;
    let listed = cli.run(0, "stack ls --format json").await;
    let stack: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(stack["Expires"], "in 3 days", "{stack}");

    // The lifetime can end before this deploy does.
    cli.try_run(0, "deploy -d --ttl 1s pr-1").await;
    cli.wait_for_output(0, "stack ls -q", str::is_empty).await;
    cli.demo.shutdown().await;
}
