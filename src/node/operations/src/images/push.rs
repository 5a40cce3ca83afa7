//! Pushes an image: stores it on this node, copies it to a few others, and writes its record.
//!
//! The record is written last, so a failed or interrupted push changes no name. The copies that it
//! has already made are unused images, which the cleanup removes.

use super::kept_upload::KeptUpload;
use super::protocol::{
    ImageProtocol, Peer, RECEIVE_TIMEOUT, RESPONSE_TIMEOUT, Request, Response, connection_error,
    engine_timeout, send_part,
};
use super::traffic::{self, ByteCounter};
use super::{ImageService, available_peers};
use crate::{OperationError, Upload};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_api_types::{PushProgress, PushResult, Warnings};
use peer_core::io::Request as CoreRequest;
use peer_core::view::NodeView;
use peer_engine::DockerEngine;
use peer_engine::images::{BaseImage, ImageArchive, ImageDetails, ImageError, decompress};
use peer_io_util::clock::Clock;
use peer_model::images::pushed::ImageVersion;
use peer_model::images::pushed::content::is_content_image;
use peer_model::nodes::Availability;
use peer_model::trust::Role;
use peer_transport::stream::Client;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The number of other nodes that get a copy at once. The remaining ones fetch the image on demand.
const MAX_COPIES: usize = 4;
/// The size limit for an upload after it is unpacked.
const MAX_UPLOAD_BYTES: u64 = 128 * 1024 * 1024 * 1024;

/// Where a push gets its image.
pub enum PushSource {
    /// The image in this node's engine, with the engine's own id.
    Engine(String, ImageDetails),
    /// An archive from the client, which omits the layers of the base.
    Upload(Upload, Option<BaseImage>),
}

/// An image that a push has stored on this node.
#[derive(Default)]
struct StoredImage {
    /// The digest of its config.
    id: String,
    /// The compressed bytes that the client has sent.
    uploaded_bytes: u64,
    upload: KeptUpload,
}

/// Returns the client's archive. The client's engine may take long to produce the first part.
fn upload_archive(upload: Upload) -> ImageArchive<'static> {
    let start = (upload, peer_model::limits::PULL_TIMEOUT);
    let parts = stream::try_unfold(start, |(mut upload, max_wait)| async move {
        let received = match timeout(max_wait, upload.try_next()).await {
            Ok(received) => received,
            Err(elapsed) => Err(io::Error::other(elapsed)),
        };

        let part = received
            .map_err(|error| ImageError::Transfer(format!("the upload failed: {error}")))?;
        Ok(part.map(|part| (part, (upload, RECEIVE_TIMEOUT))))
    });
    parts.boxed()
}

/// The copy on one node.
struct Destination {
    peer: Peer,
    /// The number of layers at the start of the image that the node has.
    known_layers: usize,
    state: Result<OpenCopy, ImageError>,
}

/// A copy that has not failed. The node keeps it for as long as the stream is open.
struct OpenCopy {
    client: Client<ImageProtocol>,
    is_stored: bool,
}

impl Destination {
    fn is_receiving(&self) -> bool {
        matches!(
            self.state,
            Ok(OpenCopy {
                is_stored: false,
                ..
            })
        )
    }

    async fn send(&mut self, part: &[u8]) {
        let Ok(copy) = &mut self.state else { return };
        if copy.is_stored {
            return;
        }

        if send_part(&mut copy.client.stream, part).await.is_err() {
            // A node that has stopped reading has usually sent the reason.
            self.wait_until_stored(RESPONSE_TIMEOUT).await;
        }
    }

    async fn wait_until_stored(&mut self, limit: Duration) {
        let Ok(copy) = &mut self.state else { return };
        if copy.is_stored {
            return;
        }

        // Finishing the stream lets the node detect an incomplete archive at once.
        let _ = copy.client.stream.writer_mut().finish();
        match copy.client.receive_within(limit).await {
            Ok(Response::Stored) => copy.is_stored = true,
            Ok(other) => self.state = Err(other.into_error()),
            Err(error) => self.state = Err(connection_error(error)),
        }
    }
}

impl ImageService {
    /// Returns this node's engine. Fails if that is the built-in one, which has no images.
    pub fn engine_for_push(&self) -> Result<&DockerEngine, OperationError> {
        let Some(engine) = &self.engine else {
            return Err(OperationError::Unsupported(
                "cannot push an image: this node has no Docker Engine".to_owned(),
            ));
        };

        Ok(engine)
    }

    /// Pushes an image under a normalized name. Dropping the future cancels the push.
    pub async fn push(
        &self,
        name: &str,
        source: PushSource,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<PushResult, OperationError> {
        let engine = self.engine_for_push()?;

        let node = self.node;
        let host = self
            .agent
            .query(move |core| Some(core.query().node(node)?.description?.hostname))
            .await?;
        let host = host.unwrap_or_else(|| node.to_string());
        progress.send_modify(|progress| progress.nodes = vec![host.clone()]);

        let image = store_locally(engine, name, source, progress).await?;
        let reference = format!("{name}@{}", image.id);
        let completing = self.copy_and_record(engine, name, image, host, progress);
        engine.keep_image_during(&reference, completing).await
    }

    /// Completes a push whose image is stored on this node, which has the hostname `host`.
    async fn copy_and_record(
        &self,
        engine: &DockerEngine,
        name: &str,
        image: StoredImage,
        host: String,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<PushResult, OperationError> {
        let reference = format!("{name}@{}", image.id);
        let found = engine
            .find_image(&reference)
            .await
            .map_err(ImageError::from)?;
        let Some((engine_id, details)) = found else {
            let reason = format!("the image was removed from {host} during the push");
            return Err(ImageError::Transfer(reason).into());
        };

        // The streams stay open until the record is written, so that the nodes keep their copies.
        let copying = Copying {
            service: self,
            engine,
            reference: &reference,
            engine_id: &engine_id,
            size: details.size,
            upload: &image.upload,
            progress,
            sent: ByteCounter::new(),
        };
        let destinations = copying.run().await?;
        let copied_bytes = copying.sent.get();

        let mut nodes = vec![self.node];
        let mut hosts = vec![host];
        let mut failed_copies = Vec::new();
        for Destination { peer, state, .. } in &destinations {
            match state {
                Ok(_) => {
                    nodes.push(peer.node);
                    hosts.push(peer.host.clone());
                }
                Err(error) => failed_copies.push(format!("{}: {error}", peer.host)),
            }
        }

        if nodes.len() == 1 && !failed_copies.is_empty() {
            return Err(OperationError::Unavailable(format!(
                "no other node got a copy ({})",
                failed_copies.join("; ")
            )));
        }
        hosts.sort_unstable();

        let ImageDetails { size, os, arch, .. } = details;
        let version = ImageVersion {
            id: image.id,
            size,
            os,
            arch,
            pushed: Clock::new().now().wall,
            nodes: nodes.into_iter().collect(),
        };

        let receipt = self
            .agent
            .request(CoreRequest::PushImage {
                name: name.to_owned(),
                version,
            })
            .await
            .map_err(OperationError::Step)?;

        Ok(PushResult {
            reference,
            nodes: hosts,
            failed_copies,
            uploaded_bytes: image.uploaded_bytes,
            copied_bytes,
            warnings: Warnings::never_null(receipt.warnings),
        })
    }
}

/// The copies of one image from this node to others.
struct Copying<'a> {
    service: &'a ImageService,
    engine: &'a DockerEngine,
    /// The name, with the image's id as its digest.
    reference: &'a str,
    engine_id: &'a str,
    size: u64,
    upload: &'a KeptUpload,
    progress: &'a watch::Sender<PushProgress>,
    /// The compressed bytes that were sent to all nodes together.
    sent: ByteCounter,
}

impl Copying<'_> {
    /// Sends each node the layers that it lacks. A node that cannot load them gets all layers.
    async fn run(&self) -> Result<Vec<Destination>, OperationError> {
        let mut peers = self
            .service
            .agent
            .query(|core| available_peers(core.query(), destination_rank))
            .await?;

        // Content can include keys, so a worker gets it only for a task of its own.
        if is_content_image(self.reference) {
            peers.retain(|peer| peer.is_full);
        }
        peers.truncate(MAX_COPIES);

        let layers = self.engine.image_layers(self.engine_id).await;
        let layers = layers.map_err(ImageError::from)?;

        let mut destinations = Vec::new();
        let mut retries = Vec::new();
        for destination in self.copy_to(peers, layers).await? {
            if destination.state.is_err() && destination.known_layers > 0 {
                retries.push(destination.peer);
            } else {
                destinations.push(destination);
            }
        }

        destinations.extend(self.copy_to(retries, Vec::new()).await?);
        Ok(destinations)
    }

    /// Offers an image with these `layers` to `peers`, and sends what they request.
    async fn copy_to(
        &self,
        peers: Vec<Peer>,
        layers: Vec<String>,
    ) -> Result<Vec<Destination>, ImageError> {
        let request = &Request::Write {
            image: self.reference.to_owned(),
            size: self.size,
            layers,
        };
        let offers = peers.into_iter().map(|peer| self.offer(peer, request));
        let destinations = join_all(offers).await;

        let receiving = destinations
            .iter()
            .filter(|destination| destination.is_receiving())
            .map(|destination| destination.peer.host.clone())
            .collect();
        self.progress.send_replace(PushProgress {
            nodes: receiving,
            ..PushProgress::default()
        });

        // The nodes that need the same layers share one export.
        let mut groups: BTreeMap<usize, Vec<Destination>> = BTreeMap::new();
        for destination in destinations {
            groups
                .entry(destination.known_layers)
                .or_default()
                .push(destination);
        }
        let mut sends = Vec::new();
        for (known_layers, group) in groups {
            sends.push(self.send(known_layers, group));
        }

        let mut destinations = Vec::new();
        for group in join_all(sends).await {
            destinations.extend(group?);
        }
        Ok(destinations)
    }

    /// Sends one archive to several nodes at the same time, and waits until they have loaded it.
    async fn send(
        &self,
        known_layers: usize,
        mut destinations: Vec<Destination>,
    ) -> Result<Vec<Destination>, ImageError> {
        let limit = engine_timeout(self.size);
        let mut archive = match self.upload.archive_for(known_layers) {
            Some(upload) => upload,
            None => self.engine.pack_image(self.engine_id, known_layers)?,
        };
        let mut sent_bytes = 0;

        while destinations.iter().any(Destination::is_receiving) {
            let Ok(saved) = timeout(limit, archive.try_next()).await else {
                let reason = "this node's engine has stopped sending the image";
                return Err(ImageError::Transfer(reason.to_owned()));
            };
            let Some(part) = saved? else { break };

            let mut sends = Vec::new();
            for destination in &mut destinations {
                if destination.is_receiving() {
                    self.sent.add(part.len());
                    sends.push(destination.send(&part));
                }
            }
            join_all(sends).await;

            sent_bytes += part.len() as u64;
            self.progress
                .send_modify(|progress| progress.bytes = progress.bytes.max(sent_bytes));
        }

        let loads = destinations
            .iter_mut()
            .map(|destination| destination.wait_until_stored(limit));
        join_all(loads).await;
        Ok(destinations)
    }

    /// Sends the [`Request::Write`] to one node.
    async fn offer(&self, peer: Peer, request: &Request) -> Destination {
        let response = peer.request(&self.service.net, request).await;
        let known_layers = match &response {
            Ok((Response::Accepted { known_layers }, _)) => *known_layers,
            _ => 0,
        };

        let state = match response {
            Ok((Response::Accepted { .. }, client)) => Ok(OpenCopy {
                client,
                is_stored: false,
            }),
            Ok((Response::Stored, client)) => Ok(OpenCopy {
                client,
                is_stored: true,
            }),
            Ok((other, _)) => Err(other.into_error()),
            Err(error) => Err(error),
        };
        Destination {
            peer,
            known_layers,
            state,
        }
    }
}

/// Orders the nodes by how suitable they are for a copy, best first: alive, without disk pressure,
/// active, and full.
fn destination_rank(node: &NodeView) -> impl Ord + use<> {
    let has_disk_pressure = node.disk_pressure.is_some();
    let is_inactive = node.spec.availability != Availability::Active;
    let is_worker = node.role != Role::Full;

    (
        node.liveness,
        has_disk_pressure,
        is_inactive,
        is_worker,
        node.id,
    )
}

/// Gives the image its local tag in this node's engine.
async fn store_locally(
    engine: &DockerEngine,
    name: &str,
    source: PushSource,
    progress: &watch::Sender<PushProgress>,
) -> Result<StoredImage, ImageError> {
    let mut image = StoredImage::default();

    let (archive, base) = match source {
        PushSource::Engine(_, ImageDetails { id: Some(id), .. }) => {
            engine.tag_if_present(&format!("{name}@{id}")).await?;
            return Ok(StoredImage { id, ..image });
        }
        // In the containerd store, only the archive has the id.
        PushSource::Engine(engine_id, _) => (engine.save_image(&engine_id)?, None),
        PushSource::Upload(upload, base) => {
            // An upload without a base can be any archive, also one with further images.
            if let Some(base) = &base {
                image.upload = KeptUpload::new(base.known_layers);
            }

            let packed = upload_archive(upload).inspect_ok(|part| {
                image.uploaded_bytes += part.len() as u64;
                image.upload.append(part);
                traffic::RECEIVED.add(part.len());
            });
            (decompress(packed.boxed()), base)
        }
    };

    let archive = archive
        .inspect_ok(|part| progress.send_modify(|progress| progress.bytes += part.len() as u64));
    let loaded = engine
        .load_image(name, None, archive.boxed(), MAX_UPLOAD_BYTES, base.as_ref())
        .await;

    if loaded.is_err() && base.is_some() {
        progress.send_modify(|progress| progress.needs_all_layers = true);
    }

    Ok(StoredImage {
        id: loaded?,
        ..image
    })
}
