//! Handlers for `/peer/stacks`.

mod image_volumes;
mod submission;

pub use submission::{plan, submit};

use crate::Api;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::{ReleaseCreated, StackVariables, StringMap, UndoRequest};
use peer_core::Core;
use peer_core::io::{Reply, RequestError, StackError, WriteReceipt};
use peer_model::https::SecretText;
use peer_model::stacks::{Options, StackAction, StackRequest, Variables};
use serde::Serialize;
use std::time::Duration;

/// Handles `GET /peer/stacks`.
pub async fn list(api: &Api) -> ApiResult {
    response::ok(&api.agent.visible_stacks().await?)
}

/// Handles `GET /peer/stacks/NAME`.
pub async fn inspect(api: &Api, stack: &str) -> ApiResult {
    read(api, stack, |core, stack| {
        let status = core.query().stack(stack);
        status.ok_or_else(|| StackError::NoStack(stack.to_owned()).into())
    })
    .await
}

/// Handles `GET /peer/stacks/NAME/stats`.
pub async fn stats(api: &Api, stack: &str) -> ApiResult {
    let node_stats = api.deps.node_stats.as_ref().ok_or(RequestError::Stopping)?;
    let stats = node_stats.of_stack(stack).await?;
    if stats.services.is_empty() {
        return Err(RequestError::from(StackError::NoStack(stack.to_owned())).into());
    }

    response::ok(&stats)
}

/// Handles `GET /peer/stacks/NAME/releases`.
pub async fn history(api: &Api, stack: &str) -> ApiResult {
    read(api, stack, |core, stack| match core.query().stack(stack) {
        Some(_) => Ok(core.query().releases(stack)),
        None => Err(StackError::NoStack(stack.to_owned()).into()),
    })
    .await
}

/// Handles `GET /peer/stacks/NAME/releases/NUMBER`.
pub async fn release(api: &Api, stack: &str, number: &str) -> ApiResult {
    let number = parse_number(number)?;
    read(api, stack, move |core, stack| {
        core.query().release(stack, number)
    })
    .await
}

/// Handles `GET /peer/stacks/NAME/releases/NUMBER/manifest`.
pub async fn manifest(api: &Api, stack: &str, number: &str) -> ApiResult {
    let number = parse_number(number)?;
    read(api, stack, move |core, stack| {
        core.query().release_manifest(stack, number)
    })
    .await
}

/// Handles `GET /peer/stacks/NAME/variables`.
pub async fn variables(api: &Api, stack: &str) -> ApiResult {
    read(api, stack, |core, stack| {
        core.query().stack_variables(stack)
    })
    .await
}

/// Handles `POST /peer/stacks/NAME/variables`.
pub async fn set_variables(api: &Api, stack: &str, call: &ParsedRequest) -> ApiResult {
    let StackVariables { version, values } = request::json(&call.body)?;
    let values = secret_values(values);

    send(api, stack, StackAction::SetVariables { version, values }).await?;
    Ok(response::no_content())
}

/// Handles `POST /peer/stacks/NAME/undo`.
pub async fn undo(api: &Api, stack: &str, call: &ParsedRequest) -> ApiResult {
    let body: UndoRequest = request::json(&call.body)?;
    let options = Options {
        is_detached: body.detach,
        timeout: body.timeout.map(Duration::from_nanos),
        ..Options::default()
    };

    release_created(&send(api, stack, StackAction::Undo(options)).await?)
}

/// Handles `POST /peer/stacks/NAME/cancel`.
pub async fn cancel(api: &Api, stack: &str, call: &ParsedRequest) -> ApiResult {
    let number = call.query.text("release").map(parse_number).transpose()?;

    send(api, stack, StackAction::Cancel(number)).await?;
    Ok(response::no_content())
}

/// Handles `DELETE /peer/stacks/NAME`.
pub async fn remove(api: &Api, stack: &str, call: &ParsedRequest) -> ApiResult {
    let with_data = call.query.flag("volumes");
    response::updated(send(api, stack, StackAction::Remove { with_data }).await?)
}

/// Builds the response to a new release, whose receipt has its number and its id.
pub fn release_created(receipt: &WriteReceipt) -> ApiResult {
    let (number, id) = receipt.id.split_once('.').unwrap_or_default();
    let Ok(number) = number.parse() else {
        let reason = "the release was accepted, but the leader did not report its number";
        return Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, reason));
    };

    let id = id.to_owned();
    response::ok(&ReleaseCreated { number, id })
}

/// Responds with the result of a query about one stack.
async fn read<T: Serialize + Send + 'static>(
    api: &Api,
    stack: &str,
    query: impl FnOnce(&Core, &str) -> Result<T, RequestError> + Send + 'static,
) -> ApiResult {
    let stack = stack.to_owned();
    response::ok(&api.agent.query(move |core| query(core, &stack)).await??)
}

async fn send(api: &Api, stack: &str, action: StackAction) -> Reply {
    let stack = stack.to_owned();
    api.agent
        .request(StackRequest { stack, action }.into())
        .await
}

fn parse_number(text: &str) -> Result<u64, ApiError> {
    text.parse()
        .map_err(|_| ApiError::invalid(format!("invalid release {text:?}: expected a number")))
}

fn secret_values(values: StringMap) -> Variables {
    let entries = values.into_iter();
    Variables::from_iter(entries.map(|(name, value)| (name, SecretText(value))))
}
