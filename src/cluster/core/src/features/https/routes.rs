//! The HTTP routes of the services.

use crate::state::cluster::{ClusterState, SpecCache};
use peer_model::https::host::HostName;
use peer_model::services::Service;
use peer_model::spec::{Route, TlsMode};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

impl SpecCache {
    /// Returns the routes of the service's current revision, or none while its spec is missing.
    pub fn routes(&self, service: &Service) -> &[Route] {
        match self.get(service.current) {
            Some(spec) => &spec.routes,
            None => &[],
        }
    }

    /// Iterates over the routes of all services, including those that have lost a conflict.
    pub fn all_routes<'a>(
        &'a self,
        store: &'a Store,
    ) -> impl Iterator<Item = (&'a Service, &'a Route)> {
        store.services().flat_map(move |service| {
            let routes = self.routes(service);
            routes.iter().map(move |route| (service, route))
        })
    }
}

impl ClusterState {
    /// Returns every host that has a route in effect, with the strongest mode among its routes. The
    /// time is linear in the number of services and routes.
    pub fn route_hosts(&self) -> BTreeMap<HostName, TlsMode> {
        // If several services have the same host and path, the oldest wins, as in the route table.
        let mut routes: Vec<_> = self.specs.all_routes(&self.store).collect();
        routes.sort_by_key(|(service, _)| (service.created, service.id));

        let mut taken = BTreeSet::new();
        let mut hosts = BTreeMap::new();
        for (_, route) in routes {
            let is_in_effect = taken.insert((&route.host, &route.path));
            if is_in_effect {
                let mode = hosts.entry(route.host.clone()).or_insert(route.tls);
                *mode = route.tls.max(*mode);
            }
        }
        hosts
    }
}
