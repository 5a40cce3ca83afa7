//! The transfer of an image from one source into this node's engine.

use super::Fetch;
use super::sources::Source;
use crate::images::protocol::{Peer, Request, Response, max_archive_bytes, receive_archive};
use futures_util::{StreamExt, TryStreamExt};
use peer_engine::images::{BaseImage, ImageError};
use peer_model::units::format_size;
use tokio::time::Instant;

/// The result of a request for an image's archive that has not failed.
pub(super) enum ReadOutcome {
    /// This node's engine has the image now.
    Loaded,
    /// The source is at its limit of requests or of transfers.
    SourceBusy,
}

impl Fetch<'_> {
    /// Loads the image from a source.
    pub(super) async fn read_from(&self, source: &Source) -> Result<ReadOutcome, ImageError> {
        let request = Request::Layers(self.image.to_owned());
        let layers = match source.peer.request(&self.service.net, &request).await? {
            (Response::Layers(layers), _) => layers,
            (Response::Busy, _) => return Ok(ReadOutcome::SourceBusy),
            (other, _) => return Err(other.into_error()),
        };

        if let Some(base) = self.engine.find_base(self.image, &layers).await {
            match self.read_layers(source, Some(&base)).await {
                // All layers would not help a source that is gone or too slow.
                result @ (Ok(_) | Err(ImageError::Transfer(_))) => return result,
                Err(error) => tracing::info!(
                    image = self.image,
                    %error,
                    "cannot load only the missing layers; fetching all layers"
                ),
            }
        }

        self.read_layers(source, None).await
    }

    /// Loads the layers that `base` lacks.
    async fn read_layers(
        &self,
        Source { peer, expected }: &Source,
        base: Option<&BaseImage>,
    ) -> Result<ReadOutcome, ImageError> {
        let request = Request::Read {
            image: self.image.to_owned(),
            known_layers: base.map_or(0, |base| base.known_layers),
        };
        let stream = match peer.request(&self.service.net, &request).await? {
            (Response::Ready, client) => client.stream,
            (Response::Busy, _) => return Ok(ReadOutcome::SourceBusy),
            (other, _) => return Err(other.into_error()),
        };

        let started = Instant::now();
        let size = expected.size;
        let mut received = 0;
        self.report_progress(peer, received, size);

        let archive = receive_archive(stream, size).inspect_ok(|part| {
            received += part.len() as u64;
            self.report_progress(peer, received, size);
        });
        self.engine
            .load_image(
                self.image,
                expected.id.as_deref(),
                archive.boxed(),
                max_archive_bytes(size),
                base,
            )
            .await?;

        tracing::info!(
            image = self.image,
            from = peer.host,
            took_ms = started.elapsed().as_millis(),
            "fetched an image"
        );
        Ok(ReadOutcome::Loaded)
    }

    /// Reports that `received` of `size` bytes have arrived from `peer`.
    fn report_progress(&self, peer: &Peer, received: u64, size: u64) {
        // Steps of 10% limit the number of status records.
        let percent = (received * 10 / size.max(1)).min(10) * 10;

        (self.progress)(format!(
            "fetching the image from {}: {percent}% of {}",
            peer.host,
            format_size(size)
        ));
    }
}
