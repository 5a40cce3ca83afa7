//! The copies of a pushed image from this node to a few others.

use crate::OperationError;
use crate::images::kept_upload::KeptUpload;
use crate::images::protocol::{
    ImageProtocol, Peer, RESPONSE_TIMEOUT, Request, Response, connection_error, engine_timeout,
    send_part,
};
use crate::images::traffic::ByteCounter;
use crate::images::{ImageService, available_peers};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use peer_api_types::PushProgress;
use peer_core::view::NodeView;
use peer_engine::DockerEngine;
use peer_engine::images::ImageError;
use peer_model::images::pushed::content::is_content_image;
use peer_model::nodes::Availability;
use peer_model::trust::Role;
use peer_transport::stream::Client;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The number of other nodes that get a copy at once. The remaining ones fetch the image on demand.
const MAX_COPIES: usize = 4;

/// The copies of one image from this node to others.
pub(super) struct Copying<'a> {
    pub service: &'a ImageService,
    pub engine: &'a DockerEngine,
    /// The name, with the image's id as its digest.
    pub reference: &'a str,
    /// The id under which this node's engine has the image.
    pub engine_id: &'a str,
    pub size: u64,
    /// The client's upload, which can replace an export from the engine.
    pub upload: &'a KeptUpload,
    pub progress: &'a watch::Sender<PushProgress>,
    /// The compressed bytes that were sent to all nodes together.
    pub sent: ByteCounter,
}

impl Copying<'_> {
    /// Sends each node the layers that it lacks. A node that cannot load them gets all layers.
    pub(super) async fn run(&self) -> Result<Vec<Destination>, OperationError> {
        let mut peers = self
            .service
            .agent
            .query(|core| available_peers(core.query(), destination_rank))
            .await?;

        // A *content* image has a project's files. They can include keys, so a worker gets such an
        // image only for a task of its own.
        if is_content_image(self.reference) {
            peers.retain(|peer| peer.is_full);
        }
        peers.truncate(MAX_COPIES);

        let layers = self.engine.image_layers(self.engine_id).await;
        let layers = layers.map_err(ImageError::from)?;

        let mut destinations = Vec::new();
        let mut retries = Vec::new();
        for destination in self.copy_to(peers, layers).await? {
            if destination.state.is_err() && destination.known_layers > 0 {
                retries.push(destination.peer);
            } else {
                destinations.push(destination);
            }
        }

        // An offer that lists no layers makes each node request the whole image.
        destinations.extend(self.copy_to(retries, Vec::new()).await?);
        Ok(destinations)
    }

    /// Offers an image with these `layers` to `peers`, and sends what they request.
    async fn copy_to(
        &self,
        peers: Vec<Peer>,
        layers: Vec<String>,
    ) -> Result<Vec<Destination>, ImageError> {
        let request = &Request::Write {
            image: self.reference.to_owned(),
            size: self.size,
            layers,
        };
        let offers = peers.into_iter().map(|peer| self.offer(peer, request));
        let destinations = join_all(offers).await;

        let receiving = destinations
            .iter()
            .filter(|destination| destination.is_receiving())
            .map(|destination| destination.peer.host.clone())
            .collect();
        self.progress.send_replace(PushProgress {
            nodes: receiving,
            ..PushProgress::default()
        });

        // The nodes that need the same layers share one export.
        let mut groups: BTreeMap<usize, Vec<Destination>> = BTreeMap::new();
        for destination in destinations {
            groups
                .entry(destination.known_layers)
                .or_default()
                .push(destination);
        }
        let mut sends = Vec::new();
        for (known_layers, group) in groups {
            sends.push(self.send(known_layers, group));
        }

        let mut destinations = Vec::new();
        for group in join_all(sends).await {
            destinations.extend(group?);
        }
        Ok(destinations)
    }

    /// Sends one archive to several nodes at the same time, and waits until they have loaded it.
    async fn send(
        &self,
        known_layers: usize,
        mut destinations: Vec<Destination>,
    ) -> Result<Vec<Destination>, ImageError> {
        let limit = engine_timeout(self.size);
        // Reuse the client's upload if it fits these nodes. Otherwise the engine exports the image.
        let mut archive = match self.upload.archive_for(known_layers) {
            Some(upload) => upload,
            None => self.engine.pack_image(self.engine_id, known_layers)?,
        };
        let mut sent_bytes = 0;

        while destinations.iter().any(Destination::is_receiving) {
            let Ok(saved) = timeout(limit, archive.try_next()).await else {
                let reason = "this node's engine has stopped sending the image";
                return Err(ImageError::Transfer(reason.to_owned()));
            };
            let Some(part) = saved? else { break };

            let mut sends = Vec::new();
            for destination in &mut destinations {
                if destination.is_receiving() {
                    self.sent.add(part.len());
                    sends.push(destination.send(&part));
                }
            }
            join_all(sends).await;

            sent_bytes += part.len() as u64;
            self.progress
                .send_modify(|progress| progress.bytes = progress.bytes.max(sent_bytes));
        }

        let loads = destinations
            .iter_mut()
            .map(|destination| destination.wait_until_stored(limit));
        join_all(loads).await;
        Ok(destinations)
    }

    /// Sends the [`Request::Write`] to one node.
    async fn offer(&self, peer: Peer, request: &Request) -> Destination {
        let response = peer.request(&self.service.net, request).await;
        let known_layers = match &response {
            Ok((Response::Accepted { known_layers }, _)) => *known_layers,
            _ => 0,
        };

        let state = match response {
            Ok((Response::Accepted { .. }, client)) => Ok(OpenCopy {
                client,
                is_stored: false,
            }),
            Ok((Response::Stored, client)) => Ok(OpenCopy {
                client,
                is_stored: true,
            }),
            Ok((other, _)) => Err(other.into_error()),
            Err(error) => Err(error),
        };
        Destination {
            peer,
            known_layers,
            state,
        }
    }
}

/// The copy on one node.
pub(super) struct Destination {
    pub(super) peer: Peer,
    /// The number of layers at the start of the image that the node has.
    known_layers: usize,
    pub(super) state: Result<OpenCopy, ImageError>,
}

/// A copy that has not failed. The node keeps it for as long as the stream is open.
pub(super) struct OpenCopy {
    client: Client<ImageProtocol>,
    is_stored: bool,
}

impl Destination {
    fn is_receiving(&self) -> bool {
        matches!(
            self.state,
            Ok(OpenCopy {
                is_stored: false,
                ..
            })
        )
    }

    async fn send(&mut self, part: &[u8]) {
        let Ok(copy) = &mut self.state else { return };
        if copy.is_stored {
            return;
        }

        if send_part(&mut copy.client.stream, part).await.is_err() {
            // A node that has stopped reading has usually sent the reason.
            self.wait_until_stored(RESPONSE_TIMEOUT).await;
        }
    }

    async fn wait_until_stored(&mut self, limit: Duration) {
        let Ok(copy) = &mut self.state else { return };
        if copy.is_stored {
            return;
        }

        // Finishing the stream lets the node detect an incomplete archive at once.
        let _ = copy.client.stream.writer_mut().finish();
        match copy.client.receive_within(limit).await {
            Ok(Response::Stored) => copy.is_stored = true,
            Ok(other) => self.state = Err(other.into_error()),
            Err(error) => self.state = Err(connection_error(error)),
        }
    }
}

/// Orders the nodes by how suitable they are for a copy, best first: alive, without disk pressure,
/// active, and full.
fn destination_rank(node: &NodeView) -> impl Ord + use<> {
    let has_disk_pressure = node.disk_pressure.is_some();
    let is_inactive = node.spec.availability != Availability::Active;
    let is_worker = node.role != Role::Full;

    (
        node.liveness,
        has_disk_pressure,
        is_inactive,
        is_worker,
        node.id,
    )
}
