//! Checks that the volumes of one or several transfers fit on their destinations.
//!
//! A copy must leave its destination free of disk pressure, or the task could not start there.

use super::VolumeError;
use super::coordinator::exchange;
use super::protocol::{Endpoint, Message, Request, Usage, unexpected_message};
use crate::volumes::Coordinator;
use peer_model::ids::NodeId;
use peer_model::units::format_size;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node examines the files of one volume. The size of the rest is not counted.
pub const MEASURE_TIME: Duration = Duration::from_secs(30);
/// How long the response to a measurement may take.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(50);

/// One volume that is to be written on a destination.
pub struct NewCopy<'a> {
    pub name: &'a str,
    pub bytes: u64,
    /// True if the data goes to a temporary volume before it replaces an existing one.
    pub is_staged: bool,
}

/// The measurements and the space that the transfers of one request have used so far.
#[derive(Default)]
pub struct SpacePlan {
    /// The size of each volume on its own node.
    sizes: BTreeMap<String, u64>,
    /// The space that earlier transfers will take on each node.
    planned: BTreeMap<NodeId, u64>,
}

impl SpacePlan {
    /// Returns the size of a volume on `source`. Fails if it has files that cannot be copied.
    pub async fn size_of(
        &mut self,
        coordinator: &Coordinator,
        source: &Endpoint,
        name: &str,
    ) -> Result<u64, VolumeError> {
        if let Some(bytes) = self.sizes.get(name) {
            return Ok(*bytes);
        }

        let usage = measure(coordinator, source, name).await?;
        if !usage.unreadable.is_empty() {
            return Err(VolumeError::Unreadable {
                volume: name.to_owned(),
                host: source.host.clone(),
                files: usage.unreadable.join(", "),
            });
        }

        self.sizes.insert(name.to_owned(), usage.volume_bytes);
        Ok(usage.volume_bytes)
    }

    /// Sets aside the space for all `copies` on `destination`. Changes nothing if they do not fit.
    pub async fn reserve(
        &mut self,
        coordinator: &Coordinator,
        destination: &Endpoint,
        copies: &[NewCopy<'_>],
    ) -> Result<(), VolumeError> {
        let mut planned = self.planned.get(&destination.node).copied().unwrap_or(0);

        for copy in copies {
            let existing = measure(coordinator, destination, copy.name).await?;
            let Some(space) = existing.space else {
                return Ok(());
            };

            let growth = copy.bytes.saturating_sub(existing.volume_bytes);
            let staging = if copy.is_staged { copy.bytes } else { 0 };
            let needed = growth.saturating_add(staging);
            let usable = space.usable_bytes().saturating_sub(planned);
            if needed > usable {
                return Err(VolumeError::NoSpace {
                    volume: copy.name.to_owned(),
                    host: destination.host.clone(),
                    needed: format_size(needed),
                    usable: format_size(usable),
                });
            }

            planned += growth;
        }

        self.planned.insert(destination.node, planned);
        Ok(())
    }
}

/// Returns the size of the volume `name` on `node`, and the space there.
pub async fn measure(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<Usage, VolumeError> {
    let request = Request::Measure(name.to_owned());
    match exchange(coordinator, node, request, MEASURE_TIMEOUT).await? {
        Message::Usage(usage) => Ok(usage),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}
