//! The outputs of the core, which the driver carries out.

use super::PersistId;
use super::event::RequestId;
use super::request::Reply;
use crate::state::work::WorkKind;
use peer_model::engine::{EngineOp, OpId};
use peer_model::https::CertificateTable;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::trust::RosterEntry;
use peer_network::Change;
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

/// An output of the core, which the driver must carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Sends a message to a member. Delivery is best effort and at most once.
    Send {
        /// The recipient.
        to: NodeId,
        /// The recipient's last known address.
        addr: SocketAddr,
        /// True if order does not matter, so the message may be sent as a datagram if it is small
        /// enough.
        datagram: bool,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Writes to disk atomically and durably. The driver reports [`Event::Persisted`] or
    /// [`Event::PersistFailed`], in order of id.
    ///
    /// After a write fails, every later write must fail too until a write has `is_retry` set, even
    /// if the disk has recovered.
    ///
    /// [`Event::Persisted`]: super::event::Event::Persisted
    /// [`Event::PersistFailed`]: super::event::Event::PersistFailed
    Persist {
        /// The id to report.
        id: PersistId,
        /// The keys to set (`Some`) or delete (`None`).
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        /// True if this write repeats a failed one. A retry also contains all writes issued since
        /// the failure.
        is_retry: bool,
    },
    /// Runs an operation on the container engine.
    Engine {
        /// The id under which the result is reported.
        op: OpId,
        /// The operation to run.
        operation: EngineOp,
    },
    /// Installs a route table in the data plane, which then reports [`MeshEvent::Applied`]. The
    /// router's counterpart is [`Effect::UpdateNetwork`].
    ///
    /// [`MeshEvent::Applied`]: super::MeshEvent::Applied
    UpdateRoutes {
        /// Increases with each table of this generation.
        version: u64,
        /// The complete table.
        table: Arc<RouteTable>,
    },
    /// Replaces the certificates that the data plane serves. The first table of a generation
    /// precedes the first [`Effect::UpdateRoutes`].
    UpdateCertificates(Arc<CertificateTable>),
    /// Reports that the [work](crate::state::work) of this kind may have changed. The driver reads the
    /// current work with a query.
    WorkChanged(WorkKind),
    /// Requests a [`MeshEvent::Drained`] as soon as a task has no open connections through this
    /// node's published ports. The router's counterpart is [`Effect::AwaitNetworkDrained`].
    ///
    /// [`MeshEvent::Drained`]: super::MeshEvent::Drained
    AwaitMeshDrained {
        /// The task to drain.
        task: TaskId,
        /// True if all nodes have confirmed that they route no new connections to the task.
        /// Otherwise a slow node may still open some.
        deregistered_everywhere: bool,
    },
    /// Changes the router's network table. The router then reports [`NetworkEvent::Applied`].
    ///
    /// The changes of a generation apply in order to an empty table. The first effect thus contains
    /// a whole table, which replaces the table of the previous generation.
    ///
    /// [`NetworkEvent::Applied`]: super::NetworkEvent::Applied
    UpdateNetwork {
        /// Increases with each update of this generation.
        version: u64,
        /// The changes.
        changes: Vec<Change>,
    },
    /// Requests a [`NetworkEvent::Drained`] as soon as a local task has no active connections
    /// through the router.
    ///
    /// [`NetworkEvent::Drained`]: super::NetworkEvent::Drained
    AwaitNetworkDrained {
        /// The task to drain.
        task: TaskId,
        /// The task's addresses, except on the ingress network.
        addresses: Vec<Ipv4Addr>,
    },
    /// Responds to an [`Event::Request`].
    ///
    /// [`Event::Request`]: super::event::Event::Request
    Reply {
        /// The id of the request.
        id: RequestId,
        /// The result.
        reply: Reply,
    },
    /// Closes the connections to these nodes and rejects all future ones, in addition to the nodes
    /// of earlier bans. Each node comes with its encoded removal record, which the driver sends to
    /// that node when the node connects.
    Ban(BTreeMap<NodeId, Vec<u8>>),
    /// Adds or replaces entries of the transport's list of members, which may include this node.
    /// The effects of one generation build the list from empty. Only a ban ends a membership.
    Roster(BTreeMap<NodeId, RosterEntry>),
    /// Reports something to the operator.
    Notice(Notice),
    /// The graceful shutdown is complete, and the agent can exit.
    Stopped,
}

/// An occurrence that the driver should log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A member became reachable.
    NodeUp(NodeId),
    /// A member was marked down.
    NodeDown(NodeId),
    /// This node became the leader.
    LeaseAcquired {
        /// The election round. A term consists of this number and the leader's id.
        term: u64,
    },
    /// This node is no longer the leader.
    LeaseLost {
        /// The election round of the term that ended.
        term: u64,
    },
    /// The voter set changed.
    VoterSetChanged {
        /// The new voters.
        voters: Vec<NodeId>,
    },
    /// A local task's phase, attempt or error changed.
    TaskStatus {
        /// The task.
        task: TaskId,
        /// Docker's name for the task's state.
        phase: &'static str,
        /// The error message, or an empty string.
        error: String,
    },
    /// This node, as the leader, changed the state of a rollout.
    RolloutState {
        /// The service being updated.
        service: ServiceId,
        /// Docker's name for the new state, or the name of a canary release's event.
        state: &'static str,
        /// The rollout's status message.
        message: String,
    },
    /// This node, as the leader, started to rebalance a service by itself.
    RebalanceStarted {
        /// The service whose tasks are moved.
        service: ServiceId,
        /// The number of tasks to move.
        moves: usize,
    },
    /// This node was removed from the cluster.
    Removed,
    /// This node has replaced some of its records with the leader's.
    RecordsDiscarded {
        /// The number of replaced or deleted records.
        count: usize,
        /// Why the node could not keep them.
        reason: DiscardReason,
    },
    /// A problem, described for the operator.
    Warning(String),
    /// News for the operator that needs no action, such as the end of a problem.
    Info(String),
}

/// The reasons for which a node gives up records that it has stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardReason {
    /// The node is a worker, which cannot pass the records on, and only workers have them.
    NotReplicated,
    /// The node last ran more than a day ago, so the records may have been deleted since.
    OutdatedDisk,
}

impl DiscardReason {
    /// Returns the reason as a clause for the operator.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotReplicated => "no full node has them",
            Self::OutdatedDisk => "this node last ran more than a day ago",
        }
    }
}
