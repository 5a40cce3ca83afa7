//! Handlers for scheduled jobs, pre-start hooks and one-off commands: `/peer/services/{id}/runs`,
//! `trigger`, `run`, `signal` and `cancel`.

use crate::handlers::volumes::provenance;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use axum::http::StatusCode;
use peer_api_types::{ResourceKind, RunCommand, RunCreated, SignalRun};
use peer_core::io::{Request as CoreRequest, RequestError, RunSignal, WriteReceipt};
use peer_model::images::ImageRef;
use peer_model::services::Service;
use peer_model::spec::OneOff;
use peer_operations::{Selection, SnapshotScope};
use std::time::Duration;

const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Handles `GET /peer/services/ID/runs`.
pub async fn list(api: &Api, service: &str) -> ApiResult {
    let id = find(api, service).await?.id;

    match api.agent.query(move |core| core.query().runs(id)).await? {
        Some(runs) => response::ok(&runs),
        None => Err(RequestError::not_found(ResourceKind::Service, service).into()),
    }
}

/// Handles `POST /peer/services/ID/trigger`.
pub async fn trigger(api: &Api, service: &str) -> ApiResult {
    let job = find(api, service).await?;

    let request = CoreRequest::TriggerJob { id: job.id };
    let receipt = api.agent.request(request).await?;
    triggered(job.public_id().to_string(), &receipt)
}

/// Builds the response to a trigger, whose receipt has the number of the run as its id.
pub fn triggered(job_id: String, receipt: &WriteReceipt) -> ApiResult {
    let Ok(number) = receipt.id.parse() else {
        let reason = "the job was triggered, but the leader did not report the number of the run";
        return Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, reason));
    };

    response::ok(&RunCreated { job_id, number })
}

/// Handles `POST /peer/services/ID/run`.
pub async fn run_command(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let body: RunCommand = request::json(&call.body)?;
    if let Some(image) = &body.image
        && let Err(error) = ImageRef::parse(image).validate()
    {
        return Err(ApiError::invalid_field("Image", error));
    }

    let command = OneOff {
        command: body.cmd,
        entrypoint: body.entrypoint,
        image: body.image,
        user: body.user,
        working_dir: body.working_dir,
        environment: body.env,
        tty: body.tty,
        open_stdin: body.open_stdin,
        without_volumes: body.no_volumes,
    };

    let id = find(api, service).await?.id;
    provenance::check_service(api, id).await?;

    let request = CoreRequest::RunCommand {
        id,
        command: Box::new(command),
        timeout: body
            .timeout
            .map_or(DEFAULT_COMMAND_TIMEOUT, Duration::from_nanos),
        is_detached: body.detach,
    };
    command_created(api.agent.request(request).await?)
}

/// Builds the response to a command, which is the only run of a new job.
pub fn command_created(receipt: WriteReceipt) -> ApiResult {
    response::ok(&RunCreated {
        job_id: receipt.id,
        number: 1,
    })
}

/// Handles `POST /peer/services/ID/signal`.
pub async fn signal(api: &Api, job: &str, call: &ParsedRequest) -> ApiResult {
    let body: SignalRun = request::json(&call.body)?;
    let signal = match body.signal {
        peer_api_types::RunSignal::KeepAlive => RunSignal::KeepAlive,
        peer_api_types::RunSignal::Start => RunSignal::Start,
        peer_api_types::RunSignal::Other(_) => {
            let reason = "expected start or keep-alive";
            return Err(ApiError::invalid_field("Signal", reason));
        }
    };

    let id = find(api, job).await?.id;
    api.agent
        .request(CoreRequest::SignalRun { id, signal })
        .await?;
    Ok(response::no_content())
}

/// Handles `POST /peer/services/ID/runs/NUMBER/cancel`.
pub async fn cancel(api: &Api, job: &str, number: &str) -> ApiResult {
    let Ok(number) = number.parse() else {
        return Err(ApiError::invalid(format!(
            "invalid run {number:?}: expected a number"
        )));
    };

    let id = find(api, job).await?.id;
    api.agent
        .request(CoreRequest::CancelRun { id, number })
        .await?;
    Ok(response::no_content())
}

async fn find(api: &Api, reference: &str) -> Result<Service, ApiError> {
    let selection = Selection::service(reference);
    let snapshot = api.agent.select(SnapshotScope::SERVICES, selection).await?;

    Ok(lookup::service(&snapshot, reference)?.service.clone())
}
