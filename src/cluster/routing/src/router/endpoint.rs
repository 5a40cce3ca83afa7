//! The backend and the local target that one task contributes to a frontend.
//!
//! Other nodes reach a local target through the task's address on the ingress network.

use super::ingress_claims::ClaimKey;
use super::layout::RoutedPort;
use super::pools::{Group, PoolKey};
use crate::{Backend, BackendAddress, Endpoint, Frontend, Port};
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use std::net::{SocketAddr, SocketAddrV4};

/// The addresses of one port of a local container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalTarget {
    pub(super) protocol: Protocol,
    pub(super) address: SocketAddr,
    /// The last port, if this is a range.
    pub(super) last: Option<u16>,
    /// The claim for the ingress address that leads to `address`.
    pub(super) ingress: Option<ClaimKey>,
}

impl LocalTarget {
    /// Returns the container's port.
    pub(super) fn port(&self) -> Port {
        (self.protocol, self.address.port())
    }
}

impl Endpoint {
    /// Returns true if the endpoint can be neither a backend nor a local target.
    pub(super) fn is_unused(&self) -> bool {
        let has_open_port = self
            .open_ports
            .as_ref()
            .is_some_and(|open| !open.is_empty());
        !self.routable && !has_open_port && self.local_ip.is_none()
    }

    /// Returns true if the task may receive new connections on `port`. Without a health check, a
    /// *probed* port is ready once it is open. `routable` decides for all other ports.
    fn is_ready(&self, port: &RoutedPort) -> bool {
        match &self.open_ports {
            Some(open) if port.is_probed => open.contains(&port.target),
            _ => self.routable,
        }
    }

    /// Returns `routed` with the port on which this task receives the traffic of `frontend`.
    fn own_port(&self, frontend: Frontend, routed: &RoutedPort) -> RoutedPort {
        // After a route's target port has changed, a task that has not opened the new port still
        // receives the requests on the previous one.
        let previous = match frontend {
            Frontend::Route(_) => self.previous_targets.get(&routed.target).copied(),
            Frontend::Port(_) => None,
        };

        RoutedPort {
            target: previous.unwrap_or(routed.target),
            ..*routed
        }
    }

    /// Returns the task as a backend of `frontend`, with its pool, if it is ready.
    pub(super) fn backend(
        &self,
        frontend: Frontend,
        routed: &RoutedPort,
        me: NodeId,
    ) -> Option<(PoolKey, Backend)> {
        let routed = self.own_port(frontend, routed);
        if !self.is_ready(&routed) {
            return None;
        }

        let address = if self.node == me {
            // A local container without an address has just stopped and is unreachable.
            BackendAddress::Local(self.local_ip?)
        } else {
            BackendAddress::Remote {
                agent: self.node_addr,
                ingress_ip: self.ingress_ip,
            }
        };
        let backend = Backend {
            task: self.task,
            node: self.node,
            target: routed.target,
            address,
        };

        let group = if self.is_canary {
            Group::Canary
        } else {
            Group::Stable
        };
        let key = PoolKey {
            frontend,
            group,
            liveness: self.liveness,
        };
        Some((key, backend))
    }

    /// Returns the addresses behind `frontend`, if the task's container runs on this node.
    pub(super) fn local_target(
        &self,
        frontend: Frontend,
        routed: &RoutedPort,
        me: NodeId,
    ) -> Option<LocalTarget> {
        if self.node != me {
            return None;
        }

        let routed = self.own_port(frontend, routed);
        let ingress = match frontend {
            // Containers can connect to ingress addresses, which would bypass `listen` and `allow`.
            Frontend::Port(_) if routed.is_private => None,
            Frontend::Port((protocol, published_port)) => self.ingress_ip.map(|ip| ClaimKey {
                target: (protocol, SocketAddrV4::new(ip, routed.target)),
                task: self.task,
                published_port,
            }),
            // The HTTP proxy reaches other nodes through their agents, and not over that network.
            Frontend::Route(_) => None,
        };

        Some(LocalTarget {
            protocol: frontend.protocol(),
            address: SocketAddr::new(self.local_ip?, routed.target),
            last: routed.last,
            ingress,
        })
    }
}
