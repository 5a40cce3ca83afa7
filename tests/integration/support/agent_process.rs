//! An agent that runs in a child process, so that tests can inspect it from outside.

use super::cli::{CliCommand, peer};
use super::{free_udp_addr, http, wait_until};
use peer_identity::data_dir::NODE_KEYS;
use peer_identity::{DataDir, Identity};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use tokio::net::UnixStream;
use tokio::process::Command;

/// A running `peer start`. Dropping it kills the process.
pub struct AgentProcess {
    pub child: Child,
    pub socket: PathBuf,
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl AgentProcess {
    /// Starts the agent that [`Self::command`] describes.
    pub async fn start(dir: &Path, number: usize, extra_args: &str) -> Self {
        Self::spawn(&mut Self::command(dir, number, extra_args), dir, number).await
    }

    /// Builds a `peer start` command that uses the built-in engine and discards its output.
    /// `number` gives the agent its own address, its socket and the data directory `data{number}`.
    pub fn command(dir: &Path, number: usize, extra_args: &str) -> Command {
        let listen = free_udp_addr(number);
        let ip = listen.ip();

        let mut command = peer(dir);
        command.words(&format!(
            "start --engine demo --mesh userspace --hostname node{number}"
        ));
        command.words(&format!("--listen-addr {listen} --publish-addr {ip}"));
        command.arg("--socket").arg(socket_path(dir, number));
        command
            .arg("--data-dir")
            .arg(dir.join(format!("data{number}")))
            .words(extra_args);

        command.stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Spawns a command from [`Self::command`] and waits until its socket accepts connections.
    ///
    /// If the command's output is piped, the pipes are closed at once.
    pub async fn spawn(command: &mut Command, dir: &Path, number: usize) -> Self {
        let mut agent = Self {
            child: command.as_std_mut().spawn().unwrap(),
            socket: socket_path(dir, number),
        };
        drop(agent.child.stdout.take());
        drop(agent.child.stderr.take());

        wait_until("the agent's socket accepts connections", async || {
            assert_eq!(agent.child.try_wait().unwrap(), None, "the agent exited");
            UnixStream::connect(&agent.socket).await
        })
        .await;

        agent
    }

    /// Returns the flags that make a new agent join this one's cluster as a full node.
    pub async fn join_flags(&self) -> String {
        format!(
            "--join {} --token {}",
            self.join_addr().await,
            self.join_token().await
        )
    }

    /// Requests a graceful stop, and waits until the process exits.
    pub async fn stop(&mut self) {
        let request = http::request("POST", "/peer/stop", None);
        request.send(&self.socket).await.expect_json(200);
        self.wait_for_exit().await;
    }

    /// Waits until the process exits.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the agent exits", async || {
            self.child.try_wait().unwrap().ok_or("still running")
        })
        .await
    }

    /// Runs a `peer` command, asserts that it succeeds and returns its standard output.
    pub async fn run(&self, args: &str) -> String {
        self.peer(args).run().await.expect_success()
    }

    /// Builds a `peer` command that connects to this agent. `args` is split at spaces.
    pub fn peer(&self, args: &str) -> Command {
        let mut command = peer(self.socket.parent().unwrap());
        command.socket(&self.socket).words(args);
        command
    }

    /// Sends a `GET` request to the API and returns the successful response.
    pub async fn get(&self, path: &str) -> Value {
        http::get(path).send(&self.socket).await.expect_json(200)
    }

    /// Returns the address at which other nodes join this one.
    pub async fn join_addr(&self) -> String {
        let status = self.get("/peer/status").await;
        status["Node"]["Addr"].as_str().unwrap().to_owned()
    }

    /// Issues a join token for full nodes.
    pub async fn join_token(&self) -> String {
        self.issue_token("full").await
    }

    /// Issues a join token for workers.
    pub async fn worker_token(&self) -> String {
        self.issue_token("worker").await
    }

    async fn issue_token(&self, role: &str) -> String {
        let request = http::post("/peer/tokens", &serde_json::json!({ "Role": role }));
        let issued = request.send(&self.socket).await.expect_json(200);
        issued["Token"].as_str().unwrap().to_owned()
    }

    /// Returns the token in the dashboard's link.
    pub async fn dashboard_token(&self) -> String {
        let dashboard = self.get("/peer/dashboard").await;
        let link = dashboard["Link"].as_str().unwrap();
        link.split("token=").nth(1).unwrap().to_owned()
    }

    /// Waits until the agent reports exactly `count` ready nodes.
    pub async fn wait_for_ready_nodes(&self, count: usize) {
        wait_until(&format!("{count} ready nodes"), async || {
            let status = self.get("/peer/status").await;
            if status["Nodes"]["Ready"] == count {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
    }

    /// Returns the path of one of the process's files in `/proc`.
    pub fn proc_path(&self, file: &str) -> String {
        format!("/proc/{}/{file}", self.child.id())
    }

    /// Returns the process's resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        resident_kib(self.child.id())
    }

    /// Returns the number of open file descriptors.
    pub fn descriptors(&self) -> usize {
        descriptors(self.child.id())
    }
}

/// Reads a node's keys from its data directory, which may be in use.
pub fn identity_on_disk(data_dir: &Path) -> Identity {
    // A running agent locks its data directory, so open a copy.
    let copy = tempfile::tempdir().unwrap();
    for name in ["identity.json", NODE_KEYS] {
        std::fs::copy(data_dir.join(name), copy.path().join(name)).unwrap();
    }

    DataDir::open(copy.path())
        .unwrap()
        .load()
        .unwrap()
        .expect("the directory has an identity")
}

/// Returns a node's private keys as they could appear in output: in hexadecimal, and as `Debug`
/// lists.
pub fn private_key_texts(data_dir: &Path) -> Vec<String> {
    let identity = identity_on_disk(data_dir);
    let signing = *identity
        .signing_key()
        .to_pkcs8()
        .last_chunk::<32>()
        .unwrap();
    let encryption = identity.secrets().unwrap().encryption_key;

    let mut texts = Vec::new();
    for key in [signing, encryption] {
        texts.push(key.map(|byte| format!("{byte:02x}")).concat());
        texts.push(format!("{key:?}"));
    }
    texts
}

fn socket_path(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("{number}.sock"))
}

/// Returns the resident memory of a process in KiB.
pub fn resident_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").trim().parse().unwrap()
}

/// Returns the number of open file descriptors of a process.
pub fn descriptors(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd"))
        .unwrap()
        .count()
}
