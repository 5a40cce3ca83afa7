//! The lineage of a move's volumes, by which it recognizes the outdated copies of earlier moves.
//!
//! An agent that fails to respond or is too old has no lineage, so its data is never overwritten.

use super::queries::query;
use super::{Source, Transfer};
use crate::volumes::coordinator::exchange;
use crate::volumes::protocol::{Endpoint, IDLE_TIMEOUT, Message, Request, WriteRequest};
use crate::volumes::{Coordinator, VolumeError};
use peer_engine::volumes::Lineage;
use peer_model::time::WallTime;
use peer_model::volumes::VolumeBinding;

/// The lineage of one volume of a move.
pub(super) struct PlannedLineage {
    origin: WallTime,
    /// Whether the destination has only an earlier state of this data.
    pub replaces_outdated_copy: bool,
}

impl PlannedLineage {
    /// Compares the data of `binding` on `source` with the volume of its name on `destination`.
    pub async fn read(
        coordinator: &Coordinator,
        binding: &VolumeBinding,
        source: &Endpoint,
        destination: &Endpoint,
    ) -> Self {
        let (current, existing) = tokio::join!(
            lineage_on(coordinator, source, &binding.name),
            lineage_on(coordinator, destination, &binding.name)
        );

        let inherited = current.filter(|lineage| !lineage.is_outdated);
        let origin = inherited.map_or(binding.since, |lineage| lineage.origin);
        Self {
            origin,
            replaces_outdated_copy: existing
                .is_some_and(|it| it.is_outdated && it.origin == origin),
        }
    }
}

async fn lineage_on(coordinator: &Coordinator, node: &Endpoint, name: &str) -> Option<Lineage> {
    let request = Request::Lineage(name.to_owned());
    match exchange(coordinator, node, request, IDLE_TIMEOUT).await {
        Ok(Message::Lineage(lineage)) => lineage,
        _ => None,
    }
}

impl Transfer {
    /// Returns the names of the copies that the move replaces only because they are outdated.
    fn outdated_copies(&self) -> Vec<String> {
        if self.replace {
            return Vec::new();
        }

        let outdated = self.copies.iter().filter(|it| it.replaces_outdated_copy());
        outdated.map(|copy| copy.name.clone()).collect()
    }

    /// Fails if one of the [`Self::outdated_copies`] has changed since the plan.
    pub(super) async fn check_still_outdated(
        &self,
        coordinator: &Coordinator,
    ) -> Result<(), VolumeError> {
        for name in self.outdated_copies() {
            let lineage = lineage_on(coordinator, &self.destination, &name).await;
            if !lineage.is_some_and(|lineage| lineage.is_outdated) {
                return Err(VolumeError::ChangedDuringMove {
                    volume: name,
                    host: self.destination.host.clone(),
                });
            }
        }
        Ok(())
    }

    /// Returns the request that replaces volumes with the staged copies of `writes`. Only the
    /// destination can repeat [`Self::check_still_outdated`] right before it removes them.
    pub(super) async fn replacement_request(
        &self,
        coordinator: &Coordinator,
        writes: Vec<WriteRequest>,
    ) -> Result<Request, VolumeError> {
        if !coordinator
            .has_latest_protocol(self.destination.node)
            .await?
        {
            return Ok(Request::Replace(writes));
        }

        let outdated = self.outdated_copies();
        Ok(Request::ReplaceOutdated { writes, outdated })
    }

    /// Reports to both sides of each copy that the move has succeeded.
    pub(super) async fn record_lineages(&self, coordinator: &Coordinator) {
        for copy in &self.copies {
            let (Source::Node(source), Some(planned)) = (&copy.source, &copy.lineage) else {
                continue;
            };

            for (node, is_outdated) in [(&self.destination, false), (source, true)] {
                let origin = planned.origin;
                let request = Request::SetLineage(
                    copy.name.clone(),
                    Lineage {
                        origin,
                        is_outdated,
                    },
                );
                if let Err(error) = query(coordinator, node, request).await {
                    tracing::debug!(volume = copy.name, %error, "cannot record a move");
                }
            }
        }
    }
}
