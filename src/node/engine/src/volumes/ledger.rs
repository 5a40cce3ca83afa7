//! The ledger of this node's volumes, in a file of the agent's data directory.
//!
//! It records five things:
//!
//! - The incomplete [copies](super), and whether each is a replacement.
//! - The [adopted](super::adoption) anonymous volumes.
//! - The volume that has the data of each binding.
//! - The [lineage](super::lineage) of the volumes that were moved.
//! - The [copies of standby volumes](super::standby).
//!
//! The engine cannot store these facts. A prune removes any container or volume that would mark
//! them, and creating such a marker needs space on a disk that a failed copy may have filled.

use super::{LocalCopy, VolumeSettings};
use crate::docker::replace_file;
use peer_model::time::WallTime;
use peer_model::volumes::standby::CopyId;
use peer_model::volumes::{DataLoss, VolumeBinding};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "volumes.json";

/// Distinguishes a volume from an earlier or a later one of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Identity {
    /// The volume was written from an archive, and has this id in a label.
    Copy(String),
    /// The volume was created at this time, if that is known. The unit is seconds, or nanoseconds
    /// for a host directory.
    Created(Option<i64>),
    /// The volume only refers to data outside the engine, so it can be created again.
    External,
}

impl Identity {
    /// Returns the identity of a volume with these settings and this time of creation.
    pub fn new(settings: &VolumeSettings, created: Option<i64>) -> Self {
        if !settings.is_stored_by_engine() {
            return Self::External;
        }

        match settings.labels.get(super::COPY_LABEL) {
            Some(id) => Self::Copy(id.clone()),
            None => Self::Created(created),
        }
    }

    /// Returns whether both can be the same volume. An unknown time of creation matches any other.
    pub fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Created(None), Self::Created(_)) | (Self::Created(_), Self::Created(None)) => {
                true
            }
            _ => self == other,
        }
    }
}

/// A volume that the engine has now.
pub(crate) struct FoundVolume {
    pub identity: Identity,
    /// Whether the volume's directory exists. `None` if the agent cannot see that.
    pub has_directory: Option<bool>,
    /// True for a host directory that is not empty. An operator may replace such a directory, so
    /// it counts as the data whatever its identity.
    pub is_filled_host_directory: bool,
}

impl From<Identity> for FoundVolume {
    fn from(identity: Identity) -> Self {
        Self {
            identity,
            has_directory: None,
            is_filled_host_directory: false,
        }
    }
}

/// The volume that this node first saw under a binding.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct BoundData {
    /// The [`VolumeBinding::since`] of that binding.
    since: WallTime,
    identity: Identity,
    /// The agent saw the volume's directory. Otherwise the engine's paths may not be the agent's,
    /// and a missing directory means nothing.
    #[serde(default)]
    had_directory: bool,
}

impl BoundData {
    /// Returns why `found` does not have this data, if there is a reason.
    fn loss_in(&self, found: &FoundVolume) -> Option<DataLoss> {
        if self.had_directory && found.has_directory == Some(false) {
            return Some(DataLoss::DirectoryDeleted);
        }
        if !self.identity.matches(&found.identity) {
            return Some(DataLoss::Replaced);
        }
        None
    }
}

/// A volume whose writing has begun, but has not been completed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct IncompleteCopy {
    /// The id in the copy's label. Until the copy has one, any volume of its name is incomplete.
    pub id: Option<String>,
    /// The settings of the volume that the copy replaces. Such a copy is incomplete even while it
    /// does not exist, so that no task starts without the data.
    pub replaced: Option<VolumeSettings>,
}

/// The content of the ledger. A key that is a string is the name of a volume.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entries {
    bound: BTreeMap<String, BoundData>,
    pub incomplete: BTreeMap<String, IncompleteCopy>,
    /// The engine's name of each adopted anonymous volume.
    #[serde(default)]
    pub adopted: BTreeMap<String, String>,
    /// The copies of standby volumes, by their id.
    #[serde(default)]
    pub copies: BTreeMap<CopyId, LocalCopy>,
    /// The volumes that a move has written or left.
    #[serde(default)]
    pub moved: BTreeMap<String, super::lineage::MovedVolume>,
}

impl Entries {
    /// Returns whether the volume `name` is incomplete. `found` is `None` if it does not exist.
    pub fn is_incomplete(&self, name: &str, found: Option<&Identity>) -> bool {
        let Some(copy) = self.incomplete.get(name) else {
            return false;
        };

        match (found, &copy.id) {
            // A missing volume is incomplete only during its replacement.
            (None, _) => copy.replaced.is_some(),
            // Without an id, the copy cannot be distinguished from another volume of its name.
            (Some(_), None) => true,
            (Some(found), Some(id)) => matches!(found, Identity::Copy(other) if other == id),
        }
    }

    /// Forgets which volume has the data of `name`, because that data was moved on purpose.
    pub fn forget_data(&mut self, name: &str) {
        self.bound.remove(name);
    }

    /// Returns whether a volume was seen under `binding`.
    pub fn knows(&self, binding: &VolumeBinding) -> bool {
        self.identity_of(binding).is_some()
    }

    /// Returns whether the volume that was seen under `binding` had its data outside the engine.
    pub fn is_external(&self, binding: &VolumeBinding) -> bool {
        self.identity_of(binding) == Some(&Identity::External)
    }

    fn identity_of(&self, binding: &VolumeBinding) -> Option<&Identity> {
        Some(&self.data_of(binding)?.identity)
    }

    /// Returns the record for `binding`. One from an earlier binding of that name does not count.
    fn data_of(&self, binding: &VolumeBinding) -> Option<&BoundData> {
        let data = self.bound.get(&binding.name)?;
        (data.since == binding.since).then_some(data)
    }

    /// Compares the engine's volume with the data of `binding`. The first complete volume that is
    /// found under a binding is recorded as its data. Returns `None` if no data was lost.
    pub fn check(
        &mut self,
        binding: &VolumeBinding,
        found: Option<FoundVolume>,
    ) -> Option<DataLoss> {
        let identity = found.as_ref().map(|found| &found.identity);
        if self.is_incomplete(&binding.name, identity) {
            return Some(DataLoss::Incomplete);
        }

        let Some(found) = found else {
            // A binding is unused until the leader has seen a task run on it. Its volume may not
            // have been created yet, which is no loss.
            let has_existed = self.knows(binding) || !binding.is_unused;
            return has_existed.then_some(DataLoss::Missing);
        };

        if let Some(known) = self.data_of(binding)
            && !found.is_filled_host_directory
        {
            return known.loss_in(&found);
        }

        let data = BoundData {
            since: binding.since,
            identity: found.identity,
            had_directory: found.has_directory == Some(true),
        };
        self.bound.insert(binding.name.clone(), data);
        None
    }

    /// Returns the volumes whose replacement is incomplete, and whose binding has been *released*:
    /// the ledger has a record from a binding, but that binding is not among the current
    /// `bindings`.
    pub fn released_replacements(&self, bindings: &[VolumeBinding]) -> Vec<String> {
        let mut names = Vec::new();
        for (name, copy) in &self.incomplete {
            let is_still_bound = bindings
                .iter()
                .any(|binding| binding.name == *name && self.knows(binding));
            if copy.replaced.is_some() && self.bound.contains_key(name) && !is_still_bound {
                names.push(name.clone());
            }
        }
        names
    }

    /// Forgets the data of the volumes that are not among `bindings`. Keeps the entries on which
    /// [`Self::released_replacements`] depends.
    pub fn keep_only(&mut self, bindings: &[VolumeBinding]) {
        let released = self.released_replacements(bindings);
        self.bound.retain(|name, _| {
            released.contains(name) || bindings.iter().any(|binding| binding.name == *name)
        });
    }
}

/// The entries and their file.
pub(super) struct Ledger {
    pub entries: Entries,
    /// The entries that the file has.
    saved: Entries,
    path: PathBuf,
}

impl Ledger {
    /// Reads the ledger in `data_dir`. It is empty if its file is missing or damaged.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE_NAME);
        let entries = read_entries(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {}; trusting the volumes", path.display());
            }
            Entries::default()
        });

        Self {
            saved: entries.clone(),
            entries,
            path,
        }
    }

    /// Makes the entries durable, if they have changed.
    pub async fn save(&mut self) -> io::Result<()> {
        if self.entries == self.saved {
            return Ok(());
        }

        let path = self.path.clone();
        let bytes = serde_json::to_vec(&self.entries)?;
        tokio::task::spawn_blocking(move || replace_file(&path, &bytes)).await??;
        self.saved = self.entries.clone();
        Ok(())
    }

    /// Like [`Self::save`], but leaves a failed write to the next call.
    pub async fn try_save(&mut self) {
        if let Err(error) = self.save().await {
            tracing::debug!(%error, "cannot save {}; retrying later", self.path.display());
        }
    }
}

fn read_entries(path: &Path) -> io::Result<Entries> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}
