//! The copies of a pushed image from this node's engine to the nodes that still lack it.

use super::destination::{Destination, select_peers};
use crate::OperationError;
use crate::images::ImageService;
use crate::images::protocol::{Peer, Request, engine_timeout};
use crate::images::traffic::ByteCounter;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use peer_api_types::PushProgress;
use peer_engine::DockerEngine;
use peer_engine::images::ImageError;
use std::collections::BTreeMap;
use tokio::sync::watch;
use tokio::time::timeout;

/// The copies of one image from this node to others.
pub(super) struct Copying<'a> {
    pub service: &'a ImageService,
    pub engine: &'a DockerEngine,
    /// The name, with the image's id as its digest.
    pub reference: &'a str,
    /// The id under which this node's engine has the image.
    pub engine_id: &'a str,
    pub size: u64,
    pub progress: &'a watch::Sender<PushProgress>,
    /// The compressed bytes that were sent to all nodes together.
    pub sent: ByteCounter,
}

impl Copying<'_> {
    /// Sends each node the layers that it lacks. A node that cannot load them gets all layers.
    pub(super) async fn run(&self) -> Result<Vec<Destination>, OperationError> {
        let peers = select_peers(self.service, self.reference).await?;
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
        let offers = peers
            .into_iter()
            .map(|peer| Destination::offer(peer, request, &self.service.net));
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
        // An export may read the whole image.
        if !destinations.iter().any(Destination::is_receiving) {
            return Ok(destinations);
        }

        let limit = engine_timeout(self.size);
        let mut archive = self.engine.pack_image(self.engine_id, known_layers)?;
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
}
