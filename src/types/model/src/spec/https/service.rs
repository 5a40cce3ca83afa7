//! The routes of one service, and the checks that concern all of them.

use super::{Route, RouteFile};
use crate::limits::{MAX_ROUTE_TARGETS, MAX_ROUTES_PER_SERVICE};
use crate::spec::{Protocol, ServiceSpec, SpecError};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the routes in the labels of `spec`, ordered by name. Fails if one is invalid, or if the
/// service cannot serve it.
pub(in crate::spec) fn parse_routes(spec: &ServiceSpec) -> Result<Vec<Route>, SpecError> {
    let mut routes = Vec::new();
    let mut keys_by_address = BTreeMap::new();
    let mut targets = BTreeSet::new();

    for (key, value) in &spec.labels {
        let refuse = |reason: String| SpecError::in_label(key, reason);
        let parsed = Route::from_label(key, value).map_err(|error| refuse(error.to_string()))?;
        let Some(route) = parsed else {
            continue;
        };

        if let Some(obstacle) = route_obstacle(&route, spec) {
            return Err(refuse(obstacle.to_owned()));
        }
        if let Some(other) = keys_by_address.insert(route.address(), key) {
            return Err(refuse(format!(
                "the label {other} has a route for {} too: remove one of them",
                route.address()
            )));
        }

        targets.extend(route.proxy().map(|proxy| proxy.target));
        if targets.len() > MAX_ROUTE_TARGETS {
            return Err(refuse(format!(
                "the service's routes have more than the {MAX_ROUTE_TARGETS} targets allowed"
            )));
        }

        routes.push(route);
        if routes.len() > MAX_ROUTES_PER_SERVICE {
            return Err(refuse(format!(
                "the service has more than the {MAX_ROUTES_PER_SERVICE} routes allowed: \
                 use a wildcard host, or several services"
            )));
        }
    }

    for route in routes.iter().filter(|route| route.rules.is_guarded()) {
        if let Some(bypass) = find_bypass(route, &routes, spec) {
            return Err(SpecError::in_label(&route.label_key(), bypass));
        }
    }
    Ok(routes)
}

/// Describes another way to the requests that the rules of `guarded` refuse, if there is one.
fn find_bypass(guarded: &Route, routes: &[Route], spec: &ServiceSpec) -> Option<String> {
    let proxy = guarded.proxy()?;
    let target = proxy.target;

    let mut ports = spec.ports.iter();
    if ports.any(|port| port.protocol == Protocol::Tcp && port.target == target) {
        return Some(format!(
            "the service also publishes the container's port {target}, where this route's rules do \
             not apply: remove that published port"
        ));
    }

    for other in routes
        .iter()
        .filter(|it| it.rules.protection() < guarded.rules.protection())
    {
        let Some(other_proxy) = other.proxy().filter(|it| it.target == target) else {
            continue;
        };

        // A route that strips its path leads to every path of the container.
        let shares_paths = match other.path.as_str() {
            "/" => proxy.strip_path,
            _ => other_proxy.strip_path,
        };
        let is_open_preview = other_proxy.options.preview && !proxy.options.preview;

        if is_open_preview || (shares_paths && other.host == guarded.host) {
            return Some(format!(
                "the route for {} reaches the same paths of the container without this route's \
                 rules: repeat them there",
                other.address()
            ));
        }
    }
    None
}

/// Returns why the service cannot have `route`, or `None` if it can.
///
/// The endpoint mode does not matter, because the edge connects to tasks and not to a virtual IP.
fn route_obstacle(route: &Route, spec: &ServiceSpec) -> Option<&'static str> {
    if spec.mode.is_job() {
        return Some("a job ends, so it cannot serve a route: use a replicated or global service");
    }
    if route.proxy().is_some() && spec.task.container.host_network {
        return Some("a route cannot reach a container on the host network: use another network");
    }
    None
}

impl ServiceSpec {
    /// Returns the container's ports to which the routes forward requests.
    pub fn route_targets(&self) -> BTreeSet<u16> {
        let proxies = self.routes.iter().filter_map(Route::proxy);
        proxies.map(|proxy| proxy.target).collect()
    }

    /// Iterates over the secrets and configs that the rules of the routes need.
    pub fn route_files(&self) -> impl Iterator<Item = RouteFile> {
        self.routes.iter().flat_map(|route| route.rules.files())
    }

    /// Returns true if a route forwards requests to the tasks.
    pub fn has_route_target(&self) -> bool {
        self.routes.iter().any(|route| route.proxy().is_some())
    }
}
