//! The configuration of the transport.

use peer_identity::Identity;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_DELAY;
use peer_model::trust::RosterEntry;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Configuration for [`Net::start`](crate::Net::start).
#[derive(Clone)]
pub struct NetConfig {
    /// The UDP address to bind.
    pub listen: SocketAddr,
    /// This node's keys and credential.
    pub identity: Arc<Identity>,
    /// The members in this node's records. They replace those with which the node joined.
    pub members: BTreeMap<NodeId, RosterEntry>,
    /// Nodes that are rejected from the start, each with its removal record.
    pub banned: BTreeMap<NodeId, Vec<u8>>,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The protocol versions that this agent supports.
    pub protocol: VersionRange,
}

impl NetConfig {
    /// Creates a configuration with default timing, for a node that has no records.
    pub fn new(listen: SocketAddr, identity: Arc<Identity>) -> Self {
        Self {
            listen,
            identity,
            members: BTreeMap::new(),
            banned: BTreeMap::new(),
            timing: Timing::default(),
            protocol: VersionRange::CURRENT,
        }
    }
}

/// Timeouts and intervals of the transport. A *link* is an authenticated connection to a member.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Interval between keep-alive packets on an idle link. They also keep NAT mappings alive.
    pub keep_alive: Duration,
    /// A link that receives nothing for this long is closed. Must be several times `keep_alive`.
    pub idle: Duration,
    /// Time limit for establishing a link: the TLS handshake and the hello exchange. For an
    /// incoming connection, the limit applies to each step separately. The default allows three
    /// retransmissions.
    pub handshake: Duration,
    /// Time limit for transferring one message. If the limit is too short, large messages never
    /// cross slow networks.
    pub message: Duration,
    /// Idle time after which a duplicate link is retired (gets no new messages), and after which a
    /// retired link is closed.
    pub linger: Duration,
    /// Idle time after which a link is retired, unless
    /// [`Net::keep_links`](crate::Net::keep_links) lists its node.
    pub unused: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            keep_alive: Duration::from_secs(5),
            idle: Duration::from_secs(15),
            handshake: Duration::from_secs(3),
            message: MAX_MESSAGE_DELAY,
            linger: Duration::from_secs(5),
            unused: Duration::from_secs(20),
        }
    }
}
