//! The arguments that name a stack: its name, or an environment of the project in this folder.

use super::files::{self, FileArgs};
use crate::error::CliError;
use clap::Args;
use peer_compose::{Dialect, Loader};
use peer_model::stacks::{MAX_STACK_NAME_BYTES, is_valid_stack_name};

/// The stack that a command is about.
#[derive(Debug, Args)]
pub struct StackArg {
    /// Use the stack of this environment of the project in this folder, such as staging
    #[arg(short, long, value_name = "ENV", value_parser = parse_environment)]
    environment: Option<String>,
    /// Name of the stack, unless --environment selects it
    #[arg(
        value_name = "STACK",
        required_unless_present = "environment",
        conflicts_with = "environment",
        value_parser = parse_stack_name
    )]
    stack: Option<String>,
}

impl StackArg {
    /// Returns the stack's name.
    pub fn name(&self) -> Result<String, CliError> {
        match &self.stack {
            Some(name) => Ok(name.clone()),
            None => name_in_folder(self.environment.as_deref()),
        }
    }
}

/// Returns the name of the stack that `peer deploy` would deploy from this folder.
pub fn name_in_folder(environment: Option<&str>) -> Result<String, CliError> {
    Ok(open_folder(environment)?.stack_name().to_owned())
}

/// Opens the project in this folder, for a command that has no flag for files.
pub fn open_folder(environment: Option<&str>) -> Result<Loader, CliError> {
    let found = files::find_project().map_err(|error| {
        error.hint("run the command in the project's folder, or name the stack")
    })?;

    let args = FileArgs {
        files: vec![found.file],
        environment: environment.map(str::to_owned),
        ..FileArgs::default()
    };
    args.open(Dialect::Project)
}

/// The name of a stack is too long or has invalid characters.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected at most {MAX_STACK_NAME_BYTES} letters, digits, hyphens, underscores and dots, \
     starting with a letter or digit"
)]
pub struct InvalidStackName;

pub fn parse_stack_name(text: &str) -> Result<String, InvalidStackName> {
    if !is_valid_stack_name(text) {
        return Err(InvalidStackName);
    }
    Ok(text.to_owned())
}

/// The name of an environment cannot be a part of the names of files and stacks.
#[derive(Debug, thiserror::Error)]
#[error("expected a name of letters, digits, hyphens and underscores, such as staging")]
pub struct InvalidEnvironment;

pub fn parse_environment(text: &str) -> Result<String, InvalidEnvironment> {
    if !is_valid_stack_name(text) || text.contains('.') {
        return Err(InvalidEnvironment);
    }
    Ok(text.to_owned())
}
