//! The published ports of a changed service: their numbers, and who may reach them.
//!
//! If an update drops a [dynamic](crate::features::ports::published) port, that port is *retired*:
//! its number stays *reserved* for a rollback until the update has succeeded. A restriction is
//! recorded for a change that closes a port or limits the access to it, so that each node can
//! confirm that it has applied the change.

use super::ServiceValidator;
use crate::features::https::commands::routes::RouteCheck;
use crate::features::https::commands::rules::{changes_guards, unguarded_warning};
use crate::features::ports::commands::{assign_ports, check_cluster_ports};
use crate::features::ports::private::{absent_nodes_warning, opening_warning};
use crate::features::ports::published::{dynamic_ports, reserved_ports};
use crate::features::ports::restrictions::Exposure;
use crate::state::io::{RequestError, Warning};
use peer_model::ids::ServiceId;
use peer_model::services::{Restriction, Service};
use peer_model::spec::{Protocol, PublishedPort, ServiceSpec};
use peer_model::time::Now;
use std::collections::BTreeSet;

impl ServiceValidator<'_> {
    /// Validates the spec's ports and routes, and returns the ports with their numbers. `previous`
    /// are the ports that the service publishes now.
    pub(in crate::features::services) fn assign_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        previous: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, RequestError> {
        let ports = assign_ports(id, &spec.ports, previous, self.store, self.members)?;
        check_cluster_ports(id, spec, &ports, self.store, self.specs)?;

        let routes = RouteCheck {
            id,
            spec,
            ports: &ports,
            store: self.store,
            specs: self.specs,
        };
        routes.run()?;
        Ok(ports)
    }

    /// Returns the ports that the service publishes, followed by those that are reserved for it.
    pub(in crate::features::services) fn own_ports(&self, service: &Service) -> Vec<PublishedPort> {
        let mut ports = service.ports.clone();
        ports.extend_from_slice(reserved_ports(service, self.store));
        ports
    }

    /// Returns the service's retired ports after a change to the spec `new`, which publishes
    /// `new_ports`.
    pub(in crate::features::services) fn retired_ports(
        &self,
        service: &Service,
        new: &ServiceSpec,
        new_ports: &[PublishedPort],
    ) -> Vec<PublishedPort> {
        let mut candidates = reserved_ports(service, self.store).to_vec();
        if let Some(old) = self.specs.get(service.current) {
            candidates.extend(dynamic_ports(&old.ports, &service.ports));
        }

        // The ports that stay dynamic are not retired, and no port is retired twice.
        let key = |port: &PublishedPort| (port.protocol, port.published, port.target);
        let mut known: BTreeSet<_> = dynamic_ports(&new.ports, new_ports)
            .iter()
            .map(key)
            .collect();
        let mut retired = Vec::new();
        for port in candidates {
            let is_new = known.insert(key(&port));
            if is_new {
                retired.push(port);
            }
        }
        retired
    }

    /// Records a restriction in `service` if the change to `new` and its `ports` needs one.
    /// `service` must still have its old revision and ports. Returns the warnings about ports that
    /// the change opens or cannot close everywhere.
    pub(in crate::features::services) fn change_access(
        &self,
        service: &mut Service,
        new: &ServiceSpec,
        ports: &[PublishedPort],
        now: Now,
    ) -> Vec<Warning> {
        let old = service.current;
        let mut warnings = Vec::from_iter(opening_warning(service, old, new, ports, self.specs));
        warnings.extend(unguarded_warning(self.specs.routes(service), &new.routes));

        let before = self.specs.exposure(service, old);
        let mut restricted = before.restricted_ports(&Exposure::new(new, ports));
        if changes_guards(self.specs.routes(service), &new.routes) {
            let edge_ports = self.store.edge_settings().ports();
            restricted.extend(edge_ports.map(|number| (Protocol::Tcp, number)));
        }
        warnings.extend(absent_nodes_warning(&restricted, self.members, self.store));

        let next = Restriction::after(service.restriction.as_ref(), restricted, now.wall);
        if next.is_some() {
            service.restriction = next;
        }

        warnings
    }
}
