//! The conversion of volumes between the engine's own storage and a primary.
//!
//! It copies like a move within one node: a pre-copy while the tasks run, and the rest after they
//! have stopped. One write of the ledger then switches all volumes. Until then, the old data is
//! unchanged and in use.

use super::file_system::{Growth, LIVE, no_space};
use super::records::{CopyRole, LocalCopy, VolumeUse, plain_alias};
use super::{FreeSpace, random_number};
use crate::docker::{BindAccess, bind_settings};
use crate::refused;
use crate::volumes::{Activity, PreCopyRole, VolumeSettings, Volumes};
use futures_util::future::try_join_all;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use peer_model::volumes::standby::CopyId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long the files of one volume are measured. The copy grows for the rest while it is written.
const MEASURE_TIME: Duration = Duration::from_secs(30);
/// The number of an archive's parts between the reader and the writer.
const QUEUE_CAPACITY: usize = 4;

/// The storage into which volumes are converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConversionTarget {
    /// A new primary.
    NewPrimary,
    /// The primary that already has other volumes of the task.
    Primary(CopyId),
    /// The engine's own storage.
    Plain,
}

/// A volume whose data is copied.
struct Transfer<'a> {
    name: &'a str,
    /// The name under which the new volume is written.
    target: String,
    settings: VolumeSettings,
}

impl Volumes {
    /// Converts the volumes `names`. One that does not exist yet starts empty.
    ///
    /// `stop` is awaited once, after the pre-copy. It must stop the volumes' containers, and keep
    /// new ones from being created until its result is dropped. After a failure, the caller must
    /// [discard the remains](Self::discard_conversion).
    pub async fn convert<G>(
        &self,
        names: &[String],
        target: ConversionTarget,
        stop: impl Future<Output = Result<G, OpError>>,
    ) -> Result<(), OpError> {
        let mut sources = BTreeMap::new();
        let mut bytes = 0;
        for name in names {
            if let Some(volume) = self.find(name).await? {
                if !volume.settings.is_stored_by_engine() {
                    return Err(refused(format!("volume {name} has the option `device`")));
                }
                sources.insert(name.as_str(), volume.settings.labels);
                bytes += self.survey(name, MEASURE_TIME).await?.bytes;
            }
        }

        let primary = match target {
            ConversionTarget::NewPrimary => Some(self.create_primary(names, bytes).await?),
            ConversionTarget::Primary(id) => Some(self.extend_primary(id, names, bytes).await?),
            ConversionTarget::Plain => {
                self.check_plain_targets(names, bytes).await?;
                None
            }
        };

        let mut transfers = Vec::new();
        for (name, labels) in sources {
            let (target, settings) = match primary {
                Some(id) => {
                    let file_system = self.file_system(id).await?;
                    let directory = file_system.engine_path(&format!("{LIVE}/{name}"));
                    (
                        id.engine_name(name),
                        bind_settings(&directory, BindAccess::ReadWrite),
                    )
                }
                None => (plain_alias(name), VolumeSettings::default()),
            };
            let settings = VolumeSettings { labels, ..settings };
            transfers.push(Transfer {
                name,
                target,
                settings,
            });
        }

        let _no_new_containers = self.copy_volumes(&transfers, stop).await?;

        // A container could otherwise start on the old data, or on a volume that was not copied.
        for name in names {
            let is_copied = transfers.iter().any(|transfer| transfer.name == name);
            if !is_copied && self.find(name).await?.is_some() {
                return Err(OpError::Busy(format!(
                    "volume {name} was created meanwhile"
                )));
            }
            self.remove_stopped_users(name).await?;
        }

        match primary {
            Some(id) => self.switch_to_primary(id, names).await,
            None => self.switch_to_plain(names).await,
        }
    }

    async fn create_primary(&self, names: &[String], bytes: u64) -> Result<CopyId, OpError> {
        let copy = LocalCopy {
            role: CopyRole::Writable,
            volumes: BTreeMap::from_iter(
                names
                    .iter()
                    .map(|name| (name.clone(), VolumeUse::Abandoned)),
            ),
        };
        let id = self.create_copy_for(copy, bytes).await?;

        let file_system = self.mounted(id).await?;
        file_system.create_subvolume(LIVE).await?;
        for name in names {
            file_system
                .create_directory(&format!("{LIVE}/{name}"))
                .await?;
        }
        Ok(id)
    }

    async fn extend_primary(
        &self,
        id: CopyId,
        names: &[String],
        bytes: u64,
    ) -> Result<CopyId, OpError> {
        let file_system = self.mounted(id).await?;
        if self.grow(id, bytes, Growth::UntilDiskPressure).await? != FreeSpace::Enough {
            let usable = file_system.measure().await?.free_bytes;
            return Err(no_space(bytes, usable));
        }

        for name in names {
            if self.copy(id).await?.volumes.contains_key(name) {
                return Err(refused(format!(
                    "the primary has an earlier copy of volume {name}: remove it with `docker \
                     volume rm {}`",
                    id.engine_name(name)
                )));
            }

            // A snapshot also has the directories of the volumes that its set has lost.
            let directory = format!("{LIVE}/{name}");
            self.set_use(id, name, VolumeUse::Abandoned).await?;
            file_system.remove_directory(&directory).await?;
            file_system.create_directory(&directory).await?;
        }
        Ok(id)
    }

    /// Checks that plain volumes can be created for `names`, with `bytes` in all.
    async fn check_plain_targets(&self, names: &[String], bytes: u64) -> Result<(), OpError> {
        for name in names {
            self.remove_view(name).await?;
            if self.find(&plain_alias(name)).await?.is_some() {
                return Err(refused(format!(
                    "the node also has an outdated plain volume {name}: remove it there with \
                     `docker volume rm {name}`"
                )));
            }
        }

        match self.space(&names[0]).await {
            Some(space) if bytes > space.usable_bytes() => {
                Err(no_space(bytes, space.usable_bytes()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Writes the new volumes and makes them durable. Returns the result of `stop`.
    async fn copy_volumes<G>(
        &self,
        transfers: &[Transfer<'_>],
        stop: impl Future<Output = Result<G, OpError>>,
    ) -> Result<G, OpError> {
        let has_access = self.pre_copy_obstacle(PreCopyRole::Destination).await?;
        let pre_copy_id = match has_access {
            None => Some(random_number()?),
            Some(_) => None,
        };

        let mut archives = Vec::new();
        let mut writes = Vec::new();
        for Transfer {
            name,
            target,
            settings,
        } in transfers
        {
            let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
            archives.push((*name, sender));
            writes.push(self.write(target, settings, parts));
        }

        let reading = self.read_around_stop(archives, pre_copy_id, stop);
        let (read, written) = tokio::join!(reading, try_join_all(writes));

        // A failed write cancels the read, and a failed read truncates the archive.
        let guard = match (read, written) {
            (Ok(guard), Ok(_)) => guard,
            (Err(error), Err(cause)) if error == crate::volumes::cancelled() => return Err(cause),
            (Err(error), _) | (Ok(_), Err(error)) => return Err(error),
        };

        for Transfer { target, .. } in transfers {
            if let Some(id) = pre_copy_id {
                self.remove_pre_copy(target, id).await?;
            }
            self.complete_copy(target).await?;
        }
        Ok(guard)
    }

    /// Sends the archive of each volume: a pre-copy with this id before `stop`, and the rest after.
    async fn read_around_stop<G>(
        &self,
        archives: Vec<(&str, mpsc::Sender<Bytes>)>,
        pre_copy_id: Option<u64>,
        stop: impl Future<Output = Result<G, OpError>>,
    ) -> Result<G, OpError> {
        let mut pre_copies = BTreeMap::new();
        if let Some(id) = pre_copy_id {
            for (name, out) in &archives {
                pre_copies.insert(*name, self.read_pre_copy(name, id, out.clone()).await?);
            }
            self.flush_pre_copy().await?;
        }

        let guard = stop.await?;

        for (name, out) in archives {
            match pre_copies.remove(name) {
                Some(pre_copy) => self.read_changes(name, pre_copy, out).await?,
                None => self.read(name, Activity::Stopped, out).await?,
            }
        }
        Ok(guard)
    }

    async fn remove_stopped_users(&self, name: &str) -> Result<(), OpError> {
        let Some(volume) = self.find_removable(name).await? else {
            return Ok(());
        };
        self.docker()?.remove_users(self.owner, &volume).await
    }

    async fn switch_to_primary(&self, id: CopyId, names: &[String]) -> Result<(), OpError> {
        let file_system = self.mounted(id).await?;
        for name in names {
            self.commit_copy(&id.engine_name(name)).await?;
            self.provide_engine_volume(&file_system, name).await?;
        }
        file_system.sync().await?;

        self.change_ledger(|entries| {
            for name in names {
                entries.set_use(id, name, VolumeUse::Converted);
                entries.forget_data(name);
            }
        })
        .await
    }

    async fn switch_to_plain(&self, names: &[String]) -> Result<(), OpError> {
        self.change_ledger(|entries| {
            for name in names {
                if let Some(id) = entries.primary_of(name) {
                    entries.set_use(id, name, VolumeUse::ConvertedBack);
                    entries.forget_data(name);
                }
            }
        })
        .await?;

        for name in names {
            self.commit_copy(&plain_alias(name)).await?;
        }
        Ok(())
    }

    /// Deletes what a conversion of the volume `name` has left: the new volume after a failure, or
    /// the old plain one after a success. No conversion of it may be running.
    pub async fn discard_conversion(&self, name: &str) -> Result<(), OpError> {
        let alias = plain_alias(name);

        for (id, copy) in self.copies().await {
            match copy.volumes.get(name) {
                Some(VolumeUse::Abandoned) => self.delete_from_copy(id, name).await?,
                Some(VolumeUse::Converted) => {
                    self.remove_plain(&alias).await?;
                    self.set_use(id, name, VolumeUse::InUse).await?;
                    self.provide_view(id, name).await?;
                }
                // A plain volume that no task has used is the target of a conversion back.
                Some(VolumeUse::InUse) => {
                    let target = self.find(&alias).await?;
                    if target.is_some_and(|volume| volume.copy.is_some()) {
                        self.remove_plain(&alias).await?;
                    }
                }
                Some(VolumeUse::ConvertedBack) => self.commit_copy(&alias).await?,
                Some(VolumeUse::Promoted | VolumeUse::Superseded | VolumeUse::Kept) | None => {}
            }
        }
        Ok(())
    }
}
