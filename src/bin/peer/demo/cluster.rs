//! Setup, supervision and teardown of the demo cluster.

use super::addresses::{address, free_tcp_addr};
use super::chaos::Chaos;
use super::image::{self, DemoDocker};
use super::node::{Node, NodeExit, signal};
use super::temp_dir;
use super::tour::Tour;
use super::{DemoArgs, EngineArg};
use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use peer_agent::{JoinTarget, StartError, ping_engine};
use peer_api_types::{DashboardResponse, IssueTokenResponse, NodeState, Swarm};
use peer_cli::{CliError, Client};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

const DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// How long to wait for all nodes to be ready.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the sample service.
pub const SERVICE: &str = "greeters";
const REPLICAS: &str = "3";
/// Name of the sample stack.
const STACK: &str = "shop";

/// The demo's nodes and the resources that must be cleaned up with them.
pub struct LocalCluster {
    dir: temp_dir::PrivateTempDir,
    port: u16,
    /// How long a killed node stays down.
    restart_delay: Duration,
    docker: Option<Docker>,
    nodes: Vec<Node>,
    cluster_id: Option<String>,
    exit_receiver: mpsc::UnboundedReceiver<NodeExit>,
    exit_sender: mpsc::UnboundedSender<NodeExit>,
}

/// The Docker Engine on which the demo runs.
struct Docker {
    socket: PathBuf,
    engine: DemoDocker,
}

/// A killed node that the demo will start again.
struct PendingRestart {
    index: usize,
    at: Instant,
}

/// The running tour, or a future that never completes if there is none.
type TourFuture = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

impl LocalCluster {
    /// Creates the temporary directory. `port` is the published port of the sample service.
    pub fn new(port: u16, restart_delay: Duration) -> anyhow::Result<Self> {
        let (exit_sender, exit_receiver) = mpsc::unbounded_channel();
        let dir = temp_dir::PrivateTempDir::new()?;

        Ok(Self {
            dir,
            port,
            restart_delay,
            docker: None,
            nodes: Vec::new(),
            cluster_id: None,
            exit_receiver,
            exit_sender,
        })
    }

    /// Returns true if nodes or Docker resources have been created.
    pub fn needs_cleanup(&self) -> bool {
        self.docker.is_some() || !self.nodes.is_empty()
    }

    /// Returns true if the demo uses Docker. Docker keeps the containers until they are removed.
    pub fn uses_docker(&self) -> bool {
        self.docker.is_some()
    }

    /// Starts the cluster, deploys the sample service and supervises the nodes. Returns only on
    /// failure.
    pub async fn run(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        check_port_is_free(args)?;
        ensure!(
            !args.chaos || args.nodes >= 3,
            "--chaos requires 3 nodes or more: a smaller cluster cannot lose a node and keep a \
             majority"
        );

        self.choose_engine(&args.engine).await?;
        outln!("Starting {} agents on this machine ...", args.nodes)?;
        self.start_nodes(args).await?;

        // On a Docker Engine, the stack's networks and volume could collide with the user's.
        if self.docker.is_none() {
            self.deploy_stack().await?;
        }
        self.deploy().await?;
        self.print_instructions(args).await?;

        let (kill_sender, kill_requests) = mpsc::unbounded_channel();
        let tour: TourFuture = if args.tour {
            Box::pin(Tour::new(self, args.pace(), kill_sender)?.run())
        } else {
            Box::pin(std::future::pending())
        };
        let chaos = if args.chaos {
            Some(Chaos::new(self.nodes.len(), args.pace())?)
        } else {
            None
        };

        self.supervise(tour, kill_requests, chaos).await
    }

    async fn choose_engine(&mut self, choice: &EngineArg) -> anyhow::Result<()> {
        match choice {
            EngineArg::BuiltIn => {
                outln!("Using the built-in demo engine: containers are simulated.")?
            }
            EngineArg::Docker(socket) => {
                ping_engine(socket).await?;
                self.use_docker(socket)
                    .await
                    .with_context(|| format!("--engine {}", socket.display()))?;
            }
            EngineArg::Auto => self.use_docker_if_possible().await?,
        }
        Ok(())
    }

    /// Uses the local Docker Engine, or falls back to the built-in engine and prints the reason.
    async fn use_docker_if_possible(&mut self) -> anyhow::Result<()> {
        let socket = default_docker_socket();
        let Err(error) = self.use_docker(&socket).await else {
            return Ok(());
        };

        outln!("Using the built-in demo engine: containers are simulated.")?;
        outln!("(Docker at {} cannot be used: {error:#})", socket.display())?;

        if let Err(error) = self.clean_up_docker().await {
            outln!("(Cleanup failed, so demo resources may remain in Docker: {error:#})")?;
            self.docker = None;
        }
        Ok(())
    }

    async fn use_docker(&mut self, socket: &Path) -> anyhow::Result<()> {
        let engine = DemoDocker::connect(socket).await?;
        outln!(
            "Using the Docker Engine at {}: loading the greeter images ...",
            socket.display()
        )?;

        // Store the engine first, so that a failed preparation is cleaned up too.
        let docker = self.docker.insert(Docker {
            socket: socket.to_owned(),
            engine,
        });
        docker.engine.prepare().await
    }

    /// Starts the first node, lets the others join it, and waits until all are ready.
    async fn start_nodes(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        self.configure_nodes(args)?;
        let Some((first, others)) = self.nodes.split_first_mut() else {
            bail!("the demo has no nodes")
        };

        first.start(None).await?;
        let client = first.client();
        let swarm: Swarm = client.get("/swarm").await.map_err(CliError::from)?;
        self.cluster_id = Some(swarm.id);

        let IssueTokenResponse { token, .. } = client
            .post_empty("/peer/tokens")
            .await
            .map_err(CliError::from)?;
        let target = JoinTarget {
            host: first.join_addr(),
            token,
        };
        try_join_all(others.iter_mut().map(|node| node.start(Some(&target)))).await?;

        wait_until_nodes_are_ready(&client, self.nodes.len()).await
    }

    fn configure_nodes(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        let engine = match &self.docker {
            Some(docker) => format!("unix://{}", docker.socket.display()),
            None => "demo".to_owned(),
        };

        for index in 0..usize::from(args.nodes) {
            // Only the first node's dashboard URL is printed. The other dashboards stay available
            // if that node is killed.
            let dashboard = if index == 0 || !args.has_dashboard() {
                args.dashboard.clone()
            } else {
                Some(free_tcp_addr(address(index + 1))?.to_string())
            };

            let exits = self.exit_sender.clone();
            let node = Node::new(index, self.dir.path(), &engine, dashboard, exits)?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Deploys the sample service by printing and running a `peer service create` command.
    async fn deploy(&self) -> anyhow::Result<()> {
        let ports = format!("published={},target=5000,protocol=http", self.port);
        let image = self.image("1");

        let mut args = vec!["service", "create", "--name", SERVICE];
        args.extend(["--replicas", REPLICAS, "--publish", &ports]);
        args.extend(["--update-order", "start-first", "--update-monitor", "1s"]);
        args.push("--no-resolve-image");
        if self.docker.is_some() {
            // A real container can only report its node through its hostname. Simulated greeters do
            // not need this.
            args.extend([
                "--hostname",
                "{{.Service.Name}}-{{.Task.Slot}}-{{.Node.Hostname}}",
            ]);
        }
        args.push(&image);

        let quoted_args: Vec<String> = args.iter().map(|arg| quoted(arg)).collect();
        outln!("\n$ peer {}", quoted_args.join(" "))?;

        let status = self.peer_command()?.args(&args).status().await?;
        ensure!(status.success(), "the greeters service failed to start");
        Ok(())
    }

    /// Deploys the sample stack, which gives the dashboard's view of stacks some content.
    async fn deploy_stack(&self) -> anyhow::Result<()> {
        let file = self.dir.path().join("stack.yml");
        std::fs::write(&file, include_str!("stack.yml"))?;

        let output = self
            .peer_command()?
            .args(["stack", "deploy", "--detach=true"])
            .args(["--resolve-image", "never"])
            .arg("-c")
            .arg(&file)
            .arg(STACK)
            .output()
            .await?;
        ensure!(
            output.status.success(),
            "cannot deploy the stack {STACK}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        outln!("Deployed the sample stack {STACK}.")?;
        Ok(())
    }

    /// Returns a command that runs this program as a client of the first node.
    fn peer_command(&self) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env("PEER_HOST", self.host()?).kill_on_drop(true);
        Ok(command)
    }

    /// Returns the first node's socket in the form used by `PEER_HOST`.
    pub fn host(&self) -> anyhow::Result<String> {
        Ok(format!("unix://{}", self.first_node()?.socket().display()))
    }

    /// Returns the name of the greeter image with the given tag, for the engine in use.
    pub fn image(&self, tag: &str) -> String {
        let repository = if self.docker.is_some() {
            image::REPOSITORY
        } else {
            "demo/greeter"
        };
        format!("{repository}:{tag}")
    }

    /// Returns the published port of the sample service.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns how long a killed node stays down.
    pub fn restart_delay(&self) -> Duration {
        self.restart_delay
    }

    /// Returns the node that receives the demo's commands.
    pub fn first_node(&self) -> anyhow::Result<&Node> {
        self.nodes.first().context("no node")
    }

    /// Returns the node that the tour and the suggested commands drain.
    pub fn last_node(&self) -> anyhow::Result<&Node> {
        self.nodes.last().context("no node")
    }

    /// Returns the node that the tour and the suggested commands kill: the second node, if there is
    /// one.
    pub fn victim(&self) -> Option<&Node> {
        self.nodes.get(1)
    }

    async fn print_instructions(&self, args: &DemoArgs) -> anyhow::Result<()> {
        let client = self.first_node()?.client();
        let path_assignment = match dir_missing_from_path()? {
            Some(dir) => format!("PATH=\"{}:$PATH\" ", dir.display()),
            None => String::new(),
        };

        outln!(
            "\nA cluster of {} identical nodes is running. Any node accepts any command.",
            self.nodes.len()
        )?;

        if args.has_dashboard() {
            let dashboard: DashboardResponse = client
                .get("/peer/dashboard")
                .await
                .map_err(CliError::from)?;
            outln!(
                "Open the dashboard in a browser on this machine:\n\n  {}\n",
                dashboard.link
            )?;
            if args.tour {
                outln!("The dashboard shows each step of the tour as it happens.")?;
            }
        }

        if !args.tour {
            self.print_suggested_commands(&path_assignment)?;
        }
        Ok(())
    }

    /// Prints commands to try. `path_assignment` puts this program in `PATH`, if that is necessary.
    fn print_suggested_commands(&self, path_assignment: &str) -> anyhow::Result<()> {
        let host = self.host()?;
        let last = self.last_node()?;
        let first_url = format!("http://{}:{}/", self.first_node()?.ip, self.port);
        let last_url = format!("http://{}:{}/", last.ip, self.port);

        outln!("In another terminal:\n")?;
        outln!("  export {path_assignment}PEER_HOST={host}\n")?;
        outln!("  peer node ls")?;
        outln!("  peer service ps {SERVICE}")?;
        outln!("  curl {first_url}             # every node routes to all replicas")?;
        outln!("  curl {last_url}")?;
        outln!("  peer service scale {SERVICE}=5\n")?;

        outln!("Updates do not drop requests. To see this, run in a third terminal:\n")?;
        outln!("  while curl -sS {first_url}; do sleep 0.1; done\n")?;

        let update = "peer service update --no-resolve-image";
        let working = self.image("2");
        let bad = self.image("bad");
        let flaky = self.image("flaky");
        outln!("While that runs, try:\n")?;
        outln!("  {update} --image {working} {SERVICE}")?;
        outln!("  {update} --image {bad} {SERVICE}   # pauses")?;
        outln!("  peer service ps {SERVICE}              # shows the reason")?;
        outln!("  peer service rollback {SERVICE}")?;
        outln!("  {update} --canary 10,50 --image {flaky} {SERVICE}   # rolls back")?;
        outln!("  peer node update --availability drain {}", last.name)?;
        outln!("  peer node update --availability active {}\n", last.name)?;

        if let Some(victim) = self.victim() {
            let pid = victim.pid().context("the node has exited")?;
            outln!(
                "Kill {}. Its tasks move to other nodes within seconds, and it restarts after \
                 {:?}:\n",
                victim.name,
                self.restart_delay
            )?;
            outln!("  kill -9 {pid}\n")?;
        }

        outln!("Docker's own CLI works too:\n")?;
        outln!("  docker -H {host} service ls\n")?;
        outln!("Ctrl-C ends the demo and cleans up.")?;
        Ok(())
    }

    /// Restarts killed nodes and drives the tour or the fault injection. A node that exits normally
    /// (removed, left or stopped) is not restarted.
    async fn supervise(
        &mut self,
        mut tour: TourFuture,
        mut kill_requests: mpsc::UnboundedReceiver<()>,
        mut chaos: Option<Chaos>,
    ) -> anyhow::Result<()> {
        let mut restarts: VecDeque<PendingRestart> = VecDeque::new();
        loop {
            let next_restart = restarts.front().map(|restart| restart.at);
            let next_fault = chaos.as_ref().map(Chaos::next_deadline);

            tokio::select! {
                Some(exit) = self.exit_receiver.recv() => self.handle_exit(&exit, &mut restarts)?,
                Some(()) = kill_requests.recv() => self.kill_victim()?,
                result = &mut tour => {
                    result?;
                    tour = Box::pin(std::future::pending());
                }
                () = wait_for(next_fault) => {
                    let killed: Vec<usize> = restarts.iter().map(|restart| restart.index).collect();
                    if let Some(chaos) = &mut chaos {
                        chaos.tick(&self.nodes, &killed)?;
                    }
                }
                () = wait_for(next_restart) => {
                    if let Some(restart) = restarts.pop_front() {
                        self.restart_node(restart.index).await?;
                    }
                }
            }
        }
    }

    /// Reports the exit of a node's process, and schedules a restart if the process was killed.
    fn handle_exit(
        &self,
        exit: &NodeExit,
        restarts: &mut VecDeque<PendingRestart>,
    ) -> anyhow::Result<()> {
        let name = &self.nodes[exit.index].name;
        if !exit.was_killed() {
            outln!("\n{name} has exited.")?;
            return Ok(());
        }

        outln!(
            "\n{name} was killed and will restart in {:?}.",
            self.restart_delay
        )?;
        restarts.push_back(PendingRestart {
            index: exit.index,
            at: Instant::now() + self.restart_delay,
        });
        Ok(())
    }

    fn kill_victim(&self) -> anyhow::Result<()> {
        if let Some(pid) = self.victim().and_then(Node::pid) {
            outln!("\n$ kill -9 {pid}")?;
            signal(pid, Signal::KILL)?;
        }
        Ok(())
    }

    async fn restart_node(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[index];
        match node.restart().await {
            Ok(()) => outln!(
                "{} is back, as process {}.",
                node.name,
                node.pid().unwrap_or_default()
            )?,
            // The node may have been removed from the cluster in the meantime. The demo continues
            // without it.
            Err(error) => outln!("{} failed to restart: {error:#}", node.name)?,
        }
        Ok(())
    }

    /// Kills all nodes and removes the demo's Docker resources.
    pub async fn clean_up(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.kill().await;
        }
        self.clean_up_docker().await
    }

    async fn clean_up_docker(&mut self) -> anyhow::Result<()> {
        let Some(docker) = &self.docker else {
            return Ok(());
        };

        let cluster = self.cluster_id.as_deref();
        docker
            .engine
            .clean_up(cluster)
            .await
            .context("cleaning up in Docker")?;
        self.docker = None;
        Ok(())
    }
}

/// Completes at `deadline`, or never if there is none.
async fn wait_for(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

async fn wait_until_nodes_are_ready(client: &Client, count: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + FORMATION_TIMEOUT;
    loop {
        let nodes: Vec<peer_api_types::Node> =
            client.get("/nodes").await.map_err(CliError::from)?;
        let ready = nodes
            .iter()
            .filter(|node| node.status.state == NodeState::Ready)
            .count();
        if ready == count {
            return Ok(());
        }

        ensure!(
            Instant::now() < deadline,
            "only {ready} of {count} nodes are ready after {FORMATION_TIMEOUT:?}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the path in `DOCKER_HOST` if that is a unix socket, otherwise Docker's default socket.
fn default_docker_socket() -> PathBuf {
    let docker_host = std::env::var("DOCKER_HOST").ok();
    docker_host
        .as_deref()
        .and_then(|host| host.strip_prefix("unix://"))
        .unwrap_or(DOCKER_SOCKET)
        .into()
}

/// Checks that the published port is free on every node address. Otherwise the service would start
/// but be unreachable.
fn check_port_is_free(args: &DemoArgs) -> anyhow::Result<()> {
    for number in 1..=usize::from(args.nodes) {
        let ip = address(number);
        if let Err(error) = TcpListener::bind((ip, args.port)) {
            bail!(StartError {
                reason: format!("--port {}: cannot listen on {ip}: {error}", args.port),
                hint: "another demo or program may be using this port; choose another one, such \
                       as --port 9100",
            });
        }
    }
    Ok(())
}

/// Returns the directory of this executable if `peer` in `PATH` does not resolve to it.
fn dir_missing_from_path() -> anyhow::Result<Option<PathBuf>> {
    let current_exe = std::env::current_exe()?;
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&dirs)
        .map(|dir| dir.join("peer"))
        .find(|path| path.exists());
    let resolved = on_path.and_then(|path| path.canonicalize().ok());

    if resolved == current_exe.canonicalize().ok() {
        return Ok(None);
    }
    Ok(current_exe.parent().map(Path::to_owned))
}

/// Quotes an argument of a printed command, so that the user can paste the command into a shell.
fn quoted(arg: &str) -> String {
    if arg.contains(['{', ' ']) {
        format!("'{arg}'")
    } else {
        arg.to_owned()
    }
}
