//! Executes the image requests of other nodes.
//!
//! A worker may find and read only the images of its own tasks, and may write none.

use super::ImageService;
use super::protocol::{
    RESPONSE_TIMEOUT, Request, Response, STREAM_PRIORITY, max_archive_bytes, receive_archive,
    send_part, transfer_timeout, within,
};
use crate::relay::{RelayStream, read_message, write_message};
use futures_util::TryStreamExt;
use peer_engine::DockerEngine;
use peer_engine::images::ImageError;
use peer_model::ids::NodeId;
use peer_model::image::ImageRef;
use peer_transport::{RecvStream, SendStream};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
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
        let (from_full_nodes, from_workers) =
            (Semaphore::new(MAX_REQUESTS), Semaphore::new(MAX_REQUESTS));
        Self {
            from_full_nodes,
            from_workers,
            readers: Mutex::default(),
        }
    }
}

/// The right of a node to read one image. A node has at most one, so it cannot exclude the others.
struct ReadPermit<'a>(&'a Limits, NodeId);

impl Limits {
    fn try_read(&self, node: NodeId) -> Option<ReadPermit<'_>> {
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        (readers.len() < MAX_READERS && readers.insert(node)).then(|| ReadPermit(self, node))
    }
}

impl Drop for ReadPermit<'_> {
    fn drop(&mut self) {
        self.0
            .readers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&self.1);
    }
}

async fn respond(stream: &mut RelayStream, response: Response) -> Result<(), ImageError> {
    within(RESPONSE_TIMEOUT, write_message(stream, &response)).await
}

impl ImageService {
    /// Serves a request from the node `from`. The caller has already read [`super::STREAM_KIND`].
    pub async fn serve(&self, from: NodeId, is_full: bool, send: SendStream, recv: RecvStream) {
        // This fails only if the stream is closed, which the first write detects too.
        let _ = send.set_priority(STREAM_PRIORITY);
        let mut stream = tokio::io::join(recv, send);
        if let Some(Err(error)) = self
            .stop
            .run_until_cancelled(self.execute(from, is_full, &mut stream))
            .await
        {
            tracing::debug!(%from, %error, "an image request failed");
        }
    }

    async fn execute(
        &self,
        from: NodeId,
        is_full: bool,
        stream: &mut RelayStream,
    ) -> Result<(), ImageError> {
        let request: Request = within(RESPONSE_TIMEOUT, read_message(stream)).await?;
        let requests = if is_full {
            &self.limits.from_full_nodes
        } else {
            &self.limits.from_workers
        };
        let Ok(_permit) = requests.try_acquire() else {
            return respond(stream, Response::Busy).await;
        };
        if !self.is_permitted(from, is_full, &request).await {
            return respond(stream, Response::Denied).await;
        }
        let Some(engine) = &self.engine else {
            return respond(stream, Response::Missing).await;
        };
        let result = match request {
            Request::Find(image) => engine
                .find_image(&image)
                .await
                .map(|found| {
                    found.map_or(Response::Missing, |(_, details)| Response::Found(details))
                })
                .map_err(ImageError::from),
            Request::Read(image) => return self.send_image(engine, from, &image, stream).await,
            Request::Write { image, size } => match store_image(engine, &image, size, stream).await
            {
                Ok(()) => {
                    respond(stream, Response::Stored).await?;
                    // No record protects the copy until the push ends and closes the stream.
                    let push_ended = timeout(transfer_timeout(size), stream.writer_mut().stopped());
                    let _ = engine.keep_image_during(&image, push_ended).await;
                    return Ok(());
                }
                Err(error) => Err(error),
            },
        };
        respond(
            stream,
            result.unwrap_or_else(|error| Response::Failed(error.to_string())),
        )
        .await
    }

    async fn is_permitted(&self, from: NodeId, is_full: bool, request: &Request) -> bool {
        let (Request::Find(image) | Request::Read(image) | Request::Write { image, .. }) = request;
        // The reference becomes part of the path of a request to the engine.
        let reference = ImageRef::parse(image);
        if reference.validate().is_err() || reference.local_tag().is_none() {
            return false;
        }
        if is_full || matches!(request, Request::Write { .. }) {
            return is_full;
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
        stream: &mut RelayStream,
    ) -> Result<(), ImageError> {
        let Some(_permit) = self.limits.try_read(to) else {
            return respond(stream, Response::Busy).await;
        };
        let (engine_id, details) = match engine.find_image(image).await {
            Ok(Some(found)) => found,
            Ok(None) => return respond(stream, Response::Missing).await,
            Err(error) => return respond(stream, Response::Failed(error.to_string())).await,
        };
        respond(stream, Response::Ready).await?;
        let sending = async {
            let mut archive = engine.save_image(&engine_id)?;
            while let Some(part) = archive.try_next().await? {
                send_part(stream, &part).await?;
            }
            Ok(())
        };
        let too_slow = |_| Err(ImageError::Transfer("the transfer is too slow".to_owned()));
        timeout(transfer_timeout(details.size), sending)
            .await
            .unwrap_or_else(too_slow)
    }
}

/// Handles [`Request::Write`], except for the last response.
async fn store_image(
    engine: &DockerEngine,
    image: &str,
    size: u64,
    stream: &mut RelayStream,
) -> Result<(), ImageError> {
    if !engine.tag_if_present(image).await? {
        respond(stream, Response::Ready).await?;
        let archive = receive_archive(stream, size);
        engine
            .load_image(
                image,
                ImageRef::parse(image).digest,
                archive,
                max_archive_bytes(size),
            )
            .await?;
    }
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
