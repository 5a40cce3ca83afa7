//! Admission of the HTTPS connections that worker nodes relay to this node, because they have no
//! key for the host.

use super::accept::Server;
use crate::connection_limits::{ConnectionLimits, Shortage};
use crate::http::{ClientInfo, PortBudget, RawStream};
use crate::stack::Stack;
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// Accepts the TLS connections that workers relay. Together, they have the limits of one port.
pub struct RelayAcceptor {
    server: Server,
    limits: ConnectionLimits,
    budget: Arc<PortBudget>,
}

impl RelayAcceptor {
    /// Creates an acceptor that shares the node's limits with the ports of `server`.
    pub fn new(server: Server) -> Self {
        Self {
            // The port's number appears only in the warning of a listener that has to wait.
            limits: server.limits(0),
            budget: PortBudget::new(server.context.budget.clone()),
            server,
        }
    }

    /// Serves a stream of `worker`, or else closes it, so that the worker tries another node.
    pub fn accept(&self, worker: NodeId, stream: RawStream) {
        let server = &self.server;
        let table = server.context.routing.table();
        if server.closing.is_cancelled() || table.hosts.is_empty() {
            return;
        }

        if self.budget.is_nearly_full() {
            server.edge.make_room(Shortage::Memory);
        }
        if self.limits.is_nearly_reached() {
            server.edge.make_room(Shortage::Connections);
        }
        let Some(permits) = self.limits.try_acquire() else {
            return;
        };

        let port = (Protocol::Tcp, table.edge.https_port);
        let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let info = ClientInfo::new(port, unknown, unknown, &self.budget, permits);

        let edge = server.edge.clone();
        let stop = server.closing.child_token();
        let serve = edge.serve_relay(worker, stream, info, Stack::Routes, stop);
        server.tasks.spawn(serve);
    }
}
