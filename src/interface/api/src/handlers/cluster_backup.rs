//! Handler for `/peer/backup`.

use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, consistency};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{BackupRequest, BackupResponse, Warning, WarningCode, Warnings};
use peer_cluster_backup::{BackupError, Recipient};
use peer_core::io::Request;

const NO_QUORUM: &str = "the cluster has no quorum, so the backup shows only this node's state: it \
    may lack recent changes";

/// Handles `POST /peer/backup`. The plaintext never leaves the agent.
pub async fn create(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: BackupRequest = request::json(&call.json_object()?)?;
    let invalid = |error: BackupError| ApiError::invalid_field("Recipients", error);
    let recipients: Vec<Recipient> = body
        .recipients
        .iter()
        .map(|text| text.parse().map_err(invalid))
        .collect::<Result<_, _>>()?;
    peer_cluster_backup::check_recipients(&recipients).map_err(invalid)?;

    // The audit entry comes first, so that no client gets a backup without one.
    api.agent.request(Request::RecordBackup).await?;

    let mut warnings = Vec::new();
    if !consistency::is_current(api).await {
        warnings.push(Warning::new(WarningCode::General, NO_QUORUM));
    }

    let backup = api.agent.query(|core| core.query().backup()).await??;
    let summary = backup.summary();

    let encrypting = tokio::task::spawn_blocking(move || {
        peer_cluster_backup::encrypt(&backup, &recipients).map(|file| STANDARD.encode(file))
    });
    let encrypted = encrypting
        .await
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    let data = encrypted.map_err(|error| ApiError::unavailable(error.to_string()))?;

    response::ok(&BackupResponse {
        data,
        summary,
        warnings: Warnings::never_null(warnings),
    })
}
