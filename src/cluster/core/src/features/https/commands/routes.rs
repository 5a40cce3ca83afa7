//! Validation of the HTTP routes of a service.
//!
//! The edge's listeners are open while the cluster has a route.
//!
//! # Invariants
//!
//! - A host and a path belong to one service, or to several of one stack. Docker's CLI writes the
//!   services of a stack in any order, so a route that moves may be added before it is removed.
//!   Only an update may do that, because that CLI prints no warning for a service that it creates.
//!   A release is checked as a whole, so it may also create one, and gets no warning.
//! - While the cluster has a route, no service publishes a TCP port of the edge, in any mode.
//!
//! An unchecked rollback (see [`crate::features::services::migration`]) can have broken both. The route table
//! then selects a winner, and a condition reports it. A service is checked only for what it adds,
//! so that it remains updatable in that state.

mod redirects;
mod settings;
mod warnings;

pub use settings::define_update_settings;
pub use warnings::{certificate_warnings, changed_target_warning, shared_route_warning};

use crate::features::ports::published::{publishes_tcp, tcp_publishers};
use crate::state::cluster::SpecCache;
use crate::state::io::EdgeError;
use peer_model::https::host::HostName;
use peer_model::ids::ServiceId;
use peer_model::limits::MAX_CLUSTER_ROUTES;
use peer_model::services::Service;
use peer_model::spec::{PublishedPort, Route, ServiceSpec};
use peer_model::stacks::DEPLOY_STAMP_LABEL;
use peer_store::Store;
use std::collections::BTreeMap;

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

    fn routes_of_others(&self) -> impl Iterator<Item = (&'a Service, &'a Route)> + use<'a> {
        let id = self.id;
        let routes = self.specs.all_routes(self.store);
        routes.filter(move |(service, _)| service.id != id)
    }

    /// Rejects an added route whose host and path another service has.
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

    /// Returns true if a route may be moving between this service and `other`, within one stack.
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

    /// Rejects the service's publication of the edge's `port` if the cluster would have a route.
    fn check_published_edge_port(&self, port: u16) -> Result<(), EdgeError> {
        let needed_by = |service: &str| EdgeError::PortNeededByRoutes {
            port,
            service: service.to_owned(),
        };
        if !self.spec.routes.is_empty() {
            return Err(needed_by(&self.spec.name));
        }

        // The service already publishes the port, so this change adds no conflict.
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

/// Returns true if a release writes `spec` to the service `id`. The leader refuses a release that
/// would leave a route with two services, so a route that it shares is moving.
///
/// Other commands keep the timestamp of the last deploy, or remove it.
fn is_from_stack_deploy(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> bool {
    // Each release puts its own time into this label, so a new value identifies a release.
    let Some(stamp) = spec.labels.get(DEPLOY_STAMP_LABEL) else {
        return false;
    };
    let Some(service) = store.service(id) else {
        return true;
    };

    let old = specs.get(service.current);
    old.is_some_and(|old| old.labels.get(DEPLOY_STAMP_LABEL) != Some(stamp))
}
