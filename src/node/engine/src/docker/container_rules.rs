//! The nftables rules inside the network namespace of a container on the cluster network.
//!
//! - Table `peer-dns` redirects the queries for 127.0.0.11 to the router. The engine's resolver
//!   would answer with any local container that has the name as its hostname, whatever its stack
//!   and its readiness. It also forwards nothing to the router for a container that joined later.
//! - Table `peer-sources` drops the frames whose source address is not the container's. The router
//!   identifies a DNS client by that address. The table needs Linux 5.16.
//!
//! The engine has no hook before a container's process starts, so the rules follow shortly after.
//! Without them, the engine's resolver forwards to the router. For a task, that includes the
//! hostnames that were known when its container was created: see `dns::hiding_links`.

use super::attachments::routed_id;
use super::dns::{EMBEDDED_RESOLVER, is_hiding_link};
use super::networks::EngineNetwork;
use super::{DockerEngine, lock, observe, refused};
use bollard::models::ContainerInspectResponse;
use parking_lot::Mutex;
use peer_io_util::engine_config::engine_path;
use peer_io_util::task;
use peer_model::backoff::Backoff;
use peer_model::engine::{ContainerOwner, LABEL_TASK, OpError};
use peer_model::networks::{manages_own_network, outside_dns_servers};
use peer_model::problem::{ConditionKind, NodeProblem};
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;
#[cfg(target_os = "linux")]
use {
    peer_linux::conntrack::{self, EntryFilter},
    peer_linux::namespace::Namespace,
    peer_linux::netlink::Netlink,
    peer_linux::tool::run_in,
    std::fs,
};

/// The engine's default network, on which it resolves no names.
const DEFAULT_NETWORK: &str = "bridge";
/// The delays between the retries of a failed update.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(30),
};
/// The setting without which the kernel drops a redirected query.
#[cfg(target_os = "linux")]
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";

/// The rules that were last installed, by the path of the namespace. A namespace without an entry
/// may have rules from an earlier run of the agent, or from a failed update.
pub(super) type InstalledRules = tokio::sync::Mutex<BTreeMap<PathBuf, Rules>>;

/// The containers whose update is being retried, by id. Each has a problem once a retry has failed.
pub(super) type Retries = Mutex<BTreeMap<String, Option<NodeProblem>>>;

/// The rules of one container. The default value is no rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// The container's addresses.
    sources: Vec<Ipv4Addr>,
    /// `None` if only the engine can answer some of the container's queries.
    redirect: Option<Redirect>,
}

/// The two ends of a redirected DNS query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Redirect {
    source: Ipv4Addr,
    router: Ipv4Addr,
}

impl DockerEngine {
    /// Updates the rules of an inspected container in the background.
    pub(super) fn spawn_rule_update(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) {
        if self.router().is_none() || !observe::is_running(inspect) {
            return;
        }

        let engine = self.clone();
        let inspect = inspect.clone();
        task::spawn(async move { engine.update_rules_with_retries(owner, &inspect).await });
    }

    /// Updates the rules of an inspected container, until that succeeds or the container has
    /// stopped. No event would trigger another try.
    async fn update_rules_with_retries(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) {
        let Err(error) = self.update_rules(owner, inspect).await else {
            return;
        };

        let id = inspect.id.as_deref().unwrap_or_default();
        if !self.start_retries(id) {
            return;
        }
        tracing::warn!(container = id, %error, "cannot update a container's rules; will retry");

        let mut delays = RETRY_BACKOFF.delays();
        loop {
            tokio::time::sleep(delays.next_delay()).await;
            match self.inspect_and_update_rules(owner, id).await {
                Ok(()) => break,
                Err(OpError::Refused(reason)) => {
                    let problem = redirect_problem(inspect, &reason);
                    lock(&self.inner.rule_retries).insert(id.to_owned(), Some(problem));
                    self.report_rule_problems();
                }
                // An engine that does not respond has a condition of its own.
                Err(_) => {}
            }
        }

        lock(&self.inner.rule_retries).remove(id);
        self.report_rule_problems();
    }

    /// Records that the update of the container `id` is being retried. Returns false if it already
    /// was.
    fn start_retries(&self, id: &str) -> bool {
        let mut retries = lock(&self.inner.rule_retries);
        if retries.contains_key(id) {
            return false;
        }

        retries.insert(id.to_owned(), None);
        true
    }

    fn report_rule_problems(&self) {
        if let Some(reporter) = self.inner.problems.get() {
            let retries = lock(&self.inner.rule_retries);
            let problems = retries.values().flatten().cloned();
            reporter.set(ConditionKind::DnsRedirectFailed, problems);
        }
    }

    /// Updates the rules of the container `id`, if it is running.
    pub(super) async fn inspect_and_update_rules(
        &self,
        owner: ContainerOwner,
        id: &str,
    ) -> Result<(), OpError> {
        match self.inspect(id).await? {
            Some(inspect) if observe::is_running(&inspect) => {
                self.update_rules(owner, &inspect).await
            }
            _ => Ok(()),
        }
    }

    async fn update_rules(
        &self,
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
    ) -> Result<(), OpError> {
        let settings = inspect.network_settings.as_ref();
        let key = settings.and_then(|settings| settings.sandbox_key.as_deref());
        let Some(key) = key.filter(|key| !key.is_empty()) else {
            return Ok(());
        };

        let mut installed = self.inner.container_rules.lock().await;
        let networks = self.list_networks().await?;
        let rules = Rules::new(owner, inspect, &networks).unwrap_or_default();
        let path = engine_path(key);
        if installed.get(&path) == Some(&rules) {
            return Ok(());
        }

        installed.retain(|path, _| path.exists());
        let previous = installed.remove(&path);
        let result = if previous.is_none() && rules == Rules::default() {
            remove_leftovers(&path).await
        } else {
            install(&path, &rules).await
        };

        match result {
            Ok(()) => {
                installed.insert(path, rules);
                Ok(())
            }
            // The container has exited.
            Err(_) if !path.exists() => Ok(()),
            Err(error) => Err(refused(error.to_string())),
        }
    }
}

fn redirect_problem(inspect: &ContainerInspectResponse, reason: &str) -> NodeProblem {
    let name = inspect.name.as_deref().unwrap_or_default();
    let name = name.trim_start_matches('/');

    NodeProblem::warning(
        ConditionKind::DnsRedirectFailed,
        format!("container {name} may resolve names wrongly: cannot update its rules: {reason}"),
        "check that the agent can run `nft` in a container's network namespace",
    )
}

impl Rules {
    /// Returns `None` if the container must have no rules.
    fn new(
        owner: ContainerOwner,
        inspect: &ContainerInspectResponse,
        networks: &[EngineNetwork],
    ) -> Option<Self> {
        let host = inspect.host_config.as_ref()?;
        let cap_add = host.cap_add.as_deref().unwrap_or_default();
        let sysctls = host.sysctls.iter().flat_map(|sysctls| sysctls.keys());
        if manages_own_network(host.privileged == Some(true), cap_add, sysctls) {
            return None;
        }

        let mut sources = Vec::new();
        let mut redirects = Vec::new();
        let mut subnets = Vec::new();
        let mut has_user_links = false;
        for (name, endpoint) in inspect.network_settings.as_ref()?.networks.as_ref()? {
            let source: Ipv4Addr = endpoint.ip_address.as_ref()?.parse().ok()?;
            sources.push(source);

            let mut links = endpoint.links.iter().flatten();
            if links.any(|link| !is_hiding_link(link)) {
                has_user_links = true;
            }
            if name == DEFAULT_NETWORK {
                continue;
            }

            // A container on a network without the router gets no rules, because only the engine
            // resolves the names on that network.
            let network = networks.iter().find(|network| network.name == *name)?;
            let _cluster_network = routed_id(network, owner)?;
            let router = network.router?;
            redirects.push((network.internal, Redirect { source, router }));
            subnets.extend_from_slice(&network.subnets);
        }
        sources.sort_unstable();

        // The container's *own servers* are its DNS servers other than the router.
        let is_router = |server: &String| {
            let mut routers = redirects.iter().map(|(_, redirect)| redirect.router);
            routers.any(|router| router.to_string() == *server)
        };
        let mut own_servers = host.dns.clone().unwrap_or_default();
        own_servers.retain(|server| !is_router(server));

        // Prefer a network that is not internal. Until the router has the container's record, it
        // forwards only the queries from such a network to the outside.
        let (is_internal, redirect) = redirects
            .iter()
            .min_by_key(|(is_internal, redirect)| (*is_internal, redirect.router))?;

        // The router queries the own servers only for a task that reaches the outside through
        // overlays.
        let config = inspect.config.as_ref();
        let labels = config.and_then(|config| config.labels.as_ref());
        let is_task = labels.is_some_and(|labels| labels.contains_key(LABEL_TASK));
        let has_only_overlays = redirects.len() == sources.len();
        let router_queries_own_servers = is_task
            && has_only_overlays
            && !*is_internal
            && outside_dns_servers(&own_servers, &subnets).is_some();

        // There is no redirect if only the engine's resolver can answer some queries.
        let engine_queries_own_servers = !own_servers.is_empty() && !router_queries_own_servers;
        let needs_engine = has_user_links || engine_queries_own_servers;
        Some(Self {
            sources,
            redirect: (!needs_engine).then_some(*redirect),
        })
    }

    /// Returns the script that replaces table `peer-dns`.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "needs Linux"))]
    fn dns_script(&self, mark: u32) -> String {
        let delete = "add table ip peer-dns\ndelete table ip peer-dns\n";
        let Some(Redirect { source, router }) = self.redirect else {
            return delete.to_owned();
        };

        // Chain `output` precedes the engine's. The redirect needs `route_localnet`, so chain
        // `prerouting` must keep other containers away from the loopback addresses. The mark makes
        // the flows visible to `peer_linux::conntrack`.
        format!(
            r#"{delete}table ip peer-dns {{
    chain output {{
        type nat hook output priority -110;
        ip daddr {EMBEDDED_RESOLVER} meta l4proto {{ tcp, udp }} th dport 53 dnat to {router}
    }}
    chain postrouting {{
        type nat hook postrouting priority 90;
        ct original ip daddr {EMBEDDED_RESOLVER} ip daddr {router} \
            ct mark set {mark:#x} snat to {source}
    }}
    chain prerouting {{
        type filter hook prerouting priority raw;
        iifname != "lo" ip daddr 127.0.0.0/8 drop
        iifname != "lo" ip saddr 127.0.0.0/8 drop
    }}
}}
"#
        )
    }

    /// Returns the script that replaces table `peer-sources`.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "needs Linux"))]
    fn sources_script(&self, devices: &[&str]) -> String {
        let mut script =
            "add table netdev peer-sources\ndelete table netdev peer-sources\n".to_owned();
        if self.sources.is_empty() {
            return script;
        }

        // The rules read the frame itself, because a packet socket chooses its own metadata. They
        // match the source of IPv4, the sender of ARP, and all of IPv6.
        let sources: Vec<String> = self
            .sources
            .iter()
            .map(|source| format!("{:#x}", source.to_bits()))
            .collect();
        let sources = sources.join(", ");
        for device in devices {
            script += &format!(
                r#"table netdev peer-sources {{
    chain {device} {{
        type filter hook egress device "{device}" priority 0; policy drop;
        @ll,96,16 0x0800 @ll,208,32 {{ {sources} }} accept
        @ll,96,16 0x0806 @ll,224,32 {{ {sources} }} accept
        @ll,96,16 0x86dd accept
    }}
}}
"#
            );
        }
        script
    }
}

/// Removes the redirect from the network namespace at `path`, if it has one. Any other namespace,
/// such as the node's own, stays as it is.
#[cfg(target_os = "linux")]
async fn remove_leftovers(path: &Path) -> io::Result<()> {
    let namespace = Namespace::open(path)?;
    if !routes_localnet(&namespace)? {
        return Ok(());
    }

    let tables = run_in(Some(&namespace), "nft", &["list", "tables"], "").await;
    if !tables.map_err(io::Error::other)?.contains("peer-dns") {
        return Ok(());
    }
    install(path, &Rules::default()).await
}

#[cfg(target_os = "linux")]
fn routes_localnet(namespace: &Namespace) -> io::Result<bool> {
    let value = namespace.run(|| fs::read_to_string(ROUTE_LOCALNET))?;
    Ok(value.trim() == "1")
}

/// Deletes the redirected flows that lead elsewhere than to `router`. A client that reuses its
/// socket, such as nginx, would otherwise keep the old translation for as long as it sends queries.
#[cfg(target_os = "linux")]
fn delete_outdated_flows(router: Option<Ipv4Addr>) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    for entry in conntrack::list(&mut netlink, EntryFilter::All)? {
        if Some(*entry.backend_addr.ip()) != router {
            conntrack::delete(&mut netlink, &entry)?;
        }
    }
    Ok(())
}

/// Replaces the rules in the network namespace at `path`.
#[cfg(target_os = "linux")]
async fn install(path: &Path, rules: &Rules) -> io::Result<()> {
    let namespace = Namespace::open(path)?;
    let was_redirected = routes_localnet(&namespace)?;

    // The setting comes first, because a redirect without it drops all queries.
    let router = rules.redirect.map(|redirect| redirect.router);
    if router.is_some() {
        namespace.run(|| fs::write(ROUTE_LOCALNET, "1"))?;
    }
    let script = rules.dns_script(conntrack::MARK);
    let result = run_in(Some(&namespace), "nft", &["-f", "-"], &script).await;

    // A script that fails leaves the earlier rules in place.
    let is_redirected = if result.is_ok() {
        router.is_some()
    } else {
        was_redirected
    };
    if !is_redirected {
        namespace.run(|| fs::write(ROUTE_LOCALNET, "0"))?;
    }
    result.map_err(io::Error::other)?;

    if was_redirected && let Err(error) = namespace.run(|| delete_outdated_flows(router)) {
        tracing::debug!(%error, "cannot delete a container's outdated DNS flows");
    }

    let statistics = namespace.run(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
    let devices: Vec<&str> = statistics
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()))
        .filter(|name| {
            name.strip_prefix("eth")
                .is_some_and(|n| n.parse::<u32>().is_ok())
        })
        .collect();

    let script = rules.sources_script(&devices);
    if let Err(error) = run_in(Some(&namespace), "nft", &["-f", "-"], &script).await {
        tracing::debug!(%error, "cannot filter a container's source addresses");
    }
    Ok(())
}

/// Fails, because other systems have no network namespaces.
#[cfg(not(target_os = "linux"))]
async fn install(_: &Path, _: &Rules) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, because other systems have no network namespaces.
#[cfg(not(target_os = "linux"))]
async fn remove_leftovers(_: &Path) -> io::Result<()> {
    Ok(())
}
