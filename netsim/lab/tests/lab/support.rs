//! Shared helpers for the lab tests: a cluster that runs the greeter image, and queries of its
//! state.

use netsim_lab::{Lab, LabConfig, address, http, image, wait_until};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a test waits for a condition.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// The size of the lab that tests share. See [`Cluster::shared`].
pub const SHARED_NODES: usize = 3;

/// Returns `PEER_BIN`, or the `peer` binary of this build, which is two levels above the test
/// binary.
pub fn peer_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("PEER_BIN") {
        return path.into();
    }

    let test = std::env::current_exe().unwrap();
    test.ancestors().nth(2).unwrap().join("peer")
}

/// Returns the `peer` binary. Panics if it is not built.
pub fn require_peer() -> PathBuf {
    let peer = peer_binary();
    assert!(
        peer.exists(),
        "{} is not built; `scripts/test lab` builds it",
        peer.display()
    );
    peer
}

/// The right to start a lab. A machine can run only one lab at a time.
pub struct LabSlot {
    /// A directory for the lab.
    pub dir: PathBuf,
    resources_before: String,
    _lock: MutexGuard<'static, ()>,
}

impl LabSlot {
    /// Waits until no lab exists.
    pub fn acquire() -> Self {
        static LOCK: Mutex<()> = Mutex::new(());
        if let Some(reason) = Lab::missing_prerequisite() {
            panic!("the lab cannot run: {reason}");
        }
        let lock = LOCK.lock().unwrap_or_else(PoisonError::into_inner);

        // If the runner killed an earlier test, its watchdog may still be tearing down that lab.
        let is_free = wait_until("no other lab is up", TIMEOUT, || {
            Lab::remove_orphaned_labs().unwrap();
            !host_resources().contains("peerlab")
        });
        is_free.unwrap_or_else(|error| {
            panic!(
                "{error}; the host has these resources:\n{}",
                host_resources()
            )
        });

        let dir = PathBuf::from(format!("/tmp/pl{}", std::process::id()));
        Self {
            dir,
            resources_before: host_resources(),
            _lock: lock,
        }
    }

    /// Like [`LabSlot::acquire`], and also returns the `peer` binary.
    pub fn acquire_with_peer() -> (Self, PathBuf) {
        let peer = require_peer();
        (Self::acquire(), peer)
    }

    /// Checks that the host has the same resources as before the test.
    #[track_caller]
    pub fn assert_nothing_left(&self) {
        assert_eq!(
            host_resources(),
            self.resources_before,
            "the lab left resources behind"
        );
    }
}

/// Requests a published port from outside the cluster and returns the body.
pub fn get(node: usize, port: u16) -> Result<String, http::RequestError> {
    http::get(port_address(node, port), Duration::from_secs(5))
}

/// Returns the address of a node's published port.
pub fn port_address(node: usize, port: u16) -> SocketAddr {
    SocketAddr::new(address(node).parse().unwrap(), port)
}

/// Returns true if a TCP port refuses a client from outside the cluster.
pub fn refuses_tcp(node: usize, port: u16) -> bool {
    let connected = TcpStream::connect_timeout(&port_address(node, port), Duration::from_secs(5));
    connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Returns a socket outside the cluster that sends to a UDP port, and waits `timeout` for a reply.
pub fn udp_client(node: usize, port: u16, timeout: Duration) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.connect(port_address(node, port)).unwrap();
    socket
}

/// Sends one datagram, and waits for the reply.
pub fn ping_udp(socket: &UdpSocket) -> std::io::Result<()> {
    socket.send(b"ping")?;
    socket.recv(&mut [0; 256]).map(drop)
}

/// A lab whose agents form one cluster. Nodes are numbered from 1. The methods panic on failure.
pub struct Cluster {
    pub lab: Lab,
    /// `None` for the shared lab, which outlives the test. Declared after `lab`, so that it is
    /// released after the teardown.
    slot: Option<LabSlot>,
}

/// One task, as shown by `service ps`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskRow {
    pub name: String,
    /// The image's tag.
    pub tag: String,
    pub node: String,
    pub desired_state: String,
    pub state: String,
    pub error: String,
}

impl TaskRow {
    /// The `--format` whose lines [`Self::parse`] reads.
    const FORMAT: &str =
        "{{.Name}}\t{{.Image}}\t{{.Node}}\t{{.DesiredState}}\t{{.CurrentState}}\t{{.Error}}";

    fn parse(line: &str) -> Self {
        let fields: Vec<&str> = line.split('\t').collect();
        let field = |index: usize| fields.get(index).copied().unwrap_or_default();

        // The image may end with a digest, and the state with the time since it was reached.
        let image = field(1).split('@').next().unwrap_or_default();
        let tag = image.rsplit(':').next().unwrap_or_default();
        let state = field(4).split(' ').next().unwrap_or_default();

        Self {
            name: field(0).to_owned(),
            tag: tag.to_owned(),
            node: field(2).to_owned(),
            desired_state: field(3).to_owned(),
            state: state.to_owned(),
            error: field(5).to_owned(),
        }
    }
}

impl Cluster {
    /// Starts a cluster.
    pub fn up(nodes: usize) -> Self {
        Self::bring_up(nodes, Lab::up)
    }

    /// Like `up`, with the given data plane for the mesh.
    pub fn up_with_mesh(nodes: usize, mesh: &str) -> Self {
        Self::bring_up(nodes, |config| Lab::up_with_mesh(config, mesh))
    }

    /// Like `up`, with a function that starts the lab.
    pub fn bring_up(nodes: usize, up: impl FnOnce(LabConfig) -> anyhow::Result<Lab>) -> Self {
        let (slot, peer) = LabSlot::acquire_with_peer();
        let config = LabConfig {
            nodes,
            dir: slot.dir.clone(),
            peer: Some(peer),
        };
        let lab = up(config).unwrap();
        let cluster = Self {
            lab,
            slot: Some(slot),
        };

        cluster.wait_ready(1, nodes);
        cluster
    }

    /// Returns a cluster of three nodes without services, for a test that does no lasting damage.
    ///
    /// `scripts/test` starts one lab for all such tests, and names its directory in
    /// `PEER_TEST_LAB`. Without that variable, the test gets a lab of its own.
    pub fn shared() -> Self {
        let Some(dir) = std::env::var_os("PEER_TEST_LAB") else {
            return Self::up(SHARED_NODES);
        };

        let cluster = Self {
            lab: Lab::attach(dir.into()).unwrap(),
            slot: None,
        };
        cluster.reset();
        cluster
    }

    /// Undoes the changes of earlier tests in the shared lab. These tests may have failed halfway.
    fn reset(&self) {
        for node in 1..=SHARED_NODES {
            if !self.try_peer(node, &["status"]).status.success() {
                self.lab.start_agent(node, None).unwrap();
            }
        }
        self.wait_ready(1, SHARED_NODES);
        self.wait_voters(1, SHARED_NODES);

        self.run(
            1,
            "set -e
             for kind in service secret config; do peer $kind ls -q | xargs -r peer $kind rm; done
             peer network ls --filter scope=swarm --format '{{.Name}}' | grep -vx ingress | xargs -r peer network rm
             peer network settings --encryption on --direct-ports off
             peer node ls -q | xargs -n 1 peer node update --availability active",
        );

        for node in 1..=SHARED_NODES {
            let description = format!("node {node} has no container and no bridge of a network");
            self.wait_until(1, &description, || self.is_engine_empty(node));
        }
    }

    /// Returns whether the node's engine has no container and no bridge of a cluster network.
    fn is_engine_empty(&self, node: usize) -> bool {
        let containers = self.docker(node, &["ps", "-aq"]);
        let bridges = self.docker(
            node,
            &["network", "ls", "-q", "--filter", "label=peer.network"],
        );
        containers.is_empty() && bridges.is_empty()
    }

    /// Runs `peer` against a node and returns stdout. Panics if the command fails.
    pub fn peer(&self, node: usize, args: &[&str]) -> String {
        self.lab.peer_ok(node, args).unwrap()
    }

    /// Runs `peer` against a node. The command may fail.
    pub fn try_peer(&self, node: usize, args: &[&str]) -> Output {
        self.lab.peer(node, args).unwrap()
    }

    /// Creates a service of the first greeter image that publishes `port`, and waits until it runs.
    pub fn create(&self, node: usize, name: &str, port: u16, extra_args: &[&str]) -> String {
        let publish = format!("{port}:5000");
        let image = image("1");

        let mut args = vec!["service", "create", "-q", "--name", name];
        args.extend(["--publish", publish.as_str()]);
        args.extend(["--update-monitor", "500ms", "--restart-delay", "500ms"]);
        args.extend_from_slice(extra_args);
        args.push(&image);
        self.peer(node, &args)
    }

    /// Returns all tasks of a service as seen by `node`, including finished ones.
    pub fn tasks(&self, node: usize, service: &str) -> Vec<TaskRow> {
        let format = TaskRow::FORMAT;
        let args = ["service", "ps", "--no-trunc", "--format", format, service];
        let Ok(table) = self.lab.peer_ok(node, &args) else {
            return Vec::new();
        };

        table.lines().map(TaskRow::parse).collect()
    }

    /// Returns the tasks whose desired and actual states are both running.
    pub fn running(&self, node: usize, service: &str) -> Vec<TaskRow> {
        let mut rows = self.tasks(node, service);
        rows.retain(|row| row.desired_state == "Running" && row.state == "Running");
        rows
    }

    /// Waits until `condition` holds. On timeout, panics with the cluster state as seen by `node`.
    pub fn wait_until(&self, node: usize, description: &str, condition: impl FnMut() -> bool) {
        if let Err(error) = wait_until(description, TIMEOUT, condition) {
            panic!("{error}\n{}\n{}", self.describe(node), self.log_tails());
        }
    }

    /// Formats the nodes, services, status and tasks as seen by `node`, for failure messages.
    fn describe(&self, node: usize) -> String {
        let mut outputs = vec![
            self.try_peer(node, &["node", "ls"]),
            self.try_peer(node, &["service", "ls"]),
            self.try_peer(node, &["status"]),
        ];

        let services = self.try_peer(node, &["service", "ls", "-q"]);
        for service in String::from_utf8_lossy(&services.stdout).lines() {
            outputs.push(self.try_peer(node, &["service", "ps", "--no-trunc", service]));
        }

        let texts: Vec<String> = outputs.iter().map(output_text).collect();
        texts.join("\n")
    }

    /// Waits until `node` reports exactly `count` ready nodes.
    pub fn wait_ready(&self, node: usize, count: usize) {
        let ready = || {
            self.lab
                .peer_ok(node, &["node", "ls"])
                .is_ok_and(|table| table.matches(" Ready ").count() == count)
        };
        self.wait_until(node, &format!("{count} nodes are ready"), ready);
    }

    /// Waits until `node` reports `count` voters. A new node becomes a voter only after a delay.
    pub fn wait_voters(&self, node: usize, count: usize) {
        self.wait_until(node, &format!("{count} nodes vote"), || {
            self.voter_count(node) == Some(count)
        });
    }

    /// Returns the number of voters that `node` reports, or `None` if it does not respond.
    fn voter_count(&self, node: usize) -> Option<usize> {
        let status = self
            .lab
            .peer_ok(node, &["status", "--format", "json"])
            .ok()?;
        let status: serde_json::Value = serde_json::from_str(&status).ok()?;
        Some(status["Voters"].as_array()?.len())
    }

    /// Waits until exactly `replicas` tasks run, all with this image tag, and no other task is
    /// desired.
    pub fn wait_running(&self, node: usize, service: &str, tag: &str, replicas: usize) {
        let description = format!("{replicas} replicas of {service} run greeter:{tag}");
        self.wait_until(node, &description, || {
            let running = self.running(node, service);
            let desired = self
                .tasks(node, service)
                .iter()
                .filter(|row| row.desired_state == "Running")
                .count();

            running.len() == replicas
                && desired == replicas
                && running.iter().all(|row| row.tag == tag)
        });
    }

    /// Returns the number of the leader, as seen by `node`.
    pub fn leader(&self, node: usize) -> Option<usize> {
        let format = "{{.Hostname}} {{.ManagerStatus}}";
        let table = self
            .lab
            .peer_ok(node, &["node", "ls", "--format", format])
            .ok()?;

        let line = table.lines().find(|line| line.ends_with(" Leader"))?;
        line.split(' ').next()?.strip_prefix("node")?.parse().ok()
    }

    /// Requests the port from outside the cluster and returns the body. Retries, because a new
    /// service may not have reached the node yet.
    pub fn wait_response(&self, node: usize, port: u16) -> String {
        let description = format!("node {node} responds on port {port}");
        let mut response = None;
        self.wait_until(node, &description, || {
            response = get(node, port).ok();
            response.is_some()
        });
        response.unwrap()
    }

    /// Returns the ids of a service's running containers on `node`.
    pub fn containers(&self, node: usize, service: &str) -> BTreeSet<String> {
        let filter = format!("label=com.docker.swarm.service.name={service}");
        let command = [
            "docker",
            "ps",
            "-q",
            "--no-trunc",
            "--filter",
            "label=peer.node",
            "--filter",
            &filter,
        ];

        let output = self.lab.exec(node, &command.map(str::to_owned)).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Runs `docker` against a node's engine and returns stdout. Panics if the command fails.
    pub fn docker(&self, node: usize, args: &[&str]) -> String {
        let mut command = vec!["docker".to_owned()];
        command.extend(args.iter().map(|arg| (*arg).to_owned()));

        let output = self.lab.exec(node, &command).unwrap();
        assert!(
            output.status.success(),
            "docker {args:?} on node {node}: {output:?}"
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a shell script on a node and returns stdout. Panics if the script fails.
    #[track_caller]
    pub fn run(&self, node: usize, script: &str) -> String {
        let command = ["bash", "-c", script].map(str::to_owned);
        let output = self.lab.exec(node, &command).unwrap();

        assert!(
            output.status.success(),
            "`{script}` on node {node}: {output:?}\n{}",
            self.log_tails()
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the end of every agent's log.
    pub fn log_tails(&self) -> String {
        (1..=self.lab.config.nodes)
            .map(|node| self.log_tail(node))
            .collect()
    }

    /// Returns the most memory that a node's agent has had resident.
    pub fn peak_mebibytes(&self, node: usize) -> u64 {
        let pid = self.lab.agent_pid(node).unwrap();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .unwrap();

        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1_024
    }

    fn log_tail(&self, node: usize) -> String {
        let log = std::fs::read_to_string(self.lab.log_file(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(15)..];
        format!("node {node}:\n{}\n", tail.join("\n"))
    }

    /// Drains a node and waits until it runs no container.
    pub fn drain(&self, node: usize) {
        let name = format!("node{node}");
        self.peer(1, &["node", "update", "--availability", "drain", &name]);

        self.wait_until(1, &format!("node {node} is empty"), || {
            self.docker(node, &["ps", "-q"]).is_empty()
        });
    }

    /// Stops an agent with SIGTERM, starts it again, and waits until it reports all nodes as ready.
    pub fn restart_agent(&self, node: usize) {
        self.lab.stop_agent(node).unwrap();
        self.lab.start_agent(node, None).unwrap();
        self.wait_ready(node, self.lab.config.nodes);
    }

    /// Runs a shell script in a container of the busybox image.
    pub fn try_exec(&self, node: usize, container: &str, script: &str) -> Output {
        let command = ["docker", "exec", container, "sh", "-c", script].map(str::to_owned);
        self.lab.exec(node, &command).unwrap()
    }

    /// Like `try_exec`, but returns stdout and panics if the script fails.
    #[track_caller]
    pub fn exec(&self, node: usize, container: &str, script: &str) -> String {
        let output = self.try_exec(node, container, script);
        assert!(
            output.status.success(),
            "`{script}` in a container on node {node}: {output:?}"
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Waits until a container of `service` runs on `node`, and returns its id.
    pub fn wait_container(&self, node: usize, service: &str) -> String {
        let description = format!("a container of {service} runs on node {node}");
        let mut found = None;
        self.wait_until(node, &description, || {
            found = self.containers(node, service).pop_first();
            found.is_some()
        });
        found.unwrap()
    }

    /// Tears down the lab and checks that it left nothing behind. The shared lab keeps running.
    pub fn tear_down(mut self) {
        let Some(slot) = &self.slot else {
            return;
        };

        self.lab.down().unwrap();
        slot.assert_nothing_left();
    }
}

/// Returns a command's stdout followed by its stderr.
pub fn output_text(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    format!("{stdout}{stderr}")
}

/// Lists the host resources that any lab could create: processes, mounts, namespaces, links,
/// cgroups and firewall rules. Also lists the lab directories of this process.
fn host_resources() -> String {
    let commands = [
        "pgrep -a 'tini|dockerd|containerd|docker-regist' | cut -d' ' -f2- | grep -v defunct | \
         sort",
        "grep -E 'peerlab|/tmp/(pl|li)[0-9]' /proc/self/mounts",
        "ip netns list",
        "ip -o link | cut -d: -f2",
        "find /sys/fs/cgroup -maxdepth 2 -name 'peerlab*' -type d",
        "iptables -S 2>/dev/null | grep -i peerlab",
        // `$PPID` is this test's process. The directories of other tests do not count, because
        // the watchdog of a killed test can still be removing them.
        "ls -d /tmp/pl$PPID* /tmp/li$PPID* 2>/dev/null",
    ];

    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    let output = Command::new("bash")
        .args(["-c", &commands.join("; ")])
        .env("PATH", path)
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A child process that is killed when this value is dropped.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Ignore errors: the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A background loop of requests from outside the cluster. Prints one line per request.
pub struct Load(Child);

/// Starts to request a published port in a loop.
pub fn start_load(node: usize, port: u16) -> Load {
    let url = format!("http://{}:{port}/", address(node));
    let request = format!("curl -s -S -m 5 {url} 2>&1 || echo FAILED {url} at $(date +%T)");

    // The loop also ends if a failed test exits without stopping it.
    let script = format!("while kill -0 $PPID 2>/dev/null; do {request}; done");

    let child = Command::new("bash")
        .args(["-c", &script])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    Load(child)
}

impl Load {
    /// Stops the load and returns the image tags that responded. Panics if any request failed.
    pub fn stop(mut self) -> BTreeSet<String> {
        self.0.kill().unwrap();
        let output = self.0.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let lines: Vec<&str> = text.lines().collect();

        let failed: Vec<&&str> = lines
            .iter()
            .filter(|line| greeter_tag(line).is_none())
            .collect();
        assert!(
            failed.is_empty(),
            "{} of {} requests failed: {failed:?}",
            failed.len(),
            lines.len()
        );
        assert!(!lines.is_empty(), "no request was made");

        lines.into_iter().filter_map(greeter_tag).collect()
    }
}

/// Returns the image tag in a greeter's response, or `None` for any other line.
fn greeter_tag(line: &str) -> Option<String> {
    let rest = line.strip_prefix("Hello from greeter ")?;
    rest.split(' ').next().map(str::to_owned)
}
