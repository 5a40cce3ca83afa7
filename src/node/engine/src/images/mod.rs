//! Types for copying images between engines without a registry.
//!
//! The identity of an image is the digest of its config, which is called its *id* here. Docker's
//! classic image store uses the same id. The containerd store uses the digest of a manifest, which
//! changes in a copy, so the id of its images is known only from their archives.
//!
//! A copied image has no digest reference. It is stored under its
//! [local tag](peer_model::images::ImageRef::local_tag), which only this agent writes.

pub(crate) mod archive;
pub(crate) mod content;
mod files;
mod gzip;
pub(crate) mod oci;
mod pack;
mod selection;
mod tar_stream;

pub use archive::{image_id, verify};
pub use content::{ContentFiles, ContentImage, PackError, has_files};
pub use files::{LayerFile, pack_files};
pub use gzip::decompress;
pub use oci::Blob;
pub use pack::pack;
pub use selection::{BlobFile, selection_archive, unpack_blobs};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use serde::{Deserialize, Serialize};

/// The output of `docker save`, in parts.
pub type ImageArchive<'a> = BoxStream<'a, Result<Bytes, ImageError>>;

/// Receives the progress of a fetch, as a text for the status of tasks.
pub type ReportProgress<'a> = &'a (dyn Fn(String) + Sync);

/// An image in an engine. Agents send this type to each other, so its encoding must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDetails {
    /// The digest of the config. It is `None` in the containerd image store.
    pub id: Option<String>,
    /// The size in bytes.
    pub size: u64,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The CPU architecture, such as `amd64`.
    pub arch: String,
}

/// An image in the receiver's engine that starts with the same layers as the image to transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseImage {
    /// The engine's own id of the image.
    pub engine_id: String,
    /// The number of layers at the start that both images have. The transfer omits them.
    pub known_layers: usize,
}

/// The reason why an image could not be copied. The engine then has no new image or tag.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The local engine failed, or rejected a layer.
    #[error(transparent)]
    Engine(#[from] OpError),
    /// The archive is corrupt, or contains another image.
    #[error("invalid image archive: {0}")]
    InvalidArchive(String),
    /// The engine closed the connection during a load.
    #[error("the engine stopped reading the image")]
    LoadEnded,
    /// The connection to the other node or to the client failed.
    #[error("{0}")]
    Transfer(String),
    /// No other node offers the image.
    #[error("no reachable node has the image")]
    NoSource,
}

/// The images of the cluster, as a pull needs them.
pub trait PeerImages: Send + Sync {
    /// Returns `image` with a digest, if it refers to an image that was pushed to the cluster.
    fn pin_pushed<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Option<String>>;

    /// Loads the image from another node. `pinned` has a digest.
    fn fetch<'a>(
        &'a self,
        pinned: &'a str,
        progress: ReportProgress<'a>,
    ) -> BoxFuture<'a, Result<(), ImageError>>;
}
