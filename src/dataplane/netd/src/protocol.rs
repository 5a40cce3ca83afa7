//! The messages between the agent and the network daemon.
//!
//! Each message is a frame: a 32-bit length, followed by that many bytes of bincode. Both processes
//! run the same executable, so the messages need no versioning. Only a connection's first message,
//! which `crate::process` defines, passes between different versions.
//!
//! The daemon repeats the `version` of an update of the network table when it reports that update
//! as applied.

use crate::{ProbeResult, RouterStats};
use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_network::{Change, NetworkEvent, NetworkTable};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The size limit of a frame. A table with 50,000 tasks takes about 15 MiB.
const MAX_FRAME_BYTES: u32 = 1 << 30;
/// The number of received messages that may wait for processing.
const MAX_QUEUED_MESSAGES: usize = 256;

/// A message from the agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replaces the whole table. It precedes the first `Update` on each connection.
    Replace {
        version: u64,
        table: Box<NetworkTable>,
    },
    /// Changes the table.
    Update { version: u64, changes: Vec<Change> },
    /// Requests a [`NetworkEvent::Drained`].
    AwaitDrained {
        task: TaskId,
        addresses: Vec<Ipv4Addr>,
    },
    /// Requests a [`Report::Reply`] with the same id.
    Call { id: u64, call: Call },
    /// Requests a [`Report::Pong`].
    Ping,
}

/// A request that has a [`Reply`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Call {
    /// Connects the router to a network's bridge. There is no reply until that has succeeded.
    Connect(ObjectId),
    /// Probes all peers.
    Probe,
    /// Reads the counters.
    Stats,
}

/// The result of a [`Call`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Connected,
    Probes(BTreeMap<NodeId, ProbeResult>),
    Stats(RouterStats),
}

/// A message from the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// An event for the core.
    Event(NetworkEvent),
    /// The result of the call with this id.
    Reply { id: u64, reply: Reply },
    /// A line for the agent's log.
    Warning(String),
    /// Shows that the daemon is responsive.
    Pong,
}

/// Sends reports on one connection. They are discarded once it has closed, so an agent never
/// receives a report that refers to its predecessor's versions.
#[derive(Clone)]
pub struct Reporter(pub mpsc::UnboundedSender<Report>);

impl Reporter {
    /// Sends `report`.
    pub fn send(&self, report: Report) {
        let _ = self.0.send(report);
    }

    /// Sends an event for the core.
    pub fn event(&self, event: NetworkEvent) {
        self.send(Report::Event(event));
    }

    /// Returns true if the connection has closed.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// A connection that sends `S` and receives `R`. Sending never waits for the other process.
/// Dropping the connection closes it.
pub struct Connection<S, R> {
    /// The messages to send.
    pub outgoing: mpsc::UnboundedSender<S>,
    /// The received messages. The channel closes when the connection fails.
    pub incoming: mpsc::Receiver<R>,
    _tasks: JoinSet<()>,
}

impl<S: Serialize + Send + Sync + 'static, R: DeserializeOwned + Send + 'static> Connection<S, R> {
    /// Starts the tasks that read and write `stream`.
    pub fn new(stream: UnixStream) -> Self {
        let (mut reader, mut writer) = stream.into_split();
        let (outgoing, mut queue) = mpsc::unbounded_channel();
        let (received, incoming) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let mut tasks = JoinSet::new();

        tasks.spawn(async move {
            while let Some(message) = queue.recv().await {
                if write_frame(&mut writer, &message).await.is_err() {
                    break;
                }
            }
        });
        tasks.spawn(async move {
            while let Ok(message) = read_frame(&mut reader).await {
                if received.send(message).await.is_err() {
                    break;
                }
            }
        });

        Self {
            outgoing,
            incoming,
            _tasks: tasks,
        }
    }
}

/// Writes one frame.
pub async fn write_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    // The length is known only after encoding, so leave room for it.
    let mut frame = vec![0; 4];
    let config = bincode::config::standard();
    let length = bincode::serde::encode_into_std_write(message, &mut frame, config)
        .map_err(io::Error::other)?;

    let length = u32::try_from(length).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    stream.write_all(&frame).await
}

/// Reads one frame. It is not cancel safe.
pub async fn read_frame<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::other(format!(
            "a message of {length} bytes is too large"
        )));
    }

    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame).await?;
    let (message, _) = bincode::serde::decode_from_slice(&frame, bincode::config::standard())
        .map_err(io::Error::other)?;
    Ok(message)
}
