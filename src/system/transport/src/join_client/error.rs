//! The errors of a join.

use peer_model::ids::NodeId;
use std::net::SocketAddr;

/// The reason why a join failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The list of addresses was empty.
    #[error("no join address was specified")]
    NoAddress,
    /// A hostname could not be resolved.
    #[error("no such host: {host}: {reason}")]
    UnknownHost {
        /// The hostname.
        host: String,
        /// The resolver's error.
        reason: String,
    },
    /// No agent responded at the address.
    #[error("no response from {addr}: {reason}")]
    Unreachable {
        /// The last address that was tried.
        addr: SocketAddr,
        /// The connection error.
        reason: String,
    },
    /// The server is not a member of the token's cluster.
    #[error("{addr}: this token belongs to another cluster")]
    OtherCluster {
        /// The server's address.
        addr: SocketAddr,
    },
    /// The server rejected the connection or the request.
    #[error("refused by {addr}: {reason}")]
    Rejected {
        /// The server's address.
        addr: SocketAddr,
        /// The server's reason, safe to print.
        reason: String,
    },
    /// The server had no capacity for this join, also when it was repeated.
    #[error("{addr} is overloaded or shutting down: try again, or join through another node")]
    Busy {
        /// The server's address.
        addr: SocketAddr,
    },
    /// The cluster had no reachable leader, also when the join was repeated.
    #[error("cannot join through {addr}: {reason}")]
    Unavailable {
        /// The server's address.
        addr: SocketAddr,
        /// The reason, safe to print.
        reason: String,
    },
    /// The token is wrong, or this address has sent too many wrong tokens.
    #[error("refused by {addr}: {reason}")]
    TokenRejected {
        /// The server's address.
        addr: SocketAddr,
        /// The server's reason, safe to print.
        reason: String,
    },
    /// The server's response was malformed or inconsistent.
    #[error("{addr} sent an invalid response: {reason}")]
    InvalidResponse {
        /// The server's address.
        addr: SocketAddr,
        /// The decoding or validation error.
        reason: String,
    },
    /// The join failed, but the cluster may have committed one of its attempts.
    #[error(
        "the join did not complete ({cause}), but the cluster may have admitted this node as \
         {node}: if `peer node ls` lists it, remove it with `peer node rm {node}`; a token with a \
         limited number of uses may be used up"
    )]
    OutcomeUnknown {
        /// The id that this node has if it was admitted.
        node: NodeId,
        /// The reason why the last attempt failed, safe to print.
        cause: String,
    },
    /// A local operation failed, such as generating a key or opening a socket.
    #[error("this machine cannot join: {0}")]
    Local(String),
}
