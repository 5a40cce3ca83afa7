//! The variables that Compose files can use.

use crate::env_file::{self, Definition, Definitions, EnvFileError};
use crate::error::ComposeError;
use crate::files::Files;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

/// Variable values by name.
pub type Variables = BTreeMap<String, String>;

/// The variables of the process, of the cluster and of `.env` files, in their order of precedence.
#[derive(Clone)]
pub struct Environment {
    /// The values that the loader has set itself. They count as those of the process.
    fixed: Variables,
    process: Variables,
    cluster: Variables,
    files: Definitions,
    used_from_files: RefCell<BTreeSet<String>>,
    /// The names that the lines of `files` have looked up.
    used_in_files: RefCell<BTreeSet<String>>,
    /// The names that were looked up. The clones for included projects share them.
    looked_up: Rc<RefCell<BTreeSet<String>>>,
}

impl Environment {
    /// Creates an environment without files.
    pub fn new(process: Variables, cluster: Variables) -> Self {
        Self {
            fixed: Variables::new(),
            process,
            cluster,
            files: Definitions::new(),
            used_from_files: RefCell::default(),
            used_in_files: RefCell::default(),
            looked_up: Rc::default(),
        }
    }

    /// Adds the variables of `paths` that are not set yet. A later file overrides an earlier one.
    pub fn read_files(&mut self, paths: &[PathBuf], files: &Files) -> Result<(), ComposeError> {
        let mut added = Definitions::new();
        for path in paths {
            let text = files.text(path).map_err(ComposeError::ReadEnvFile)?;
            let lookup = |name: &str| {
                self.used_in_files.borrow_mut().insert(name.to_owned());
                self.peek(name)
            };
            env_file::parse(&text, path, &lookup, &mut added)?;
        }

        // `append` overwrites, so the variables from earlier calls win.
        added.append(&mut self.files);
        self.files = added;
        Ok(())
    }

    /// Sets a variable, whatever the process, the cluster or a file has set.
    pub fn set(&mut self, name: &str, value: &str) {
        self.fixed.insert(name.to_owned(), value.to_owned());
    }

    /// Returns the value of a variable, and records its use.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.record(name);
        self.get_private(name)
    }

    /// Like [`Self::get`], but keeps the value out of [`Self::used_from_process`]. The cluster must
    /// not receive the secret of a build.
    pub fn get_private(&self, name: &str) -> Option<&str> {
        self.outside_files(name).or_else(|| self.of_files(name))
    }

    /// Records that the stack depends on a variable.
    pub fn record(&self, name: &str) {
        if !self.fixed.contains_key(name) {
            self.looked_up.borrow_mut().insert(name.to_owned());
        }
    }

    /// Returns a variable for a line of a file, which may turn out to be unused.
    pub fn peek(&self, name: &str) -> Option<Definition> {
        self.record(name);

        match self.outside_files(name) {
            Some(value) => Some(Definition::complete(value)),
            None => self.files.get(name).cloned(),
        }
    }

    /// Returns the value of a variable of the process.
    pub fn of_process(&self, name: &str) -> Option<&str> {
        let value = self.fixed.get(name).or(self.process.get(name))?;
        self.record(name);
        Some(value)
    }

    /// Returns the value that the files give a variable, whatever takes precedence.
    pub fn of_files(&self, name: &str) -> Option<&str> {
        let definition = self.files.get(name)?;
        self.used_from_files.borrow_mut().insert(name.to_owned());
        Some(&definition.value)
    }

    fn outside_files(&self, name: &str) -> Option<&str> {
        let sources = [&self.fixed, &self.process, &self.cluster];
        let value = sources.into_iter().find_map(|source| source.get(name));
        value.map(String::as_str)
    }

    /// Returns true if the cluster holds a value for this name.
    pub fn is_in_cluster(&self, name: &str) -> bool {
        self.cluster.contains_key(name)
    }

    /// Returns true if the cluster holds any value.
    pub fn has_held_values(&self) -> bool {
        !self.cluster.is_empty()
    }

    /// Returns the cluster's variables that are a part of the value of `name`, with their values.
    /// That is the variable itself, or one that its line in a file has used.
    pub fn held_values_in(&self, name: &str) -> Vec<(&str, &str)> {
        let in_file = match self.outside_files(name) {
            Some(_) => None,
            None => self.files.get(name),
        };
        let used_in_files = self.used_in_files.borrow();

        let mut held = Vec::new();
        for other in self.cluster.keys() {
            let value = self.outside_files(other).unwrap_or_default();
            let is_part = in_file.is_some_and(|it| it.value.contains(value));
            if other == name || (is_part && used_in_files.contains(other)) {
                held.push((other.as_str(), value));
            }
        }
        held
    }

    /// Returns the variables of the process that were looked up.
    pub fn used_from_process(&self) -> Variables {
        self.used_part(&self.process)
    }

    /// Returns the cluster's variables that were looked up, also if the process overrides them.
    pub fn used_from_cluster(&self) -> Variables {
        self.used_part(&self.cluster)
    }

    fn used_part(&self, source: &Variables) -> Variables {
        let names = self.looked_up.borrow();
        let entries = names.iter().filter_map(|name| source.get_key_value(name));
        Variables::from_iter(entries.map(|(name, value)| (name.clone(), value.clone())))
    }

    /// Returns the names for which [`Self::get`] returned a value from a file.
    pub fn used_from_files(&self) -> Vec<String> {
        self.used_from_files.borrow().iter().cloned().collect()
    }

    /// Fails if [`Self::get`] returned a value that lacks an unset variable. A `.env` often has
    /// further lines for other programs, and those must not fail a deploy.
    pub fn check_used(&self) -> Result<(), Box<EnvFileError>> {
        for name in self.used_from_files() {
            self.files[&name].check()?;
        }
        Ok(())
    }
}
