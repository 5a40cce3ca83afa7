//! The authenticated sender of a request.

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use peer_identity::certs::ClientIdentity;
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::trust::access::ClientRole;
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
    pub role: ClientRole,
    /// The worker that the client connected to, if that worker relays the connection to this node.
    pub relay: Option<NodeId>,
    /// The certificate that gave the client its role. A client of a socket has none.
    pub certificate: Option<Arc<ClientIdentity>>,
}

impl Caller {
    /// Returns true if the client is a process on this machine that has opened the agent's socket.
    pub fn is_on_socket(&self) -> bool {
        self.actor.source == SOCKET_SOURCE
    }
}

/// Every process that can open the agent's socket is an administrator.
impl Connected<IncomingStream<'_, UnixListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Self {
        let uid = stream
            .io()
            .peer_cred()
            .map_or_else(|_| "unknown".to_owned(), |peer| peer.uid().to_string());
        let actor = Actor {
            client: format!("uid {uid}"),
            source: SOCKET_SOURCE.to_owned(),
        };
        Self {
            actor,
            role: ClientRole::Admin,
            relay: None,
            certificate: None,
        }
    }
}
