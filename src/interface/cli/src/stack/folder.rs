//! `peer deploy`: builds the images of a folder's Compose file, and deploys it as a stack.
//!
//! - `project` has the local folder, which `git` and `files` examine.
//! - `paths` replaces the bind mounts of local paths, by the rules in `classify`. `content` sends
//!   their files, and `masks` removes the volumes that only served a mount of sources.
//! - `leaks` keeps private files out of the builds. `build_context`, `dockerfile` and `dockerignore`
//!   show which files a build gets.

mod build_context;
mod classify;
mod content;
mod dockerfile;
mod dockerignore;
mod files;
mod git;
mod leaks;
mod masks;
mod paths;
mod project;
#[cfg(test)]
mod tests;

pub(super) use project::Project;

use super::applied::AppliedChanges;
use super::build::{BuildArgs, provide_images};
use super::report::Format;
use super::validate::{check_architectures, check_project};
use super::volumes::check_external_volumes;
use super::{
    ComposeArgs, DeployArgs, ResolveImage, apply_or_roll_back, deployed_services, diff,
    parse_stack_name, print_report, reserve_stdout,
};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::progress::CrashPolicy;
use clap::Args;
use peer_api_types::Node;
use peer_compose::Stack;
use peer_model::units::Nanos;
use std::path::PathBuf;

/// The timeout without `--timeout`: 10 minutes.
const DEFAULT_TIMEOUT: Nanos = Nanos(600_000_000_000);

const EXAMPLES: &str = "\
Examples:
  peer deploy                                   deploy the compose.yaml of this folder
  peer -H ssh://root@node1 deploy               from a machine outside the cluster
  peer deploy --dry-run                         show what would change
  peer deploy --print --show-values             show the project, like docker compose config
  peer deploy -c compose.yaml -c prod.yaml --build-arg VERSION=1.3 shop";

/// Build the images of a Compose file and deploy it
///
/// Builds each service that has a build key on this machine, for the platform of the nodes. Pushes
/// the images to the cluster without a registry, prints what will change, deploys the stack and
/// waits for it. Pre-start hooks run before other services change. If the deploy fails, the command
/// prints the last log lines of the failing tasks, rolls the stack back and exits with 1.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct FolderArgs {
    /// Path to a Compose file, or - for standard input; later files override earlier ones [default:
    /// compose.yaml or docker-compose.yml in this folder or above it]
    #[arg(
        short = 'c',
        short_alias = 'f',
        alias = "file",
        long = "compose-file",
        value_name = "FILE"
    )]
    files: Vec<PathBuf>,
    /// Enable the services of a profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Read variables from this file instead of the .env next to the first Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Print the project as JSON, with its files merged and its variables expanded, and deploy
    /// nothing; values that may be secret are masked
    #[arg(long, conflicts_with = "dry_run")]
    pub print: bool,
    /// With --print, do not mask values
    #[arg(long, requires = "print")]
    show_values: bool,
    #[command(flatten)]
    build: BuildArgs,
    /// Query the registry to resolve the digests of images that are not built; with auto, a service
    /// with a volume does not follow a tag that has moved
    #[arg(long, value_enum, default_value_t = ResolveImage::Auto, value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Send registry authentication details to the agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    prune: bool,
    /// Exit once the last service is written, and roll nothing back
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false
    )]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long for the services; builds and pushes do not count [default: 10m,
    /// or 2m for a new service that keeps crashing]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
    /// Roll back the changed services if the deploy fails, unless this is set to false
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true
    )]
    rollback_on_failure: bool,
    /// Format the result: json, or a Go template such as '{{.Succeeded}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Name of the stack [default: COMPOSE_PROJECT_NAME, the name in the Compose file, or that of
    /// its folder]
    #[arg(value_name = "STACK", value_parser = parse_stack_name)]
    stack: Option<String>,
}

impl FolderArgs {
    /// Returns the equivalent arguments of `peer stack deploy`. [`load`] fills in the files and
    /// the stack's name, if they are empty.
    fn deploy_args(&self) -> DeployArgs {
        DeployArgs {
            compose: ComposeArgs {
                files: self.files.clone(),
                profile: self.profile.clone(),
                env_file: self.env_file.clone(),
                resolve_image: self.resolve_image,
                with_registry_auth: self.with_registry_auth,
                stack: self.stack.clone().unwrap_or_default(),
            },
            prune: self.prune,
            detach: self.detach,
            quiet: self.quiet,
            timeout: Some(self.timeout.unwrap_or(DEFAULT_TIMEOUT)),
            rollback_on_failure: self.rollback_on_failure && !self.detach,
            format: self.format.clone(),
            shows_details: true,
            crash_policy: match self.timeout {
                Some(_) => CrashPolicy::ShowLog,
                None => CrashPolicy::ShowLogAndFail,
            },
        }
    }
}

/// Runs `peer deploy`.
pub async fn deploy_folder(
    folder: &FolderArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut args = folder.deploy_args();
    let format = Format::parse(args.format.as_deref())?;
    if format.is_some() {
        reserve_stdout(console);
    }

    let prepared = prepare(folder, &mut args.compose, client, console).await;
    if folder.build.dry_run {
        console.is_stdout_reserved = false;
        diff::compare(&prepared?, &args.compose, format, client, console).await?;
        return Ok(());
    }

    let mut applied = AppliedChanges::default();
    let result = match prepared {
        Ok(stack) => apply_or_roll_back(&args, &stack, &mut applied, client, console).await,
        Err(error) => Err(error),
    };

    match format {
        Some(format) => print_report(&format, &args, result, applied, client, console).await,
        None => result,
    }
}

/// Runs `peer deploy --print`, which needs no cluster.
pub fn print_project(folder: &FolderArgs, console: &mut Console) -> Result<(), CliError> {
    let format = Format::parse(folder.format.as_deref())?;
    let mut project = load(&mut folder.deploy_args().compose, console)?.resolved;

    if !folder.show_values {
        peer_compose::mask_values(&mut project);
    }
    match format {
        Some(format) => format.print(&project, console),
        None => console.line(&format!("{project:#}")),
    }
}

/// Loads the stack. Completes `compose` with the files and the name.
fn load(compose: &mut ComposeArgs, console: &mut Console) -> Result<Stack, CliError> {
    if compose.files.is_empty() {
        compose.files.push(find_compose_file(console)?);
    }

    let stack = compose.load_with(peer_compose::load_project, console)?;
    compose.stack = parse_stack_name(&stack.name).map_err(|error| {
        CliError::usage(format!("invalid stack name {:?}: {error}", stack.name))
            .hint("name the stack: peer deploy STACK")
    })?;
    Ok(stack)
}

/// Loads the stack, and provides its images and its content.
async fn prepare(
    folder: &FolderArgs,
    compose: &mut ComposeArgs,
    client: &Client,
    console: &mut Console,
) -> Result<Stack, CliError> {
    let mut stack = load(compose, console)?;

    provide_local_parts(&mut stack, folder, client, console).await?;
    Ok(stack)
}

/// Replaces everything in `stack` that refers to this machine, and prints what each path became.
async fn provide_local_parts(
    stack: &mut Stack,
    folder: &FolderArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let project = Project::open(&stack.files, stack).await?;
    let mut deployed = paths::DeployedMounts::new();
    for (name, service) in deployed_services(&stack.name, client).await? {
        deployed.insert(name, paths::mounts_of(&service.spec).to_vec());
    }

    let paths = paths::replace_paths(stack, &project, &deployed)?;
    check_project(stack)?;
    check_architectures(stack, &client.get::<Vec<Node>>("/nodes").await?)?;
    check_external_volumes(stack, client).await?;
    if !folder.build.no_build {
        leaks::check_builds(stack, &project, &paths.private)?;
    }

    let build = &folder.build;
    let image_ids = provide_images(stack, &project, build, folder.quiet, client, console).await?;
    let masks = masks::remove_masks(stack, &paths.left_out, &image_ids).await?;
    content::provide_content(&paths.contents, stack, build.dry_run, client, console).await?;

    for line in paths.lines.iter().chain(&masks) {
        console.line(&format!("Path {line}"))?;
    }
    Ok(())
}

/// Returns the Compose file in the current folder, or in the closest folder above it.
fn find_compose_file(console: &mut Console) -> Result<PathBuf, CliError> {
    let dir = std::env::current_dir()
        .map_err(|error| CliError::new(format!("cannot read the current folder: {error}")))?;
    let found = peer_compose::find_files(&dir).ok_or_else(|| {
        CliError::usage("no compose.yaml or docker-compose.yml found in this folder or above it")
            .hint("specify the file: --compose-file FILE")
    })?;

    if let Some(unread) = found.unread_override {
        console.note(&format!(
            "Not reading {}: to deploy it too, name both files with -c",
            unread.display()
        ));
    }
    Ok(found.file)
}
