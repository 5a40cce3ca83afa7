//! Tests of the order of a stack's deploy, and of the images that it selects.

use crate::dashboard::client::{dashboard_link, post_action};
use crate::support::cli::{CliCommand, CliHarness, Output, PEER};
use peer_core::io::Request;
use peer_model::images::pushed::{ImageVersion, normalize_name};
use peer_model::time::WallTime;
use serde_json::{Value, json};

/// The keys of a service that converges quickly.
const QUICK: &str = "deploy: {update_config: {monitor: 100ms}, rollback_config: {monitor: 100ms}}";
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
    output.expect_error("st_blocked was not deployed: it was waiting for st_a_unplaced to start");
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

        // In the first stack, the backoff of the failed task has grown.
        let stack = &format!("{stack}2");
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
        .expect_error("no longer in the files: st_postgres");

    let label = "deploy: {labels: {peer.volume.shared: 'true'}}";
    let shared = format!("third: {{image: 'demo/greeter:1', volumes: ['data:/data'], {label}}}");
    deploy(&cli, "st", "--detach --prune=false", &[shared])
        .await
        .expect_error("--prune, which removes the old service first and keeps the volume's data");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_that_would_start_without_its_data_is_refused_before_any_change() {
    let cli = CliHarness::start(PEER, 1).await;
    deploy(&cli, "st", "--timeout 20s", &[greeter("db", "")])
        .await
        .expect_success();
    std::fs::write(cli.dir.path().join("empty.tar"), [0; 1024]).unwrap();
    cli.run(0, "volume import st_db.anonymous.data empty.tar")
        .await;

    for (service, expected) in [
        (
            greeter("postgres", ""),
            "--node node1 st_postgres.anonymous.data -",
        ),
        (
            greeter("db", "volumes: ['data:/data']"),
            "--node node1 st_data -",
        ),
    ] {
        let output = deploy(&cli, "st", "--prune", &[service]).await;
        assert_eq!(output.stdout, "");
        output.expect_error(expected);
    }

    let external = "services: {db: {image: 'demo/greeter:1', volumes: ['typo:/d']}}\n\
                    volumes: {typo: {external: true}}";
    std::fs::write(cli.dir.path().join("compose.yaml"), external).unwrap();
    cli.try_run(0, "deploy --dry-run other")
        .await
        .expect_error("no reachable node has it");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_a_stack_does_not_repeat_completed_migration() {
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
        cli.try_run(0, &rollback)
            .await
            .expect_error(&format!("anyway: peer service rollback {stack}_db"));
        assert_eq!(old_runs().await, 1);
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_rename_names_the_rollback_that_restores_the_pruned_service() {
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
    assert!(
        stderr.contains("the deploy has removed st_web:"),
        "{stderr}"
    );
    output.expect_error("hint: not rolled back: st_front (new);");

    cli.run(0, "stack rollback st").await;
    let names = cli.run(0, "stack services --format {{.Name}} st").await;
    assert_eq!(names, "st_web\n");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renamed_service_with_port_is_refused_before_any_change() {
    let cli = CliHarness::start(PEER, 1).await;
    let port = crate::support::free_port();
    let server = |name: &str| [format!("{name}: {{{UNPLACED}, ports: ['{port}:80']}}")];
    deploy(&cli, "st", "--detach", &server("web"))
        .await
        .expect_success();

    let refused = deploy(&cli, "st", "--detach --prune=false", &server("front")).await;
    assert!(refused.stdout.is_empty(), "{refused:?}");
    refused.expect_error(&format!(
        "Nothing was changed.\nerror: service st_front needs port {port}/tcp"
    ));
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
    let agent = cli.demo.agent(0);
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

    let services = cli.demo.query(0, |core| core.query().services()).await;
    let service = services[0].service.id;
    let (addr, token) = dashboard_link(&cli.demo, 0);
    let update = json!({"action": "update-image", "service": service, "image": "demo/greeter:1"});
    post_action(addr, &token, update).await.expect_json(200);

    let inspected = cli.run(0, "service inspect st_web").await;
    assert!(inspected.contains(&id), "{inspected}");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_and_rollback_keep_a_job_suspended() {
    let cli = CliHarness::start(PEER, 1).await;
    let schedule = "mode: replicated-job, labels: {peer.schedule: '0 0 29 2 *'}";
    let services = [format!(
        "job: {{image: 'demo/greeter:1', deploy: {{{schedule}}}}}"
    )];
    deploy(&cli, "st", "-d", &services).await;
    cli.run(0, "service update -d --schedule-suspend st_job")
        .await;

    let output = deploy(&cli, "st", "-d", &services).await;
    assert!(
        output.stderr.contains("st_job stays suspended"),
        "{output:?}"
    );
    cli.run_failing(0, "stack rollback -d st").await;

    let labels = cli
        .run(0, "service inspect --format {{.Spec.Labels}} st_job")
        .await;
    assert!(labels.contains("peer.schedule.suspend:true"), "{labels}");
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
            output
                .stderr
                .contains("already in use by service 'first_web'"),
            is_refused,
            "{output:?}"
        );
    }
}

async fn image_of(cli: &CliHarness, service: &str) -> String {
    let field = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    let image = cli
        .run(0, &format!("service inspect --format {field} {service}"))
        .await;
    image.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_a_stack_keeps_new_image_of_service_with_volume() {
    let cli = CliHarness::start(PEER, 1).await;
    let flags = "--timeout 30s --rollback-on-failure";
    let release = |tag: u32, migration: &str| {
        let image = format!("image: 'demo/greeter:{tag}'");
        let after_db = "depends_on: {db: {condition: service_healthy}}";
        let policies = "update_config: {monitor: 100ms}, rollback_config: {monitor: 100ms}";
        [
            format!("db: {{{image}, volumes: ['data:/data'], {QUICK}}}"),
            format!("web: {{{image}, deploy: {{{policies}}}}}"),
            format!(
                "work: {{image: '{migration}', deploy: {{mode: replicated-job, \
                     restart_policy: {{condition: none}}}}, {after_db}}}"
            ),
        ]
    };
    deploy(&cli, "st", flags, &release(1, "demo/job:1"))
        .await
        .expect_success();

    deploy(&cli, "st", flags, &release(2, "demo/greeter:bad"))
        .await
        .expect_error("st_db (its new image may have upgraded");
    assert_eq!(image_of(&cli, "st_web").await, "demo/greeter:1");

    cli.try_run(0, "stack rollback st")
        .await
        .expect_error("st_db was not rolled back");
    assert_eq!(image_of(&cli, "st_db").await, "demo/greeter:2");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_fails_if_a_converged_service_changes_before_its_end() {
    let cli = CliHarness::start(PEER, 1).await;
    let flags = "--timeout 30s";
    let api = [greeter("api", "user: u")];
    deploy(&cli, "st", flags, &api).await.expect_success();

    // The deploy finds `api` converged, and then waits for `web`.
    let [api] = api;
    let services = [api, format!("web: {{{UNPLACED}}}")];

    let (output, ()) = tokio::join!(deploy(&cli, "st", flags, &services), async {
        cli.wait_for_output(0, "service ps st_web", |text| {
            text.contains("no suitable node")
        })
        .await;
        cli.run(0, "service update -d --user other st_api").await;
    });

    output.expect_error("another command has changed or removed service st_api");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_change_is_refused_before_any_write() {
    let cli = CliHarness::start(PEER, 1).await;
    let web = greeter("web", "environment: [TEST_KEY]");
    let file = format!("services: {{{web}}}");
    cli.write_file("c.yml", &file);
    let mut with_key = cli.command(0, "stack deploy -d -c c.yml st");
    with_key.env("TEST_KEY", "1").run().await.expect_success();
    cli.run(0, "network settings --encryption off").await;

    let other = greeter("other", "user: u");
    let network = |keys: &str| format!("services: {{{other}}}\nnetworks: {{default: {{{keys}}}}}");
    let misspelled = "z: {image: x, deploy: {labels: {peer.ports.80: listen=127.0.0.1}}}";
    for (file, expected) in [
        (file, "the variable TEST_KEY is not set"),
        (network("internal: true"), "cannot apply internal: true"),
        (
            network("driver_opts: {encrypted: ''}"),
            "does not encrypt traffic",
        ),
        (
            format!("services: {{{other}, {misspelled}}}"),
            "peer.ports.80",
        ),
        ("services: {}".to_owned(), "would remove all"),
    ] {
        cli.write_file("c.yml", &file);

        let output = cli.try_run(0, "stack deploy -d --prune -c c.yml st").await;

        assert_eq!(output.stdout, "", "{file}");
        output.expect_error(expected);
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_says_that_database_port_is_private() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.write_file("c.yml", "services: {db: {image: x, ports: ['6379:6379']}}");

    let plan = cli.run(0, "deploy --dry-run -c c.yml st").await;

    assert!(
        plan.contains("st_db: port 6379:6379 opens only on 127.0.0.1"),
        "{plan}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_with_volume_follows_moved_tag_only_on_request() {
    let cli = CliHarness::start(PEER, 1).await;
    let first = push(&cli, "1").await;
    deploy(
        &cli,
        "st",
        "--timeout 30s",
        &[greeter("db", "volumes: ['data:/data']")],
    )
    .await
    .expect_success();
    let second = push(&cli, "2").await;

    for (command, expected) in [
        ("stack deploy", &first),
        ("deploy", &first),
        ("deploy --resolve-image always", &second),
    ] {
        cli.run(0, &format!("{command} -d -c c.yml st")).await;
        assert!(
            image_of(&cli, "st_db").await.ends_with(expected),
            "{command}"
        );
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn project_binds_the_volumes_of_a_later_service_to_one_node() {
    let cli = CliHarness::start(PEER, 3).await;
    let services = [
        greeter("db", "volumes: ['data:/data']"),
        greeter("web", "volumes: ['uploads:/uploads']"),
        greeter("certbot", "volumes: ['certs:/certs']"),
        greeter(
            "backup",
            "depends_on: [db, web, certbot], \
             volumes: ['data:/a:ro', 'uploads:/b:ro', 'certs:/c:ro']",
        ),
    ];
    let volumes = "volumes: {data: , uploads: , certs: }";
    let services = services.join(", ");
    cli.write_file("c.yml", &format!("services: {{{services}}}\n{volumes}"));

    let output = cli.try_run(0, "deploy --timeout 30s -c c.yml st").await;

    assert!(output.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn project_runs_a_script_without_restart_once() {
    let cli = CliHarness::start(PEER, 1).await;
    let db = greeter("db", "");
    let seed = "seed: {image: 'demo/job:1', command: seed, depends_on: [db]}";
    let web = greeter("web", "depends_on: [seed]");
    cli.write_file("c.yml", &format!("services: {{{db}, {seed}, {web}}}"));

    cli.run(0, "deploy --timeout 30s -c c.yml st").await;

    cli.wait_for_output(0, "service ls", |list| list.contains("0/1 (completed)"))
        .await;
    cli.demo.shutdown().await;
}
