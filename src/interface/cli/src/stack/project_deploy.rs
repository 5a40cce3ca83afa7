//! `peer deploy`: builds the images of a folder's Compose file, and deploys it as a stack.

use super::build::BuildArgs;
use super::deploy::{ComposeArgs, DeployArgs, ProjectOptions, deploy};
use super::diff;
use super::files::{FileArgs, find_project};
use super::images::ResolveImage;
use super::report::Format;
use super::target::{parse_environment, parse_stack_name};
use super::watch::DEFAULT_TIMEOUT;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::units::parse_lifetime;
use clap::Args;
use peer_compose::Variables;
use peer_model::units::Nanos;
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  peer deploy                                   deploy the compose.yaml of this folder
  peer -H ssh://root@node1 deploy               from a machine outside the cluster
  peer deploy -e staging                        add compose.staging.yaml and .env.staging
  peer deploy -e preview shop-pr-42 --ttl 3d    deploy a preview that removes itself
  peer deploy -e production --images-from shop-staging
                                                run what staging has tested, without a build
  peer deploy --builder ssh://root@node1        build on another machine
  peer deploy --dry-run                         show what would change
  peer deploy --print --show-values             show the project, like docker compose config
  peer deploy -c compose.yaml -c prod.yaml --build-arg VERSION=1.3 shop";

/// Build the images of a Compose file and deploy it
///
/// Builds each service that has a build key on this machine, for the platform of the nodes. Pushes
/// the images to the cluster without a registry, prints what will change, deploys the stack and
/// waits for it. Pre-start hooks run before other services change. If the deploy fails, the command
/// prints the last log lines of the failing tasks, rolls the stack back and exits with 1. The
/// cluster carries out the deploy, so Ctrl-C only stops watching it.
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
    /// Add compose.ENV.yaml, read .env.ENV instead of .env, and name the stack PROJECT-ENV
    #[arg(short, long, value_name = "ENV", value_parser = parse_environment)]
    environment: Option<String>,
    /// Enable the services of a profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Read variables from this file instead of the .env next to the first Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Accept other files, or another Git repository, than those of the stack's last deploy
    #[arg(long)]
    force: bool,
    /// Remove the stack with its volumes and images after this time, such as 3d; each deploy
    /// restarts the time, and one without this flag keeps the stack
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Nanos>,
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
    /// Remove services that are no longer in the Compose files, unless this is set to false; their
    /// data stays
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true
    )]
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

/// The value of `--ttl` is not a lifetime.
#[derive(Debug, thiserror::Error)]
#[error("expected a duration above 0, such as 3d or 90m")]
struct InvalidTtl;

/// Refuses 0, which often stands for no limit, but would delete the stack at once.
fn parse_ttl(text: &str) -> Result<Nanos, InvalidTtl> {
    match parse_lifetime(text) {
        Ok(Nanos(0)) | Err(_) => Err(InvalidTtl),
        Ok(ttl) => Ok(ttl),
    }
}

impl FolderArgs {
    /// Returns the equivalent arguments of `peer stack deploy`.
    fn deploy_args(&self, console: &mut Console) -> Result<DeployArgs, CliError> {
        let mut files = self.files.clone();
        if files.is_empty() {
            files.push(find_compose_file(console)?);
        }

        let compose = ComposeArgs {
            files: FileArgs {
                files,
                environment: self.environment.clone(),
                profile: self.profile.clone(),
                env_file: self.env_file.clone(),
                stack: self.stack.clone(),
            },
            force: self.force,
            resolve_image: self.resolve_image,
            with_registry_auth: self.with_registry_auth,
            project: Some(ProjectOptions {
                build: self.build.clone(),
                is_quiet: self.quiet,
                ttl: self.ttl,
                // An explicit `--timeout` also replaces the shorter limit for crashes.
                limits_crashes: self.timeout.is_none(),
            }),
        };

        Ok(DeployArgs {
            compose,
            prune: Some(self.prune),
            detach: self.detach,
            quiet: self.quiet,
            timeout: Some(self.timeout.unwrap_or(DEFAULT_TIMEOUT)),
            rollback_on_failure: self.rollback_on_failure && !self.detach,
            format: self.format.clone(),
        })
    }
}

/// Runs `peer deploy`.
pub async fn deploy_folder(
    folder: &FolderArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let args = folder.deploy_args(console)?;
    if !folder.build.dry_run {
        return deploy(&args, client, console).await;
    }

    diff::compare(
        &args.compose,
        folder.prune,
        args.format.as_deref(),
        client,
        console,
    )
    .await?;
    Ok(())
}

/// Runs `peer deploy --print`. It needs no cluster, and therefore lacks the cluster's variables.
pub fn print_project(folder: &FolderArgs, console: &mut Console) -> Result<(), CliError> {
    let format = Format::parse(folder.format.as_deref())?;
    let loader = folder.deploy_args(console)?.compose.open()?;
    if let Some(missing) = loader.missing_environment_files() {
        console.warn(&format!("the project has no {}", missing.join(" or ")));
    }

    let stack = loader.load(&Variables::new())?;
    for warning in &stack.warnings {
        console.warn(warning);
    }

    let mut project = stack.resolved;
    if !folder.show_values {
        peer_compose::mask_values(&mut project);
    }
    match format {
        Some(format) => format.print(&project, console),
        None => console.line(&format!("{project:#}")),
    }
}

/// Returns the project's Compose file, and names the override file that is not read.
fn find_compose_file(console: &mut Console) -> Result<PathBuf, CliError> {
    let found = find_project()?;

    if let Some(unread) = found.unread_override {
        console.note(&format!(
            "Not reading {}: to deploy it too, name both files with -c",
            unread.display()
        ));
    }
    Ok(found.file)
}
