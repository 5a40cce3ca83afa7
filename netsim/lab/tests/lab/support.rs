//! The harness of the lab tests: a cluster that runs the greeter image, and queries of its state.

use crate::shared_labs;
use netsim_lab::{Lab, LabConfig, address, http, image, wait_patiently};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// How long a test waits for a condition.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// The start of the path of every test's lab.
pub const LAB_DIR_PREFIX: &str = "/tmp/pl";

/// Returns `PEER_BIN`, or the `peer` binary of this build. Panics if it is not built.
pub fn require_peer() -> PathBuf {
    let peer = match std::env::var_os("PEER_BIN") {
        Some(path) => path.into(),
        None => Path::new(env!("CARGO_BIN_EXE_lab")).with_file_name("peer"),
    };

    assert!(
        peer.exists(),
        "{} is not built; `scripts/test lab` builds it",
        peer.display()
    );
    peer
}

/// Returns the absolute path in an environment variable. Panics if there is none.
pub fn path_from_env(variable: &str) -> PathBuf {
    let Some(path) = std::env::var_os(variable) else {
        panic!("{variable} is not set; `scripts/test lab` sets it");
    };
    std::path::absolute(path).unwrap()
}

/// Returns an unused path for a lab's directory.
pub fn lab_dir() -> PathBuf {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{LAB_DIR_PREFIX}{}-{number}", std::process::id()).into()
}

/// Returns the settings of a new lab for the binary under test.
pub fn lab_config(nodes: usize) -> LabConfig {
    LabConfig {
        nodes,
        dir: lab_dir(),
        peer: Some(require_peer()),
    }
}

/// Starts a lab of one node that has no agent.
pub fn engine_without_agent() -> Lab {
    let config = LabConfig {
        nodes: 1,
        dir: lab_dir(),
        peer: None,
    };
    Lab::up(config).unwrap()
}

/// Returns the directory in which a failed run saves its logs.
pub fn artifacts_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(name)
}

/// Prints and returns a seed that no earlier run has used.
pub fn fresh_seed() -> u64 {
    let seed = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    println!("Seed: {seed}");
    seed
}

/// Checks that no process, mount, cgroup or file of the lab in `dir` remains on the host.
#[track_caller]
pub fn assert_nothing_left(dir: &Path) {
    let dir = dir.display().to_string();
    let cgroup = format!("peerlab{}", dir.replace('/', "-"));
    let script = format!(
        "grep -lzsx PEERLAB_DIR={dir} /proc/[0-9]*/environ; grep -F {dir}/ /proc/self/mounts
         ls -d {dir} /sys/fs/cgroup/{cgroup} /sys/fs/cgroup/*/{cgroup}"
    );

    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    let remains = String::from_utf8_lossy(&output.stdout);
    assert_eq!(remains, "", "the lab left resources behind");
}

/// The name of a check, and its function.
pub type Check<T> = (&'static str, fn(&T));

/// Runs all checks in order, even if one fails. Returns the names of those that failed.
#[must_use]
pub fn run_checks<T>(subject: &T, checks: &[Check<T>]) -> Vec<&'static str> {
    let mut failed = Vec::new();
    for (name, check) in checks {
        let started_at = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| check(subject)));
        if result.is_err() {
            failed.push(*name);
        }
        eprintln!("{name} took {:.1?}", started_at.elapsed());
    }
    failed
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
    /// Whether [`Cluster::tear_down`] offers the lab to later tests.
    is_shared: bool,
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
    /// Returns an empty cluster with default options, which earlier tests may have used.
    ///
    /// This is the default. The test may restart agents and cut links, but must otherwise change
    /// the nodes only through `peer` and `docker`.
    pub fn shared(nodes: usize) -> Self {
        if let Some(lab) = shared_labs::take(nodes) {
            return Self {
                lab,
                is_shared: true,
            };
        }

        let mut cluster = Self::own(nodes);
        cluster.is_shared = true;

        // The number of voters is odd.
        let voters = nodes - (1 - nodes % 2);
        for node in 1..=nodes {
            cluster.wait_ready(node, nodes);
            cluster.wait_voters(node, voters);
        }
        shared_labs::register(&cluster);
        cluster
    }

    /// Starts a cluster for a test that damages a node, or that depends on the cluster's history.
    pub fn own(nodes: usize) -> Self {
        Self::bring_up(nodes, Lab::up)
    }

    /// Like `own`, with the given data plane for the mesh.
    pub fn with_mesh(nodes: usize, mesh: &str) -> Self {
        Self::bring_up(nodes, |config| Lab::up_with_mesh(config, mesh))
    }

    /// Like `own`, with a function that starts the lab.
    pub fn bring_up(nodes: usize, up: impl FnOnce(LabConfig) -> anyhow::Result<Lab>) -> Self {
        let cluster = Self {
            lab: up(lab_config(nodes)).unwrap(),
            is_shared: false,
        };

        cluster.wait_ready(1, nodes);
        cluster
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
        if let Err(error) = wait_patiently(description, TIMEOUT, condition) {
            panic!("{error}\n{}\n{}", self.describe(node), self.log_tails());
        }
    }

    /// Formats the nodes, services, status and tasks as seen by `node`, for failure messages.
    pub fn describe(&self, node: usize) -> String {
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

    /// Runs a shell script on a node. The script may fail.
    pub fn try_run(&self, node: usize, script: &str) -> Output {
        let command = ["bash", "-c", script].map(str::to_owned);
        self.lab.exec(node, &command).unwrap()
    }

    /// Runs a shell script on a node and returns stdout. Panics if the script fails.
    #[track_caller]
    pub fn run(&self, node: usize, script: &str) -> String {
        let output = self.try_run(node, script);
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

    /// Ends a test that has passed. A cluster that is dropped instead is never reused.
    pub fn tear_down(mut self) {
        if self.is_shared {
            shared_labs::give_back(self);
            return;
        }

        self.lab.down().unwrap();
        assert_nothing_left(&self.lab.config.dir);
    }
}

/// Returns a command's stdout followed by its stderr.
pub fn output_text(output: &Output) -> String {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    format!("{stdout}{stderr}")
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

    // The loop also ends if a failed test exits without stopping it. The pause leaves CPU time for
    // other labs.
    let script = format!("while kill -0 $PPID 2>/dev/null; do {request}; sleep 0.02; done");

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
