//! The state of the daemon's main loop, and its handling of the agent's requests.
//!
//! The agent sends the network table. Each update of the table has a version, and passes through
//! three stages:
//!
//! 1. `handle` changes the table in memory, and marks the affected parts of the router.
//! 2. [`Daemon::sync`] updates the kernel. If that fails, the main loop calls it again later.
//! 3. The task in `connections` reports the version as *applied*, once no new connection can reach
//!    an address that the update has removed. Only then may the container behind it be stopped.
//!
//! Stage 3 also waits until the cached DNS answers with a *withdrawn* address have expired. That is
//! an address to which a name no longer resolves.
//!
//! This file also answers the agent's calls (connect a network, probe the other nodes, read the
//! counters), and reports the node's routes and problems to it.

use super::agent_socket::Input;
use crate::client::CONNECT_TIMEOUT;
use crate::connections::{self, Job};
use crate::process::{Resources, Settings};
use crate::protocol::{Call, Reply, Report, Reporter, Request};
use crate::router::Router;
use crate::{Context, RouterStats, SharedTable, dns, forwarding, host, probe, read};
use ipnet::Ipv4Net;
use peer_io_util::task;
use peer_model::ids::ObjectId;
use peer_model::problem::NodeProblem;
use peer_network::table::{AmbiguousName, Target};
use peer_network::{Change, NetworkEvent, NetworkTable};
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The state of the main loop.
pub(super) struct Daemon {
    resources: Arc<Resources>,
    table: SharedTable,
    pub(super) router: Router,
    /// False until an agent has sent the first table.
    has_table: bool,
    /// `None` until there is a table.
    dns: Option<dns::Server>,
    /// The runtime of the DNS server.
    responder: Handle,
    pub(super) prober: probe::Prober,
    probe_targets: watch::Sender<probe::Targets>,
    /// Why the node does not forward its containers' packets, or `None` if it does.
    pub(super) forwarding: watch::Receiver<Option<NodeProblem>>,
    /// True if `probe_targets` must be updated.
    peers_changed: bool,
    /// The queue of the task that reports applied versions, and tasks without open connections.
    connections: mpsc::UnboundedSender<Job>,
    /// The agent that connected last.
    pub(super) agent: Reporter,
    /// The version of the table. `None` once the kernel's state matches it.
    unapplied_version: Option<u64>,
    /// When the last DNS answer with a withdrawn address expires.
    answers_expire_at: Instant,
    /// The requests to connect the router to a network that are still waiting.
    connects: Vec<PendingConnect>,
    /// The node's routes that were last reported. `None` if this agent has received none yet.
    routes: Option<Vec<Ipv4Net>>,
    /// The ambiguous DNS names that were last reported, or `None` if this agent has received none
    /// yet. A name is ambiguous if it had several meanings for a container that resolved it.
    ambiguous_names: Option<Vec<AmbiguousName>>,
    /// The error of the last [`Daemon::sync`], if it failed.
    pub(super) failure: Option<String>,
    /// Counts the calls of `sync` in a row that have followed a failed one.
    pub(super) retries: u32,
}

/// A [`Call::Connect`] that has no reply yet.
struct PendingConnect {
    id: u64,
    network: ObjectId,
    deadline: Instant,
}

impl Daemon {
    pub(super) async fn new(
        resources: Arc<Resources>,
        settings: &Settings,
        responder: Handle,
    ) -> io::Result<Self> {
        let table = SharedTable::default();
        let namespace = &resources.namespace;
        let router = Router::new(namespace.clone(), table.clone(), settings.clone()).await?;

        let (probe_targets, targets) = watch::channel(probe::Targets::default());
        let prober = probe::Prober::start(namespace, targets).context("cannot start the probes")?;
        let connections = connections::start(namespace, table.clone(), prober.reports())
            .context("cannot access the connection tracking table")?;
        let forwarding = forwarding::start(namespace, table.clone(), &settings.config)
            .context("cannot start the forwarding checks")?;

        // No agent is connected yet, so reports go to a closed channel.
        let (no_agent, _) = mpsc::unbounded_channel();

        Ok(Self {
            connections,
            resources,
            table,
            router,
            has_table: false,
            dns: None,
            responder,
            prober,
            probe_targets,
            forwarding,
            peers_changed: false,
            agent: Reporter(no_agent),
            unapplied_version: None,
            answers_expire_at: Instant::now(),
            connects: Vec::new(),
            routes: None,
            ambiguous_names: None,
            failure: None,
            retries: 0,
        })
    }

    pub(super) async fn handle(&mut self, input: Input) {
        match input {
            Input::Agent(agent) => self.switch_agent(agent),
            Input::Request(Request::Replace { version, table }) => self.replace(version, *table),
            Input::Request(Request::Update { version, changes }) => self.update(version, changes),
            Input::Request(Request::AwaitDrained { task, addresses }) => {
                let _ = self.connections.send(Job::Drain {
                    task,
                    addresses,
                    agent: self.agent.clone(),
                });
            }
            Input::Request(Request::Call { id, call }) => self.call(id, call).await,
            // `serve_agents` responds to pings and does not forward them.
            Input::Request(Request::Ping) => {}
        }
    }

    /// Forgets the previous agent's requests, and sends the current state to the new agent.
    fn switch_agent(&mut self, agent: Reporter) {
        self.agent = agent;
        self.unapplied_version = None;
        self.routes = None;
        self.ambiguous_names = None;
        self.connects.clear();

        self.report_routes();
        self.agent
            .event(NetworkEvent::Failure(self.failure.clone()));
        let unreachable = self.prober.reports().borrow().unreachable.clone();
        self.agent.event(NetworkEvent::Unreachable(unreachable));
        self.report_forwarding();
    }

    pub(super) fn report_forwarding(&self) {
        let problem = self.forwarding.borrow().clone();
        self.agent.event(NetworkEvent::Forwarding(problem));
    }

    /// Reports the ambiguous names that containers have resolved lately, if they have changed.
    pub(super) fn report_ambiguous_names(&mut self) {
        let Some(dns) = &self.dns else {
            return;
        };

        let names = dns.ambiguous_names();
        if self.ambiguous_names.as_ref() != Some(&names) {
            self.ambiguous_names = Some(names.clone());
            self.agent.event(NetworkEvent::AmbiguousNames(names));
        }
    }

    /// Makes `table` the whole table. If there is one already, applies only the differences.
    fn replace(&mut self, version: u64, table: NetworkTable) {
        if self.has_table {
            let changes = read(&self.table).changes_to(&table);
            return self.update(version, changes);
        }

        // No changes need to be recorded, because a new router compares everything with the table.
        *self.table.write() = table;
        self.has_table = true;
        self.peers_changed = true;
        self.unapplied_version = Some(version);
    }

    /// Applies `changes` to the table. The next [`Daemon::sync`] applies them to the kernel.
    fn update(&mut self, version: u64, changes: Vec<Change>) {
        let withdrawn = self.apply_changes(changes);

        // The version is not applied while a client may have cached a withdrawn address.
        if let Some(dns) = &self.dns {
            for address in withdrawn {
                if let Some(expiry) = dns.answers_expire_at(address) {
                    self.answers_expire_at = self.answers_expire_at.max(expiry);
                }
            }
        }

        self.unapplied_version = Some(version);
    }

    /// Applies `changes` to the table, and records them for the router. Returns the withdrawn
    /// addresses: those that were removed from a DNS name, except for virtual IPs that still exist.
    fn apply_changes(&mut self, changes: Vec<Change>) -> BTreeSet<Ipv4Addr> {
        let mut table = self.table.write();
        let mut withdrawn = BTreeSet::new();

        for change in changes {
            // Some changes need the table as it is before them.
            match change {
                Change::Backend { virtual_ip, .. }
                | Change::Split(virtual_ip, _)
                | Change::Waiting(virtual_ip, _) => {
                    self.router.before_backend_change(virtual_ip, &table);
                }
                Change::NameAddress {
                    address,
                    is_present: false,
                    ..
                } => {
                    withdrawn.insert(address);
                }
                _ => {}
            }

            // `apply` returns the inverse change, which holds the previous value.
            match table.apply(change) {
                Change::Name(name, previous) => {
                    let current: BTreeSet<_> =
                        table.names.get(&name).into_iter().flatten().collect();
                    let previous = previous.iter().flatten();
                    withdrawn.extend(previous.filter(|address| !current.contains(address)));
                }
                inverse => {
                    if matches!(inverse, Change::Peer(..) | Change::Ingress(_)) {
                        self.peers_changed = true;
                    }
                    self.router.after_change(inverse);
                }
            }
        }

        // A virtual IP that still exists keeps working for the clients that have cached it.
        withdrawn.retain(|ip| {
            let target = table.address(*ip).map(|entry| &entry.target);
            !matches!(target, Some(Target::Virtual(_)))
        });
        withdrawn
    }

    /// Starts a request that has a reply. Only the reply to [`Call::Stats`] is sent at once.
    async fn call(&mut self, id: u64, call: Call) {
        match call {
            Call::Connect(network) => {
                self.connects.push(PendingConnect {
                    id,
                    network,
                    deadline: Instant::now() + CONNECT_TIMEOUT,
                });
            }
            Call::Probe => {
                // This takes seconds, so it must not block the main loop.
                let prober = self.prober.clone();
                let agent = self.agent.clone();
                task::spawn(async move {
                    let reply = Reply::Probes(prober.probe_all().await);
                    agent.send(Report::Reply { id, reply });
                });
            }
            Call::Stats => {
                let dns_queries = self.dns.as_ref().map(dns::Server::counters);
                let reply = Reply::Stats(RouterStats {
                    dns_queries: dns_queries.unwrap_or_default(),
                    ..self.router.stats().await
                });
                self.agent.send(Report::Reply { id, reply });
            }
        }
    }

    /// Makes the kernel's state match the table, and reports the result to the agent. A failed
    /// update is retried later. This function fails only if the DNS server cannot start, which ends
    /// the daemon.
    pub(super) async fn sync(&mut self) -> io::Result<()> {
        if !self.has_table {
            return Ok(());
        }

        if self.dns.is_none() {
            let _context = self.responder.enter();
            let server = dns::Server::start(&self.resources.dns, self.table.clone());
            self.dns = Some(server.context("cannot start the DNS server")?);
        }

        // A network may be connected only after `router.sync` has installed its isolation rules.
        let synced = self.router.sync().await;
        let connected = self.connect_networks().await;
        if self.peers_changed {
            self.peers_changed = false;
            self.update_probe_targets();
        }

        if synced.is_ok() {
            self.confirm_version();
        }

        let failure = synced.and(connected).err().map(|error| error.to_string());
        self.record_result(failure);
        Ok(())
    }

    /// Passes the installed version to the task that reports it as applied.
    fn confirm_version(&mut self) {
        let Some(version) = self.unapplied_version.take() else {
            return;
        };

        let _ = self.connections.send(Job::Confirm {
            version,
            backends: self.router.take_backend_changes(),
            not_before: self.answers_expire_at,
            agent: self.agent.clone(),
        });
    }

    /// Counts the retries, and reports `failure` if it differs from the previous one.
    fn record_result(&mut self, failure: Option<String>) {
        let has_failed_before = self.failure.is_some();
        self.retries = if has_failed_before {
            self.retries.saturating_add(1)
        } else {
            0
        };

        if failure == self.failure {
            return;
        }
        if let Some(error) = &failure {
            tracing::warn!("{error}; retrying");
        }
        self.agent.event(NetworkEvent::Failure(failure.clone()));
        self.failure = failure;
    }

    /// Replies to each [`Call::Connect`] whose network is in the table and has a bridge. The others
    /// are tried again by later calls, and are dropped without a reply after their deadline.
    async fn connect_networks(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        for connect in std::mem::take(&mut self.connects) {
            let connected = self.router.connect(connect.network).await;
            if matches!(connected, Ok(true)) {
                self.agent.send(Report::Reply {
                    id: connect.id,
                    reply: Reply::Connected,
                });
            } else if Instant::now() < connect.deadline {
                self.connects.push(connect);
            }

            result = result.and(connected.map(drop));
        }
        result
    }

    fn update_probe_targets(&self) {
        let table = read(&self.table);
        let peers = table
            .peers
            .iter()
            .filter(|(_, peer)| !peer.is_down)
            .filter_map(|(node, peer)| Some((*node, peer.router?)))
            .collect();

        self.probe_targets.send_replace(probe::Targets {
            source: table.ingress.map(|ingress| ingress.router),
            peers,
        });
    }

    /// Sends the node's routes to the agent if they have changed.
    pub(super) fn report_routes(&mut self) {
        let routes = match host::routes() {
            Ok(routes) => routes,
            Err(error) => {
                tracing::warn!(%error, "cannot read the node's routes");
                return;
            }
        };

        if self.routes.as_ref() != Some(&routes) {
            self.routes = Some(routes.clone());
            self.agent.event(NetworkEvent::Routes(routes));
        }
    }
}
