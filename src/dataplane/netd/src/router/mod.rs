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
//! The *network table* ([`NetworkTable`], here simply "the table") is the desired state, which the
//! agent sends. It lists the other nodes (*peers*), this node's networks, and the [`Target`] of
//! each address. The *ingress* network carries the traffic of published ports between nodes.
//!
//! There are three sets of nftables [`rules`]. The *router guard* keeps the networks apart inside
//! the router, and the *host guard* does so in the node's namespace. The *balancer* translates each
//! virtual IP of a service to the addresses of its tasks (its *backends*). It also holds the *peer
//! routes*, which let the tasks of a peer group reach each other while they start. These have
//! nothing to do with peer nodes: see [`NetworkTable::peer_routes`].
//!
//! The daemon reports each change of the table, and then calls [`Router::sync`]. Each part is
//! updated incrementally. A part whose state is unknown, as in a new daemon or after an error, is
//! made equal to the table without interrupting traffic. No other program changes the router's
//! namespace, so only the parts in the node's namespace need repairs.

mod arp;
mod links;
mod rules;

use crate::connections::{BackendChange, BackendChanges};
use crate::process::Settings;
use crate::{Context, RouterStats, SharedTable, Unavailable, read};
use arp::Announcer;
use ipnet::Ipv4Net;
use links::{INGRESS_LINK, Links, LocalRoute};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_linux::nft_table::NftTable;
use peer_linux::tool::{self, ToolError};
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::bridge_name;
use peer_network::table::{Target, Transport};
use peer_network::{Change, NetworkTable};
use peer_tunnel::{PrivateKey, Tunnel, TunnelChanges, TunnelConfig};
use rules::{Balancer, VirtualIpChange};
use rustix::thread::CapabilitySet;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::Ipv4Addr;
use std::{fs, io};

/// The router's settings under `/proc/sys/net/ipv4`. A new namespace inherits the machine's.
const SYSCTLS: [(&str, &str); 9] = [
    ("ip_forward", "1"),
    ("conf/all/send_redirects", "0"),
    ("conf/default/send_redirects", "0"),
    ("conf/all/accept_redirects", "0"),
    // The rules check source addresses.
    ("conf/all/rp_filter", "0"),
    ("conf/default/rp_filter", "0"),
    // Respond only for the router's address on the requester's network.
    ("conf/all/arp_ignore", "1"),
    ("conf/default/arp_ignore", "1"),
    // Send errors from an address that the recipient's network permits.
    ("icmp_errors_use_inbound_ifaddr", "1"),
];
/// Settings under `/proc/sys/net` that the kernel may not have.
const OPTIONAL_SYSCTLS: [(&str, &str); 3] = [
    ("ipv6/conf/all/disable_ipv6", "1"),
    ("ipv6/conf/default/disable_ipv6", "1"),
    // Otherwise a packet outside the TCP window is not translated, and its recipient sends a reset.
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];
/// Lower bounds for the size of the ARP table, which all namespaces share. Each container has an
/// entry for every task that it talks to, and the kernel's default limit is 1,024.
const NEIGHBOUR_LIMITS: [(&str, u32); 2] = [("gc_thresh3", 65_536), ("gc_thresh2", 32_768)];
/// New addresses are announced with ARP only if at most this many addresses have changed at once.
/// An address that a local container just had is always announced.
const SMALL_BATCH_LEN: usize = 256;

/// Checks that this process can run a router. It changes nothing.
pub async fn check_support() -> Result<(), Unavailable> {
    let required = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN;
    let capabilities = rustix::thread::capabilities(None);
    if !capabilities.is_ok_and(|sets| sets.effective.contains(required)) {
        return Err(Unavailable::NotPrivileged);
    }

    // In a user namespace, the capabilities may not apply to the node's network. Reading the
    // generation number of the nftables rules needs them, and changes nothing.
    match Netlink::open().and_then(|mut netlink| netlink.generation()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Unavailable::NotPrivileged);
        }
        result => result.context("cannot access the kernel's nftables")?,
    };

    match tool::check_support("nft", &["-c", "-f", "-"], &rules::sample()).await {
        Ok(_) => Ok(()),
        Err(ToolError::NotInstalled(_)) => Err(Unavailable::NftNotInstalled),
        Err(error @ ToolError::Failed { .. }) => Err(Unavailable::RulesRejected(error.to_string())),
        Err(error) => Err(io::Error::other(format!("cannot run nft: {error}")).into()),
    }
}

/// Applies the kernel settings that a router in `namespace` needs.
pub fn configure(namespace: &Namespace) -> io::Result<()> {
    // These files exist only in the machine's initial namespace.
    for (name, minimum) in NEIGHBOUR_LIMITS {
        let path = format!("/proc/sys/net/ipv4/neigh/default/{name}");
        let text = fs::read_to_string(&path).unwrap_or_default();
        if text.trim().parse().is_ok_and(|limit: u32| limit < minimum) {
            let _ = fs::write(path, minimum.to_string());
        }
    }

    namespace.run(|| {
        for (name, value) in OPTIONAL_SYSCTLS {
            let _ = fs::write(format!("/proc/sys/net/{name}"), value);
        }
        for (name, value) in SYSCTLS {
            let path = format!("/proc/sys/net/ipv4/{name}");
            fs::write(&path, value).context(format_args!("cannot write {path}"))?;
        }
        Ok(())
    })
}

/// Removes the router's links, routes and rules from the caller's namespace.
pub async fn uninstall() -> io::Result<()> {
    // Every step runs, even if an earlier one fails.
    let links = links::uninstall()
        .await
        .context("cannot delete the router's links");
    let tunnel = Tunnel::uninstall().await;
    let host_guard = NftTable::delete(rules::HOST_TABLE).await;
    crate::forwarding::uninstall().await;

    links.and(tunnel).and(host_guard)
}

/// The changed addresses, each with the target that the kernel has for it.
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

    /// Updates the peers and the routes of the tunnel. Opens a new tunnel if there is none, or if
    /// the table has switched between WireGuard and VXLAN.
    async fn sync_tunnel(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let peers = take(&mut self.changed_peers);

        let open_transport = self.tunnel.as_ref().map(|(transport, _)| *transport);
        let desired_transport = read(&self.table).transport;
        if let Some(transport) = desired_transport
            && desired_transport != open_transport
        {
            return self.open_tunnel(transport).await;
        }

        let changes = {
            let table = read(&self.table);
            let moved = previous
                .iter()
                .filter(|(prefix, old)| node_of(old.as_ref()) != node_of(target(&table, prefix)));
            self.tunnel_changes(&table, peers.iter(), moved.map(|(prefix, _)| prefix))
        };
        let Some((_, tunnel)) = &mut self.tunnel else {
            return Ok(());
        };

        // If a step below fails, the flag stays set, so that the next call repairs the tunnel.
        let needs_repair = self.tunnel_needs_repair;
        self.tunnel_needs_repair = true;
        if !changes.peers.is_empty() || !changes.routes.is_empty() {
            tunnel.apply(changes).await?;
        }
        if needs_repair {
            tunnel.repair().await?;
        }

        self.tunnel_needs_repair = false;
        Ok(())
    }

    /// Closes the tunnel, and opens a new one with all peers and routes of the table.
    async fn open_tunnel(&mut self, transport: Transport) -> io::Result<()> {
        self.tunnel = None;

        let initial = {
            let table = read(&self.table);
            let remote = table
                .addresses
                .iter()
                .filter(|(_, address)| matches!(address.target, Target::Node(_)));
            self.tunnel_changes(&table, table.peers.keys(), remote.map(|(prefix, _)| prefix))
        };
        let config = TunnelConfig {
            transport,
            node: self.settings.config.node,
            listen: self.settings.config.listen,
            advertise: self.settings.config.advertise,
            private_key: PrivateKey(self.settings.private_key),
            router: self.namespace.clone(),
        };

        self.tunnel = Some((transport, Tunnel::open(config, initial).await?));
        Ok(())
    }

    /// Returns the changes that give `nodes` and `prefixes` their values in `table`.
    fn tunnel_changes<'a>(
        &self,
        table: &NetworkTable,
        nodes: impl Iterator<Item = &'a NodeId> + Clone,
        prefixes: impl Iterator<Item = &'a Ipv4Net>,
    ) -> TunnelChanges {
        TunnelChanges {
            peers: nodes
                .clone()
                .map(|node| (*node, table.peers.get(node).copied()))
                .collect(),
            mtus: nodes
                .map(|node| (*node, self.mtus.get(node).copied()))
                .collect(),
            routes: prefixes
                .map(|prefix| (*prefix, node_of(target(table, prefix))))
                .collect(),
        }
    }

    /// Updates the rules of the virtual IPs, and collects the changes of their backends.
    async fn sync_balancer(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let (balancer, script) = {
            let table = read(&self.table);
            let changes = virtual_ip_changes(&table, previous);

            // A starting task that loses its last peer route counts as a removed backend, because
            // connections to it may remain.
            let peer_routes = table.peer_routes();
            let new_targets: BTreeSet<Ipv4Addr> = peer_routes.values().copied().collect();
            let old_targets = self.balancer.as_ref().map(Balancer::peer_targets);
            let old_targets = old_targets.unwrap_or_default();
            for task in old_targets.difference(&new_targets) {
                self.changed_backends.insert(*task, BackendChange::Removed);
            }

            // Additions come last, so that a backend that moves between virtual IPs counts as
            // added.
            for backend in changes.iter().flat_map(VirtualIpChange::removed) {
                self.changed_backends
                    .insert(backend, BackendChange::Removed);
            }
            for backend in changes.iter().flat_map(VirtualIpChange::added) {
                self.changed_backends.insert(backend, BackendChange::Added);
            }
            for task in new_targets.difference(&old_targets) {
                self.changed_backends.insert(*task, BackendChange::Added);
            }

            // If the script fails, `self.balancer` stays `None`, and the next call replaces all of
            // its rules.
            let (mut balancer, mut script) = match self.balancer.take() {
                Some(mut balancer) => {
                    let script = balancer.update(&changes);
                    (balancer, script)
                }
                None => Balancer::replace(&table),
            };

            script += &balancer.set_peer_routes(peer_routes);
            (balancer, script)
        };

        if !script.is_empty() {
            self.nft(&script).await?;
        }
        self.balancer = Some(balancer);
        Ok(())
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

    /// Updates the [`LocalRoute`]s. Continues after an error, and returns the first one.
    async fn sync_routes(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let changes = if self.are_routes_known {
            changed_routes(&read(&self.table), previous)
        } else {
            let installed = self.links.routed_addresses().await?;
            all_routes(&read(&self.table), installed)
        };

        self.are_routes_known = false;
        let mut result = Ok(());
        for (address, route) in changes {
            let updated = self.links.set_route(address, route).await;
            result = result.and(updated);
        }

        self.are_routes_known = result.is_ok();
        result
    }

    /// Announces the addresses that have become reachable through the router.
    async fn announce(&self, previous: &PreviousTargets) -> io::Result<()> {
        let Some(announcer) = &self.announcer else {
            return Ok(());
        };

        let by_link = addresses_to_announce(&read(&self.table), previous);
        for ((network, router), addresses) in by_link {
            let Some(link) = self.links.find(&bridge_name(network)).await? else {
                continue;
            };
            for address in addresses {
                announcer.announce(link.index, router, address)?;
            }
        }

        Ok(())
    }
}

/// Returns the changes of those addresses in `previous` that are or were virtual IPs.
fn virtual_ip_changes<'a>(
    table: &'a NetworkTable,
    previous: &'a PreviousTargets,
) -> Vec<VirtualIpChange<'a>> {
    previous
        .iter()
        .map(|(prefix, old)| VirtualIpChange {
            address: prefix.addr(),
            old: backends_of(old.as_ref()),
            new: backends_of(target(table, prefix)),
            split: table.splits.get(&prefix.addr()),
            is_waiting: table.waiting.contains_key(&prefix.addr()),
        })
        .filter(|change| change.old.is_some() || change.new.is_some())
        .collect()
}

/// The routes to set. `None` deletes the route.
type RouteChanges = BTreeMap<Ipv4Addr, Option<LocalRoute>>;

/// Returns the routes that differ between the `previous` targets and `table`.
fn changed_routes(table: &NetworkTable, previous: &PreviousTargets) -> RouteChanges {
    let mut changes = RouteChanges::new();
    for (prefix, old) in previous {
        let route = local_route(table, target(table, prefix));
        if route != local_route(table, old.as_ref()) {
            changes.insert(prefix.addr(), route);
        }
    }
    changes
}

/// Returns the changes that set every route of `table`, and delete the other `installed` routes.
fn all_routes(table: &NetworkTable, installed: Vec<Ipv4Addr>) -> RouteChanges {
    let mut changes: RouteChanges = installed
        .into_iter()
        .map(|address| (address, None))
        .collect();
    for (prefix, address) in &table.addresses {
        if let Some(route) = local_route(table, Some(&address.target)) {
            changes.insert(prefix.addr(), Some(route));
        }
    }
    changes
}

/// Returns the route that an address with this target needs outside the tunnel.
fn local_route(table: &NetworkTable, target: Option<&Target>) -> Option<LocalRoute> {
    match target? {
        // No packet takes this route. It only makes the router answer ARP requests for the address.
        Target::Virtual(_) => Some(LocalRoute::Loopback),
        // This is the ingress address of a local task, not an address of the node. The routing mesh
        // in the node's namespace forwards its packets to the container.
        Target::Host => table.ingress.map(|ingress| LocalRoute::Host(ingress.host)),
        Target::Container(_) | Target::Node(_) => None,
    }
}

/// Returns the changed addresses that are now behind the router, and for which a container may have
/// another ARP entry. They are grouped by their network and the router's address on it.
fn addresses_to_announce(
    table: &NetworkTable,
    previous: &PreviousTargets,
) -> BTreeMap<(ObjectId, Ipv4Addr), Vec<Ipv4Addr>> {
    let mut by_link: BTreeMap<_, Vec<Ipv4Addr>> = BTreeMap::new();
    for (prefix, old) in previous {
        let is_block = prefix.prefix_len() != 32;
        let may_be_cached = match old {
            // The other containers may still have the former container's MAC address.
            Some(old) => matches!(old, Target::Container(_)),
            // The address is new. Announcing a large batch of those is skipped.
            None => previous.len() <= SMALL_BATCH_LEN,
        };
        if is_block || !may_be_cached {
            continue;
        }

        let Some(address) = table.addresses.get(prefix) else {
            continue;
        };
        let is_behind_router = matches!(address.target, Target::Node(_) | Target::Virtual(_));
        if is_behind_router && let Some(subnet) = table.networks.get(&address.network) {
            let link = (subnet.network, subnet.router);
            by_link.entry(link).or_default().push(prefix.addr());
        }
    }

    by_link
}

fn target<'a>(table: &'a NetworkTable, prefix: &Ipv4Net) -> Option<&'a Target> {
    table.addresses.get(prefix).map(|address| &address.target)
}

/// Returns the other node to which the tunnel carries the packets of a target, if any.
fn node_of(target: Option<&Target>) -> Option<NodeId> {
    match target? {
        Target::Node(node) => Some(*node),
        _ => None,
    }
}

/// Returns the backends of a target that is a virtual IP.
fn backends_of(target: Option<&Target>) -> Option<&[Ipv4Addr]> {
    match target? {
        Target::Virtual(backends) => Some(backends),
        _ => None,
    }
}
