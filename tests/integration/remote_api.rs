//! Tests of the TCP API with the Docker CLI.
//!
//! Every node accepts a client with a valid client certificate until the certificate is revoked,
//! and rejects all other clients. Without a Docker CLI in `PATH`, the test reports that it was
//! skipped.

use peer_agent::{Agent, AgentConfig, JoinTarget};
use peer_demo::{address, config};
use peer_engine::{AnyEngine, DemoEngine};
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> (AgentConfig, Agent) {
    let ip = address(number);
    let api = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap();
    let config = AgentConfig { join, api: Some(api), ..config(dir, number).unwrap() };
    let engine = AnyEngine::Demo(DemoEngine::new().on_host(&config.hostname));
    let agent = Agent::start(config.clone(), engine).await.unwrap();
    (config, agent)
}

async fn run(program: &str, dir: &Path, args: &[&str]) -> (bool, String) {
    let mut command = Command::new(program);
    command.env("DOCKER_CONFIG", dir).env_remove("DOCKER_CONTEXT").env_remove("DOCKER_HOST").env_remove("PEER_HOST");
    command.args(args).current_dir(dir).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("{program} {args:?} timed out")).unwrap();
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("$ {program} {args:?}\n{text}");
    (output.status.success(), text)
}

struct Clients<'a> {
    dir: &'a Path,
}

impl Clients<'_> {
    /// Runs `docker` against the node's TCP API. `certs` is the directory with `ca.pem`, `cert.pem`
    /// and `key.pem`, or `None` to connect without TLS.
    async fn docker(&self, node: &AgentConfig, certs: Option<&str>, command: &str) -> (bool, String) {
        let host = format!("tcp://{}", node.api.unwrap());
        let mut args = vec!["--host".to_owned(), host];
        if let Some(certs) = certs {
            args.push("--tlsverify".to_owned());
            for (flag, file) in [("--tlscacert", "ca.pem"), ("--tlscert", "cert.pem"), ("--tlskey", "key.pem")] {
                args.extend([flag.to_owned(), format!("{certs}/{file}")]);
            }
        }
        args.extend(command.split(' ').map(str::to_owned));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        run("docker", self.dir, &args).await
    }

    /// Runs `peer` against the node's TCP API, with the same TLS flags as `docker`.
    async fn peer_over_tcp(&self, node: &AgentConfig, certs: &str, command: &str) -> (bool, String) {
        let host = format!("tcp://{}", node.api.unwrap());
        let files = ["ca.pem", "cert.pem", "key.pem"].map(|file| format!("{certs}/{file}"));
        let mut args = vec!["--tlsverify", "--tlscacert", &files[0], "--tlscert", &files[1], "--tlskey", &files[2]];
        args.extend(["-H", host.as_str()]);
        args.extend(command.split(' '));
        run(env!("CARGO_BIN_EXE_peer"), self.dir, &args).await
    }

    async fn peer(&self, node: &AgentConfig, command: &str) -> (bool, String) {
        let host = node.socket.display().to_string();
        let args: Vec<&str> = ["--host", host.as_str()].into_iter().chain(command.split(' ')).collect();
        run(env!("CARGO_BIN_EXE_peer"), self.dir, &args).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_api_accepts_client_certificate_until_it_is_revoked() {
    if !Command::new("docker").arg("--version").output().await.is_ok_and(|out| out.status.success()) {
        println!("SKIPPED: the TCP API test needs the docker CLI in PATH");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (config1, agent1) = start(dir.path(), 1, None).await;
    let join = JoinTarget { host: agent1.addr.to_string(), token: agent1.token().await.unwrap() };
    let (config2, agent2) = start(dir.path(), 2, Some(join)).await;
    let clients = Clients { dir: dir.path() };
    let issued = clients.peer(&config1, "cert issue --client ann --out ann").await;
    assert!(issued.0 && issued.1.contains("ann/key.pem"), "{issued:?}");
    let key = std::fs::metadata(dir.path().join("ann/key.pem")).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777, 0o600);
    assert!(
        !clients.peer(&config1, "cert issue --client ann --out ann").await.0,
        "existing files must not be overwritten"
    );
    assert!(clients.peer(&config1, "cert issue --client Ann_1 --out x").await.1.contains("not a valid client name"));

    let unknown = clients.peer(&config2, "cert revoke nosuch").await;
    assert!(
        !unknown.0 && unknown.1.contains("no such client: nosuch") && unknown.1.contains("peer cert ls"),
        "{unknown:?}"
    );

    // One certificate is valid on every node, and commands work as they do on the Unix socket.
    for node in [&config1, &config2] {
        let (success, text) = clients.docker(node, Some("ann"), "node ls").await;
        assert!(success && text.contains("node1"), "{text}");
    }
    let (success, text) =
        clients.docker(&config2, Some("ann"), "service create -q --detach --name web demo/greeter:1").await;
    assert!(success, "{text}");
    assert!(clients.docker(&config1, Some("ann"), "service ls").await.1.contains("web"));

    let (success, text) = clients.peer_over_tcp(&config2, "ann", "service ls").await;
    assert!(success && text.contains("web"), "{text}");
    let (success, text) = clients.peer_over_tcp(&config2, "ann", "service logs --tail 1 web").await;
    assert!(success, "a streamed response failed: {text}");
    let args_without_tls = ["-H", &format!("tcp://{}", config1.api.unwrap()), "node", "ls"];
    let (success, text) = run(env!("CARGO_BIN_EXE_peer"), dir.path(), &args_without_tls).await;
    assert!(!success && text.contains("--tlscacert is missing") && text.contains("peer cert issue"), "{text}");

    // Other clients are rejected: without TLS or a certificate, with a node certificate, or with a
    // certificate from another CA.
    assert!(!clients.docker(&config1, None, "node ls").await.0);
    let make_cert_dir = |to: &str, cert: &Path, key: &Path| {
        let to = dir.path().join(to);
        std::fs::create_dir_all(&to).unwrap();
        std::fs::copy(dir.path().join("ann/ca.pem"), to.join("ca.pem")).unwrap();
        std::fs::copy(cert, to.join("cert.pem")).unwrap();
        std::fs::copy(key, to.join("key.pem")).unwrap();
    };
    make_cert_dir("node", &config1.data_dir.join("node.pem"), &config1.data_dir.join("node-key.pem"));
    assert!(
        !clients.docker(&config1, Some("node"), "node ls").await.0,
        "a node certificate must not be accepted as a client certificate"
    );
    let foreign_dir = tempfile::tempdir().unwrap();
    let (foreign_config, foreign_agent) = start(foreign_dir.path(), 3, None).await;
    assert!(clients.peer(&foreign_config, "cert issue --client ann --out foreign").await.0);
    let foreign_certs = dir.path().join("foreign");
    make_cert_dir("mixed", &foreign_certs.join("cert.pem"), &foreign_certs.join("key.pem"));
    assert!(!clients.docker(&config1, Some("mixed"), "node ls").await.0);
    assert!(!clients.peer_over_tcp(&config1, "mixed", "node ls").await.0);
    let (success, text) = clients.peer_over_tcp(&config1, "foreign", "node ls").await;
    assert!(!success && text.contains("cannot verify that tcp://"), "{text}");

    // A revocation on one node applies to all nodes. A certificate that is issued later is valid.
    assert!(clients.peer(&config2, "cert revoke ann").await.0);
    let deadline = Instant::now() + TIMEOUT;
    for node in [&config1, &config2] {
        loop {
            let (success, text) = clients.docker(node, Some("ann"), "node ls").await;
            if !success {
                assert!(text.contains("was revoked"), "{text}");
                let (success, text) = clients.peer_over_tcp(node, "ann", "node ls").await;
                assert!(!success && text.contains("was revoked"), "{text}");
                break;
            }
            assert!(Instant::now() < deadline, "timed out waiting for the revocation to reach every node");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert!(clients.peer(&config2, "cert issue --client ann --out again").await.0);
    assert!(clients.docker(&config2, Some("again"), "node ls").await.0);
    // The revoked certificate is still rejected after the node restarts.
    agent1.stop().await;
    let engine = AnyEngine::Demo(DemoEngine::new().on_host(&config1.hostname));
    let agent1 = Agent::start(config1.clone(), engine).await.unwrap();
    assert!(!clients.docker(&config1, Some("ann"), "node ls").await.0);
    for agent in [agent1, agent2, foreign_agent] {
        agent.kill().await;
    }
}
