//! The backends to which one request may go.
//!
//! The [crate's documentation](crate#terms) defines *backend* and *frontend*.

use super::ClientInfo;
use crate::https::request::{EdgeRequest, Forward};
use crate::routing::{RoutingState, Selection};
use peer_model::ids::TaskId;
use peer_model::spec::AppProtocol;
use peer_routing::{Frontend, ServedRoute};
use std::net::IpAddr;
use std::sync::Arc;

/// The frontend of a request, and what the selection of its replica depends on.
pub struct Destination<'a> {
    /// The frontend of the last selection.
    pub frontend: Frontend,
    /// True if the replicas use h2c.
    pub h2: bool,
    /// The limit on the request's body, in bytes.
    pub max_body: Option<u64>,
    client_ip: IpAddr,
    /// `None` on a published port.
    route: Option<&'a ServedRoute>,
}

impl<'a> Destination<'a> {
    /// Returns the destination of a request on a published port.
    pub fn of_port(routing: &RoutingState, client_info: &ClientInfo) -> Self {
        Self {
            frontend: Frontend::Port(client_info.port),
            h2: routing.options(client_info.port).protocol == AppProtocol::H2c,
            max_body: None,
            client_ip: client_info.remote_addr.ip(),
            route: None,
        }
    }

    /// Returns the destination of a request on a route.
    pub fn of_route(request: &'a EdgeRequest, forward: &Forward) -> Self {
        Self {
            frontend: forward.frontend,
            h2: forward.proxy.options.protocol == AppProtocol::H2c,
            max_body: forward.proxy.max_body,
            client_ip: request.client_ip,
            route: request.served(),
        }
    }

    /// Selects a replica that is not in `tried`.
    pub fn select(&mut self, routing: &Arc<RoutingState>, tried: &[TaskId]) -> Option<Selection> {
        if let Some(selection) = routing.select(self.frontend, self.client_ip, tried) {
            return Some(selection);
        }

        // A change of the route's target or options replaces its frontend. That must not fail the
        // requests that have already found the route.
        self.frontend = self.current_frontend(routing)?;
        routing.select(self.frontend, self.client_ip, tried)
    }

    /// Returns the frontend that the route has now, if the rewritten request still suits it.
    fn current_frontend(&self, routing: &RoutingState) -> Option<Frontend> {
        let earlier = self.route?;
        let table = routing.table();
        let current = table.hosts.owner_of(&earlier.route)?;

        let h2 = current.route.proxy()?.options.protocol == AppProtocol::H2c;
        if current.service != earlier.service || h2 != self.h2 {
            return None;
        }
        current.frontend()
    }
}
