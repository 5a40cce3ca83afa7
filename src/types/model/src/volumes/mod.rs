//! Bindings of node-local volumes to the nodes that have their data.
//!
//! A *binding* is the record that names that node. To *unbind* a volume is to delete its binding. A
//! *hold* on a binding keeps the volume's tasks stopped while the data is copied.
//!
//! A binding changes only through the command log, so its versions form a single chain. This makes
//! a move safe. The write that names the new node is based on the version with the hold, so it
//! fails if the hold has ended during the copy.
//!
//! [`crate::spec::ServiceSpec::volume_claims`] selects the volumes that get a binding.

mod advice;
pub mod names;
pub mod standby;

pub use advice::{
    UNSELECTED_CAUSE, drain_advice, recovery_advice, selection_advice, unbound_waiting_reason,
    waiting_reason,
};

use crate::ids::{NodeId, ServiceId};
use crate::time::WallTime;
use crate::volumes::names::anonymous_prefix;
use crate::volumes::standby::Replication;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Maximum length of a volume's name in bytes. The name of a local volume is a directory name.
pub const MAX_VOLUME_NAME_BYTES: usize = 255;

/// The node of a binding whose data an operator must select, because several nodes have data under
/// its name or a node could not be queried. No member has this id, so the volume's tasks wait.
pub const UNSELECTED_NODE: NodeId = NodeId::from_u128(0);

/// The first protocol version whose agents handle host directories and anonymous volumes.
pub const DERIVED_VOLUMES_SINCE: u16 = 2;

/// The node that has the data of a volume. Tasks that mount the volume run only on that node.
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
    /// When the volume got its data. A hold does not change it, and a move only
    /// [advances](Self::since_after_move) it. The node remembers which of its engine's volumes it
    /// first saw under this value, and accepts no other.
    pub since: WallTime,
    /// The services that have other data under this name: their constraints keep them apart from
    /// this volume's writer, or they already ran elsewhere. The binding does not apply to them.
    pub separate: BTreeSet<ServiceId>,
    /// Set if the data is in a [primary](standby), from which a standby is kept.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 4, if it is set.
    #[serde(skip)]
    pub replication: Option<Replication>,
}

impl VolumeBinding {
    /// Returns the hold, if it keeps the volume's tasks stopped.
    pub fn stopping_hold(&self) -> Option<VolumeHold> {
        self.hold
            .filter(|hold| hold.purpose != HoldPurpose::PreCopy)
    }

    /// Returns the value of `since` for the same data on another node. It must differ from each
    /// earlier value, but must not make outdated files look like a new copy.
    pub fn since_after_move(&self) -> WallTime {
        WallTime(self.since.0 + 1)
    }

    /// Returns whether a mount of this name in `service` refers to the bound volume.
    pub fn applies_to(&self, service: ServiceId) -> bool {
        !self.separate.contains(&service)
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
    /// The data is copied into or out of a [primary](standby), on its own node.
    Convert,
}

impl HoldPurpose {
    /// Returns the word that completes "the volume is being ...".
    pub fn participle(self) -> &'static str {
        match self {
            Self::PreCopy | Self::Move | Self::Rebind => "moved",
            Self::Export => "exported",
            Self::Import => "imported",
            Self::Backup => "backed up",
            Self::Convert => "converted",
        }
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

/// Returns true if Docker accepts `name` as the name of a local volume.
pub fn is_valid_volume_name(name: &str) -> bool {
    name.len() <= MAX_VOLUME_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}
