//! Selects the snapshots and the destination of a restore. The data then takes the path of an import.
//!
//! A volume is *lost* if its node is unavailable, or no longer has the data.

use super::VolumeError;
use super::placement::{group, rank_nodes};
use super::transfer::{MAX_CANDIDATES, Transfer};
use crate::{Api, ApiError, Snapshot};
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::spec::Consistency;
use peer_model::time::WallTime;
use peer_model::units::format_size;
use peer_restic::Snapshot as StoredSnapshot;
use std::time::Duration;

/// A snapshot of another series that is at most this much older than the newest one is mentioned.
const OTHER_SERIES_AGE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

fn is_lost(view: &VolumeView) -> bool {
    !view.is_available || view.is_missing
}

/// Returns the other volumes that the tasks of the volumes `names` need.
fn companions<'a>(cluster: &'a Snapshot, names: &[&str]) -> Vec<&'a VolumeView> {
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
    pub now: WallTime,
    /// The reasons why the selection may not be what the operator wants.
    pub warnings: Vec<String>,
}

impl<'a> SnapshotPicker<'a> {
    fn of_volume(&self, name: &str) -> Vec<&'a StoredSnapshot> {
        self.stored
            .iter()
            .filter(|snapshot| snapshot.volume() == Some(name))
            .collect()
    }

    /// Adds the lost volumes without which the tasks of the volumes `names` cannot start.
    pub fn add_lost_companions<'n>(&mut self, cluster: &'n Snapshot, names: &mut Vec<&'n str>) {
        for view in companions(cluster, names) {
            let name = view.binding.name.as_str();

            if !is_lost(view) {
                self.warnings.push(format!(
                    "volume {name} of the same task keeps its current data; to restore it too, \
                     name both volumes"
                ));
            } else if self.of_volume(name).is_empty() {
                self.warnings.push(format!(
                    "the task also needs volume {name}, which has no snapshot here, so it does not \
                     start yet: see `peer status`"
                ));
            } else {
                names.push(name);
            }
        }
    }

    /// Returns a snapshot for each of `names`, if possible from one backup. `id` is the start of
    /// the id of the first volume's snapshot. By default, that is the newest one.
    pub fn pick(
        &mut self,
        names: &[&str],
        id: Option<&str>,
    ) -> Result<Vec<&'a StoredSnapshot>, ApiError> {
        let Some((first, others)) = names.split_first() else {
            return Err(ApiError::invalid("volumes: expected at least one name"));
        };
        let first = match id {
            Some(id) => self.find(first, id)?,
            None => self.newest(first)?,
        };

        let mut picked = vec![first];
        for name in others {
            let distance =
                |other: &&StoredSnapshot| other.labels.started.0.abs_diff(first.labels.started.0);
            let nearest = self.of_volume(name).into_iter().min_by_key(distance);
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

    fn find(&self, name: &str, id: &str) -> Result<&'a StoredSnapshot, ApiError> {
        let mut matching = self.of_volume(name);
        matching.retain(|snapshot| snapshot.id.starts_with(id));

        let count = match matching[..] {
            [only] => return Ok(only),
            [] => "no snapshot",
            _ => "several snapshots",
        };
        Err(ApiError::not_found(format!(
            "volume {name} has {count} with the id {id}: list them with `peer volume snapshots \
             {name}`"
        )))
    }

    fn newest(&mut self, name: &str) -> Result<&'a StoredSnapshot, ApiError> {
        let all = self.of_volume(name);
        let newest = *all.last().ok_or_else(|| no_snapshot(name))?;

        // Either this clock or that of the backup is wrong, so the order is unknown.
        if newest.labels.started.since(self.now) > SCHEDULE_CLOCK_TOLERANCE {
            return Err(ApiError::invalid(format!(
                "the snapshot {} is from the future: correct this node's clock, or select a \
                 snapshot with --snapshot",
                newest.describe()
            )));
        }

        let other_series = all
            .iter()
            .rfind(|other| other.labels.series != newest.labels.series);
        if let Some(earlier) = other_series {
            self.check_not_emptied(newest, earlier)?;
        }
        Ok(newest)
    }

    /// Detects a schedule that has stored an empty volume since the loss of the data in `earlier`.
    fn check_not_emptied(
        &mut self,
        newest: &StoredSnapshot,
        earlier: &StoredSnapshot,
    ) -> Result<(), ApiError> {
        let age = newest.labels.started.since(earlier.labels.started);
        if age >= OTHER_SERIES_AGE || newest.bytes >= earlier.bytes {
            return Ok(());
        }

        let message = format!(
            "the newest snapshot, {} ({}), may be of an empty volume: the data was replaced after \
             the snapshot {} ({}); select one with --snapshot",
            newest.describe(),
            format_size(newest.bytes),
            earlier.describe(),
            format_size(earlier.bytes)
        );
        if newest.bytes < earlier.bytes / 2 {
            return Err(ApiError::invalid(message));
        }

        self.warnings.push(message);
        Ok(())
    }
}

fn no_snapshot(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "the repository has no snapshot of volume {name}: see all of them with `peer volume \
         snapshots`"
    ))
}

/// Fails for a dump, with the commands that load it. `destination` is the volume to restore, and
/// `stored` has all snapshots, oldest first.
pub fn check_is_archive(
    snapshot: &StoredSnapshot,
    destination: &str,
    stored: &[StoredSnapshot],
    cluster: &Snapshot,
) -> Result<(), ApiError> {
    let is_dump = |snapshot: &StoredSnapshot| snapshot.labels.consistency == Consistency::Dump;
    if !is_dump(snapshot) {
        return Ok(());
    }

    let id = snapshot.short_id();
    let name = snapshot.volume().unwrap_or_default();
    let load = format!("peer volume restore --snapshot {id} -o - {name} | peer service exec -i");

    // A dump that is loaded over live data damages it, so only a service without data is named.
    let steps = match cluster.volume(destination).filter(|view| is_lost(view)) {
        Some(view) => format!(
            "stop its clients, start it on an empty volume with `peer volume release \
             {destination}`, wait until it accepts connections, and run `{load} {} COMMAND`",
            view.services.first().map_or("SERVICE", String::as_str)
        ),
        None => format!(
            "load it into an empty database, never over existing data, with `{load} SERVICE \
             COMMAND`"
        ),
    };
    let mut message = format!(
        "the snapshot {id} of {name} is a dump, which only its application can load: {steps}"
    );

    let archive = stored
        .iter()
        .rfind(|other| other.volume() == Some(name) && !is_dump(other));
    if let Some(archive) = archive {
        message.push_str(&format!(
            "; the latest copy of the files is --snapshot {}",
            archive.describe()
        ));
    }
    Err(ApiError::invalid(message))
}

/// Checks the restore of `archives`, which has the name of each volume and the size of its archive.
/// Without `node`, it selects the destination.
pub async fn plan(
    api: &Api,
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

    // A node with an older copy is the last choice, because that may be newer than the backup.
    let mut first_error = None;
    for may_overwrite in [false, true] {
        if may_overwrite && !replace {
            break;
        }

        first_error = None;
        for node in &candidates {
            match Transfer::plan_uploads(api, cluster, archives, *node, may_overwrite).await {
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

    // A machine that has replaced the lost one has its hostname.
    suitable.sort_by_key(|endpoint| bound.iter().all(|view| view.hostname != endpoint.host));
    suitable
        .iter()
        .take(MAX_CANDIDATES)
        .map(|endpoint| endpoint.node)
        .collect()
}
