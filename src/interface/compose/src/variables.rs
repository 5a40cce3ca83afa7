//! The variables that Compose files can use.

use crate::env_file::{self, Definition, Definitions, EnvFileError};
use crate::error::ComposeError;
use crate::text::read_text;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Variable values by name.
pub type Variables = BTreeMap<String, String>;

/// The variables of the process and of `.env` files. The process takes precedence.
#[derive(Clone)]
pub struct Environment {
    process: Variables,
    files: Definitions,
    used_from_files: RefCell<BTreeSet<String>>,
}

impl Environment {
    /// Creates an environment without files.
    pub fn new(process: Variables) -> Self {
        Self {
            process,
            files: Definitions::new(),
            used_from_files: RefCell::default(),
        }
    }

    /// Adds the variables of `files` that are not set yet. A later file overrides an earlier one.
    pub fn read_files(&mut self, files: &[PathBuf]) -> Result<(), ComposeError> {
        let mut added = Definitions::new();
        for file in files {
            let text = read_text(file).map_err(ComposeError::ReadEnvFile)?;
            env_file::parse(&text, file, &|name| self.peek(name), &mut added)?;
        }

        added.append(&mut self.files);
        self.files = added;
        Ok(())
    }

    /// Sets a variable, whatever the process or a file has set.
    pub fn set(&mut self, name: &str, value: &str) {
        self.process.insert(name.to_owned(), value.to_owned());
    }

    /// Returns the value of a variable, and records its use if it comes from a file.
    pub fn get(&self, name: &str) -> Option<&str> {
        if let Some(value) = self.of_process(name) {
            return Some(value);
        }

        let definition = self.files.get(name)?;
        self.used_from_files.borrow_mut().insert(name.to_owned());
        Some(&definition.value)
    }

    /// Returns a variable without recording its use.
    pub fn peek(&self, name: &str) -> Option<Definition> {
        match self.of_process(name) {
            Some(value) => Some(Definition::complete(value)),
            None => self.files.get(name).cloned(),
        }
    }

    /// Returns the value of a variable of the process.
    pub fn of_process(&self, name: &str) -> Option<&str> {
        self.process.get(name).map(String::as_str)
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
