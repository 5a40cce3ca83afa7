//! Tests that run the unmodified docker CLI against the API. They fail without it.

use super::Server;
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;

impl Server {
    async fn docker(&self, args: &str) -> Output {
        let host = format!("unix://{}", self.socket().display());
        let mut command = Command::new("docker");
        command
            .env("DOCKER_CONFIG", self.dir.path())
            .env_remove("DOCKER_CONTEXT")
            .env_remove("DOCKER_HOST");
        command.current_dir(self.dir.path());
        command
            .arg("--host")
            .arg(host)
            .args(args.split(' '))
            .output()
            .await
            .unwrap()
    }

    /// Writes a file to the CLI's working directory.
    fn write_file(&self, name: &str, content: &str) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// Runs a command that must succeed and returns its stdout.
    async fn run(&self, args: &str) -> String {
        let output = self.docker(args).await;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        println!("$ docker {args}\n{stdout}{stderr}");
        assert!(output.status.success(), "docker {args}: {stdout}{stderr}");
        stdout.into_owned()
    }

    /// Runs a command that must fail and returns its stderr.
    async fn run_failing(&self, args: &str) -> String {
        let output = self.docker(args).await;
        assert!(
            !output.status.success(),
            "docker {args} should fail: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

async fn start() -> Server {
    Command::new("docker")
        .arg("--version")
        .output()
        .await
        .expect("this test needs `docker` in PATH");
    Server::start(None).await
}

/// Returns the fields of the first table row that contains the word `cell`.
fn row<'a>(table: &'a str, cell: &str) -> Vec<&'a str> {
    let line = table
        .lines()
        .find(|line| line.split_whitespace().any(|word| word == cell));
    line.unwrap_or_else(|| panic!("no {cell} in\n{table}"))
        .split_whitespace()
        .collect()
}

#[tokio::test]
async fn node_commands_work() {
    let server = start().await;
    let nodes = server.run("node ls").await;
    assert_eq!(
        row(&nodes, "node1")[1..],
        ["*", "node1", "Ready", "Active", "Leader", "28.2.2"]
    );
    assert_eq!(
        row(&nodes, "node2")[1..],
        ["node2", "Ready", "Active", "Reachable", "28.2.2"]
    );
    assert!(server.run("node ps self").await.contains("web.1"));
    let pretty = server.run("node inspect --pretty self").await;
    for line in [
        "Hostname:",
        "State:\t\t\tReady",
        "Leader:\t\tYes",
        "Address:\t\t10.0.0.1",
        "Engine Version:",
    ] {
        assert!(pretty.contains(line), "no {line:?} in\n{pretty}");
    }
    server
        .run("node update --availability drain --label-add zone=a node2")
        .await;
    assert_eq!(
        row(&server.run("node ls").await, "node2")[2..4],
        ["Ready", "Drain"]
    );
    assert_eq!(
        server
            .run("node inspect --format {{.Spec.Labels.zone}} node2")
            .await
            .trim(),
        "a"
    );
    assert!(
        server
            .run_failing("node rm node2")
            .await
            .contains("is not down")
    );
    server.run("node rm --force node2").await;
    assert!(!server.run("node ls").await.contains("node2"));
    server.run("node demote node3").await;
    assert_eq!(
        server
            .run("node ls --filter role=worker --format {{.Hostname}}")
            .await
            .trim(),
        "node3"
    );
    server.run("node promote node3").await;
    assert_eq!(
        server
            .run("node ls --filter role=worker --quiet")
            .await
            .trim(),
        ""
    );
    server.stop().await;
}

#[tokio::test]
async fn service_commands_work() {
    let server = start().await;
    let services = server.run("service ls").await;
    assert_eq!(
        row(&services, "web")[1..],
        ["web", "replicated", "2/2", "greeter:1", "*:30000->5000/tcp"]
    );

    // Without `-d`, the CLI shows progress and waits until the tasks run.
    let created = server
        .run("service create --name api --replicas 3 -p 8080:5000 --update-monitor 100ms greeter:1")
        .await;
    assert!(
        created.contains("verify: Service") && created.contains("converged"),
        "{created}"
    );
    assert_eq!(
        row(&server.run("service ls").await, "api")[2..4],
        ["replicated", "3/3"]
    );
    assert!(
        server
            .run_failing("service create -d --name api greeter:1")
            .await
            .contains("already exists")
    );

    let single = server
        .run("service create --name single --update-monitor 100ms greeter:1")
        .await;
    assert!(
        single.contains("1/1"),
        "the replica count defaults to 1: {single}"
    );

    // The CLI reports convergence only if the update is still monitored at its first poll.
    let updated = server
        .run("service update --image greeter:2 --update-monitor 4s api")
        .await;
    assert!(updated.contains("converged"), "{updated}");
    assert_eq!(row(&server.run("service ls").await, "api")[4], "greeter:2");
    server.cluster().run(Duration::from_secs(10));
    let pretty = server.run("service inspect --pretty api").await;
    assert!(pretty.contains("State:\t\tcompleted"), "{pretty}");

    server
        .run("service update -d --update-monitor 100ms api")
        .await;
    assert!(
        server
            .run("service scale api=5")
            .await
            .contains("converged")
    );
    let tasks = server.run("service ps api").await;
    assert_eq!(row(&tasks, "api.5")[2], "greeter:2");

    let pretty = server.run("service inspect --pretty api").await;
    for line in [
        "Name:\t\tapi",
        "Replicas:\t5",
        "On failure:\tpause",
        "PublishedPort = 8080",
    ] {
        assert!(pretty.contains(line), "no {line:?} in\n{pretty}");
    }

    server.run("service update -d --image greeter:3 api").await;
    let rolled_back = server.run("service rollback api").await;
    assert!(
        rolled_back.contains("converged") && rolled_back.contains("rollback"),
        "{rolled_back}"
    );
    assert!(
        server
            .run("service inspect api")
            .await
            .contains("PreviousSpec")
    );

    assert_eq!(server.run("service rm api web").await, "api\nweb\n");
    assert!(
        server
            .run_failing("service inspect web")
            .await
            .contains("no such service: web")
    );
    server.stop().await;
}

#[tokio::test]
async fn service_ps_lists_past_attempts_below_task() {
    let server = start().await;
    server.cluster().crash_containers(1, "76ef44724c03aa");

    let tasks = server.run("service ps web").await;
    let lines: Vec<&str> = tasks.lines().collect();
    assert!(
        lines[1].contains("web.1") && lines[1].contains("Running"),
        "{tasks}"
    );
    assert!(
        lines[2].contains(r"\_ web.1") && lines[2].contains("Failed"),
        "{tasks}"
    );
    assert!(lines[2].contains("non-zero exit"), "{tasks}");
    server.stop().await;
}

#[tokio::test]
async fn version_info_and_swarm_commands_work() {
    let server = start().await;
    assert!(server.run("version").await.contains("0.1.0"));
    let info = server.run("info").await;
    for line in [
        "Swarm: active",
        "Managers: 3",
        "Nodes: 3",
        "Is Manager: true",
        "Server Version: 0.1.0",
    ] {
        assert!(info.contains(line), "no {line:?} in\n{info}");
    }
    // A role has no token before its first rotation.
    server.run("swarm join-token --rotate worker").await;
    let old_command = server.run("swarm join-token worker").await;
    let new_token = server.run("swarm join-token --rotate -q worker").await;
    assert!(
        old_command.contains("PEERTKN-2-") && !old_command.contains(new_token.trim()),
        "{old_command}"
    );
    assert!(
        server
            .run_failing("swarm init")
            .await
            .contains("already part of a swarm")
    );
    assert!(
        server
            .run_failing("swarm leave")
            .await
            .contains("peer leave")
    );
    assert!(server.run("swarm ca").await.contains("BEGIN CERTIFICATE"));
    let old_ca = server.run("swarm ca").await;
    server.run("swarm ca --rotate").await;
    let new_ca = server.run("swarm ca").await;
    assert!(
        new_ca.contains("END CERTIFICATE") && new_ca != old_ca,
        "{new_ca}"
    );
    assert!(server.run_failing("ps").await.contains("Docker Engine"));
    server.stop().await;
}

#[tokio::test]
async fn secret_and_config_commands_work() {
    use peer_model::ids::ObjectId;
    use peer_model::secrets::ObjectKind;
    let server = start().await;
    server.write_file("token", "not-a-secret");
    for (kind, other) in [("secret", "config"), ("config", "secret")] {
        let id = server
            .run(&format!("{kind} create --label a=b token token"))
            .await;
        assert_eq!(id.trim().len(), 25);
        assert_eq!(
            row(&server.run(&format!("{kind} ls")).await, "token")[..2],
            [id.trim(), "token"]
        );
        assert_eq!(
            server
                .run(&format!("{kind} ls -q --filter label=a=c"))
                .await,
            ""
        );
        assert_eq!(
            server
                .run(&format!(
                    "{kind} inspect --format {{{{.Spec.Labels.a}}}} token"
                ))
                .await
                .trim(),
            "b"
        );
        let duplicate = server
            .run_failing(&format!("{kind} create token token"))
            .await;
        assert!(duplicate.contains("already exists"), "{duplicate}");
        assert!(
            server
                .run_failing(&format!("{other} rm nothing"))
                .await
                .contains("not found")
        );
    }
    assert!(
        server
            .run("config inspect --pretty token")
            .await
            .contains("not-a-secret")
    );
    assert!(!server.run("secret inspect token").await.contains("Data"));
    {
        // The content is passed only in `data`, which the core seals.
        let objects = server.cluster().core().query().objects(ObjectKind::Secret);
        let secret = objects
            .iter()
            .find(|view| view.object.kind == ObjectKind::Secret)
            .unwrap();
        assert_eq!(
            secret.object.id,
            ObjectId::from_name(super::views::CLUSTER, ObjectKind::Secret, "token")
        );
        assert!(String::from_utf8_lossy(&secret.object.data).contains("not-a-secret"));
        assert!(!secret.object.spec_json.contains("Data"));
    }
    server.run("service create -d --name user --secret source=token,target=t,mode=0400 --config token greeter:1").await;
    for kind in ["secret", "config"] {
        assert!(
            server
                .run_failing(&format!("{kind} rm token"))
                .await
                .contains("in use by")
        );
    }
    server.run("service rm user").await;
    for kind in ["secret", "config"] {
        server.run(&format!("{kind} rm token")).await;
        assert_eq!(server.run(&format!("{kind} ls -q")).await, "");
    }
    server.write_file("big", &"x".repeat(500 * 1024 + 1));
    assert!(
        server
            .run_failing("secret create big big")
            .await
            .contains("at most 512000 bytes")
    );
    server.run("config create big big").await;
    server.run("secret create --driver vault other").await;
    assert_eq!(
        server
            .run("secret inspect --format {{.Spec.Driver.Name}} other")
            .await
            .trim(),
        "vault"
    );
    server.stop().await;
}

#[tokio::test]
async fn network_commands_work() {
    let server = start().await;
    let id = server
        .run("network create -d overlay --attachable --label a=b front")
        .await;
    assert_eq!(
        row(&server.run("network ls").await, "front")[1..],
        ["front", "overlay", "swarm"]
    );
    assert_eq!(
        server.run("network inspect --format {{.Id}} front").await,
        id
    );
    assert_eq!(server.run("network ls -q --filter label=a=c").await, "");
    assert!(
        server
            .run_failing("network create -d overlay front")
            .await
            .contains("already exists")
    );
    assert!(
        server
            .run_failing("network create -d overlay none")
            .await
            .contains("predefined")
    );
    assert_eq!(
        server
            .run("network inspect --format {{.Ingress}} ingress")
            .await
            .trim(),
        "true"
    );
    assert!(
        server
            .run_failing("network connect ingress some-container")
            .await
            .contains("cannot attach")
    );
    assert!(
        server
            .run_failing("service create -d --network ingress greeter:1")
            .await
            .contains("publish a port")
    );
    let local = server.run_failing("network create other").await;
    assert!(
        local.contains("Docker Engine"),
        "a local network needs the engine: {local}"
    );
    server
        .run("service create -d --name user --network front greeter:1")
        .await;
    assert!(
        server
            .run("service inspect user")
            .await
            .contains(&format!(r#""Target": "{}""#, id.trim()))
    );
    assert!(
        server
            .run_failing("network rm front")
            .await
            .contains("in use")
    );
    server.run("service rm user").await;
    server.run("network rm front").await;
    assert!(
        server
            .run_failing("network inspect front")
            .await
            .contains("not found")
    );
    server.stop().await;
}

/// A stack file similar to the one used for the recorded Swarm session.
const STACK: &str = r"
services:
  web:
    image: greeter:1
    networks: [front]
    secrets: [token]
    configs: [{source: motd, target: /etc/motd}]
    volumes: ['data:/data:ro']
    deploy: {replicas: 2, labels: {tier: front}}
  back:
    image: greeter:1
    networks: [front]
    deploy: {mode: global, endpoint_mode: dnsrr}
networks: {front: {}}
volumes: {data: {}}
secrets: {token: {file: ./token}}
configs: {motd: {file: ./motd}}
";

#[tokio::test]
async fn stack_commands_work() {
    let server = start().await;
    server.write_file("compose.yml", STACK);
    server.write_file("token", "not-a-secret");
    server.write_file("motd", "hello");
    let deploy = "stack deploy --detach=true --resolve-image never -c compose.yml st";
    let deployed = server.run(deploy).await;
    for line in [
        "network st_front",
        "secret st_token",
        "config st_motd",
        "service st_web",
        "service st_back",
    ] {
        assert!(deployed.contains(&format!("Creating {line}")), "{deployed}");
    }
    assert_eq!(row(&server.run("stack ls").await, "st"), ["st", "2"]);
    assert_eq!(
        row(&server.run("stack services st").await, "st_web")[1..4],
        ["st_web", "replicated", "2/2"]
    );
    assert!(server.run("stack ps st").await.contains("st_web.2"));
    let spec = server.run("service inspect st_web").await;
    let network = server
        .run("network inspect --format {{.Id}} st_front")
        .await;
    assert!(
        spec.contains(&format!(r#""Target": "{}""#, network.trim())),
        "by id: {spec}"
    );

    // Redeploying with a new label succeeds. Redeploying with different content fails.
    server.write_file(
        "compose.yml",
        &STACK.replace("{file: ./motd}", "{file: ./motd, labels: {v: '2'}}"),
    );
    assert!(server.run(deploy).await.contains("Updating service st_web"));
    assert_eq!(
        server
            .run("config inspect --format {{.Spec.Labels.v}} st_motd")
            .await
            .trim(),
        "2"
    );
    server.write_file("token", "another");
    assert!(
        server
            .run_failing(deploy)
            .await
            .contains("only updates to Labels are allowed")
    );

    let removed = server.run("stack rm st").await;
    for line in [
        "service st_web",
        "secret st_token",
        "config st_motd",
        "network st_front",
    ] {
        assert!(removed.contains(&format!("Removing {line}")), "{removed}");
    }
    for kind in ["service", "secret", "config", "network"] {
        let remaining = server
            .run(&format!(
                "{kind} ls -q --filter label=com.docker.stack.namespace=st"
            ))
            .await;
        assert_eq!(remaining, "", "{kind}");
    }
    server.stop().await;
}

#[tokio::test]
async fn service_logs_reports_unreachable_node() {
    let server = start().await;
    let output = server.docker("service logs --timestamps web").await;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "an unreachable node must not fail the command: {stderr}"
    );
    assert!(
        stdout.starts_with("2023-11-14T22:13:20.000000000Z web.1."),
        "{stdout}"
    );
    assert!(
        stdout.contains("@node1") && stdout.contains("| line 0"),
        "{stdout}"
    );
    let missing = stderr
        .lines()
        .find(|line| line.contains("@node2"))
        .unwrap_or_else(|| panic!("{stderr}"));
    assert!(missing.contains("are incomplete: cable cut"), "{missing}");
    let task = server.run("service ps -q --filter name=web.1 web").await;
    assert_eq!(
        server
            .run(&format!("service logs --raw {}", task.trim()))
            .await,
        "line 0\n"
    );
    assert!(
        server
            .run_failing("service logs nothing")
            .await
            .contains("no such task or service: nothing")
    );
    server.stop().await;
}
