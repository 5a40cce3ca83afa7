//! The backup of the cluster's state, and of the pushed images that its services use.

use super::{Confirmed, OperationError, OperationRun};
use peer_model::backups::BackupJob;
use peer_model::images::ImageRef;
use peer_model::limits::MAX_BACKUP_BYTES;
use peer_restic::{Content, Restic, Snapshot, SnapshotLabels};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an image stays in a repository although no backup needs it. A restored cluster has the
/// id of its original, which may still run, and may be about to store the state that needs it.
const UNUSED_IMAGE_GRACE: Duration = Duration::from_hours(24);

impl OperationRun<'_> {
    /// Stores the state first, because it is worth having even if an image then fails the backup.
    pub(super) async fn back_up_cluster(&mut self, job: &BackupJob) -> Result<(), OperationError> {
        let restic = self.restic().await?;
        let Some(mut labels) = self.labels(job).await?.pop() else {
            return Ok(());
        };

        let capturing = self.context.agent.query(|core| {
            let query = core.query();
            (query.backup(), query.pushed_images_in_use())
        });
        let (backup, images) = capturing.await?;
        let plaintext = peer_cluster_backup::encode(&backup?)?;
        if plaintext.len() > MAX_BACKUP_BYTES {
            return Err(peer_cluster_backup::BackupError::TooLarge.into());
        }

        // Several names can have the same image.
        let id_of = |pinned: &str| ImageRef::parse(pinned).version().to_owned();
        let images = BTreeMap::from_iter(images.into_iter().map(|it| (id_of(&it), it)));
        labels.content = Content::Cluster(images.keys().cloned().collect());

        let storing = async {
            let mut upload = restic.upload(&labels).await?;
            upload.write(&plaintext).await?;
            upload.finish().await
        };
        let stored = self.cancellable(storing).await?;
        self.cancellable(self.store_images(images, &labels, &restic))
            .await?;

        self.outcome.snapshots.push(stored.clone());
        self.clean_up(job, &restic, &[Confirmed { labels, stored }])
            .await;
        Ok(())
    }

    /// Stores those of the `images`, which are by their ids, that the repository lacks. Returns the
    /// first failure after it has tried all.
    async fn store_images(
        &self,
        mut images: BTreeMap<String, String>,
        state: &SnapshotLabels,
        restic: &Restic,
    ) -> Result<(), OperationError> {
        let Some(service) = self.context.images.as_ref().filter(|_| !images.is_empty()) else {
            return Ok(());
        };

        for snapshot in own_snapshots(state, restic).await? {
            if let Content::Image(id) = &snapshot.labels.content {
                images.remove(id);
            }
        }

        let mut failure = None;
        for (id, pinned) in images {
            let labels = SnapshotLabels {
                content: Content::Image(id),
                ..state.clone()
            };

            if let Err(error) = service.back_up(&pinned, &labels, restic).await {
                let name = ImageRef::parse(&pinned).familiar().to_string();
                failure.get_or_insert(OperationError::Image(name, error));
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

/// Removes the images that no backup of the cluster needs. `state` has the labels of the latest one.
pub(super) async fn remove_unused_images(
    state: &SnapshotLabels,
    restic: &Restic,
) -> Result<(), peer_restic::Error> {
    let snapshots = own_snapshots(state, restic).await?;
    restic.remove(&unused_images(&snapshots, state)).await
}

fn unused_images<'a>(snapshots: &'a [Snapshot], state: &SnapshotLabels) -> Vec<&'a str> {
    let mut needed = BTreeSet::new();
    for snapshot in snapshots {
        if let Content::Cluster(images) = &snapshot.labels.content {
            needed.extend(images);
        }
    }

    let mut unused = Vec::new();
    for Snapshot { id, labels, .. } in snapshots {
        let is_unused = matches!(&labels.content, Content::Image(it) if !needed.contains(it));
        if is_unused && state.started.since(labels.started) > UNUSED_IMAGE_GRACE {
            unused.push(id.as_str());
        }
    }
    unused
}

/// Returns the snapshots of the cluster that has stored `state`.
async fn own_snapshots(
    state: &SnapshotLabels,
    restic: &Restic,
) -> Result<Vec<Snapshot>, peer_restic::Error> {
    let mut snapshots = restic.snapshots().await?;
    snapshots.retain(|snapshot| snapshot.labels.cluster == state.cluster);
    Ok(snapshots)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::Consistency;
    use peer_model::time::WallTime;

    fn snapshot(id: &str, content: Content, hours: u64) -> Snapshot {
        let labels = SnapshotLabels {
            content,
            consistency: Consistency::Dump,
            cluster: "c".to_owned(),
            series: WallTime(0),
            is_scheduled: true,
            started: WallTime(0) + Duration::from_hours(hours),
            stack: None,
        };
        Snapshot {
            id: id.to_owned(),
            bytes: 1,
            labels,
        }
    }

    #[test]
    fn image_is_removed_once_no_kept_backup_needs_it() {
        let image = |id: &str, hours| snapshot(id, Content::Image(id.to_owned()), hours);
        let state = |image: &str, hours| {
            snapshot("state", Content::Cluster([image.to_owned()].into()), hours)
        };

        let snapshots = [
            image("expired", 0),
            image("old", 0),
            image("current", 0),
            image("recent", 90),
            snapshot("volume", Content::Volume("db".to_owned()), 0),
            state("old", 10),
            state("current", 100),
        ];

        assert_eq!(unused_images(&snapshots, &snapshots[6].labels), ["expired"]);
    }
}
