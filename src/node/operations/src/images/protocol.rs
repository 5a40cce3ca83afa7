//! Protocol for copying images between nodes, with one QUIC stream per request.
//!
//! The client sends a [`Request`], and the server sends a [`Response`]. An archive follows
//! [`Response::Ready`] or [`Response::Accepted`] without frames, plain or as a gzip stream. The receiver
//! verifies the image itself.

use super::traffic;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use peer_engine::images::{ImageArchive, ImageDetails, ImageError, decompress};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_ERROR_CHARS;
use peer_transport::Net;
use peer_transport::stream::{ByteStream, Client, FrameLimits, Protocol, StreamKind};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for a request, and for its first response.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for sending one part of an archive.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for receiving one part. It is longer, because a push waits for its slowest destination.
pub(super) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The lowest rate at which an engine is expected to save or load an image, in bytes per second.
const MIN_ENGINE_RATE: u64 = 5 * 1024 * 1024;
/// The lowest average rate of a transfer. It keeps a slow node from blocking another indefinitely.
const MIN_TRANSFER_RATE: u64 = 128 * 1024;
const PART_BYTES: usize = 256 * 1024;

/// The protocol of an image stream.
pub(super) struct ImageProtocol;

impl Protocol for ImageProtocol {
    const KIND: StreamKind = StreamKind::Images;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16 * 1024,
        timeout: RESPONSE_TIMEOUT,
    };
    const RESPONSE_LIMITS: FrameLimits = Self::REQUEST_LIMITS;

    type Request = Request;
    type Response = Response;
}

/// The first message of a client. An image reference normally has a digest.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Requests [`Response::Found`].
    Find(String),
    /// Requests [`Response::Ready`] and the image's archive, without its first `known_layers`.
    Read { image: String, known_layers: usize },
    /// Offers an image whose digest is its id. After [`Response::Accepted`], the client sends the
    /// archive. The last response is [`Response::Stored`]. The server then keeps the image until
    /// the client closes the stream. Only a full node may send this.
    Write {
        image: String,
        size: u64,
        /// The diff ids of the layers. If the list is empty, the server requests all layers.
        layers: Vec<String>,
    },
    /// Requests [`Response::Layers`].
    Layers(String),
    /// Like [`Request::Write`], for an upload that still arrives. Its id is not known yet, so `image`
    /// has no digest. An agent before version 7 closes the stream.
    Relay {
        image: String,
        size: u64,
        layers: Vec<String>,
    },
}

/// A message of the server.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Found(ImageDetails),
    Ready,
    Stored,
    Missing,
    /// The client is a worker, and the server has no task of that worker with this image.
    Denied,
    /// The server is at its limit of requests or of transfers.
    Busy,
    Failed(String),
    /// The diff ids of the image's layers, lowest first.
    Layers(Vec<String>),
    /// The server awaits the archive, without its first `known_layers`.
    Accepted {
        known_layers: usize,
    },
}

impl Response {
    /// Converts a response that the client did not expect to an error.
    pub fn into_error(self) -> ImageError {
        ImageError::Transfer(match self {
            Self::Failed(reason) => reason
                .chars()
                .filter(|c| !c.is_control())
                .take(MAX_ERROR_CHARS)
                .collect(),
            Self::Missing => "the node does not have the image".to_owned(),
            Self::Denied => "the node refused the request".to_owned(),
            Self::Busy => "the node has too many requests".to_owned(),
            Self::Found(_)
            | Self::Ready
            | Self::Stored
            | Self::Layers(_)
            | Self::Accepted { .. } => "unexpected message".to_owned(),
        })
    }
}

/// Another node.
#[derive(Debug, Clone)]
pub(super) struct Peer {
    pub node: NodeId,
    pub addr: SocketAddr,
    pub host: String,
    pub is_full: bool,
}

impl Peer {
    /// Sends a request and returns the first response.
    pub async fn request(
        &self,
        net: &Net,
        request: &Request,
    ) -> Result<(Response, Client<ImageProtocol>), ImageError> {
        let sending = async {
            let mut client = Client::<ImageProtocol>::open(net, self.node, self.addr).await?;
            let response = client.request(request).await?;
            Ok((response, client))
        };
        within(RESPONSE_TIMEOUT, sending).await
    }
}

/// Runs network I/O with a timeout.
async fn within<T>(
    limit: Duration,
    io: impl Future<Output = io::Result<T>>,
) -> Result<T, ImageError> {
    let result = timeout(limit, io)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.map_err(connection_error)
}

/// Converts a failure of the stream.
pub(super) fn connection_error(error: impl std::error::Error) -> ImageError {
    ImageError::Transfer(format!("the connection failed: {error}"))
}

/// Returns how long an engine may take to save or to load an image of `size` bytes.
pub(super) fn engine_timeout(size: u64) -> Duration {
    RECEIVE_TIMEOUT + Duration::from_secs(size / MIN_ENGINE_RATE)
}

/// Returns how long the transfer of an image of `size` bytes may take.
pub(super) fn transfer_timeout(size: u64) -> Duration {
    engine_timeout(size) + Duration::from_secs(size / MIN_TRANSFER_RATE)
}

/// Returns the size limit for the archive of an image. The containerd store reports the compressed
/// size, but another engine sends uncompressed layers.
pub(super) fn max_archive_bytes(size: u64) -> u64 {
    size.saturating_mul(8).saturating_add(256 * 1024 * 1024)
}

/// Sends one part of an archive.
pub(super) async fn send_part(stream: &mut ByteStream, part: &[u8]) -> Result<(), ImageError> {
    within(SEND_TIMEOUT, stream.write_all(part)).await?;
    traffic::SENT.add(part.len());
    Ok(())
}

/// Receives and unpacks the archive of an image of `size` bytes.
pub(super) fn receive_archive<'a>(
    reader: impl AsyncRead + Send + Unpin + 'a,
    size: u64,
) -> ImageArchive<'a> {
    let deadline = Instant::now() + transfer_timeout(size);

    // The first part takes longer, because the sender's engine must save the image first.
    let start = (reader, engine_timeout(size));
    let parts = stream::try_unfold(start, move |(mut reader, max_wait)| async move {
        let part_deadline = deadline.min(Instant::now() + max_wait);
        let part = receive_part(&mut reader, part_deadline).await?;
        Ok(part.map(|part| (part, (reader, RECEIVE_TIMEOUT))))
    });
    decompress(parts.boxed())
}

/// Returns the next part of an archive, or `None` at the end of the stream.
async fn receive_part(
    reader: &mut (impl AsyncRead + Unpin),
    deadline: Instant,
) -> Result<Option<Bytes>, ImageError> {
    let mut part = Vec::with_capacity(PART_BYTES);

    match timeout_at(deadline, reader.read_buf(&mut part)).await {
        Ok(Ok(0)) => Ok(None),
        Ok(Ok(length)) => {
            traffic::RECEIVED.add(length);
            Ok(Some(part.into()))
        }
        Ok(Err(error)) => Err(connection_error(error)),
        Err(_) => Err(ImageError::Transfer(
            "the transfer has stalled or is too slow".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_messages_match_golden_bytes() {
        let image = || "app@sha256:01".to_owned();
        let details = ImageDetails {
            id: Some("sha256:02".into()),
            size: 1_001,
            os: "linux".into(),
            arch: "amd64".into(),
        };
        let requests = [
            ("Find", Request::Find(image())),
            (
                "Read",
                Request::Read {
                    image: image(),
                    known_layers: 3,
                },
            ),
            (
                "Write",
                Request::Write {
                    image: image(),
                    size: 1_002,
                    layers: vec!["sha256:03".into()],
                },
            ),
            ("Layers", Request::Layers(image())),
            (
                "Relay",
                Request::Relay {
                    image: "app:1".into(),
                    size: 1_002,
                    layers: vec!["sha256:03".into()],
                },
            ),
        ];
        let responses = [
            ("Found", Response::Found(details)),
            ("Ready", Response::Ready),
            ("Stored", Response::Stored),
            ("Missing", Response::Missing),
            ("Denied", Response::Denied),
            ("Busy", Response::Busy),
            ("Failed", Response::Failed("disk full".into())),
            ("Layers", Response::Layers(vec!["sha256:03".into()])),
            ("Accepted", Response::Accepted { known_layers: 4 }),
        ];
        peer_golden::check("image-stream.txt", |golden| {
            golden.variants("Request", &requests);
            golden.variants("Response", &responses);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn trickling_source_is_cut_off() {
        let (mut writer, reader) = tokio::io::duplex(16);
        tokio::spawn(async move {
            while writer.write_u8(0).await.is_ok() {
                tokio::time::sleep(RECEIVE_TIMEOUT / 7).await;
            }
        });
        let started = Instant::now();
        let size = 100_000_000;
        let mut archive = receive_archive(reader, size);
        while archive.next().await.unwrap().is_ok() {}
        assert_eq!(
            started.elapsed().as_secs(),
            transfer_timeout(size).as_secs()
        );
    }
}
