//! Notes that name the largest volumes of each node that is short of disk space.

use super::systems::NOTE_SEVERITY;
use crate::Snapshot;
use crate::volumes::space::measure;
use crate::volumes::transfer::list;
use crate::volumes::{Coordinator, Endpoint};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use peer_api_types::{Check, Finding, Severity};
use peer_model::units::format_size;
use peer_model::volumes::standby::CopyId;
use std::cmp::Reverse;
use std::time::Duration;

/// The number of volumes that one note names.
const MAX_NAMES: usize = 5;
/// The number of a node's volumes that are measured at the same time.
const MAX_CONCURRENT_VOLUMES: usize = 8;
/// How long the volumes of a node are measured. The note omits those that take longer.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(45);

struct VolumeSize {
    name: String,
    bytes: u64,
}

/// Returns a note for each node under disk pressure whose volumes have data.
pub async fn notes(coordinator: &Coordinator, snapshot: &Snapshot) -> Vec<Finding> {
    let mut checks = Vec::new();
    for node in &snapshot.nodes {
        if node.disk_pressure.is_some()
            && let Some(endpoint) = Endpoint::of(node)
        {
            checks.push(check_node(coordinator, endpoint));
        }
    }

    join_all(checks).await.into_iter().flatten().collect()
}

async fn check_node(coordinator: &Coordinator, node: Endpoint) -> Option<Finding> {
    let mut largest = Vec::new();
    for VolumeSize { name, bytes } in largest_volumes(coordinator, &node).await {
        let size = format_size(bytes);
        largest.push(match stack_of(coordinator, &name).await {
            Some(stack) => format!("{name} ({size}, stack {stack})"),
            None => format!("{name} ({size})"),
        });
    }
    if largest.is_empty() {
        return None;
    }

    let problem = format!("the largest volumes are {}", largest.join(", "));
    let fix = "delete files that their services do not need, or enlarge the disk; `peer volume ls` \
               shows which of them are outdated copies";
    let note = Finding {
        severity: Severity::from(NOTE_SEVERITY),
        ..Finding::warning(Check::Disk, problem, fix)
    };
    Some(note.on(node.host))
}

/// Returns the node's largest volumes, in descending order.
async fn largest_volumes(coordinator: &Coordinator, node: &Endpoint) -> Vec<VolumeSize> {
    // Other checks report a node or an engine that does not respond.
    let volumes = list(coordinator, node).await.unwrap_or_default();

    let mut measurements = Vec::new();
    for volume in volumes {
        measurements.push(size_of(coordinator, node, volume.name));
    }

    let mut sizes: Vec<VolumeSize> = stream::iter(measurements)
        .buffer_unordered(MAX_CONCURRENT_VOLUMES)
        .take_until(tokio::time::sleep(MEASURE_TIMEOUT))
        .filter_map(std::future::ready)
        .collect()
        .await;

    sizes.sort_by_key(|size| Reverse(size.bytes));
    sizes.truncate(MAX_NAMES);
    sizes
}

/// Returns the size of a volume, unless it is empty or cannot be measured.
async fn size_of(coordinator: &Coordinator, node: &Endpoint, name: String) -> Option<VolumeSize> {
    let bytes = measure(coordinator, node, &name).await.ok()?.volume_bytes;
    (bytes > 0).then_some(VolumeSize { name, bytes })
}

/// Returns the stack of a volume, or of the volume that it is a kept copy of.
async fn stack_of(coordinator: &Coordinator, name: &str) -> Option<String> {
    let volume = CopyId::parse_engine_name(name).map_or(name, |(_, volume)| volume);
    let volume = volume.to_owned();

    let agent = &coordinator.agent;
    let finding = agent.query(move |core| core.query().stack_of_volume(&volume));
    finding.await.ok()?
}
