//! The record of all that a load has read. The cluster stores it with each release, so that any
//! client can load the stack again with other variables.
//!
//! A newer client reads the record of an older one, so a field can be added, but never renamed.

use crate::dialect::Dialect;
use crate::error::LoadError;
use crate::files::{Files, Texts};
use crate::load::{Loader, Stack};
use crate::selection::Selection;
use crate::variables::Variables;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The inputs of one load, without the contents of the files of secrets and configs.
///
/// A load from it reads neither the disk nor the environment. Those contents are then empty.
#[derive(Serialize, Deserialize)]
pub struct Source {
    pub(crate) dialect: Dialect,
    pub(crate) stack: String,
    pub(crate) profiles: Vec<String>,
    pub(crate) selection: Selection,
    pub(crate) texts: Texts,
    /// The variables of the process that the load has used.
    pub(crate) process: Variables,
    /// The cluster's values of the variables that the load has looked up.
    pub(crate) cluster: Variables,
}

impl Source {
    /// Parses [`Stack::source`]. Returns `None` if another program has written the text.
    pub fn parse(text: &str) -> Option<Self> {
        let source: Self = serde_json::from_str(text).ok()?;
        (!source.selection.compose_files.is_empty()).then_some(source)
    }

    /// Repeats the recorded load.
    pub fn load(&self) -> Result<Stack, LoadError> {
        self.loader(self.process.clone()).load(&self.cluster)
    }

    /// Loads the recorded files with other variables of the `cluster`.
    ///
    /// A recorded value of the process no longer applies if the cluster's value has changed since,
    /// or if its name is in `assigned`. It would otherwise hide that change.
    pub fn load_with(
        &self,
        cluster: &Variables,
        assigned: &BTreeSet<String>,
    ) -> Result<Stack, LoadError> {
        let mut process = self.process.clone();
        process.retain(|name, _| {
            let current = cluster.get(name);
            let has_changed = current.is_some() && current != self.cluster.get(name);
            !has_changed && !assigned.contains(name)
        });

        self.loader(process).load(cluster)
    }

    /// Like [`Self::load_with`], but the `assigned` variables have their recorded values. The two
    /// results thus differ only where the files use those variables.
    pub fn load_before(
        &self,
        cluster: &Variables,
        assigned: &BTreeSet<String>,
    ) -> Result<Stack, LoadError> {
        let mut earlier = cluster.clone();
        for name in assigned {
            match self.cluster.get(name) {
                Some(value) => earlier.insert(name.clone(), value.clone()),
                None => earlier.remove(name),
            };
        }

        self.load_with(&earlier, &BTreeSet::new())
    }

    /// Returns true if the load has looked up this variable of the cluster.
    pub fn uses_held_variable(&self, name: &str) -> bool {
        self.cluster.contains_key(name)
    }

    fn loader(&self, process: Variables) -> Loader {
        Loader {
            dialect: self.dialect,
            stack: self.stack.clone(),
            profiles: self.profiles.clone(),
            selection: self.selection.clone(),
            process,
            files: Files::recorded(self.texts.clone()),
        }
    }
}
