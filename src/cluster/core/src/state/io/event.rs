//! The inputs of the core, which come from the driver.

use super::request::Request;
use super::{Fingerprint, MeshEvent, NetworkEvent, PersistId, Ticket};
use peer_crypto::NodeSecrets;
use peer_model::audit::Actor;
use peer_model::engine::EngineEvent;
use peer_model::ids::NodeId;
use peer_model::networks::Attachments;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::trust::PublicKey;
use peer_model::trust::access::ClientIdentity;
use peer_model::volumes::standby::{StandbyReport, StandbySupport};
use std::net::SocketAddr;

/// An input to the core.
#[derive(Debug)]
pub enum Event {
    /// A message arrived from a member.
    Message {
        /// The sender, authenticated by the connection.
        from: NodeId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// A connection to or from a member was lost.
    LinkLost {
        /// The member at the other end.
        node: NodeId,
    },
    /// A member's machine is up but its agent is not running: the machine has reported that the
    /// agent's port is closed. Its containers may still be running.
    AgentStopped {
        /// The member whose agent is stopped.
        node: NodeId,
    },
    /// This node was removed from the cluster, and a member has sent the record of that removal. It
    /// cannot arrive by replication, because the member refuses this node. See [`Effect::Ban`].
    ///
    /// [`Effect::Ban`]: super::effect::Effect::Ban
    RemovalRecord {
        /// The sender, authenticated by the connection.
        from: NodeId,
        /// The encoded record.
        bytes: Vec<u8>,
    },
    /// The time returned by [`crate::Core::deadline`] has been reached.
    Wake,
    /// An [`Effect::Persist`] is durable.
    ///
    /// [`Effect::Persist`]: super::effect::Effect::Persist
    Persisted(PersistId),
    /// An [`Effect::Persist`] failed. The core will retry the write.
    ///
    /// [`Effect::Persist`]: super::effect::Effect::Persist
    PersistFailed {
        /// The write that failed.
        id: PersistId,
        /// The error message.
        reason: String,
    },
    /// A report from the container engine.
    Engine(EngineEvent),
    /// A report from the data plane.
    Mesh(MeshEvent),
    /// A report from this node's router.
    Network(NetworkEvent),
    /// This node's containers on cluster networks that are not tasks. Replaces the previous report.
    Attachments(Attachments),
    /// A measurement of the engine's file system, or `None` if it cannot be measured.
    DiskSpace(Option<peer_model::nodes::disk::DiskSpace>),
    /// The result of a check of whether this node can have the copies of standby volumes.
    StandbySupport(StandbySupport),
    /// The state of all standbys on this node. It must be repeated every few seconds while there
    /// are any.
    Standbys(Vec<StandbyReport>),
    /// This node's current problems of one kind. Replaces the previous report of that kind.
    Problems {
        /// The kind of all `problems`.
        kind: ConditionKind,
        /// The problems. An empty list clears the kind.
        problems: Vec<NodeProblem>,
    },
    /// A member has responded at the address that an operator has given with `--join`.
    SeedFound {
        /// The member, authenticated by the connection.
        node: NodeId,
        /// Its address.
        addr: SocketAddr,
        /// True if the operator vouches that the member is a full node. A worker that reaches no
        /// full node then accepts the command log from it, which contains the missed promotions.
        is_vouched: bool,
    },
    /// The machine is shutting down. The core moves or stops this node's tasks, and then shuts down
    /// as after [`Request::Stop`].
    MachineShutdown,
    /// Other members must reach this node at a new address.
    AddressChanged(SocketAddr),
    /// This node has saved a new signing key, and uses it for new connections.
    SigningKeyChanged(PublicKey),
    /// This node has saved a new encryption key. The field `entropy` is ignored.
    EncryptionKeyChanged(NodeSecrets),
    /// This node's router has a new WireGuard key, with this public half.
    WireGuardKeyChanged([u8; 32]),
    /// An operator's request. The core responds with one [`Effect::Reply`].
    ///
    /// [`Effect::Reply`]: super::effect::Effect::Reply
    Request {
        /// The id that the reply will carry.
        id: RequestId,
        /// The requested operation.
        request: Request,
        /// How the request is handled.
        options: RequestOptions,
    },
}

/// The parts of an [`Event::Request`] that all operations share.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestOptions {
    /// The client that the audit log names. Without one, the request gets no entry.
    pub actor: Option<Actor>,
    /// The client whose certificate limits the request. `None` for an administrator.
    pub client: Option<ClientIdentity>,
    /// The client's id for the command. Without one, the core generates it.
    pub ticket: Option<Ticket>,
    /// Identifies the client's request. Without one, any request with the ticket is a retry.
    pub fingerprint: Option<Fingerprint>,
    /// True if the command is stored for later if the cluster has no quorum.
    pub queue: bool,
}

/// Matches a reply to its request. The driver chooses the id, never a client. The two highest
/// values are reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);
