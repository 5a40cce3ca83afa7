//! The kinds of streams between agents, and the framing of their requests and responses.
//!
//! The first byte of a bidirectional stream is its [`StreamKind`]. The mesh's tunnels continue with
//! their own header. Every other stream continues with one request from the client, and one or more
//! responses from the server. Plain bytes may follow, such as an archive or a TLS connection.
//!
//! Each request and each response is one *frame*: a length in four big-endian bytes, and then that
//! many bytes of [`codec`] data.
//!
//! - A frame's length is checked against a limit before any memory is allocated for it.
//! - A timeout covers the whole frame, so a peer cannot extend it by sending single bytes.
//! - The reader has no buffer. It never consumes the bytes that follow a frame.
//! - After an error or a cancelled call, the position in the stream is unknown. Drop the stream.

use crate::{Net, RecvStream, SendStream, TunnelError};
use peer_model::ids::NodeId;
use peer_model::wire::codec::{self, CodecError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Join};
use tokio::time::timeout;

/// The timeout of a frame that may take indefinitely, such as the next line of a followed log.
pub const NO_TIMEOUT: Duration = Duration::MAX;

/// The QUIC priority of bulk transfers. All other traffic, such as lease renewals, is sent first.
const BULK_PRIORITY: i32 = -1;

/// Both directions of a stream.
pub type ByteStream = Join<RecvStream, SendStream>;

/// The purpose of a stream, encoded as its first byte. A value must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// A tunnel of the mesh for one TCP connection.
    MeshConnection = 1,
    /// The logs of the server's tasks.
    Logs = 2,
    /// A tunnel of the mesh for a sequence of HTTP requests.
    MeshRequests = 3,
    /// The server's resource usage, or the reachability of its peers.
    Stats = 4,
    /// A tunnel of the mesh for the datagrams of one UDP client.
    MeshDatagrams = 5,
    /// The probes of `peer network check`.
    Probe = 6,
    /// A request to list, read or write the server's volumes.
    Volumes = 7,
    /// The TLS connection of a worker's API client, or the certificate of a worker's dashboard.
    Relay = 8,
    /// An HTTP connection to the containers of the server's tasks.
    Containers = 9,
    /// A request to find, read or write an image.
    Images = 10,
    /// The checks of `peer doctor`.
    Doctor = 11,
    /// The TLS connection of a route's client, from a worker that has no key for the host.
    EdgeRelay = 12,
    /// A TCP connection to a port of one of the server's tasks.
    Forward = 13,
    /// The number of requests that the rules of routes have refused on the server.
    Refusals = 14,
    /// The lines of the server's tasks that match a pattern.
    LogSearch = 15,
    /// The recent crashes of a service on the server.
    Crashes = 16,
}

impl StreamKind {
    const ALL: [Self; 16] = [
        Self::MeshConnection,
        Self::Logs,
        Self::MeshRequests,
        Self::Stats,
        Self::MeshDatagrams,
        Self::Probe,
        Self::Volumes,
        Self::Relay,
        Self::Containers,
        Self::Images,
        Self::Doctor,
        Self::EdgeRelay,
        Self::Forward,
        Self::Refusals,
        Self::LogSearch,
        Self::Crashes,
    ];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Returns whether a worker may open a stream of this kind. A full node may open every kind.
    /// The server of an image stream also authorizes each request.
    pub fn is_open_to_workers(self) -> bool {
        match self {
            Self::MeshConnection
            | Self::MeshRequests
            | Self::MeshDatagrams
            | Self::Relay
            | Self::Images
            | Self::EdgeRelay => true,
            Self::Logs
            | Self::Stats
            | Self::Probe
            | Self::Volumes
            | Self::Containers
            | Self::Doctor
            | Self::Refusals
            | Self::LogSearch
            | Self::Crashes
            | Self::Forward => false,
        }
    }

    /// Lowers the priority of `send` if this kind is a bulk transfer.
    fn set_priority(self, send: &SendStream) {
        if matches!(self, Self::Volumes | Self::Images) {
            // This fails only if the stream is closed, which the next write detects too.
            let _ = send.set_priority(BULK_PRIORITY);
        }
    }
}

/// The reason why a stream could not be opened, or a frame could not be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The node could not be reached.
    #[error(transparent)]
    Unreachable(#[from] TunnelError),
    /// The stream starts with this byte, which is not a [`StreamKind`] of this release.
    #[error("unknown stream kind {0}")]
    UnknownKind(u8),
    /// The stream ended before the first byte of a frame. This is how a server refuses a stream.
    #[error("the other node closed the stream")]
    Closed,
    /// The stream ended inside a frame.
    #[error("the stream ended in the middle of a message")]
    Truncated,
    /// The frame exceeds the size limit. None of its data was read.
    #[error("{length} bytes, more than the {max_bytes} allowed")]
    TooLarge {
        /// The length of the frame's data.
        length: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The frame was not complete within this time.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    /// The frame's data is not a message of the expected type.
    #[error("invalid message: {0}")]
    Invalid(#[from] CodecError),
    /// The stream was reset, or its link closed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Io(error) => error,
            other => Self::other(other),
        }
    }
}

/// The limits of one frame.
#[derive(Debug, Clone, Copy)]
pub struct FrameLimits {
    /// The maximum length of the frame's data. Only the receiver checks it.
    pub max_bytes: usize,
    /// The time limit for sending the frame, and for waiting for it and receiving it.
    pub timeout: Duration,
}

/// Opens a stream to `node` at `addr`, and sends its kind.
///
/// Most callers use [`Client::open`] instead.
pub async fn open(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    kind: StreamKind,
) -> Result<(SendStream, RecvStream), StreamError> {
    let (mut send, recv) = net.open_tunnel(node, addr).await?;

    kind.set_priority(&send);
    send.write_u8(kind as u8).await?;
    Ok((send, recv))
}

/// Reads the kind of an incoming stream within `max_wait`. The caller must then check
/// [`StreamKind::is_open_to_workers`].
pub async fn accept(
    send: &SendStream,
    recv: &mut RecvStream,
    max_wait: Duration,
) -> Result<StreamKind, StreamError> {
    let byte = timeout(max_wait, recv.read_u8())
        .await
        .map_err(|_| StreamError::TimedOut(max_wait))??;
    let kind = StreamKind::from_byte(byte).ok_or(StreamError::UnknownKind(byte))?;

    kind.set_priority(send);
    Ok(kind)
}

/// Sends `message` as one frame.
pub async fn write_message(
    writer: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
    limits: FrameLimits,
) -> Result<(), StreamError> {
    let data = codec::encode(message);

    timeout(limits.timeout, write_frame(writer, &data))
        .await
        .map_err(|_| StreamError::TimedOut(limits.timeout))??;
    Ok(())
}

/// Receives one frame and decodes its message.
pub async fn read_message<T: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin),
    limits: FrameLimits,
) -> Result<T, StreamError> {
    let data = timeout(limits.timeout, read_frame(reader, limits.max_bytes))
        .await
        .map_err(|_| StreamError::TimedOut(limits.timeout))??;

    Ok(codec::decode(&data, limits.max_bytes)?)
}

async fn write_frame(writer: &mut (impl AsyncWrite + Unpin), data: &[u8]) -> io::Result<()> {
    let length = u32::try_from(data.len()).map_err(io::Error::other)?;

    writer.write_all(&length.to_be_bytes()).await?;
    writer.write_all(data).await
}

async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> Result<Vec<u8>, StreamError> {
    // The first read is separate, to distinguish a closed stream from a truncated frame.
    let mut header = [0; 4];
    let received = reader.read(&mut header).await?;
    if received == 0 {
        return Err(StreamError::Closed);
    }
    fill(reader, &mut header[received..]).await?;

    let length = u32::from_be_bytes(header) as usize;
    if length > max_bytes {
        return Err(StreamError::TooLarge { length, max_bytes });
    }

    let mut data = vec![0; length];
    fill(reader, &mut data).await?;
    Ok(data)
}

/// Fills `buffer` with the next bytes of a frame that has begun.
async fn fill(reader: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> Result<(), StreamError> {
    match reader.read_exact(buffer).await {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(StreamError::Truncated),
        Err(error) => Err(error.into()),
    }
}

/// The messages and the limits of one kind of stream. Its [`Client`] and [`Server`] share them.
pub trait Protocol {
    /// The first byte of the stream.
    const KIND: StreamKind;
    /// The limits of the request.
    const REQUEST_LIMITS: FrameLimits;
    /// The limits of each response.
    const RESPONSE_LIMITS: FrameLimits;

    /// The message of the client.
    type Request: Serialize + DeserializeOwned;
    /// A message of the server.
    type Response: Serialize + DeserializeOwned;
}

/// The side of a stream that sends the request. Dropping it closes the stream.
pub struct Client<P, S = ByteStream> {
    /// The underlying stream, for the plain bytes that follow a frame.
    pub stream: S,
    protocol: PhantomData<P>,
}

impl<P: Protocol> Client<P> {
    /// Opens a stream to `node` at `addr`.
    pub async fn open(net: &Net, node: NodeId, addr: SocketAddr) -> Result<Self, StreamError> {
        let (send, recv) = open(net, node, addr, P::KIND).await?;

        Ok(Self {
            stream: tokio::io::join(recv, send),
            protocol: PhantomData,
        })
    }
}

impl<P: Protocol, S: AsyncRead + AsyncWrite + Unpin> Client<P, S> {
    /// Sends the request and returns the first response.
    pub async fn request(&mut self, request: &P::Request) -> Result<P::Response, StreamError> {
        self.send(request).await?;
        self.receive().await
    }

    /// Sends the request.
    pub async fn send(&mut self, request: &P::Request) -> Result<(), StreamError> {
        write_message(&mut self.stream, request, P::REQUEST_LIMITS).await
    }

    /// Receives the next response.
    pub async fn receive(&mut self) -> Result<P::Response, StreamError> {
        read_message(&mut self.stream, P::RESPONSE_LIMITS).await
    }

    /// Receives the next response, with another timeout than the protocol's.
    pub async fn receive_within(&mut self, timeout: Duration) -> Result<P::Response, StreamError> {
        let limits = FrameLimits {
            timeout,
            ..P::RESPONSE_LIMITS
        };
        read_message(&mut self.stream, limits).await
    }
}

/// The side of a stream that responds. Dropping it closes the stream after the data that was sent.
pub struct Server<P, S = ByteStream> {
    /// The underlying stream, for the plain bytes that follow a frame.
    pub stream: S,
    protocol: PhantomData<P>,
}

impl<P: Protocol> Server<P> {
    /// Wraps a stream for which [`accept`] has returned the protocol's kind.
    pub fn new(send: SendStream, recv: RecvStream) -> Self {
        Self {
            stream: tokio::io::join(recv, send),
            protocol: PhantomData,
        }
    }
}

impl<P: Protocol, S: AsyncRead + AsyncWrite + Unpin> Server<P, S> {
    /// Receives the request.
    pub async fn receive(&mut self) -> Result<P::Request, StreamError> {
        read_message(&mut self.stream, P::REQUEST_LIMITS).await
    }

    /// Sends a response.
    pub async fn respond(&mut self, response: &P::Response) -> Result<(), StreamError> {
        write_message(&mut self.stream, response, P::RESPONSE_LIMITS).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex};
    use tokio::time::{Instant, sleep};

    const LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16,
        timeout: Duration::from_secs(5),
    };

    /// A protocol whose responses may be larger and later than its request.
    struct Echo;

    impl Protocol for Echo {
        const KIND: StreamKind = StreamKind::Probe;
        const REQUEST_LIMITS: FrameLimits = LIMITS;
        const RESPONSE_LIMITS: FrameLimits = FrameLimits {
            max_bytes: 64,
            timeout: Duration::from_secs(20),
        };

        type Request = String;
        type Response = String;
    }

    fn connect() -> (Client<Echo, DuplexStream>, Server<Echo, DuplexStream>) {
        let (client_side, server_side) = duplex(1024);
        let client = Client {
            stream: client_side,
            protocol: PhantomData,
        };
        let server = Server {
            stream: server_side,
            protocol: PhantomData,
        };
        (client, server)
    }

    fn frame(data: &[u8]) -> Vec<u8> {
        [&(data.len() as u32).to_be_bytes(), data].concat()
    }

    /// Reads a message from a stream that ends after `bytes`.
    async fn read_from(mut bytes: &[u8]) -> Result<String, StreamError> {
        read_message(&mut bytes, LIMITS).await
    }

    #[tokio::test]
    async fn plain_bytes_follow_request_and_response() {
        let (mut client, mut server) = connect();
        let response = "a response above the limit of a request".to_owned();

        client.send(&"request".to_owned()).await.unwrap();
        client.stream.write_u8(1).await.unwrap();
        assert_eq!(server.receive().await.unwrap(), "request");
        assert_eq!(server.stream.read_u8().await.unwrap(), 1);

        server.respond(&response).await.unwrap();
        server.stream.write_u8(2).await.unwrap();
        assert_eq!(client.receive().await.unwrap(), response);
        assert_eq!(client.stream.read_u8().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn request_is_accepted_up_to_its_limit() {
        // The codec's header and the string's length take three bytes.
        let longest = "x".repeat(LIMITS.max_bytes - 3);
        let (mut client, mut server) = connect();

        client.send(&longest).await.unwrap();
        assert_eq!(server.receive().await.unwrap(), longest);

        client.send(&format!("{longest}x")).await.unwrap();
        let result = server.receive().await;
        assert!(matches!(
            result,
            Err(StreamError::TooLarge { length: 17, .. })
        ));
    }

    #[tokio::test]
    async fn oversized_frame_is_rejected_before_its_data() {
        let error = read_from(&[255; 4]).await.unwrap_err();

        assert_eq!(
            error.to_string(),
            "4294967295 bytes, more than the 16 allowed"
        );
    }

    #[tokio::test]
    async fn truncated_frame_is_distinguished_from_closed_stream() {
        let whole = frame(&codec::encode(&"text"));

        assert!(matches!(read_from(&[]).await, Err(StreamError::Closed)));
        for length in 1..whole.len() {
            let result = read_from(&whole[..length]).await;
            assert!(matches!(result, Err(StreamError::Truncated)), "{length}");
        }
        assert_eq!(read_from(&whole).await.unwrap(), "text");
    }

    #[tokio::test]
    async fn garbage_is_rejected() {
        let unknown_format = vec![255; 8];
        let wrong_type = codec::encode(&200u8);
        let huge_string = codec::encode(&(1u64 << 40));
        let trailing_byte = codec::encode(&("text", 0u8));

        for data in [
            Vec::new(),
            unknown_format,
            wrong_type,
            huge_string,
            trailing_byte,
        ] {
            let result = read_from(&frame(&data)).await;
            assert!(matches!(result, Err(StreamError::Invalid(_))), "{data:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_sender_times_out() {
        let whole = frame(&codec::encode(&"text"));

        for length in 0..whole.len() {
            let (mut client, mut server) = connect();
            client.stream.write_all(&whole[..length]).await.unwrap();

            let started = Instant::now();
            let result = server.receive().await;
            assert!(matches!(result, Err(StreamError::TimedOut(_))), "{length}");
            assert_eq!(started.elapsed().as_secs(), LIMITS.timeout.as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trickling_sender_does_not_extend_timeout() {
        let (mut client, mut server) = connect();
        tokio::spawn(async move {
            for byte in frame(&codec::encode(&"text")) {
                client.stream.write_u8(byte).await.unwrap();
                sleep(LIMITS.timeout / 3).await;
            }
        });

        assert!(matches!(
            server.receive().await,
            Err(StreamError::TimedOut(_))
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_receiver_times_out() {
        let (mut writer, _reader) = duplex(4);

        let result = write_message(&mut writer, &"text", LIMITS).await;
        assert!(matches!(result, Err(StreamError::TimedOut(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn late_response_is_received_without_timeout() {
        let (mut client, mut server) = connect();
        tokio::spawn(async move {
            sleep(Duration::from_secs(24 * 3600)).await;
            server.respond(&"late".to_owned()).await.unwrap();
        });

        assert_eq!(client.receive_within(NO_TIMEOUT).await.unwrap(), "late");
    }

    #[test]
    fn worker_may_open_only_mesh_relay_and_image_streams() {
        use StreamKind::*;

        let mut kinds = StreamKind::ALL.to_vec();
        kinds.retain(|kind| kind.is_open_to_workers());
        assert_eq!(
            kinds,
            [
                MeshConnection,
                MeshRequests,
                MeshDatagrams,
                Relay,
                Images,
                EdgeRelay
            ]
        );
    }

    #[tokio::test]
    async fn kinds_and_frame_match_golden_bytes() {
        let mut frame = Vec::new();
        write_message(&mut frame, &7u8, LIMITS).await.unwrap();

        peer_golden::check("streams.txt", |golden| {
            for kind in (0..=u8::MAX).filter_map(StreamKind::from_byte) {
                golden.bytes(&format!("StreamKind::{kind:?}"), &[kind as u8]);
            }
            golden.bytes("frame", &frame);
        });
    }
}
