//! Tests of the unmodified Docker CLI against in-process agents with the built-in engine.
//!
//! They cover stacks, networks, secrets, configs, jobs and logs, through any node.

use crate::support::cli::{CliHarness, Output, RunningCommand};
use crate::support::require_program;
use peer_core::Core;

async fn start(nodes: usize) -> CliHarness {
    require_program("docker");
    CliHarness::start("docker", nodes).await
}

const STACK: &str = r"
services:
  web:
    image: demo/greeter:1
    networks: [front]
    secrets: [token, {source: token, target: /etc/token, uid: '5', mode: 0400}]
    configs: [{source: motd, target: /etc/motd}]
    volumes: ['data:/data']
    deploy: {replicas: 3, labels: {peer.stateless: 'true'}, update_config: {monitor: 100ms, order: start-first},
             rollback_config: {monitor: 100ms}}
  worker:
    image: demo/greeter:1
    networks: [front, back]
    deploy: {mode: global}
networks: {front: {}, back: {internal: true}}
volumes: {data: {}}
secrets: {token: {file: ./token}}
configs: {motd: {file: ./motd}}
";

#[tokio::test(flavor = "multi_thread")]
async fn stack_deploy_update_and_remove_leave_no_objects() {
    let cli = start(3).await;
    cli.write_file("compose.yml", STACK);
    cli.write_file("token", "hunter2");
    cli.write_file("motd", "hello");
    cli.run(
        0,
        "stack deploy --detach=false --resolve-image never -c compose.yml st",
    )
    .await;

    // Every task has its files, including tasks on nodes that received them by replication.
    for task in cli.demo.wait_for_running("st_web", 3).await {
        let file = |target: &str| cli.demo.engine.file(task.task.id, target);
        assert_eq!(
            file("/run/secrets/token").as_deref(),
            Some(b"hunter2".as_slice())
        );
        assert_eq!(file("/etc/token").as_deref(), Some(b"hunter2".as_slice()));
        assert_eq!(file("/etc/motd").as_deref(), Some(b"hello".as_slice()));
    }
    for task in cli.demo.wait_for_running("st_worker", 3).await {
        assert_eq!(
            cli.demo.engine.file(task.task.id, "/run/secrets/token"),
            None,
            "the service references no secret"
        );
    }

    // No node stores the secret in plain text or base64.
    for (index, config) in cli.demo.configs.iter().enumerate() {
        let state = config.data_dir.join("state.redb");
        let bytes =
            std::fs::read(&state).unwrap_or_else(|error| panic!("{}: {error}", state.display()));
        let contains = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
        assert!(
            contains(b"st_token") && !contains(b"hunter2") && !contains(b"aHVudGVyMg"),
            "node {index}"
        );
    }

    let services = cli
        .wait_for_output(1, "stack services st", |text| text.contains("3/3"))
        .await;
    assert!(
        services.contains("st_web") && services.contains("st_worker"),
        "{services}"
    );
    assert!(cli.run(1, "stack ps st").await.contains("st_web.3"));
    assert!(cli.run(1, "stack ls").await.contains("st"));

    for (kind, name) in [
        ("secret", "st_token"),
        ("config", "st_motd"),
        ("network", "st_front"),
    ] {
        assert!(
            cli.run_failing(1, &format!("{kind} rm {name}"))
                .await
                .contains("in use by"),
            "{kind}"
        );
    }

    // Deploying the changed file through another node starts a rollout.
    cli.write_file(
        "compose.yml",
        &STACK.replace(
            "demo/greeter:1\n    networks: [front]\n",
            "demo/greeter:2\n    networks: [front]\n",
        ),
    );
    cli.run(
        2,
        "stack deploy --detach=false --resolve-image never -c compose.yml st",
    )
    .await;
    assert_eq!(
        cli.demo.running_images("st_web", 3).await,
        ["demo/greeter:2"; 3]
    );

    cli.run(1, "service rollback st_web").await;
    assert_eq!(
        cli.demo.running_images("st_web", 3).await,
        ["demo/greeter:1"; 3]
    );

    cli.run(0, "stack rm st").await;
    for kind in ["service", "secret", "config"] {
        cli.wait_for_output(1, &format!("{kind} ls -q"), str::is_empty)
            .await;
    }
    cli.wait_for_output(1, "network ls --format {{.Name}}", |names| {
        names == "ingress\n"
    })
    .await;

    // The name of a removed secret can be reused with different content.
    cli.write_file("token", "another");
    cli.run(1, "secret create st_token token").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_completes_once_and_reruns_on_update() {
    let cli = start(3).await;
    // The CLI waits for completion, using the counts in the service and its tasks.
    let output = cli
        .run(
            0,
            "service create --mode replicated-job --replicas 5 --max-concurrent 2 \
             --name five demo/job:1",
        )
        .await;
    assert!(output.contains("job complete"), "{output}");

    let output = cli
        .run(1, "service create --mode global-job --name each demo/job:1")
        .await;
    assert!(output.contains("job complete"), "{output}");

    let list_command = "service ls --format {{.Name}}|{{.Mode}}|{{.Replicas}}";
    cli.wait_for_output(2, list_command, |text| {
        text.contains("five|replicated job|0/2 (5/5 completed)")
    })
    .await;
    cli.wait_for_output(2, list_command, |text| {
        text.contains("each|global job|0/0 (3/3 completed)")
    })
    .await;

    let task_ids = async |service: &str| {
        let tasks = cli
            .run(
                0,
                &format!(
                    "service ps --no-trunc --format {{{{.ID}}}}|{{{{.DesiredState}}}} {service}"
                ),
            )
            .await;
        tasks
            .lines()
            .map(str::to_owned)
            .collect::<std::collections::BTreeSet<_>>()
    };

    let first = task_ids("five").await;
    assert_eq!(first.len(), 5, "{first:?}");
    assert!(
        first.iter().all(|task| task.ends_with("|Complete")),
        "{first:?}"
    );

    // As in Swarm, every update runs the job again, even one that changes nothing.
    let output = cli.run(2, "service update --label-rm nothing five").await;
    assert!(output.contains("job complete"), "{output}");
    let second = task_ids("five").await;
    assert!(
        second.len() == 10 && second.is_superset(&first),
        "{first:?} {second:?}"
    );

    let output = cli.run(2, "service rollback five").await;
    assert!(output.contains("job complete"), "{output}");
    cli.run(0, "service rm five each").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_references_must_exist_and_block_removal() {
    let cli = start(1).await;
    cli.write_file("x", "x");

    let error = cli
        .run_failing(0, "service create --secret nothing demo/greeter:1")
        .await;
    assert!(error.contains("secret not found: nothing"), "{error}");
    let error = cli
        .run_failing(0, "service create --network nothing demo/greeter:1")
        .await;
    assert!(error.contains("network nothing not found"), "{error}");

    cli.run(
        0,
        "service create -d --name bridged --network bridge demo/greeter:1",
    )
    .await;
    cli.run(0, "service rm bridged").await;

    // As in Swarm, a secret is free once the spec drops it, even if the update does not complete.
    cli.run(0, "secret create x x").await;
    cli.run(
        0,
        "service create -q --update-monitor 50ms --name web --secret x demo/greeter:1",
    )
    .await;
    assert!(
        cli.run_failing(0, "secret rm x")
            .await
            .contains("in use by the following service: web")
    );

    cli.run(
        0,
        "service update -d --secret-rm x --image demo/greeter:bad web",
    )
    .await;
    cli.run(0, "secret rm x").await;
    assert!(
        cli.run_failing(0, "service rollback -q web")
            .await
            .contains("secret not found")
    );
    cli.run(0, "service rm web").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_auth_update_restarts_no_task() {
    let cli = start(1).await;
    let login = |password: &str| {
        let login =
            format!(r#"{{"auths": {{"https://index.docker.io/v1/": {{"auth": "{password}"}}}}}}"#);
        cli.write_file("config.json", &login);
    };

    login("YW5uOm9sZA==");
    let flags = "-q --update-monitor 50ms --with-registry-auth";
    cli.run(
        0,
        &format!("service create {flags} --name web --label a=b --env A=1 demo/greeter:1"),
    )
    .await;
    let before = cli.demo.wait_for_running("web", 1).await[0].task.id;

    let auth = |core: &Core| {
        let service = core
            .query()
            .services()
            .into_iter()
            .find(|view| view.service.name == "web")
            .unwrap()
            .service
            .id;
        core.query()
            .revisions(service)
            .into_iter()
            .map(|view| view.revision.registry_auth)
            .collect::<Vec<_>>()
    };
    let old = cli.demo.query(0, auth).await;

    login("YW5uOm5ldw==");
    cli.run(0, "service update -q --with-registry-auth web")
        .await;
    let new = cli.demo.query(0, auth).await;
    assert_eq!(
        (old.len(), new.len()),
        (1, 1),
        "new credentials must not create a revision"
    );
    assert!(old[0].is_some() && new[0].is_some() && old != new);
    assert_eq!(cli.demo.wait_for_running("web", 1).await[0].task.id, before);
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_logs_merge_all_nodes_and_skip_down_node() {
    let mut cli = start(3).await;
    cli.run(
        0,
        "service create -q --mode global --name web --update-monitor 50ms demo/greeter:1",
    )
    .await;
    for node in 0..3 {
        let text = cli.run(node, "service logs web").await;
        let listening = text
            .lines()
            .filter(|line| line.contains("| greeter: listening on"))
            .count();
        assert_eq!(listening, 3, "from node {node}: {text}");
    }

    let timestamped = cli.run(1, "service logs --timestamps --raw web").await;
    let times: Vec<&str> = timestamped
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(
        times.len() == 3 && times.is_sorted(),
        "lines should be sorted by time: {timestamped}"
    );
    assert_eq!(cli.run(1, "service logs --tail 0 web").await, "");

    // `--follow` shows the last lines of the old tasks and the first lines of the new ones.
    let mut follower = RunningCommand::spawn(&mut cli.command(1, "service logs --follow web"));
    for _ in 0..3 {
        follower
            .wait_for_line("the start of a task", |line| {
                line.contains("greeter: listening on")
            })
            .await;
    }

    cli.run(0, "service update -q --image demo/greeter:2 web")
        .await;
    follower
        .wait_for_line("the exit of a task", |line| {
            line.contains("greeter: exits with 0")
        })
        .await;
    follower
        .wait_for_line("the start of a task", |line| {
            line.contains("greeter: listening on")
        })
        .await;
    drop(follower);

    cli.demo.kill(2).await;
    cli.wait_for_output(0, "node ls", |text| text.contains("Down"))
        .await;
    let Output {
        code,
        stdout,
        stderr,
    } = cli.try_run(0, "service logs web").await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        stdout.contains("@node1") && stdout.contains("@node2"),
        "{stdout}"
    );
    assert!(
        stderr.contains("@node3") && stderr.contains("are incomplete: the node is down"),
        "{stderr}"
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_and_config_templates_are_rendered_per_task() {
    let cli = start(2).await;
    cli.write_file("token", "hush");

    cli.write_file(
        "url",
        r#"pg://{{secret "token"}}@db/{{.Service.Name}}{{.Task.Slot}}"#,
    );
    cli.write_file(
        "app",
        r#"node {{.Node.Hostname}} level {{env "LEVEL"}}{{if eq .Task.Slot "1"}} first{{end}}"#,
    );
    cli.write_file("wrong", "{{.Task.Solt}}");

    let flags = "--template-driver golang";
    cli.run(0, "secret create token token").await;
    cli.run(0, &format!("secret create {flags} url url")).await;
    cli.run(0, &format!("config create {flags} app app")).await;

    // As in Swarm, an invalid template is accepted, and fails the tasks that use it.
    cli.run(0, &format!("config create {flags} wrong wrong"))
        .await;
    cli.run(
        0,
        "service create -d --name typo --config wrong demo/greeter:1",
    )
    .await;
    let errors = "service ps --no-trunc --format {{.Error}} typo";
    let error = cli
        .wait_for_output(0, errors, |text| text.contains("unknown template"))
        .await;
    assert!(error.contains(".Task.Slot"), "{error}");

    let driver = cli
        .run(1, "config inspect --format {{.Spec.Templating.Name}} app")
        .await;
    assert_eq!(driver, "golang\n");

    // The template cannot be rendered unless the service also references the `token` secret. The
    // task reports this error.
    let service =
        "--update-monitor 50ms --secret url --config source=app,target=/etc/app --env LEVEL=debug";
    cli.run(
        0,
        &format!("service create -d --name bare {service} demo/greeter:1"),
    )
    .await;
    let task_errors = cli
        .wait_for_output(
            1,
            "service ps --no-trunc --format {{.Error}} bare",
            |text| text.contains("template"),
        )
        .await;
    assert!(
        task_errors.contains("the service has no secret with the target token"),
        "{task_errors}"
    );

    cli.run(
        0,
        &format!(
            "service create -q --name web --replicas 2 --secret token {service} demo/greeter:1"
        ),
    )
    .await;

    let mut files = Vec::new();
    for task in cli.demo.wait_for_running("web", 2).await {
        let file = |target: &str| {
            String::from_utf8(
                cli.demo
                    .engine
                    .file(task.task.id, target)
                    .unwrap_or_default(),
            )
            .unwrap()
        };
        files.push((
            file("/run/secrets/url"),
            file("/etc/app"),
            task.task.node.unwrap(),
        ));
    }
    files.sort();

    let hostname = |n: usize| cli.demo.configs[n].hostname.clone();
    let urls: Vec<&str> = files.iter().map(|(url, _, _)| url.as_str()).collect();
    assert_eq!(urls, ["pg://hush@db/web1", "pg://hush@db/web2"]);
    assert!(
        files[0].1.ends_with("level debug first") && files[1].1.ends_with("level debug"),
        "{files:?}"
    );
    for (_, app, _) in &files {
        assert!(
            [0, 1]
                .iter()
                .any(|n| app.starts_with(&format!("node {} ", hostname(*n)))),
            "{app}"
        );
    }
    cli.demo.shutdown().await;
}
