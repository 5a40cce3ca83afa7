//! The [coordinator](super) of moves, imports and exports of volumes.
//!
//! Each transfer is checked first, without stopping anything. It then runs in its own task, so that
//! it resumes the volume's tasks even if the client disconnects.
//!
//! `plan_move` and `plan_import` check a [`Transfer`], and this module runs it. `copier` writes its
//! volumes, and `queries` has the requests that copy no data. `export` reads a volume for a client.
//! `standby` has the steps for the volumes whose standby takes over. `lineage` recognizes the
//! copies that earlier moves have left.
//!
//! # Terms
//!
//! - A *rebind* changes a volume's binding and copies nothing.
//! - To *commit* a copy is to make it an ordinary volume, which only `replace` can overwrite.

mod copier;
mod export;
mod lineage;
mod plan_import;
mod plan_move;
mod queries;
mod standby;

pub use export::{ExportItem, read_unbound, start_export};
pub use plan_move::plan_drain;
pub use queries::{adopt, anonymous_volumes, list, losses, pre_copy_obstacle};
pub(crate) use queries::{check_not_lost, find, find_source};

use super::VolumeError;
use super::hold::Holds;
use super::protocol::{Endpoint, IDLE_TIMEOUT, Message, Request, WriteRequest, unexpected_message};
use crate::volumes::Coordinator;
use crate::{OperationError, Upload, discard_upload};
use copier::Copier;
use peer_api_types::{TransferStage, VolumeProgress};
use peer_engine::volumes::VolumeSettings;
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::volumes::HoldPurpose;
use peer_model::volumes::standby::CopyId;
use queries::query;
use standby::ForcedFailover;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The number of nodes that are tried if the client names no destination.
pub(crate) const MAX_CANDIDATES: usize = 16;
/// The number of progress reports that a slow client can lag behind. Further ones are dropped.
const PROGRESS_CAPACITY: usize = 64;

/// A move or an import that has passed its checks.
pub struct Transfer {
    /// The volume that the client named.
    name: String,
    destination: Endpoint,
    /// Whether data on the destination may be overwritten.
    replace: bool,
    copies: Vec<PlannedCopy>,
    pre_copy: PreCopyPlan,
    method: Method,
}

/// How a [`Transfer`] gets the data to its destination.
enum Method {
    /// It holds the volumes, and takes each from its [`Source`].
    UnderHold,
    /// The destination continues with the standby that it has.
    ForcedFailover(ForcedFailover),
}

/// Whether a [`Transfer`] copies most files before the tasks stop.
#[derive(PartialEq, Eq)]
enum PreCopyPlan {
    Possible,
    /// A move stops the tasks for the whole copy, for this reason.
    Impossible(String),
    /// The transfer reads no volume.
    NotApplicable,
}

/// One volume of a [`Transfer`].
struct PlannedCopy {
    name: String,
    settings: VolumeSettings,
    /// The node that the volume was bound to during the checks.
    bound_to: Option<NodeId>,
    source: Source,
    /// Set if the volume is copied from another node.
    lineage: Option<lineage::PlannedLineage>,
}

impl PlannedCopy {
    fn replaces_outdated_copy(&self) -> bool {
        self.lineage
            .as_ref()
            .is_some_and(|it| it.replaces_outdated_copy)
    }
}

/// The origin of a volume's data.
enum Source {
    /// The node that the volume is bound to.
    Node(Endpoint),
    /// The standby on the destination, which follows this `primary` on `node`.
    Standby { primary: CopyId, node: NodeId },
    /// The copy of a directory above the volume, which is on this node too.
    Parent(NodeId),
    /// The client's archive.
    Upload,
    /// The destination already has the data.
    Destination,
}

/// A report of a transfer to its client.
pub struct TransferReport {
    /// How far the transfer has come.
    pub progress: VolumeProgress,
    /// The cause of the failure, in the last report of a failed transfer.
    pub error: Option<OperationError>,
}

impl From<VolumeProgress> for TransferReport {
    fn from(progress: VolumeProgress) -> Self {
        Self {
            progress,
            error: None,
        }
    }
}

impl Transfer {
    /// Starts the transfer. `uploads` has the archive of each imported volume. Dropping the receiver
    /// cancels the transfer, unless all volumes are already copied.
    pub fn start(
        self,
        coordinator: Arc<Coordinator>,
        mut uploads: Vec<Upload>,
    ) -> mpsc::Receiver<TransferReport> {
        let (reports, receiver) = mpsc::channel(PROGRESS_CAPACITY);

        if let PreCopyPlan::Impossible(reason) = &self.pre_copy {
            let planned = VolumeProgress {
                warning: Some(format!(
                    "its tasks stop for the whole copy, because {reason}"
                )),
                ..self.report(TransferStage::Planned, &self.name)
            };
            // This cannot fail, because the channel is new.
            let _ = reports.try_send(planned.into());
        }

        coordinator.clone().spawn(async move {
            let mut holds = Holds::new(coordinator.clone());
            let result = self
                .run(&coordinator, &mut holds, &mut uploads, &reports)
                .await;
            // End the remaining holds, also after a failure, so that the tasks run again.
            holds.resume().await;

            // The client may be gone.
            let _ = reports
                .send_timeout(self.conclude(result), IDLE_TIMEOUT)
                .await;
            drop(reports);

            for upload in uploads {
                discard_upload(upload).await;
            }
        });

        receiver
    }

    /// Holds all volumes, copies them, and binds them to the destination.
    ///
    /// The holds come first, so that no task writes data that the copy would miss. The bindings
    /// change only when all data is in place, so that no task starts on a part of it.
    async fn run(
        &self,
        coordinator: &Coordinator,
        holds: &mut Holds,
        uploads: &mut [Upload],
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        if let Method::ForcedFailover(failover) = &self.method {
            return self.force_failover(failover, coordinator, reports).await;
        }
        self.synchronize_standbys(coordinator, reports).await?;

        for copy in &self.copies {
            let purpose = match copy.source {
                Source::Node(_) | Source::Standby { .. } if self.has_pre_copy() => {
                    HoldPurpose::PreCopy
                }
                Source::Node(_) | Source::Standby { .. } | Source::Parent(_) => HoldPurpose::Move,
                Source::Upload => HoldPurpose::Import,
                Source::Destination => HoldPurpose::Rebind,
            };
            holds.acquire(&copy.name, copy.bound_to, purpose).await?;
        }

        let nodes = coordinator
            .agent
            .snapshot(crate::SnapshotScope::NODES)
            .await?;
        let destination = nodes.node(self.destination.node);
        let is_to_worker = destination.is_some_and(|node| node.role == Role::Worker);

        let copier = Copier::new(self, coordinator, reports, is_to_worker);
        let copied = tokio::select! {
            result = copier.copy_all(holds, uploads) => result,
            () = reports.closed() => Err(VolumeError::Cancelled),
        };

        // After a pre-copy, the holds have other versions than at the start of the writes.
        let mut staged = copier.into_staged();
        for write in &mut staged {
            write.hold = holds.version(&write.name);
        }

        if let Err(error) = copied {
            for write in staged {
                // If this fails, the next transfer of the volume removes the copy.
                let _ = query(coordinator, &self.destination, Request::Unstage(write.name)).await;
            }

            if self.reads_volumes() {
                return Err(error.for_unfinished_move());
            }
            return Err(error);
        }

        // Existing data is replaced only once the new data of all volumes is complete.
        if !staged.is_empty() {
            let replaced = self.replace_staged(coordinator, staged, reports).await;
            replaced.map_err(|error| error.on_node(&self.destination.host))?;
        }

        let standbys = self.complete_standbys(coordinator, holds).await;
        let standbys = standbys.map_err(VolumeError::for_unfinished_move)?;
        if standbys.is_empty() {
            holds.bind_all(self.destination.node).await?;
        } else {
            holds.hand_over(self.destination.node, standbys).await?;
            self.report_promotions(reports);
        }

        self.commit_copies(coordinator).await;
        self.record_lineages(coordinator).await;
        Ok(())
    }

    /// Makes the destination turn the copies into ordinary volumes.
    async fn commit_copies(&self, coordinator: &Coordinator) {
        for PlannedCopy { name, .. } in &self.copies {
            // If this fails, the destination commits the copy when the first task mounts it.
            if let Err(error) = query(
                coordinator,
                &self.destination,
                Request::Commit(name.clone()),
            )
            .await
            {
                tracing::debug!(volume = name, %error, "cannot commit the copy of a volume");
            }
        }
    }

    /// Makes the destination replace its volumes with their `staged` copies, and waits for that.
    async fn replace_staged(
        &self,
        coordinator: &Coordinator,
        staged: Vec<WriteRequest>,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        let request = self.replacement_request(coordinator, staged).await?;
        let mut connection = self.destination.send(&*coordinator.nodes, request).await?;

        loop {
            // A report is dropped if the client is slow or gone.
            let _ = reports.try_send(self.report(TransferStage::Replacing, &self.name).into());

            match connection.reader.next().await? {
                Message::Progress(_) => {}
                // This message is the acknowledgement. Its list is not used.
                Message::Volumes(_) => return Ok(()),
                _ => return Err(unexpected_message()),
            }
        }
    }

    fn has_pre_copy(&self) -> bool {
        self.pre_copy == PreCopyPlan::Possible
    }

    /// Returns whether this is a move that copies data.
    fn reads_volumes(&self) -> bool {
        self.copies
            .iter()
            .any(|copy| matches!(copy.source, Source::Node(_) | Source::Standby { .. }))
    }

    /// Logs the result, and returns the last report for the client.
    fn conclude(&self, result: Result<(), VolumeError>) -> TransferReport {
        let volume = &self.name;
        let node = &self.destination.host;

        match result {
            Ok(()) => {
                tracing::info!(volume, node, "volume is copied and bound");
                self.report(TransferStage::Done, volume).into()
            }
            Err(error) => {
                tracing::warn!(volume, node, %error, "volume transfer failed");
                TransferReport {
                    progress: self.report(TransferStage::Failed, volume),
                    error: Some(error.into()),
                }
            }
        }
    }

    fn report(&self, stage: TransferStage, volume: &str) -> VolumeProgress {
        VolumeProgress {
            stage,
            volume: volume.to_owned(),
            hostname: self.destination.host.clone(),
            ..Default::default()
        }
    }
}

fn upload_stalled() -> VolumeError {
    VolumeError::Upload(format!(
        "too little data arrived within {} s",
        IDLE_TIMEOUT.as_secs()
    ))
}
