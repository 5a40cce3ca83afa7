//! Records for the deletion of volumes and pushed images.
//!
//! A [`Deletion`] is the work that the nodes have left. A [`Leftover`] names the stack that a volume
//! or an image belongs to, once the service that showed this is removed.

use crate::ids::NodeId;
use crate::record::{Hlc, Key, Value};
use crate::time::WallTime;
use crate::voter_set::Epoch;
use peer_api_types::Project;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Volumes and images that some nodes still have to delete from their engines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The time of the request. No other deletion has it.
    pub id: Hlc,
    /// The epoch of the request. The deletion is void in any other one.
    pub epoch: Epoch,
    /// The stack, if this is a part of its removal.
    pub stack: Option<String>,
    /// The names of the volumes. None is a host directory.
    pub volumes: BTreeSet<String>,
    /// The versions of pushed images, each as a name with a digest.
    pub images: BTreeSet<String>,
    /// The nodes that have not confirmed the deletion.
    pub nodes: BTreeSet<NodeId>,
}

impl Deletion {
    /// Returns the change that stores this record.
    pub fn into_change(self) -> (Key, Option<Value>) {
        (
            Key::Deletion(self.id),
            Some(Value::Deletion(Box::new(self))),
        )
    }
}

/// Data that outlives the services that use it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Data {
    /// The volume or host directory with this name.
    Volume(String),
    /// The pushed image with this name and tag.
    Image(String),
}

/// Data that a removed service of a stack has left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// The volume or the image.
    pub data: Data,
    /// The stack's name.
    pub stack: String,
    /// The names of the files from which the stack was deployed, if a release has recorded them.
    pub files: Vec<String>,
    /// When the service was removed.
    pub since: WallTime,
    /// The project that has those files.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it and the later fields as version 7.
    #[serde(skip)]
    pub project: Project,
    /// Where the removed services have mounted the volume.
    #[serde(skip)]
    pub mounts: BTreeSet<FormerMount>,
    /// True for a volume that the files did not declare. The stack owns it, but never deletes it.
    #[serde(skip)]
    pub is_external: bool,
}

/// A mount of a removed service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerMount {
    /// The service's name.
    pub service: String,
    /// The path in the container.
    pub target: String,
}

impl Leftover {
    /// Returns the change that stores this record.
    pub fn into_change(self) -> (Key, Option<Value>) {
        let key = Key::Leftover(self.data.clone());
        (key, Some(Value::Leftover(Box::new(self))))
    }
}

/// The commands for deletions. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletionRequest {
    /// Deletes the volume with this name on all nodes, and its binding.
    DeleteVolume(String),
    /// Reports that the sender has carried out the deletion with this id.
    Confirm(Hlc),
}
