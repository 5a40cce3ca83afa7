//! The routes of each host, and the rule that selects one for a request.
//!
//! Each route is its service's *claim* on a host and a path.
//!
//! Invariant: a host and a path lead to one service. The leader refuses a second claim, but a
//! service rollback in the old format version 1 can restore one. The oldest service then wins.

use crate::{Frontend, RouteTable, RouteTarget, ServicePorts};
use imbl::OrdMap;
use peer_model::https::host::{HostName, parent_domain};
use peer_model::https::url_path::strip_path_prefix;
use peer_model::ids::ServiceId;
use peer_model::spec::Route;
use peer_model::time::WallTime;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A route and its service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedRoute {
    /// The service that has the route.
    pub service: ServiceId,
    /// That service's name, for metrics and logs.
    pub service_name: String,
    /// The route.
    pub route: Route,
    /// The destination of the route's `forward-auth`.
    pub auth_target: Option<RouteTarget>,
    /// True if any route of the service has a login. The service may then believe the headers with
    /// a user's identity, whichever route a request takes.
    pub trusts_identity: bool,
}

impl ServedRoute {
    /// Returns the key of the route's backends, or `None` for a redirect.
    pub fn frontend(&self) -> Option<Frontend> {
        RouteTarget::of(self.service, &self.route).map(Frontend::Route)
    }
}

/// The routes of one host, longest path first. It is never empty.
type HostRoutes = Arc<[Arc<ServedRoute>]>;

/// The routes that are in effect, by host. A lookup allocates nothing, and its time is logarithmic
/// in the number of hosts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Hosts {
    exact: OrdMap<String, HostRoutes>,
    /// The keys are the names after `*.`.
    wildcards: OrdMap<String, HostRoutes>,
}

impl Hosts {
    /// Returns true if there is no route.
    pub fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.wildcards.is_empty()
    }

    /// Iterates over all routes.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ServedRoute>> {
        let hosts = self.exact.values().chain(self.wildcards.values());
        hosts.flat_map(|routes| routes.iter())
    }

    /// Iterates over the routes that apply to `host`, best first: those of the exact name before
    /// those of its wildcard, and then by the length of the path.
    ///
    /// `host` must be in lowercase, without a port and without a trailing dot.
    pub fn routes_of<'a>(
        &'a self,
        host: &str,
    ) -> impl Iterator<Item = &'a Arc<ServedRoute>> + use<'a> {
        let exact = self.exact.get(host);
        let wildcard = parent_domain(host).and_then(|parent| self.wildcards.get(parent));

        let hosts = exact.into_iter().chain(wildcard);
        hosts.flat_map(|routes| routes.iter())
    }

    /// Returns the best route of `host` that matches `path`. See [`Hosts::routes_of`].
    ///
    /// `path` must be the result of [`peer_model::https::url_path::normalize_path`].
    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<ServedRoute>> {
        self.routes_of(host)
            .find(|served| strip_path_prefix(path, &served.route.path).is_some())
    }

    /// Returns the route in effect that has the same host and path as `route`.
    pub fn owner_of(&self, route: &Route) -> Option<&Arc<ServedRoute>> {
        let routes = match route.host.wildcard_base() {
            Some(base) => self.wildcards.get(base),
            None => self.exact.get(route.host.as_str()),
        };

        routes?
            .iter()
            .find(|served| served.route.path == route.path)
    }

    /// Replaces the routes of `host`.
    fn set(&mut self, host: &HostName, routes: Vec<Arc<ServedRoute>>) {
        let (map, key) = match host.wildcard_base() {
            Some(base) => (&mut self.wildcards, base),
            None => (&mut self.exact, host.as_str()),
        };

        if routes.is_empty() {
            map.remove(key);
        } else {
            map.insert(key.to_owned(), routes.into());
        }
    }
}

/// A service's request for a host and a path.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Claim {
    /// When the service was created.
    created: WallTime,
    served: Arc<ServedRoute>,
}

impl Claim {
    fn host(&self) -> &HostName {
        &self.served.route.host
    }

    fn path(&self) -> &str {
        &self.served.route.path
    }
}

/// The routes of all services, including those that have lost a conflict. No entry is empty.
#[derive(Debug, Default)]
pub(crate) struct HostClaims {
    by_service: BTreeMap<ServiceId, Vec<Claim>>,
    by_host: BTreeMap<HostName, Vec<Claim>>,
}

impl HostClaims {
    /// Replaces the routes of `service`. Returns true if the table may have changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        table: &mut Arc<RouteTable>,
    ) -> bool {
        let old = self.by_service.remove(&service).unwrap_or_default();
        let new = claims_of(service, published);

        let has_changed = old != new;
        if has_changed {
            self.replace(service, &old, &new, &mut Arc::make_mut(table).hosts);
        }

        if !new.is_empty() {
            self.by_service.insert(service, new);
        }
        has_changed
    }

    /// Replaces the `old` claims of `service`, and recomputes the hosts that are involved.
    fn replace(&mut self, service: ServiceId, old: &[Claim], new: &[Claim], hosts: &mut Hosts) {
        let affected: BTreeSet<&HostName> = old.iter().chain(new).map(Claim::host).collect();

        for &host in &affected {
            if let Some(claims) = self.by_host.get_mut(host) {
                claims.retain(|claim| claim.served.service != service);
            }
        }
        for claim in new {
            let claims = self.by_host.entry(claim.host().clone()).or_default();
            claims.push(claim.clone());
        }

        for host in affected {
            let claims = self.by_host.get(host).map_or(&[][..], Vec::as_slice);
            let routes = winners(claims);
            if routes.is_empty() {
                self.by_host.remove(host);
            }
            hosts.set(host, routes);
        }
    }

    /// Returns true if no state of any service remains.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.by_service.is_empty() && self.by_host.is_empty()
    }
}

fn claims_of(service: ServiceId, published: &ServicePorts<'_>) -> Vec<Claim> {
    let trusts_identity = published.routes.iter().any(|it| it.rules.has_login());
    let auth_target = |route: &Route| {
        let auth = route.rules.forward_auth.as_ref()?;
        let id = published.auth_services.get(auth.service.as_str())?;
        Some(RouteTarget::for_auth(*id, auth.port))
    };

    let claim = |route: &Route| Claim {
        created: published.created,
        served: Arc::new(ServedRoute {
            service,
            service_name: published.name.to_owned(),
            route: route.clone(),
            auth_target: auth_target(route),
            trusts_identity,
        }),
    };
    published.routes.iter().map(claim).collect()
}

/// Returns the oldest claim for each path, longest path first.
fn winners(claims: &[Claim]) -> Vec<Arc<ServedRoute>> {
    let mut ranked: Vec<&Claim> = claims.iter().collect();
    ranked.sort_by_key(|claim| (claim.created, claim.served.service));

    // The sort is stable, so the oldest claim stays the first of its path.
    ranked.sort_by_key(|&claim| (Reverse(claim.path().len()), claim.path()));

    let rivals = ranked.chunk_by(|first, later| first.path() == later.path());
    rivals.map(winner).collect()
}

/// Returns the first of the claims for one path. It gets the rules of a later one that keep more
/// out. A route that moves to another service is thus guarded from the start of the move.
fn winner(rivals: &[&Claim]) -> Arc<ServedRoute> {
    let oldest = &rivals[0].served;
    // The last maximum wins, so the reversal prefers the oldest claim.
    let guarded = rivals
        .iter()
        .rev()
        .max_by_key(|it| it.served.route.rules.protection());
    let Some(guarded) = guarded.filter(|it| it.served.service != oldest.service) else {
        return oldest.clone();
    };

    let mut served = ServedRoute::clone(oldest);
    served.route.rules = guarded.served.route.rules.clone();
    served.auth_target = guarded.served.auth_target;
    served.trusts_identity |= guarded.served.trusts_identity;
    Arc::new(served)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moving_route_has_the_guards_of_its_new_service() {
        let claim = |number: u64, options: &str| Claim {
            created: WallTime(number),
            served: Arc::new(ServedRoute {
                service: ServiceId::from_u128(number.into()),
                service_name: number.to_string(),
                route: Route::parse(&format!("host=a.test,target=1,{options}")).unwrap(),
                auth_target: None,
                trusts_identity: false,
            }),
        };

        let served = winners(&[claim(2, "basic-auth=users"), claim(1, "")]).remove(0);

        assert_eq!(served.service_name, "1");
        assert_eq!(served.route.rules.basic_auth.as_deref(), Some("users"));
    }
}
