//! The check of routes against a client's territory.
//!
//! The client may keep the hosts, and the files and services of rules, that an administrator gave
//! to its stacks. None of them gives a task access to anything.

use super::territory::{Resource, Territory};
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::io::RequestError;
use peer_model::https::host::HostName;
use peer_model::spec::{Route, ServiceSpec};

impl Territory {
    /// Fails unless the client may give a service the routes of `spec`.
    pub(super) fn check_routes(
        &self,
        spec: &ServiceSpec,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        for route in &spec.routes {
            if let Some(reason) = self
                .host_fault(route)
                .or_else(|| self.rule_fault(route, cluster))
            {
                let field = format!("Labels.{}", route.label_key());
                return Err(RequestError::forbidden_field(&field, reason));
            }
        }
        Ok(())
    }

    fn host_fault(&self, route: &Route) -> Option<String> {
        let host = &route.host;
        let address = Resource::Route(host.clone(), route.path.clone());
        if self.own.contains(&address) && !self.foreign.contains(&address) {
            return None;
        }

        let resource = Resource::Host(host.clone());
        if !self.grant().has_host(host) && !self.own.contains(&resource) {
            return Some(format!(
                "this client may not route the host {host}: have an administrator issue a \
                 certificate with --route-host {host}"
            ));
        }

        // Another path of a foreign host would take its requests and its cookies.
        let is_foreign = self.foreign.contains(&resource);
        is_foreign.then(|| format!("the host {host} is in use outside this client's stacks"))
    }

    /// A foreign config would be served as an error page, and so would a foreign service's
    /// response.
    fn rule_fault(&self, route: &Route, cluster: &ClusterState) -> Option<String> {
        if !self.grant().is_limited() {
            return None;
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        for file in route.rules.files() {
            let is_own = resolver
                .route_file(&file)
                .is_some_and(|it| self.owns_object(it));
            if !is_own && !self.own.contains(&Resource::route_file(&file)) {
                let noun = file.kind.as_str();
                return Some(format!(
                    "this client's stacks have no {noun} {:.80}: declare it under `{noun}s` in the \
                     Compose file",
                    file.name
                ));
            }
        }

        let auth = route.rules.forward_auth.as_ref()?;
        let is_foreign = self
            .foreign
            .contains(&Resource::Service(auth.service.clone()));
        let is_own = self.has_own_prefix(&auth.service) && !is_foreign;
        if is_own || self.own.contains(&Resource::AuthService(auth.clone())) {
            return None;
        }
        Some(format!(
            "this client's stacks have no service {:.80}: have an administrator deploy this \
             forward-auth once",
            auth.service
        ))
    }

    /// Fails unless all routes of `host` are the client's.
    pub(super) fn check_whole_host(&self, host: &HostName) -> Result<(), RequestError> {
        let resource = Resource::Host(host.clone());
        let is_own = self.own.contains(&resource) && !self.foreign.contains(&resource);
        if is_own || !self.grant().is_limited() {
            return Ok(());
        }

        Err(RequestError::forbidden(format!(
            "this client's stacks do not have all routes of {host}: list theirs with `peer route ls`"
        )))
    }
}
