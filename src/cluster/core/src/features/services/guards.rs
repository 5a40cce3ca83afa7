//! The restrictions of routes and ports that a rollback must keep.
//!
//! Invariant: a request that a login or a list of networks refuses before a rollback is refused
//! after it too. Only an update can lift such a restriction.

use crate::features::https::commands::rules::overrides;
use crate::state::cluster::SpecCache;
use crate::state::cluster::references::split_suffix;
use peer_model::services::Service;
use peer_model::spec::{PortLabel, PortOptions, Route, RouteRules, ServiceSpec, admits_more};
use peer_store::Store;
use std::collections::BTreeSet;

/// A service label that keeps a restriction in force.
pub struct KeptGuard {
    /// What it restricts, such as `port 5432`.
    pub subject: String,
    pub key: String,
    pub value: String,
    /// The container's port behind a route. To publish it would bypass the restriction.
    pub route_target: Option<u16>,
}

impl KeptGuard {
    fn of_route(route: &Route) -> Self {
        Self {
            subject: format!("the route for {}", route.address()),
            key: route.label_key(),
            value: route.to_string(),
            route_target: route.proxy().map(|proxy| proxy.target),
        }
    }
}

/// Returns the labels that `earlier` needs so that its return widens no access. `service` has its
/// name, unless that was removed. `displaced` are the services that were just removed in its favor.
pub fn kept_guards(
    service: Option<&Service>,
    earlier: &ServiceSpec,
    displaced: &[ServiceSpec],
    store: &Store,
    specs: &SpecCache,
) -> Vec<KeptGuard> {
    let current = service.and_then(|service| specs.get(service.current));
    let replaced = Vec::from_iter(current.map(AsRef::as_ref).into_iter().chain(displaced));

    let mut in_force = Vec::from_iter(specs.all_routes(store).map(|(_, route)| route));
    in_force.extend(displaced.iter().flat_map(|spec| &spec.routes));

    let mut guards = tightened_routes(&earlier.routes, &in_force, &replaced);
    if let Some(service) = service {
        guards.extend(needed_routes(service, &earlier.routes, store, specs));
    }
    for spec in replaced {
        guards.extend(tightened_ports(spec, earlier));
    }
    guards
}

/// Returns the addresses of those routes of `earlier` whose secret with users has another version now.
pub fn routes_with_newer_users(
    earlier: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> Vec<String> {
    let mut addresses = Vec::new();

    for route in &earlier.routes {
        let in_force = specs.all_routes(store).map(|(_, route)| route);
        let current = receiver_of(route, in_force).and_then(|it| it.rules.basic_auth.as_ref());

        if let (Some(old), Some(new)) = (&route.rules.basic_auth, current)
            && old != new
            && split_suffix(old).0 == split_suffix(new).0
        {
            addresses.push(route.address().to_string());
        }
    }
    addresses
}

/// Returns a restriction of one of the specs `before` that `spec` lacks at the same address or port.
pub fn lifted_guard(spec: &ServiceSpec, before: &[ServiceSpec]) -> Option<KeptGuard> {
    let in_force = Vec::from_iter(before.iter().flat_map(|other| &other.routes));
    let mut guards = tightened_routes(&spec.routes, &in_force, &[]);

    let numbers = BTreeSet::from_iter(spec.ports.iter().map(|port| port.published));
    for other in before {
        let mut ports = other.ports.iter();
        if ports.any(|port| port.published != 0 && numbers.contains(&port.published)) {
            guards.extend(tightened_ports(other, spec));
        }
    }
    guards.into_iter().next()
}

/// Returns those of the returning `routes` that lack a restriction, each with that restriction. It is
/// that of the route `in_force` which now gets their requests, or of their own label in one of the
/// `replaced` specs, if that has moved to another address.
fn tightened_routes(
    routes: &[Route],
    in_force: &[&Route],
    replaced: &[&ServiceSpec],
) -> Vec<KeptGuard> {
    let mut moved = Vec::from_iter(replaced.iter().flat_map(|spec| &spec.routes));
    moved.retain(|other| routes.iter().all(|it| it.address() != other.address()));

    let mut guards = Vec::new();
    for route in routes.iter().filter(|route| route.proxy().is_some()) {
        let receiver = receiver_of(route, in_force.iter().copied());
        let own = moved.iter().copied().filter(|it| it.name == route.name);

        let mut rules = route.rules.clone();
        for current in own.chain(receiver) {
            rules = tighten(&rules, &current.rules);
        }
        if rules != route.rules {
            let route = Route {
                rules,
                ..route.clone()
            };
            guards.push(KeptGuard::of_route(&route));
        }
    }
    guards
}

/// Returns the routes of `service` that must stay when it gets the routes `remaining`, because a
/// route with fewer restrictions would get their requests.
pub fn needed_routes(
    service: &Service,
    remaining: &[Route],
    store: &Store,
    specs: &SpecCache,
) -> Vec<KeptGuard> {
    let mut guards = Vec::new();

    for route in specs.routes(service) {
        if remaining.iter().any(|it| it.address() == route.address()) {
            continue;
        }

        let others = specs.all_routes(store);
        let others = others.filter(|(other, _)| other.id != service.id);
        let after = others.map(|(_, route)| route).chain(remaining);
        let Some(next) = receiver_of(route, after).filter(|next| next.proxy().is_some()) else {
            continue;
        };

        if tighten(&next.rules, &route.rules) != next.rules {
            // A remaining route for another address may have this one's name.
            let mut route = route.clone();
            if remaining.iter().any(|other| other.name == route.name) {
                route.name = route.address().to_string();
            }
            guards.push(KeptGuard::of_route(&route));
        }
    }
    guards
}

/// Returns the one of `routes` that gets the requests for the address of `route`: an exact host
/// comes before a wildcard, and a long path before a short one.
fn receiver_of<'a>(route: &Route, routes: impl Iterator<Item = &'a Route>) -> Option<&'a Route> {
    let candidates = routes.filter(|other| overrides(route, other));
    candidates.max_by_key(|other| {
        let is_exact = other.host == route.host;
        (is_exact, other.path.len(), other.rules.protection())
    })
}

/// Returns `rules`, changed so that they refuse every request that `current` refuses.
fn tighten(rules: &RouteRules, current: &RouteRules) -> RouteRules {
    let mut result = rules.clone();

    // A route always uses the newest version of its users.
    let users_of = |rules: &RouteRules| Some(split_suffix(rules.basic_auth.as_ref()?).0.to_owned());
    if current.basic_auth.is_some() && users_of(rules) != users_of(current) {
        result.basic_auth.clone_from(&current.basic_auth);
    }
    if current.forward_auth.is_some() {
        result.forward_auth.clone_from(&current.forward_auth);

        // A client could send any header that the approval does not replace.
        for header in &current.auth_headers {
            if !result.auth_headers.contains(header) {
                result.auth_headers.push(header.clone());
            }
        }
    }
    if admits_more(&rules.allow, &current.allow) {
        result.allow.clone_from(&current.allow);
    }
    result
}

/// Returns the labels of the ports that both specs publish, and that `current` restricts further.
fn tightened_ports(current: &ServiceSpec, earlier: &ServiceSpec) -> Vec<KeptGuard> {
    let mut guards = Vec::new();

    for port in &earlier.ports {
        // A port of the container can have moved to another number.
        let ports = current.ports.iter();
        let mut ports = ports.filter(|other| other.protocol == port.protocol);
        let same_number = ports
            .clone()
            .find(|other| other.published == port.published && port.published != 0);
        let Some(other) = same_number.or_else(|| ports.find(|it| it.target == port.target)) else {
            continue;
        };
        let access = current.port_access(other);

        let mut label = PortLabel::from_labels(&earlier.labels, port.published, port.target);
        let before = label.access.clone();
        if admits_more(&before.listen, &access.listen) {
            label.access.listen = access.listen;
        }
        if admits_more(&before.allow, &access.allow) {
            label.access.allow = access.allow;
        }

        if label.access != before {
            let number = match port.published {
                0 => port.target,
                number => number,
            };
            guards.push(KeptGuard {
                subject: format!("port {number}"),
                key: PortOptions::label_key(port.published, port.target),
                value: label.to_string(),
                route_target: None,
            });
        }
    }
    guards
}
