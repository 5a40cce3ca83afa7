//! Tests of the `docker` CLI against agents on real engines.
//!
//! They cover a stack with networks, a secret, a config and a volume, from deployment to complete
//! removal.

use crate::support::{Cluster, TIMEOUT, get, output_text};
use netsim_lab::{image, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;

/// A Compose file. The test replaces `IMAGE` with the lab's image.
const STACK: &str = r"
services:
  web:
    image: IMAGE
    networks: [front, back]
    secrets: [{source: token, target: tok, uid: '7', gid: '8', mode: 0400}]
    configs: [{source: motd, target: /etc/motd}]
    volumes: ['data:/data']
    ports: ['9000:5000']
    deploy: {mode: global, update_config: {monitor: 500ms, order: start-first}}
networks: {front: {}, back: {internal: true}}
volumes: {data: {}}
secrets: {token: {file: ./token}}
configs: {motd: {file: ./motd}}
";
const DEPLOY: &str = "stack deploy --detach=false --resolve-image never -c compose.yml st";

const NODES: [usize; 3] = [1, 2, 3];

struct DockerCli {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl DockerCli {
    fn start() -> Self {
        Self {
            cluster: Cluster::shared(3),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn command(&self, socket: &Path, args: &str) -> (bool, String) {
        let mut command = Command::new("docker");
        command
            .env("DOCKER_CONFIG", self.dir.path())
            .env_remove("DOCKER_CONTEXT")
            .env_remove("DOCKER_HOST");
        command.current_dir(self.dir.path());

        let output = command
            .arg("--host")
            .arg(format!("unix://{}", socket.display()))
            .args(args.split(' '))
            .output()
            .unwrap();
        (output.status.success(), output_text(&output))
    }

    fn run(&self, node: usize, args: &str) -> String {
        let (succeeded, text) = self.command(&self.cluster.lab.socket(node), args);
        assert!(succeeded, "docker {args} on node {node}: {text}");
        text
    }

    fn wait_for_output(&self, node: usize, args: &str, condition: impl Fn(&str) -> bool) -> String {
        let mut last = String::new();
        let result = wait_until(args, TIMEOUT, || {
            let (succeeded, text) = self.command(&self.cluster.lab.socket(node), args);
            last = text;
            succeeded && condition(&last)
        });
        if let Err(error) = result {
            panic!("{error}: last output on node {node}: {last}");
        }
        last
    }
}

/// Returns the response of the stack's published port on a node.
fn greeting(node: usize) -> String {
    get(node, 9000).unwrap()
}

#[test]
fn stack_deploys_updates_and_is_removed_completely() {
    let cli = DockerCli::start();
    let stack = STACK.replace("IMAGE", &image("1"));
    for (name, content) in [
        ("compose.yml", stack.as_str()),
        ("token", "hunter2"),
        ("motd", "hello"),
    ] {
        fs::write(cli.dir.path().join(name), content).unwrap();
    }

    // `lab exec` points `docker` at the agent, or at the engine with `--engine`.
    let lab = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lab"));
        command
            .arg("--dir")
            .arg(&cli.cluster.lab.config.dir)
            .args(args)
            .output()
            .unwrap()
    };
    assert!(lab(&["exec", "2", "docker", "node", "ls"]).status.success());
    let on_engine = lab(&["exec", "--engine", "2", "docker", "node", "ls"]);
    assert!(
        String::from_utf8_lossy(&on_engine.stderr).contains("not a swarm manager"),
        "{on_engine:?}"
    );

    cli.run(1, DEPLOY);
    cli.wait_for_output(2, "stack services st", |table| table.contains("3/3"));

    for node in NODES {
        assert!(greeting(node).starts_with("Hello from greeter 1"));

        let id = cli.run(node, "ps -q --filter name=st_web");
        let format = "{{range.Mounts}}{{.Source}}={{.Destination}}={{.RW}};{{end}}";
        let mounts = cli.run(node, &format!("inspect --format {format} {}", id.trim()));
        let secret = mounts
            .split(';')
            .find(|mount| mount.contains("=/run/secrets/tok="))
            .expect(&mounts);
        let (source, _) = secret.split_once('=').unwrap();
        assert!(secret.ends_with("=false"), "read only: {secret}");
        assert_eq!(fs::read_to_string(source).unwrap(), "hunter2");
        let owner = Command::new("stat")
            .args(["-c", "%u %g %a", source])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&owner.stdout).trim(), "7 8 400");
        let kind = Command::new("stat")
            .args(["-f", "-c", "%T", source])
            .output()
            .unwrap();
        assert_eq!(
            String::from_utf8_lossy(&kind.stdout).trim(),
            "tmpfs",
            "in memory"
        );

        // Aliases in the engine would hide the virtual IP.
        let networks = cli.run(node, &format!("inspect {}", id.trim()));
        assert!(
            !networks.contains(r#""tasks.st_web""#) && networks.contains(r#""st_back""#),
            "{networks}"
        );
    }

    let (succeeded, error) = cli.command(&cli.cluster.lab.socket(2), "secret rm st_token");
    assert!(
        !succeeded && error.contains("in use by the following service: st_web"),
        "{error}"
    );

    // Each network is listed once, as the overlay that the stack requested, although a bridge
    // implements it.
    let networks = cli.run(1, "network ls --format {{.Name}}={{.Driver}}={{.Scope}}");
    assert_eq!(networks.matches("st_front=").count(), 1, "{networks}");
    assert!(
        networks.contains("st_front=overlay=swarm") && networks.contains("bridge=bridge=local"),
        "{networks}"
    );

    fs::write(
        cli.dir.path().join("compose.yml"),
        STACK.replace("IMAGE", &image("2")),
    )
    .unwrap();
    cli.run(2, DEPLOY);
    assert!(
        greeting(1).starts_with("Hello from greeter 2")
            && greeting(2).starts_with("Hello from greeter 2")
    );

    cli.run(1, "service rollback -q st_web");
    assert!(greeting(2).starts_with("Hello from greeter 1"));

    cli.run(1, "stack rm st");
    for node in NODES {
        for list in [
            "ps -aq",
            "secret ls -q",
            "config ls -q",
            "network ls -q --filter name=st_",
        ] {
            cli.wait_for_output(node, list, str::is_empty);
        }
        // The bridges must also be removed from the engine.
        let bridges = "network ls -q --filter label=peer.network";
        let gone =
            || cli.command(&cli.cluster.lab.engine_socket(node), bridges) == (true, String::new());
        wait_until("no bridge is left", TIMEOUT, gone).unwrap();
    }
    cli.cluster.tear_down();
}

/// Covers options that Swarm rejects, and templates. Inspects the resulting containers with the
/// `docker` CLI.
#[test]
fn host_network_devices_and_templates_reach_containers() {
    let cli = DockerCli::start();
    fs::write(
        cli.dir.path().join("app"),
        r#"{{.Service.Name}} on {{.Node.Hostname}} {{secret "token"}}"#,
    )
    .unwrap();
    fs::write(cli.dir.path().join("token"), "hunter2").unwrap();
    cli.run(1, "secret create token token");
    cli.run(1, "config create --template-driver golang app app");

    let flags = "--mode global --network host --publish mode=host,published=5000,target=5000 \
                 --update-monitor 500ms --label peer.shm-size=96m \
                 --label peer.devices=/dev/null:/dev/other:rw --config source=app,target=/etc/app \
                 --secret token --mount type=volume,source=data-{{.Node.Hostname}},target=/data \
                 --no-resolve-image";
    let flags = flags.split_whitespace().collect::<Vec<_>>().join(" ");
    cli.run(
        1,
        &format!("service create -q --name web {flags} {}", image("1")),
    );
    assert!(
        cli.run(2, "service inspect --pretty web")
            .contains("Networks: host")
    );

    for node in NODES {
        assert!(
            get(node, 5000).unwrap().starts_with("Hello from greeter 1"),
            "on the node's own port"
        );

        let id = cli.run(node, "ps -q --filter name=web.");
        let inspected = cli.run(node, &format!("inspect {}", id.trim()));
        let inspected: serde_json::Value = serde_json::from_str(&inspected).unwrap();
        let host = &inspected[0]["HostConfig"];
        assert_eq!(
            (&host["NetworkMode"], &host["ShmSize"]),
            (&"host".into(), &(96 << 20).into())
        );
        let device = serde_json::json!([
            {
                "PathOnHost": "/dev/null",
                "PathInContainer": "/dev/other",
                "CgroupPermissions": "rw",
            },
        ]);
        assert_eq!(host["Devices"], device);

        let mounts = inspected[0]["Mounts"].as_array().unwrap();
        let mount = |target: &str| {
            mounts
                .iter()
                .find(|mount| mount["Destination"] == target)
                .unwrap()
        };
        let hostname = cli.run(node, "node inspect --format {{.Description.Hostname}} self");
        assert_eq!(mount("/data")["Name"], format!("data-{}", hostname.trim()));
        let app = fs::read_to_string(mount("/etc/app")["Source"].as_str().unwrap()).unwrap();
        assert_eq!(app, format!("web on {} hunter2", hostname.trim()));
    }

    // As in Swarm, the service is stored and its tasks are rejected.
    cli.run(
        1,
        &format!(
            "service create -d --name meshed --network host -p 80:5000 {}",
            image("1")
        ),
    );
    cli.wait_for_output(1, "service ps --no-trunc meshed", |table| {
        table.contains("cannot be reached through the mesh")
    });

    cli.run(2, "service rm web meshed");
    cli.wait_for_output(1, "ps -aq", str::is_empty);
    cli.cluster.tear_down();
}
