//! The volumes of the cluster's services: `/peer/volumes`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use crate::serde_support::{null_as_default, string_enum};
use crate::{BackupSnapshot, ErrorBody};

/// The response of `GET /peer/volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    /// The volumes, ordered by name.
    #[serde(deserialize_with = "null_as_default")]
    pub volumes: Vec<Volume>,
    /// The hostnames of the nodes that did not report their volumes.
    #[serde(deserialize_with = "null_as_default")]
    pub unreachable: Vec<String>,
}

/// One volume name, and the nodes that have a volume of that name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    /// The name, after the expansion of templates.
    pub name: String,
    /// Whether the volume is bound, and whether its tasks can run.
    pub state: VolumeState,
    /// The ID of the node that the volume is bound to, or `""`.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The hostname of that node, or `""`.
    pub hostname: String,
    /// During a copy, `moved`, `exported`, `imported`, `backed up` or `converted`. Otherwise `""`.
    pub activity: String,
    /// The names of the services that use the volume.
    #[serde(deserialize_with = "null_as_default")]
    pub services: Vec<String>,
    /// The volumes of this name on the engines of the reachable nodes.
    #[serde(deserialize_with = "null_as_default")]
    pub copies: Vec<VolumeCopy>,
    /// The latest successful backup.
    pub last_backup: Option<BackupSnapshot>,
    /// The reason why the latest backup failed, or `""`.
    pub last_backup_error: String,
    /// The standby, once the label `peer.standby` has taken effect.
    pub standby: Option<VolumeStandby>,
}

/// The copy of a volume that another node keeps for a failover.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeStandby {
    /// `manual` or `auto`, or `""` if no service with the label uses the volume.
    pub mode: String,
    /// How well the standby protects the volume.
    pub state: StandbyState,
    /// The ID of the node that must keep the standby, or `""`.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The hostname of that node, or `""`.
    pub hostname: String,
    /// The age of that node's latest complete snapshot in nanoseconds, if it has one.
    pub lag: Option<u64>,
    /// 1 after the conversion. Each failover and each move increases it.
    pub epoch: u64,
    /// The reason why the latest transfer to the standby failed, or `""`.
    pub error: String,
}

string_enum! {
    /// Whether a volume is bound to a node, and whether its tasks can run.
    pub enum VolumeState {
        /// The volume's tasks run only on its node.
        Bound = "bound",
        /// The volume's node is down or cannot reach its engine, so its tasks wait.
        Unavailable = "unavailable",
        /// The volume's node no longer has the data, so its tasks wait for an operator.
        Missing = "missing",
        /// The volume's tasks are stopped for a move, an export or an import.
        Held = "held",
        /// The volume's tasks can run on any node.
        Unbound = "unbound",
    }
}

/// A volume on one node's engine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCopy {
    /// The ID of the node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The hostname of the node.
    pub hostname: String,
    /// The volume's driver.
    pub driver: String,
    /// True if a running container mounts it.
    pub in_use: bool,
    /// True if a move or an import is writing it, or was interrupted.
    pub incomplete: bool,
    /// The name in `docker volume ls`. A copy of a standby volume has a name of its own.
    pub docker_volume: String,
    /// True for a former primary or standby. It is kept for the operator, and no task starts on it.
    pub kept: bool,
}

/// One entry in the response of `GET /peer/nodes/ID/volume-moves`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeMove {
    /// The name of the volume. The other volumes of its tasks move with it.
    pub volume: String,
    /// The ID of the destination.
    #[serde(rename = "NodeID")]
    pub node_id: String,
}

/// One line in the response of a move, a failover or an import. The last line has the stage `done`
/// or `failed`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeProgress {
    /// The current stage.
    pub stage: TransferStage,
    /// The name of the volume. A move also copies the other volumes of the same task.
    pub volume: String,
    /// The hostname of the destination.
    pub hostname: String,
    /// The number of bytes of the volume's tar archive that the destination has received.
    /// The count starts again after the stage `pre-copied`.
    pub bytes: u64,
    /// In the stage `planned`, the reason why a move has no pre-copy. In the stage `promoted`, the
    /// writes that a forced failover may have lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The reason for the stage `failed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
}

string_enum! {
    /// The stage of a move, a failover or an import.
    pub enum TransferStage {
        /// The checks have passed with a warning.
        Planned = "planned",
        /// A new instance of the service is starting, or is loading a dump.
        Loading = "loading",
        /// The tasks that use the volume are stopping.
        Stopping = "stopping",
        /// The destination is receiving the volume.
        Copying = "copying",
        /// The destination has the files that could be copied while the tasks run.
        PreCopied = "pre-copied",
        /// The destination has verified the checksum and has the volume on disk.
        Copied = "copied",
        /// The destination is replacing the existing data with the copies.
        Replacing = "replacing",
        /// The standby on the destination is catching up, while the tasks still run.
        Synchronizing = "synchronizing",
        /// The standby on the destination has become the primary. After a forced failover, the
        /// warning states the age of its copy.
        Promoted = "promoted",
        /// The volume is bound to the destination, and its tasks can start.
        Done = "done",
        /// The operation failed.
        Failed = "failed",
    }
}

string_enum! {
    /// How well a standby protects its volume.
    pub enum StandbyState {
        /// The standby is a few seconds behind.
        Current = "current",
        /// The standby is receiving its first copy.
        Copying = "copying",
        /// The standby has a copy, but has not received the recent changes.
        Behind = "behind",
        /// The standby's node has no space for further changes.
        Full = "full",
        /// No node is suitable, or the selected one is unavailable or cannot get a copy.
        Missing = "missing",
    }
}

/// The response of `GET /peer/nodes/ID/anonymous-volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AnonymousVolumes {
    /// The writable volumes with a random name in the running tasks of Swarm on the node.
    pub of_swarm: Vec<SwarmVolume>,
    /// The engine's name of each volume for which the cluster has another name, by that name.
    pub engine_names: BTreeMap<String, String>,
}

/// A volume with a random name in a task of Swarm.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmVolume {
    /// The ID of the task in Swarm.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The path in the container.
    pub path: String,
    /// The name in the engine.
    pub name: String,
}
