//! The agent's task that keeps a network daemon running and up to date.
//!
//! The agent and the daemon both hold the router's [`Resources`] open, so the router survives a
//! restart of either.
//!
//! This task keeps a copy of the table and all unanswered requests, and sends them again to each
//! new daemon. Until the agent's first update there is no copy, and the daemon keeps its own table.
//!
//! The agent keeps a daemon that is already running if it has the same [identity](crate::process).
//! Any other daemon serves until the agent has a table for its successor.

use crate::client::Command;
use crate::process::{Greeting, Process, Resources, SOCKET_FILE, Settings};
use crate::protocol::{Call, Connection, Reply, Report, Request};
use crate::{Context, RouterConfig, RouterHandle, Unavailable, host, router};
use peer_io_util::clock::aligned_interval;
use peer_io_util::task;
use peer_model::ids::TaskId;
use peer_network::{Change, NetworkEvent, NetworkTable};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The daemon is replaced after this many pings without a response. Counting pings instead of time
/// keeps a pause of the whole machine from having that effect.
const MAX_UNANSWERED_PINGS: u32 = 5;
/// The minimum time between two starts of the daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Implements [`RouterHandle::start`]. `args` make this process's executable run the daemon.
pub async fn start(
    config: RouterConfig,
    private_key: [u8; 32],
    args: &'static [&'static str],
    events: mpsc::Sender<NetworkEvent>,
    stop: CancellationToken,
) -> Result<RouterHandle, Unavailable> {
    let data_dir = config.data_dir.clone();
    // The daemon's socket file shows that an earlier agent has set up a router.
    let had_router = data_dir.join(SOCKET_FILE).exists();
    let (settings, greeting) = match connect_or_spawn(config, private_key, args).await {
        Ok(started) => started,
        // The cause may be temporary, and the node's tasks depend on the existing router. Do not
        // uninstall the router.
        Err(reason @ (Unavailable::InUse | Unavailable::Setup(_))) if had_router => {
            return Err(Unavailable::RestartFailed(Box::new(reason)));
        }
        Err(reason) => {
            crate::uninstall(&data_dir).await;
            return Err(reason);
        }
    };

    let (commands, queue) = mpsc::unbounded_channel();
    let public_key = peer_tunnel::PrivateKey(settings.private_key).public_key();
    // The host's own routes at the start. The daemon reports later changes as events.
    let routes = host::routes().unwrap_or_default().into();
    let stop = stop.child_token();

    let supervisor = Supervisor {
        settings,
        args,
        resources: greeting.resources,
        events,
        state: ReplayState::default(),
        queue,
    };
    let supervise = supervisor.run(greeting.process, greeting.stream, greeting.identity);
    task::spawn(stop.clone().run_until_cancelled_owned(supervise));

    Ok(RouterHandle {
        commands,
        public_key,
        routes,
        data_dir: data_dir.into(),
        release_ports: CancellationToken::new(),
        stop,
    })
}

/// Connects to the running daemon, or starts one if there is none.
///
/// The [`Greeting`] has the connection to the daemon, and the contents of its first message.
async fn connect_or_spawn(
    config: RouterConfig,
    private_key: [u8; 32],
    args: &[&str],
) -> Result<(Settings, Greeting), Unavailable> {
    if let Some(greeting) = Process::connect(&config.data_dir).await {
        return Ok((Settings::new(config, private_key)?, greeting));
    }

    router::check_support().await?;
    let settings = Settings::new(config, private_key)?;
    let resources = Resources::create().await?;
    let greeting = Process::spawn(args, &settings, &resources)
        .await
        .context("cannot start the network daemon")?;
    Ok((settings, greeting))
}

/// The agent's copy of what a new daemon must receive: the table and the unanswered requests.
#[derive(Default)]
struct ReplayState {
    /// The table and its version.
    table: Option<(u64, NetworkTable)>,
    /// The tasks that are not yet reported as drained, each with its addresses.
    drains: BTreeMap<TaskId, Vec<Ipv4Addr>>,
    /// The unanswered calls by their id, each with the channel for its reply. A [`Call`] connects a
    /// network, probes the peers or reads the counters.
    calls: BTreeMap<u64, (Call, oneshot::Sender<Reply>)>,
    /// The id of the newest call.
    last_call: u64,
}

impl ReplayState {
    /// Records `command`, and returns the request that passes it to the current daemon. Returns
    /// `None` if the command changed `settings`, which only a new daemon can apply.
    fn record(&mut self, command: Command, settings: &mut Settings) -> Option<Request> {
        match command {
            Command::Advertise(addr) => {
                settings.config.advertise = addr;
                None
            }
            Command::PrivateKey(key) => {
                settings.private_key = key;
                None
            }
            Command::Update { version, changes } => Some(self.record_update(version, changes)),
            Command::AwaitDrained { task, addresses } => {
                self.drains.insert(task, addresses.clone());
                Some(Request::AwaitDrained { task, addresses })
            }
            Command::Call(call, reply) => {
                // Forget the calls that have timed out.
                self.calls.retain(|_, (_, reply)| !reply.is_closed());

                self.last_call += 1;
                let id = self.last_call;
                self.calls.insert(id, (call, reply));
                Some(Request::Call { id, call })
            }
        }
    }

    fn record_update(&mut self, version: u64, changes: Vec<Change>) -> Request {
        let is_first = self.table.is_none();
        let (table_version, table) = self.table.get_or_insert_default();
        *table_version = version;
        for change in &changes {
            table.apply(change.clone());
        }

        // The daemon may still have the table of the previous agent.
        if is_first {
            let table = Box::new(table.clone());
            return Request::Replace { version, table };
        }

        Request::Update { version, changes }
    }

    /// Returns the requests that bring a new daemon up to date.
    fn replay(&self) -> Vec<Request> {
        let mut requests = Vec::new();
        if let Some((version, table)) = self.table.clone() {
            let table = Box::new(table);
            requests.push(Request::Replace { version, table });
        }
        for (task, addresses) in self.drains.clone() {
            requests.push(Request::AwaitDrained { task, addresses });
        }
        for (&id, &(call, _)) in &self.calls {
            requests.push(Request::Call { id, call });
        }

        requests
    }
}

struct Supervisor {
    settings: Settings,
    args: &'static [&'static str],
    resources: Resources,
    events: mpsc::Sender<NetworkEvent>,
    state: ReplayState,
    /// This must be the last field, so that it is dropped after `resources`.
    /// [`RouterHandle::uninstall`] waits for it to close, and relies on the router's lock being
    /// released by then.
    queue: mpsc::UnboundedReceiver<Command>,
}

impl Supervisor {
    /// Supervises the daemon that has greeted this agent with `identity`, and its successors.
    async fn run(mut self, mut process: Process, mut stream: UnixStream, identity: String) {
        let mut next_start = Instant::now();

        if identity != self.settings.identity() {
            // Keep the old daemon until there is a table, because a new one serves neither DNS nor
            // a userspace tunnel without it. The agent may take long to start, or may fail to.
            if !self.wait_for_table().await {
                return;
            }

            tracing::info!(
                "replacing the network daemon, because its version or its settings differ"
            );
            (process, stream) = self.replace(process, &mut next_start).await;
        }

        while let Some(problem) = self.serve(Connection::new(stream)).await {
            tracing::warn!("the network daemon {problem}; starting a new one");
            (process, stream) = self.replace(process, &mut next_start).await;
        }
    }

    /// Records commands until there is a table. Returns false if no handle is left before that.
    async fn wait_for_table(&mut self) -> bool {
        while self.state.table.is_none() {
            let Some(command) = self.queue.recv().await else {
                return false;
            };
            self.state.record(command, &mut self.settings);
        }

        true
    }

    /// Kills `old`, starts a daemon, and retries until that succeeds. `next_start` limits the rate of
    /// starts. Returns the new daemon and the connection to it.
    async fn replace(&mut self, old: Process, next_start: &mut Instant) -> (Process, UnixStream) {
        old.kill().await;

        loop {
            sleep_until(*next_start).await;
            *next_start = Instant::now() + RESTART_INTERVAL;

            match Process::spawn(self.args, &self.settings, &self.resources).await {
                Ok(greeting) => return (greeting.process, greeting.stream),
                Err(error) => {
                    let failure = format!("cannot start the network daemon: {error}");
                    let _ = self.events.send(NetworkEvent::Failure(Some(failure))).await;
                }
            }

            // Keep the queue short. The next daemon receives these commands in the replay.
            while let Ok(command) = self.queue.try_recv() {
                self.state.record(command, &mut self.settings);
            }
        }
    }

    /// Exchanges messages with one daemon. Returns how it failed, or `None` if no handle is left.
    async fn serve(&mut self, mut connection: Connection<Request, Report>) -> Option<&'static str> {
        // Errors can be ignored here, because a failed connection also closes `incoming`.
        let send = |request| drop(connection.outgoing.send(request));
        for request in self.state.replay() {
            send(request);
        }

        let mut ping = aligned_interval(PING_INTERVAL);
        let mut unanswered_pings = 0;
        loop {
            tokio::select! {
                command = self.queue.recv() => {
                    // `command` is `None` once all handles are dropped, which ends the supervisor.
                    // `record` returns `None` for new settings, which need a new daemon.
                    match self.state.record(command?, &mut self.settings) {
                        Some(request) => send(request),
                        None => return Some("uses this node's old address or key"),
                    }
                }
                report = connection.incoming.recv() => {
                    let Some(report) = report else { return Some("has exited") };
                    unanswered_pings = 0;
                    self.handle(report).await;
                }
                _ = ping.tick() => {
                    if unanswered_pings == MAX_UNANSWERED_PINGS {
                        return Some("does not respond");
                    }
                    unanswered_pings += 1;
                    send(Request::Ping);
                }
            }
        }
    }

    async fn handle(&mut self, report: Report) {
        match report {
            Report::Event(event) => {
                if let NetworkEvent::Drained { task } = &event {
                    self.state.drains.remove(task);
                }
                let _ = self.events.send(event).await;
            }
            Report::Reply { id, reply } => {
                if let Some((_, caller)) = self.state.calls.remove(&id) {
                    let _ = caller.send(reply);
                }
            }
            Report::Warning(line) => tracing::warn!("network daemon: {line}"),
            Report::Pong => {}
        }
    }
}
