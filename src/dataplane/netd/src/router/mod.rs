//! The router: a network namespace whose links, routes, rules and tunnel follow the network table.
//!
//! ```text
//!  the node's namespace                  | the router's namespace
//!                                        |
//!  container --+                         |   +----------------+
//!  container --+-- a network's bridge ---|---| isolation      |
//!                                        |   | virtual IPs    |== tunnel == other routers
//!  routing mesh -- ingress link ---------|---| routes         |
//!                                        |   +----------------+
//! ```
//!
//! The agent sends the network table ([`NetworkTable`], here simply "the table"). It lists the
//! peers, this node's networks, and the [`Target`] of each address.
//!
//! There are three sets of nftables [`rules`]:
//!
//! - The *router guard* keeps the networks apart inside the router.
//! - The *host guard* does so in the node's namespace.
//! - The *balancer* translates each virtual IP of a service to its backends.
//!
//! The daemon reports each change of the table, and then calls [`Router::sync`]. Each part is
//! updated incrementally. A part whose state is unknown, as in a new daemon or after an error, is
//! made equal to the table without interrupting traffic. No other program changes the router's
//! namespace, so only the parts in the node's namespace need repairs.

mod arp;
mod links;
mod local_routes;
mod rules;
mod setup;
mod tunnel;
mod virtual_ips;

use crate::connections::BackendChanges;
use crate::process::Settings;
use crate::{Context, RouterStats, SharedTable, read};
use arp::Announcer;
use ipnet::Ipv4Net;
use links::{INGRESS_LINK, Links};
use peer_linux::namespace::Namespace;
use peer_linux::nft_table::NftTable;
use peer_linux::tool;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::bridge_name;
use peer_network::table::{Target, Transport};
use peer_network::{Change, NetworkTable};
use peer_tunnel::Tunnel;
use rules::Balancer;
pub use setup::{check_support, configure, uninstall};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::take;
use std::net::Ipv4Addr;

/// The changed addresses, each with the target that the kernel has for it, or `None` if it is new.
type PreviousTargets = BTreeMap<Ipv4Net, Option<Target>>;

/// The router's kernel state, and what must be done to make it match the table.
pub struct Router {
    namespace: Namespace,
    table: SharedTable,
    settings: Settings,
    links: Links,
    /// The isolation rules in the node's namespace.
    host_guard: NftTable,
    /// `None` if the packet socket could not be opened.
    announcer: Option<Announcer>,
    /// `None` if the tunnel is not open.
    tunnel: Option<(Transport, Tunnel)>,
    /// `None` if the installed virtual IPs are unknown.
    balancer: Option<Balancer>,
    /// The path MTUs that are below the default.
    mtus: BTreeMap<NodeId, u16>,

    /// The addresses that have changed since the last [`Router::sync`].
    changed_addresses: PreviousTargets,
    /// The peers whose entry or MTU has changed since then.
    changed_peers: BTreeSet<NodeId>,
    /// See [`Router::take_backend_changes`].
    changed_backends: BackendChanges,

    /// True if the isolation rules inside the router match the table.
    is_router_guard_current: bool,
    /// If false, the next [`Router::sync`] creates, repairs and deletes links.
    are_links_current: bool,
    /// If false, the next [`Router::sync`] reads the local routes from the kernel.
    are_routes_known: bool,
    /// The last subnet of the ingress link. It is kept while the node has no such link.
    ingress_subnet: Option<Ipv4Net>,
    /// If true, the next [`Router::sync`] repairs the open tunnel. A new tunnel needs no repair.
    tunnel_needs_repair: bool,
}

impl Router {
    /// Takes over the router in `namespace`. Its state is kept until the first [`Router::sync`].
    pub async fn new(
        namespace: Namespace,
        table: SharedTable,
        settings: Settings,
    ) -> io::Result<Self> {
        configure(&namespace)?;

        let announcer = Announcer::open(&namespace);
        if let Err(error) = &announcer {
            tracing::warn!(%error, "cannot send ARP; a moved address takes a minute to work");
        }
        let links = Links::open(namespace.clone())
            .await
            .context("cannot configure the router's links")?;

        Ok(Self {
            links,
            host_guard: NftTable::open(rules::HOST_TABLE)?,
            namespace,
            table,
            settings,
            announcer: announcer.ok(),
            tunnel: None,
            balancer: None,
            mtus: BTreeMap::new(),
            changed_addresses: BTreeMap::new(),
            changed_peers: BTreeSet::new(),
            changed_backends: BTreeMap::new(),
            is_router_guard_current: false,
            are_links_current: false,
            are_routes_known: false,
            ingress_subnet: None,
            tunnel_needs_repair: false,
        })
    }

    /// Marks the parts that a change of the table affects. Call it after the change. `inverse` is
    /// the result of [`NetworkTable::apply`]: the change that would restore the previous value.
    pub fn after_change(&mut self, inverse: Change) {
        match inverse {
            Change::Address(prefix, previous) => {
                self.changed_addresses
                    .entry(prefix)
                    .or_insert(previous.map(|address| address.target));
            }
            Change::Peer(node, _) => {
                self.changed_peers.insert(node);
            }
            Change::Network(..) => {
                self.is_router_guard_current = false;
                self.are_links_current = false;
            }
            Change::Ingress(_) => {
                self.is_router_guard_current = false;
                self.are_links_current = false;
                self.are_routes_known = false;
            }
            Change::Transport(_) | Change::Name(..) | Change::NameAddress { .. } => {}
            // See `before_backend_change`.
            Change::Backend { .. } | Change::Split(..) | Change::Waiting(..) => {}
        }
    }

    /// Saves the backends of a virtual IP. Call it before a [`Change::Backend`] adds or removes
    /// one, or a [`Change::Split`] sets the share of the connections for a canary release. A
    /// [`Change::Waiting`] needs it too.
    ///
    /// The inverse of such a change lacks the old list, which [`Router::sync`] needs. Only the
    /// first change before each sync copies that list.
    pub fn before_backend_change(&mut self, virtual_ip: Ipv4Addr, table: &NetworkTable) {
        let prefix = Ipv4Net::from(virtual_ip);
        self.changed_addresses
            .entry(prefix)
            .or_insert_with(|| target(table, &prefix).cloned());
    }

    /// Sets the path MTUs that are below the default.
    pub fn set_mtus(&mut self, mtus: BTreeMap<NodeId, u16>) {
        for node in self.mtus.keys().chain(mtus.keys()) {
            if self.mtus.get(node) != mtus.get(node) {
                self.changed_peers.insert(*node);
            }
        }
        self.mtus = mtus;
    }

    /// Makes the next [`Router::sync`] repair the links.
    pub fn request_link_repair(&mut self) {
        self.are_links_current = false;
    }

    /// Makes the next [`Router::sync`] repair the tunnel, and also the host guard if another
    /// program has changed it.
    pub async fn request_host_repair(&mut self) {
        self.host_guard.verify().await;
        self.tunnel_needs_repair = true;
    }

    /// Returns the changes of the virtual IPs' backends since the last call. [`crate::connections`]
    /// uses them to move clients away from the removed backends.
    pub fn take_backend_changes(&mut self) -> BackendChanges {
        take(&mut self.changed_backends)
    }

    /// Returns the tunnel's state and counters.
    pub async fn stats(&self) -> RouterStats {
        let link = self.links.find(peer_tunnel::DEVICE).await;
        let link = link.ok().flatten().unwrap_or_default();
        let kind = self.tunnel.as_ref().map_or("", |(_, tunnel)| tunnel.kind());

        RouterStats {
            tunnel: kind.to_owned(),
            sent_bytes: link.sent_bytes,
            received_bytes: link.received_bytes,
            reduced_mtus: self.mtus.clone(),
            ..RouterStats::default()
        }
    }

    /// Connects the router to a network's bridge. Returns false if the router guard is outdated, or
    /// if the network is not in the table or has no bridge.
    pub async fn connect(&self, network: ObjectId) -> io::Result<bool> {
        // A network must not be connected before the rules that isolate it are installed.
        if !self.is_router_guard_current {
            return Ok(false);
        }
        let Some(subnet) = read(&self.table).networks.get(&network).cloned() else {
            return Ok(false);
        };

        self.links.connect(&subnet).await.context(format_args!(
            "cannot connect the router to network {}",
            subnet.name
        ))
    }

    /// Makes the kernel's state match the table. It does nothing if nothing has changed.
    ///
    /// # Errors
    /// Returns the first error, other than a failed ARP announcement. The other parts are still
    /// updated, unless the isolation rules are missing. The next call retries the parts that
    /// failed.
    pub async fn sync(&mut self) -> io::Result<()> {
        // The isolation rules come first, so that no network is ever connected without them.
        self.host_guard.install(rules::host_guard()).await?;
        if !self.is_router_guard_current {
            let script = {
                let table = read(&self.table);
                rules::router_guard(table.networks.values(), table.ingress)
            };
            self.nft(&script)
                .await
                .context("cannot install the router's isolation rules")?;
            self.is_router_guard_current = true;
        }

        // A backend needs its route before it receives connections, so the tunnel comes first.
        let previous = take(&mut self.changed_addresses);
        let tunnel = self
            .sync_tunnel(&previous)
            .await
            .context("cannot configure the tunnel");
        let balancer = self
            .sync_balancer(&previous)
            .await
            .context("cannot install the virtual IPs");
        let links = self.sync_links().await;
        let routes = self
            .sync_routes(&previous)
            .await
            .context("cannot set the router's routes");

        if let Err(error) = self.announce(&previous).await {
            tracing::debug!(%error, "cannot announce an address");
        }

        tunnel.and(balancer).and(links).and(routes)
    }

    /// Runs an nftables script in the router's namespace.
    async fn nft(&self, script: &str) -> io::Result<()> {
        tool::run_in(Some(&self.namespace), "nft", &["-f", "-"], script)
            .await
            .map(drop)
            .map_err(io::Error::other)
    }

    /// Deletes the unused links, and creates or repairs the others. Continues after an error, and
    /// returns the first one.
    async fn sync_links(&mut self) -> io::Result<()> {
        if self.are_links_current {
            return Ok(());
        }

        let networks: Vec<ObjectId> = read(&self.table).networks.keys().copied().collect();
        let ingress = read(&self.table).ingress;

        let mut names: BTreeSet<String> = networks.iter().copied().map(bridge_name).collect();
        if ingress.is_some() {
            names.insert(INGRESS_LINK.to_owned());
        }
        let mut result = self
            .links
            .retain(&names)
            .await
            .context("cannot delete an unused link");

        if let Some(ingress) = ingress {
            let new = ingress.subnet;
            let old = self.ingress_subnet.replace(new).unwrap_or(new);
            if old != new {
                tracing::warn!(
                    %old,
                    %new,
                    "the ingress network has moved; this node cannot reach other machines in its \
                     new subnet"
                );
            }

            let created_link = self
                .links
                .connect_ingress(ingress, self.settings.config.accepts_ingress)
                .await
                .context("cannot set up the ingress network");

            // A new link has no routes, and a failed attempt may have deleted the old link.
            if matches!(created_link, Ok(true) | Err(_)) {
                self.are_routes_known = false;
            }
            result = result.and(created_link.map(drop));
        }

        for network in networks {
            let connected = self.connect(network).await;
            result = result.and(connected.map(drop));
        }

        self.are_links_current = result.is_ok();
        result
    }
}

fn target<'a>(table: &'a NetworkTable, prefix: &Ipv4Net) -> Option<&'a Target> {
    table.addresses.get(prefix).map(|address| &address.target)
}
