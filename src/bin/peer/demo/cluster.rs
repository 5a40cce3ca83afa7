//! Setup, supervision and teardown of the demo cluster.

use super::chaos::Chaos;
use super::node::{Node, NodeExit};
use super::tour::{Tour, kill};
use super::{DemoArgs, EngineArg};
use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use peer_agent::{StartError, ping_engine};
use peer_api_types::{DashboardResponse, IssueTokenResponse, NodeState, Swarm};
use peer_cli::{CliError, Client};
use peer_demo::image::{self, DemoDocker};
use peer_demo::{address, free_tcp_addr, temp_dir};
use std::collections::VecDeque;
use std::net::{IpAddr, TcpListener};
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

struct Docker {
    socket: PathBuf,
    engine: DemoDocker,
}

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
            "--chaos requires 3 nodes or more: a smaller cluster cannot lose a node and keep a majority"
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
        let tour: Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>> = match args.tour {
            true => Box::pin(Tour::new(self, args.pace(), kill_sender)?.run()),
            false => Box::pin(std::future::pending()),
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
            EngineArg::Auto => {
                let socket = default_docker_socket();
                if let Err(error) = self.use_docker(&socket).await {
                    outln!("Using the built-in demo engine: containers are simulated.")?;
                    outln!("(Docker at {} cannot be used: {error:#})", socket.display())?;
                    if let Err(error) = self.clean_up_docker().await {
                        outln!(
                            "(Cleanup failed, so demo resources may remain in Docker: {error:#})"
                        )?;
                        self.docker = None;
                    }
                }
            }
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

    async fn start_nodes(&mut self, args: &DemoArgs) -> anyhow::Result<()> {
        let count = usize::from(args.nodes);
        let engine = match &self.docker {
            Some(docker) => format!("unix://{}", docker.socket.display()),
            None => "demo".to_owned(),
        };
        for index in 0..count {
            // Only the first node's dashboard URL is printed. The other dashboards stay available
            // if that node is killed.
            let dashboard = match args.dashboard.as_deref() {
                flag if index == 0 || flag == Some("none") => flag.map(str::to_owned),
                _ => Some(free_tcp_addr(address(index + 1))?.to_string()),
            };
            self.nodes.push(Node::new(
                index,
                self.dir.path(),
                &engine,
                dashboard,
                self.exit_sender.clone(),
            )?);
        }
        let Some((first, others)) = self.nodes.split_first_mut() else {
            bail!("the demo has no nodes")
        };
        first.start(None).await?;
        let client = first.client();
        self.cluster_id = Some(
            client
                .get::<Swarm>("/swarm")
                .await
                .map_err(CliError::from)?
                .id,
        );
        let IssueTokenResponse { token, .. } = client
            .post_empty("/peer/tokens")
            .await
            .map_err(CliError::from)?;
        let host = first.join_addr();
        try_join_all(
            others
                .iter_mut()
                .map(|node| node.start(Some((&host, &token)))),
        )
        .await?;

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

    /// Deploys the sample service by printing and running a `peer service create` command.
    async fn deploy(&self) -> anyhow::Result<()> {
        let ports = format!("published={},target=5000,protocol=http", self.port);
        let image = self.image("1");
        let mut args = vec![
            "service",
            "create",
            "--name",
            SERVICE,
            "--replicas",
            REPLICAS,
            "--publish",
            &ports,
        ];
        args.extend([
            "--update-order",
            "start-first",
            "--update-monitor",
            "1s",
            "--no-resolve-image",
        ]);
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
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(&args)
            .env("PEER_HOST", self.host()?)
            .kill_on_drop(true);
        ensure!(
            command.status().await?.success(),
            "the greeters service failed to start"
        );
        Ok(())
    }

    /// Deploys the sample stack, which gives the dashboard's view of stacks some content.
    async fn deploy_stack(&self) -> anyhow::Result<()> {
        let file = self.dir.path().join("stack.yml");
        std::fs::write(&file, include_str!("stack.yml"))?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([
                "stack",
                "deploy",
                "--detach=true",
                "--resolve-image",
                "never",
                "-c",
            ])
            .arg(&file)
            .arg(STACK);
        let output = command
            .env("PEER_HOST", self.host()?)
            .kill_on_drop(true)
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

    /// Returns the first node's socket in the form used by `PEER_HOST`.
    pub fn host(&self) -> anyhow::Result<String> {
        Ok(format!(
            "unix://{}",
            self.nodes.first().context("no node")?.socket().display()
        ))
    }

    /// Returns a client for the first node.
    pub fn client(&self) -> anyhow::Result<Client> {
        Ok(self.nodes.first().context("no node")?.client())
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

    /// Returns the name and address of the first and the last node.
    pub fn first_and_last_node(&self) -> anyhow::Result<[(String, IpAddr); 2]> {
        let (first, last) = self
            .nodes
            .first()
            .zip(self.nodes.last())
            .context("no node")?;
        Ok([first, last].map(|node| (node.name.clone(), node.ip)))
    }

    /// Returns the name of the node that the tour kills: the second node, if there is one.
    pub fn victim(&self) -> Option<String> {
        self.nodes.get(1).map(|victim| victim.name.clone())
    }

    async fn print_instructions(&self, args: &DemoArgs) -> anyhow::Result<()> {
        let (first, last) = self
            .nodes
            .first()
            .zip(self.nodes.last())
            .context("no node")?;
        let (host, port) = (self.host()?, self.port);
        let path = dir_missing_from_path()?
            .map(|dir| format!("PATH=\"{}:$PATH\" ", dir.display()))
            .unwrap_or_default();
        outln!(
            "\nA cluster of {} identical nodes is running. Any node accepts any command.",
            self.nodes.len()
        )?;
        if args.dashboard.as_deref() != Some("none") {
            let dashboard: DashboardResponse = first
                .client()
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
        if args.tour {
            return Ok(());
        }
        let restart_delay = self.restart_delay;
        outln!("In another terminal:\n")?;
        outln!("  export {path}PEER_HOST={host}\n")?;
        outln!("  peer node ls")?;
        outln!("  peer service ps {SERVICE}")?;
        outln!(
            "  curl http://{}:{port}/             # every node routes to all replicas",
            first.ip
        )?;
        outln!("  curl http://{}:{port}/", last.ip)?;
        outln!("  peer service scale {SERVICE}=5\n")?;
        outln!("Updates do not drop requests. To see this, run in a third terminal:\n")?;
        outln!(
            "  while curl -sS http://{}:{port}/; do sleep 0.1; done\n",
            first.ip
        )?;
        outln!("While that runs, try:\n")?;
        outln!(
            "  peer service update --no-resolve-image --image {} {SERVICE}",
            self.image("2")
        )?;
        outln!(
            "  peer service update --no-resolve-image --image {} {SERVICE}   # pauses",
            self.image("bad")
        )?;
        outln!("  peer service ps {SERVICE}              # shows the reason")?;
        outln!("  peer service rollback {SERVICE}")?;
        outln!(
            "  peer service update --no-resolve-image --canary 10,50 --image {} {SERVICE}   # rolls back",
            self.image("flaky")
        )?;
        outln!("  peer node update --availability drain {}", last.name)?;
        outln!("  peer node update --availability active {}\n", last.name)?;
        if let [_, victim, ..] = &self.nodes[..] {
            let pid = victim.pid().context("the node has exited")?;
            outln!(
                "Kill {}. Its tasks move to other nodes within seconds, and it restarts after {restart_delay:?}:\n",
                victim.name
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
        mut tour: Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>,
        mut kill_requests: mpsc::UnboundedReceiver<()>,
        mut chaos: Option<Chaos>,
    ) -> anyhow::Result<()> {
        let mut restart_queue: VecDeque<(Instant, usize)> = VecDeque::new();
        loop {
            let next_restart = restart_queue.front().map(|(at, _)| *at);
            let next_fault = chaos.as_ref().map(Chaos::next_deadline);
            tokio::select! {
                Some(exit) = self.exit_receiver.recv() => {
                    let name = &self.nodes[exit.index].name;
                    if exit.was_killed() {
                        outln!("\n{name} was killed and will restart in {:?}.", self.restart_delay)?;
                        restart_queue.push_back((Instant::now() + self.restart_delay, exit.index));
                    } else {
                        outln!("\n{name} has exited.")?;
                    }
                }
                Some(()) = kill_requests.recv() => {
                    if let Some(pid) = self.nodes.get(1).and_then(Node::pid) {
                        outln!("\n$ kill -9 {pid}")?;
                        kill(pid)?;
                    }
                }
                result = &mut tour => {
                    result?;
                    tour = Box::pin(std::future::pending());
                }
                () = sleep_until(next_fault.unwrap_or_else(Instant::now)), if next_fault.is_some() => {
                    if let Some(chaos) = &mut chaos {
                        let killed: Vec<usize> = restart_queue.iter().map(|(_, index)| *index).collect();
                        chaos.tick(&self.nodes, &killed)?;
                    }
                }
                () = sleep_until(next_restart.unwrap_or_else(Instant::now)), if next_restart.is_some() => {
                    if let Some((_, index)) = restart_queue.pop_front() {
                        self.restart_node(index).await?;
                    }
                }
            }
        }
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
        match &self.docker {
            Some(docker) => docker
                .engine
                .clean_up(self.cluster_id.as_deref())
                .await
                .context("cleaning up in Docker")?,
            None => return Ok(()),
        }
        self.docker = None;
        Ok(())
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
                hint: "another demo or program may be using this port; choose another one, such as --port 9100",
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
    let same = on_path.and_then(|path| path.canonicalize().ok()) == current_exe.canonicalize().ok();
    Ok(if same {
        None
    } else {
        current_exe.parent().map(Path::to_owned)
    })
}

fn quoted(arg: &str) -> String {
    if arg.contains(['{', ' ']) {
        format!("'{arg}'")
    } else {
        arg.to_owned()
    }
}
