//! The crashes of tasks with their last lines, which outlast the tasks and their containers.
//!
//! Each node keeps those of its own tasks, so that their output is on no further disk. `recorder`
//! writes them to the `store`. This file has the stream through which a full node lists them: the
//! client sends the id of a service, and the server responds with its records as JSON.

mod recorder;
mod store;

use crate::AgentHandle;
use crate::fan_out::request_all;
use peer_api_types::{Crash, CrashList};
use peer_core::io::RequestError;
use peer_engine::AnyEngine;
use peer_model::engine::ContainerOwner;
use peer_model::ids::{NodeId, PublicId};
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamError, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use store::{CrashRecord, CrashStore};

/// How long a node keeps a crash.
pub const RETENTION: Duration = Duration::from_hours(7 * 24);

/// The most crashes that a node keeps of one revision of a service, so that a crash loop does not
/// displace the crashes of earlier revisions.
pub const MAX_PER_REVISION: usize = 5;

/// The most crashes that a node keeps of one service.
pub const MAX_PER_SERVICE: usize = 50;

/// The most crashes that a node keeps.
pub const MAX_PER_NODE: usize = 1_000;

/// The most lines of a crash.
pub const MAX_LINES: u64 = 50;

/// The length at which a line of a crash is cut.
pub const MAX_LINE_BYTES: usize = 500;

/// How long a kill for lack of memory is a condition.
pub const MEMORY_REPORT_TIME: Duration = Duration::from_hours(1);

struct CrashProtocol;

impl Protocol for CrashProtocol {
    const KIND: StreamKind = StreamKind::Crashes;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 64,
        timeout: Duration::from_secs(5),
    };
    /// JSON needs up to six bytes for one of a line.
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_PER_SERVICE * (6 * MAX_LINE_BYTES * MAX_LINES as usize + 8_192),
        timeout: Duration::from_secs(5),
    };

    type Request = PublicId;
    type Response = String;
}

/// Records this node's crashes, and lists those of any node. Cheap to clone.
#[derive(Clone)]
pub struct CrashService {
    owner: ContainerOwner,
    agent: AgentHandle,
    engine: AnyEngine,
    net: Net,
    store: CrashStore,
}

impl CrashService {
    /// Creates the service for the node in `owner`, which keeps its crashes in `directory`.
    pub fn new(
        owner: ContainerOwner,
        agent: AgentHandle,
        engine: AnyEngine,
        net: Net,
        directory: PathBuf,
    ) -> Self {
        Self {
            owner,
            agent,
            engine,
            net,
            store: CrashStore::new(directory),
        }
    }

    /// Serves a stream of a full node.
    pub async fn serve(&self, send: SendStream, recv: RecvStream) {
        let mut server = Server::<CrashProtocol>::new(send, recv);
        if let Ok(service) = server.receive().await
            && let Ok(records) = self.store.read(service).await
            && let Ok(json) = serde_json::to_string(&records)
        {
            // The client may have given up.
            let _ = server.respond(&json).await;
        }
    }

    /// Returns the crashes of a service on all nodes.
    ///
    /// # Errors
    /// Fails if the agent has stopped.
    pub async fn list(&self, service: PublicId) -> Result<CrashList, RequestError> {
        let nodes = self.agent.query(|core| core.query().nodes()).await?;
        let responses = request_all(nodes, |node, addr| self.fetch(node, addr, service)).await;

        let mut records = Vec::new();
        for (hostname, of_node) in &responses.received {
            records.extend(
                of_node
                    .iter()
                    .take(MAX_PER_SERVICE)
                    .map(|it| (hostname, it)),
            );
        }
        records.sort_by_key(|(_, record)| record.attempt.time);

        Ok(CrashList {
            crashes: Vec::from_iter(records.into_iter().map(|(node, it)| render(node, it))),
            unreachable: responses.unreachable,
        })
    }

    async fn fetch(
        &self,
        node: NodeId,
        addr: SocketAddr,
        service: PublicId,
    ) -> io::Result<Vec<CrashRecord>> {
        if node == self.owner.node {
            return self.store.read(service).await;
        }

        let mut client = Client::<CrashProtocol>::open(&self.net, node, addr).await?;
        match client.request(&service).await {
            Ok(json) => Ok(serde_json::from_str(&json)?),
            Err(StreamError::Closed) => Err(io::Error::other(
                "its agent is too old, or cannot read its data directory",
            )),
            Err(error) => Err(error.into()),
        }
    }
}

fn render(hostname: &str, CrashRecord { attempt, lines }: &CrashRecord) -> Crash {
    Crash {
        time: attempt.time.rfc3339(),
        node: hostname.to_owned(),
        task_id: attempt.task.to_string(),
        task: attempt.task_name.clone(),
        revision: attempt.revision,
        image: attempt.image.clone(),
        exit_code: attempt.exit_code,
        reason: attempt.error.clone(),
        out_of_memory: attempt.is_out_of_memory(),
        lines: lines.clone(),
    }
}
