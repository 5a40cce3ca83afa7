//! Executes the image requests of other nodes.
//!
//! A worker may find and read only the images of its own tasks, and may write none.

use super::ImageService;
use super::protocol::{
    ImageProtocol, Request, Response, connection_error, max_archive_bytes, receive_archive,
    send_part, transfer_timeout,
};
use futures_util::TryStreamExt;
use parking_lot::{Mutex, MutexGuard};
use peer_engine::DockerEngine;
use peer_engine::images::ImageError;
use peer_model::ids::NodeId;
use peer_model::images::ImageRef;
use peer_transport::stream::Server;
use peer_transport::{RecvStream, SendStream};
use std::collections::BTreeSet;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The number of nodes that may read at the same time. Further nodes wait, and then also find the
/// new copies. Each round therefore multiplies the number of sources by up to five.
const MAX_READERS: usize = 4;
/// The number of concurrent requests from full nodes, and separately from workers.
const MAX_REQUESTS: usize = 32;

/// The requests in progress.
pub(super) struct Limits {
    from_full_nodes: Semaphore,
    from_workers: Semaphore,
    readers: Mutex<BTreeSet<NodeId>>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            from_full_nodes: Semaphore::new(MAX_REQUESTS),
            from_workers: Semaphore::new(MAX_REQUESTS),
            readers: Mutex::default(),
        }
    }
}

/// The right of a node to read one image. A node has at most one, so it cannot exclude the others.
struct ReadPermit<'a> {
    limits: &'a Limits,
    node: NodeId,
}

impl Limits {
    fn lock_readers(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.readers.lock()
    }

    /// Returns a permit, unless too many nodes are reading or `node` already has one.
    fn try_read(&self, node: NodeId) -> Option<ReadPermit<'_>> {
        let mut readers = self.lock_readers();
        if readers.len() >= MAX_READERS || readers.contains(&node) {
            return None;
        }

        readers.insert(node);
        Some(ReadPermit { limits: self, node })
    }
}

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        self.limits.lock_readers().remove(&self.node);
    }
}

async fn respond(server: &mut Server<ImageProtocol>, response: Response) -> Result<(), ImageError> {
    server.respond(&response).await.map_err(connection_error)
}

impl ImageService {
    /// Serves an image stream of the node `from`, which is a full node if `is_full` is set.
    pub async fn serve(&self, from: NodeId, is_full: bool, send: SendStream, recv: RecvStream) {
        let mut server = Server::new(send, recv);
        let executing = self.execute(from, is_full, &mut server);

        if let Some(Err(error)) = self.stop.run_until_cancelled(executing).await {
            tracing::debug!(%from, %error, "an image request failed");
        }
    }

    async fn execute(
        &self,
        from: NodeId,
        is_full: bool,
        server: &mut Server<ImageProtocol>,
    ) -> Result<(), ImageError> {
        let request = server.receive().await.map_err(connection_error)?;

        let requests = if is_full {
            &self.limits.from_full_nodes
        } else {
            &self.limits.from_workers
        };
        let Ok(_permit) = requests.try_acquire() else {
            return respond(server, Response::Busy).await;
        };
        if !self.is_permitted(from, is_full, &request).await {
            return respond(server, Response::Denied).await;
        }
        let Some(engine) = &self.engine else {
            return respond(server, Response::Missing).await;
        };

        match request {
            Request::Find(image) => respond(server, find_image(engine, &image).await).await,
            Request::Layers(image) => respond(server, list_layers(engine, &image).await).await,
            Request::Read {
                image,
                known_layers,
            } => {
                self.send_image(engine, from, &image, known_layers, server)
                    .await
            }
            Request::Write {
                image,
                size,
                layers,
            }
            | Request::Relay {
                image,
                size,
                layers,
            } => accept_push(engine, &image, size, &layers, server).await,
        }
    }

    /// Returns whether the node `from` may send `request`.
    async fn is_permitted(&self, from: NodeId, is_full: bool, request: &Request) -> bool {
        let (Request::Find(image)
        | Request::Layers(image)
        | Request::Read { image, .. }
        | Request::Write { image, .. }
        | Request::Relay { image, .. }) = request;

        // The reference becomes part of the path of a request to the engine.
        let reference = ImageRef::parse(image);
        let is_relay = matches!(request, Request::Relay { .. });
        if reference.validate().is_err() || (reference.local_tag().is_none() && !is_relay) {
            return false;
        }

        if is_full {
            return true;
        }

        // A worker may write no image, and may get only the images of its own tasks.
        if matches!(request, Request::Write { .. } | Request::Relay { .. }) {
            return false;
        }
        let image = image.clone();
        self.agent
            .query(move |core| core.query().node_needs_image(from, &image))
            .await
            .unwrap_or(false)
    }

    /// Handles [`Request::Read`]. After a failure in the archive, the client detects its early end.
    async fn send_image(
        &self,
        engine: &DockerEngine,
        to: NodeId,
        image: &str,
        known_layers: usize,
        server: &mut Server<ImageProtocol>,
    ) -> Result<(), ImageError> {
        let Some(_permit) = self.limits.try_read(to) else {
            return respond(server, Response::Busy).await;
        };
        let (engine_id, details) = match engine.find_image(image).await {
            Ok(Some(found)) => found,
            Ok(None) => return respond(server, Response::Missing).await,
            Err(error) => return respond(server, Response::Failed(error.to_string())).await,
        };
        respond(server, Response::Ready).await?;

        let sending = async {
            let mut archive = engine.pack_image(&engine_id, known_layers)?;
            while let Some(part) = archive.try_next().await? {
                send_part(&mut server.stream, &part).await?;
            }
            Ok(())
        };
        timeout(transfer_timeout(details.size), sending)
            .await
            .map_err(|_| ImageError::Transfer("the transfer is too slow".to_owned()))?
    }
}

/// Handles [`Request::Find`].
async fn find_image(engine: &DockerEngine, image: &str) -> Response {
    match engine.find_image(image).await {
        Ok(Some((_, details))) => Response::Found(details),
        Ok(None) => Response::Missing,
        Err(error) => Response::Failed(ImageError::from(error).to_string()),
    }
}

/// Handles [`Request::Layers`].
async fn list_layers(engine: &DockerEngine, image: &str) -> Response {
    let layers = match engine.find_image(image).await {
        Ok(Some((engine_id, _))) => engine.image_layers(&engine_id).await,
        Ok(None) => return Response::Missing,
        Err(error) => Err(error),
    };

    match layers {
        Ok(layers) => Response::Layers(layers),
        Err(error) => Response::Failed(error.to_string()),
    }
}

/// Handles [`Request::Write`] and [`Request::Relay`].
async fn accept_push(
    engine: &DockerEngine,
    image: &str,
    size: u64,
    layers: &[String],
    server: &mut Server<ImageProtocol>,
) -> Result<(), ImageError> {
    if let Err(error) = store_image(engine, image, size, layers, server).await {
        return respond(server, Response::Failed(error.to_string())).await;
    }
    respond(server, Response::Stored).await?;

    // After a relay, the same node offers the image again with its digest.
    if ImageRef::parse(image).digest.is_none() {
        return Ok(());
    }

    // The cluster has no record of the image yet, so nothing else protects the copy from removal.
    // Keep it until the push ends and closes the stream.
    let push_ended = timeout(transfer_timeout(size), server.stream.writer_mut().stopped());
    let _ = engine.keep_image_during(image, push_ended).await;
    Ok(())
}

/// Receives the archive and loads it, unless the engine already has the image.
async fn store_image(
    engine: &DockerEngine,
    image: &str,
    size: u64,
    layers: &[String],
    server: &mut Server<ImageProtocol>,
) -> Result<(), ImageError> {
    let expected_id = ImageRef::parse(image).digest;
    if expected_id.is_some() && engine.tag_if_present(image).await? {
        return Ok(());
    }

    // The base is a local image with the same first layers, which the sender then omits.
    let base = engine.find_base(image, layers).await;
    let known_layers = base.as_ref().map_or(0, |base| base.known_layers);
    respond(server, Response::Accepted { known_layers }).await?;

    let archive = receive_archive(&mut server.stream, size);
    engine
        .load_image(
            image,
            expected_id,
            archive,
            max_archive_bytes(size),
            base.as_ref(),
        )
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_limited_in_total_and_per_node() {
        let limits = Limits::default();
        let read = |node| limits.try_read(NodeId::from_u128(node));
        let mut permits = vec![read(1).unwrap()];
        assert!(read(1).is_none());
        permits.extend([2, 3, 4].map(|node| read(node).unwrap()));
        assert!(read(5).is_none());
        permits.pop();
        assert!(read(5).is_some());
    }
}
