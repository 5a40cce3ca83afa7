//! Container logs of any task on any node, as one time-ordered stream.
//!
//! `local` reads from the local engine, `remote` requests logs from another node over a QUIC
//! stream, [`merge()`] combines streams, and `reader` opens those of a service. An unreachable node
//! produces one error item and does not affect other nodes' lines.
//!
//! This module does no authorization. Every API client and every member can read the logs of every
//! task.

mod local;
mod merge;
mod reader;
mod remote;

pub use merge::merge;
pub use peer_engine::logs::{LogItem, LogLine, LogRequest};
pub use reader::{LogReader, LogTarget, read_service};

use peer_engine::AnyEngine;
use peer_io_util::task;
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_transport::Net;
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

    /// Serves a log stream of a full node.
    pub async fn serve(&self, send: peer_transport::SendStream, recv: peer_transport::RecvStream) {
        let Ok(_permit) = self.remote_readers.try_acquire() else {
            return;
        };

        tokio::select! {
            () = remote::serve(self, send, recv) => {}
            () = self.stop.cancelled() => {}
        }
    }

    fn open_local(&self, request: LogRequest) -> LogStream {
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
