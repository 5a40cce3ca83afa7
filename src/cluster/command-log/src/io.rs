//! The values that the log exchanges with its caller.

#[cfg(doc)]
use crate::Log;
use peer_model::command_log::{Entry, LeaderTerm, LogMessage, LogPosition};
use peer_model::ids::{CommandId, NodeId};
use peer_model::voter_set::VoterSet;
use std::sync::Arc;

/// Changes of the disk, as keys with their new values. `None` deletes the key. Every key starts
/// with the byte `L`.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The state of the election, as the lease on this node has it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Election {
    /// The highest term that this node has promised or used. It rejects leaders of lower terms.
    pub fence: LeaderTerm,
    /// False on a worker, and on a voter that is still recovering the votes that it has cast. Such
    /// a node stores and acknowledges no uncommitted entry.
    pub may_vote: bool,
    /// Present while this node is elected.
    pub leadership: Option<Leadership>,
    /// The probable leader, which may be this node. Barriers and commands are sent to it.
    pub leader: Option<NodeId>,
}

/// The term and the voters of an elected node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Leadership {
    /// The term in which this node was elected.
    pub term: LeaderTerm,
    /// The latest voter set, which may be uncommitted.
    pub voter_set: VoterSet,
}

/// A command that the leader must decide.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Command {
    /// The command's id.
    pub id: CommandId,
    /// The node that submitted the command. It may be a worker.
    pub origin: NodeId,
    /// The encoded command.
    pub bytes: Vec<u8>,
}

/// The result of [`Log::submit`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// A committed entry decides the command.
    Decided {
        /// The entry's index.
        index: u64,
        /// The leader's reply.
        reply: Vec<u8>,
    },
    /// The command may have been decided by an entry whose reply is no longer kept.
    Forgotten,
}

/// An effect that the caller must carry out, in the order of [`Log::poll_output`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Output {
    /// Write to the disk, atomically.
    Persist(Writes),
    /// Send a message once all earlier writes are durable.
    Send {
        /// The receiver. If it is this node, pass the message to [`Log::handle`].
        to: NodeId,
        /// The message.
        message: LogMessage,
    },
    /// Send a message without waiting for the disk.
    SendNow {
        /// The receiver, which is never this node.
        to: NodeId,
        /// The message.
        message: LogMessage,
    },
    /// Apply the changes of a committed entry.
    Apply {
        /// The entry.
        entry: Arc<Entry>,
        /// These must be in the same disk write as the changes.
        writes: Writes,
    },
    /// Call [`Log::provide_snapshot`].
    SnapshotNeeded,
    /// Replace the whole state with a snapshot.
    Install {
        /// The last entry that the snapshot includes.
        position: LogPosition,
        /// The last entry that this node had applied. After a forced recovery or the loss of a
        /// disk, the snapshot may not include it.
        previous: LogPosition,
        /// The pages that another node passed to [`Log::provide_snapshot`].
        pages: Vec<Vec<u8>>,
        /// These must be in the same disk write as the state.
        writes: Writes,
    },
    /// This node has applied every entry that was committed before the call of [`Log::barrier`].
    BarrierPassed {
        /// The barrier's token.
        token: u64,
    },
    /// A command has finished. If it was decided, this node has applied its entry.
    Finished {
        /// The command's token.
        token: u64,
        /// The result.
        outcome: Outcome,
    },
}
