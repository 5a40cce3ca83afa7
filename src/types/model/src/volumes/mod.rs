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

pub mod names;

use crate::ids::{NodeId, ServiceId};
use crate::problem::{ConditionKind, NodeProblem, Subject};
use crate::spec::STATELESS_LABEL;
use crate::time::WallTime;
use crate::volumes::names::{anonymous_prefix, directory_of};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum length of a volume's name in bytes. The name of a local volume is a directory name.
pub const MAX_VOLUME_NAME_BYTES: usize = 255;

/// The message of a task that is stopped because its volume is held, released or on another node.
pub const VOLUME_STOP_REASON: &str = "stopped because its volume is copied or released";

/// The node of a binding whose data an operator must select, because several nodes have data under
/// its name or a node could not be queried. No member has this id, so the volume's tasks wait.
pub const UNSELECTED_NODE: NodeId = NodeId::from_u128(0);

/// The first protocol version whose agents handle host directories and anonymous volumes.
pub const DERIVED_VOLUMES_SINCE: u16 = 2;

/// Lookups in the bindings of a cluster.
pub trait Bindings {
    /// Returns true if the volume has a binding.
    fn is_bound(&self, volume: &str) -> bool;

    /// Returns the bound volumes whose name starts with the service's [`anonymous_prefix`].
    fn anonymous_volumes(&self, service: &str) -> BTreeSet<String>;
}

/// The names of all bound volumes.
impl Bindings for BTreeSet<String> {
    fn is_bound(&self, volume: &str) -> bool {
        self.contains(volume)
    }

    fn anonymous_volumes(&self, service: &str) -> BTreeSet<String> {
        let prefix = anonymous_prefix(service);
        let following = self.range(prefix.clone()..);
        let matching = following.take_while(|name| name.starts_with(&prefix));
        matching.cloned().collect()
    }
}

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
    /// The services that have other data under this name: their constraints keep them apart from
    /// this volume's writer, or they already ran elsewhere. The binding does not apply to them.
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

        let is_directory = directory_of(volume).is_some();
        let (cause, fix) = match self {
            Self::Missing | Self::DirectoryDeleted if is_directory => (
                "the data is missing, because the host directory is gone",
                format!("mount its disk on {host}, or {restore_or_release}"),
            ),
            Self::Replaced if is_directory => (
                "the data is missing, because an empty directory has replaced the host directory",
                format!(
                    "mount its disk on {host}, restore a backup with {restore}, or accept the \
                     empty directory with `peer volume move --no-copy {volume} {host}`"
                ),
            ),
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
    /// The [`crate::nodes::NodeDescription::boot_id`] of the coordinating agent.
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

/// Why the tasks of a volume on [`UNSELECTED_NODE`] wait.
pub const UNSELECTED_CAUSE: &str =
    "several nodes have data under this name, or a node that may have some did not respond";

/// Names the commands that select the data of a volume on [`UNSELECTED_NODE`].
pub fn selection_advice(volume: &str) -> String {
    format!(
        "find the data with `peer volume ls`, and select it with `peer volume move --no-copy \
         {volume} NODE`, or run `peer volume release {volume}` if the volume is new"
    )
}

/// Explains why a task waits for the node `hostname`, which has its data in `source` without a
/// binding. `problem` is the scheduler's description, such as "node down".
pub fn unbound_waiting_reason(
    service: &str,
    source: &str,
    hostname: &str,
    problem: &str,
) -> String {
    format!(
        "this replica's data in {source} is on {hostname} ({problem}): wait for the node, or give \
         up that data with `peer service update --label-add {STATELESS_LABEL}=true {service}`"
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
