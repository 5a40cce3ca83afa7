//! Errors of operations on volumes.

use crate::OperationError;
use peer_api_types::Condition;
use peer_core::io::RequestError;
use peer_engine::volumes::ArchiveError;
use peer_model::engine::OpError;
use peer_model::volumes::{UNSELECTED_CAUSE, selection_advice};
use std::io;

/// The reason why an operation on a volume failed.
#[derive(Debug, thiserror::Error)]
#[expect(
    missing_docs,
    reason = "the messages describe the variants and their fields"
)]
pub enum VolumeError {
    #[error(
        "volume {0} is not bound to a node, so there is no single copy of its data; see where it \
         exists with: peer volume inspect {0}"
    )]
    NotBound(String),
    #[error(
        "the old copy of volume {volume} on {host} has changed during the move, so it was kept; to \
         overwrite it: peer volume move --replace {volume} {host}"
    )]
    ChangedDuringMove { volume: String, host: String },
    #[error(
        "volume {volume} does not exist on {host}; to let its task start with an empty volume: \
         peer volume release --force {volume}"
    )]
    Missing { volume: String, host: String },
    #[error("volume {0} has no node yet, because {UNSELECTED_CAUSE}; {advice}", advice = selection_advice(.0))]
    Unselected(String),
    #[error(
        "the agent on {host} is too old for volume {volume}; choose another node, or run: peer \
         cluster upgrade"
    )]
    AgentTooOld { volume: String, host: String },
    #[error("volume {volume} on {host} is an incomplete copy; repeat the command that wrote it")]
    Incomplete { volume: String, host: String },
    #[error(
        "{host} already has data in volume {volume}, possibly from before an earlier move; to \
         overwrite it, add --replace"
    )]
    Exists { volume: String, host: String },
    #[error(
        "{host} already has data in volume {volume}, but the current data is on {from}; to \
         overwrite the copy on {host}, run `peer volume move --replace {volume} {host}`; to use \
         that copy, which may be outdated, run `peer volume move --no-copy {volume} {host}`"
    )]
    DestinationHasData {
        volume: String,
        host: String,
        from: String,
    },
    #[error(
        "{host} has no complete copy of volume {volume}; see where it exists with: peer volume \
         inspect {volume}"
    )]
    NoCopy { volume: String, host: String },
    #[error(
        "volume {volume} is on {host}, which is available, and a release can restart its task \
         without the data; to move the data, run `peer volume move {volume} NODE`; to release it \
         anyway, add --force"
    )]
    UnbindOfAvailable { volume: String, host: String },
    #[error(
        "volume {volume} also exists on {hosts}, so its task could start on outdated data; use one \
         of these copies with `peer volume move --no-copy {volume} NODE`, restore a backup with \
         `peer volume import --replace --node NODE {volume} FILE`, or remove the copies with \
         `docker volume rm {volume}` on their nodes; to release it anyway, add --force"
    )]
    UnbindWithCopies { volume: String, hosts: String },
    #[error(
        "the data is compressed with {program}; decompress it first: {program} -dc FILE | {command}"
    )]
    Compressed {
        program: &'static str,
        command: String,
    },
    #[error("{0}; create an archive with `peer volume export` or `tar -C DIRECTORY -cf FILE .`")]
    InvalidArchive(ArchiveError),
    #[error(
        "volume {volume} on {host} keeps its data outside the engine, in a host path, a device or \
         a plugin; copy that data yourself, then run: peer volume release --force {volume}"
    )]
    External { volume: String, host: String },
    #[error("container {container} on {host} mounts volume {volume}; remove that container first")]
    Mounted {
        volume: String,
        host: String,
        container: String,
    },
    #[error(
        "job {job} is running on volume {volume}, and its restart policy does not let it start \
         again; wait until it has ended, or remove it with: peer service rm {job}"
    )]
    JobRunning { volume: String, job: String },
    #[error("another move, backup, export or import is using volume {0}; try again later")]
    Busy(String),
    #[error(
        "the tasks that use volume {volume} did not stop within {seconds} s; check them with: peer \
         service ps {service}"
    )]
    StillRunning {
        volume: String,
        service: String,
        seconds: u64,
    },
    #[error(
        "the binding of volume {0} changed in the meantime; check it with `peer volume ls` and \
         repeat the command"
    )]
    HoldLost(String),
    #[error(
        "the task began to use volume {0} during the move; repeat the command to move that too"
    )]
    AddedDuringMove(String),
    #[error("a task may still use volume {0}; repeat the command")]
    NotStopped(String),
    #[error(
        "the agent cannot record on its disk that the tasks of volume {0} have stopped; free some \
         space for its data directory or repair the disk, and repeat the command"
    )]
    StopNotSaved(String),
    #[error(
        "{host} cannot run the tasks of volume {volume}: the node is not ready and active; check \
         `peer node ls`, or choose another node"
    )]
    DestinationUnavailable { volume: String, host: String },
    #[error(
        "{host} cannot run the tasks of volume {volume}: {reason}; choose another node, or first \
         change the service with `peer deploy --detach` or `peer service update --detach`, which \
         then waits for the move"
    )]
    Unsuitable {
        volume: String,
        host: String,
        reason: String,
    },
    #[error(
        "{host} cannot run the tasks of volume {volume}: {reason}; choose another node with --node \
         NODE"
    )]
    UnsuitableForImport {
        volume: String,
        host: String,
        reason: String,
    },
    #[error(
        "no other node can run the tasks of volume {0}; check the nodes' availability and the \
         service's constraints"
    )]
    NoDestination(String),
    #[error(
        "{host} is down, so volume {volume} cannot be read; start that node, or restore a backup \
         with `peer volume restore {volume}` or `peer volume import --replace --node NODE \
         {volume} FILE`"
    )]
    SourceDown { volume: String, host: String },
    #[error(
        "volume {volume} is on {host}, which was removed from the cluster; use another node's copy \
         with `peer volume move --no-copy {volume} NODE`, restore a backup with `peer volume \
         restore {volume}` or `peer volume import --replace --node NODE {volume} FILE`, or start \
         without the data with `peer volume release {volume}`"
    )]
    SourceRemoved { volume: String, host: String },
    #[error(
        "volume {volume} is available on {host}; add --replace to give up its current data, or \
         restore the backup under an unused name with --to"
    )]
    RestoreOfAvailable { volume: String, host: String },
    #[error("{0}")]
    Lost(Box<Condition>),
    #[error(
        "volume {volume} on {host} has files that cannot be read, so a copy would be incomplete: \
         {files}; repair or delete them"
    )]
    Unreadable {
        volume: String,
        host: String,
        files: String,
    },
    #[error(
        "{host} lacks disk space for volume {volume}: it needs {needed}, but can take only \
         {usable} more; free some space there, or choose another node"
    )]
    NoSpace {
        volume: String,
        host: String,
        needed: String,
        usable: String,
    },
    #[error(
        "the disk is nearly full after {0}, so the copy was cancelled; free some space, or choose \
         another node"
    )]
    DiskFull(String),
    #[error(
        "volume {0} has no standby; set the service label peer.standby=manual, or move it with: \
         peer volume move {0} NODE"
    )]
    NoStandby(String),
    #[error(
        "{host} cannot send the last writes of volume {volume}, and the copy on {standby} is {age} \
         old, including the time since that failure; to continue without the later writes, make sure that its task on {host} cannot run, \
         for example by switching that machine off, and add --force"
    )]
    FailoverNeedsForce {
        volume: String,
        host: String,
        standby: String,
        age: String,
    },
    #[error(
        "{host} is down, so volume {volume} cannot be read; start that node, or continue with the \
         standby: peer volume failover {volume}"
    )]
    PrimaryDown { volume: String, host: String },
    #[error(
        "volume {volume} is already on {host}; to select its standby, omit the node: peer volume \
         failover {volume}"
    )]
    AlreadyPrimary { volume: String, host: String },
    #[error("{host} cannot send volume {volume}, and {problem}")]
    NoUsableStandby {
        volume: String,
        host: String,
        problem: String,
    },
    #[error("{host} cannot have a standby volume, because {reason}")]
    NoStandbySupport { host: String, reason: String },
    #[error(
        "{host} cannot get a copy of volume {volume}: {reason}; the volume has not moved, and \
         `peer status` shows more"
    )]
    StandbyFailed {
        volume: String,
        host: String,
        reason: String,
    },
    #[error(
        "volume {volume} is now bound to {host}, but that node has not promoted its standby, so \
         the task waits; the node keeps trying: {cause}"
    )]
    NotPromoted {
        volume: String,
        host: String,
        cause: Box<VolumeError>,
    },
    #[error("the standby has no disk space for the snapshot")]
    StandbyFull,
    #[error("its bindings name another primary, epoch or standby")]
    OtherEpoch,
    #[error("the checksum of the received data differs from the sender's; repeat the command")]
    Checksum,
    #[error("cannot read the archive: {0}")]
    Upload(String),
    #[error("the client has disconnected or stopped reading")]
    Cancelled,
    #[error("too many volume requests are in progress; try again later")]
    Overloaded,
    /// A failure on another node, or of the connection to it.
    #[error("{host}: {reason}")]
    Node { host: String, reason: String },
    #[error("{0}; the volume has not moved, and it is safe to repeat the command")]
    NotMoved(Box<Self>),
    /// The error that the other end of a connection reported.
    #[error("{0}")]
    Remote(String),
    #[error("the connection failed: {0}")]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Engine(#[from] OpError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl VolumeError {
    /// Returns the error of a failover to a node without a complete standby. `standby_hosts` are the
    /// nodes that have one, and `host` is that of the lost primary.
    pub fn no_usable_standby(volume: &str, host: &str, standby_hosts: Vec<String>) -> Self {
        let problem = match standby_hosts.first() {
            Some(standby) => format!(
                "the selected node has no copy of it; run: peer volume failover {volume} {standby}"
            ),
            None => format!(
                "no available node has a complete copy of it; start {host} or the standby's node, \
                 or restore a backup with: peer volume restore {volume}"
            ),
        };

        Self::NoUsableStandby {
            volume: volume.to_owned(),
            host: host.to_owned(),
            problem,
        }
    }

    /// Returns true if the cause is other work or a brief outage, and not the volume or its node.
    pub fn may_end_soon(&self) -> bool {
        matches!(
            self,
            Self::Request(_)
                | Self::Busy(_)
                | Self::HoldLost(_)
                | Self::JobRunning { .. }
                | Self::Engine(OpError::Unreachable(_) | OpError::Busy(_))
        )
    }

    /// Adds the hostname to an error that came from a connection to that node.
    pub fn on_node(self, host: &str) -> Self {
        match self {
            Self::Remote(_) | Self::Connection(_) => Self::Node {
                host: host.to_owned(),
                reason: self.to_string(),
            },
            other => other,
        }
    }

    /// Adds the outcome to a node's failure during the copy of a move.
    pub fn for_unfinished_move(self) -> Self {
        match self {
            Self::Node { .. } => Self::NotMoved(Box::new(self)),
            other => other,
        }
    }

    /// Rewords an unsuitable destination for an import, which selects its node with a flag.
    pub fn for_import(self) -> Self {
        match self {
            Self::Unsuitable {
                volume,
                host,
                reason,
            } => Self::UnsuitableForImport {
                volume,
                host,
                reason,
            },
            Self::DestinationUnavailable { volume, host } => Self::UnsuitableForImport {
                volume,
                host,
                reason: "the node is not ready and active".to_owned(),
            },
            other => other,
        }
    }

    /// Rewords a destination that has data for a move from the node `source_host`.
    pub fn for_move_from(self, source_host: &str) -> Self {
        match self {
            Self::Exists { volume, host } => Self::DestinationHasData {
                volume,
                host,
                from: source_host.to_owned(),
            },
            other => other,
        }
    }
}

impl From<VolumeError> for OperationError {
    fn from(error: VolumeError) -> Self {
        use VolumeError::*;

        let message = error.to_string();
        match error {
            Request(error) => Self::Step(error),
            NotBound(_)
            | Unselected(_)
            | AgentTooOld { .. }
            | Missing { .. }
            | Incomplete { .. }
            | Exists { .. }
            | DestinationHasData { .. }
            | NoCopy { .. }
            | NoStandby(_)
            | AlreadyPrimary { .. }
            | FailoverNeedsForce { .. }
            | NoUsableStandby { .. }
            | NoStandbySupport { .. }
            | UnbindOfAvailable { .. }
            | UnbindWithCopies { .. }
            | RestoreOfAvailable { .. }
            | UnsuitableForImport { .. }
            | SourceRemoved { .. }
            | External { .. }
            | Mounted { .. }
            | JobRunning { .. }
            | Lost(_)
            | Unreadable { .. }
            | NoSpace { .. }
            | Busy(_)
            | HoldLost(_)
            | AddedDuringMove(_)
            | ChangedDuringMove { .. }
            | DestinationUnavailable { .. }
            | Unsuitable { .. }
            | NoDestination(_) => Self::Conflict(message),
            Upload(_) | Compressed { .. } | InvalidArchive(_) | Cancelled => Self::Invalid(message),
            _ => Self::Unavailable(message),
        }
    }
}
