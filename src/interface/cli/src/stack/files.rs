//! Finds and opens the Compose files of a command.

use super::stack_status;
use super::target::{parse_environment, parse_stack_name};
use crate::client::Client;
use crate::error::{CliError, combine_errors};
use clap::Args;
use peer_api_types::StackStatus;
use peer_compose::{DefaultFiles, Dialect, LoadError, LoadOptions, Loader, Stack};
use std::path::PathBuf;

/// The arguments that select the files and name the stack.
#[derive(Debug, Clone, Default, Args)]
pub struct FileArgs {
    /// Path to a Compose file, or - for standard input; later files override earlier ones [default:
    /// compose.yaml, compose.yml or docker-compose.yml]
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Add compose.ENV.yaml, read .env.ENV instead of .env, and name the stack PROJECT-ENV
    #[arg(short, long, value_name = "ENV", value_parser = parse_environment)]
    pub environment: Option<String>,
    /// Enable the services of a profile
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// Read variables from this file instead of the .env next to the first Compose file
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Name of the stack; optional with --environment
    #[arg(
        value_name = "STACK",
        required_unless_present = "environment",
        value_parser = parse_stack_name
    )]
    pub stack: Option<String>,
}

impl FileArgs {
    /// Opens the files, or else the Compose file in the current directory.
    pub fn open(&self, dialect: Dialect) -> Result<Loader, CliError> {
        let files = if self.files.is_empty() {
            vec![default_compose_file()?]
        } else {
            self.files.clone()
        };

        // Variables that are not valid UTF-8 are skipped.
        let process = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let options = LoadOptions {
            files: &files,
            stack: self.stack.as_deref().unwrap_or_default(),
            profiles: &self.profile,
            environment: process.collect(),
            env_files: &self.env_file,
        };
        let loader = Loader::open(dialect, &options, self.environment.as_deref())?;

        let name = loader.stack_name();
        parse_stack_name(name).map_err(|error| {
            CliError::usage(format!("invalid stack name {name:?}: {error}"))
                .hint("name the stack: peer deploy STACK")
        })?;
        Ok(loader)
    }
}

/// Fails if the environment has no file of its own, and the cluster lacks its stack. A typo would
/// otherwise create a stack with the settings for development.
pub async fn check_environment(loader: &Loader, client: &Client) -> Result<(), CliError> {
    let Some(missing) = loader.missing_environment_files() else {
        return Ok(());
    };

    let stack = loader.stack_name();
    if stack_status(stack, client).await?.is_some() {
        return Ok(());
    }

    let missing = missing.join(" or ");
    let message = format!(
        "unknown environment: the project has no {missing}, and the cluster has no stack {stack}"
    );
    Err(CliError::new(message).hint(format!(
        "correct the name after --environment, or create {missing}; the file may be empty"
    )))
}

/// Fails if `stack` is new, and the command has named it like one of its services. In Docker Compose,
/// such an argument selects a service.
pub async fn check_not_a_service(
    loader: &Loader,
    stack: &Stack,
    client: &Client,
) -> Result<(), CliError> {
    let name = &stack.name;
    if !loader.is_named_like_service(stack) || stack_status(name, client).await?.is_some() {
        return Ok(());
    }

    let message =
        format!("{name} is a service of this project, but the argument names a new stack");
    Err(CliError::new(message).hint(format!(
        "omit it: a deploy changes only the services that differ; to create the stack {name}, set \
         name: {name} in the Compose file"
    )))
}

/// Fails if the cluster has a project's `stack` only as `STACK-ENV`, from the files of `ENV`. Call it
/// if the command names neither a stack nor an environment. `name_flag` precedes a stack's name.
pub async fn check_forgotten_environment(
    stack: &str,
    name_flag: &str,
    client: &Client,
) -> Result<(), CliError> {
    if stack_status(stack, client).await?.is_some() {
        return Ok(());
    }

    let stacks: Vec<StackStatus> = client.get("/peer/stacks").await?;
    let found = stacks.iter().find_map(|other| {
        let environment = other.name.strip_prefix(stack)?.strip_prefix('-')?;
        let files = &other.last_release.as_ref()?.files;
        let is_its_file = |file: &String| file.split('.').any(|part| part == environment);
        files.iter().any(is_its_file).then_some(environment)
    });
    let Some(environment) = found else {
        return Ok(());
    };

    let message = format!("the cluster has the stack {stack}-{environment}, but no stack {stack}");
    Err(CliError::new(message).hint(format!(
        "to use it, add: -e {environment}; to create {stack}, add: {name_flag}{stack}"
    )))
}

/// Returns the Compose file in the current directory.
fn default_compose_file() -> Result<PathBuf, CliError> {
    let mut names = peer_compose::FILE_NAMES.iter().map(PathBuf::from);

    names.find(|file| file.is_file()).ok_or_else(|| {
        CliError::usage(
            "no compose.yaml, compose.yml or docker-compose.yml found in the current directory",
        )
        .hint("specify the file: --compose-file FILE")
    })
}

/// Returns the Compose file in the current folder, or in the closest folder above it.
pub fn find_project() -> Result<DefaultFiles, CliError> {
    let dir = std::env::current_dir()
        .map_err(|error| CliError::new(format!("cannot read the current folder: {error}")))?;

    peer_compose::find_files(&dir).ok_or_else(|| {
        CliError::usage("no compose.yaml or docker-compose.yml found in this folder or above it")
            .hint("specify the file: --compose-file FILE")
    })
}

impl From<LoadError> for CliError {
    fn from(error: LoadError) -> Self {
        let errors = error
            .errors()
            .iter()
            .map(|error| Self::new(error.to_string()))
            .collect();
        let combined = combine_errors(errors).err().unwrap_or_else(Self::silent);

        match error.hint() {
            Some(hint) => combined.hint(hint),
            None => combined,
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use peer_compose::Variables;

    /// Loads the stack `st` from the `text` of its file.
    pub fn load(text: &str) -> Result<Stack, CliError> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        std::fs::write(&file, text).unwrap();

        let args = FileArgs {
            files: vec![file],
            stack: Some("st".to_owned()),
            ..FileArgs::default()
        };
        Ok(args.open(Dialect::Stack)?.load(&Variables::new())?)
    }

    #[test]
    fn load_errors_are_combined_with_one_hint() {
        let error = load("services: {a: {image: x, imagge: y, colour: red}}").unwrap_err();

        assert_eq!(
            error.message(),
            "services.a.colour: unknown key\nerror: services.a.imagge: unknown key; did you mean image?"
        );
        assert_eq!(
            error.hint_text(),
            Some("correct them, remove them, or prefix them with x-")
        );
    }
}
