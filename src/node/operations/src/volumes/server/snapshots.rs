//! The primary's side of a standby volume: it sends snapshots to the standby, and to backups.

use super::{EXIT_TIMEOUT, Session, THIS_NODE};
use crate::volumes::VolumeError;
use crate::volumes::protocol::{Checksum, Hasher, Message, SnapshotRequest, unexpected_message};
use std::collections::BTreeMap;
use std::time::Duration;

impl Session<'_> {
    /// Takes a snapshot of a primary, and sends its stream.
    pub(super) async fn send_snapshot(
        &self,
        request: &SnapshotRequest,
    ) -> Result<Checksum, VolumeError> {
        // The last snapshot before a handover must have every write.
        for (name, hold) in &request.holds {
            self.wait_until_stopped(name, *hold).await?;
            self.service.find_stopped(name, EXIT_TIMEOUT).await?;
        }

        let mut volumes = BTreeMap::new();
        for binding in self.service.local_bindings(None).await? {
            let is_requested = binding.replication.is_some_and(|state| {
                state.primary == request.primary
                    && state.epoch == request.epoch
                    && state.standby == Some(request.standby)
            });
            if !is_requested {
                continue;
            }

            // This also completes the promotion of a new primary.
            if self.service.volumes.primary_of(&binding.name).await != Some(request.primary) {
                self.service.volumes.check_data(&binding).await?;
            }
            volumes.insert(binding.name, binding.since);
        }
        if volumes.is_empty() {
            return Err(VolumeError::OtherEpoch);
        }

        let service = self.service;
        let snapshot = service
            .volumes
            .take_snapshot(request.primary, volumes, request.parent)
            .await?;

        // A container that is not a task may have started in the meantime.
        for (name, _) in &request.holds {
            service.find_stopped(name, Duration::ZERO).await?;
        }

        self.send(Message::Snapshot(snapshot.header.clone()))
            .await?;
        let mut hasher = Hasher::default();
        self.send_archive(&mut hasher, |out| snapshot.send(out))
            .await?;
        Ok(hasher.finish())
    }

    /// Sends an archive of each of the volumes `names`, all from one snapshot of their primary.
    /// Returns the checksum that ends the last one.
    pub(super) async fn read_snapshot(&self, names: &[String]) -> Result<Checksum, VolumeError> {
        let volumes = &self.service.volumes;
        let first = names.first().ok_or_else(unexpected_message)?;

        let primary = volumes.primary_of(first).await;
        for name in names {
            if primary.is_none() || volumes.primary_of(name).await != primary {
                return Err(VolumeError::Missing {
                    volume: name.clone(),
                    host: THIS_NODE.to_owned(),
                });
            }
        }
        let primary = primary.ok_or_else(unexpected_message)?;
        let snapshot = volumes.hold_snapshot(primary).await?;

        let mut checksum = None;
        for name in names {
            if let Some(previous) = checksum.take() {
                self.send(Message::End(previous)).await?;
            }

            let _guard = self.lock(name).await?;
            let mut hasher = Hasher::default();
            self.send_archive(&mut hasher, |out| {
                volumes.read_snapshot(&snapshot, name, out)
            })
            .await?;
            checksum = Some(hasher.finish());
        }
        checksum.ok_or_else(unexpected_message)
    }
}
