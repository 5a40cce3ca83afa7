//! The router: a network namespace whose links, routes, rules and tunnel follow the network table.
//!
//! Each part is updated incrementally. A part whose state is unknown, as in a new daemon or after
//! an error, is made equal to the table without interrupting traffic. No other program changes the
//! router's namespace, so only the parts in the node's namespace need repairs.

mod arp;
mod links;
mod rules;

use crate::connections::BackendChanges;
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
use peer_model::network::bridge_name;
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
/// In a larger batch of new addresses, only those that local containers just had are announced.
const MAX_ANNOUNCEMENTS: usize = 256;

/// Checks that this process can run a router. It changes nothing.
pub async fn check_support() -> Result<(), Unavailable> {
    let required = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN;
    if !rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(required)) {
        return Err(Unavailable::NotPrivileged);
    }
    // In a user namespace, the capabilities may not apply to the node's network.
    match Netlink::open().and_then(|mut netlink| netlink.generation()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Unavailable::NotPrivileged);
        }
        result => result.context("cannot access the kernel's nftables")?,
    };
    match tool::run("nft", &["-c", "-f", "-"], &rules::sample()).await {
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
        if fs::read_to_string(&path)
            .is_ok_and(|text| text.trim().parse().is_ok_and(|limit: u32| limit < minimum))
        {
            let _ = fs::write(path, minimum.to_string());
        }
    }
    namespace.run(|| {
        for (name, value) in OPTIONAL_SYSCTLS {
            let _ = fs::write(format!("/proc/sys/net/{name}"), value);
        }
        SYSCTLS.iter().try_for_each(|(name, value)| {
            let path = format!("/proc/sys/net/ipv4/{name}");
            fs::write(&path, value).context(format_args!("cannot write {path}"))
        })
    })
}

/// Removes the router's links, routes and rules from the caller's namespace.
pub async fn uninstall() -> io::Result<()> {
    let links = links::uninstall()
        .await
        .context("cannot delete the router's links");
    links
        .and(Tunnel::uninstall().await)
        .and(NftTable::delete(rules::HOST_TABLE).await)
}

/// The changed addresses, each with the target that the kernel has for it.
type PreviousTargets = BTreeMap<Ipv4Net, Option<Target>>;

/// The router's kernel state, and what must be done to make it match the table.
pub struct Router {
    namespace: Namespace,
    table: SharedTable,
    settings: Settings,
    links: Links,
    host_guard: NftTable,
    announcer: Option<Announcer>,
    /// `None` if the tunnel is not open.
    tunnel: Option<(Transport, Tunnel)>,
    /// `None` if the installed virtual IPs are unknown.
    balancer: Option<Balancer>,
    mtus: BTreeMap<NodeId, u16>,
    changed_addresses: PreviousTargets,
    changed_peers: BTreeSet<NodeId>,
    changed_backends: BackendChanges,
    is_guard_current: bool,
    are_links_current: bool,
    are_routes_known: bool,
    is_tunnel_checked: bool,
}

impl Router {
    /// Takes over the router in `namespace`. Its state is kept until the first [`Router::sync`].
    pub async fn new(
        namespace: Namespace,
        table: SharedTable,
        settings: Settings,
    ) -> io::Result<Self> {
        configure(&namespace)?;
        let announcer = Announcer::open(&namespace)
            .inspect_err(|error| tracing::warn!(%error, "cannot send ARP; a moved address takes a minute to work"));
        Ok(Self {
            links: Links::open(namespace.clone())
                .await
                .context("cannot configure the router's links")?,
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
            is_guard_current: false,
            are_links_current: false,
            are_routes_known: false,
            is_tunnel_checked: true,
        })
    }

    /// Records a change of the table, given as its inverse.
    pub fn record(&mut self, inverse: Change) {
        match inverse {
            Change::Address(prefix, previous) => {
                self.changed_addresses
                    .entry(prefix)
                    .or_insert(previous.map(|address| address.target));
            }
            Change::Peer(node, _) => {
                self.changed_peers.insert(node);
            }
            Change::Network(..) => (self.is_guard_current, self.are_links_current) = (false, false),
            Change::Ingress(_) => {
                (
                    self.is_guard_current,
                    self.are_links_current,
                    self.are_routes_known,
                ) = (false, false, false);
            }
            Change::Transport(_) | Change::Name(..) | Change::NameAddress { .. } => {}
            // See `record_backends`.
            Change::Backend { .. } | Change::Split(..) => {}
        }
    }

    /// Records that a [`Change::Backend`] or a [`Change::Split`] is about to be applied to `table`.
    /// Only the first change before each [`Router::sync`] copies the backends.
    pub fn record_backends(&mut self, virtual_ip: Ipv4Addr, table: &NetworkTable) {
        let prefix = Ipv4Net::from(virtual_ip);
        self.changed_addresses
            .entry(prefix)
            .or_insert_with(|| target(table, &prefix).cloned());
    }

    /// Sets the path MTUs that are below the default.
    pub fn set_mtus(&mut self, mtus: BTreeMap<NodeId, u16>) {
        let changed = self
            .mtus
            .keys()
            .chain(mtus.keys())
            .filter(|node| self.mtus.get(node) != mtus.get(node));
        self.changed_peers.extend(changed);
        self.mtus = mtus;
    }

    /// Makes the next [`Router::sync`] repair the links.
    pub fn check_links(&mut self) {
        self.are_links_current = false;
    }

    /// Makes the next [`Router::sync`] repair the tunnel and the rules in the node's namespace.
    pub async fn check_host(&mut self) {
        self.host_guard.verify().await;
        self.is_tunnel_checked = false;
    }

    /// Returns the changes of the virtual IPs' backends since the last call.
    pub fn take_backend_changes(&mut self) -> BackendChanges {
        take(&mut self.changed_backends)
    }

    /// Returns the tunnel's state and counters.
    pub async fn stats(&self) -> RouterStats {
        let link = self.links.find(peer_tunnel::DEVICE).await.ok().flatten();
        let (sent_bytes, received_bytes) = link.unwrap_or_default().traffic;
        let tunnel = self
            .tunnel
            .as_ref()
            .map_or("", |(_, tunnel)| tunnel.kind())
            .to_owned();
        RouterStats {
            tunnel,
            sent_bytes,
            received_bytes,
            reduced_mtus: self.mtus.clone(),
            ..RouterStats::default()
        }
    }

    /// Connects the router to a network's bridge. Returns false if the network is not in the table
    /// or has no bridge.
    pub async fn connect(&self, network: ObjectId) -> io::Result<bool> {
        let subnet = read(&self.table).networks.get(&network).cloned();
        let Some(subnet) = subnet.filter(|_| self.is_guard_current) else {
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
    /// Returns the first error. The other parts are still updated, unless the isolation rules are
    /// missing. The next call retries the parts that failed.
    pub async fn sync(&mut self) -> io::Result<()> {
        self.host_guard.install(rules::host_guard()).await?;
        if !self.is_guard_current {
            let script = {
                let table = read(&self.table);
                rules::guard(table.networks.values(), table.ingress)
            };
            self.nft(&script)
                .await
                .context("cannot install the router's isolation rules")?;
            self.is_guard_current = true;
        }
        let previous = take(&mut self.changed_addresses);
        // A backend needs its route before it receives connections.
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

    async fn nft(&self, script: &str) -> io::Result<()> {
        tool::run_in(Some(&self.namespace), "nft", &["-f", "-"], script)
            .await
            .map(drop)
            .map_err(io::Error::other)
    }

    async fn sync_tunnel(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let peers = take(&mut self.changed_peers);
        let wanted = read(&self.table).transport;
        if let Some(transport) =
            wanted.filter(|wanted| self.tunnel.as_ref().is_none_or(|(open, _)| open != wanted))
        {
            self.tunnel = None;
            let initial = {
                let table = read(&self.table);
                let remote = table
                    .addresses
                    .iter()
                    .filter(|(_, address)| node_of(Some(&address.target)).is_some());
                self.tunnel_changes(&table, table.peers.keys(), remote.map(|(prefix, _)| prefix))
            };
            let crate::RouterConfig {
                node,
                listen,
                advertise,
                ..
            } = self.settings.config;
            let (private_key, router) = (
                PrivateKey(self.settings.private_key),
                self.namespace.clone(),
            );
            let config = TunnelConfig {
                transport,
                node,
                listen,
                advertise,
                private_key,
                router,
            };
            self.tunnel = Some((transport, Tunnel::open(config, initial).await?));
            return Ok(());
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
        let needs_repair = !std::mem::replace(&mut self.is_tunnel_checked, false);
        if !changes.peers.is_empty() || !changes.routes.is_empty() {
            tunnel.apply(changes).await?;
        }
        if needs_repair {
            tunnel.repair().await?;
        }
        self.is_tunnel_checked = true;
        Ok(())
    }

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

    async fn sync_balancer(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let (balancer, script) = {
            let table = read(&self.table);
            let changes = previous.iter().map(|(prefix, old)| VirtualIpChange {
                address: prefix.addr(),
                old: backends_of(old.as_ref()),
                new: backends_of(target(&table, prefix)),
                split: table.splits.get(&prefix.addr()),
            });
            let changes: Vec<_> = changes
                .filter(|change| change.old.or(change.new).is_some())
                .collect();
            self.changed_backends.extend(
                changes
                    .iter()
                    .flat_map(VirtualIpChange::removed)
                    .map(|ip| (ip, false)),
            );
            self.changed_backends.extend(
                changes
                    .iter()
                    .flat_map(VirtualIpChange::added)
                    .map(|ip| (ip, true)),
            );
            match self.balancer.take() {
                Some(mut balancer) => {
                    let script = balancer.update(&changes);
                    (balancer, script)
                }
                None => Balancer::replace(&table),
            }
        };
        if !script.is_empty() {
            self.nft(&script).await?;
        }
        self.balancer = Some(balancer);
        Ok(())
    }

    async fn sync_links(&mut self) -> io::Result<()> {
        if self.are_links_current {
            return Ok(());
        }
        let (networks, ingress) = {
            let table = read(&self.table);
            (
                table.networks.keys().copied().collect::<Vec<_>>(),
                table.ingress,
            )
        };
        let names = networks
            .iter()
            .copied()
            .map(bridge_name)
            .chain(ingress.map(|_| INGRESS_LINK.to_owned()));
        let mut result = self
            .links
            .retain(&names.collect())
            .await
            .context("cannot delete an unused link");
        if let Some(ingress) = ingress {
            let is_new = self
                .links
                .connect_ingress(ingress, self.settings.config.accepts_ingress)
                .await;
            let is_new = is_new.context("cannot set up the ingress network");
            self.are_routes_known &= matches!(is_new, Ok(false));
            result = result.and(is_new.map(drop));
        }
        for network in networks {
            result = result.and(self.connect(network).await.map(drop));
        }
        self.are_links_current = result.is_ok();
        result
    }

    async fn sync_routes(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let installed = if take(&mut self.are_routes_known) {
            None
        } else {
            Some(self.links.routed_addresses().await?)
        };
        let changes: BTreeMap<Ipv4Addr, Option<LocalRoute>> = {
            let table = read(&self.table);
            let route = |target: Option<&Target>| match target? {
                Target::Virtual(_) => Some(LocalRoute::Loopback),
                Target::Host => table.ingress.map(|ingress| LocalRoute::Host(ingress.host)),
                Target::Container(_) | Target::Node(_) => None,
            };
            let wanted = |prefix: &Ipv4Net| (prefix.addr(), route(target(&table, prefix)));
            match installed {
                Some(installed) => {
                    let all = table
                        .addresses
                        .keys()
                        .map(wanted)
                        .filter(|(_, route)| route.is_some());
                    installed
                        .into_iter()
                        .map(|address| (address, None))
                        .chain(all)
                        .collect()
                }
                None => {
                    let changed = previous
                        .iter()
                        .filter(|(prefix, old)| route(old.as_ref()) != wanted(prefix).1);
                    changed.map(|(prefix, _)| wanted(prefix)).collect()
                }
            }
        };
        let mut result = Ok(());
        for (address, route) in changes {
            result = result.and(self.links.set_route(address, route).await);
        }
        self.are_routes_known = result.is_ok();
        result
    }

    /// Announces the addresses that have become reachable through the router.
    async fn announce(&self, previous: &PreviousTargets) -> io::Result<()> {
        let Some(announcer) = &self.announcer else {
            return Ok(());
        };
        let mut by_link = BTreeMap::<(ObjectId, Ipv4Addr), Vec<Ipv4Addr>>::new();
        {
            let table = read(&self.table);
            for (prefix, old) in previous
                .iter()
                .filter(|(prefix, _)| prefix.prefix_len() == 32)
            {
                let may_be_cached = match old {
                    Some(old) => matches!(old, Target::Container(_)),
                    None => previous.len() <= MAX_ANNOUNCEMENTS,
                };
                if may_be_cached
                    && let Some(address) = table.addresses.get(prefix)
                    && matches!(address.target, Target::Node(_) | Target::Virtual(_))
                    && let Some(subnet) = table.networks.get(&address.network)
                {
                    by_link
                        .entry((subnet.network, subnet.router))
                        .or_default()
                        .push(prefix.addr());
                }
            }
        }
        for ((network, router), addresses) in by_link {
            if let Some(link) = self.links.find(&bridge_name(network)).await? {
                addresses
                    .into_iter()
                    .try_for_each(|address| announcer.announce(link.index, router, address))?;
            }
        }
        Ok(())
    }
}

fn target<'a>(table: &'a NetworkTable, prefix: &Ipv4Net) -> Option<&'a Target> {
    table.addresses.get(prefix).map(|address| &address.target)
}

fn node_of(target: Option<&Target>) -> Option<NodeId> {
    match target? {
        Target::Node(node) => Some(*node),
        _ => None,
    }
}

fn backends_of(target: Option<&Target>) -> Option<&[Ipv4Addr]> {
    match target? {
        Target::Virtual(backends) => Some(backends),
        _ => None,
    }
}
