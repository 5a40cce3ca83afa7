//! Tests of second deploys of a project, and of commands on its services.

use crate::support::cli::{CliHarness, PEER};

const QUICK: &str = "update_config: {monitor: 100ms}";

/// Writes the project `st` with these `services`, the volume `data`, and a network with a subnet.
fn write_project(cli: &CliHarness, services: &str) {
    let network = "{ipam: {config: [{subnet: 10.99.0.0/24}]}}";
    let objects = format!("volumes: {{data: {{}}}}, networks: {{default: {network}}}");
    cli.write_file(
        "compose.yaml",
        &format!("{{name: st, {objects}, services: {{{services}}}}}"),
    );
}

fn greeter(name: &str, keys: &str, deploy: &str) -> String {
    format!("{name}: {{image: 'demo/greeter:1', deploy: {{{QUICK}, {deploy}}}, {keys}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_the_cluster_cannot_apply_is_refused_by_the_plan() {
    let cli = CliHarness::start(PEER, 1).await;
    let volume = "volumes: ['data:/data']";
    write_project(&cli, &greeter("db", volume, ""));
    cli.run(0, "deploy").await;

    let address = "networks: {default: {ipv4_address: 10.99.0.2}}";
    for (service, expected) in [
        (
            greeter("db", volume, "replicas: 2"),
            "2 replicas would write to",
        ),
        (greeter("db", address, ""), "cannot apply the ipv4_address"),
    ] {
        write_project(&cli, &service);
        cli.try_run(0, "deploy --dry-run")
            .await
            .expect_error(expected);
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn search_for_volumes_affects_the_plan_but_no_refused_request() {
    let mut cli = CliHarness::start(PEER, 3).await;
    cli.run(0, "service create -d --name web demo/greeter:1")
        .await;

    // This node may have any volume, so each search ends with a binding.
    cli.demo.stop(2).await;

    let flags = "--mount-add source=files,target=/files --label-add peer.ports.80=listen=::1";
    cli.try_run(0, &format!("service update -d {flags} web"))
        .await
        .expect_error("peer.ports.80");
    assert!(!cli.run(0, "volume ls").await.contains("files"));

    write_project(&cli, &greeter("db", "volumes: ['data:/data']", ""));
    for command in ["deploy --ttl 1h --dry-run", "deploy --ttl 1h"] {
        let output = cli.try_run(0, command).await;
        output.expect_error("that --ttl would delete");
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_a_network_that_is_no_longer_internal_is_refused() {
    let cli = CliHarness::start(PEER, 1).await;
    let web = greeter("web", "", "");

    for network in ["name: back, internal: true", "name: other"] {
        let networks = format!("networks: {{default: {{{network}}}}}");
        let file = format!("{{name: st, {networks}, services: {{{web}}}}}");
        cli.write_file("compose.yaml", &file);
        cli.run(0, "deploy").await;
    }
    cli.run(0, "network rm back").await;
    cli.run(0, "network create --driver overlay back").await;

    let output = cli.try_run(0, "stack rollback st --to 1").await;

    output.expect_error("cannot apply internal: true");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_stack_with_the_name_of_a_service_is_refused() {
    let cli = CliHarness::start(PEER, 1).await;
    let services = [greeter("db", "", ""), greeter("st", "", "")];
    write_project(&cli, &services.join(", "));

    let output = cli.try_run(0, "deploy db --dry-run").await;
    output.expect_error("db is a service of this project");
    cli.run(0, "deploy st --dry-run").await;

    cli.run(0, "stack deploy -d -c compose.yaml db").await;
    cli.run(0, "deploy db --dry-run").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_removes_the_services_that_a_first_deploy_would_lack() {
    let cli = CliHarness::start(PEER, 1).await;
    let kept = [
        greeter("web", "", ""),
        greeter("debug", "profiles: [debug]", ""),
    ]
    .join(", ");
    write_project(&cli, &format!("{kept}, {}", greeter("old", "", "")));
    cli.run(0, "deploy --profile debug").await;

    write_project(&cli, &kept);
    let list = "stack services --format {{.Name}} st";
    cli.run(0, "deploy --prune=false").await;
    assert_eq!(cli.run(0, list).await, "st_debug\nst_old\nst_web\n");

    cli.run(0, "deploy").await;
    assert_eq!(cli.run(0, list).await, "st_web\n");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn command_on_the_volume_of_a_completed_script_does_not_repeat_it() {
    let cli = CliHarness::start(PEER, 1).await;
    write_project(
        &cli,
        "seed: {image: 'demo/job:1', restart: 'no', volumes: ['data:/data']}",
    );
    cli.run(0, "deploy").await;
    cli.wait_for_output(0, "service ls", |list| list.contains("0/1 (completed)"))
        .await;
    let tasks = cli.run(0, "service ps -q st_seed").await;

    cli.run(0, "run st_seed job").await;
    cli.run(0, "deploy").await;

    assert_eq!(cli.run(0, "service ps -q st_seed").await, tasks);
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_names_the_old_service_that_still_has_a_fixed_address() {
    let cli = CliHarness::start(PEER, 1).await;
    let address = "networks: {default: {ipv4_address: 10.99.0.2}}";
    write_project(&cli, &greeter("old", address, ""));
    cli.run(0, "deploy").await;

    write_project(&cli, &greeter("new", address, ""));
    cli.try_run(0, "deploy --prune=false")
        .await
        .expect_error("needs address 10.99.0.2 of st_old");
    cli.demo.shutdown().await;
}
