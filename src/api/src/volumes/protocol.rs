//! Protocol for requests about another node's volumes, with one QUIC stream per request.
//!
//! The client sends [`STREAM_KIND`] and a [`Request`]. After that, both sides send [`Frame`]s. Each
//! starts with a tag byte and a length, which is checked against a limit before the data is read.
//!
//! An archive is a sequence of data frames and an [`Message::End`] with their checksum, so a broken
//! connection is never mistaken for its end. A working server sends [`Message::Progress`]
//! regularly. That is also how it detects that the client is gone.

use super::VolumeError;
use axum::body::Bytes;
use peer_engine::volumes::{LocalVolume, VolumeSettings};
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::wire::codec;
use ring::digest;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The first byte of a volume stream. It distinguishes the stream from other stream types.
pub const STREAM_KIND: u8 = 7;
/// Timeout for sending or receiving one frame.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for a list of 10,000 volumes. Larger data is split into several frames.
const MAX_FRAME_BYTES: usize = 1024 * 1024;
const DATA_TAG: u8 = 0;
const MESSAGE_TAG: u8 = 1;

/// A node to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub node: NodeId,
    pub addr: SocketAddr,
    /// The hostname, for messages.
    pub host: String,
}

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Requests [`Message::Volumes`] with all volumes, without their options and labels.
    List,
    /// Requests [`Message::Volumes`] with the named volume, if it exists.
    Find(String),
    /// Requests the archive of a volume. `hold` is the version of the coordinator's hold. If it is
    /// set, no task or running container may use the volume.
    Read { name: String, hold: Option<Hlc> },
    /// Creates a volume from an archive. The response is [`Message::End`].
    Write(WriteRequest),
    /// Reports that a written volume is now bound to the server's node. The response is an empty
    /// [`Message::Volumes`].
    Commit(String),
}

/// The parameters of [`Request::Write`].
#[derive(Debug, Serialize, Deserialize)]
pub struct WriteRequest {
    pub name: String,
    pub settings: VolumeSettings,
    /// The node to read the archive from. If it is `None`, the client sends the archive.
    pub source: Option<Endpoint>,
    /// Allows overwriting a volume that may hold data.
    pub replace: bool,
    /// The version of the coordinator's hold, if the volume is bound. The server rejects the
    /// request if it has a later version.
    pub hold: Option<Hlc>,
}

/// A frame that is not part of an archive's data.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    Request(Box<Request>),
    Volumes(Vec<LocalVolume>),
    /// The number of bytes that the server has received.
    Progress(u64),
    /// The end of an archive, or the confirmation that it was written.
    End(Checksum),
    /// The request failed for this reason.
    Failed(String),
}

/// The unit of transmission.
#[derive(Debug)]
pub enum Frame {
    /// A part of an archive.
    Data(Bytes),
    Message(Message),
}

/// The size and the SHA-256 hash of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    pub bytes: u64,
    /// In hexadecimal.
    pub sha256: String,
}

/// Computes a [`Checksum`].
pub struct Hasher {
    context: digest::Context,
    pub bytes: u64,
}

impl Default for Hasher {
    fn default() -> Self {
        Self {
            context: digest::Context::new(&digest::SHA256),
            bytes: 0,
        }
    }
}

impl Hasher {
    pub fn update(&mut self, part: &[u8]) {
        self.context.update(part);
        self.bytes += part.len() as u64;
    }

    pub fn finish(self) -> Checksum {
        Checksum {
            bytes: self.bytes,
            sha256: hex::encode(self.context.finish()),
        }
    }
}

/// Both directions of one request's stream.
pub struct Connection {
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
}

impl Connection {
    pub(super) fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        Self {
            reader: FrameReader(Box::new(reader)),
            writer: FrameWriter(Box::new(writer)),
        }
    }
}

impl Endpoint {
    /// Connects to the node and sends `request`.
    pub async fn send(
        &self,
        nodes: &dyn super::VolumeNodes,
        request: Request,
    ) -> Result<Connection, VolumeError> {
        let sending = async {
            let mut connection = nodes.connect(self.node, self.addr).await?;
            connection
                .writer
                .send(Frame::Message(Message::Request(Box::new(request))))
                .await?;
            Ok(connection)
        };
        sending
            .await
            .map_err(|error: VolumeError| error.on_node(&self.host))
    }
}

/// The sending side of a connection.
pub(super) struct FrameWriter(Box<dyn AsyncWrite + Send + Unpin>);

impl FrameWriter {
    pub async fn send(&mut self, frame: Frame) -> io::Result<()> {
        match frame {
            Frame::Message(message) => self.write(MESSAGE_TAG, &codec::encode(&message)).await,
            Frame::Data(data) => {
                for part in data.chunks(MAX_FRAME_BYTES) {
                    self.write(DATA_TAG, part).await?;
                }
                Ok(())
            }
        }
    }

    async fn write(&mut self, tag: u8, bytes: &[u8]) -> io::Result<()> {
        let [a, b, c, d] = u32::try_from(bytes.len())
            .map_err(io::Error::other)?
            .to_be_bytes();
        let writing = async {
            self.0.write_all(&[tag, a, b, c, d]).await?;
            self.0.write_all(bytes).await
        };
        timeout(IDLE_TIMEOUT, writing).await?
    }
}

/// The receiving side of a connection.
pub(super) struct FrameReader(Box<dyn AsyncRead + Send + Unpin>);

impl FrameReader {
    /// Returns the next frame. [`Message::Failed`] becomes an error.
    pub async fn next(&mut self) -> Result<Frame, VolumeError> {
        let (tag, bytes) = timeout(IDLE_TIMEOUT, self.read())
            .await
            .map_err(io::Error::from)??;
        match tag {
            DATA_TAG => Ok(Frame::Data(bytes.into())),
            MESSAGE_TAG => {
                match codec::decode(&bytes, MAX_FRAME_BYTES).map_err(io::Error::other)? {
                    Message::Failed(reason) => Err(VolumeError::Remote(reason)),
                    message => Ok(Frame::Message(message)),
                }
            }
            _ => Err(unexpected_frame()),
        }
    }

    async fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut header = [0; 5];
        self.0.read_exact(&mut header).await?;
        let [tag, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!(
                "{length} bytes, more than the {MAX_FRAME_BYTES} allowed"
            )));
        }
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).await?;
        Ok((tag, bytes))
    }
}

/// Receives an archive and verifies its checksum.
pub(super) struct ArchiveReceiver<'a> {
    reader: &'a mut FrameReader,
    hasher: Hasher,
}

/// What an [`ArchiveReceiver`] received.
pub(super) enum ArchiveItem {
    Part(Bytes),
    /// The archive is complete, and the sender has computed the same checksum.
    End(Checksum),
}

impl<'a> ArchiveReceiver<'a> {
    pub fn new(reader: &'a mut FrameReader) -> Self {
        Self {
            reader,
            hasher: Hasher::default(),
        }
    }

    pub async fn next(&mut self) -> Result<ArchiveItem, VolumeError> {
        loop {
            match self.reader.next().await? {
                Frame::Data(part) => {
                    self.hasher.update(&part);
                    return Ok(ArchiveItem::Part(part));
                }
                Frame::Message(Message::End(checksum)) => {
                    let is_equal = std::mem::take(&mut self.hasher).finish() == checksum;
                    return if is_equal {
                        Ok(ArchiveItem::End(checksum))
                    } else {
                        Err(VolumeError::Checksum)
                    };
                }
                Frame::Message(Message::Progress(_)) => {}
                Frame::Message(_) => return Err(unexpected_frame()),
            }
        }
    }
}

pub(super) fn unexpected_frame() -> VolumeError {
    io::Error::other("unexpected message").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_engine::volumes::{CopyState, VolumeUser};

    /// Sends the data "abc" and then `rest`, and returns what follows the data.
    async fn receive(rest: impl AsyncFnOnce(&mut FrameWriter)) -> Result<ArchiveItem, VolumeError> {
        let (reader, writer) = tokio::io::duplex(1024);
        let Connection {
            mut reader,
            mut writer,
        } = Connection::new(reader, writer);
        writer
            .send(Frame::Data(Bytes::from_static(b"abc")))
            .await
            .unwrap();
        rest(&mut writer).await;
        drop(writer);
        let mut archive = ArchiveReceiver::new(&mut reader);
        assert!(matches!(archive.next().await, Ok(ArchiveItem::Part(part)) if part == "abc"));
        archive.next().await
    }

    fn end(data: &[u8]) -> Frame {
        let mut hasher = Hasher::default();
        hasher.update(data);
        Frame::Message(Message::End(hasher.finish()))
    }

    #[tokio::test]
    async fn archive_ends_only_with_matching_checksum() {
        let matching = receive(async |writer| writer.send(end(b"abc")).await.unwrap()).await;
        assert!(
            matches!(matching, Ok(ArchiveItem::End(Checksum { bytes: 3, sha256 })) if sha256.starts_with("ba7816bf"))
        );
        let different = receive(async |writer| writer.send(end(b"abd")).await.unwrap()).await;
        assert!(matches!(different, Err(VolumeError::Checksum)));
        assert!(matches!(
            receive(async |_| {}).await,
            Err(VolumeError::Connection(_))
        ));
    }

    #[tokio::test]
    async fn oversized_frame_is_rejected_before_its_data() {
        let result = receive(async |writer| {
            writer
                .0
                .write_all(&[DATA_TAG, 255, 255, 255, 255])
                .await
                .unwrap()
        })
        .await;
        assert!(matches!(result, Err(error) if error.to_string().contains("more than the")));
    }

    #[tokio::test]
    async fn volume_messages_match_golden_bytes() {
        let settings = VolumeSettings {
            driver: "local".into(),
            options: [("type".into(), "tmpfs".into())].into(),
            labels: [("tier".into(), "back".into())].into(),
        };
        let source = Endpoint {
            node: NodeId::from_u128(0x0102),
            addr: "192.0.2.1:7001".parse().unwrap(),
            host: "node1".into(),
        };
        let write = WriteRequest {
            name: "data".into(),
            settings: settings.clone(),
            source: Some(source),
            replace: true,
            hold: Some(Hlc(1_001)),
        };
        let requests = [
            ("List", Request::List),
            ("Find", Request::Find("data".into())),
            (
                "Read",
                Request::Read {
                    name: "data".into(),
                    hold: Some(Hlc(1_002)),
                },
            ),
            ("Write", Request::Write(write)),
            ("Commit", Request::Commit("data".into())),
        ];
        let user = VolumeUser {
            container: "web.1".into(),
            is_running: true,
            service: Some("web".into()),
        };
        let volume = LocalVolume {
            name: "data".into(),
            settings,
            copy: Some(CopyState::Unused),
            users: vec![user],
        };
        let messages = [
            (
                "Request",
                Message::Request(Box::new(Request::Find("data".into()))),
            ),
            ("Volumes", Message::Volumes(vec![volume])),
            ("Progress", Message::Progress(1_003)),
            (
                "End",
                Message::End(Checksum {
                    bytes: 1_004,
                    sha256: "ba7816bf".into(),
                }),
            ),
            ("Failed", Message::Failed("disk full".into())),
        ];

        let (sender, mut receiver) = tokio::io::duplex(1024);
        let mut writer = FrameWriter(Box::new(sender));
        writer
            .send(Frame::Data(Bytes::from_static(b"abc")))
            .await
            .unwrap();
        writer
            .send(Frame::Message(Message::Progress(3)))
            .await
            .unwrap();
        drop(writer);
        let mut frames = Vec::new();
        receiver.read_to_end(&mut frames).await.unwrap();

        peer_golden::check("volume-stream.txt", |golden| {
            golden.bytes("STREAM_KIND", &[STREAM_KIND]);
            golden.bytes("frames", &frames);
            golden.variants("Request", &requests);
            golden.variants("Message", &messages);
            golden.variants(
                "CopyState",
                &[
                    ("Incomplete", CopyState::Incomplete),
                    ("Unused", CopyState::Unused),
                ],
            );
        });
    }
}
