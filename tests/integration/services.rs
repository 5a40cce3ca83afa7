//! Tests of how the commands that wait for a service end.

use crate::support::cli::{CliHarness, PEER, RunningCommand};
use crate::support::{TIMEOUT, wait_until};
use tokio::time::timeout;

const QUICK: &str = "--update-monitor 500ms --rollback-monitor 500ms --no-resolve-image";

async fn update_state(cli: &CliHarness, service: &str) -> String {
    let args = format!("service inspect --format {{{{.UpdateStatus.State}}}} {service}");
    cli.run(0, &args).await.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn global_update_returns_after_last_node() {
    let cli = CliHarness::start(PEER, 3).await;
    let create = "service create --mode global --update-delay 1500ms --name web";
    cli.run(0, &format!("{create} {QUICK} demo/greeter:1"))
        .await;

    let update = "service update --no-resolve-image --image demo/greeter:2 web";
    let output = cli.run(1, update).await;

    assert!(output.contains("3 out of 3 tasks"), "{output}");
    assert!(!output.contains("out of 1 tasks"), "{output}");
    wait_until("node 0 has the result", async || {
        update_state(&cli, "web").await == "completed"
    })
    .await;
    let images = cli
        .run(
            1,
            "service ps --filter desired-state=running --format {{.Image}} web",
        )
        .await;
    assert_eq!(images, "demo/greeter:2\n".repeat(3));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_with_service_that_completes_is_deployed_and_updated() {
    let cli = CliHarness::start(PEER, 1).await;

    for release in [1, 2] {
        let file = format!(
            "services:
               migrate:
                 image: demo/job:1
                 environment: {{RELEASE: {release}}}
                 deploy: {{restart_policy: {{condition: on-failure}}}}
               web:
                 image: demo/greeter:{release}
                 deploy: {{update_config: {{monitor: 100ms}}}}"
        );
        cli.write_file("c.yml", &file);
        cli.run(
            0,
            "stack deploy --timeout 20s --rollback-on-failure -c c.yml st",
        )
        .await;

        let states = cli
            .run(0, "service ps --format {{.CurrentState}} st_migrate")
            .await;
        let completed = states.lines().filter(|line| line.starts_with("Complete"));
        assert_eq!(completed.count(), release, "{states}");
    }

    assert_eq!(update_state(&cli, "st_migrate").await, "completed");
    assert_eq!(update_state(&cli, "st_web").await, "completed");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_fails_when_tasks_fail_without_pausing_anything() {
    let cli = CliHarness::start(PEER, 1).await;

    let create = "service create --timeout 20s --no-resolve-image --restart-condition none";
    let failed = cli
        .try_run(0, &format!("{create} --name once demo/greeter:bad"))
        .await;
    failed
        .expect_error("service once did not converge: 1 out of 1 tasks failed: non-zero exit (1)");

    let create = "service create --update-failure-action continue --name web";
    cli.run(0, &format!("{create} {QUICK} demo/greeter:1"))
        .await;
    let update = "service update --timeout 20s --no-resolve-image --update-monitor 5s";
    let failed = cli
        .try_run(0, &format!("{update} --image demo/greeter:bad web"))
        .await;
    failed.expect_error("service web did not converge: 1 out of 1 tasks failed");
    assert_eq!(update_state(&cli, "web").await, "completed");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_without_change_fails_while_tasks_fail() {
    let cli = CliHarness::start(PEER, 1).await;
    let create = "service create --timeout 20s --no-resolve-image --restart-condition none";

    for (mode, error) in [
        ("replicated", "did not converge"),
        ("replicated-job", "job failed"),
    ] {
        let create = format!("{create} --mode {mode} --name {mode} demo/greeter:bad");
        cli.try_run(0, &create).await.expect_error(error);

        let update = format!("service update --timeout 20s {mode}");
        cli.try_run(0, &update).await.expect_error(error);
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_follows_scaling_and_fails_when_another_update_overtakes_it() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        &format!("service create {QUICK} --name web demo/greeter:1"),
    )
    .await;

    for (image, other_change, exit_code) in [
        ("demo/greeter:2", "--replicas 2", 0),
        ("demo/greeter:1", "--env-add A=1", 1),
    ] {
        // The monitor period keeps the update in progress until the other change shortens it.
        let update =
            format!("service update --no-resolve-image --update-monitor 1h --image {image} web");
        let mut first = RunningCommand::spawn(&mut cli.command(0, &update));
        first
            .wait_for_line("the progress", |line| line.starts_with("overall progress"))
            .await;

        cli.run(
            0,
            &format!("service update --update-monitor 100ms {other_change} web"),
        )
        .await;
        let status = timeout(TIMEOUT, first.child.wait()).await.unwrap().unwrap();
        assert_eq!(status.code(), Some(exit_code), "{other_change}");
    }

    let history = cli
        .run(0, "service history --format {{.Revision}}|{{.Note}} web")
        .await;
    assert!(
        history.starts_with("5|current\n4|superseded\n"),
        "{history}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_rollback_after_automatic_rollback_keeps_earlier_deploy() {
    let cli = CliHarness::start(PEER, 1).await;
    let deploy = async |api: &str, web: &str, monitor: &str| {
        let file = format!(
            "services:
               api:
                 image: demo/greeter:{api}
                 deploy: {{update_config: {{monitor: 100ms}}}}
               web:
                 image: demo/greeter:{web}
                 deploy:
                   update_config: {{monitor: {monitor}, failure_action: rollback}}
                   rollback_config: {{monitor: 100ms}}"
        );
        cli.write_file("c.yml", &file);
        cli.try_run(0, "stack deploy --resolve-image never -c c.yml st")
            .await
    };
    deploy("1", "1", "100ms").await.expect_success();
    deploy("2", "2", "100ms").await.expect_success();
    deploy("2", "bad", "30s").await.expect_error("rolled back");

    let status = cli.try_run(0, "status").await.text();
    assert!(status.contains("non-zero exit"), "{status}");

    let output = cli.try_run(0, "stack rollback st").await;

    assert!(output.success(), "{output:?}");
    assert!(output.text().contains("st_web has nothing to roll back"));
    assert_eq!(
        cli.demo.running_images("st_api", 1).await,
        ["demo/greeter:2"]
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dependency_without_eligible_node_fails_deploy() {
    let cli = CliHarness::start(PEER, 1).await;
    let file = "services:
          migrate:
            image: demo/job:1
            deploy: {mode: global-job, placement: {constraints: [node.labels.db==yes]}}
          web:
            image: demo/greeter:1
            depends_on: {migrate: {condition: service_completed_successfully}}";
    cli.write_file("c.yml", file);

    let output = cli
        .try_run(0, "stack deploy --timeout 20s -c c.yml st")
        .await;

    output.expect_error("st_migrate did not complete: no node meets its placement rules");
    assert!(!cli.run(0, "service ls").await.contains("st_web"));
    cli.demo.shutdown().await;
}
