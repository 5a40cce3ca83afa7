//! The destination's side of a transfer, which creates a volume from an archive.
//!
//! A failed write removes its [copy](crate::volumes).

use super::{
    EXIT_TIMEOUT, QUEUE_CAPACITY, Session, THIS_NODE, check_readable, check_replaceable, discard,
    needs_staging, staged_name,
};
use crate::volumes::VolumeError;
use crate::volumes::protocol::{
    ArchiveItem, ArchiveReceiver, Checksum, Message, MessageReader, WriteRequest,
    unexpected_message,
};
use crate::volumes::space::MEASURE_TIME;
use bytes::Bytes;
use peer_engine::volumes::LocalVolume;
use peer_model::units::format_size;
use peer_model::volumes::is_valid_volume_name;
use std::sync::atomic::Ordering;
use tokio::sync::mpsc;

/// How much of an archive is received before the free space is measured again.
const SPACE_CHECK_BYTES: u64 = 64 * 1024 * 1024;

impl Session<'_> {
    /// Writes a volume, from the request's source or else from the client's archive.
    pub(super) async fn write(
        &self,
        request: &WriteRequest,
        client: &mut MessageReader,
    ) -> Result<Message, VolumeError> {
        let name = request.name.as_str();
        let volumes = &self.service.volumes;
        let existing = self.check_write(request).await?;

        let is_staged =
            existing.is_some_and(|volume| needs_staging(&volume, request.source.is_some()));
        let target = if is_staged {
            staged_name(name)
        } else {
            name.to_owned()
        };

        // The archive is written to a new volume. `check_write` has allowed the overwrite.
        volumes.remove(&target).await?;

        let checksum = match &request.source {
            Some(source) => {
                let mut connection = source.send(self.service, request.to_read()).await?;
                let received = self.receive(&target, request, &mut connection.reader).await;
                received.map_err(|error| error.on_node(&source.host))?
            }
            None => self.receive(&target, request, client).await?,
        };

        Ok(if is_staged {
            Message::Staged(checksum)
        } else {
            Message::End(checksum)
        })
    }

    /// Checks that a write may happen now. Returns its volume, if that exists.
    async fn check_write(
        &self,
        request: &WriteRequest,
    ) -> Result<Option<LocalVolume>, VolumeError> {
        let name = request.name.as_str();
        if !is_valid_volume_name(name) || !request.settings.is_stored_by_engine() {
            return Err(unexpected_message());
        }

        let agent = &self.service.agent;
        let volume = name.to_owned();
        let checking = agent.query(move |core| core.query().check_not_being_deleted(&volume));
        checking.await??;

        // A later version of the binding means that the coordinator's hold has ended.
        let version = self.binding(name).await?.map(|view| view.index);
        if version > request.hold {
            return Err(VolumeError::HoldLost(name.to_owned()));
        }

        let existing = self.service.find_stopped(name, EXIT_TIMEOUT).await?;
        if let Some(volume) = &existing {
            check_replaceable(volume, THIS_NODE, request.replace)?;
        }
        Ok(existing)
    }

    /// Creates the volume `name` from the archive that `reader` receives. Removes it on failure.
    async fn receive(
        &self,
        name: &str,
        request: &WriteRequest,
        reader: &mut MessageReader,
    ) -> Result<Checksum, VolumeError> {
        let result = self.try_receive(name, request, reader).await;
        if result.is_err() {
            discard(&self.service.volumes, name).await;
        }
        result
    }

    async fn try_receive(
        &self,
        name: &str,
        request: &WriteRequest,
        reader: &mut MessageReader,
    ) -> Result<Checksum, VolumeError> {
        let volumes = &self.service.volumes;
        let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
        let (received, written) = tokio::join!(
            self.receive_parts(name, reader, sender),
            volumes.write(name, &request.settings, parts)
        );

        // A failed connection also makes the engine fail, so its error comes first.
        let checksum = received?;
        written?;
        let checksum = checksum.ok_or(VolumeError::Checksum)?;

        if let Some(hold) = request.pre_copy_hold() {
            volumes.remove_pre_copy(name, hold.0).await?;
        }
        volumes.complete_copy(name).await?;
        Ok(checksum)
    }

    /// Passes an archive from `reader` to the engine, and returns its verified checksum. Returns
    /// `None` if the engine has stopped reading. The engine's own error then has the reason.
    async fn receive_parts(
        &self,
        name: &str,
        reader: &mut MessageReader,
        to_engine: mpsc::Sender<Bytes>,
    ) -> Result<Option<Checksum>, VolumeError> {
        let mut archive = ArchiveReceiver::new(reader);
        let mut allowance = 0;

        loop {
            let item = tokio::select! {
                item = archive.next() => item?,
                () = to_engine.closed() => return Ok(None),
                () = self.out.closed() => return Err(VolumeError::Cancelled),
            };
            let part = match item {
                ArchiveItem::Part(part) => part,
                ArchiveItem::PreCopied(bytes) => {
                    self.service.volumes.flush_pre_copy().await?;
                    self.send(Message::PreCopied(bytes)).await?;
                    continue;
                }
                ArchiveItem::End(checksum) => return Ok(Some(checksum)),
            };

            // The size of an upload may be unknown, and the node's tasks use the disk too.
            let part_bytes = part.len() as u64;
            if allowance < part_bytes {
                allowance = self.allowance(name, part_bytes).await?;
            }
            allowance = allowance.saturating_sub(part_bytes);

            self.received.fetch_add(part_bytes, Ordering::Relaxed);
            if to_engine.send(part).await.is_err() {
                return Ok(None);
            }
        }
    }

    /// Returns how much more may be received before the free space is measured again. Fails if
    /// `part_bytes` more would put this node under disk pressure.
    async fn allowance(&self, name: &str, part_bytes: u64) -> Result<u64, VolumeError> {
        let Some(space) = self.service.volumes.space(name).await else {
            return Ok(SPACE_CHECK_BYTES);
        };

        if space.usable_bytes() < part_bytes {
            let received = self.received.load(Ordering::Relaxed);
            return Err(VolumeError::DiskFull(format_size(received)));
        }
        Ok(space.usable_bytes().min(SPACE_CHECK_BYTES))
    }

    /// Replaces volumes with their staged copies. Docker cannot rename a volume. Those named in
    /// `outdated` are replaced only if they are unchanged since a move has left them.
    pub(super) async fn replace(
        &self,
        requests: &[WriteRequest],
        outdated: &[String],
    ) -> Result<(), VolumeError> {
        let volumes = &self.service.volumes;

        let mut guards = Vec::new();
        for request in requests {
            guards.push(self.lock(&request.name).await?);
        }

        let checking = async {
            self.check_replacements(requests).await?;

            // This is the last step before the removal, so that it sees the writes during the others.
            self.check_unchanged(outdated).await
        };
        if let Err(error) = checking.await {
            for request in requests {
                discard(volumes, &staged_name(&request.name)).await;
            }
            return Err(error);
        }

        // From here to the end, at least one volume is incomplete. After a failure or a crash, the
        // task therefore does not start on a mix of old and new data.
        for request in requests {
            volumes.remove_for_replacement(&request.name).await?;
        }

        for WriteRequest { name, settings, .. } in requests {
            let staged = staged_name(name);
            volumes.write_from(&staged, name, settings).await?;
            volumes.complete_copy(name).await?;
            discard(volumes, &staged).await;
        }
        Ok(())
    }

    /// Checks that each of the volumes `names` is still an outdated copy that nothing has changed.
    async fn check_unchanged(&self, names: &[String]) -> Result<(), VolumeError> {
        for name in names {
            let lineage = self.service.volumes.lineage(name, MEASURE_TIME).await?;
            if lineage.is_some_and(|lineage| lineage.is_outdated) {
                continue;
            }

            let node = self.service.node;
            let agent = &self.service.agent;
            return Err(VolumeError::ChangedDuringMove {
                volume: name.clone(),
                host: agent.query(move |core| core.query().hostname(node)).await?,
            });
        }
        Ok(())
    }

    /// Checks that each staged copy can be read, and that it fits once its volume is removed.
    async fn check_replacements(&self, requests: &[WriteRequest]) -> Result<(), VolumeError> {
        let volumes = &self.service.volumes;

        for request in requests {
            let staged = staged_name(&request.name);
            self.check_write(request).await?;
            check_readable(volumes.find(&staged).await?, &staged, THIS_NODE)?;

            let new = volumes.survey(&staged, MEASURE_TIME).await?;
            if !new.unreadable.is_empty() {
                return Err(VolumeError::Unreadable {
                    volume: staged,
                    host: THIS_NODE.to_owned(),
                    files: new.unreadable.join(", "),
                });
            }

            let Some(space) = volumes.space(&request.name).await else {
                continue;
            };
            let old = volumes.survey(&request.name, MEASURE_TIME).await?;
            if new.bytes.saturating_sub(old.bytes) > space.usable_bytes() {
                return Err(VolumeError::DiskFull(format_size(new.bytes)));
            }
        }
        Ok(())
    }
}
