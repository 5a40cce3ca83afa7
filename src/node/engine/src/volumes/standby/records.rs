//! The ledger's entries for the copies of standby volumes.

use crate::volumes::ledger::Entries;
use peer_model::volumes::standby::CopyId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The start of the name under which the agent reaches a plain volume that a primary hides.
const PLAIN_ALIAS_PREFIX: &str = "peer-plain.";

/// A copy on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCopy {
    /// Whether it receives snapshots.
    pub role: CopyRole,
    /// The volumes of a writable copy. Those of a standby are in its latest snapshot.
    pub volumes: BTreeMap<String, VolumeUse>,
}

/// What a copy is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRole {
    /// It has only read-only snapshots.
    Standby {
        /// The primary that sends them.
        source: CopyId,
    },
    /// It is a primary, or has been one, or is a standby that an operator may read.
    Writable,
}

/// The state of a volume in a writable copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeUse {
    /// A conversion is writing it, or it is being deleted. It has no data that matters.
    Abandoned,
    /// Tasks use it, and the plain volume from which it was converted must be deleted.
    Converted,
    /// Its copy was promoted, but no task has needed the volume yet.
    Promoted,
    /// Tasks use it.
    InUse,
    /// It was converted back. It is deleted once its binding no longer names this copy.
    ConvertedBack,
    /// Another copy has all of its writes. It is deleted once that one has a standby.
    Superseded,
    /// It may have writes that no other copy has, so only an operator deletes it.
    Kept,
}

impl VolumeUse {
    /// Returns true if the volume's name stands for this copy.
    pub fn is_in_use(self) -> bool {
        matches!(self, Self::Converted | Self::InUse)
    }
}

impl LocalCopy {
    /// Iterates over the names of the volumes that stand for this copy.
    pub fn volumes_in_use(&self) -> impl Iterator<Item = &String> {
        let in_use = self.volumes.iter().filter(|(_, state)| state.is_in_use());
        in_use.map(|(name, _)| name)
    }
}

/// Returns the name that stands for the plain volume `name` while a primary hides it.
pub fn plain_alias(name: &str) -> String {
    format!("{PLAIN_ALIAS_PREFIX}{name}")
}

impl Entries {
    /// Returns the copy in which tasks use the volume `name`, if there is one.
    pub(in crate::volumes) fn primary_of(&self, name: &str) -> Option<CopyId> {
        let mut copies = self.copies.iter();
        let (id, _) = copies.find(|(_, copy)| {
            let state = copy.volumes.get(name);
            state.is_some_and(|state| state.is_in_use())
        })?;
        Some(*id)
    }

    pub(super) fn set_use(&mut self, id: CopyId, name: &str, state: VolumeUse) {
        if let Some(copy) = self.copies.get_mut(&id) {
            copy.volumes.insert(name.to_owned(), state);
        }
    }

    /// Returns the engine's name of each volume for which the cluster has another name.
    pub(in crate::volumes) fn engine_names(&self) -> BTreeMap<String, String> {
        let mut names = self.adopted.clone();

        for (id, copy) in &self.copies {
            for name in copy.volumes_in_use() {
                let hidden = names.insert(name.clone(), id.engine_name(name));
                names.insert(plain_alias(name), hidden.unwrap_or_else(|| name.clone()));
            }
        }
        names
    }

    /// Returns false for the volumes of the engine that are only a step of this module's work.
    pub(in crate::volumes) fn is_listed(&self, name: &str) -> bool {
        if name.starts_with(PLAIN_ALIAS_PREFIX) {
            return false;
        }
        let Some((id, volume)) = CopyId::parse_engine_name(name) else {
            return true;
        };

        let state = self
            .copies
            .get(&id)
            .and_then(|copy| copy.volumes.get(volume));
        matches!(state, None | Some(VolumeUse::Kept))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stands_only_for_the_copy_in_use() {
        let copy = |state| LocalCopy {
            role: CopyRole::Writable,
            volumes: [("db".to_owned(), state)].into(),
        };
        let mut entries = Entries::default();
        entries.adopted.insert("db".into(), "random".into());
        entries.copies.insert(CopyId(1), copy(VolumeUse::Kept));
        assert_eq!(entries.engine_names()["db"], "random");

        entries.copies.insert(CopyId(2), copy(VolumeUse::InUse));
        let stored = serde_json::to_string(&entries).unwrap();
        let names = serde_json::from_str::<Entries>(&stored)
            .unwrap()
            .engine_names();

        assert_eq!(names["db"], CopyId(2).engine_name("db"));
        assert_eq!(names[&plain_alias("db")], "random");
    }
}
