//! Selects the destination of a restore, and `picker` its snapshots. The data is then written like
//! that of `peer volume import`.
//!
//! - A volume is *lost* if its node is unavailable, or no longer has the data.
//! - The *companions* of a volume are the other volumes that its tasks need.

mod dumps;
mod picker;

pub use dumps::{DumpRestore, Part};
pub use picker::SnapshotPicker;

use crate::volumes::placement::{group, rank_nodes};
use crate::volumes::transfer::{MAX_CANDIDATES, Transfer};
use crate::volumes::{Coordinator, VolumeError};
use crate::{Snapshot, Upload};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::spec::Consistency;
use peer_restic::{Download, Snapshot as StoredSnapshot};
use std::io;

fn is_lost(view: &VolumeView) -> bool {
    !view.is_available || view.is_missing
}

/// Returns the other volumes that the tasks of the volumes `names` need.
pub fn companions<'a>(cluster: &'a Snapshot, names: &[&str]) -> Vec<&'a VolumeView> {
    let mut found: Vec<&VolumeView> = names
        .iter()
        .filter_map(|name| cluster.volume(name))
        .flat_map(|view| group(cluster, view))
        .filter(|view| !names.contains(&view.binding.name.as_str()))
        .collect();

    found.sort_by_key(|view| &view.binding.name);
    found.dedup_by_key(|view| view.binding.name.clone());
    found
}

/// Returns true if a snapshot has the output of a dump command.
pub fn is_dump(snapshot: &StoredSnapshot) -> bool {
    snapshot.labels.consistency == Consistency::Dump
}

/// Returns the file of a snapshot as a stream.
pub fn parts(download: Download) -> impl Stream<Item = Result<Bytes, peer_restic::Error>> {
    let parts = stream::try_unfold(download, |mut download| async move {
        let part = download.next().await;
        if let Err(error) = &part {
            tracing::warn!(%error, "cannot read a snapshot");
        }
        Ok(part?.map(|part| (part, download)))
    });
    parts.fuse()
}

/// Returns the archive of a snapshot in the form that a [`Transfer`] takes.
pub fn into_upload(download: Download) -> Upload {
    parts(download).map_err(io::Error::other).boxed()
}

/// Checks the restore of `archives`, which has the name of each volume and the size of its archive.
/// Without `node`, it selects the destination.
pub async fn plan(
    coordinator: &Coordinator,
    cluster: &Snapshot,
    archives: &[(&str, u64)],
    node: Option<NodeId>,
    replace: bool,
) -> Result<Transfer, VolumeError> {
    let names: Vec<&str> = archives.iter().map(|(name, _)| *name).collect();
    // The volumes that the cluster already assigns to a node. The others are new.
    let bound: Vec<&VolumeView> = names
        .iter()
        .filter_map(|name| cluster.volume(name))
        .collect();

    if !replace && let Some(view) = bound.iter().find(|view| !is_lost(view)) {
        return Err(VolumeError::RestoreOfAvailable {
            volume: view.binding.name.clone(),
            host: view.hostname.clone(),
        });
    }

    let candidates = match node {
        Some(node) => vec![node],
        None => destinations(cluster, &names, &bound),
    };

    let mut planned = first_suitable(coordinator, cluster, archives, &candidates, false).await;

    // A node whose data would be overwritten is the last choice, because that data may be newer
    // than the backup.
    if replace && planned.is_err() {
        planned = first_suitable(coordinator, cluster, archives, &candidates, true).await;
    }
    planned
}

/// Plans the transfer to the first of `candidates` that can take it. Otherwise returns the error of
/// the first candidate.
async fn first_suitable(
    coordinator: &Coordinator,
    cluster: &Snapshot,
    archives: &[(&str, u64)],
    candidates: &[NodeId],
    may_overwrite: bool,
) -> Result<Transfer, VolumeError> {
    let mut first_error = None;
    for node in candidates {
        match Transfer::plan_uploads(coordinator, cluster, archives, *node, may_overwrite).await {
            Ok(transfer) => return Ok(transfer),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }

    let names: Vec<&str> = archives.iter().map(|(name, _)| *name).collect();
    Err(first_error.unwrap_or_else(|| VolumeError::NoDestination(names.join(", "))))
}

/// Returns the nodes that can run the tasks of the volumes `names`, best first.
fn destinations(cluster: &Snapshot, names: &[&str], bound: &[&VolumeView]) -> Vec<NodeId> {
    // The volumes of a task stay together, and on their node if that works.
    let mut related = bound.iter().copied().chain(companions(cluster, names));
    if let Some(view) = related.find(|view| view.is_available) {
        return vec![view.binding.node];
    }

    // The empty list means that no further tasks are planned for the nodes.
    let ranked = rank_nodes(cluster, bound, names, &[]).into_iter();
    let mut suitable: Vec<_> = ranked
        .filter_map(|candidate| candidate.endpoint.ok())
        .collect();

    // Put the nodes with the hostname of a lost node first, because they have replaced it.
    suitable.sort_by_key(|endpoint| bound.iter().all(|view| view.hostname != endpoint.host));
    suitable
        .iter()
        .take(MAX_CANDIDATES)
        .map(|endpoint| endpoint.node)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::time::WallTime;
    use peer_restic::{Content, SnapshotLabels};
    use std::collections::BTreeMap;

    /// Returns a snapshot of `volume`, whose id is `id`. It was started at the second `time`.
    fn snapshot(id: &str, volume: &str, cluster: &str, time: u64) -> StoredSnapshot {
        StoredSnapshot {
            id: id.to_owned(),
            bytes: 100,
            labels: SnapshotLabels {
                content: Content::Volume(volume.to_owned()),
                consistency: Consistency::Stop,
                cluster: cluster.to_owned(),
                series: WallTime(0),
                is_scheduled: true,
                started: WallTime(time * 1_000),
                stack: None,
            },
        }
    }

    /// Returns the picked ids for the cluster `prod`, or the error.
    fn pick(stored: &[StoredSnapshot], names: &[&str], id: Option<&str>) -> String {
        let mut picker = SnapshotPicker {
            stored,
            cluster: "prod".to_owned(),
            scopes: BTreeMap::new(),
            now: WallTime(60_000),
            warnings: Vec::new(),
        };
        match picker.pick(names, id) {
            Ok(picked) => Vec::from_iter(picked.iter().map(|one| one.id.as_str())).join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn snapshot_of_another_cluster_is_used_only_if_selected() {
        let stored = [
            snapshot("a1", "db", "prod", 1),
            snapshot("a2", "wal", "prod", 1),
            snapshot("b1", "db", "staging", 2),
            snapshot("b2", "wal", "staging", 5),
        ];

        assert_eq!(pick(&stored, &["db", "wal"], None), "a1 a2");
        assert_eq!(pick(&stored, &["db", "wal"], Some("b1")), "b1 b2");

        let error = pick(&stored[2..], &["db"], None);
        assert!(error.contains("--snapshot; the newest: b1 of"), "{error}");
    }

    #[test]
    fn dump_is_preferred_to_live_copy_of_same_backup() {
        let mut stored = ["dump", "copy"].map(|id| snapshot(id, "db", "prod", 1));
        stored[0].labels.consistency = Consistency::Dump;
        stored[1].labels.consistency = Consistency::Live;

        assert_eq!(pick(&stored, &["db"], None), "dump");
    }

    #[test]
    fn slightly_smaller_snapshot_of_replaced_volume_is_refused() {
        let mut stored = [1, 2].map(|time| snapshot("id", "db", "prod", time));
        stored[1].labels.series = WallTime(1_500);
        stored[1].bytes = 90;

        let error = pick(&stored, &["db"], None);

        assert!(error.contains("may be of an empty volume"), "{error}");
    }
}
