//! The join token and the metrics token: `/peer/token` and `/peer/metrics/token`.

use serde::{Deserialize, Serialize};

use crate::Warnings;

/// The response of `GET /peer/token` and `GET /peer/metrics/token`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenResponse {
    /// The token.
    pub token: String,
}

/// The response of `POST /peer/token/rotate` and `POST /peer/metrics/token/rotate`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RotateTokenResponse {
    /// The new token.
    pub token: String,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}
