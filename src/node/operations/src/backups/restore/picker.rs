//! The selection of the snapshots that a restore uses.
//!
//! A volume's *series* changes when its data is replaced, so snapshots of different series may
//! have unrelated content.
//!
//! A *live copy* has the files of a volume, read while its task ran.

use super::{companions, is_dump, is_lost};
use crate::{OperationError, Snapshot};
use peer_core::view::DumpScope;
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::time::WallTime;
use peer_model::units::format_size;
use peer_restic::Snapshot as StoredSnapshot;
use std::collections::BTreeMap;
use std::time::Duration;

/// The newest snapshot is compared with one of another series that is at most this much older.
const OTHER_SERIES_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Selects snapshots from those of one repository.
pub struct SnapshotPicker<'a> {
    /// The snapshots, oldest first.
    pub stored: &'a [StoredSnapshot],
    /// The id of this cluster. Others may share the repository, and the names of its volumes.
    pub cluster: String,
    /// For each volume whose service has a dump: which volumes that dump covers.
    pub scopes: BTreeMap<String, DumpScope>,
    /// The current time of this node.
    pub now: WallTime,
    /// The reasons why the selection may not be what the operator wants.
    pub warnings: Vec<String>,
}

impl<'a> SnapshotPicker<'a> {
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

    /// Adds the lost volumes without which the tasks of the volumes `names` cannot start. `id` is
    /// as in [`Self::pick`].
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

/// Fails if `newest` may be the backup of an empty volume. After a loss of data, a service can
/// start on an empty volume, which its schedule then backs up. `earlier` is the last snapshot of
/// another series, and so from before the data was replaced.
///
/// Any decrease in size counts, because an empty database can be nearly as large as a small one.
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
