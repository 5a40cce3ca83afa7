//! Warnings about the routes of a service that is created or updated.
//!
//! A route's *address* is its host and path.

use super::{address, by_address, is_from_stack_deploy};
use crate::features::https::{Provider, TlsRecords};
use crate::machinery::routing::moves_between;
use crate::state::cluster::SpecCache;
use crate::state::io::{Warning, WarningCode};
use peer_model::https::host::HostName;
use peer_model::ids::ServiceId;
use peer_model::spec::{ServiceSpec, TlsMode};
use peer_model::time::WallTime;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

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

        // The old tasks can serve the route if they already serve its target, or if the target has
        // *moved*: the requests then still go to their previous port.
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
        // An added certificate that is not served for `host` means that `host` is a wildcard whose
        // names have their own certificates.
        Provider::Custom if served.is_none() && records.has_added(host) => None,
        provider => provider.obstacle(),
    }
}
