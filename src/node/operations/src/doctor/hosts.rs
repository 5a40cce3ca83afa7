//! The checks of the routes' hosts: their DNS records, their HTTP port, redirect loops, and the DNS
//! hook.
//!
//! The checks run on a node, which may see other DNS records and firewalls than clients and the CA
//! do. All findings are therefore warnings.
//!
//! A *challenge* is a request like that with which an ACME CA validates a host. A correct response
//! shows that an address leads to the edge.
//!
//! Each step has a time limit and a limit on concurrency, and hosts with the same problem share a
//! finding. Neither the duration nor the size of the report grows with the number of hosts.
//!
//! The *DNS hook* is the operator's program that publishes the DNS records of ACME challenges.

mod addresses;
mod probe;
mod redirect_loop;
#[cfg(test)]
mod tests;
mod wording;

use addresses::find_problems;
use futures_util::StreamExt;
use peer_api_types::{Check, Finding};
use peer_core::Query;
use peer_core::view::NodeView;
use peer_model::https::host::HostName;
use peer_model::spec::TlsMode;
use probe::Fault;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tokio::sync::Semaphore;
use wording::findings;

/// Maximum number of concurrent lookups or connections.
const MAX_CONCURRENT: usize = 32;
/// Time limit for all lookups, for all connections and for all challenges.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the lookups of a list of routes, which each deploy waits for.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of addresses that are checked for one host.
const MAX_ADDRESSES: usize = 16;
/// The port to which a CA sends its challenges.
const PUBLIC_HTTP_PORT: u16 = 80;
/// The port on which a load balancer is expected to end TLS.
const PUBLIC_HTTPS_PORT: u16 = 443;

/// Limits the lookups of all requests together. A lookup occupies a thread even after its timeout.
static LOOKUPS: Semaphore = Semaphore::const_new(MAX_CONCURRENT);

/// What the checks need from the core.
#[derive(Default)]
pub(super) struct Edge {
    /// The hosts that have a route.
    hosts: BTreeSet<HostName>,
    /// The thumbprint in the challenge responses of each host whose challenges the nodes answer.
    thumbprints: BTreeMap<HostName, String>,
    node_addresses: BTreeSet<IpAddr>,
    http_port: u16,
}

impl Edge {
    pub fn capture(query: Query<'_>) -> Self {
        Self {
            hosts: query.route_hosts().into_keys().collect(),
            thumbprints: query.challenge_thumbprints(),
            node_addresses: node_addresses(&query.nodes()),
            http_port: query.edge_settings().http_port,
        }
    }

    /// Returns where plain HTTP requests to `ip` arrive. Another machine than a node is expected to
    /// forward the standard port.
    fn endpoint(&self, ip: IpAddr) -> SocketAddr {
        if self.node_addresses.contains(&ip) {
            SocketAddr::new(ip, self.http_port)
        } else {
            SocketAddr::new(ip, PUBLIC_HTTP_PORT)
        }
    }
}

/// Checks that the hosts resolve, and that their addresses lead to the edge.
pub(super) async fn check(edge: Edge) -> Vec<Finding> {
    let lookups = resolve_all(edge.hosts.clone(), STEP_TIMEOUT).await;
    let (loops, mut problems) = tokio::join!(
        find_redirect_loops(&edge, &lookups),
        find_problems(&edge, lookups.clone())
    );

    problems.extend(loops);
    findings(problems)
}

/// Returns the TCP ports that clients of the routes need.
pub(super) fn used_ports(query: Query<'_>) -> Vec<u16> {
    let modes = query.route_hosts();
    let settings = query.edge_settings();

    // `Off` is the lowest mode, so it is the maximum only if no route uses TLS.
    match modes.values().max() {
        None => Vec::new(),
        Some(TlsMode::Off) => vec![settings.http_port],
        Some(TlsMode::Custom | TlsMode::Auto) => settings.ports().to_vec(),
    }
}

/// Returns the addresses that the nodes advertise.
pub fn node_addresses(nodes: &[NodeView]) -> BTreeSet<IpAddr> {
    nodes
        .iter()
        .filter(|node| !node.spec.removed)
        .filter_map(|node| node.description.as_ref())
        .map(|description| description.addr.ip().to_canonical())
        .collect()
}

/// What is wrong with a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    /// Its HTTPS URL, at an address of another machine, redirects to itself.
    RedirectLoop(IpAddr),
    /// The name has no address.
    Unresolved,
    /// One of its addresses is no node's, and no challenge has shown that it leads to one.
    Elsewhere(IpAddr),
    /// A request to one of its addresses failed.
    Http(SocketAddr, Fault),
    /// A time limit ended before the host was checked.
    Unchecked,
}

/// The addresses of each host, or why there are none.
type Lookups = BTreeMap<HostName, Result<BTreeSet<IpAddr>, Problem>>;

/// Resolves the hosts. Returns a clause such as "does not resolve" for each host that does not
/// point only to `node_addresses`. Wildcards are not checked. It takes at most 2 s.
pub async fn check_dns(
    hosts: Vec<HostName>,
    node_addresses: BTreeSet<IpAddr>,
) -> BTreeMap<HostName, String> {
    let lookups = resolve_all(hosts.into_iter().collect(), LIST_TIMEOUT).await;

    let mut clauses = BTreeMap::new();
    for (host, lookup) in lookups {
        let problem = match lookup {
            Ok(addresses) => {
                let foreign = addresses.difference(&node_addresses).next();
                foreign.copied().map(Problem::Elsewhere)
            }
            Err(problem) => Some(problem),
        };
        if let Some(problem) = problem {
            clauses.insert(host, problem.describe());
        }
    }
    clauses
}

/// Requests each host through those of its addresses that belong to no node.
async fn find_redirect_loops(edge: &Edge, lookups: &Lookups) -> Problems {
    let mut jobs = Vec::new();
    for (host, lookup) in lookups {
        let Ok(addresses) = lookup else {
            continue;
        };

        for &ip in addresses.difference(&edge.node_addresses) {
            let host = host.clone();
            let endpoint = SocketAddr::new(ip, PUBLIC_HTTPS_PORT);
            jobs.push(async move {
                let loops = redirect_loop::exists(endpoint, &host).await;
                loops.then_some((ip, host))
            });
        }
    }

    let mut problems = Problems::new();
    for (ip, host) in run_bounded(jobs).await.into_iter().flatten() {
        problems
            .entry(Problem::RedirectLoop(ip))
            .or_default()
            .insert(host);
    }
    problems
}

/// Resolves the hosts except for wildcards, which need no DNS record of their own.
async fn resolve_all(mut hosts: BTreeSet<HostName>, timeout: Duration) -> Lookups {
    hosts.retain(|host| !host.is_wildcard());

    let mut lookups = Lookups::new();
    let mut jobs = Vec::new();
    for host in hosts {
        lookups.insert(host.clone(), Err(Problem::Unchecked));
        jobs.push(async move {
            let lookup = resolve(host.to_string()).await;
            (host, lookup)
        });
    }

    lookups.extend(run_within(timeout, jobs).await);
    lookups
}

async fn resolve(name: String) -> Result<BTreeSet<IpAddr>, Problem> {
    let permit = LOOKUPS.acquire().await.map_err(|_| Problem::Unchecked)?;
    let resolving = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        (name.as_str(), 0_u16).to_socket_addrs()
    });

    let result = resolving.await.map_err(|_| Problem::Unchecked)?;
    let addresses = result.map_err(|_| Problem::Unresolved)?;
    Ok(addresses
        .map(|address| address.ip().to_canonical())
        .take(MAX_ADDRESSES)
        .collect())
}

/// Runs a few jobs at a time, and returns the results of those that end within the time limit.
pub(super) async fn run_bounded<F: Future>(jobs: Vec<F>) -> Vec<F::Output> {
    run_within(STEP_TIMEOUT, jobs).await
}

async fn run_within<F: Future>(timeout: Duration, jobs: Vec<F>) -> Vec<F::Output> {
    futures_util::stream::iter(jobs)
        .buffer_unordered(MAX_CONCURRENT)
        .take_until(tokio::time::sleep(timeout))
        .collect()
        .await
}

/// The hosts that have each problem.
type Problems = BTreeMap<Problem, BTreeSet<HostName>>;

/// Checks that this node could run the DNS hook at `path` if it became the leader.
pub(super) async fn check_hook(path: &str) -> Option<Finding> {
    let defect = match tokio::fs::metadata(path).await {
        Ok(file) if file.is_file() && file.permissions().mode() & 0o111 != 0 => return None,
        Ok(_) => "is not an executable file".to_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => "is missing".to_owned(),
        Err(error) => format!("cannot be read ({error})"),
    };

    Some(Finding::warning(
        Check::Routes,
        format!(
            "the DNS hook {path} {defect}, so wildcards, and hosts whose port 80 the CA cannot \
             reach, get no certificate while this node is the leader"
        ),
        "install the hook on every full node, and make it executable with `chmod +x`",
    ))
}
