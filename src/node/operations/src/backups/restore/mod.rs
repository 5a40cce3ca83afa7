//! Selects the snapshots and the destination of a restore. The data then takes the path of an import.
//!
//! - A volume is *lost* if its node is unavailable, or no longer has the data.
//! - The *companions* of a volume are the other volumes that its tasks need.
//! - A *dump* is a snapshot of a command's output, such as `pg_dump`'s, instead of the files.

mod dumps;

pub use dumps::{DumpRestore, Part};

use crate::volumes::placement::{group, rank_nodes};
use crate::volumes::transfer::{MAX_CANDIDATES, Transfer};
use crate::volumes::{Coordinator, VolumeError};
use crate::{OperationError, Snapshot, Upload};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use peer_core::view::{DumpScope, VolumeView};
use peer_model::ids::NodeId;
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::spec::Consistency;
use peer_model::time::WallTime;
use peer_model::units::format_size;
use peer_restic::{Download, Snapshot as StoredSnapshot};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The newest snapshot is compared with one of another series that is at most this much older.
const OTHER_SERIES_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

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

/// Selects snapshots from those of one repository.
pub struct SnapshotPicker<'a> {
    /// The snapshots, oldest first.
    pub stored: &'a [StoredSnapshot],
    /// The id of this cluster. Others may share the repository, and the names of its volumes.
    pub cluster: String,
    /// The scope of each volume whose service has a dump.
    pub scopes: BTreeMap<String, DumpScope>,
    /// The current time of this node.
    pub now: WallTime,
    /// The reasons why the selection may not be what the operator wants.
    pub warnings: Vec<String>,
}

impl<'a> SnapshotPicker<'a> {
    /// Returns the snapshots of a volume, from all clusters.
    fn of_volume(&self, name: &str) -> Vec<&'a StoredSnapshot> {
        self.stored
            .iter()
            .filter(|snapshot| snapshot.volume() == Some(name))
            .collect()
    }

    /// Returns the snapshots of `cluster` that have the data of a volume, oldest first. If one
    /// backup has stored both a dump and a live copy, only the dump is consistent.
    fn candidates(&self, name: &str, cluster: &str) -> Vec<&'a StoredSnapshot> {
        let mut all = self.of_volume(name);
        all.retain(|snapshot| snapshot.labels.cluster == cluster);

        let scope = self.scopes.get(name);
        if scope.is_some_and(|scope| scope.excludes(name)) {
            all.retain(|snapshot| !is_dump(snapshot));
            return all;
        }

        let dumps = all.iter().filter(|snapshot| is_dump(snapshot));
        let dump_times = Vec::from_iter(dumps.map(|dump| dump.labels.started));
        all.retain(|snapshot| is_dump(snapshot) || !dump_times.contains(&snapshot.labels.started));
        all
    }

    /// Adds the lost volumes without which the tasks of the volumes `names` cannot start. `id` is as
    /// in [`Self::pick`].
    pub fn add_lost_companions<'n>(
        &mut self,
        cluster: &'n Snapshot,
        names: &mut Vec<&'n str>,
        id: Option<&str>,
    ) -> Result<(), OperationError> {
        let origin = &self.first(names, id)?.labels.cluster;

        for view in companions(cluster, names) {
            let name = view.binding.name.as_str();

            if !is_lost(view) {
                self.warnings.push(format!(
                    "volume {name} of the same task keeps its current data; to restore it too, \
                     name all of its volumes"
                ));
            } else if self.candidates(name, origin).is_empty() {
                self.warnings.push(format!(
                    "the task also needs volume {name}, which has no snapshot here, so it does not \
                     start yet: see `peer status`"
                ));
            } else {
                names.push(name);
            }
        }
        Ok(())
    }

    /// Returns the snapshot for the first of `names`: the one with `id`, or else the newest.
    fn first(
        &self,
        names: &[&str],
        id: Option<&str>,
    ) -> Result<&'a StoredSnapshot, OperationError> {
        match (names.first(), id) {
            (None, _) => Err(OperationError::Invalid(
                "volumes: expected at least one name".to_owned(),
            )),
            (Some(name), Some(id)) => self.find(name, id),
            (Some(name), None) => self.newest(name),
        }
    }

    /// Returns a snapshot for each of `names`, if possible from one backup. `id` is the start of
    /// the id of the first volume's snapshot. By default, that is this cluster's newest one.
    pub fn pick(
        &mut self,
        names: &[&str],
        id: Option<&str>,
    ) -> Result<Vec<&'a StoredSnapshot>, OperationError> {
        let first = self.first(names, id)?;

        let mut picked = vec![first];
        for name in &names[1..] {
            let distance =
                |other: &&StoredSnapshot| other.labels.started.0.abs_diff(first.labels.started.0);
            let candidates = self.candidates(name, &first.labels.cluster);
            let nearest = candidates.into_iter().min_by_key(distance);
            let nearest = nearest.ok_or_else(|| no_snapshot(name))?;

            if distance(&nearest) > 0 {
                self.warnings.push(format!(
                    "the snapshots {} and {} are from different backups, so the volumes may not \
                     match",
                    first.describe(),
                    nearest.describe()
                ));
            }
            picked.push(nearest);
        }

        Ok(picked)
    }

    fn find(&self, name: &str, id: &str) -> Result<&'a StoredSnapshot, OperationError> {
        let mut matching = self.of_volume(name);
        matching.retain(|snapshot| snapshot.id.starts_with(id));

        let count = match matching[..] {
            [only] => return Ok(only),
            [] => "no snapshot",
            _ => "several snapshots",
        };
        Err(OperationError::NotFound(format!(
            "volume {name} has {count} with the id {id}: list them with `peer volume snapshots \
             {name}`"
        )))
    }

    fn newest(&self, name: &str) -> Result<&'a StoredSnapshot, OperationError> {
        let all = self.candidates(name, &self.cluster);
        let newest = *all.last().ok_or_else(|| self.no_own_snapshot(name))?;

        // Either this clock or that of the backup is wrong, so the order is unknown.
        if newest.labels.started.since(self.now) > SCHEDULE_CLOCK_TOLERANCE {
            return Err(OperationError::Invalid(format!(
                "the snapshot {} is from the future: correct this node's clock, or select a \
                 snapshot with --snapshot",
                newest.describe()
            )));
        }

        let other_series = all
            .iter()
            .rfind(|other| other.labels.series != newest.labels.series);
        if let Some(earlier) = other_series {
            check_not_emptied(newest, earlier)?;
        }
        Ok(newest)
    }

    fn no_own_snapshot(&self, name: &str) -> OperationError {
        let mut newest_by_cluster = BTreeMap::new();
        for snapshot in self.of_volume(name) {
            if snapshot.labels.cluster != self.cluster {
                newest_by_cluster.insert(&snapshot.labels.cluster, snapshot.describe());
            }
        }
        if newest_by_cluster.is_empty() {
            return no_snapshot(name);
        }

        let choices = newest_by_cluster
            .iter()
            .map(|(cluster, newest)| format!("{newest} (cluster {cluster})"));
        OperationError::Invalid(format!(
            "only other clusters have stored a volume {name}: to restore their data, select a \
             snapshot with --snapshot; the newest: {}",
            Vec::from_iter(choices).join(", ")
        ))
    }
}

/// Returns true if a snapshot has the output of a dump command.
pub fn is_dump(snapshot: &StoredSnapshot) -> bool {
    snapshot.labels.consistency == Consistency::Dump
}

/// Detects a schedule that has stored an empty volume since the loss of the data in `earlier`. An
/// empty database can be nearly as large as a small one.
fn check_not_emptied(
    newest: &StoredSnapshot,
    earlier: &StoredSnapshot,
) -> Result<(), OperationError> {
    let age = newest.labels.started.since(earlier.labels.started);
    if age >= OTHER_SERIES_AGE || newest.bytes >= earlier.bytes {
        return Ok(());
    }

    Err(OperationError::Invalid(format!(
        "the newest snapshot, {} ({}), may be of an empty volume: the data was replaced after the \
         snapshot {} ({}); select one with --snapshot",
        newest.describe(),
        format_size(newest.bytes),
        earlier.describe(),
        format_size(earlier.bytes)
    )))
}

fn no_snapshot(name: &str) -> OperationError {
    OperationError::NotFound(format!(
        "the repository has no snapshot of volume {name}: see all of them with `peer volume \
         snapshots`"
    ))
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

    // Only `replace` allows a second pass, which may overwrite a node's existing data. Such a node
    // is the last choice, because its data may be newer than the backup.
    let passes: &[bool] = if replace { &[false, true] } else { &[false] };

    let mut first_error = None;
    for &may_overwrite in passes {
        // Only an error of the last pass is reported.
        first_error = None;
        for node in &candidates {
            match Transfer::plan_uploads(coordinator, cluster, archives, *node, may_overwrite).await
            {
                Ok(transfer) => return Ok(transfer),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
    }

    Err(first_error.unwrap_or_else(|| VolumeError::NoDestination(names.join(", "))))
}

/// Returns the nodes that can run the tasks of the volumes `names`, best first.
fn destinations(cluster: &Snapshot, names: &[&str], bound: &[&VolumeView]) -> Vec<NodeId> {
    // The volumes of a task stay together, and on their node if that works.
    let mut related = bound.iter().copied().chain(companions(cluster, names));
    if let Some(view) = related.find(|view| view.is_available) {
        return vec![view.binding.node];
    }

    let ranked = rank_nodes(cluster, bound, &names.join(", "), &[]).into_iter();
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
    use peer_restic::{Content, SnapshotLabels};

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
