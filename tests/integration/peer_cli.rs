//! Tests of `peer secret`, `peer config` and `peer stack` against in-process agents with the
//! built-in engine.

use crate::support::cli::{CliCommand, CliHarness, Output, PEER, command, docker};
use crate::support::wait_until;
use peer_core::view::TaskView;

async fn start(nodes: usize) -> CliHarness {
    CliHarness::start(PEER, nodes).await
}

/// Returns the content of the file `target` in each running task of the service.
async fn file_contents(
    cli: &CliHarness,
    service: &'static str,
    count: usize,
    target: &str,
) -> Vec<String> {
    let tasks = cli.demo.wait_for_running(service, count).await;
    let read = |task: &TaskView| {
        cli.demo
            .engine
            .file(task.task.id, target)
            .unwrap_or_default()
    };
    tasks
        .iter()
        .map(|task| String::from_utf8(read(task)).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn update_of_secret_or_config_reaches_only_its_services() {
    let cli = start(2).await;
    cli.write_file("token", "one");
    cli.write_file("motd", "hello\n");
    let id = cli
        .run(0, "secret create --label tier=front token token")
        .await;
    assert_eq!(id.trim().len(), 25, "{id}");

    let duplicate_error = cli.run_failing(0, "secret create token token").await;
    let expected = "error: secret token already exists\n\
                    hint: to change its content: peer secret update token FILE\n";
    assert_eq!(duplicate_error, expected);

    cli.run(1, "config create motd motd").await;

    assert!(
        cli.run_failing(0, "secret inspect nothing")
            .await
            .contains("no such secret: nothing")
    );

    let flags = "-q --update-monitor 100ms --rollback-monitor 100ms --update-order start-first";
    cli.run(
        0,
        &format!(
            "service create {flags} --name web --replicas 2 --secret token \
             --config source=motd,target=/etc/motd demo/greeter:1"
        ),
    )
    .await;
    cli.run(
        1,
        &format!(
            "service create {flags} --name api --secret source=token,target=/etc/key demo/greeter:1"
        ),
    )
    .await;
    cli.run(
        0,
        &format!("service create {flags} --name other demo/greeter:1"),
    )
    .await;
    let other_task = cli.demo.wait_for_running("other", 1).await[0].task.id;

    // One command on any node updates both services before it returns. The third service is not
    // restarted.
    cli.write_file("token", "two");
    let output = cli.run(1, "secret update -q token token").await;
    assert_eq!(output, "token.v2\n");
    assert_eq!(
        file_contents(&cli, "web", 2, "/run/secrets/token").await,
        ["two", "two"]
    );
    assert_eq!(file_contents(&cli, "api", 1, "/etc/key").await, ["two"]);
    assert_eq!(
        cli.demo.wait_for_running("other", 1).await[0].task.id,
        other_task
    );

    let in_use_error = cli.run_failing(0, "secret rm token.v2").await;
    assert!(
        in_use_error.contains("in use by the following services: ")
            && in_use_error.contains("api")
            && in_use_error.contains("web"),
        "{in_use_error}"
    );

    // The name of any version identifies the secret. New versions inherit the labels.
    cli.write_file("token", "three");
    for _ in 0..2 {
        assert_eq!(
            cli.run(0, "secret update -q token.v2 token").await,
            "token.v3\n",
            "identical content should create no version"
        );
    }
    assert_eq!(
        cli.run(0, "secret ls -q --filter label=tier=front")
            .await
            .lines()
            .count(),
        3
    );

    cli.run(0, "service rollback -q web").await;
    assert_eq!(
        file_contents(&cli, "web", 2, "/run/secrets/token").await,
        ["two", "two"],
        "the older version should still exist"
    );

    // The update also applies to services that still use an older version.
    cli.write_file("token", "four");
    cli.run(0, "secret update -q token token").await;
    assert_eq!(
        file_contents(&cli, "web", 2, "/run/secrets/token").await,
        ["four", "four"]
    );
    assert_eq!(file_contents(&cli, "api", 1, "/etc/key").await, ["four"]);

    cli.write_file("motd", "bye\n");
    assert_eq!(cli.run(0, "config update -q motd motd").await, "motd.v2\n");
    assert_eq!(
        file_contents(&cli, "web", 2, "/etc/motd").await,
        ["bye\n", "bye\n"]
    );

    cli.write_file("empty", "");
    assert!(
        cli.run_failing(0, "secret update token empty")
            .await
            .contains("larger than 0")
    );
    assert!(
        cli.run_failing(0, "secret update nothing token")
            .await
            .contains("no such secret: nothing")
    );

    cli.run(0, "service rm web api other").await;
    cli.run(0, "secret rm token").await;
    assert_eq!(
        cli.run(0, "secret update -q token token").await,
        "token.v4\n",
        "the newest version already has this content"
    );

    cli.write_file("token", "five");
    assert_eq!(
        cli.run(0, "secret update -q token token").await,
        "token.v5\n",
        "an update should work after the first version is removed"
    );

    cli.run(0, "secret rm token.v2 token.v3 token.v4 token.v5")
        .await;
    cli.run(0, "config rm motd motd.v2").await;
    cli.demo.shutdown().await;
}

const NO_CHANGES: &str = "warning: services.worker.build: left out, so nothing is built, \
    and the nodes pull the image from its registry\nno changes\n";

const STACK: &str = r"
services:
  web:
    image: demo/greeter:${TAG:-1}
    depends_on: [worker]
    networks: [front]
    secrets: [token]
    configs: [{source: motd, target: /etc/motd}]
    volumes: ['data:/data']
    deploy: {replicas: 2, labels: {peer.stateless: 'true'}, update_config: {monitor: 100ms, order: start-first},
             rollback_config: {monitor: 100ms}}
  worker:
    image: demo/greeter:1
    build: ./worker
    deploy: {mode: global, update_config: {monitor: 100ms}}
networks: {front: {}}
volumes: {data: {}}
secrets: {token: {file: ./token}}
configs: {motd: {file: ./motd}}
";

#[tokio::test(flavor = "multi_thread")]
async fn stack_supports_deploy_diff_rollback_and_remove() {
    let cli = start(2).await;
    cli.write_file("compose.yml", STACK);
    cli.write_file("token", "one");
    cli.write_file("motd", "hello");
    let deploy = "stack deploy --resolve-image never -c compose.yml st";
    assert_eq!(
        cli.run(1, "stack diff -c compose.yml st").await,
        "+ network st_front\n+ network st_default\n+ secret st_token\n+ config st_motd\n\
         + service st_worker\n+ service st_web\n"
    );

    let Output {
        code,
        stdout,
        stderr,
    } = cli.try_run(0, deploy).await;
    assert!(
        code == Some(0) && stderr.contains("services.worker.build: left out"),
        "{stderr}"
    );
    let network_warnings = stderr.matches("the cluster network is unavailable").count();
    assert_eq!(
        network_warnings, 1,
        "the warning should be printed once for all networks: {stderr}"
    );

    let position = |needle: &str| {
        stdout
            .find(needle)
            .unwrap_or_else(|| panic!("no {needle:?} in {stdout}"))
    };
    assert!(
        position("Creating service st_worker") < position("Creating service st_web"),
        "the dependency of web should be deployed first: {stdout}"
    );
    assert!(position("Creating service st_web") < position("st_web: converged"));

    assert_eq!(
        file_contents(&cli, "st_web", 2, "/run/secrets/token").await,
        ["one", "one"]
    );
    assert_eq!(
        file_contents(&cli, "st_web", 2, "/etc/motd").await,
        ["hello", "hello"]
    );

    assert!(cli.run(1, "stack ps st").await.contains("st_web.2"));
    assert!(
        cli.run_failing(1, "stack ps other")
            .await
            .contains("no such stack: other")
    );

    // Deploying the same file again replaces no task, and the diff is empty.
    let ids = |tasks: Vec<TaskView>| tasks.iter().map(|t| t.task.id).collect::<Vec<_>>();
    let before = ids(cli.demo.wait_for_running("st_web", 2).await);
    let Output {
        code,
        stdout,
        stderr,
    } = cli
        .try_run(
            1,
            "stack diff --exit-code --resolve-image never -c compose.yml st",
        )
        .await;
    assert_eq!(
        (code, stdout.as_str(), stderr.as_str()),
        (Some(0), "", NO_CHANGES),
        "an empty diff should write only to stderr"
    );

    let output = cli.run(1, deploy).await;
    assert!(
        output.contains("Unchanged service st_web")
            && output.contains("Unchanged service st_worker"),
        "{output}"
    );
    assert_eq!(ids(cli.demo.wait_for_running("st_web", 2).await), before);

    // A changed file and a changed secret cause one rollout, and one rollback reverts both.
    let workers = ids(cli.demo.wait_for_running("st_worker", 2).await);
    cli.write_file("compose.yml", &STACK.replace(":-1}", ":-2}"));
    cli.write_file("token", "two");
    let Output {
        code, stdout: diff, ..
    } = cli
        .try_run(0, "stack diff --exit-code -c compose.yml st")
        .await;
    assert!(code != Some(0), "{diff}");
    assert!(
        diff.starts_with(
            "~ secret st_token: content changed; replaces the tasks of st_web\n~ service st_web\n"
        ),
        "{diff}"
    );
    assert!(
        diff.contains("ContainerSpec.Image: \"demo/greeter:1\" -> \"demo/greeter:2\"")
            && !diff.contains("worker"),
        "{diff}"
    );

    cli.run(1, deploy).await;
    assert_eq!(
        cli.demo.running_images("st_web", 2).await,
        ["demo/greeter:2"; 2]
    );
    assert_eq!(
        file_contents(&cli, "st_web", 2, "/run/secrets/token").await,
        ["two", "two"]
    );

    cli.run(0, "stack rollback st").await;
    assert_eq!(
        cli.demo.running_images("st_web", 2).await,
        ["demo/greeter:1"; 2]
    );
    assert_eq!(
        file_contents(&cli, "st_web", 2, "/run/secrets/token").await,
        ["one", "one"]
    );
    assert_eq!(
        ids(cli.demo.wait_for_running("st_worker", 2).await),
        workers,
        "the rollback should skip the unchanged service"
    );

    // A failed deploy exits with an error and prints a hint.
    // The task must fail within the monitor period, also on a busy machine.
    let failing = STACK
        .replace("greeter:${TAG:-1}", "greeter:bad")
        .replace("100ms, order", "30s, order");
    cli.write_file("compose.yml", &failing);
    let paused = cli
        .run_failing(0, "stack deploy --resolve-image never -c compose.yml st")
        .await;
    assert!(
        paused.contains("service update paused") && paused.contains("hint: see task errors"),
        "{paused}"
    );

    cli.run(1, "stack rollback -q st").await;
    assert_eq!(
        cli.demo.running_images("st_web", 2).await,
        ["demo/greeter:1"; 2]
    );

    // A second rollback does not return to the failed revision.
    let Output {
        code,
        stdout,
        stderr,
    } = cli.try_run(1, "stack rollback -q st").await;
    assert_eq!((code, stdout.as_str()), (Some(0), ""));
    assert!(
        stderr.contains("service st_web has nothing to roll back: skipped; "),
        "{stderr}"
    );
    assert_eq!(
        cli.demo.running_images("st_web", 2).await,
        ["demo/greeter:1"; 2]
    );

    // With `--rollback-on-failure`, the deploy rolls back only what it changed.
    let Output {
        code,
        stdout,
        stderr,
    } = cli
        .try_run(
            0,
            "stack deploy -q --rollback-on-failure --resolve-image never -c compose.yml st",
        )
        .await;
    assert!(
        code != Some(0)
            && stderr.contains("error: st_web: service update paused")
            && stderr.contains(" (non-zero exit ("),
        "{stderr}"
    );
    assert!(
        stdout.contains("Updating service st_web\nRolling back service st_web\n"),
        "{stdout}"
    );
    assert_eq!(
        cli.demo.running_images("st_web", 2).await,
        ["demo/greeter:1"; 2]
    );

    cli.write_file(
        "compose.yml",
        &STACK.replace(
            "deploy: {mode",
            "deploy: {placement: {constraints: [nonsense]}, mode",
        ),
    );
    let Output { code, stdout, .. } = cli
        .try_run(
            0,
            "stack deploy -q --rollback-on-failure --resolve-image never -c compose.yml st",
        )
        .await;
    assert!(
        code != Some(0) && !stdout.contains("Rolling back"),
        "a deploy that changed nothing should not roll back: {stdout}"
    );

    cli.write_file(
        "compose.yml",
        &STACK.replace("image:", "imagge: x\n    image:"),
    );
    let unknown_key_error = cli.run_failing(0, "stack deploy -c compose.yml st").await;
    for name in ["web", "worker"] {
        assert!(
            unknown_key_error.contains(&format!(
                "error: services.{name}.imagge: unknown key; did you mean image?\n"
            )),
            "{unknown_key_error}"
        );
    }

    // Errors from the server also refer to the keys of the Compose file.
    let bad = "deploy: {placement: {constraints: [nonsense]}, mode";
    cli.write_file("compose.yml", &STACK.replace("deploy: {mode", bad));
    let error = cli
        .run_failing(0, "stack deploy --resolve-image never -c compose.yml st")
        .await;
    assert!(
        error.contains("error: services.worker.deploy.placement.constraints[0]: "),
        "{error}"
    );

    // A service that is no longer in the file is removed only with `--prune`.
    let without_worker = STACK.replace("    depends_on: [worker]\n", "");
    let without_worker = format!(
        "{}networks{}",
        without_worker.split("  worker:").next().unwrap(),
        STACK.split("\nnetworks").nth(1).unwrap()
    );
    cli.write_file("compose.yml", &without_worker);
    assert!(
        cli.run(0, "stack diff -c compose.yml st")
            .await
            .contains("- service st_worker")
    );

    cli.run(
        0,
        "stack deploy -q --prune=false --resolve-image never -c compose.yml st",
    )
    .await;
    assert_eq!(cli.demo.wait_for_running("st_worker", 2).await.len(), 2);

    cli.write_file(
        "compose.yml",
        &without_worker.replace(
            "{replicas: 2, ",
            "{placement: {constraints: [nonsense]}, replicas: 2, ",
        ),
    );
    cli.run_failing(
        0,
        "stack deploy -q --prune --rollback-on-failure --resolve-image never -c compose.yml st",
    )
    .await;
    assert_eq!(
        cli.demo.wait_for_running("st_worker", 2).await.len(),
        2,
        "a failed deploy must not prune services"
    );

    cli.write_file("compose.yml", &without_worker);
    let output = cli
        .run(
            0,
            "stack deploy -q --prune --resolve-image never -c compose.yml st",
        )
        .await;
    assert!(output.contains("Removing service st_worker"), "{output}");
    cli.demo.wait_for_running("st_worker", 0).await;

    cli.run(1, "stack rm st").await;
    for kind in ["service", "secret", "config", "stack"] {
        let args = if kind == "stack" {
            "stack ls --format {{.Name}}".to_owned()
        } else {
            format!("{kind} ls -q")
        };
        assert_eq!(cli.run(1, &args).await, "", "{kind}");
    }
    cli.demo.shutdown().await;
}

#[track_caller]
fn assert_lines_start_with(text: &str, prefixes: &[&str]) {
    assert_eq!(text.lines().count(), prefixes.len(), "{text}");
    for (line, prefix) in text.lines().zip(prefixes) {
        assert!(line.starts_with(prefix), "{text}");
    }
}

/// After two failed updates in a row, a rollback from the second to the first cannot succeed.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_broken_revision_fails_and_suggests_working_one() {
    let cli = start(2).await;
    let flags = "--update-monitor 300ms --rollback-monitor 300ms --no-resolve-image";
    cli.run(
        0,
        &format!("service create -q {flags} --name web --replicas 2 demo/greeter:1"),
    )
    .await;

    for image in ["bad", "none"] {
        let paused = cli
            .run_failing(
                0,
                &format!("service update --no-resolve-image --image demo/greeter:{image} web"),
            )
            .await;
        assert!(
            paused.contains("service update paused") && paused.contains("rollback --to 1 web"),
            "{paused}"
        );
        // The slot with the failed task runs the old version again.
        cli.demo.wait_for_running("web", 2).await;
    }

    let failed = cli.run_failing(1, "service rollback --to 2 web").await;
    assert!(
        failed.contains("service rollback paused")
            && failed.contains("peer service rollback --to 1 web"),
        "{failed}"
    );

    let history = cli
        .run(
            1,
            "service history --format {{.Revision}}|{{.Changes}}|{{.Note}} web",
        )
        .await;
    assert_lines_start_with(
        &history,
        &[
            "3|image|rolled back, failed: ",
            "2|image|current, rollback paused, failed: non-zero exit (1)",
            "1||still serving",
        ],
    );

    let output = cli.run(1, "service rollback --to 1 web").await;
    assert!(
        output.contains("2 out of 2 tasks") && output.contains("converged"),
        "{output}"
    );
    let history = cli
        .run(0, "service history --format {{.Revision}}|{{.Note}} web")
        .await;
    assert_lines_start_with(
        &history,
        &[
            "3|rolled back, failed: ",
            "2|rolled back, failed: non-zero exit (1)",
            "1|current, restored by rollback",
        ],
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_on_down_node_are_not_counted_and_show_reason() {
    let mut cli = start(3).await;
    cli.run(
        0,
        "service create -d --no-resolve-image --name web --replicas 6 demo/greeter:1",
    )
    .await;
    let third_node = cli.demo.query(2, |core| core.query().cluster().node).await;
    let lost = cli
        .demo
        .wait_for_running("web", 6)
        .await
        .iter()
        .filter(|t| t.task.node == Some(third_node))
        .count();
    assert!(lost > 0);

    cli.demo.kill(2).await;
    let down_suffix = format!(", {lost} on nodes that are down");
    wait_until("the lost tasks are replaced", async || {
        let status = cli.run(0, "status").await;
        // As soon as the node is reported as down, its tasks must not count as running.
        assert!(
            !status.contains("2 ready, 1 down") || status.contains(&down_suffix),
            "{status}"
        );
        if status.contains(&down_suffix) && status.contains("6 running") {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;

    let tasks = cli
        .run(
            1,
            "service ps --format {{.Node}}|{{.DesiredState}}|{{.Error}} web",
        )
        .await;
    let node3_tasks: Vec<&str> = tasks
        .lines()
        .filter(|line| line.starts_with("node3|"))
        .collect();
    assert_eq!(
        node3_tasks,
        vec!["node3|Shutdown|\"node node3 is down\""; lost],
        "{tasks}"
    );
    assert!(
        cli.run(1, "service ls --format {{.Replicas}}")
            .await
            .contains("6/6")
    );
    cli.demo.shutdown().await;
}

/// Returns the completions that bash offers for Tab at the end of `typed`.
async fn completions(cli: &CliHarness, node: usize, typed: &str) -> Vec<String> {
    const COMPLETION_SCRIPT: &str = r#"
        source <(peer completions bash)
        read -ra COMP_WORDS <<<"$1"; [[ $1 != *" " ]] || COMP_WORDS+=("")
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1)) COMP_TYPE=9
        _clap_complete_peer peer "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let binaries = std::path::Path::new(PEER).parent().unwrap().display();
    let mut shell = command("bash", cli.dir.path());
    shell.args(["-c", COMPLETION_SCRIPT, "bash", typed]);
    shell.env(
        "PATH",
        format!("{binaries}:{}", std::env::var("PATH").unwrap()),
    );
    shell.env(
        "PEER_HOST",
        format!("unix://{}", cli.demo.socket(node).display()),
    );

    let output = shell.run().await;
    assert!(output.stderr.is_empty(), "{typed}: {}", output.stderr);
    output.stdout.lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn shell_completion_offers_existing_names() {
    let cli = start(2).await;
    cli.write_file("token", "one");
    cli.run(0, "secret create token token").await;
    for name in ["web", "worker", "db"] {
        cli.run(
            0,
            &format!("service create -q --name {name} --replicas 0 demo/greeter:1"),
        )
        .await;
    }

    for (typed, names) in [
        ("peer service update w", &["web", "worker"][..]),
        ("peer service update --image x w", &["web", "worker"]),
        ("peer service scale d", &["db="]),
        ("peer service logs we", &["web"]),
        ("peer node update --availability dr", &["drain"]),
        ("peer secret rm ", &["token"]),
        // The first argument is a new name and has no completions. The second is a file.
        ("peer secret create to", &[""]),
        ("peer secret create new to", &["token"]),
        ("peer service update --secret-rm t", &["token"]),
        (
            "peer service create --mode ",
            &["replicated", "global", "replicated-job", "global-job"],
        ),
        ("peer service upd", &["update"]),
        (
            "peer service update --update-par",
            &["--update-parallelism"],
        ),
        ("peer config inspect --p", &["--pretty"]),
    ] {
        let actual = completions(&cli, 0, typed).await;
        assert_eq!(actual, names, "{typed}");
    }

    let nodes = completions(&cli, 1, "peer node inspect ").await;
    let listed = cli.run(0, "node ls --format {{.Hostname}}").await;
    assert_eq!(nodes, listed.lines().collect::<Vec<_>>());
}

/// Asserts that `peer` and `docker` print the same output, optionally with a `--format` value.
async fn assert_matches_docker(cli: &CliHarness, args: &str, format: Option<&str>) {
    let format_args: Vec<&str> = format
        .into_iter()
        .flat_map(|format| ["--format", format])
        .collect();
    let run_docker = async || {
        docker(cli.dir.path())
            .socket(&cli.demo.socket(0))
            .words(args)
            .args(&format_args)
            .run()
            .await
            .stdout
    };

    let mut expected = run_docker().await;
    loop {
        let actual = cli
            .command(0, args)
            .args(&format_args)
            .run()
            .await
            .expect_success();
        if actual == expected {
            return;
        }

        // Ages such as "1 second ago" can change between two commands. Only that excuses a
        // difference.
        let earlier = std::mem::replace(&mut expected, run_docker().await);
        if earlier == expected {
            assert_eq!(actual, expected, "{args} {format_args:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_and_peer_print_the_same_lists_and_objects() {
    let cli = start(2).await;
    cli.write_file("compose.yml", STACK);
    cli.write_file("token", "one");
    cli.write_file("motd", "hello\n");
    cli.run(0, "secret create --label tier=front token token")
        .await;
    cli.run(0, "config create motd motd").await;
    cli.run(0, "stack deploy --resolve-image never -c compose.yml st")
        .await;

    for args in [
        "secret ls",
        "config ls",
        "secret inspect --pretty token",
        "config inspect --pretty motd",
        "secret inspect token",
        "secret ls --filter name=to -q",
        "config ls --format {{.Name}}",
        "stack ls --format {{.Name}}:{{.Services}}",
        "stack services st",
        "stack services -q st",
    ] {
        assert_matches_docker(&cli, args, None).await;
    }

    for (args, format) in [
        ("secret ls", r"table {{.ID}}\t{{.Name}}"),
        ("config ls", r"table {{.Name}}\t{{.ID}}"),
        ("service ls", r"table {{.Name}}\t{{.Mode}}\t{{.Replicas}}"),
        (
            "node ls",
            r"table {{.Hostname}}\t{{.ManagerStatus}}\t{{.Status}}",
        ),
        (
            "node ls",
            concat!(
                r#"{{lower .Hostname}}|{{json .Status}}|{{printf "%-8s" .Availability}}|"#,
                r#"{{if eq .Status "Ready"}}up{{end}}"#
            ),
        ),
        (
            "secret ls",
            r#"{{.Name | upper}}: {{len .ID}}{{if .Labels}}, {{.Label "tier"}}{{end}}"#,
        ),
        (
            "secret inspect token",
            concat!(
                "{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}} {{end}}",
                r#"{{.Spec.Labels}} {{index .Spec.Labels "no"}}"#
            ),
        ),
    ] {
        assert_matches_docker(&cli, args, Some(format)).await;
    }
    cli.demo.shutdown().await;
}
