//! Distribution of images between the nodes, without a registry.
//!
//! The engines store the images. A transfer streams the output of one engine's `save` into another
//! engine's `load`, so an agent needs neither a store of its own nor memory for an image.
//!
//! - `push` copies a new image to a few nodes, and then writes its record.
//! - `fetch` gets an image for a task from any node that has it.
//! - `backup` stores images in a repository, and reads those that no node has.
//! - `resolver` finds the digest that a tag stands for.
//! - [`registry`] reads the configuration of an image that no node has pulled.
//! - `spare` keeps a second copy of each image that tasks run.
//! - `server` executes the requests of other nodes.
//! - `protocol` defines their messages.
//! - [`traffic`] counts the bytes.
//!
//! A transfer is compressed, and omits the layers that the receiver has. If such a transfer fails,
//! it is repeated once with all layers.
//!
//! A receiver takes an image's id only from a record or from a full node, and verifies the archive
//! against it. The source itself therefore needs no trust.

mod backup;
mod fetch;
mod protocol;
mod push;
pub mod registry;
mod resolver;
mod server;
mod spare;
pub mod traffic;

pub use backup::ImageBackupError;
pub use push::{ImageUpload, PushSource, UploadContent};
pub use resolver::ImageResolver;

use crate::agent_handle::AgentHandle;
use parking_lot::{Mutex, MutexGuard};
use peer_core::Query;
use peer_core::view::NodeView;
use peer_engine::DockerEngine;
use peer_engine::images::ImageDetails;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::nodes::{EngineState, Liveness};
use peer_model::trust::Role;
use peer_transport::Net;
use protocol::Peer;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Serves this node's images, and gets images from other nodes.
pub struct ImageService {
    node: NodeId,
    /// `None` with the demo engine, which has no image data.
    engine: Option<DockerEngine>,
    /// The connection to the core.
    pub agent: AgentHandle,
    net: Net,
    limits: server::Limits,
    /// For each tag alias that this agent has fetched, the original that it copied.
    copied_tags: Mutex<BTreeMap<String, ImageDetails>>,
    stop: CancellationToken,
}

impl ImageService {
    /// Creates the service of the local node `node`, and lets the engine's pulls use it. Its
    /// requests end when `stop` is cancelled.
    pub fn new(
        node: NodeId,
        engine: Option<DockerEngine>,
        agent: AgentHandle,
        net: Net,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let service = Arc::new(Self {
            node,
            engine,
            agent,
            net,
            limits: server::Limits::default(),
            copied_tags: Mutex::default(),
            stop,
        });

        if let Some(engine) = &service.engine {
            engine.use_peer_images(Arc::<Self>::downgrade(&service));

            let keeping = spare::keep_copies(engine.clone(), service.agent.clone());
            task::spawn(service.stop.clone().run_until_cancelled_owned(keeping));
        }

        service
    }

    fn copied_tags(&self) -> MutexGuard<'_, BTreeMap<String, ImageDetails>> {
        self.copied_tags.lock()
    }
}

/// Returns the other nodes whose agent and engine are up, in the order of `key`.
fn available_peers<K: Ord>(query: Query<'_>, key: impl FnMut(&NodeView) -> K) -> Vec<Peer> {
    let mut nodes = query.nodes();
    nodes.retain(|node| !node.is_self && !node.spec.removed && node.liveness <= Liveness::Suspect);
    nodes.sort_by_cached_key(key);

    nodes
        .into_iter()
        .filter_map(|node| ready_peer(query, node))
        .collect()
}

/// Returns `node` as a peer, if its engine is ready and its address is known.
fn ready_peer(query: Query<'_>, node: NodeView) -> Option<Peer> {
    let description = node.description?;
    if description.engine != EngineState::Ready {
        return None;
    }

    Some(Peer {
        node: node.id,
        addr: query.member_address(node.id)?,
        host: description.hostname,
        is_full: node.role == Role::Full,
    })
}
