//! Tests of the order of a stack's deploy, and of the images that it selects.

use crate::dashboard::client::{dashboard_link, post_action};
use crate::support::cli::{CliHarness, Output, PEER};
use peer_core::io::Request;
use peer_model::pushed_image::{ImageVersion, normalize_name};
use peer_model::time::WallTime;
use serde_json::{Value, json};

/// The keys of a service that converges quickly.
const QUICK: &str = "deploy: {update_config: {monitor: 100ms}}";
/// The keys of a service that never becomes healthy, and never fails.
const NEVER_HEALTHY: &str =
    "image: 'demo/greeter:sick', healthcheck: {test: x, start_period: 1h, interval: 1h}";
/// The keys of a service for which there is no node.
const UNPLACED: &str = "image: 'demo/greeter:1', deploy: {placement: {constraints: [node.id==x]}}";

/// Deploys `services` as the stack `name`.
async fn deploy(cli: &CliHarness, name: &str, flags: &str, services: &[String]) -> Output {
    let services = services.join(", ");
    cli.write_file(
        "c.yml",
        &format!("services: {{{services}}}\nvolumes: {{data: {{}}}}"),
    );
    let args = format!("stack deploy {flags} -c c.yml {name}");
    cli.try_run(0, &args).await
}

/// Returns a healthy service with the further `keys`.
fn greeter(name: &str, keys: &str) -> String {
    format!("{name}: {{image: 'demo/greeter:1', {QUICK}, {keys}}}")
}

/// Returns the service `web`, which depends on `db` with these `options`.
fn web_after_db(options: &str) -> String {
    greeter("web", &format!("depends_on: {{db: {{{options}}}}}"))
}

#[track_caller]
fn assert_order(output: &str, first: &str, second: &str) {
    let positions = output.find(first).zip(output.find(second));
    assert!(
        positions.is_some_and(|(first, second)| first < second),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn service_waits_only_for_its_own_dependencies() {
    let cli = CliHarness::start(PEER, 1).await;
    let services = [
        format!("a_sick: {{{NEVER_HEALTHY}}}"),
        format!("a_unplaced: {{{UNPLACED}}}"),
        "a_crashing: {image: 'demo/greeter:bad'}".to_owned(),
        greeter(
            "blocked",
            "depends_on: {a_unplaced: {condition: service_started}}",
        ),
        greeter("db", "healthcheck: {test: x, interval: 100ms}"),
        greeter("plain", "depends_on: [a_sick, a_unplaced, a_crashing]"),
        web_after_db("condition: service_healthy"),
    ];

    let output = deploy(&cli, "st", "--timeout 8s", &services).await;

    for name in ["st_plain", "st_web"] {
        let line = format!("Creating service {name}");
        assert!(output.stdout.contains(&line), "{output:?}");
    }
    assert!(!output.stdout.contains("st_blocked"), "{output:?}");
    output.expect_error("timed out waiting for st_a_unplaced to start: no suitable node");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_completes_before_its_dependent_is_deployed() {
    let cli = CliHarness::start(PEER, 1).await;

    for (release, flags) in [(1, "--timeout 20s"), (2, "--timeout 20s --detach")] {
        let env = format!("environment: {{RELEASE: {release}}}");
        let condition = "depends_on: {db: {condition: service_completed_successfully}}";
        let services = [
            format!("db: {{image: 'demo/job:1', restart: 'no', {env}, {QUICK}}}"),
            greeter("web", &format!("{env}, {condition}")),
        ];
        deploy(&cli, "st", flags, &services).await.expect_success();

        let states = cli
            .run(0, "service ps --format {{.CurrentState}} st_db")
            .await;
        assert_eq!(states.lines().count(), release, "{states}");
        assert!(states.starts_with("Complete"), "{states}");

        let list = cli.run(0, "service ls").await;
        assert!(list.contains("0/1 (completed)"), "{list}");
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_migration_runs_again_only_if_it_has_failed() {
    let cli = CliHarness::start(PEER, 1).await;

    for (stack, image, runs) in [("good", "demo/job:1", 1), ("bad", "demo/greeter:bad", 3)] {
        let services = [
            format!("db: {{image: '{image}', {QUICK}}}"),
            web_after_db("condition: service_completed_successfully"),
        ];
        for _ in 0..3 {
            deploy(&cli, stack, "--timeout 20s", &services).await;
        }

        let tasks = cli.run(0, &format!("service ps --quiet {stack}_db")).await;
        assert_eq!(tasks.lines().count(), runs, "{tasks}");
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_dependency_ends_the_deploy_unless_optional() {
    let cli = CliHarness::start(PEER, 1).await;
    let crashing = "db: {image: 'demo/greeter:bad', deploy: {restart_policy: {delay: 10ms}}}";
    let failing = "db: {image: 'demo/greeter:bad'}";

    for (stack, db, condition, goal) in [
        ("a", crashing, "service_healthy", "become healthy"),
        ("b", failing, "service_completed_successfully", "complete"),
    ] {
        let required = format!("condition: {condition}");
        let services = [db.to_owned(), web_after_db(&required)];
        let output = deploy(&cli, stack, "--timeout 20s", &services).await;
        assert!(!output.stdout.contains("_web"), "{output:?}");
        output.expect_error(&format!("because {stack}_db did not {goal}"));

        let optional = format!("{required}, required: false");
        let services = [db.to_owned(), web_after_db(&optional)];
        let output = deploy(&cli, stack, "--timeout 20s --detach", &services).await;
        assert!(output.stderr.contains("no longer waiting"), "{output:?}");
        assert!(output.expect_success().contains("_web"));
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_service_is_pruned_before_its_successor_takes_the_volume() {
    let cli = CliHarness::start(PEER, 1).await;
    let writer = |name: &str| [greeter(name, "volumes: ['data:/data']")];
    let flags = "--timeout 20s --prune";
    deploy(&cli, "st", flags, &writer("db"))
        .await
        .expect_success();

    let renamed = deploy(&cli, "st", flags, &writer("postgres")).await;
    assert_order(
        &renamed.expect_success(),
        "Removing service st_db",
        "Creating service st_postgres",
    );

    deploy(&cli, "st", "--detach", &writer("third"))
        .await
        .expect_error("would run the same program on volume st_data as st_postgres");

    let label = "deploy: {labels: {peer.volume.shared: 'true'}}";
    let shared = format!("third: {{image: 'demo/greeter:1', volumes: ['data:/data'], {label}}}");
    deploy(&cli, "st", "--detach", &[shared])
        .await
        .expect_error("--prune, which removes the old service first and keeps the volume's data");

    let other_path = [greeter("third", "volumes: ['data:/backup']")];
    let kept = deploy(&cli, "st", "--detach", &other_path).await;
    assert!(
        kept.stderr
            .contains("still uses volume st_data, which st_third needs"),
        "{kept:?}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_requested_rollback_repeats_completed_migration() {
    let cli = CliHarness::start(PEER, 1).await;
    let policy = "update_config: {monitor: 30s}, rollback_config: {monitor: 100ms}";
    let one_shot = "restart_policy: {condition: none}";

    for (stack, mode) in [("task", "replicated"), ("job", "replicated-job")] {
        let policy = if stack == "job" { "" } else { policy };
        let release = |image: &str| {
            let keys = format!("mode: {mode}, {one_shot}, {policy}");
            [format!("db: {{image: '{image}', deploy: {{{keys}}}}}")]
        };
        let old_runs = async || {
            let list = format!("service ps --format {{{{.Image}}}} {stack}_db");
            cli.run(0, &list).await.matches("demo/job:1").count()
        };
        let flags = "--timeout 20s --rollback-on-failure";
        deploy(&cli, stack, flags, &release("demo/job:1"))
            .await
            .expect_success();

        deploy(&cli, stack, flags, &release("demo/greeter:bad"))
            .await
            .expect_error(&format!("hint: not rolled back: {stack}_db (its earlier"));
        assert_eq!(old_runs().await, 1);

        let rollback = format!("stack rollback --timeout 20s {stack}");
        let output = cli.try_run(0, &rollback).await;
        assert!(
            output.stderr.contains("earlier revision again"),
            "{output:?}"
        );
        output.expect_success();
        assert_eq!(old_runs().await, 2);
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_rename_reports_that_pruned_service_is_not_restored() {
    let cli = CliHarness::start(PEER, 1).await;
    let volume = "volumes: ['data:/data']";
    deploy(&cli, "st", "--timeout 20s", &[greeter("web", volume)])
        .await
        .expect_success();

    let policy = "deploy: {restart_policy: {condition: none}}";
    let renamed = format!("front: {{image: 'demo/greeter:bad', {volume}, {policy}}}");
    let flags = "--quiet --timeout 20s --rollback-on-failure --prune";
    let output = deploy(&cli, "st", flags, &[renamed]).await;

    let stderr = &output.stderr;
    assert_eq!(stderr.matches("did not converge").count(), 1, "{stderr}");
    assert!(stderr.contains("--prune has removed: st_web;"), "{stderr}");
    output.expect_error("hint: not rolled back: st_front (new);");

    cli.try_run(0, "stack rollback st")
        .await
        .expect_error("no service was rolled back");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_service_with_port_is_refused_before_any_change() {
    let cli = CliHarness::start(PEER, 1).await;
    let server = |name: &str| [format!("{name}: {{{UNPLACED}, ports: ['18473:80']}}")];
    deploy(&cli, "st", "--detach", &server("web"))
        .await
        .expect_success();

    let refused = deploy(&cli, "st", "--detach", &server("front")).await;
    assert!(refused.stdout.is_empty(), "{refused:?}");
    refused.expect_error("Nothing was changed.\nerror: service st_front needs port 18473/tcp");

    let diff = cli.try_run(0, "stack diff -c c.yml st").await;
    assert!(
        diff.stderr.contains("without --prune is refused"),
        "{diff:?}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_and_diff_print_only_json_and_have_distinct_exit_codes() {
    let cli = CliHarness::start(PEER, 1).await;
    let parse = |output: &Output| serde_json::from_str::<Value>(&output.stdout).unwrap();
    let flags = "--timeout 20s --format json";
    let with_canary = |tag: u32| {
        let keys = "update_config: {monitor: 100ms}, labels: {peer.canary: '20:manual'}";
        [format!(
            "web: {{image: 'demo/greeter:{tag}', deploy: {{{keys}}}}}"
        )]
    };

    let created = parse(&deploy(&cli, "st", flags, &with_canary(1)).await);
    assert_eq!(created["Succeeded"], true, "{created}");
    assert_eq!(created["Changes"][1], "created service st_web");
    assert_eq!(created["Services"][0]["State"], "converged");

    let unchanged = deploy(&cli, "st", "--quiet --timeout 20s", &with_canary(1)).await;
    assert_eq!(unchanged.expect_success(), "");

    let waiting = parse(&deploy(&cli, "st", flags, &with_canary(2)).await);
    assert_eq!(waiting["Services"][0]["State"], "waiting_for_promotion");

    let diff = "stack diff --exit-code --format json -c c.yml st";
    cli.write_file("c.yml", &format!("services: {{{}}}", with_canary(1)[0]));
    let changed = cli.try_run(0, diff).await;
    assert_eq!(changed.code, Some(1));
    let change = &parse(&changed)["Changes"][0];
    assert_eq!(change["Action"], "update");
    assert!(change["Differences"][0]["Path"].is_string(), "{change}");

    let invalid = deploy(&cli, "st", flags, &[greeter("web", "colour: red")]).await;
    assert_eq!(invalid.code, Some(1));
    assert_eq!(parse(&invalid)["Succeeded"], false);
    assert_eq!(cli.try_run(0, diff).await.code, Some(1));
    cli.demo.shutdown().await;
}

/// Records a push of `demo/greeter:1`, and returns the image's id.
async fn push(cli: &CliHarness, digit: &str) -> String {
    let id = format!("sha256:{}", digit.repeat(64));
    let agent = cli.demo.agent(0).unwrap();
    let request = Request::PushImage {
        name: normalize_name("demo/greeter:1"),
        version: ImageVersion {
            id: id.clone(),
            size: 1,
            os: "linux".to_owned(),
            arch: "amd64".to_owned(),
            pushed: WallTime(1),
            nodes: [agent.node].into(),
        },
    };
    agent.handle.request(request).await.unwrap();
    id
}

#[tokio::test(flavor = "multi_thread")]
async fn diff_and_dashboard_find_new_image_under_the_same_tag() {
    let cli = CliHarness::start(PEER, 1).await;
    let diff = "stack diff --exit-code -c c.yml st";
    push(&cli, "1").await;
    let services = [greeter("web", "user: u")];
    deploy(&cli, "st", "--detach", &services)
        .await
        .expect_success();
    assert_eq!(cli.run(0, diff).await, "");

    let id = push(&cli, "2").await;
    let changed = cli.try_run(0, diff).await;
    assert!(
        !changed.success() && changed.stdout.contains(&id),
        "{changed:?}"
    );

    let services = cli.query(0, |core| core.query().services()).await;
    let service = services[0].service.id;
    let (addr, token) = dashboard_link(&cli.demo, 0);
    let update = json!({"action": "update-image", "service": service, "image": "demo/greeter:1"});
    post_action(addr, &token, update).await.expect_json(200);

    let inspected = cli.run(0, "service inspect st_web").await;
    assert!(inspected.contains(&id), "{inspected}");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_warns_that_it_resumes_a_suspended_job() {
    let cli = CliHarness::start(PEER, 1).await;
    let schedule = "mode: replicated-job, labels: {peer.schedule: '0 0 29 2 *'}";
    let services = [format!(
        "job: {{image: 'demo/greeter:1', deploy: {{{schedule}}}}}"
    )];
    deploy(&cli, "st", "-d", &services).await;
    cli.run(0, "service update -d --schedule-suspend st_job")
        .await;

    let output = deploy(&cli, "st", "-d", &services).await;

    assert!(output.stderr.contains("suspended job st_job"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_fails_only_for_addresses_of_other_stacks() {
    let cli = CliHarness::start(PEER, 1).await;
    let ports = format!("ports: ['{}:5000']", crate::support::free_port());
    deploy(&cli, "first", "-d", &[greeter("web", &ports)]).await;

    for (stack, is_refused) in [("first", false), ("second", true)] {
        let output = cli
            .try_run(0, &format!("deploy --dry-run -c c.yml {stack}"))
            .await;

        assert_eq!(output.code, Some(i32::from(is_refused)));
        assert_eq!(
            output.stderr.contains("first_web has it"),
            is_refused,
            "{output:?}"
        );
    }
}
