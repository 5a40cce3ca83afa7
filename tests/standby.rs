//! Tests of `peer start --standby` with the Docker CLI.
//!
//! A standby agent belongs to no cluster. It joins and leaves clusters through requests on its
//! socket. Without a Docker CLI in `PATH`, the test reports that it was skipped.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use peer_agent::{AgentConfig, Ended};
use peer_demo::config;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const PATIENCE: Duration = Duration::from_secs(60);

struct Node {
    config: AgentConfig,
    stop: CancellationToken,
    life: JoinHandle<anyhow::Result<Ended>>,
}

fn standby(dir: &Path, number: usize) -> AgentConfig {
    let mut config = AgentConfig { standby: true, ..config(dir, number).unwrap() };
    // The agent releases this port and binds it again during the test. Use a port below the
    // ephemeral range, so that the kernel does not assign it to another process in between.
    let own = u16::try_from(std::process::id() % 6_000).unwrap() * 2 + u16::try_from(number).unwrap();
    config.listen.set_port(20_000 + own);
    config
}

impl Node {
    async fn start(config: AgentConfig) -> Self {
        let stop = CancellationToken::new();
        let life = tokio::spawn(peer_agent::run(config.clone(), stop.clone().cancelled_owned()));
        let node = Self { config, stop, life };
        let deadline = Instant::now() + PATIENCE;
        while !node.docker("info").await.0 {
            assert!(!node.life.is_finished(), "the agent exited: {:?}", node.life.await);
            assert!(Instant::now() < deadline, "the agent does not respond");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        node
    }

    async fn stop(self) -> AgentConfig {
        self.stop.cancel();
        let ended = tokio::time::timeout(PATIENCE, self.life).await.expect("timed out waiting for the agent to stop");
        assert_eq!(ended.unwrap().unwrap(), Ended::Stopped);
        assert!(!self.config.socket.exists(), "the agent must remove its socket when it stops");
        self.config
    }

    async fn docker(&self, args: &str) -> (bool, String) {
        let mut command = Command::new("docker");
        command.env("DOCKER_CONFIG", self.config.data_dir.join("cli")).env_remove("DOCKER_CONTEXT");
        command.env_remove("DOCKER_HOST").kill_on_drop(true);
        command.arg("--host").arg(format!("unix://{}", self.config.socket.display())).args(args.split(' '));
        let running = tokio::time::timeout(PATIENCE, command.output()).await;
        let output = running.unwrap_or_else(|_| panic!("docker {args} timed out")).unwrap();
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        println!("{}$ docker {args}\n{text}", self.config.hostname);
        (output.status.success(), text)
    }

    async fn works(&self, args: &str) -> String {
        let (success, text) = self.docker(args).await;
        assert!(success, "docker {args}: {text}");
        text
    }

    async fn refused(&self, args: &str, why: &str) {
        let (success, text) = self.docker(args).await;
        assert!(!success && text.contains(why), "docker {args} should fail with {why:?}: {text}");
    }

    async fn until(&self, args: &str, is_so: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let (success, text) = self.docker(args).await;
            if success && is_so(&text) {
                return text;
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for the expected output of docker {args}; last output: {text}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Extracts the token and the address from the join command that `docker swarm init` prints.
fn join_words(text: &str) -> (String, String) {
    let mut words = text.split_whitespace().skip_while(|word| *word != "--token").skip(1);
    (words.next().unwrap().to_owned(), words.next().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_standby_becomes_a_member_and_leaves_as_docker_has_it() {
    if !Command::new("docker").arg("--version").output().await.is_ok_and(|out| out.status.success()) {
        println!("SKIPPED: the standby test needs the docker CLI in PATH");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let one = Node::start(standby(dir.path(), 1)).await;
    let two = Node::start(standby(dir.path(), 2)).await;
    assert!(one.works("info").await.contains("Swarm: inactive"));
    assert!(one.works("version").await.contains("peer"));
    one.refused("node ls", "This node is not a swarm manager. Use \"docker swarm init\"").await;
    one.refused("service create demo/greeter:1", "This node is not a swarm manager").await;
    one.refused("swarm leave", "This node is not part of a swarm").await;
    one.refused("swarm init --autolock", "has no lock").await;
    one.refused("swarm init --cert-expiry 24h", "--cert-expiry: not supported").await;
    one.refused("swarm init --force-new-cluster", "peer cluster recover").await;
    one.refused("swarm init --advertise-addr nosuch0", "invalid advertise address").await;
    one.refused("swarm join --token SWMTKN-1-a-b 127.0.0.1", "a token of Docker Swarm").await;
    one.refused("swarm join --token nonsense 127.0.0.1", "token").await;
    // The address does not belong to this machine. The failed attempt must leave no state behind.
    one.refused("swarm init --listen-addr 192.0.2.7:7373", "192.0.2.7").await;
    assert!(one.works("info").await.contains("Swarm: inactive"));
    assert!(!one.config.data_dir.join("member.json").exists() && !one.config.data_dir.join("identity.json").exists());

    let said = one.works(&format!("swarm init --advertise-addr {}", one.config.listen.ip())).await;
    assert!(said.contains("is now a manager"), "{said}");
    let (token, addr) = join_words(&said);
    assert_eq!(addr, one.config.listen.to_string());
    one.refused("swarm init", "already part of").await;
    two.refused(&format!("swarm join --token {token}x {addr}"), "token").await;
    let said = two.works(&format!("swarm join --availability drain --token {token} {addr}")).await;
    assert!(said.contains("This node joined a swarm as a manager"), "{said}");
    one.until("node ls", |text| text.contains("node2") && text.contains("Drain")).await;

    // A cluster that was created through the API survives a restart of its agents.
    let (one, two) = (one.stop().await, two.stop().await);
    let (one, two) = (Node::start(one).await, Node::start(two).await);
    one.until("node ls", |text| text.matches("Ready").count() == 2 && text.contains("Leader")).await;

    // A node that leaves returns to standby immediately and can join again.
    two.works("swarm leave --force").await;
    assert!(two.works("info").await.contains("Swarm: inactive"));
    one.until("node ls", |text| !text.contains("node2")).await;
    two.works(&format!("swarm join --token {token} {addr}")).await;
    one.until("node ls", |text| text.contains("node2") && !text.contains("Drain")).await;

    // A node that is removed also returns to standby. When the last node leaves, the cluster no
    // longer exists.
    one.works("node rm --force node2").await;
    two.until("info", |text| text.contains("Swarm: inactive")).await;
    one.works("swarm leave --force").await;
    let (again, _) = join_words(&one.works("swarm init").await);
    assert_ne!(again, token, "the new cluster must have a different token");
    assert!(!one.works("node ls").await.contains("node2"));
    one.stop().await;
    two.stop().await;
}
