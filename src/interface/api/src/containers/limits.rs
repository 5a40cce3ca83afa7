//! The checks of a request for a task's container from a client that is no administrator.
//!
//! The lookup of the container has already left out the tasks of other stacks.

use super::TaskOfContainer;
use crate::handlers::trust::clients;
use crate::handlers::volumes::provenance;
use crate::response::ApiError;
use crate::{Api, request};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use peer_operations::agent_handle::current_limits;
use peer_operations::containers::route::Operation;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The length of the tag in an exec instance's id.
const TAG_BYTES: usize = 16;

/// The fields of a new exec instance that the engine receives. All others are dropped.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecConfig {
    attach_stdin: Value,
    attach_stdout: Value,
    attach_stderr: Value,
    cmd: Value,
    console_size: Value,
    detach_keys: Value,
    env: Value,
    tty: Value,
    user: Value,
    working_dir: Value,
    privileged: Option<bool>,
}

/// Fails if the client may not run anything in a task, connect to it, or copy its files.
pub async fn check_entry(api: &Api, task: &TaskOfContainer) -> Result<(), ApiError> {
    let Some(territory) = api.agent.territory().await? else {
        return Ok(());
    };
    let Some(spec) = &task.spec else {
        return Err(ApiError::unavailable(
            "the task's spec has not reached this node yet",
        ));
    };

    territory.check_open(&spec.name, task.revision)?;
    provenance::check_specs(api, &territory, [spec.as_ref()]).await
}

/// Returns true if an operation only reads what the engine reports about a container.
pub fn only_observes(operation: Operation) -> bool {
    matches!(
        operation,
        Operation::Inspect | Operation::Stats | Operation::Logs | Operation::Top
    )
}

/// Removes from a request what would reach beyond the container.
pub async fn restrict_request(operation: Operation, request: &mut Request) -> Result<(), ApiError> {
    match operation {
        Operation::CreateExec => {
            let body = request::read_body(std::mem::take(request.body_mut())).await?;
            let config: ExecConfig = request::json(&body)?;
            if config.privileged == Some(true) {
                let reason = "only an administrator may run a privileged command";
                return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
            }

            request.headers_mut().remove(header::CONTENT_LENGTH);
            *request.body_mut() = Body::from(json!(config).to_string());
        }
        // The engine passes the query to the node's `ps`.
        Operation::Top => {
            *request.uri_mut() = request.uri().path().parse().unwrap_or_default();
        }
        _ => {}
    }
    Ok(())
}

/// Returns the suffix that ties an exec instance to the current client, or an empty string for an
/// administrator. The engine's events show the ids of all instances, including those of others.
pub async fn exec_tag(api: &Api, id: &str) -> Result<String, ApiError> {
    let Some(limits) = current_limits() else {
        return Ok(String::new());
    };

    // Every full node has the CA's key, and no client has it.
    let key = clients::current_ca(api).await?.key_pem;
    let digest =
        peer_crypto::digest(&[key.as_bytes(), &limits.identity.fingerprint, id.as_bytes()]);
    Ok(format!("-{}", hex::encode(&digest[..TAG_BYTES])))
}
