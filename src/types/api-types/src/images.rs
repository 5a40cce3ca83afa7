//! Images that were pushed to the cluster: `/peer/images`.

use crate::error::{ErrorBody, Warnings};
use serde::{Deserialize, Serialize};

/// An item in the response of `GET /peer/images`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterImage {
    /// The name and tag.
    pub name: String,
    /// The digest of the image's config, to which services are pinned.
    #[serde(rename = "ID")]
    pub id: String,
    /// The size in bytes.
    pub size: u64,
    /// The operating system and the architecture, such as `linux/amd64`.
    pub platform: String,
    /// When the image was pushed, in RFC 3339.
    pub pushed_at: String,
    /// The names of the services that use this push or an earlier one.
    pub services: Vec<String>,
}

/// The body of `POST /peer/images/layers`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageLayers {
    /// The diff ids of an image's layers, lowest first, as in `RootFS` of `docker image inspect`.
    pub layers: Vec<String>,
}

/// The response of `POST /peer/images/layers`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KnownLayers {
    /// The number of layers at the start of the image that the node has.
    pub count: usize,
    /// The ID of the image in the node's engine that has those layers. Empty if there are none.
    pub base: String,
    /// True if the node accepts the first layers of an image in an upload of their own.
    pub accepts_parts: bool,
}

/// One line in the response of a push. The last line has either `Result` or `Error`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PushProgress {
    /// The hostnames of the nodes that are receiving the image.
    pub nodes: Vec<String>,
    /// The number of bytes of the image's archive that were sent to the fastest of them.
    pub bytes: u64,
    /// The result of a successful push.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<PushResult>,
    /// The reason why the push failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
    /// True if an upload that omitted layers could not be loaded. The client should send all.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_all_layers: bool,
}

/// The result of a successful push.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PushResult {
    /// The name, pinned to the pushed image: `NAME:TAG@sha256:HEX`.
    pub reference: String,
    /// The hostnames of the nodes that have the image.
    pub nodes: Vec<String>,
    /// The reason for each copy that failed. Such a node fetches the image when a task needs it.
    pub failed_copies: Vec<String>,
    /// The number of bytes that the client has uploaded.
    pub uploaded_bytes: u64,
    /// The number of bytes that were sent to all other nodes together.
    pub copied_bytes: u64,
    /// The warnings of the write.
    #[serde(flatten)]
    pub warnings: Warnings,
}
