//! Tests of the TCP API with the Docker CLI.
//!
//! Every node accepts a client with a valid client certificate until the certificate is revoked,
//! and rejects all other clients.

use crate::support::agent::{config, start_with_config};
use crate::support::cli::{CliCommand, Output, PEER, command, peer};
use crate::support::{free_tcp_addr, require_program, wait_until};
use peer_agent::{Agent, AgentConfig, JoinTarget};
use std::path::Path;

async fn start(dir: &Path, number: usize, join: Option<JoinTarget>) -> (AgentConfig, Agent) {
    let api = free_tcp_addr(number);
    let config = AgentConfig {
        join,
        api: Some(api),
        ..config(dir, number)
    };
    let agent = start_with_config(config.clone()).await.agent;
    (config, agent)
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_and_peer_use_client_certificate_until_it_is_revoked() {
    require_program("docker");
    let dir = tempfile::tempdir().unwrap();
    let (config1, agent1) = start(dir.path(), 1, None).await;
    let join = JoinTarget {
        host: agent1.addr.to_string(),
        token: agent1.token().await.unwrap(),
    };
    let (config2, agent2) = start(dir.path(), 2, Some(join)).await;

    let local = async |node: &AgentConfig, args: &str| {
        peer(dir.path())
            .socket(&node.socket)
            .words(args)
            .run()
            .await
    };

    // `certs` is the directory with `ca.pem`, `cert.pem` and `key.pem`, or `None` for no TLS.
    let remote =
        async |program: &str, node: &AgentConfig, certs: Option<&str>, args: &str| -> Output {
            let mut command = command(program, dir.path());
            if let Some(certs) = certs {
                command.words(&format!("--tlsverify --tlscacert {certs}/ca.pem"));
                command.words(&format!(
                    "--tlscert {certs}/cert.pem --tlskey {certs}/key.pem"
                ));
            }
            command
                .words(&format!("-H tcp://{} {args}", node.api.unwrap()))
                .run()
                .await
        };

    let issued = local(&config1, "cert issue --client ann --role admin --out ann").await;
    assert!(
        issued.success() && issued.text().contains("ann/key.pem"),
        "{issued:?}"
    );
    let key = std::fs::metadata(dir.path().join("ann/key.pem")).unwrap();
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777,
        0o600
    );

    assert!(
        !local(&config1, "cert issue --client ann --role admin --out ann")
            .await
            .success(),
        "existing files must not be overwritten"
    );
    assert!(
        local(&config1, "cert issue --client Ann_1 --role admin --out x")
            .await
            .text()
            .contains("not a valid client name")
    );

    let error = local(&config2, "cert revoke nosuch").await.expect_failure();
    assert!(
        error.contains("no such client: nosuch") && error.contains("peer cert ls"),
        "{error}"
    );

    // One certificate is valid on every node, and commands work as they do on the Unix socket.
    for node in [&config1, &config2] {
        wait_until("the certificate reaches the node", async || {
            remote("docker", node, Some("ann"), "node ls")
                .await
                .stdout
                .contains("node1")
        })
        .await;
    }

    remote(
        "docker",
        &config2,
        Some("ann"),
        "service create -q --detach --name web demo/greeter:1",
    )
    .await
    .expect_success();
    assert!(
        remote("docker", &config1, Some("ann"), "service ls")
            .await
            .text()
            .contains("web")
    );

    assert!(
        remote(PEER, &config2, Some("ann"), "service ls")
            .await
            .expect_success()
            .contains("web")
    );

    // Streamed responses also work.
    remote(PEER, &config2, Some("ann"), "service logs --tail 1 web")
        .await
        .expect_success();
    let error = remote(PEER, &config1, None, "node ls")
        .await
        .expect_failure();
    assert!(
        error.contains("--tlscacert is missing") && error.contains("peer cert issue"),
        "{error}"
    );

    // Other clients are rejected: without TLS, or with a certificate from another cluster.
    remote("docker", &config1, None, "node ls")
        .await
        .expect_failure();

    let make_cert_dir = |to: &str, cert: &Path, key: &Path| {
        let to = dir.path().join(to);
        std::fs::create_dir_all(&to).unwrap();
        std::fs::copy(dir.path().join("ann/ca.pem"), to.join("ca.pem")).unwrap();
        std::fs::copy(cert, to.join("cert.pem")).unwrap();
        std::fs::copy(key, to.join("key.pem")).unwrap();
    };

    let foreign_dir = tempfile::tempdir().unwrap();
    let (foreign_config, foreign_agent) = start(foreign_dir.path(), 3, None).await;
    local(
        &foreign_config,
        "cert issue --client ann --role admin --out foreign",
    )
    .await
    .expect_success();
    let foreign_certs = dir.path().join("foreign");
    make_cert_dir(
        "mixed",
        &foreign_certs.join("cert.pem"),
        &foreign_certs.join("key.pem"),
    );

    remote("docker", &config1, Some("mixed"), "node ls")
        .await
        .expect_failure();
    remote(PEER, &config1, Some("mixed"), "node ls")
        .await
        .expect_failure();
    remote(PEER, &config1, Some("foreign"), "node ls")
        .await
        .expect_error("cannot verify that tcp://");

    // The Docker CLI waits until all nodes report the new CA. The old files keep working.
    remote("docker", &config1, Some("ann"), "swarm ca --rotate")
        .await
        .expect_success();
    let new_ca = remote(PEER, &config1, Some("ann"), "cert ca")
        .await
        .expect_success();
    let old_ca = std::fs::read_to_string(dir.path().join("ann/ca.pem")).unwrap();
    assert!(
        new_ca.contains("BEGIN CERTIFICATE") && new_ca.trim() != old_ca.trim(),
        "{new_ca}"
    );
    for program in ["docker", PEER] {
        remote(program, &config1, Some("ann"), "node ls")
            .await
            .expect_success();
    }

    local(
        &config1,
        "cert issue --client monitor --role read --out monitor",
    )
    .await
    .expect_success();
    assert!(
        local(&config1, "cert ls --format {{.Name}}:{{.Role}}")
            .await
            .text()
            .contains("ann:admin\nmonitor:read")
    );

    for program in ["docker", PEER] {
        for args in [
            "node ls",
            "service ls",
            "service ps web",
            "service inspect --pretty web",
            "network ls",
        ] {
            remote(program, &config1, Some("monitor"), args)
                .await
                .expect_success();
        }
        remote(program, &config1, Some("monitor"), "service rm web")
            .await
            .expect_error("read-only access");
    }

    // A revocation on one node applies to all nodes. A certificate that is issued later is valid.
    local(&config2, "cert revoke ann").await.expect_success();
    for node in [&config1, &config2] {
        let rejection = wait_until("the revocation reaches the node", async || {
            let output = remote("docker", node, Some("ann"), "node ls").await;
            if output.success() {
                Err(output.stdout)
            } else {
                Ok(output)
            }
        });
        rejection.await.expect_error("was revoked");
        remote(PEER, node, Some("ann"), "node ls")
            .await
            .expect_error("was revoked");
    }

    local(&config2, "cert issue --client ann --role admin --out again")
        .await
        .expect_success();
    remote("docker", &config2, Some("again"), "node ls")
        .await
        .expect_success();

    // The revoked certificate is still rejected after the node restarts.
    agent1.stop().await;
    let agent1 = start_with_config(config1.clone()).await.agent;
    remote("docker", &config1, Some("ann"), "node ls")
        .await
        .expect_failure();

    for agent in [agent1, agent2, foreign_agent] {
        agent.kill().await;
    }
}
