//! Container logs of any task on any node, as one time-ordered stream.
//!
//! `local` reads from the local engine, `remote` requests logs from another node over a QUIC
//! stream, `merge` combines streams, and `reader` opens those of a stack, a service or a task. An
//! unreachable node produces one error item and does not affect other nodes' lines. Each node
//! filters its lines before it sends them.
//!
//! This module does no authorization.

mod local;
mod merge;
mod reader;
mod remote;

use merge::{Patience, merge};
pub use peer_engine::logs::{LogItem, LogLine, LogPattern, LogRequest};
pub use reader::{LogOrigin, LogReader, LogTarget};

use peer_engine::AnyEngine;
use peer_io_util::task;
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_transport::stream::StreamKind;
use peer_transport::{Net, RecvStream, SendStream};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

/// Capacity of a log channel. When it is full, reading from the engine pauses.
const LINE_QUEUE_CAPACITY: usize = 64;
/// Lines sent to another node are truncated to this size.
const MAX_LINE_BYTES: usize = 256 * 1024;
/// Maximum number of concurrent log requests from other nodes.
const MAX_REMOTE_READERS: usize = 128;
/// Maximum number of tasks in one request.
const MAX_TASKS: usize = 50_000;

/// The largest [`LogRequest::filtered_tail`]. A node holds that many lines of each container.
pub const MAX_FILTERED_TAIL: u64 = 100_000;

/// A time-ordered stream of log items.
pub type LogStream = mpsc::Receiver<LogItem>;

/// A provider of task logs for the API and the dashboard.
pub trait LogSource: Send + Sync + 'static {
    /// Opens a time-ordered stream from `node` at `addr`. The stream ends after the last line.
    /// Dropping it cancels the read.
    fn open(&self, node: NodeId, addr: SocketAddr, request: LogRequest) -> LogStream;
}

/// Reads logs from the local engine and from other nodes, and serves other nodes' log requests.
#[derive(Clone)]
pub struct LogService {
    engine: AnyEngine,
    owner: ContainerOwner,
    net: Net,
    remote_readers: Arc<Semaphore>,
    stop: CancellationToken,
}

impl LogService {
    /// Creates the log service for the node in `owner`. Remote streams end when `stop` is
    /// cancelled.
    pub fn new(
        engine: AnyEngine,
        owner: ContainerOwner,
        net: Net,
        stop: CancellationToken,
    ) -> Self {
        Self {
            engine,
            owner,
            net,
            remote_readers: Arc::new(Semaphore::new(MAX_REMOTE_READERS)),
            stop,
        }
    }

    /// Serves a full node's stream of the kind `Logs` or `LogSearch`.
    pub async fn serve(&self, kind: StreamKind, send: SendStream, recv: RecvStream) {
        let Ok(_permit) = self.remote_readers.try_acquire() else {
            return;
        };

        let serving = remote::serve(self, kind, send, recv);
        self.stop.run_until_cancelled(serving).await;
    }

    /// Opens the logs of this node's tasks.
    pub(crate) fn open_local(&self, request: LogRequest) -> LogStream {
        local::open(self.engine.clone(), self.owner, request)
    }
}

impl LogSource for LogService {
    fn open(&self, node: NodeId, addr: SocketAddr, request: LogRequest) -> LogStream {
        if node == self.owner.node {
            return self.open_local(request);
        }

        let (out, stream) = mpsc::channel(LINE_QUEUE_CAPACITY);
        let net = self.net.clone();
        let stop = self.stop.clone();
        task::spawn(stop.run_until_cancelled_owned(async move {
            remote::fetch(&net, node, addr, request, out).await;
        }));

        stream
    }
}

/// Returns the current time in the unit of [`LogLine::at_ns`].
pub fn now_ns() -> u64 {
    peer_io_util::clock::wall().0.saturating_mul(1_000_000)
}
