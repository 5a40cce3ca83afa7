//! `peer stack deploy`, and the steps that it shares with `peer deploy` and `peer stack diff`.

use super::build::{BuildArgs, ImageProvider, Promotion, ProvidedImages};
use super::files::{FileArgs, check_environment, check_forgotten_environment, check_not_a_service};
use super::folder::{current_commit, identify, provide_local_parts};
use super::images::{ImagePinner, ResolveImage};
use super::manifest::manifest_of;
use super::new_faults::check_new_faults;
use super::proposal::{HiddenValues, MAX_ATTEMPTS, Proposal, keeps_changing, report_refusal};
use super::report::{DeployReport, Format, Phases};
use super::validate::check_lost_variables;
use super::watch::WatchOptions;
use super::{deployed_services, read_variables};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Args;
use peer_api_types::{ReleaseCause, ReleaseRequest, ReleaseStatus};
use peer_compose::{Dialect, Loader};
use peer_model::units::Nanos;
use std::time::Instant;

/// Arguments shared by `peer stack deploy` and `peer stack diff`.
#[derive(Debug, Args)]
pub struct ComposeArgs {
    #[command(flatten)]
    pub files: FileArgs,
    /// Accept other files, or another Git repository, than those of the stack's last deploy
    #[arg(long)]
    pub force: bool,
    /// Query the registry to resolve image digests; with auto, a service with a volume does not
    /// follow a tag that has moved
    #[arg(long, value_enum, default_value_t = ResolveImage::Auto, value_name = "WHEN")]
    pub resolve_image: ResolveImage,
    /// Send registry authentication details to the agents
    #[arg(long)]
    pub with_registry_auth: bool,
    /// `peer deploy` sets it.
    #[arg(skip)]
    pub project: Option<ProjectOptions>,
}

/// The options that only `peer deploy` has.
#[derive(Debug)]
pub struct ProjectOptions {
    pub build: BuildArgs,
    /// Suppresses the output of builds and pushes.
    pub is_quiet: bool,
    /// The lifetime of a preview.
    pub ttl: Option<Nanos>,
    /// Fails the release if a new service keeps crashing.
    pub limits_crashes: bool,
}

/// Arguments of `peer stack deploy`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    pub compose: ComposeArgs,
    /// Remove services that are no longer in the Compose files, or keep them with --prune=false;
    /// without this flag, such a deploy is refused
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub prune: Option<bool>,
    /// Exit once the last service is written, instead of waiting for the services to converge
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false
    )]
    pub detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Fail after waiting this long, such as 10m; the rollout continues in the cluster
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<Nanos>,
    /// Roll back the changed services if the deploy fails, except new services, migrations and new
    /// images of services with volumes
    #[arg(long, conflicts_with = "detach")]
    pub rollback_on_failure: bool,
    /// Format the result: json, or a Go template such as '{{.Succeeded}}'
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<String>,
}

impl ComposeArgs {
    /// Opens the files with the rules of the command.
    pub fn open(&self) -> Result<Loader, CliError> {
        self.files.open(match self.project {
            Some(_) => Dialect::Project,
            None => Dialect::Stack,
        })
    }

    /// Loads the files with the stack's current variables, and provides all that the cluster cannot:
    /// built images, local paths and digests.
    pub async fn prepare(
        &self,
        loader: &Loader,
        client: &Client,
        console: &mut Console,
    ) -> Result<Proposal, CliError> {
        check_environment(loader, client).await?;

        let name = loader.stack_name();
        if self.files.environment.is_none() && self.files.stack.is_none() {
            check_forgotten_environment(name, "", client).await?;
        }

        let variables = read_variables(name, client).await?;
        let values = HiddenValues::new(&variables.values);

        let loaded = loader.load(&variables.values);
        let mut stack = loaded.map_err(|error| values.hide(error))?;
        for warning in &stack.warnings {
            values.warn(warning, console);
        }
        check_new_faults(&stack, client).await?;

        if self.project.is_some() && self.files.stack.is_some() {
            check_not_a_service(loader, &stack, client).await?;
        }

        // A build can take minutes, during which the folder and the services may change.
        let commit = current_commit(&stack.dir).unwrap_or_default();
        let mut deployed = deployed_services(name, client).await?;
        let mut promotion = None;
        let mut images = ProvidedImages::default();
        if let Some(project) = &self.project {
            if let Some(source) = &project.build.images_from {
                promotion = Some(Promotion::read(source, client).await?);
            }

            let provider = ImageProvider {
                args: &project.build,
                promotion: promotion.as_ref(),
                is_quiet: project.is_quiet,
                client,
            };
            let provided = provide_local_parts(&mut stack, &deployed, provider, console).await;
            images = provided.map_err(|error| values.hide(error))?;
        }
        if !stack.builds.is_empty() {
            deployed = deployed_services(name, client).await?;
        }

        check_lost_variables(&stack, &deployed)?;

        let mut manifest = manifest_of(&stack);
        manifest.project = identify(&stack.dir);
        manifest.builds = images.by_name.into_values().map(|it| it.record).collect();
        manifest.images_from = promotion.as_ref().map(|it| it.origin.clone());

        let mut notes = stack.notes;
        let mut pinner =
            ImagePinner::new(self.resolve_image, stack.dialect, self.with_registry_auth);
        if let Some(promotion) = &promotion {
            let checked = promotion.check(&manifest.services, &deployed, &commit.id);
            notes.extend(checked.map_err(|error| values.hide(error))?);
            pinner.promote(&promotion.manifest.services);
        }
        for service in &mut manifest.services {
            notes.extend(pinner.complete(service, &deployed, client, console).await?);
        }

        let project = self.project.as_ref();
        let request = ReleaseRequest {
            cause: ReleaseCause::Deploy,
            manifest,
            variables_version: variables.version,
            files: stack.file_names,
            force: self.force,
            commit: commit.id,
            has_local_changes: commit.has_local_changes,
            ttl: project.and_then(|it| it.ttl).map(|Nanos(nanos)| nanos),
            limit_crashes: project.is_some_and(|it| it.limits_crashes),
            ..ReleaseRequest::default()
        };
        Ok(Proposal {
            stack: name.to_owned(),
            request,
            notes,
            values,
            phases: Phases {
                build: images.build_time,
                push: images.push_time,
                ..Phases::default()
            },
        })
    }
}

/// How far a deploy has come, for its report.
struct Trace {
    /// The stack's name, once it is known.
    stack: Option<String>,
    /// The latest state of the release, once the cluster has accepted it.
    release: Option<ReleaseStatus>,
}

/// Runs `peer stack deploy` or `peer deploy`.
pub async fn deploy(
    args: &DeployArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut trace = Trace {
        stack: args.compose.files.stack.clone(),
        release: None,
    };
    let Some(format) = Format::parse(args.format.as_deref())? else {
        return submit_and_watch(args, &mut trace, client, console).await;
    };

    reserve_stdout(console);
    let result = submit_and_watch(args, &mut trace, client, console).await;
    console.is_stdout_reserved = false;

    let stack = trace.stack.as_deref();
    let report = DeployReport::read(stack, trace.release.as_ref(), &result, client).await;
    let printed = format.print(&report, console);
    result.and(printed)
}

/// Keeps stdout for a formatted result. Progress goes to stderr, where it is not redrawn.
pub fn reserve_stdout(console: &mut Console) {
    console.is_terminal = false;
    console.is_stdout_reserved = true;
}

async fn submit_and_watch(
    args: &DeployArgs,
    trace: &mut Trace,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let started = Instant::now();
    let loader = args.compose.open()?;
    trace.stack = Some(loader.stack_name().to_owned());

    let options = WatchOptions {
        is_quiet: args.quiet,
        is_detached: args.detach,
        shows_details: args.compose.project.is_some(),
        rolls_back: args.rollback_on_failure,
        timeout: args.timeout,
    };

    for _ in 0..MAX_ATTEMPTS {
        let prepared = args.compose.prepare(&loader, client, console).await;
        let mut proposal = prepared.map_err(|error| report_refusal(error, console))?;
        proposal.request.prune = args.prune == Some(true);
        if args.prune.is_none() {
            let checked = check_nothing_left(&proposal, client).await;
            checked.map_err(|error| report_refusal(error, console))?;
        }
        options.apply_to(&mut proposal.request);

        if let Some(mut watcher) = proposal.submit(options, client, console).await? {
            let submitted = Instant::now();
            let result = watcher.watch_to_end(&proposal.request, console).await;
            trace.release = Some(watcher.status);

            if options.shows_details && !options.is_quiet {
                proposal.phases.rollout = submitted.elapsed();
                console.note(&proposal.phases.describe(started.elapsed()));
            }
            return result;
        }
    }

    Err(keeps_changing(loader.stack_name()))
}

/// Fails if the stack has services that the proposal lacks. Swarm would keep them, and a user may
/// expect either that or their removal.
async fn check_nothing_left(proposal: &Proposal, client: &Client) -> Result<(), CliError> {
    let mut left = deployed_services(&proposal.stack, client).await?;
    for service in &proposal.request.manifest.services {
        left.remove(service.name());
    }
    if left.is_empty() {
        return Ok(());
    }

    let names = Vec::from_iter(left.into_keys()).join(", ");
    let message = format!("these services are no longer in the files: {names}");
    Err(CliError::new(message).hint(
        "add --prune to remove them, which keeps their data, or --prune=false to keep them running",
    ))
}
