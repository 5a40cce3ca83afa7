//! Validation of HTTP routes and of the settings of the edge.
//!
//! The *edge* consists of every node's listeners on the HTTP port and the HTTPS port. They are open
//! while the cluster has a route.
//!
//! # Invariants
//!
//! - A host and a path belong to one service, or to several of one stack. Docker's CLI writes the
//!   services of a stack in any order, so a route that moves may be added before it is removed.
//!   Only an update may do that, because that CLI prints no warning for a service that it creates.
//!   `peer stack deploy` checks its files itself, so it may also create one, and gets no warning.
//! - While the cluster has a route, no service publishes a TCP port of the edge, in any mode.
//!
//! An unchecked rollback (see [`crate::services::migration`]) can have broken both. The route table
//! then selects a winner, and a condition reports it. A service is checked only for what it adds,
//! so that it remains updatable in that state.

use crate::cluster::{Changes, ClusterState, SpecCache, StoreExt};
use crate::command::definition::Definition;
use crate::command::write::ValidatedWrite;
use crate::https::{Provider, TlsRecords};
use crate::io::{EdgeError, RequestError, Warning, WarningCode};
use crate::ports::published::{publishes_tcp, tcp_publishers};
use crate::routing::moves_between;
use peer_model::https::edge::{EdgeSettings, EdgeSettingsChange};
use peer_model::https::host::HostName;
use peer_model::ids::ServiceId;
use peer_model::limits::MAX_CLUSTER_ROUTES;
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::spec::{PublishedPort, Route, RouteAction, ServiceSpec, TlsMode};
use peer_model::time::WallTime;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The length of the longest loop of redirects that is detected. It bounds the time of the check.
const MAX_LOOP_ROUTES: usize = 20;
/// The label in which `peer stack deploy` records its timestamp. See `peer_compose`.
const DEPLOY_STAMP_LABEL: &str = "com.peer.stack.deployed";

/// The new state of one service, which may not exist yet, beside the cluster's records.
pub struct RouteCheck<'a> {
    /// The service.
    pub id: ServiceId,
    /// Its new spec.
    pub spec: &'a ServiceSpec,
    /// The ports of `spec`, with their numbers.
    pub ports: &'a [PublishedPort],
    /// The records before the change.
    pub store: &'a Store,
    /// The specs of those records.
    pub specs: &'a SpecCache,
}

/// Routes by their host and path.
type RoutesByAddress<'a> = BTreeMap<(&'a HostName, &'a str), &'a Route>;

fn address(route: &Route) -> (&HostName, &str) {
    (&route.host, route.path.as_str())
}

fn by_address<'a>(routes: impl IntoIterator<Item = &'a Route>) -> RoutesByAddress<'a> {
    let routes = routes.into_iter();
    routes.map(|route| (address(route), route)).collect()
}

impl<'a> RouteCheck<'a> {
    /// Rejects routes and ports that conflict with each other, or with those of other services.
    pub fn run(&self) -> Result<(), EdgeError> {
        let added = self.added_routes();
        if !added.is_empty() {
            self.check_addresses(&added)?;
            self.check_total()?;
        }
        self.check_redirects()?;

        for port in self.store.edge_settings().ports() {
            if publishes_tcp(self.ports, port) {
                self.check_published_edge_port(port)?;
            }
            if !added.is_empty() {
                check_unpublished(port, Some(self.id), self.store)?;
            }
        }
        Ok(())
    }

    fn old_routes(&self) -> &'a [Route] {
        match self.store.service(self.id) {
            Some(service) => self.specs.routes(service),
            None => &[],
        }
    }

    /// Returns the routes whose host and path the service does not have yet.
    fn added_routes(&self) -> RoutesByAddress<'a> {
        let mut added = by_address(&self.spec.routes);

        for old in self.old_routes() {
            added.remove(&address(old));
        }
        added
    }

    /// Returns the redirects that the service does not have yet, or has with another destination.
    fn added_redirects(&self) -> RoutesByAddress<'a> {
        let old = by_address(self.old_routes());

        let mut added = RoutesByAddress::new();
        for route in &self.spec.routes {
            let old_action = old.get(&address(route)).map(|old| &old.action);
            if route.proxy().is_none() && old_action != Some(&route.action) {
                added.insert(address(route), route);
            }
        }
        added
    }

    fn routes_of_others(&self) -> impl Iterator<Item = (&'a Service, &'a Route)> + use<'a> {
        let id = self.id;
        let routes = self.specs.all_routes(self.store);
        routes.filter(move |(service, _)| service.id != id)
    }

    fn check_addresses(&self, added: &RoutesByAddress<'a>) -> Result<(), EdgeError> {
        for (owner, other) in self.routes_of_others() {
            if let Some(route) = added.get(&address(other))
                && !self.may_share_route_with(owner)
            {
                return Err(EdgeError::RouteInUse {
                    field: format!("Labels.{}", route.label_key()),
                    address: route.address().to_string(),
                    service: owner.name.clone(),
                });
            }
        }
        Ok(())
    }

    fn may_share_route_with(&self, other: &Service) -> bool {
        let is_new = self.store.service(self.id).is_none();
        if is_new && !is_from_stack_deploy(self.id, self.spec, self.store, self.specs) {
            return false;
        }

        let spec = self.specs.get(other.current);
        spec.is_some_and(|other| self.spec.is_in_stack_of(other))
    }

    fn check_total(&self) -> Result<(), EdgeError> {
        let total = self.routes_of_others().count() + self.spec.routes.len();
        if total > MAX_CLUSTER_ROUTES {
            return Err(EdgeError::TooManyRoutes(total));
        }
        Ok(())
    }

    /// Rejects a new redirect that is part of a loop.
    fn check_redirects(&self) -> Result<(), EdgeError> {
        let added = self.added_redirects();
        if added.is_empty() {
            return Ok(());
        }

        let others = self.routes_of_others().map(|(_, route)| route);
        let mut routes = by_address(others);
        routes.extend(by_address(&self.spec.routes));

        // A loop shows only from the route with its longest path, which may be an old one.
        for &start in routes.values() {
            let Some(chain) = redirect_loop(start, &routes) else {
                continue;
            };

            if let Some(own) = chain.iter().find_map(|&route| added.get(&address(route))) {
                let addresses = chain.iter().map(|route| route.address().to_string());
                return Err(EdgeError::RedirectLoop {
                    field: format!("Labels.{}", own.label_key()),
                    chain: addresses.collect::<Vec<_>>().join(" -> "),
                });
            }
        }
        Ok(())
    }

    /// Rejects the service's publication of the edge's `port` if the cluster would have a route.
    fn check_published_edge_port(&self, port: u16) -> Result<(), EdgeError> {
        let needed_by = |service: &str| EdgeError::PortNeededByRoutes {
            port,
            service: service.to_owned(),
        };
        if !self.spec.routes.is_empty() {
            return Err(needed_by(&self.spec.name));
        }

        if let Some(service) = self.store.service(self.id)
            && publishes_tcp(&service.ports, port)
        {
            return Ok(());
        }

        match self.routes_of_others().next() {
            Some((other, _)) => Err(needed_by(&other.name)),
            None => Ok(()),
        }
    }
}

/// Follows the redirects of a request for the address of `start`. If they lead back to `start`,
/// returns the routes on the way, with `start` at both ends.
fn redirect_loop<'a>(start: &'a Route, routes: &RoutesByAddress<'a>) -> Option<Vec<&'a Route>> {
    let mut chain = vec![start];
    let mut current = start;

    for _ in 0..MAX_LOOP_ROUTES {
        let RouteAction::Redirect(host) = &current.action else {
            return None;
        };
        current = exact_host_route(host, &start.path, routes)?;
        chain.push(current);

        if address(current) == address(start) {
            return Some(chain);
        }
    }
    None
}

/// Returns the route of exactly this host that has the longest prefix of `path`.
///
/// Wildcards are left out. `*.example.com` may redirect to `www.example.com`, whose own route a
/// stack's deploy creates later.
fn exact_host_route<'a>(
    host: &'a HostName,
    path: &'a str,
    routes: &RoutesByAddress<'a>,
) -> Option<&'a Route> {
    let mut prefix = path;
    while let Some((parent, _)) = prefix.rsplit_once('/') {
        if let Some(&route) = routes.get(&(host, prefix)) {
            return Some(route);
        }
        prefix = parent;
    }

    routes.get(&(host, "/")).copied()
}

/// Fails if a service other than `own` publishes the TCP port `port`.
fn check_unpublished(port: u16, own: Option<ServiceId>, store: &Store) -> Result<(), EdgeError> {
    let mut publishers = tcp_publishers(port, store);
    match publishers.find(|service| Some(service.id) != own) {
        Some(service) => Err(EdgeError::PortPublished {
            port,
            service: service.name.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns true if `peer stack deploy` writes `spec` to the service `id`. That command refuses
/// files that would leave a route with two services, so a route that it shares is moving.
///
/// Other commands keep the timestamp of the last deploy, or remove it.
fn is_from_stack_deploy(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> bool {
    let Some(stamp) = spec.labels.get(DEPLOY_STAMP_LABEL) else {
        return false;
    };
    let Some(service) = store.service(id) else {
        return true;
    };

    let old = specs.get(service.current);
    old.is_some_and(|old| old.labels.get(DEPLOY_STAMP_LABEL) != Some(stamp))
}

/// Returns a warning if another service than `id` has the host and the path of a route of `spec`.
pub fn shared_route_warning(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> Option<Warning> {
    let own: BTreeSet<_> = spec.routes.iter().map(address).collect();
    if own.is_empty() || is_from_stack_deploy(id, spec, store, specs) {
        return None;
    }

    let (other, route) = specs
        .all_routes(store)
        .find(|(service, route)| service.id != id && own.contains(&address(route)))?;

    let text = format!(
        "service {} also has the route for {}: the older of the two services gets the requests \
         until the route is removed from one",
        other.name,
        route.address()
    );
    Some(Warning::new(WarningCode::General, text))
}

/// Returns a warning if an update replaces the tasks, and also changes a route in a way that
/// applies to the old tasks at once.
pub fn changed_target_warning(old: &ServiceSpec, new: &ServiceSpec) -> Option<Warning> {
    if old.task.container == new.task.container {
        return None;
    }

    let old_routes = by_address(&old.routes);
    let old_targets = old.route_targets();
    let moves = moves_between(&old.routes, &new.routes);

    for route in &new.routes {
        let old_proxy = old_routes.get(&address(route)).and_then(|old| old.proxy());
        let Some((old_proxy, proxy)) = old_proxy.zip(route.proxy()) else {
            continue;
        };

        let is_port_served =
            old_targets.contains(&proxy.target) || moves.iter().any(|each| each.to == proxy.target);
        if is_port_served && proxy.options.protocol == old_proxy.options.protocol {
            continue;
        }

        let text = format!(
            "the route for {} changes at once, so the old tasks may fail its requests: to avoid a \
             gap, first deploy a release that serves both the old and the new route",
            route.address()
        );
        return Some(Warning::new(WarningCode::General, text));
    }

    None
}

/// Returns one warning for each reason why hosts of the service `id` get no certificate.
pub fn certificate_warnings(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
    now: WallTime,
) -> Vec<Warning> {
    let hosts = tls_hosts(id, spec, store, specs);
    if hosts.is_empty() {
        return Vec::new();
    }

    let records = TlsRecords::new(store, now);
    let mut hosts_by_obstacle: BTreeMap<&str, Vec<&HostName>> = BTreeMap::new();
    for (host, mode) in hosts {
        if let Some(obstacle) = certificate_obstacle(host, mode, &records) {
            hosts_by_obstacle.entry(obstacle).or_default().push(host);
        }
    }

    let mut warnings = Vec::new();
    for (obstacle, hosts) in hosts_by_obstacle {
        let others = match hosts.len() - 1 {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        let text = format!(
            "{}{others} gets no certificate, because {obstacle}",
            hosts[0]
        );
        warnings.push(Warning::new(WarningCode::General, text));
    }
    warnings
}

/// Returns the hosts that `spec` serves with TLS, with the strongest mode among all their routes.
fn tls_hosts<'a>(
    id: ServiceId,
    spec: &'a ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> BTreeMap<&'a HostName, TlsMode> {
    let mut hosts = BTreeMap::new();
    for route in spec.routes.iter().filter(|route| route.tls != TlsMode::Off) {
        let mode = hosts.entry(&route.host).or_insert(route.tls);
        *mode = route.tls.max(*mode);
    }
    if hosts.is_empty() {
        return hosts;
    }

    for (service, route) in specs.all_routes(store) {
        if service.id != id
            && let Some(mode) = hosts.get_mut::<HostName>(&route.host)
        {
            *mode = route.tls.max(*mode);
        }
    }
    hosts
}

/// Returns why a host has no valid certificate and gets none, and what to do.
fn certificate_obstacle(
    host: &HostName,
    mode: TlsMode,
    records: &TlsRecords<'_>,
) -> Option<&'static str> {
    let served = records.served(host);
    if served.is_some_and(|certificate| certificate.is_valid(records.now)) {
        return None;
    }

    match records.provider(host, mode) {
        // The names below this wildcard have their own certificates.
        Provider::Custom if served.is_none() && records.has_added(host) => None,
        provider => provider.obstacle(),
    }
}

/// Defines a change of the edge's settings.
pub fn define_update_settings(change: &EdgeSettingsChange) -> Definition<'_> {
    Definition::new("cluster.update-edge", move |context| {
        update_settings(change.clone(), context.earlier, context.cluster)
    })
    .batchable()
}

/// Validates a change of the edge's settings. `earlier` are the changes of the same batch.
fn update_settings(
    change: EdgeSettingsChange,
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let ClusterState { store, specs, .. } = cluster;
    let old = settings_after(earlier, store);
    let old_ports = old.ports();
    let new = change.apply_to(old).map_err(EdgeError::from)?;

    let has_routes = specs.all_routes(store).next().is_some();
    for port in new.ports() {
        if has_routes && !old_ports.contains(&port) {
            check_unpublished(port, None, store)?;
        }
    }

    let value = Value::EdgeSettings(new);
    Ok(ValidatedWrite::put(cluster.id, Key::EdgeSettings, value))
}

/// Returns the settings as they are after the changes `earlier`.
fn settings_after(earlier: &Changes, store: &Store) -> EdgeSettings {
    for (_, value) in earlier {
        if let Some(Value::EdgeSettings(settings)) = value {
            return settings.clone();
        }
    }

    store.edge_settings()
}
