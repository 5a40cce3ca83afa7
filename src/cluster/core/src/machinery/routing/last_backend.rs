//! Checks whether a stopping task was the last backend of a published port, an HTTP route or a
//! virtual IP. New clients must then wait for its replacement, so the task gets less time to finish
//! its connections.

use super::{Routes, previous_targets};
use crate::state::cluster::ClusterState;
use peer_model::ids::TaskId;
use peer_model::spec::{Protocol, PublishedPort};
use peer_network::table::Target;
use peer_routing::{Frontend, RouteTarget};
use peer_store::Store;
use std::net::Ipv4Addr;

impl Routes {
    /// Returns true if a port, a route or a virtual IP of this deregistered task has no backend
    /// left, so that clients must wait for the replacement.
    pub(super) fn is_last_backend(&self, id: TaskId, cluster: &ClusterState) -> bool {
        let store = &cluster.store;
        let Some(task) = store.task(id) else {
            return false;
        };
        let Some(service) = store.service(task.service) else {
            return false;
        };

        let has_emptied_port = |port: &PublishedPort| {
            let frontend = Frontend::Port((port.protocol, port.published));
            self.has_emptied(frontend, port.target, id, store)
        };
        if service.ports.iter().any(has_emptied_port) {
            return true;
        }

        // After a route's target has changed, a task that has not opened the new port still
        // receives the requests on the old one. `previous` maps each such new port to the old one.
        let previous = previous_targets(task, store, &cluster.specs);
        for route in cluster.specs.routes(service) {
            let Some(to) = RouteTarget::of(service.id, route) else {
                continue;
            };

            // The table lists the backends under `to`, which has the route's current target. But
            // this task was a backend only if it listened on `target`, which may be the old port.
            let target = previous.get(&to.target).copied().unwrap_or(to.target);
            if self.has_emptied(Frontend::Route(to), target, id, store) {
                return true;
            }
        }

        let Some(virtual_ips) = store.virtual_ips(service.id) else {
            return false;
        };
        virtual_ips
            .addresses
            .values()
            .any(|ip| self.lacks_backends(*ip))
    }

    /// Returns true if the deregistration of `task` has left `frontend` without a backend. `target`
    /// is the container's port behind it.
    fn has_emptied(&self, frontend: Frontend, target: u16, task: TaskId, store: &Store) -> bool {
        let table = self.router.table();

        // A preview port reaches only a canary release's tasks, so it has no backend while they
        // start. That must not shorten this task's time to finish its connections.
        if table.options(frontend).preview {
            return false;
        }

        // The task did not listen on the port, so it was no backend before either.
        let status = store.status(task);
        let was_closed = status.is_some_and(|status| status.closed_ports.contains(&target));
        if frontend.protocol() == Protocol::Tcp && was_closed {
            return false;
        }

        table
            .backends(frontend)
            .is_some_and(|backends| backends.is_empty())
    }

    /// Returns true if `ip` is a virtual IP in the network table that has no ready backend.
    fn lacks_backends(&self, ip: Ipv4Addr) -> bool {
        let Some(table) = self.network_table() else {
            return false;
        };

        // `waiting` has the virtual IPs of the services with starting tasks, but no ready one.
        if table.waiting.contains_key(&ip) {
            return true;
        }

        let target = table.address(ip).map(|address| &address.target);
        matches!(target, Some(Target::Virtual(backends)) if backends.is_empty())
    }
}
