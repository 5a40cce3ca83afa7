//! The join token: `/peer/token`.

use serde::{Deserialize, Serialize};

use crate::Warnings;

/// The response of `GET /peer/token`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenResponse {
    /// The join token.
    pub token: String,
}

/// The response of `POST /peer/token/rotate`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RotateTokenResponse {
    /// The new join token.
    pub token: String,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}
