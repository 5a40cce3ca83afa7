//! The step of a transfer that writes its volumes on the destination.
//!
//! With a [pre-copy](crate::volumes), a first pass copies most files while the tasks still run, and
//! a second pass copies the changes after they have stopped. Otherwise the tasks stop for the only
//! pass.
//!
//! The destination may only stage a copy, and the caller replaces the volume later.

use super::queries::{check_copy, find_source};
use super::{PlannedCopy, Source, Transfer, TransferReport, upload_stalled};
use crate::Upload;
use crate::volumes::hold::{Holds, check_interruptible};
use crate::volumes::placement::{check_node, group};
use crate::volumes::protocol::{
    Connection, Endpoint, Hasher, IDLE_TIMEOUT, Message, MessageReader, MessageWriter, Request,
    WriteRequest, unexpected_message,
};
use crate::volumes::{Coordinator, VolumeError};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use peer_api_types::{TransferStage, VolumeProgress};
use peer_model::record::Hlc;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

/// Writes the volumes of a [`Transfer`] on its destination.
pub struct Copier<'a> {
    transfer: &'a Transfer,
    coordinator: &'a Coordinator,
    reports: &'a mpsc::Sender<TransferReport>,
    /// Whether the destination is a worker, to which the coordinator must relay the data.
    is_to_worker: bool,
    /// The number of volumes whose pre-copy has ended.
    pre_copied: watch::Sender<usize>,
    /// The writes that the destination has only staged.
    staged: Mutex<Vec<WriteRequest>>,
}

impl<'t> Copier<'t> {
    pub fn new(
        transfer: &'t Transfer,
        coordinator: &'t Coordinator,
        reports: &'t mpsc::Sender<TransferReport>,
        is_to_worker: bool,
    ) -> Self {
        Self {
            transfer,
            coordinator,
            reports,
            is_to_worker,
            pre_copied: watch::Sender::new(0),
            staged: Mutex::default(),
        }
    }

    /// Returns the writes that the destination has only staged.
    pub fn into_staged(self) -> Vec<WriteRequest> {
        self.staged.into_inner()
    }

    /// Writes all volumes. `uploads` has the archive of each imported one.
    pub async fn copy_all(
        &self,
        holds: &mut Holds,
        uploads: &mut [Upload],
    ) -> Result<(), VolumeError> {
        if self.transfer.has_pre_copy() {
            self.copy_in_two_passes(holds).await?;
        } else {
            self.copy_in_turn(holds, uploads).await?;
        }

        // Only a move that copies data is checked again.
        if self.transfer.reads_volumes() {
            self.check_plan_again().await?;
        }
        Ok(())
    }

    /// Writes one volume after the other, each when its tasks have stopped.
    async fn copy_in_turn(&self, holds: &Holds, uploads: &mut [Upload]) -> Result<(), VolumeError> {
        // A nested directory is copied as a part of its parent, so its tasks must stop first.
        for copy in &self.transfer.copies {
            if matches!(copy.source, Source::Parent(_)) {
                self.wait_stopped(holds, copy).await?;
            }
        }

        let mut uploads = uploads.iter_mut();
        for copy in &self.transfer.copies {
            let route = match &copy.source {
                Source::Node(source) => self.route_from(source),
                Source::Parent(_) => continue,
                // The last snapshot follows when all of its volumes have stopped.
                Source::Standby { .. } => {
                    self.wait_stopped(holds, copy).await?;
                    continue;
                }
                Source::Upload => DataRoute::Upload(uploads.next()),
                // The destination already has the data, so nothing is written.
                Source::Destination => {
                    // Another transfer may have changed the copy before the hold began.
                    check_copy(self.coordinator, &self.transfer.destination, &copy.name).await?;
                    continue;
                }
            };

            self.wait_stopped(holds, copy).await?;
            self.write_copy(copy, holds.version(&copy.name), route)
                .await?;
        }

        Ok(())
    }

    /// Writes all volumes at the same time, and stops their tasks when all pre-copies have ended.
    async fn copy_in_two_passes(&self, holds: &mut Holds) -> Result<(), VolumeError> {
        let copies = &self.transfer.copies;

        let mut writes = Vec::new();
        for copy in copies {
            if let Source::Node(source) = &copy.source {
                writes.push(self.write_copy(
                    copy,
                    holds.version(&copy.name),
                    self.route_from(source),
                ));
            }
        }

        // This runs beside the writes, whose second passes wait for the stop.
        let write_count = writes.len();
        let stopping = async {
            // This cannot fail, because the sender outlives it.
            let _ = self
                .pre_copied
                .subscribe()
                .wait_for(|count| *count >= write_count)
                .await;

            self.check_plan_again().await?;
            holds.end_pre_copy().await?;
            for copy in copies {
                self.wait_stopped(holds, copy).await?;
            }
            Ok(())
        };

        tokio::try_join!(try_join_all(writes), stopping).map(drop)
    }

    /// Fails if the move can no longer succeed. Services, nodes and volumes can change during a
    /// copy, which may take hours.
    async fn check_plan_again(&self) -> Result<(), VolumeError> {
        let Transfer {
            name,
            destination,
            copies,
            ..
        } = self.transfer;
        let snapshot = self
            .coordinator
            .agent
            .snapshot(crate::SnapshotScope::ALL)
            .await?;
        let bound = snapshot
            .volume(name)
            .ok_or_else(|| VolumeError::NotBound(name.clone()))?;

        // The group is the volume and all others that must be on the same node.
        let volumes = group(&snapshot, bound);
        check_node(&snapshot, &volumes, name, destination.node)?;

        for view in volumes {
            check_interruptible(view)?;

            // A volume that the task has gained would stay behind, so the task could run nowhere.
            let binding = &view.binding;
            let is_planned = copies.iter().any(|copy| copy.name == binding.name);
            if !is_planned && binding.node != destination.node {
                return Err(VolumeError::AddedDuringMove(binding.name.clone()));
            }
        }

        for copy in copies {
            if let Source::Node(source) = &copy.source {
                // Fails if the data is lost or unreadable, or if a container that belongs to no
                // task runs on the volume.
                find_source(self.coordinator, source, &copy.name).await?;
            }
        }
        self.transfer.check_still_outdated(self.coordinator).await
    }

    fn route_from<'a>(&self, source: &'a Endpoint) -> DataRoute<'a> {
        // A worker may not read from other nodes.
        if self.is_to_worker {
            DataRoute::Relayed(source)
        } else {
            DataRoute::Direct(source)
        }
    }

    /// Waits until the tasks that use the volume have stopped, and reports that to the client.
    async fn wait_stopped(&self, holds: &Holds, copy: &PlannedCopy) -> Result<(), VolumeError> {
        // An import does not wait for other nodes. They may be down, and their data is unused.
        let node = match &copy.source {
            Source::Node(source) => source.node,
            Source::Parent(node) | Source::Standby { node, .. } => *node,
            Source::Upload | Source::Destination => self.transfer.destination.node,
        };

        let on_waiting = || self.report(TransferStage::Stopping, &copy.name, 0);
        holds.wait_stopped(&copy.name, node, on_waiting).await
    }

    /// Sends a report. It is dropped if the client is slow or gone.
    fn report(&self, stage: TransferStage, volume: &str, bytes: u64) {
        let progress = VolumeProgress {
            bytes,
            ..self.transfer.report(stage, volume)
        };
        let _ = self.reports.try_send(progress.into());
    }

    /// Makes the destination write one volume under the given `hold`, and waits for the result.
    async fn write_copy(
        &self,
        copy: &PlannedCopy,
        hold: Option<Hlc>,
        route: DataRoute<'_>,
    ) -> Result<(), VolumeError> {
        let coordinator = self.coordinator;
        let destination = &self.transfer.destination;

        let write = WriteRequest {
            name: copy.name.clone(),
            settings: copy.settings.clone(),
            source: match route {
                DataRoute::Direct(source) => Some(source.clone()),
                DataRoute::Relayed(_) | DataRoute::Upload(_) => None,
            },
            replace: self.transfer.replace || copy.replaces_outdated_copy(),
            hold,
            has_pre_copy: self.transfer.has_pre_copy(),
        };
        let request = Request::Write(write.clone());
        let Connection {
            mut reader,
            mut writer,
        } = destination.send(&*coordinator.nodes, request).await?;

        // `sending` completes only with the error of an unreadable archive. After a success it
        // stays pending, so that the `select!` below waits for the destination's response.
        let sending = async {
            let sent = match route {
                DataRoute::Direct(_) | DataRoute::Upload(None) => Ok(()),
                DataRoute::Upload(Some(upload)) => send_upload(upload, &mut writer).await,
                DataRoute::Relayed(source) => {
                    let relayed =
                        relay_archive(coordinator, source, write.to_read(), &mut writer).await;
                    relayed.map_err(|error| error.on_node(&source.host))
                }
            };
            match sent {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            }
        };

        let written = tokio::select! {
            written = self.wait_written(&mut reader, &write) => written,
            error = sending => Err(error),
        };
        written.map_err(|error| error.on_node(&destination.host))
    }

    /// Reports the destination's progress with `write` until it has ended.
    async fn wait_written(
        &self,
        reader: &mut MessageReader,
        write: &WriteRequest,
    ) -> Result<(), VolumeError> {
        let name = &write.name;
        self.report(TransferStage::Copying, name, 0);

        // The reports count the bytes of each pass separately.
        let mut pass_start = 0;
        let checksum = loop {
            match reader.next().await? {
                Message::Progress(bytes) => {
                    let pass_bytes = bytes.saturating_sub(pass_start);
                    self.report(TransferStage::Copying, name, pass_bytes);
                }
                Message::PreCopied(bytes) => {
                    pass_start = bytes;
                    self.report(TransferStage::PreCopied, name, bytes);
                    self.pre_copied.send_modify(|count| *count += 1);
                }
                Message::End(checksum) => break checksum,
                Message::Staged(checksum) => {
                    self.staged.lock().await.push(write.clone());
                    break checksum;
                }
                _ => return Err(unexpected_message()),
            }
        };

        let pass_bytes = checksum.bytes.saturating_sub(pass_start);
        self.report(TransferStage::Copied, name, pass_bytes);
        Ok(())
    }
}

/// How the archive of a volume reaches the destination.
enum DataRoute<'a> {
    /// The destination reads it from the given node.
    Direct(&'a Endpoint),
    /// The coordinator reads it from the given node and passes it on.
    Relayed(&'a Endpoint),
    /// The coordinator passes the client's archive on. With `None`, the caller has supplied too few
    /// archives, and nothing is sent.
    Upload(Option<&'a mut Upload>),
}

/// Sends the client's archive. Fails only if that archive cannot be read. The destination's
/// response reports every other outcome.
async fn send_upload(upload: &mut Upload, writer: &mut MessageWriter) -> Result<(), VolumeError> {
    let mut hasher = Hasher::default();

    loop {
        let part = match timeout(IDLE_TIMEOUT, upload.next()).await {
            Ok(Some(Ok(part))) => part,
            Ok(Some(Err(error))) => return Err(VolumeError::Upload(error.to_string())),
            Ok(None) => break,
            Err(_) => return Err(upload_stalled()),
        };

        hasher.update(&part);
        if writer.send(Message::Data(part.into())).await.is_err() {
            return Ok(());
        }
    }

    let _ = writer.send(Message::End(hasher.finish())).await;
    Ok(())
}

/// Reads an archive from `source` and sends it to `writer`. Fails only if the source does. The
/// destination's response reports every other outcome.
async fn relay_archive(
    coordinator: &Coordinator,
    source: &Endpoint,
    request: Request,
    writer: &mut MessageWriter,
) -> Result<(), VolumeError> {
    let mut connection = source.send(&*coordinator.nodes, request).await?;
    connection.reader.relay_archive(writer).await
}
