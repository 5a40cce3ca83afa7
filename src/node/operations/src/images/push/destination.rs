//! The other nodes that get a pushed image, and the stream to each.

use crate::OperationError;
use crate::images::protocol::{
    ImageProtocol, Peer, RESPONSE_TIMEOUT, Request, Response, connection_error, send_part,
};
use crate::images::{ImageService, available_peers};
use peer_core::view::NodeView;
use peer_engine::images::ImageError;
use peer_model::images::pushed::content::is_content_image;
use peer_model::nodes::Availability;
use peer_model::trust::Role;
use peer_transport::Net;
use peer_transport::stream::Client;
use std::time::Duration;

/// The number of other nodes that get a copy at once. The remaining ones fetch the image on demand.
const MAX_COPIES: usize = 4;

/// Selects the nodes that get a copy of `image`.
pub(super) async fn select_peers(
    service: &ImageService,
    image: &str,
) -> Result<Vec<Peer>, OperationError> {
    let selecting = service
        .agent
        .query(|core| available_peers(core.query(), destination_rank));
    let mut peers = selecting.await?;

    // A *content* image has a project's files. They can include keys, so a worker gets such an
    // image only for a task of its own.
    if is_content_image(image) {
        peers.retain(|peer| peer.is_full);
    }
    peers.truncate(MAX_COPIES);
    Ok(peers)
}

/// The copy on one node.
pub(super) struct Destination {
    pub peer: Peer,
    /// The number of layers at the start of the image that the node has.
    pub known_layers: usize,
    pub state: Result<OpenCopy, ImageError>,
}

/// A copy that has not failed. The node keeps it for as long as the stream is open.
pub(super) struct OpenCopy {
    client: Client<ImageProtocol>,
    is_stored: bool,
}

impl Destination {
    /// Sends a [`Request::Write`] or a [`Request::Relay`] to one node.
    pub async fn offer(peer: Peer, request: &Request, net: &Net) -> Self {
        let response = peer.request(net, request).await;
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
        Self {
            peer,
            known_layers,
            state,
        }
    }

    pub fn is_receiving(&self) -> bool {
        matches!(
            self.state,
            Ok(OpenCopy {
                is_stored: false,
                ..
            })
        )
    }

    pub async fn send(&mut self, part: &[u8]) {
        let Ok(copy) = &mut self.state else { return };
        if copy.is_stored {
            return;
        }

        if send_part(&mut copy.client.stream, part).await.is_err() {
            // A node that has stopped reading has usually sent the reason.
            self.wait_until_stored(RESPONSE_TIMEOUT).await;
        }
    }

    pub async fn wait_until_stored(&mut self, limit: Duration) {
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
