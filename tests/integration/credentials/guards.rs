//! A limited credential cannot leave its stacks, whatever its files say.

use super::{Company, PROJECT, STAGING};
use crate::support::cli::CliCommand;
use peer_core::io::Request;
use peer_model::images::pushed::ImageVersion;
use peer_model::time::WallTime;

/// Returns a project whose one service has `settings`, and which has the top-level keys `rest`.
fn project(settings: &str, rest: &str) -> String {
    format!("services:\n  web: {{image: 'demo/greeter:1', {settings}}}\n{rest}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn pipeline_deploys_changes_and_removes_its_stacks() {
    let company = Company::start().await;
    let ci = company.pipeline().await;

    let mut update = ci.command("deploy staging");
    update.env("TAG", "2").run().await.expect_success();
    for args in [
        "env set --stack staging TAG=1",
        "stack rollback --to 1 staging",
        "service update -d --env-add A=b staging_web",
        "service logs staging_web",
        "volume ls",
    ] {
        ci.run(args).await;
    }

    let preview = project("volumes: ['data:/data']", "volumes: {data: }");
    ci.deploy("--ttl 1h pr-1", &preview).await.expect_success();
    assert_eq!(ci.run("stack ls -q").await, "pr-1\nstaging\n");

    ci.run("stack rm --volumes --yes pr-1").await;
    ci.deploy("pr-1", &preview).await.expect_success();
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_with_access_to_the_node_is_refused() {
    let company = Company::start().await;
    let ci = company.pipeline().await;

    let local_bind = "volumes: {vol: {driver_opts: {type: none, o: bind, device: /etc}}}";
    for (settings, rest) in [
        ("volumes: ['/etc:/host']", ""),
        (
            "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']",
            "",
        ),
        ("volumes: ['vol:/host']", local_bind),
        ("cap_add: [SYS_ADMIN]", ""),
        ("privileged: true", ""),
        ("devices: ['/dev/kmsg:/dev/kmsg']", ""),
        ("network_mode: host", ""),
        ("security_opt: ['seccomp=unconfined']", ""),
        ("sysctls: {kernel.msgmax: 1}", ""),
        (
            "logging: {driver: syslog, options: {syslog-address: 'unix:///dev/log'}}",
            "",
        ),
        (
            "networks: [n]",
            "networks: {n: {external: true, name: host}}",
        ),
        (
            "networks: [n]",
            "networks: {n: {ipam: {config: [{subnet: 192.168.0.0/24}]}}}",
        ),
    ] {
        let error = ci
            .deploy("pr-1", &project(settings, rest))
            .await
            .expect_failure();
        assert!(error.contains("administrator"), "{settings}: {error}");
    }

    assert_eq!(company.admin("service ls -q --filter name=pr-1").await, "");
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_with_an_object_of_another_stack_is_refused() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    let before = company.production().await;

    for (settings, rest) in [
        (
            "secrets: [s]",
            "secrets: {s: {external: true, name: OTHER_key}}",
        ),
        (
            "secrets: [s]",
            "secrets: {s: {environment: STACK, name: OTHER_key}}",
        ),
        (
            "configs: [c]",
            "configs: {c: {external: true, name: OTHER_settings}}",
        ),
        (
            "configs: [c]",
            "configs: {c: {content: x, name: OTHER_settings}}",
        ),
        (
            "volumes: ['vol:/v']",
            "volumes: {vol: {external: true, name: OTHER_data}}",
        ),
        ("volumes: ['vol:/v']", "volumes: {vol: {name: OTHER_data}}"),
        (
            "networks: [n]",
            "networks: {n: {external: true, name: OTHER_default}}",
        ),
        ("networks: [n]", "networks: {n: {name: OTHER_default}}"),
        (
            "deploy: {labels: {peer.route.a: 'host=OTHER.example.com,path=/a,target=5000'}}",
            "",
        ),
    ] {
        let mut errors = Vec::new();
        for other in ["production", "imaginary"] {
            let file = project(settings, rest).replace("OTHER", other);
            let error = ci.deploy("pr-1", &file).await.expect_failure();
            errors.push(error.replace(other, "OTHER"));
        }
        assert!(errors[0].contains("OTHER"), "{}", errors[0]);
        assert_eq!(errors[0], errors[1], "the error shows what exists");
    }

    let elsewhere = ci.deploy("production", PROJECT).await;
    elsewhere.expect_error("its certificate is limited to staging, pr-*");
    assert_eq!(company.admin("service ls -q --filter name=pr-1").await, "");
    assert_eq!(company.production().await, before);
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn port_host_and_shared_network_need_the_certificate() {
    let company = Company::start().await;
    company.admin("network create -d overlay shared").await;
    let port = crate::support::free_port();
    let ci = company.pipeline().await;
    let granted = format!("--port {port} --route-host *.pr.example.com --network shared");
    let trusted = company
        .issue("trusted", &format!("--role deploy {STAGING} {granted}"))
        .await;

    let route = |host: &str| {
        format!("deploy: {{labels: {{peer.route.a: 'host={host},target=5000,tls=off'}}}}")
    };
    for (stack, file, flag) in [
        (
            "pr-1",
            project(&format!("ports: ['{port}:5000']"), ""),
            "--port",
        ),
        (
            "pr-2",
            project(&route("a.pr.example.com"), ""),
            "--route-host",
        ),
        (
            "pr-3",
            project("networks: [shared]", "networks: {shared: {external: true}}"),
            "--network",
        ),
    ] {
        ci.deploy(stack, &file).await.expect_error(flag);
        trusted
            .deploy(&format!("-d {stack}"), &file)
            .await
            .expect_success();
    }

    let deeper = trusted
        .deploy("pr-4", &project(&route("a.b.pr.example.com"), ""))
        .await;
    deeper.expect_error("--route-host");
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_that_only_looks_like_the_stacks_own_is_refused() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    let mut deploy = company.cli.command(0, "deploy staging_x");
    deploy.env("STACK", "x").run().await.expect_success();

    for (settings, rest) in [
        ("volumes: ['x_data:/v']", "volumes: {x_data: }"),
        ("volumes: ['x_later:/v']", "volumes: {x_later: }"),
        ("secrets: [x_key]", "secrets: {x_key: {environment: STACK}}"),
        ("networks: [x_default]", "networks: {x_default: }"),
    ] {
        ci.deploy("staging", &project(settings, rest))
            .await
            .expect_error("staging_x_");
    }
    let service = "services: {x_web: {image: 'demo/greeter:1'}}";
    ci.deploy("staging", service)
        .await
        .expect_error("staging_x_web");

    // The client is first with a name, so the administrator's later stack must not share it.
    let early = project("volumes: ['y_data:/v']", "volumes: {y_data: }");
    ci.deploy("pr-1", &early).await.expect_success();
    let narrow = company.issue("narrow", "--role deploy --stack shop").await;
    narrow.deploy("shop", &early).await.expect_success();

    let mut deploy = company.cli.command(0, "deploy shop_y");
    let refused = deploy.env("STACK", "y").run().await;
    refused.expect_error("shop_y_data has the data of stack shop");
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_with_wider_rights_is_no_way_out() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    let file = |agent: &str, web: &str| {
        format!(
            "services:
  agent: {{image: 'demo/greeter:{agent}', cap_add: [SYS_ADMIN], volumes: ['scripts:/scripts']}}
  web: {{image: 'demo/greeter:1', {web}}}
volumes: {{scripts: }}"
        )
    };
    company.cli.write_file("other.yaml", &file("1", ""));
    company.admin("deploy -f other.yaml pr-1").await;

    ci.deploy("pr-1", &file("1", "environment: [A=b]"))
        .await
        .expect_success();
    ci.run("service logs pr-1_agent").await;

    for changed in [file("2", ""), file("1", "volumes: ['scripts:/scripts']")] {
        ci.deploy("pr-1", &changed)
            .await
            .expect_error("only an administrator");
    }
    for args in [
        "service update -d --image demo/greeter:2 pr-1_agent",
        "service rm pr-1_agent",
        "stack rm pr-1",
        "service exec pr-1_agent true",
        "run pr-1_agent true",
        "env set --force --stack pr-1 A=b",
        "volume export pr-1_scripts -o scripts.tar",
    ] {
        let refused = ci.try_run(args).await;
        assert!(!refused.stdout.contains("Removing"), "{refused:?}");
        refused.expect_error("only an administrator");
    }
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_stack_appears_in_no_list_event_or_condition() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    for stack in ["staging", "production"] {
        let stuck = format!("service update -d --constraint-add node.hostname==absent {stack}_web");
        company.admin(&stuck).await;
    }
    let has_conditions = |it: &str| it.contains("production_web") && it.contains("staging_web");
    let mut status = company.cli.command(0, "status");
    crate::support::wait_until("both have a condition", async || {
        has_conditions(&status.run().await.text())
    })
    .await;

    for args in [
        "status",
        "status --format json",
        "audit",
        "events --since 0 --until 0s",
        "service ls",
        "node ps",
        "stack ls",
        "secret ls",
        "config ls",
        "network ls",
        "volume ls",
        "route ls",
    ] {
        let all = company.cli.try_run(0, args).await.text();
        let own = ci.try_run(args).await.text();

        assert!(all.contains("production"), "{args}: {all}");
        assert!(
            own.contains("staging") && !own.contains("production"),
            "{args}: {own}"
        );
    }
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pushed_image_of_another_stack_runs_under_no_name() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    let id = format!("sha256:{}", "1".repeat(64));
    let version = ImageVersion {
        id: id.clone(),
        size: 1,
        os: "linux".to_owned(),
        arch: "amd64".to_owned(),
        pushed: WallTime(0),
        nodes: Default::default(),
    };
    let name = "production_app:latest".to_owned();
    let push = Request::PushImage { name, version };
    company.cli.demo.node(0).commit(push).await;

    for image in ["production_app".to_owned(), format!("demo/greeter:1@{id}")] {
        let run = format!("run --no-volumes --image {image} staging_web true");
        ci.try_run(&run).await.expect_error("may not use the image");

        let file = format!("services: {{web: {{image: '{image}'}}}}");
        ci.deploy("pr-1", &file)
            .await
            .expect_error("may not use the image");
    }
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn external_secret_is_the_stacks_once_deployed_and_outlasts_its_removal() {
    let company = Company::start().await;
    let ci = company.pipeline().await;
    company.admin("secret create pr-1_given compose.yaml").await;
    ci.run("secret create --label com.docker.stack.namespace=pr-1 pr-1_own compose.yaml")
        .await;

    let file = |tag: u32| {
        let secrets =
            "{a: {name: pr-1_given, external: true}, b: {name: pr-1_own, external: true}}";
        project(
            &format!("secrets: [a, b], environment: [A={tag}]"),
            &format!("secrets: {secrets}"),
        )
    };
    ci.deploy("-d pr-1", &file(1))
        .await
        .expect_error("no secret pr-1_given");
    company.admin("deploy -d -f other.yaml pr-1").await;
    ci.deploy("-d pr-1", &file(2)).await.expect_success();

    assert!(!ci.run("stack rm pr-1").await.contains("secret"));
    assert!(company.admin("secret ls").await.contains("pr-1_own"));
    company.cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_of_a_route_reaches_no_file_or_service_of_another_stack() {
    let company = Company::start().await;
    let ci = company.pipeline().await;

    for rule in [
        "error-page=production_settings",
        "forward-auth=production_web:5000/",
    ] {
        let route = format!("host=staging.example.com,path=/a,target=5000,tls=off,{rule}");
        let update = format!("service update -d --route-add {route} staging_web");
        ci.try_run(&update)
            .await
            .expect_error("this client's stacks have no");
    }

    let foreign = ci
        .try_run("route maintenance on production.example.com")
        .await;
    foreign.expect_error("do not have all routes");
    ci.run("route maintenance on staging.example.com").await;
    company.cli.demo.shutdown().await;
}
