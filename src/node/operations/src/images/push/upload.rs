//! The upload of an image from a client.
//!
//! The other nodes usually lack the same layers as this one. This node therefore *relays* the upload
//! to them while it arrives, and all engines load it at the same time. Each node verifies it itself.
//! A failed relay is no error, because `copying` then sends that node an export.

use super::StoredImage;
use super::destination::{Destination, select_peers};
use crate::images::protocol::{RECEIVE_TIMEOUT, Request, engine_timeout};
use crate::images::{ImageService, traffic};
use crate::{OperationError, Upload};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_api_types::PushProgress;
use peer_engine::DockerEngine;
use peer_engine::images::{BaseImage, ImageError, decompress};
use peer_model::limits::PULL_TIMEOUT;
use std::io;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// The size limit for an upload after it is unpacked.
pub(super) const MAX_UPLOAD_BYTES: u64 = 128 * 1024 * 1024 * 1024;
/// The number of parts by which the relay may be ahead of this node's engine.
const QUEUE_CAPACITY: usize = 16;

/// An archive from a client.
pub struct ImageUpload {
    /// The archive, which may be compressed with gzip.
    pub body: Upload,
    /// The image whose layers the archive omits.
    pub base: Option<BaseImage>,
    /// What the archive has.
    pub content: UploadContent,
}

/// What an uploaded archive has. A size is that of the whole image, in bytes.
#[derive(Clone, Copy)]
pub enum UploadContent {
    /// Any output of `docker save`. It may have further images, so it is not relayed.
    Unknown,
    /// One image of this size.
    Image(u64),
    /// The first layers of an image of this size. They get no record, and serve as the base of the
    /// next upload.
    FirstLayers(u64),
}

impl ImageUpload {
    /// Loads the archive into this node's engine, and relays it.
    pub(super) async fn store(
        self,
        name: &str,
        service: &ImageService,
        engine: &DockerEngine,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<StoredImage, OperationError> {
        let base = self.base.as_ref();
        let (size, relays) = match self.content {
            UploadContent::Unknown => (0, Vec::new()),
            UploadContent::Image(size) | UploadContent::FirstLayers(size) => {
                (size, open_relays(name, size, base, service, engine).await?)
            }
        };
        let hosts = relays.iter().map(|relay| relay.peer.host.clone());
        progress.send_modify(|progress| progress.nodes.extend(hosts));

        let (sender, mut parts) = mpsc::channel(QUEUE_CAPACITY);
        let parts = stream::poll_fn(move |context| parts.poll_recv(context)).map(Ok);

        // `None` means that no id is expected: the archive itself determines it.
        let loading = async {
            let archive = decompress(parts.boxed());
            let loading = engine.load_image(name, None, archive, MAX_UPLOAD_BYTES, base);

            // The omitted layers may be the cause, so the client should upload the whole image.
            loading.await.inspect_err(|_| {
                progress.send_modify(|progress| progress.needs_all_layers = base.is_some());
            })
        };
        let receiving = distribute(self.body, size, sender, relays, progress);

        let (id, image) = tokio::try_join!(loading, receiving)?;
        Ok(StoredImage { id, ..image })
    }
}

/// Returns the streams to the nodes that have all layers of `base` that the upload omits.
async fn open_relays(
    name: &str,
    size: u64,
    base: Option<&BaseImage>,
    service: &ImageService,
    engine: &DockerEngine,
) -> Result<Vec<Destination>, OperationError> {
    let mut layers = Vec::new();
    if let Some(base) = base {
        layers = engine
            .image_layers(&base.engine_id)
            .await
            .unwrap_or_default();
        layers.truncate(base.known_layers);
    }

    let request = Request::Relay {
        image: name.to_owned(),
        size: size.min(MAX_UPLOAD_BYTES),
        layers,
    };
    let peers = select_peers(service, name).await?.into_iter();
    let offers = peers.map(|peer| Destination::offer(peer, &request, &service.net));

    let omitted = base.map_or(0, |base| base.known_layers);
    let mut relays = join_all(offers).await;
    relays.retain(|relay| relay.is_receiving() && relay.known_layers == omitted);
    Ok(relays)
}

/// Passes each part of the upload to this node's engine and to the `relays`, and waits until the
/// latter have loaded it. The result has the numbers of bytes.
async fn distribute(
    mut body: Upload,
    size: u64,
    engine: mpsc::Sender<Bytes>,
    mut relays: Vec<Destination>,
    progress: &watch::Sender<PushProgress>,
) -> Result<StoredImage, ImageError> {
    let mut image = StoredImage::default();

    // The client's engine may take long to produce the first part.
    let mut max_wait = PULL_TIMEOUT;
    loop {
        let received = timeout(max_wait, body.try_next()).await;
        let received = received.unwrap_or_else(|elapsed| Err(io::Error::other(elapsed)));
        let failed = |error| ImageError::Transfer(format!("the upload failed: {error}"));
        let Some(part) = received.map_err(failed)? else {
            break;
        };
        max_wait = RECEIVE_TIMEOUT;

        image.uploaded_bytes += part.len() as u64;
        image.relayed_bytes += (part.len() * relays.len()) as u64;
        traffic::RECEIVED.add(part.len());
        progress.send_modify(|progress| progress.bytes = image.uploaded_bytes);
        if image.uploaded_bytes > MAX_UPLOAD_BYTES {
            return Err(ImageError::InvalidArchive("it is too large".to_owned()));
        }

        join_all(relays.iter_mut().map(|relay| relay.send(&part))).await;
        relays.retain(Destination::is_receiving);

        // The engine stops reading at the end marker of the archive.
        let _ = engine.send(part).await;
    }
    drop(engine);

    let limit = engine_timeout(size);
    join_all(
        relays
            .iter_mut()
            .map(|relay| relay.wait_until_stored(limit)),
    )
    .await;
    Ok(image)
}
