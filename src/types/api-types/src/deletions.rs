//! The deletion of volumes and pushed images: `/peer/deletion-plan` and `/peer/deletions`.

use serde::{Deserialize, Serialize};

/// What the removal of volumes, or of a stack with its data, would delete.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeletionPlan {
    /// The volumes, ordered by name.
    pub volumes: Vec<PlannedVolume>,
    /// The names of the pushed images.
    pub images: Vec<String>,
    /// True if the stack has variables.
    pub has_variables: bool,
    /// One line for each volume of the stack that stays, with the reason.
    pub kept: Vec<String>,
    /// The hostnames of the nodes that did not report their volumes.
    pub unreachable: Vec<String>,
}

/// A volume in a [`DeletionPlan`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedVolume {
    /// The volume's name.
    pub name: String,
    /// The hostnames of the nodes that are known to have a copy.
    pub hostnames: Vec<String>,
}

/// A deletion that some nodes have not carried out yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PendingDeletion {
    /// The stack whose removal has caused it, or `""`.
    pub stack: String,
    /// The names of the volumes.
    pub volumes: Vec<String>,
    /// The versions of pushed images, each as a name with a digest.
    pub images: Vec<String>,
    /// The nodes that remain.
    pub nodes: Vec<DeletingNode>,
}

/// A node in a [`PendingDeletion`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeletingNode {
    /// The node's hostname.
    pub hostname: String,
    /// Why the node cannot finish now, or `""` while it is working.
    pub obstacle: String,
}
