//! The events in the simulator's queue.

use super::acme::JobRun;
use super::net::Transfer;
use super::requests::Attempt;
use peer_core::io::{Event, PersistId};
use peer_model::engine::EngineEvent;
use peer_model::ids::{NodeId, TaskId};
use peer_routing::RouteTable;
use std::sync::Arc;

/// A scheduled event. Nodes are given by index. An event with a `generation` is dropped if the
/// agent has restarted since.
#[derive(Debug)]
pub enum SimEvent {
    /// Starts a node's agent.
    Start {
        /// The affected node.
        node: usize,
    },
    /// A core's timer expires.
    Wake {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
    },
    /// A message arrives.
    Deliver {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The generation of the receiver to which the message was sent.
        generation: u32,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// A link with a bandwidth limit has sent a reliable message.
    Transferred(Box<Transfer>),
    /// A handshake attempt completes.
    Dialed {
        /// The dialing node.
        from: usize,
        /// The dialed node.
        to: usize,
        /// The link's epoch. The event is dropped if the link has been reset since.
        epoch: u32,
        /// True time of the first attempt.
        began: u64,
    },
    /// A link times out.
    LinkTimeout {
        /// The node that detects the timeout.
        from: usize,
        /// The peer.
        to: usize,
        /// The link's epoch. The event is dropped if the link has been reset since.
        epoch: u32,
    },
    /// A disk write becomes durable.
    Written {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The write's id.
        id: PersistId,
    },
    /// A disk write fails.
    WriteFailed {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The write's id.
        id: PersistId,
    },
    /// An event of a node's engine.
    Engine {
        /// The affected node.
        node: usize,
        /// The event.
        event: EngineSimEvent,
    },
    /// An engine outage ends.
    EngineRecovered {
        /// The affected node.
        node: usize,
    },
    /// An event of a node's data plane.
    Mesh {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The event.
        event: MeshSimEvent,
    },
    /// A node's router applies the updates that are due.
    RouterApply {
        /// The affected node.
        node: usize,
    },
    /// A report about the router, the traffic or the standalone containers reaches the agent, or a
    /// request that has waited for it.
    Report {
        /// The affected node.
        node: usize,
        /// The generation of the agent to which the report was sent.
        generation: u32,
        /// The report.
        event: Box<Event>,
    },
    /// A client starts a new request.
    NewClientRequest,
    /// The client request with this id tries the next backend.
    ClientTry(u64),
    /// A client request reaches a backend.
    ClientArrive {
        /// The request's id.
        id: u64,
        /// The backend.
        destination: Destination,
    },
    /// A backend finishes a client request.
    ClientDone {
        /// The request's id.
        id: u64,
        /// The backend's task.
        task: TaskId,
    },
    /// Takes the next step of the join of the node with this id.
    Join(NodeId),
    /// Takes the next step of an ACME job.
    Acme(Box<JobRun>),
    /// Runs the planned operation with this index.
    Op(usize),
    /// Sends the request of the planned operation with this index again.
    RetryOp(usize),
    /// Repeats a request whose outcome is unknown, through another node.
    RetryAttempt(Box<Attempt>),
    /// Starts the planned fault with this index.
    Fault(usize),
    /// Ends the planned fault with this index.
    EndFault(usize),
    /// Advances the standby volumes.
    StandbyStep,
    /// Runs the periodic checks, once per second.
    Tick,
}

impl SimEvent {
    /// Returns the node whose process handles this event. The event is deferred while that process
    /// is paused or busy, unless it is a link timeout.
    pub fn process(&self) -> Option<usize> {
        match self {
            Self::Wake { node, .. }
            | Self::Written { node, .. }
            | Self::WriteFailed { node, .. } => Some(*node),
            Self::Deliver { to, .. } => Some(*to),
            Self::Acme(run) => Some(run.process.node),
            Self::LinkTimeout { from, .. } | Self::Dialed { from, .. } => Some(*from),
            Self::Mesh { node, .. }
            | Self::Report { node, .. }
            | Self::Engine {
                node,
                event: EngineSimEvent::Notify(..) | EngineSimEvent::Snapshot(_),
            } => Some(*node),
            _ => None,
        }
    }
}

/// The backend to which a client request was routed.
#[derive(Debug, Clone, Copy)]
pub struct Destination {
    /// The backend's task.
    pub task: TaskId,
    /// The backend's node.
    pub node: NodeId,
    /// The container port.
    pub port: u16,
}

/// A scheduled event of the simulated engine.
#[derive(Debug)]
pub enum EngineSimEvent {
    /// Processes the pending operation with this number.
    Process(u64),
    /// Delivers a driver event to the agent, if it is still in this generation.
    Notify(u32, Box<EngineEvent>),
    /// Delivers the container list to the agent, if it is still in this generation.
    Snapshot(u32),
    /// Triggers the periodic container list for this generation of the agent.
    PeriodicList(u32),
    /// A container exits.
    Exits {
        /// The container's name.
        name: String,
        /// The container's start count when the event was scheduled.
        start_count: u32,
        /// The exit code.
        code: i64,
    },
    /// A container's health check produces a result.
    Health {
        /// The container's name.
        name: String,
        /// The container's start count when the event was scheduled.
        start_count: u32,
        /// Whether the check passed.
        healthy: bool,
    },
    /// The driver tries to connect to the engine.
    Connect,
    /// The driver's timeout for a hung engine expires.
    HangTimeout,
}

/// A scheduled event of the simulated data plane.
#[derive(Debug)]
pub enum MeshSimEvent {
    /// Activates the route table with this version.
    Apply(u64, Arc<RouteTable>),
    /// Reports to the core that no request uses a table older than this version.
    Applied(u64),
    /// Checks whether a task's connections have drained.
    CheckDrained(TaskId),
}
