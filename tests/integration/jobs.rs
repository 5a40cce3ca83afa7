//! Tests of pre-start hooks, scheduled jobs and one-off commands through the CLI, against
//! in-process agents with the built-in engine.

use crate::support::cli::{CliCommand, CliHarness, PEER};
use crate::support::http;
use serde_json::Value;

const FAST: &str = "--update-monitor 100ms --rollback-monitor 100ms";
/// The built-in engine ignores commands, so the image decides the result of a step.
const GOOD_HOOK: &str = r#"--pre-start [{"image":"demo/job:1"}]"#;
const BAD_HOOK: &str = r#"--pre-start [{"image":"demo/greeter:bad"}]"#;

fn parse_lines(output: &str) -> Vec<Value> {
    let lines = output.lines();
    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Waits until `count` runs of `service` have succeeded, and returns those runs.
async fn wait_for_successes(cli: &CliHarness, service: &str, count: usize) -> Vec<Value> {
    let successes = |output: &str| {
        let mut runs = parse_lines(output);
        runs.retain(|run| run["State"] == "succeeded");
        runs
    };

    let args = format!("service runs --format json {service}");
    let output = cli
        .wait_for_output(0, &args, |output| successes(output).len() >= count)
        .await;
    successes(&output)
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_runs_before_first_task_and_its_failure_keeps_old_tasks() {
    let cli = CliHarness::start(PEER, 1).await;
    let create =
        format!("service create --name web --replicas 2 {FAST} {GOOD_HOOK} demo/greeter:1");
    cli.run(0, &create).await;

    let runs = parse_lines(&cli.run(0, "service runs --format json web").await);
    assert_eq!(runs.len(), 1, "{runs:?}");
    assert_eq!(runs[0]["Cause"], "pre_start");
    assert_eq!(runs[0]["State"], "succeeded");

    let time = |value: &Value| value.as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    let old_tasks = cli.demo.wait_for_running("web", 2).await;
    let tasks = http::get("/tasks")
        .send(&cli.demo.socket(0))
        .await
        .expect_json(200);
    let mut replicas = tasks.as_array().unwrap().clone();
    replicas.retain(|task| task["Status"]["State"] == "running");
    assert_eq!(replicas.len(), 2);
    for task in &replicas {
        assert!(
            time(&task["CreatedAt"]) >= time(&runs[0]["Finished"]),
            "{task}"
        );
    }

    let update = format!("service update {BAD_HOOK} --image demo/greeter:2 web");
    let output = cli.try_run(0, &update).await;
    assert_eq!(output.code, Some(1));
    for part in [
        "pre-start hook failed",
        "last output of the hook:\n  | ",
        "--run 2 web.pre-start",
    ] {
        assert!(output.stderr.contains(part), "{part:?}: {output:?}");
    }

    for view in cli.demo.wait_for_running("web", 2).await {
        assert!(old_tasks.iter().any(|old| old.task.id == view.task.id));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_job_runs_at_distinct_instants() {
    let cli = CliHarness::start(PEER, 1).await;
    let mut create = cli.command(0, "service create --name tick");
    create.args(["--schedule", "* * * * * *", "demo/job:1"]);
    let output = create.run().await.expect_success();
    assert!(output.contains("Job tick runs next at "), "{output}");
    assert!(!output.contains("complete"), "{output}");

    let runs = wait_for_successes(&cli, "tick", 2).await;
    assert_ne!(runs[0]["Scheduled"], runs[1]["Scheduled"]);
    assert_eq!(runs[0]["ExitCode"], 0);
    assert!(
        cli.run(0, "service ls")
            .await
            .contains("(schedule: * * * * * *)")
    );

    let update = "service update --schedule-timezone Mars/Olympus tick";
    cli.try_run(0, update)
        .await
        .expect_error("--schedule-timezone: ");
}

#[tokio::test(flavor = "multi_thread")]
async fn trigger_prints_output_and_exits_with_result() {
    let cli = CliHarness::start(PEER, 1).await;
    let create = "service create --name report --schedule @daily --schedule-suspend demo/job:1";
    cli.run(0, create).await;
    assert_eq!(cli.run(0, "service runs -q report").await, "");

    let output = cli.run(0, "service trigger report").await;
    assert_ne!(output, "");

    cli.run(0, "service update --image demo/greeter:bad report")
        .await;
    let failed = cli.try_run(0, "service trigger report").await;
    assert_eq!(failed.code, Some(1));
    failed.expect_error("run 2 of report: failed");
    assert!(cli.run(0, "service ls").await.contains("(last run failed)"));

    let events = "events --since 10m --until 0s -f type=run -f service=report --format {{.Action}}";
    let actions = cli
        .wait_for_output(0, events, |output| output.contains("failed"))
        .await;
    assert_eq!(actions.matches("succeeded").count(), 1, "{actions}");

    assert_eq!(
        cli.run(0, "service logs --raw --run 1 report").await,
        output
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn command_runs_without_replicas() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(0, "service create --name web --replicas 0 demo/job:1")
        .await;

    assert_eq!(cli.run(0, "run -d web greet").await, "web.run-1\n");
    let runs = wait_for_successes(&cli, "web", 1).await;
    assert_eq!(runs[0]["Cause"], "command");
    assert_ne!(cli.run(0, "service logs web.run-1").await, "");
    assert_ne!(cli.run(0, "run web greet").await, "");

    for args in [
        "run missing greet",
        "run web",
        "run --timeout soon web greet",
    ] {
        let output = cli.try_run(0, args).await;
        assert_eq!(output.code, Some(125), "{args}");
        assert_eq!(output.stdout, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_does_not_wait_for_run_of_scheduled_job() {
    let cli = CliHarness::start("docker", 1).await;

    for mode in ["replicated-job", "global-job"] {
        let options = format!("--name {mode} --mode {mode} --label peer.schedule=@yearly");
        cli.run(0, &format!("service create {options} demo/job:1"))
            .await;
        cli.run(0, &format!("service update --env-add A=1 {mode}"))
            .await;
        cli.run(0, &format!("service rollback {mode}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_stops_scheduled_run_and_command_only_by_its_name() {
    let cli = CliHarness::start(PEER, 1).await;
    let create = "service create --name report --schedule @daily --schedule-suspend demo/greeter:1";
    cli.run(0, create).await;
    cli.run(0, "run -d report greet").await;
    cli.run(0, "service trigger -d report").await;
    cli.wait_for_output(0, "service ps report", |output| output.contains("Running"))
        .await;

    let output = cli.run(0, "service cancel report").await;
    assert_eq!(output, "run 1 of report: cancelled by an operator\n");
    assert!(!cli.run(0, "service ps report").await.contains("Running"));

    let repeated = cli.try_run(0, "service cancel report").await;
    repeated.expect_error("name its job: report.run-1");
    cli.run(0, "service cancel report.run-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_hook_fails_update_and_keeps_old_tasks() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        &format!("service create --name web {FAST} demo/greeter:1"),
    )
    .await;

    let update = cli.try_run(
        0,
        "service update --pre-start hang --image demo/greeter:2 web",
    );
    let cancel = async {
        cli.wait_for_output(0, "service runs web", |output| output.contains("running"))
            .await;
        cli.run(0, "service cancel web").await;
    };
    let (output, ()) = tokio::join!(update, cancel);

    output.expect_error("cancelled by an operator");
    assert_eq!(cli.demo.running_images("web", 1).await, ["demo/greeter:1"]);
}

/// Writes a stack of a worker and of a service whose hook runs `hook_image`.
fn write_stack(cli: &CliHarness, release: u32, hook_image: &str) {
    let common = format!(
        "image: 'demo/greeter:1', environment: [RELEASE={release}], \
         deploy: {{update_config: {{monitor: 100ms}}, rollback_config: {{monitor: 100ms}}}}"
    );
    let web = format!("{{{common}, pre_start: [{{image: '{hook_image}'}}]}}");

    cli.write_file(
        "compose.yaml",
        &format!("services: {{web: {web}, worker: {{{common}}}}}"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_rollback_after_failed_hook_keeps_release_before_it() {
    let cli = CliHarness::start(PEER, 1).await;
    for release in [1, 2] {
        write_stack(&cli, release, "demo/job:1");
        cli.run(0, "deploy st").await;
    }
    write_stack(&cli, 3, "demo/greeter:bad");
    cli.run_failing(0, "deploy st").await;

    let output = cli.try_run(0, "stack rollback st").await;
    assert!(
        output.stderr.contains("st_web has nothing to roll back"),
        "{output:?}"
    );
    assert_eq!(output.expect_success(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_retry_of_deploy_names_what_is_not_rolled_back() {
    let cli = CliHarness::start(PEER, 1).await;
    write_stack(&cli, 1, "demo/greeter:bad");
    cli.run_failing(0, "deploy st").await;

    let retry = cli.try_run(0, "deploy st").await;
    assert!(
        retry.stderr.contains("not rolled back: st_web"),
        "{retry:?}"
    );
    retry.expect_error("see what failed with: peer service logs --run 2 st_web.pre-start");
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_behind_hanging_one_names_it_and_runs_after_its_cancellation() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        "service create -d --name web --pre-start hang demo/greeter:1",
    )
    .await;
    cli.wait_for_output(0, "service runs web", |output| output.contains("running"))
        .await;

    for command in ["service ls", "service ps web"] {
        let notes = cli.try_run(0, command).await.stderr;
        assert!(
            notes.contains("web waits for the pre-start hook"),
            "{notes}"
        );
    }

    cli.run(0, &format!("service update -d {GOOD_HOOK} web"))
        .await;
    assert!(
        cli.run(0, "service runs web")
            .await
            .contains("waits for run 1")
    );

    cli.run(0, "service cancel web").await;
    cli.demo.wait_for_running("web", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_stack_rollback_skips_job_without_deploy_stamp() {
    let cli = CliHarness::start(PEER, 1).await;
    let options = "--label com.docker.stack.namespace=st --schedule @yearly";
    cli.run(
        0,
        &format!("service create --name st_job {options} demo/job:1"),
    )
    .await;
    cli.run(0, "service update --env-add RELEASE=2 st_job")
        .await;

    assert!(
        cli.run(0, "stack rollback st")
            .await
            .contains("Rolling back")
    );
    assert_eq!(cli.run(0, "stack rollback st").await, "");
}
