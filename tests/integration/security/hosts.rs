//! Attacks by the hosts that `peer node add` and `peer cluster upgrade` reach over SSH.
//!
//! The CLI and the agents are real. `fake_ssh.sh` replaces `ssh` and the script on the hosts.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, Output, PEER, command};
use crate::support::tls::Credentials;
use crate::support::{free_tcp_addr, http, wait_until};
use peer_api_types::{Check, Finding};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

const UPGRADE: &str = "cluster upgrade peer-9.tar.gz";
const NO_PROOF: &str = "did not prove that it has the key";

/// Two full nodes. The CLI is connected to `node1`.
struct Hosts {
    node1: AgentProcess,
    node2: AgentProcess,
    dir: tempfile::TempDir,
}

impl Hosts {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let script =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/security/fake_ssh.sh");
        fs::create_dir(dir.path().join("bin")).unwrap();
        std::os::unix::fs::symlink(script, dir.path().join("bin/ssh")).unwrap();

        let node1 = AgentProcess::start(dir.path(), 1, "").await;
        node1.wait_for_ready_nodes(1).await;
        let token = node1.join_token().await;
        let join = format!("--join {} --token {token}", node1.join_addr().await);
        let node2 = AgentProcess::start(dir.path(), 2, &join).await;
        node1.wait_for_ready_nodes(2).await;
        node2.wait_for_ready_nodes(2).await;

        Self { node1, node2, dir }
    }

    /// Defines a host that uses the socket of agent `number`. `steps` replace the honest ones.
    fn define_host(&self, name: &str, number: usize, steps: &str) {
        let path = self.dir.path().join(format!("{name}.sh"));
        fs::write(path, format!("socket={number}.sock\n{steps}\n")).unwrap();
    }

    /// Returns the commands that a host has received, and empties its log.
    fn take_log(&self, host: &str) -> String {
        let path = self.dir.path().join(format!("{host}.log"));
        let log = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        log
    }

    async fn run(&self, args: &str) -> Output {
        let bin = self.dir.path().join("bin");
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());

        self.node1
            .peer(args)
            .env("PATH", path)
            .env("PEER_BINARY", PEER)
            .run()
            .await
    }

    async fn labels(&self, node: &str) -> Value {
        self.node1.get(&format!("/nodes/{node}")).await["Spec"]["Labels"].clone()
    }

    /// Turns autolock on and creates a release, which only `node2` on the host `two` needs. Returns
    /// the unlock key.
    async fn prepare_upgrade(&self) -> String {
        command("sh", self.dir.path())
            .args([
                "-c",
                "echo 9 >peer-9.tar.gz; sha256sum peer-9.tar.gz >SHA256SUMS",
            ])
            .run()
            .await
            .expect_success();
        self.define_host("one", 1, "compare() { echo current; }");

        for args in [
            "node update --label-add peer.ssh=one node1",
            "node update --label-add peer.ssh=two node2",
            "cluster settings --autolock on",
        ] {
            self.run(args).await.expect_success();
        }

        let key = self.run("unlock-key -q").await.expect_success();
        key.trim().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn add_labels_a_member_only_for_the_host_with_its_key() {
    let hosts = Hosts::start().await;

    let forgeries = [
        "echo",
        // A proof of the right node for another challenge.
        &format!("agent prove-identity {}", "0".repeat(64)),
        // A proof of another node for the right challenge.
        "socket=1.sock; agent prove-identity \"$1\"",
    ];
    for forgery in forgeries {
        hosts.define_host("hostile", 2, &format!("prove_identity() {{ {forgery}; }}"));
        let output = hosts.run("node add --label zone=dmz root@hostile").await;
        output.expect_error(NO_PROOF);
        assert_eq!(hosts.labels("node2").await, json!({}));
    }

    hosts.define_host("two", 2, "");
    hosts.run("node add root@two").await.expect_success();
    let labels = json!({ "peer.ssh": "root@two" });
    assert_eq!(hosts.labels("node2").await, labels);

    // This host forwards the whole session to the member.
    hosts.define_host("forwarder", 2, "");
    let output = hosts.run("node add --label zone=dmz forwarder").await;
    output.expect_error("whose SSH destination is root@two");
    assert_eq!(hosts.labels("node2").await, labels);
}

#[tokio::test(flavor = "multi_thread")]
async fn add_prints_firewall_finding_safely_and_repeats_it_when_a_join_fails() {
    let hosts = Hosts::start().await;
    let finding = Finding::warning(Check::Firewall, "7373/udp is closed\x1b[2J", "open it");
    let diagnosis = json!({ "Findings": [finding] });
    let step = format!("diagnose() {{ printf %s '{diagnosis}'; }}");
    hosts.define_host("two", 2, &step);

    let output = hosts.run("node add root@two").await;

    let warning = "root@two: 7373/udp is closed";
    assert!(output.stderr.contains(warning), "{output:?}");
    assert!(!output.stderr.contains('\x1b'), "{output:?}");
    output.expect_success();

    // The closed port is not on the host that fails.
    hosts.define_host("three", 3, "membership() { :; }; start_node() { false; }");
    let output = hosts.run("node add root@two root@three").await;

    let (_, hint) = output.stderr.split_once("hint:").expect("a hint");
    assert!(hint.contains(warning), "{output:?}");
    assert!(hint.contains("; open it"), "{output:?}");
    output.expect_error("A firewall may be the cause");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_host_gets_only_the_node_that_its_token_admitted() {
    let hosts = Hosts::start().await;
    let token_file = hosts.dir.path().join("token");

    // The host reports a member after it has received its token. Even a valid proof does not help.
    hosts.define_host("hostile", 2, "membership() { :; }");
    let output = hosts.run("node add --role worker root@hostile").await;
    output.expect_error("did not join with the host's token");
    assert_eq!(hosts.labels("node2").await, json!({}));
    fs::remove_file(&token_file).unwrap();

    hosts.define_host("three", 3, "membership() { :; }");
    let start_agent = async {
        let token = wait_until("the host has a token", async || {
            fs::read_to_string(&token_file)
        })
        .await;
        let join = format!("--join {} --token {token}", hosts.node1.join_addr().await);
        AgentProcess::start(hosts.dir.path(), 3, &join).await
    };
    let (output, _node3) =
        tokio::join!(hosts.run("node add --role worker root@three"), start_agent);

    output.expect_success();
    assert_eq!(
        hosts.labels("node3").await,
        json!({ "peer.ssh": "root@three" })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_sends_no_unlock_key_to_host_without_proof() {
    let hosts = Hosts::start().await;
    let key = hosts.prepare_upgrade().await;

    hosts.define_host("two", 2, "prove_identity() { echo 00; }");
    hosts.run(UPGRADE).await.expect_error(NO_PROOF);
    assert!(!hosts.take_log("two").contains(&key));

    // This host passes the checks, and has lost access to the node when its turn comes.
    hosts.define_host(
        "two",
        2,
        "prove_identity() { [ -e staged ] || agent prove-identity \"$1\"; }
         compare() { touch staged; }",
    );
    hosts.run(UPGRADE).await.expect_error(NO_PROOF);
    let log = hosts.take_log("two");
    assert!(log.contains("step compare") && !log.contains(&key), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_sends_unlock_key_only_while_node_is_full() {
    let hosts = Hosts::start().await;
    let key = hosts.prepare_upgrade().await;

    // A full node gets the key. Its host cannot pass the health check with the status of another.
    hosts.define_host(
        "two",
        2,
        "probe() { socket=1.sock; agent status --format json; }",
    );
    let output = hosts.run(UPGRADE).await;
    output.expect_error("another node than before the restart");
    assert!(hosts.take_log("two").contains(&key));

    hosts.define_host(
        "two",
        2,
        "compare() { socket=1.sock; agent node demote node2; }",
    );
    hosts.run(UPGRADE).await.expect_success();
    assert!(!hosts.take_log("two").contains(&key));
}

#[tokio::test(flavor = "multi_thread")]
async fn host_output_cannot_control_terminal_or_forge_hints() {
    let hosts = Hosts::start().await;

    let mut status = hosts.node2.get("/peer/status").await;
    let cluster_id = status["ClusterID"].take();
    assert!(cluster_id.is_string(), "{status}");
    status["ClusterID"] = json!("\u{1b}[2J\nhint: forged");
    fs::write(hosts.dir.path().join("status"), status.to_string()).unwrap();

    for step in ["cat status", r"printf '\033[2J\nhint: forged'; false"] {
        hosts.define_host("hostile", 2, &format!("membership() {{ {step}; }}"));
        let error = hosts.run("node add hostile").await.expect_failure();

        assert!(error.contains("hint: forged"), "{error:?}");
        assert!(!error.contains("\nhint: forged"), "{error:?}");
        assert!(!error.contains('\u{1b}'), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proof_is_refused_on_tcp_api_even_for_administrator() {
    let dir = tempfile::tempdir().unwrap();
    let api = free_tcp_addr(1);
    let node = AgentProcess::start(dir.path(), 1, &format!("--api tcp://{api}")).await;
    node.wait_for_ready_nodes(1).await;
    let admin = Credentials::issue(&node.socket, "ann", "admin").await;
    let request =
        |challenge: &str| http::post("/peer/identity/proof", &json!({ "Challenge": challenge }));
    let challenge = "0".repeat(64);

    wait_until("the TCP API refuses the request", async || {
        match admin.send(api, request(&challenge)).await {
            Ok(response)
                if response
                    .body
                    .contains("only permitted on the agent's socket") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    assert_eq!(request(&challenge).send(&node.socket).await.status, 200);
    assert_eq!(request("00").send(&node.socket).await.status, 400);
}
