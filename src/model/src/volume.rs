//! Bindings of node-local volumes to the nodes that have their data.
//!
//! A binding is ordered like an operator's write, so its versions form a single chain. This makes a
//! move safe: the write that names the new node is based on the hold under which the data was
//! copied, and it fails if the hold has ended in the meantime.
//!
//! [`crate::spec::ServiceSpec::volume_claims`] selects the volumes that get a binding.
//!
//! A *hold* on a binding keeps the volume's tasks stopped while the data is copied. To *release* a
//! volume is to delete its binding. [`crate::record`] describes how the writes of operators are
//! *ordered*.

use crate::ids::{NodeId, ServiceId};
use crate::problem::{ConditionKind, NodeProblem, Subject};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum length of a volume's name in bytes. The name of a local volume is a directory name.
pub const MAX_VOLUME_NAME_BYTES: usize = 255;

/// The message of a task that is stopped because its volume is held, released or on another node.
pub const VOLUME_STOP_REASON: &str = "stopped because its volume is copied or released";

/// The node that has the data of a volume. Tasks that claim the volume run only on that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeBinding {
    /// The volume's name, after template expansion.
    pub name: String,
    /// The node that has the data.
    pub node: NodeId,
    /// Set while the data is being copied. See also [`Self::stopping_hold`].
    pub hold: Option<VolumeHold>,
    /// True if the leader bound the volume for a task, and has not seen a task run on it. The
    /// volume may then not exist yet. An operator binds only data that exists.
    pub is_unused: bool,
    /// When the volume was bound. A hold does not change it. The node remembers which of its
    /// engine's volumes it first saw under this value, and accepts no other.
    pub since: WallTime,
    /// The services that have another volume of this name, because their constraints keep them
    /// apart from this one's writer. The binding does not apply to them.
    pub separate: BTreeSet<ServiceId>,
}

impl VolumeBinding {
    /// Returns the hold, if it keeps the volume's tasks stopped.
    pub fn stopping_hold(&self) -> Option<VolumeHold> {
        self.hold
            .filter(|hold| hold.purpose != HoldPurpose::PreCopy)
    }

    /// Returns whether a mount of this name in `service` refers to the bound volume.
    pub fn applies_to(&self, service: ServiceId) -> bool {
        !self.separate.contains(&service)
    }
}

/// The reason why a node no longer has the data of a volume that is bound to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataLoss {
    /// The engine has no volume of that name.
    Missing,
    /// The engine has another volume of that name.
    Replaced,
    /// An import or a move has not finished writing the volume.
    Incomplete,
    /// The engine lists the volume, but its directory is gone.
    DirectoryDeleted,
}

impl DataLoss {
    /// Returns the problem that the node `host` reports for `volume`.
    pub fn to_problem(self, volume: &str, host: &str) -> NodeProblem {
        let restore = format!(
            "`peer volume restore --replace {volume}` or `peer volume import --replace \
             {volume} FILE`"
        );
        let restore_or_release = format!(
            "restore a backup with {restore}, {}, or start with an empty volume with `peer volume \
             release {volume}`",
            use_of_copy(volume)
        );

        let (cause, fix) = match self {
            Self::Missing => (
                "the data is missing, because Docker no longer has the volume",
                restore_or_release,
            ),
            Self::Replaced => (
                "the data is missing, because the volume was removed and created again",
                format!(
                    "restore a backup with {restore}, or accept the new volume with `peer volume \
                     move --no-copy {volume} {host}`"
                ),
            ),
            Self::DirectoryDeleted => (
                "the data is missing, because the volume's directory was deleted",
                format!(
                    "remove the volume and its containers from Docker on {host}, and then \
                     {restore_or_release}"
                ),
            ),
            Self::Incomplete => ("the volume is an incomplete copy", restore_or_release),
        };

        NodeProblem::error(ConditionKind::VolumeMissing, cause, fix).about(Subject::volume(volume))
    }
}

/// Reserves a volume while one run of an agent coordinates a copy. Except during a pre-copy, its
/// tasks are stopped. The leader ends the hold if that agent stops or becomes unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHold {
    /// The coordinating node.
    pub node: NodeId,
    /// The [`crate::node::NodeDescription::boot_id`] of the coordinating agent.
    pub boot_id: u64,
    /// The operation that needs the hold.
    pub purpose: HoldPurpose,
}

/// The operation for which a volume is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldPurpose {
    /// The data is copied to another node.
    Move,
    /// The data is written to an archive.
    Export,
    /// The data is read from an archive.
    Import,
    /// The data is written to a repository.
    Backup,
    /// The volume is bound to data that a node already has.
    Rebind,
    /// The data is copied to another node while the tasks still run. [`Self::Move`] follows.
    PreCopy,
}

impl HoldPurpose {
    /// Returns the word that completes "the volume is being ...".
    pub fn participle(self) -> &'static str {
        match self {
            Self::PreCopy | Self::Move | Self::Rebind => "moved",
            Self::Export => "exported",
            Self::Import => "imported",
            Self::Backup => "backed up",
        }
    }
}

/// Returns true if Docker accepts `name` as the name of a local volume.
pub fn is_valid_volume_name(name: &str) -> bool {
    name.len() <= MAX_VOLUME_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Explains why a task waits for the node `hostname`, and names the commands that resolve this.
/// `problem` is the scheduler's description, such as "node down". `can_move` is true if the node's
/// data can be read.
pub fn waiting_reason(volume: &str, hostname: &str, problem: &str, can_move: bool) -> String {
    let advice = if can_move {
        format!("run `peer volume move {volume} NODE` to move the data")
    } else {
        format!("wait for the node, or {}", recovery_advice(volume))
    };

    format!("volume {volume} is on {hostname} ({problem}): {advice}")
}

/// Names the ways to continue without the node of `volume`. The one that loses all data is last.
pub fn recovery_advice(volume: &str) -> String {
    format!(
        "restore a backup with `peer volume restore {volume}` or `peer volume import --replace \
         --node NODE {volume} FILE`, {}, or run `peer volume release {volume}` to start with an \
         empty volume",
        use_of_copy(volume)
    )
}

fn use_of_copy(volume: &str) -> String {
    format!(
        "use an older copy, if `peer volume ls` lists one, with `peer volume move --no-copy \
         {volume} NODE`"
    )
}

/// Names the commands that move `volume` away from the drained node `hostname`.
pub fn drain_advice(volume: &str, hostname: &str) -> String {
    format!(
        "run `peer node update --availability drain --move-volumes {hostname}`, or choose the \
         node with `peer volume move {volume} NODE`"
    )
}
