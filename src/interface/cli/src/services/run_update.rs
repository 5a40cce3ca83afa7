//! Runs `peer service update`: reads the service, applies the flags, writes it back and waits.
//!
//! The write names the version that was read, so it fails instead of overwriting another client's
//! change. The command then starts again from the read.

use super::MAX_UPDATE_ATTEMPTS;
use super::image::{ImageResolution, registries_for, resolve_image};
use super::rollback::roll_back;
use super::update::Update;
use super::write::{AcceptedWrite, report_urls};
use crate::client::{Client, fetch_service, service_path, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::error_paths::flags::{SpecCommand, translate_error, translate_warnings};
use crate::progress::Operation;
use peer_api_types::{Service, ServiceSpec, UpdateResponse};
use peer_model::spec::equal_ignoring_empty;

pub(super) async fn update(
    args: &Update,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let wait_args = args.shared.options.wait_args;
    if args.rollback {
        let (service, spec) = fetch_and_edit(args, client).await?;
        // The flags are applied only to detect those that would change the spec.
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
async fn send_update(args: &Update, client: &Client) -> Result<SentUpdate, CliError> {
    // `--env-add KEY` takes its value from the environment, so the flags alone do not identify the
    // change. The agent refuses to reuse a `--request-id` with other values.
    let client = &client.with_input(args.added_env().join("\0"));

    let options = &args.shared.options;
    let send_auth = options.with_registry_auth == Some(true);
    // The spec of the first attempt, once its image is *pinned*: resolved to a digest.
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
            // The image stays the same, so only its registry credentials are read.
            image = ImageResolution::new(spec.image(), &mut registries_for(options), Vec::new())?;
        }

        let path = update_path(&service, send_auth);

        // An equivalent spec is sent exactly as it was read, so that the agent finds no change.
        let is_same_spec = equal_ignoring_empty(&service.spec, &spec);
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

/// Returns the path that updates exactly this version of `service`. Unless the request has new
/// registry credentials, the service keeps those that it has.
fn update_path(service: &Service, has_new_credentials: bool) -> String {
    let version = service.version.index.to_string();

    let mut parameters = Vec::new();
    if !has_new_credentials {
        parameters.push(("registryAuthFrom", "spec"));
    }
    parameters.push(("version", version.as_str()));

    with_query(
        &format!("{}/update", service_path(&service.id)),
        &parameters,
    )
}

/// Fetches the service. Returns it together with a copy of its spec that has the flags applied.
async fn fetch_and_edit(
    args: &Update,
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
