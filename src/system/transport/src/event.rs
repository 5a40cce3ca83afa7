//! The events that the transport sends to the agent.

use crate::{RecvStream, SendStream};
use peer_model::ids::NodeId;
use std::net::SocketAddr;

/// An event from the transport to the agent.
#[derive(Debug)]
pub enum NetEvent {
    /// A complete message arrived.
    Message {
        /// The authenticated sender.
        from: NodeId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// The first link to a node was established.
    LinkUp {
        /// The remote node.
        node: NodeId,
    },
    /// The last link to a node was closed, for another reason than being no longer needed.
    LinkLost {
        /// The remote node.
        node: NodeId,
    },
    /// A node's host reported that the agent's port is closed. Sent for every dial that fails in
    /// this way.
    PortClosed {
        /// The node whose agent is not running.
        node: NodeId,
    },
    /// A member opened a bidirectional stream. The agent must read the tunnel's header from `recv`.
    Tunnel {
        /// The authenticated node that opened the stream.
        from: NodeId,
        /// The sending half.
        send: SendStream,
        /// The receiving half.
        recv: RecvStream,
    },
    /// A node rejected a connection from this node. Repeated dials emit this event again only if
    /// the reason changes.
    Rejected {
        /// The remote node.
        by: NodeId,
        /// A description for the operator. It is not authenticated.
        reason: String,
    },
    /// A member has banned this node, and responded to a dial with the removal record.
    RemovalRecord {
        /// The authenticated sender.
        from: NodeId,
        /// The bytes that the member passed to [`Net::ban`](crate::Net::ban).
        bytes: Vec<u8>,
    },
    /// A member has refused this agent as a duplicate. Unlike a rejection, a refusal is
    /// authenticated and final. The transport has closed all links and opens no new ones.
    Refused(Refusal),
}

/// A member's authenticated statement that an older agent runs with this node's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    /// The member.
    pub by: NodeId,
    /// The address of the older agent, as that member sees it.
    pub active: SocketAddr,
}
