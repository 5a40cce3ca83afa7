//! The router, which keeps the route table up to date as services and tasks change.
//!
//! [`Router`] only computes the table. It is unrelated to the network namespace that the cluster
//! network calls a router.
//!
//! After its removal, a local target drains: open connections may continue.
//!
//! `layout` and `endpoint` convert the input. `pools` selects a frontend's backends, and
//! `ingress_claims` selects the container behind an ingress address. `port_owners` decides which
//! service has a port. Its `replace_layout` maintains the fields `publishers`, `ranges` and
//! `conflicts`.

mod endpoint;
mod ingress_claims;
mod layout;
mod pools;
mod port_owners;

use crate::FileContent;
use crate::hosts::HostClaims;
use crate::{CanaryTraffic, Endpoint, Port, PortConflicts, RouteTable, ServicePorts, Subnets};
use ingress_claims::{Claim, IngressClaims};
use layout::PortLayout;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::maintenance::Maintenance;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::spec::{Protocol, RouteFile};
use pools::ServiceRoutes;
use port_owners::{Publisher, is_lost};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

/// Maintains a node's [`RouteTable`] incrementally.
///
/// An update recomputes only the routes of one task or one service. The resulting table does not
/// depend on the order of the updates.
#[derive(Debug)]
pub struct Router {
    me: NodeId,
    service_routes: BTreeMap<ServiceId, ServiceRoutes>,
    /// The services that publish each port, oldest first. The oldest service gets the port.
    ///
    /// A port normally has one publisher. But a leader that runs an older agent (record format
    /// version 1) rolls a failed update back without checking the ports. It can thus restore a port
    /// that another service has taken since.
    publishers: BTreeMap<Port, BTreeSet<Publisher>>,
    /// The last port of each range. `publishers` lists a range only under its first port.
    ranges: BTreeMap<(Port, Publisher), u16>,
    /// Maps a port and a service that has *lost* it to the older service that publishes it too.
    /// `is_lost` looks a frontend up here. The loser must not write that port's backends to the
    /// table, where they would replace those of the older service.
    conflicts: PortConflicts,
    /// The HTTP routes of all services, from which the table's `hosts` are selected.
    host_claims: HostClaims,
    ingress_claims: IngressClaims,
    table: Arc<RouteTable>,
}

impl Router {
    /// Creates a router with an empty table for the local node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            service_routes: BTreeMap::new(),
            publishers: BTreeMap::new(),
            ranges: BTreeMap::new(),
            conflicts: BTreeMap::new(),
            host_claims: HostClaims::default(),
            ingress_claims: IngressClaims::default(),
            table: Arc::default(),
        }
    }

    /// Returns the current table.
    pub fn table(&self) -> &Arc<RouteTable> {
        &self.table
    }

    /// Returns the current port conflicts.
    pub fn conflicts(&self) -> &PortConflicts {
        &self.conflicts
    }

    /// Returns true if `service` has a frontend. The tasks of other services need no updates.
    pub fn has_frontends(&self, service: ServiceId) -> bool {
        self.service_routes.contains_key(&service)
    }

    /// Returns true if no state of any service remains.
    #[cfg(test)]
    pub(crate) fn has_no_services(&self) -> bool {
        self.service_routes.is_empty() && self.publishers.is_empty() && self.host_claims.is_empty()
    }

    /// Returns true if the routes of `service` were computed with canary slots.
    pub fn has_canary(&self, service: ServiceId) -> bool {
        self.service_routes
            .get(&service)
            .is_some_and(|routes| routes.canary.is_some())
    }

    /// Replaces the ports, routes and endpoints of `service`. Returns true if the table may have
    /// changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let layout = PortLayout::new(service, published);
        let old = self.service_routes.get(&service);
        let layout_changed = match old {
            Some(old) => old.layout != layout,
            None => !layout.is_empty(),
        };
        let mut obsolete: BTreeSet<TaskId> = match old {
            Some(old) => old.endpoints.keys().copied().collect(),
            None => BTreeSet::new(),
        };

        // The routes of an endpoint depend on the layout, so remove them under the old one.
        if layout_changed {
            for task in std::mem::take(&mut obsolete) {
                self.update_task(service, task, None);
            }
            self.replace_layout(service, layout);
        }

        let canary_changed = self.set_canary(service, published.canary);
        let hosts_changed = self.host_claims.update(service, published, &mut self.table);
        let mut changed = layout_changed || canary_changed || hosts_changed;

        for endpoint in endpoints {
            obsolete.remove(&endpoint.task);
            changed |= self.update_task(service, endpoint.task, Some(endpoint));
        }
        for task in obsolete {
            changed |= self.update_task(service, task, None);
        }
        changed
    }

    /// Sets the traffic for the canary slots of `service`. Returns true if the table may have
    /// changed.
    fn set_canary(&mut self, service: ServiceId, canary: Option<CanaryTraffic>) -> bool {
        let Some(routes) = self.service_routes.get_mut(&service) else {
            return false;
        };
        if routes.canary == canary {
            return false;
        }
        routes.canary = canary;

        for (frontend, _) in routes.layout.frontends() {
            if !is_lost(frontend, service, &self.conflicts) {
                routes.route(frontend, Arc::make_mut(&mut self.table));
            }
        }
        true
    }

    /// Replaces or removes one endpoint of `service`. Returns true if the table may have changed.
    pub fn update_task(
        &mut self,
        service: ServiceId,
        task: TaskId,
        endpoint: Option<Endpoint>,
    ) -> bool {
        let Some(routes) = self.service_routes.get_mut(&service) else {
            return false;
        };

        // An unused endpoint can be neither a backend nor a local target: it is not ready on any
        // port, and has no container address on this node. It is treated as removed.
        let new = endpoint.filter(|endpoint| !endpoint.is_unused());
        let old = match &new {
            Some(new) => routes.endpoints.insert(task, Box::new(new.clone())),
            None => routes.endpoints.remove(&task),
        };

        let mut backends_changed = false;
        // The backends of a lost port stay up to date in `routes`, but do not enter the table.
        for frontend in routes.update_backends(old.as_deref(), new.as_ref(), self.me) {
            if !is_lost(frontend, service, &self.conflicts) {
                routes.route(frontend, Arc::make_mut(&mut self.table));
                backends_changed = true;
            }
        }

        let targets_changed =
            self.update_local_targets(service, task, old.as_deref(), new.as_ref());
        backends_changed || targets_changed
    }

    /// Replaces the local targets of an endpoint that has changed from `old` to `new`. Returns true
    /// if any has changed.
    fn update_local_targets(
        &mut self,
        service: ServiceId,
        task: TaskId,
        old: Option<&Endpoint>,
        new: Option<&Endpoint>,
    ) -> bool {
        let Some(routes) = self.service_routes.get(&service) else {
            return false;
        };

        let before = routes.layout.local_targets(old, self.me);
        let after = routes.layout.local_targets(new, self.me);
        if before == after {
            return false;
        }

        // Several frontends can share a target, so all removals precede the first insertion. An old
        // target drains until `prune_draining_targets` removes it.
        let table = Arc::make_mut(&mut self.table);
        for target in before {
            let key = (task, target.port());
            table.local_targets.remove(&key);
            table.draining_targets.insert(key, target.address);

            if let Some(claim_key) = target.ingress {
                self.ingress_claims.remove(claim_key, table);
            }
        }

        // `target.ingress` identifies the target's claim: the ingress address with the container's
        // port, the task and the published port. It is `None` for an HTTP route, for a port with
        // restricted access, and for a task without an ingress address.
        for target in after {
            let key = (task, target.port());
            table.draining_targets.remove(&key);
            table.local_targets.insert(key, target.address);

            if let Some(claim_key) = target.ingress {
                let claim = Claim {
                    address: target.address,
                    // The last port of a range, or `None` for a single port.
                    last: target.last,
                };
                self.ingress_claims.insert(claim_key, claim, table);
            }
        }

        true
    }

    /// Removes a task's draining targets, except for those at `address`, where its container now
    /// runs. Returns true if the table changed.
    pub fn prune_draining_targets(&mut self, task: TaskId, address: Option<IpAddr>) -> bool {
        // This is the lowest possible key of the task, at which its entries start.
        let first_key = (task, (Protocol::Tcp, 0));
        let stale: Vec<_> = self
            .table
            .draining_targets
            .range(first_key..)
            .take_while(|((other, _), _)| *other == task)
            .filter(|(_, target)| Some(target.ip()) != address)
            .map(|(key, _)| *key)
            .collect();

        for key in &stale {
            Arc::make_mut(&mut self.table).draining_targets.remove(key);
        }
        !stale.is_empty()
    }

    /// Sets [`RouteTable::edge`]. Returns true if the table changed.
    pub fn set_edge_settings(&mut self, settings: EdgeSettings) -> bool {
        let changed = *self.table.edge != settings;
        Arc::make_mut(&mut self.table).edge = Arc::new(settings);
        changed
    }

    /// Sets [`RouteTable::files`]. Returns true if the table changed.
    pub fn set_files(&mut self, files: BTreeMap<RouteFile, FileContent>) -> bool {
        if *self.table.files == files {
            return false;
        }

        Arc::make_mut(&mut self.table).files = Arc::new(files);
        true
    }

    /// Sets [`RouteTable::maintenance`]. Returns true if the table changed.
    pub fn set_maintenance<'a>(&mut self, hosts: impl Iterator<Item = &'a Maintenance>) -> bool {
        let hosts = BTreeMap::from_iter(hosts.map(|it| (it.host.clone(), Arc::new(it.clone()))));
        if *self.table.maintenance == hosts {
            return false;
        }

        Arc::make_mut(&mut self.table).maintenance = Arc::new(hosts);
        true
    }

    /// Sets [`RouteTable::subnets`]. Returns true if the table changed.
    pub fn set_subnets(&mut self, subnets: Subnets) -> bool {
        let changed = self.table.subnets != subnets;
        Arc::make_mut(&mut self.table).subnets = subnets;
        changed
    }

    /// Sets [`RouteTable::down_nodes`]. Returns true if the table changed.
    pub fn set_down_nodes(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let changed = *self.table.down_nodes != nodes;
        Arc::make_mut(&mut self.table).down_nodes = Arc::new(nodes);
        changed
    }

    /// Sets [`RouteTable::direct_peers`]. Returns true if the table changed.
    pub fn set_direct_peers(&mut self, peers: BTreeSet<Ipv4Addr>) -> bool {
        let changed = *self.table.direct_peers != peers;
        Arc::make_mut(&mut self.table).direct_peers = Arc::new(peers);
        changed
    }

    /// Sets [`RouteTable::host_mode_ports`]. Returns true if the table has changed.
    pub fn set_host_mode_ports(&mut self, ports: BTreeSet<Port>) -> bool {
        if *self.table.host_mode_ports == ports {
            return false;
        }

        Arc::make_mut(&mut self.table).host_mode_ports = Arc::new(ports);
        true
    }
}
