//! The authenticated sender of a request.

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::trust::access::{ClientIdentity, ClientRole};
use peer_model::trust::grant::Grant;
use peer_operations::agent_handle::ClientLimits;
use std::sync::Arc;
use tokio::net::UnixListener;

/// The source of the requests on the agent's socket.
const SOCKET_SOURCE: &str = "socket";

/// The authenticated sender of a request. The listener adds it to the request as `ConnectInfo`.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The client, for the audit log.
    pub actor: Actor,
    /// The client's permissions.
    pub grant: Grant,
    /// The worker that the client connected to, if that worker relays the connection to this node.
    pub relay: Option<NodeId>,
    /// The certificate that gave the client its grant. A client of a socket has none.
    pub certificate: Option<Arc<ClientIdentity>>,
}

impl Caller {
    /// Returns true if the client is a process on this machine that has opened the agent's socket.
    pub fn is_on_socket(&self) -> bool {
        self.actor.source == SOCKET_SOURCE
    }

    /// Returns the limits of a client that has a certificate and is no administrator.
    pub fn limits(&self) -> Option<Arc<ClientLimits>> {
        if self.grant.role == ClientRole::Admin {
            return None;
        }

        Some(Arc::new(ClientLimits {
            identity: self.certificate.as_deref()?.clone(),
            grant: self.grant.clone(),
        }))
    }

    /// Returns true if a request for a container may go to the node of its task. A monitoring tool,
    /// which may read all objects, runs on each node and gets that node's engine.
    pub fn reaches_tasks(&self) -> bool {
        self.grant != Grant::of_role(ClientRole::Read)
    }
}

/// Every process that can open the agent's socket is an administrator.
impl Connected<IncomingStream<'_, UnixListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Self {
        let process = stream.io().peer_cred();
        let actor = Actor {
            client: process.map_or_else(|_| "unknown".to_owned(), crate::login::name_of),
            source: SOCKET_SOURCE.to_owned(),
        };
        Self {
            actor,
            grant: Grant::of_role(ClientRole::Admin),
            relay: None,
            certificate: None,
        }
    }
}
