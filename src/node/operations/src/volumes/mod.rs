//! Listing, moving, exporting and importing the volumes of any node.
//!
//! The node that receives the API request is the *coordinator*. It changes the volume's binding
//! through the core, and sends requests to the agents that have the data. In a move, the
//! destination reads directly from the source. If the destination is a worker, the coordinator
//! reads the source and passes the data on.
//!
//! A *transfer* is a move, an import or an export of volumes. Its *pre-copy* is a first pass over
//! the files, while the tasks still run. A *copy* is a volume that a transfer has begun to write,
//! and that no task has used. A *staged* copy is written under a temporary name, and replaces the
//! volume when complete.
//!
//! - `transfer` is the coordinator's side, `hold` stops and resumes a volume's tasks, and
//!   `placement` selects the volumes and the destination of a move. `space` checks that the data
//!   fits there.
//! - `existing` finds the data that a node has from before a service.
//! - `server` executes requests on this node's engine, and `guard` detects lost data on it.
//! - `protocol` defines the messages between the two.
//! - `standby` converts standby volumes, and keeps their copies.
//!
//! A move never changes the source. The binding changes last, and only if the hold under which the
//! copy was made is still in force.

pub(crate) mod coordinator;
mod error;
pub mod existing;
mod guard;
pub(crate) mod hold;
mod locks;
pub(crate) mod placement;
pub(crate) mod protocol;
mod server;
pub(crate) mod space;
mod standby;
pub mod transfer;

pub use coordinator::Coordinator;
pub use error::VolumeError;
pub use guard::GuardedEngine;
pub use placement::mounted_names;
pub use protocol::{Connection, Endpoint, VolumeNodes};

use crate::agent_handle::AgentHandle;
use futures_util::future::BoxFuture;
use locks::NameLocks;
use peer_engine::volumes::Volumes;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_transport::Net;
use peer_transport::stream::{self, StreamKind};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;

/// Maximum number of requests that a node executes at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The buffer size of a connection to the local node.
const LOCAL_BUFFER_BYTES: usize = 256 * 1024;

/// Serves requests for this node's volumes, and connects to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct VolumeService {
    node: NodeId,
    volumes: Volumes,
    agent: AgentHandle,
    net: Net,
    /// The volumes that a request is reading or writing.
    locks: NameLocks,
    /// The volumes that are being converted, or whose copies are being cleaned up.
    conversions: NameLocks,
    /// The volumes for which a container is being created, or that a conversion is switching.
    container_creation: NameLocks,
    standby_progress: Arc<standby::Progress>,
    /// The result of the latest check of the bound volumes.
    losses: Arc<Mutex<protocol::Losses>>,
    running: Arc<Semaphore>,
    stop: CancellationToken,
}

impl VolumeService {
    /// Creates the service for the local node `node`. Its requests end when `stop` is cancelled.
    pub fn new(
        node: NodeId,
        volumes: Volumes,
        agent: AgentHandle,
        net: Net,
        stop: CancellationToken,
    ) -> Self {
        let running = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        Self {
            node,
            volumes,
            agent,
            net,
            locks: NameLocks::default(),
            conversions: NameLocks::default(),
            container_creation: NameLocks::default(),
            standby_progress: Arc::default(),
            losses: Arc::default(),
            running,
            stop,
        }
    }

    /// Serves a volume stream of a full node.
    pub async fn serve(&self, send: peer_transport::SendStream, recv: peer_transport::RecvStream) {
        self.stop
            .run_until_cancelled(server::serve(self, Connection::new(recv, send)))
            .await;
    }

    /// Deletes this node's copy of a volume, and what an import has staged for it.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), VolumeError> {
        let guard = self.locks.lock(name, server::LOCK_TIMEOUT).await;
        let _guard = guard.ok_or_else(|| VolumeError::Busy(name.to_owned()))?;

        // Unlike `remove`, this also forgets an interrupted import, which would block the name.
        self.volumes.abandon_replacement(name).await?;
        self.volumes.delete_from_all_copies(name).await?;
        Ok(self.volumes.remove(&server::staged_name(name)).await?)
    }

    /// Starts to serve one request within this process, and returns the client's side.
    fn connect_locally(&self) -> Connection {
        let (client_reader, server_writer) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
        let (server_reader, client_writer) = tokio::io::duplex(LOCAL_BUFFER_BYTES);

        let service = self.clone();
        task::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            server::serve(&service, Connection::new(server_reader, server_writer)).await;
        }));

        Connection::new(client_reader, client_writer)
    }
}

impl VolumeNodes for VolumeService {
    fn connect(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            if node == self.node {
                return Ok(self.connect_locally());
            }

            let (send, recv) = stream::open(&self.net, node, addr, StreamKind::Volumes).await?;
            Ok(Connection::new(recv, send))
        })
    }
}
