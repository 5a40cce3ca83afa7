//! A project on disk, which both programs read.

use super::compare::{Mismatch, compare_printed, compare_stacks};
use crate::{LoadError, LoadOptions, Stack, Variables, find_files, load_project};
use serde::Deserialize;
use serde_json::Value;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The arguments and the variables of both programs.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Command {
    /// The Compose files. Without any, each program searches for them.
    pub files: Vec<String>,
    pub env_files: Vec<String>,
    pub profiles: Vec<String>,
    pub name: String,
    /// The folder in which the programs start, below that of the project.
    pub dir: String,
    pub variables: Variables,
}

/// The result of running both programs.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// Docker Compose refuses the project with this error.
    Invalid(String),
    /// Only peer refuses the project, with these errors.
    Refused(Vec<String>),
    /// Both accept the project, and their results differ at these places.
    Compared(Vec<Mismatch>),
}

pub struct Folder {
    pub dir: PathBuf,
    /// Has the files that the comparison writes, and usually the project.
    pub scratch: TempDir,
}

impl Folder {
    /// Creates a folder with the name `My Shop`, from the paths and the contents of its files.
    pub fn write(files: &[(impl AsRef<Path>, impl AsRef<[u8]>)]) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("My Shop");

        for (path, content) in files {
            let path = dir.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        Self { dir, scratch }
    }

    /// Compares what the programs print. Then compares the specs of the project with the specs of
    /// Docker Compose's output, which shows that the conversion reads each syntax in the same way.
    pub fn compare(&self, command: &Command) -> Outcome {
        let printed = match self.run_docker_compose(command) {
            Ok(printed) => printed,
            Err(error) => return Outcome::Invalid(error),
        };
        let refused = |error: LoadError| {
            Outcome::Refused(error.errors().iter().map(ToString::to_string).collect())
        };

        let stack = match self.load(command) {
            Ok(stack) => stack,
            Err(error) => return refused(error),
        };
        let mismatches = compare_printed(&printed, &stack.resolved);
        if !mismatches.is_empty() {
            return Outcome::Compared(mismatches);
        }

        match self.load_printed(&printed, &stack, command) {
            Ok(expected) => Outcome::Compared(compare_stacks(&expected, &stack)),
            Err(error) => refused(error),
        }
    }

    /// Loads the project as `peer deploy` does.
    pub fn load(&self, command: &Command) -> Result<Stack, LoadError> {
        let start = self.dir.join(&command.dir);
        let paths = |names: &[String]| Vec::from_iter(names.iter().map(|name| start.join(name)));

        let mut files = paths(&command.files);
        if files.is_empty() {
            files.push(find_files(&start).unwrap().file);
        }

        load_project(&LoadOptions {
            files: &files,
            stack: &command.name,
            profiles: &command.profiles,
            environment: self.variables(command),
            env_files: &paths(&command.env_files),
        })
    }

    /// Loads Docker Compose's output with the variables that `stack` has used.
    fn load_printed(
        &self,
        printed: &Value,
        stack: &Stack,
        command: &Command,
    ) -> Result<Stack, LoadError> {
        let file = self.scratch.path().join("printed.json");
        std::fs::write(&file, printed.to_string()).unwrap();

        load_project(&LoadOptions {
            files: &[file],
            stack: &stack.name,
            profiles: &["*".to_owned()],
            environment: self.variables(command),
            env_files: &Vec::from_iter(
                stack
                    .variable_files
                    .iter()
                    .take(command.env_files.len().max(1))
                    .cloned(),
            ),
        })
    }

    fn variables(&self, command: &Command) -> Variables {
        let mut variables = command.variables.clone();
        let start = crate::clean(&self.dir.join(&command.dir));

        variables.insert("PWD".to_owned(), start.display().to_string());
        variables.insert("HOME".to_owned(), self.scratch.path().display().to_string());
        variables.insert("PATH".to_owned(), std::env::var("PATH").unwrap());
        variables
    }

    fn run_docker_compose(&self, command: &Command) -> Result<Value, String> {
        let mut program = std::process::Command::new("docker-compose");
        program
            .current_dir(self.dir.join(&command.dir))
            .env_clear()
            .envs(self.variables(command));

        for (flag, values) in [
            ("--file", &command.files),
            ("--env-file", &command.env_files),
            ("--profile", &command.profiles),
        ] {
            program.args(values.iter().map(|value| format!("{flag}={value}")));
        }
        program.arg(format!("--project-name={}", command.name));

        let output = program.args(["config", "--format=json"]).output();
        let output = output.expect("docker-compose must be in PATH; scripts/test installs it");
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    }
}
