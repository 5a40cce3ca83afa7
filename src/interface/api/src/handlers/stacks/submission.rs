//! Handlers that take a whole stack: its plan, and its submission as a release.
//!
//! Both prepare the manifest in the same way, so the core gives both the same verdict. The networks,
//! secrets and configs are first parsed as in their own handlers.

use super::{image_volumes, release_created, secret_values};
use crate::handlers::volumes::provenance;
use crate::handlers::{networks, secrets};
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, router};
use axum::extract::Request;
use peer_api_types::{
    Manifest, PlanError, PlanWarning, ReleaseCause, ReleasePlan, ReleaseRequest, Warning,
};
use peer_core::stacks::Refusal;
use peer_core::stacks::draft::Draft;
use peer_identity::random;
use peer_model::limits::MAX_RELEASE_BYTES;
use peer_model::spec::parse_without_files;
use peer_model::stacks::{Basis, Options, Provenance, ReleaseId, Submission};
use peer_operations::agent_handle::{self, ClientOptions};
use peer_operations::volumes::existing;
use std::time::Duration;

/// The size of a request's body. It has the contents of secrets and configs in base64.
const MAX_BODY_BYTES: usize = MAX_RELEASE_BYTES / 2 * 3;

/// Handles `POST /peer/stacks/NAME/plan`.
pub async fn plan(api: &Api, stack: &str, request: Request) -> ApiResult {
    let (submission, mut manifest) = read(api, request).await?;

    let mut response = check_objects(&mut manifest);
    if !response.errors.is_empty() {
        return response::ok(&response);
    }

    find_existing_volumes(api, &mut manifest).await?;
    image_volumes::add(api, &mut manifest).await?;
    let draft = Draft::new(manifest)?;
    let stack = stack.to_owned();
    let grant = agent_handle::current_grant();
    let plan = api
        .agent
        .try_changes(move |core| core.plan_release(&stack, &submission, &draft, grant))
        .await?;

    response.changes = plan.changes;
    response.notes = plan.notes;
    response.warnings.extend(plan.warnings);
    response.errors = plan.refusals.into_iter().map(plan_error).collect();
    response::ok(&response)
}

/// Handles `POST /peer/stacks/NAME/releases`.
pub async fn submit(api: &Api, stack: &str, request: Request) -> ApiResult {
    let (submission, mut manifest) = read(api, request).await?;

    let checked = check_objects(&mut manifest);
    if let Some(PlanError { part, error, .. }) = checked.errors.first() {
        let reason = error.plain_message();
        return Err(ApiError::invalid(format!("{part}: {reason}")));
    }
    find_existing_volumes(api, &mut manifest).await?;

    // A large manifest needs uploads before its submission. The client's options, such as its
    // ticket, belong only to the submission. The uploads change nothing that users see.
    let mut requests = Draft::new(manifest)?.requests(stack, submission)?;
    let submit = requests.pop().expect("a draft has a submission");
    for upload in requests {
        let sent = api.agent.request(upload);
        let reply = agent_handle::with_client_options(ClientOptions::default(), sent).await;
        reply.map_err(|error| ApiError::unavailable(format!("nothing was changed: {error}")))?;
    }

    release_created(&api.agent.request(submit).await?)
}

async fn read(api: &Api, request: Request) -> Result<(Submission, Manifest), ApiError> {
    let call = ParsedRequest::read_up_to(request, MAX_BODY_BYTES, "MAX_RELEASE_BYTES").await?;
    router::check_version(&call, api.api_version())?;
    let body: ReleaseRequest = request::json(&call.body)?;

    let basis = match (body.cause, body.derived_from) {
        (ReleaseCause::Deploy, None) => Basis::Files {
            provenance: Provenance {
                files: body.files,
                commit: body.commit,
                has_local_changes: body.has_local_changes,
            },
            is_forced: body.force,
            ttl: body.ttl.map(Duration::from_nanos),
        },
        (ReleaseCause::Variables, Some(files_of)) => Basis::Variables {
            files_of,
            values: secret_values(body.variables),
        },
        (ReleaseCause::Rollback, Some(number)) => Basis::Rollback(number),
        _ => {
            let reason = "expected deploy, or else variables or rollback with DerivedFrom";
            return Err(ApiError::invalid_field("Cause", reason));
        }
    };

    if let Some(territory) = api.agent.territory().await? {
        // The leader reports an invalid spec.
        let services = body.manifest.services.iter();
        let specs = Vec::from_iter(services.flat_map(|it| parse_without_files(it.spec.clone())));
        provenance::check_specs(api, &territory, &specs).await?;
    }

    let id = random::number().map_err(|error| ApiError::unavailable(error.to_string()))?;
    let submission = Submission {
        id: ReleaseId(id),
        basis,
        variables_version: body.variables_version,
        options: Options {
            prunes: body.prune,
            is_detached: body.detach,
            rolls_back: body.rollback_on_failure,
            limits_crashes: body.limit_crashes,
            timeout: body.timeout.map(Duration::from_nanos),
        },
    };
    Ok((submission, body.manifest))
}

/// Returns a plan that has only the warnings and the errors of the networks, secrets and configs.
fn check_objects(manifest: &mut Manifest) -> ReleasePlan {
    let mut plan = ReleasePlan::default();

    for network in &mut manifest.networks {
        if let Some(spec) = &mut network.spec {
            let result = networks::drop_unknown_keys(spec).map(|()| Vec::new());
            let part = format!("networks.{}", network.key);
            add_result(&mut plan, part, result.map_err(request::wrong_type));
        }
    }

    for object in &mut manifest.objects {
        // An object that names a version was checked when that version was created.
        let has_version = !object.version.is_empty();
        let spec = object.spec.as_mut();
        if let Some(spec) = spec.filter(|spec| spec.data.is_some() || !has_version) {
            let result = secrets::check_for_stack(object.kind, spec);
            add_result(
                &mut plan,
                format!("{}.{}", object.kind.plural(), object.key),
                result,
            );
        }
    }
    plan
}

fn add_result(plan: &mut ReleasePlan, part: String, result: Result<Vec<Warning>, ApiError>) {
    match result {
        Ok(warnings) => {
            for warning in warnings {
                let part = part.clone();
                plan.warnings.push(PlanWarning { part, warning });
            }
        }
        Err(error) => plan.errors.push(PlanError {
            part,
            error: *error.body,
            hint: String::new(),
        }),
    }
}

/// Records the nodes that already have the data of a volume which a service is the first to use.
async fn find_existing_volumes(api: &Api, manifest: &mut Manifest) -> Result<(), ApiError> {
    let mut search = existing::Search::new(&api.deps.volumes);

    for service in &mut manifest.services {
        service.existing_volumes.clear();
        let mounts = service.spec.container().and_then(|it| it.mounts.as_ref());
        if mounts.is_none_or(Vec::is_empty) {
            continue;
        }

        // The leader reports an invalid spec.
        if let Ok(spec) = parse_without_files(service.spec.clone()) {
            for (name, node) in search.bindings_for(&spec).await? {
                service.existing_volumes.insert(name, node.to_string());
            }
        }
    }
    Ok(())
}

fn plan_error(refusal: Refusal) -> PlanError {
    PlanError {
        part: refusal.part,
        error: *ApiError::from(*refusal.error).body,
        hint: refusal.hint,
    }
}
