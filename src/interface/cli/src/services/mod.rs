//! `peer service`: command dispatch and the commands that modify services. Flag parsing and most
//! read-only commands are in submodules.

mod canary;
mod create;
mod exec;
pub mod flags;
mod history;
mod inspect;
pub mod list;
mod logs;
mod mounts;
mod rebalance;
mod references;
mod revision_summary;
mod routes;
mod running;
mod stats;
#[cfg(test)]
mod tests;
mod update;

use super::client::{
    ApiError, Client, POLL_INTERVAL, fetch_service, no_such, service_path, with_query,
};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::progress::{self, Operation, WaitOptions};
use super::spec_diff;
use super::tasks;
use crate::error_paths::flags::{SpecCommand, translate_error, translate_warnings};
use crate::flag_values;
use crate::https;
use crate::images::reference;
use crate::jobs::{cancel, one_shot};
use clap::{Args, Subcommand};
use flags::{CommandOptions, WaitArgs};
use peer_api_types::{
    CreateResponse, Service, ServiceSpec, UpdateResponse, UpdateState, percent_encode,
};

/// Maximum number of attempts for an update that conflicts with concurrent writes. Each attempt
/// reads the service again.
const MAX_UPDATE_ATTEMPTS: usize = 4;

/// Manage services
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service and wait until its tasks are running
    Create(Box<create::Create>),
    /// List services
    Ls(list::Ls),
    /// List the tasks of one or more services
    Ps(Ps),
    /// Display detailed information on one or more services
    Inspect(inspect::Inspect),
    /// Update a service and wait until the rollout is complete
    Update(Box<update::Update>),
    /// Scale one or more replicated services
    Scale(Scale),
    /// Roll back a service to an earlier revision
    Rollback(Rollback),
    /// End the current step of a canary release, and wait for the rollout
    Promote(canary::Promote),
    /// Return all traffic of a canary release to the stable revision, and roll back
    Abort(canary::Abort),
    /// Even out the tasks of services over the nodes, with the fewest moves
    Rebalance(rebalance::Rebalance),
    /// List the retained revisions of a service, newest first
    History(history::History),
    /// List the runs of a scheduled job, or the hook steps and one-off commands of a service
    Runs(crate::jobs::runs::Runs),
    /// Run a scheduled job now, wait for its result and print its output
    Trigger(crate::jobs::runs::Trigger),
    Cancel(cancel::Cancel),
    /// Fetch the logs of a service or task
    Logs(logs::Logs),
    /// Run a command in a running task of a service, on any node
    Exec(exec::Exec),
    /// Display the resource usage of the tasks of services, on all nodes
    Stats(stats::Stats),
    /// Remove one or more services and their containers
    Rm(Rm),
}

const PS_EXAMPLES: &str = "\
Examples:
  peer service ps web
  peer service ps --filter desired-state=running web db
  peer service ps --no-trunc --format '{{.Node}} {{.Error}}' web";

/// List the tasks of one or more services
#[derive(Debug, Args)]
#[command(after_help = PS_EXAMPLES)]
pub struct Ps {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

const SCALE_EXAMPLES: &str = "\
Examples:
  peer service scale web=5
  peer service scale web=5 worker=20
  peer service scale -d web=0";

/// Scale one or more replicated services
#[derive(Debug, Args)]
#[command(after_help = SCALE_EXAMPLES)]
pub struct Scale {
    /// Name or ID of a service, and the desired number of tasks
    #[arg(value_name = "SERVICE=N", required = true, value_parser = flag_values::parse_scale)]
    services: Vec<(String, u64)>,
    #[command(flatten)]
    wait_args: WaitArgs,
}

const ROLLBACK_EXAMPLES: &str = "\
Examples:
  peer service rollback web               roll back to the previous revision; run again to undo
  peer service rollback --to 3 web        roll back to a revision from `peer service history web`";

/// Roll back a service to an earlier revision
#[derive(Debug, Args)]
#[command(after_help = ROLLBACK_EXAMPLES)]
pub struct Rollback {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Revision number to roll back to (default: the previous revision)
    #[arg(long, value_name = "REVISION", value_parser = flag_values::parse_revision)]
    to: Option<String>,
    #[command(flatten)]
    wait_args: WaitArgs,
}

const RM_EXAMPLES: &str = "\
Examples:
  peer service rm web
  peer service rm web db cache";

/// Remove one or more services and their containers
#[derive(Debug, Args)]
#[command(visible_alias = "remove", after_help = RM_EXAMPLES)]
pub struct Rm {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
}

/// Runs a `peer service` command.
pub async fn run(
    command: ServiceCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        ServiceCommand::Create(args) => create(&args, client, console).await,
        ServiceCommand::Ls(args) => list::ls(&args, client, console).await,
        ServiceCommand::Ps(args) => ps(&args, client, console).await,
        ServiceCommand::Inspect(args) => inspect::inspect(&args, client, console).await,
        ServiceCommand::Update(args) => update(&args, client, console).await,
        ServiceCommand::Scale(args) => scale(&args, client, console).await,
        ServiceCommand::Rollback(args) => {
            let to = args.to.as_deref();
            roll_back(&args.service, to, args.wait_args, client, console).await
        }
        ServiceCommand::Promote(args) => canary::promote(&args, client, console).await,
        ServiceCommand::Abort(args) => canary::abort(&args, client, console).await,
        ServiceCommand::Rebalance(args) => rebalance::rebalance(&args, client, console).await,
        ServiceCommand::History(args) => history::history(&args, client, console).await,
        ServiceCommand::Runs(args) => crate::jobs::runs::list(&args, client, console).await,
        ServiceCommand::Trigger(args) => crate::jobs::runs::trigger(&args, client, console).await,
        ServiceCommand::Cancel(args) => cancel::cancel(&args, client, console).await,
        ServiceCommand::Logs(args) => logs::logs(&args, client, console).await,
        ServiceCommand::Exec(args) => exec::exec(&args, &client.without_retries()).await,
        ServiceCommand::Stats(args) => stats::stats(&args, client, console).await,
        ServiceCommand::Rm(args) => remove(&args, client, console).await,
    }
}

async fn create(
    args: &create::Create,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let options = &args.shared.options;
    let mut spec = args.to_spec()?;
    args.references.apply(&mut spec, client).await?;
    let image = resolve_image(&mut spec, None, options, client).await?;

    let CreateResponse {
        id,
        peer_revision,
        warnings,
    } = client
        .post_with_auth("/services/create", &spec, image.auth.as_deref())
        .await
        .map_err(|error| translate_error(error, SpecCommand::Create))?;

    image.print_warnings(console);
    console.print_warnings(&translate_warnings(&warnings, SpecCommand::Create));
    console.line(&id)?;

    // The response does not include a generated name, so use the id if no name was given.
    let display_name = spec.name.as_deref().unwrap_or(&id);
    let write = AcceptedWrite {
        id: &id,
        display_name,
        revision: peer_revision,
        operation: Operation::Deploy,
    };
    write
        .wait_unless_detached(options.wait_args, client, console)
        .await?;

    report_urls(&id, &spec, options.wait_args, client, console).await;
    Ok(())
}

/// Prints the URLs of the service `id`, which has converged to `spec` unless `--detach` is set.
async fn report_urls(
    id: &str,
    spec: &ServiceSpec,
    wait_args: WaitArgs,
    client: &Client,
    console: &mut Console,
) {
    if wait_args.detach == Some(true) || https::routes::routes_of(spec).is_empty() {
        return;
    }

    // The spec lacks a name that the cluster has generated.
    match fetch_service(id, client).await {
        Ok(service) => {
            let is_quiet = wait_args.quiet == Some(true);
            https::routes::report_urls(&[service.name()], is_quiet, client, console).await;
        }
        Err(error) => https::routes::warn_state_unknown(&error.into(), console),
    }
}

/// The results of image resolution, apart from the digest that is written into the spec.
#[derive(Default)]
struct ImageResolution {
    /// Registry credentials to send with the spec. Set only with `--with-registry-auth`.
    auth: Option<String>,
    /// Warnings to print once the write has been accepted.
    warnings: Vec<String>,
}

impl ImageResolution {
    /// Loads the credentials for `image`, and adds a warning if they are missing.
    fn new(
        image: &str,
        registries: &mut reference::Registries,
        mut warnings: Vec<String>,
    ) -> Result<Self, CliError> {
        let missing = registries.missing_credentials(image);
        warnings.extend(missing.map(|text| format!("warning: {text}")));

        Ok(Self {
            auth: registries.auth_to_send(image)?,
            warnings,
        })
    }

    fn print_warnings(&self, console: &mut Console) {
        for warning in &self.warnings {
            console.note(warning);
        }
    }
}

/// Adds the default tag to the spec's image, loads the registry credentials and pins the digest.
///
/// A failed lookup is only a warning, unless the `deployed` image is the same tag with a digest.
async fn resolve_image(
    spec: &mut ServiceSpec,
    deployed: Option<&str>,
    options: &CommandOptions,
    client: &Client,
) -> Result<ImageResolution, CliError> {
    let image = reference::with_default_tag(spec.image());
    spec.container_mut().image = Some(image.clone());

    let mut registries = registries_for(options);
    let mut warnings = Vec::new();
    if options.no_resolve_image != Some(true)
        && let Err(error) = registries.pin(spec, client).await
    {
        // Dropping the digest would replace the tasks. Keeping it could hide a missed release.
        if deployed.is_some_and(|old| old != image && reference::is_same_or_pinned(old, &image)) {
            return Err(CliError::new(error.to_string()).hint(
                "nothing was changed; try again, or add --no-resolve-image to replace the tasks \
                 and let each node pull the tag",
            ));
        }
        warnings.push(error.unpinned_warning());
    }

    ImageResolution::new(&image, &mut registries, warnings)
}

fn registries_for(options: &CommandOptions) -> reference::Registries {
    let with_registry_auth = options.with_registry_auth == Some(true);
    reference::Registries::new(reference::CredentialPolicy::of_flag(with_registry_auth))
}

async fn update(
    args: &update::Update,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let wait_args = args.shared.options.wait_args;
    if args.rollback {
        let (service, spec) = fetch_and_edit(args, client).await?;
        if spec != service.spec {
            return Err(CliError::usage(
                "other flags may not be combined with --rollback",
            ));
        }
        return roll_back(&args.service, None, wait_args, client, console).await;
    }

    let SentUpdate {
        service,
        spec,
        response,
        image,
        is_same_spec,
    } = send_update(args, client).await?;
    image.print_warnings(console);
    console.print_warnings(&translate_warnings(&response.warnings, SpecCommand::Update));

    // Sending the same spec again retries an update that was paused or rolled back.
    let is_retry = service
        .update_state()
        .is_some_and(|state| state.is_paused() || state.is_rollback());
    // Every update runs a job again, unless it has a schedule.
    let reruns_job = service.job_status.is_some() && !crate::jobs::is_scheduled(&spec);

    // Even with nothing to change, the command waits below. A repeated update must not succeed
    // while its tasks fail.
    let is_unchanged = is_same_spec && image.auth.is_none();
    if is_unchanged && !is_retry && !reruns_job {
        console.note(&format!(
            "nothing to change: {} already matches the given flags",
            args.service
        ));
        for hint in args.publish_rm_hints(&service.spec) {
            console.note(&hint);
        }
    }

    console.line(&args.service)?;
    let write = AcceptedWrite {
        id: &service.id,
        display_name: &args.service,
        revision: response.peer_revision,
        operation: Operation::Deploy,
    };
    write
        .wait_unless_detached(wait_args, client, console)
        .await?;

    report_urls(&service.id, &spec, wait_args, client, console).await;
    Ok(())
}

/// An update that the agent has accepted.
struct SentUpdate {
    /// The service before the update.
    service: Service,
    /// Its spec with the flags applied.
    spec: ServiceSpec,
    response: UpdateResponse,
    image: ImageResolution,
    /// True if the flags did not change the spec.
    is_same_spec: bool,
}

/// Reads the service, applies the flags and writes it back. Retries if another client updated the
/// service in between.
async fn send_update(args: &update::Update, client: &Client) -> Result<SentUpdate, CliError> {
    // `--env-add KEY` takes its value from the environment, so the flags alone do not identify the
    // change. The agent refuses to reuse a `--request-id` with other values.
    let client = &client.with_input(args.added_env().join("\0"));

    let options = &args.shared.options;
    let send_auth = options.with_registry_auth == Some(true);
    let mut pinned: Option<ServiceSpec> = None;
    let mut image = ImageResolution::default();
    let mut attempt = 1;

    loop {
        let (service, mut spec) = fetch_and_edit(args, client).await?;

        // Resolve the image only once, even if the write is retried.
        if let Some(pinned) = &pinned {
            copy_image(pinned, &mut spec);
        } else if args.image.is_some() {
            let deployed = Some(service.spec.image());
            image = resolve_image(&mut spec, deployed, options, client).await?;
            pinned = Some(spec.clone());
        } else if attempt == 1 && send_auth {
            image = ImageResolution::new(spec.image(), &mut registries_for(options), Vec::new())?;
        }

        // Without new credentials, the service keeps those that it has.
        let version = service.version.index.to_string();
        let mut parameters = Vec::new();
        if !send_auth {
            parameters.push(("registryAuthFrom", "spec"));
        }
        parameters.push(("version", version.as_str()));
        let path = with_query(
            &format!("{}/update", service_path(&service.id)),
            &parameters,
        );

        // An equivalent spec is sent exactly as it was read, so that the agent finds no change.
        let is_same_spec = spec_diff::equal_ignoring_empty(&service.spec, &spec);
        let body = if is_same_spec { &service.spec } else { &spec };

        let result = client
            .post_with_auth(&path, body, image.auth.as_deref())
            .await;
        match result {
            Ok(response) => {
                return Ok(SentUpdate {
                    service,
                    spec,
                    response,
                    image,
                    is_same_spec,
                });
            }
            Err(error) if error.is_out_of_sequence() && attempt < MAX_UPDATE_ATTEMPTS => {
                attempt += 1;
            }
            Err(error) => return Err(translate_error(error, SpecCommand::Update)),
        }
    }
}

/// Fetches the service. Returns it together with a copy of its spec that has the flags applied.
async fn fetch_and_edit(
    args: &update::Update,
    client: &Client,
) -> Result<(Service, ServiceSpec), CliError> {
    let service = fetch_service(&args.service, client).await?;
    let mut spec = service.spec.clone();
    args.apply(&mut spec)?;
    args.references.apply(&mut spec, client).await?;

    Ok((service, spec))
}

/// Copies the image and its supported platforms.
fn copy_image(from: &ServiceSpec, to: &mut ServiceSpec) {
    to.container_mut().image = Some(from.image().to_owned());
    if let Some(platforms) = from
        .placement()
        .and_then(|placement| placement.platforms.clone())
    {
        to.task_mut().placement.get_or_insert_default().platforms = Some(platforms);
    }
}

async fn scale(args: &Scale, client: &Client, console: &mut Console) -> Result<(), CliError> {
    // Scale all services before waiting for any.
    let mut to_wait_for = Vec::new();
    let mut errors = Vec::new();
    for (name, replicas) in &args.services {
        match scale_one(name, *replicas, client, console).await {
            Ok(scaled) => {
                console.line(&format!("{name} scaled to {replicas}"))?;
                to_wait_for.push((name, scaled));
            }
            Err(error) => errors.push(error),
        }
    }

    for (name, scaled) in to_wait_for {
        let write = AcceptedWrite {
            id: &scaled.id,
            display_name: name,
            revision: scaled.revision,
            operation: if scaled.stays_paused {
                Operation::ScaleWhilePaused
            } else {
                Operation::Scale
            },
        };
        if let Err(error) = write
            .wait_unless_detached(args.wait_args, client, console)
            .await
        {
            let is_interrupt = error.is_interrupt();
            errors.push(error);
            if is_interrupt {
                break;
            }
        }
    }

    combine_errors(errors)
}

/// A service whose new replica count the agent has accepted.
struct ScaledService {
    id: String,
    revision: Option<u16>,
    /// True if the service has a paused update that this write does not retry.
    stays_paused: bool,
}

/// Scales one service. Retries if another client updated it between the read and the write.
async fn scale_one(
    service: &str,
    replicas: u64,
    client: &Client,
    console: &mut Console,
) -> Result<ScaledService, CliError> {
    let client = &client.with_input(replicas.to_string());

    let mut attempt = 1;
    loop {
        let current = fetch_service(service, client).await?;
        let mut spec = current.spec.clone();
        let field = flags::replicas_mut(&mut spec).ok_or_else(|| {
            CliError::new(format!(
                "{service}: scale can only be used with replicated or replicated-job mode"
            ))
        })?;
        *field = Some(replicas);

        let version = current.version.index.to_string();
        let path = with_query(
            &format!("{}/update", service_path(&current.id)),
            &[("version", &version)],
        );
        let response: UpdateResponse = match client.post(&path, &spec).await {
            Ok(response) => response,
            Err(error) if error.is_out_of_sequence() && attempt < MAX_UPDATE_ATTEMPTS => {
                attempt += 1;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        console.print_warnings(&response.warnings);

        // Scaling to the current number retries a paused update. Any other number leaves it paused.
        let stays_paused =
            current.update_state() == Some(&UpdateState::Paused) && current.spec != spec;
        if stays_paused {
            console.note(&format!(
                "the update of {service} stays paused, and scaling does not resume it; \
                 retry it with: peer service update {service}"
            ));
        }

        return Ok(ScaledService {
            id: current.id,
            revision: response.peer_revision,
            stays_paused,
        });
    }
}

/// Rolls a service back to the revision `to`, or to the previous one.
async fn roll_back(
    service: &str,
    to: Option<&str>,
    wait_args: WaitArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let current = fetch_service(service, client).await?;
    let id = &current.id;

    // With `--request-id`, the earlier rollback may be the first attempt of this very request.
    let may_be_retry = client.unsent_request_id().is_some();
    let was_rolled_back = current.update_state().is_some_and(UpdateState::is_rollback);
    let undoes_rollback = to.is_none() && was_rolled_back && !may_be_retry;

    let repeats_work = to.is_none() && one_shot::is_repeated_by_rollback(&current, client).await?;

    let version = current.version.index.to_string();
    let mut parameters = vec![("version", version.as_str())];
    if let Some(to) = to {
        parameters.push(("to", to));
    }
    let path = with_query(
        &format!("/peer/services/{}/rollback", percent_encode(id)),
        &parameters,
    );
    let response: UpdateResponse = client
        .post_empty(&path)
        .await
        .map_err(|error| rollback_error(error, service, to))?;

    if repeats_work {
        console.warn(&one_shot::repeat_warning(service));
    }
    if undoes_rollback {
        let image = current.rollback_spec().map_or("", ServiceSpec::image);
        console.note(&format!(
            "{service} was already rolled back, so this rollback returns it to {image}; list other \
             revisions with: peer service history {service}"
        ));
    }

    console.print_warnings(&response.warnings);
    console.line(service)?;
    let write = AcceptedWrite {
        id,
        display_name: service,
        revision: response.peer_revision,
        operation: Operation::Rollback,
    };
    write.wait_unless_detached(wait_args, client, console).await
}

/// Converts the error of a rollback. Points to the history unless the error has a better hint.
fn rollback_error(error: ApiError, service: &str, to: Option<&str>) -> CliError {
    // If the revision is missing, the default hint to list services does not help.
    let is_revision_missing = to.is_some() && error.is_not_found();
    let error = CliError::from(error);
    if error.hint_text().is_some() && !is_revision_missing {
        return error;
    }

    error.hint(format!(
        "list the available revisions with: peer service history {service}"
    ))
}

async fn remove(args: &Rm, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for service in &args.services {
        match client
            .delete::<UpdateResponse>(&service_path(service))
            .await
        {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(service)?;
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

/// A change of a service that the agent has accepted.
struct AcceptedWrite<'a> {
    id: &'a str,
    /// The name or id that the user gave, for use in messages.
    display_name: &'a str,
    /// The number of the revision that the change selected, if it is known.
    revision: Option<u16>,
    operation: Operation,
}

impl AcceptedWrite<'_> {
    /// Waits for the service to converge, unless `--detach` is set.
    async fn wait_unless_detached(
        &self,
        wait_args: WaitArgs,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        if wait_args.detach == Some(true) {
            return Ok(());
        }

        let target = progress::WaitTarget {
            id: self.id,
            display_name: self.display_name,
            revision: self.revision,
            operation: self.operation,
            options: WaitOptions::new(wait_args.quiet == Some(true), wait_args.timeout),
            poll_interval: POLL_INTERVAL,
        };
        progress::wait(&target, client, console).await
    }
}

async fn ps(args: &Ps, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut found = Vec::new();
    let mut errors = Vec::new();
    for service in &args.services {
        match fetch_service(service, client).await {
            Ok(current) => found.push(current),
            Err(error) if error.is_not_found() => {
                errors.push(no_such("service", service));
            }
            Err(error) => return Err(error.into()),
        }
    }

    let ids: Vec<String> = found.iter().map(|service| service.id.clone()).collect();
    if !ids.is_empty() {
        tasks::print_tasks(&args.tasks, "service", &ids, client, console).await?;
    }
    for service in &found {
        list::print_notes(service, console);
    }

    combine_errors(errors)
}
