//! Detection of loops among the routes that redirect to another host.

use super::{RouteCheck, RoutesByAddress, address, by_address};
use crate::state::io::EdgeError;
use peer_model::https::host::HostName;
use peer_model::spec::{Route, RouteAction};

/// The length of the longest loop of redirects that is detected. It bounds the time of the check.
const MAX_LOOP_ROUTES: usize = 20;

impl<'a> RouteCheck<'a> {
    /// Rejects a new redirect that is part of a loop.
    pub(super) fn check_redirects(&self) -> Result<(), EdgeError> {
        let added = self.added_redirects();
        if added.is_empty() {
            return Ok(());
        }

        let others = self.routes_of_others().map(|(_, route)| route);
        let mut routes = by_address(others);
        routes.extend(by_address(&self.spec.routes));

        // Start from every route, not only the new ones: a loop is found only from its route with
        // the longest path, which may be an old one.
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
