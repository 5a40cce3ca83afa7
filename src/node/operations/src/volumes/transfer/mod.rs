//! The coordinator of moves, imports and exports.
//!
//! Each transfer is checked first, without stopping anything. It then runs in its own task, so that
//! it resumes the volume's tasks even if the client disconnects.
//!
//! # Terms
//!
//! - A volume's *binding* is the record that names the node with its data. A *hold* on the binding
//!   keeps the volume's tasks stopped. A *rebind* changes the binding and copies nothing.
//! - A volume's *group* has the volumes that must be on the same node, and so move with it.
//! - A *pre-copy* is a first pass over the files, while the tasks still run.
//! - A *staged* copy is written under a temporary name, and replaces the volume when complete.
//! - To *commit* a copy is to make it an ordinary volume, which only `replace` can overwrite.

mod copier;
mod export;

pub use export::{ExportItem, start_export};

use super::VolumeError;
use super::coordinator::exchange;
use super::hold::{Holds, check_interruptible};
use super::placement::{PlannedTask, check_node, group, rank_nodes, services_of_all};
use super::protocol::Losses;
use super::protocol::{Endpoint, IDLE_TIMEOUT, Message, Request, WriteRequest, unexpected_message};
use super::server::{check_readable, check_replaceable, needs_staging};
use super::space::{NewCopy, SpacePlan};
use crate::volumes::Coordinator;
use crate::{OperationError, Snapshot, Upload, discard_upload};
use bytes::Bytes;
use copier::Copier;
use futures_util::{StreamExt, stream};
use peer_api_types::{TransferStage, VolumeMove, VolumeProgress};
use peer_core::view::VolumeView;
use peer_engine::volumes::{
    ArchiveError, CopyState, LocalVolume, PreCopyRole, VolumeSettings, check_archive_start,
};
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::volumes::names::{directory_of, is_inside};
use peer_model::volumes::{DataLoss, HoldPurpose, UNSELECTED_NODE};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Timeout for a request that copies no data.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of nodes that are tried if the client names no destination.
pub(crate) const MAX_CANDIDATES: usize = 16;
/// The most volumes of a move with a pre-copy. Each keeps a request open until the end.
const MAX_PRE_COPIES: usize = 8;
/// The number of progress reports that a slow client can lag behind. Further ones are dropped.
const PROGRESS_CAPACITY: usize = 64;
/// How much of an upload is checked before a task is stopped. An ISO image starts with 32 KiB of
/// zeros.
const CHECKED_UPLOAD_BYTES: usize = 128 * 1024;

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

/// Sends a request whose response is a list of volumes.
async fn query(
    coordinator: &Coordinator,
    node: &Endpoint,
    request: Request,
) -> Result<Vec<LocalVolume>, VolumeError> {
    match exchange(coordinator, node, request, QUERY_TIMEOUT).await? {
        Message::Volumes(volumes) => Ok(volumes),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Returns the volumes that are bound to a node, and whose data it no longer has.
pub async fn losses(coordinator: &Coordinator, node: &Endpoint) -> Result<Losses, VolumeError> {
    match exchange(coordinator, node, Request::Losses, QUERY_TIMEOUT).await? {
        Message::Losses(losses) => Ok(losses),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Returns why `node` cannot have this `role` in a pre-copy, if it cannot.
pub async fn pre_copy_obstacle(
    coordinator: &Coordinator,
    node: &Endpoint,
    role: PreCopyRole,
) -> Result<Option<String>, VolumeError> {
    match exchange(
        coordinator,
        node,
        Request::CheckPreCopy(role),
        QUERY_TIMEOUT,
    )
    .await?
    {
        Message::PreCopyObstacle(obstacle) => Ok(obstacle),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Fails if `node`, to which the volume `name` is bound, no longer has its data.
pub(crate) async fn check_not_lost(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<(), VolumeError> {
    let Some(loss) = losses(coordinator, node).await?.remove(name) else {
        return Ok(());
    };

    let condition = loss.to_problem(name, &node.host).to_condition(&node.host);
    Err(VolumeError::Lost(Box::new(condition)))
}

/// Returns the volumes on a node's engine.
pub async fn list(
    coordinator: &Coordinator,
    node: &Endpoint,
) -> Result<Vec<LocalVolume>, VolumeError> {
    query(coordinator, node, Request::List).await
}

pub(super) async fn find(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<Option<LocalVolume>, VolumeError> {
    let mut found = query(coordinator, node, Request::Find(name.to_owned())).await?;
    Ok(found.pop())
}

/// Returns a volume that can be read once its tasks have stopped.
pub(crate) async fn find_source(
    coordinator: &Coordinator,
    source: &Endpoint,
    name: &str,
) -> Result<LocalVolume, VolumeError> {
    check_not_lost(coordinator, source, name).await?;
    let volume = check_readable(find(coordinator, source, name).await?, name, &source.host)?;

    // A hold stops only tasks, so any other container would keep writing.
    let mut running = volume.users.iter().filter(|user| user.is_running);
    if let Some(user) = running.find(|user| user.service.is_none()) {
        return Err(VolumeError::Mounted {
            volume: name.to_owned(),
            host: source.host.clone(),
            container: user.container.clone(),
        });
    }

    Ok(volume)
}

/// Checks that `node` has a complete volume `name`.
async fn check_copy(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<(), VolumeError> {
    match find(coordinator, node, name).await? {
        Some(volume) if volume.copy != Some(CopyState::Incomplete) => Ok(()),
        _ => Err(VolumeError::NoCopy {
            volume: name.to_owned(),
            host: node.host.clone(),
        }),
    }
}

/// A move or an import that has passed its checks.
pub struct Transfer {
    /// The volume that the client named.
    name: String,
    destination: Endpoint,
    /// Whether data on the destination may be overwritten.
    replace: bool,
    copies: Vec<PlannedCopy>,
    pre_copy: PreCopyPlan,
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
}

/// The origin of a volume's data.
enum Source {
    /// The node that the volume is bound to.
    Node(Endpoint),
    /// The copy of a directory above the volume, which is on this node too.
    Parent(NodeId),
    /// The client's archive.
    Upload,
    /// The destination already has the data.
    Destination,
}

/// Checks the moves of one request, each in view of the earlier ones.
struct MovePlanner<'a> {
    coordinator: &'a Coordinator,
    snapshot: &'a Snapshot,
    /// The disk space that the earlier moves need.
    space: SpacePlan,
    /// The tasks that the earlier moves will start on their destinations.
    tasks: Vec<PlannedTask<'a>>,
}

impl<'a> MovePlanner<'a> {
    fn new(coordinator: &'a Coordinator, snapshot: &'a Snapshot) -> Self {
        Self {
            coordinator,
            snapshot,
            space: SpacePlan::default(),
            tasks: Vec::new(),
        }
    }

    /// Returns the other nodes that can run the tasks of `bound` and its group, best first.
    fn destinations(&self, bound: &VolumeView) -> Vec<Endpoint> {
        let volumes = group(self.snapshot, bound);
        rank_nodes(self.snapshot, &volumes, &bound.binding.name, &self.tasks)
            .into_iter()
            .filter(|candidate| candidate.node != bound.binding.node)
            .filter_map(|candidate| candidate.endpoint.ok())
            .take(MAX_CANDIDATES)
            .collect()
    }

    /// Plans the move of `bound` and its group to the first of `destinations` that can take them.
    async fn plan(
        &mut self,
        bound: &VolumeView,
        destinations: Vec<Endpoint>,
        replace: bool,
    ) -> Result<Transfer, VolumeError> {
        let name = &bound.binding.name;
        let volumes = group(self.snapshot, bound);
        for view in &volumes {
            check_interruptible(view)?;
        }

        let mut last_error = VolumeError::NoDestination(name.clone());
        for destination in destinations {
            let copies = match self.plan_copies(&volumes, &destination, replace).await {
                Ok(copies) => copies,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };

            for service in services_of_all(self.snapshot, &volumes) {
                self.tasks.push(PlannedTask {
                    node: destination.node,
                    service,
                });
            }
            return Ok(Transfer {
                name: name.clone(),
                pre_copy: self.plan_pre_copy(&copies, &destination).await?,
                destination,
                replace,
                copies,
            });
        }

        Err(last_error)
    }

    /// Decides whether a move begins with a pre-copy.
    async fn plan_pre_copy(
        &self,
        copies: &[PlannedCopy],
        destination: &Endpoint,
    ) -> Result<PreCopyPlan, VolumeError> {
        if copies.is_empty() {
            return Ok(PreCopyPlan::NotApplicable);
        }
        if copies.len() > MAX_PRE_COPIES {
            let reason = format!("the task has more than {MAX_PRE_COPIES} volumes");
            return Ok(PreCopyPlan::Impossible(reason));
        }

        if copies.iter().any(|copy| directory_of(&copy.name).is_some()) {
            let reason = "the task has a host directory".to_owned();
            return Ok(PreCopyPlan::Impossible(reason));
        }

        let mut nodes = Vec::new();
        for copy in copies {
            if let Source::Node(source) = &copy.source {
                nodes.push((source, PreCopyRole::Source));
            }
        }
        nodes.dedup();
        nodes.push((destination, PreCopyRole::Destination));

        for (node, role) in nodes {
            if let Some(obstacle) = pre_copy_obstacle(self.coordinator, node, role).await? {
                let reason = format!("on {}, {obstacle}", node.host);
                return Ok(PreCopyPlan::Impossible(reason));
            }
        }

        Ok(PreCopyPlan::Possible)
    }

    /// Checks the copies of `volumes` to `destination`, and reserves their space there.
    async fn plan_copies(
        &mut self,
        volumes: &[&VolumeView],
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Vec<PlannedCopy>, VolumeError> {
        let coordinator = self.coordinator;
        let copies =
            PlannedCopy::for_group(coordinator, self.snapshot, volumes, destination, replace)
                .await?;

        // A worker may not read from other nodes, so it receives the data as an upload.
        let is_to_worker = self
            .snapshot
            .node(destination.node)
            .is_some_and(|node| node.role == Role::Worker);
        let reads_source = !is_to_worker;

        let mut new_copies = Vec::new();
        for PlannedCopy { name, source, .. } in &copies {
            let Source::Node(source) = source else {
                continue;
            };
            let existing = find(coordinator, destination, name).await?;
            new_copies.push(NewCopy {
                name,
                bytes: self.space.size_of(coordinator, source, name).await?,
                is_staged: existing.is_some_and(|volume| needs_staging(&volume, reads_source)),
            });
        }

        self.space
            .reserve(coordinator, destination, &new_copies)
            .await?;
        Ok(copies)
    }
}

/// Selects a destination for every volume that is bound to `node`. Fails unless all of them fit
/// together. It changes nothing.
pub async fn plan_drain(
    coordinator: &Coordinator,
    snapshot: &Snapshot,
    node: NodeId,
) -> Result<Vec<VolumeMove>, VolumeError> {
    let mut planner = MovePlanner::new(coordinator, snapshot);

    // The volumes with the fewest destinations choose first, and among them the largest.
    let mut remaining = Vec::new();
    for view in &snapshot.volumes {
        if view.binding.node != node {
            continue;
        }

        let name = &view.binding.name;
        let source = Endpoint::of_volume(snapshot, name)?;
        let bytes = planner.space.size_of(coordinator, &source, name).await?;
        let order = (planner.destinations(view).len(), Reverse(bytes));
        remaining.push((order, view));
    }
    remaining.sort_by_key(|(order, _)| *order);

    let mut moves = Vec::new();
    let mut planned = BTreeSet::new();
    for (_, view) in remaining {
        let name = &view.binding.name;

        // The volume moves with the group of an earlier one.
        if planned.contains(name) {
            continue;
        }

        let destinations = planner.destinations(view);
        let replace = false;
        let transfer = planner.plan(view, destinations, replace).await?;
        moves.push(VolumeMove {
            volume: name.clone(),
            node_id: transfer.destination.node.to_string(),
        });
        planned.extend(transfer.copies.into_iter().map(|copy| copy.name));
    }

    Ok(moves)
}

impl Transfer {
    /// Checks the move of a volume and its group. Without `node`, selects a destination.
    pub async fn plan_move(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let bound = snapshot
            .volume(name)
            .ok_or_else(|| VolumeError::NotBound(name.to_owned()))?;

        let mut planner = MovePlanner::new(coordinator, snapshot);
        let destinations = match node {
            Some(node) => vec![check_node(snapshot, &group(snapshot, bound), name, node)?],
            None => planner.destinations(bound),
        };
        planner.plan(bound, destinations, replace).await
    }

    /// Checks a move that binds a volume and its group to the copies that `node` already has.
    pub async fn plan_rebind(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: NodeId,
    ) -> Result<Self, VolumeError> {
        let volumes = snapshot
            .volume(name)
            .map(|bound| group(snapshot, bound))
            .unwrap_or_default();

        let destination = check_node(snapshot, &volumes, name, node)?;

        let names: BTreeSet<&str> = volumes
            .iter()
            .map(|view| view.binding.name.as_str())
            .chain([name])
            .collect();

        // A volume that was removed and created again counts as lost. A new binding makes the node
        // accept it, so the named volume needs one even if it is already bound to that node.
        let losses = losses(coordinator, &destination).await?;
        let recreated = (losses.get(name) == Some(&DataLoss::Replaced)).then_some(name);

        let mut copies = Vec::new();
        for name in names {
            check_copy(coordinator, &destination, name).await?;

            let bound_to = snapshot.volume(name).map(|view| view.binding.node);
            if bound_to != Some(node) || recreated == Some(name) {
                copies.push(PlannedCopy {
                    name: name.to_owned(),
                    settings: VolumeSettings::default(),
                    bound_to,
                    source: Source::Destination,
                });
            }
        }

        Ok(Self {
            name: name.to_owned(),
            destination,
            replace: false,
            copies,
            pre_copy: PreCopyPlan::NotApplicable,
        })
    }

    /// Checks an import. The default destination is the volume's node, or else this node.
    /// `archive_bytes` is 0 if the size of the archive is unknown.
    pub async fn plan_import(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        replace: bool,
        archive_bytes: u64,
    ) -> Result<Self, VolumeError> {
        let view = snapshot.volume(name);
        let bound_to = view.map(|view| view.binding.node);
        if !replace && let Some(view) = view {
            return Err(VolumeError::Exists {
                volume: name.to_owned(),
                host: view.hostname.clone(),
            });
        }

        let volume_node = bound_to.filter(|node| *node != UNSELECTED_NODE);
        let node = node.or(volume_node).unwrap_or(snapshot.cluster.node);

        // The snapshot omits the nodes that were removed from the cluster.
        if snapshot.node(node).is_none()
            && let Some(view) = view
        {
            return Err(VolumeError::SourceRemoved {
                volume: name.to_owned(),
                host: view.hostname.clone(),
            });
        }

        Self::plan_uploads(
            coordinator,
            snapshot,
            &[(name, archive_bytes)],
            node,
            replace,
        )
        .await
    }

    /// Checks that `node` can take the volumes in `archives`, which has the name of each volume and
    /// the size of its archive. With `replace`, data on that node may be overwritten.
    pub(crate) async fn plan_uploads(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        archives: &[(&str, u64)],
        node: NodeId,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let first = archives.first().map_or("", |(name, _)| name);
        let bound: Vec<_> = archives
            .iter()
            .filter_map(|(name, _)| snapshot.volume(name))
            .collect();
        let destination =
            check_node(snapshot, &bound, first, node).map_err(VolumeError::for_import)?;

        let mut new_copies = Vec::new();
        let mut copies = Vec::new();
        for &(name, bytes) in archives {
            let existing = find(coordinator, &destination, name).await?;
            if let Some(volume) = &existing {
                check_replaceable(volume, &destination.host, replace)?;
            }

            new_copies.push(NewCopy {
                name,
                bytes,
                is_staged: existing
                    .as_ref()
                    .is_some_and(|volume| needs_staging(volume, false)),
            });
            copies.push(PlannedCopy {
                name: name.to_owned(),
                settings: existing.map(|volume| volume.settings).unwrap_or_default(),
                bound_to: snapshot.volume(name).map(|view| view.binding.node),
                source: Source::Upload,
            });
        }

        let mut space = SpacePlan::default();
        space
            .reserve(coordinator, &destination, &new_copies)
            .await?;

        Ok(Self {
            name: first.to_owned(),
            destination,
            replace,
            copies,
            pre_copy: PreCopyPlan::NotApplicable,
        })
    }

    /// Checks the start of an import's archive, so that a wrong file stops no task. `upload` yields
    /// the whole archive afterwards.
    pub async fn check_upload(&self, upload: &mut Upload) -> Result<(), VolumeError> {
        let mut start = Vec::new();
        let is_complete = timeout(IDLE_TIMEOUT, read_start(upload, &mut start))
            .await
            .map_err(|_| upload_stalled())??;
        check_archive_start(&start, is_complete).map_err(|error| self.archive_error(error))?;

        // Put the checked bytes back in front of the rest.
        let checked = stream::iter([Ok(Bytes::from(start))]);
        let rest = std::mem::replace(upload, stream::empty().boxed());
        *upload = if is_complete {
            checked.boxed()
        } else {
            checked.chain(rest).boxed()
        };
        Ok(())
    }

    /// Converts the problem of an upload. For a compressed one, the error has the command to use.
    fn archive_error(&self, error: ArchiveError) -> VolumeError {
        let ArchiveError::Compressed { program } = error else {
            return VolumeError::InvalidArchive(error);
        };

        let replace = if self.replace { " --replace" } else { "" };
        let host = &self.destination.host;
        let command = format!("peer volume import{replace} --node {host} {} -", self.name);
        VolumeError::Compressed { program, command }
    }
}

/// Reads the start of an upload into `start`. Returns true if the upload has ended.
async fn read_start(upload: &mut Upload, start: &mut Vec<u8>) -> Result<bool, VolumeError> {
    while start.len() < CHECKED_UPLOAD_BYTES {
        match upload.next().await {
            Some(Ok(part)) => start.extend_from_slice(&part),
            Some(Err(error)) => return Err(VolumeError::Upload(error.to_string())),
            None => return Ok(true),
        }
    }

    Ok(false)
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

    fn has_pre_copy(&self) -> bool {
        self.pre_copy == PreCopyPlan::Possible
    }

    /// Returns whether this is a move that copies data.
    fn reads_volumes(&self) -> bool {
        self.copies
            .iter()
            .any(|copy| matches!(copy.source, Source::Node(_)))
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

    /// Holds all volumes, copies them, and binds them to the destination.
    async fn run(
        &self,
        coordinator: &Coordinator,
        holds: &mut Holds,
        uploads: &mut [Upload],
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<(), VolumeError> {
        for copy in &self.copies {
            let purpose = match copy.source {
                Source::Node(_) if self.has_pre_copy() => HoldPurpose::PreCopy,
                Source::Node(_) | Source::Parent(_) => HoldPurpose::Move,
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

        holds.bind_all(self.destination.node).await?;
        self.commit_copies(coordinator).await;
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
        let request = Request::Replace(staged);
        let mut connection = self.destination.send(&*coordinator.nodes, request).await?;

        loop {
            // A report is dropped if the client is slow or gone.
            let _ = reports.try_send(self.report(TransferStage::Replacing, &self.name).into());

            match connection.reader.next().await? {
                Message::Progress(_) => {}
                Message::Volumes(_) => return Ok(()),
                _ => return Err(unexpected_message()),
            }
        }
    }
}

impl PlannedCopy {
    /// Checks the move of each of the `volumes` that is not on the destination yet.
    async fn for_group(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        volumes: &[&VolumeView],
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Vec<Self>, VolumeError> {
        let mut copies = Vec::new();
        for VolumeView { binding, .. } in volumes {
            let has_parent = volumes.iter().any(|other| {
                other.binding.node == binding.node && is_inside(&binding.name, &other.binding.name)
            });

            if binding.node == destination.node {
                check_not_lost(coordinator, destination, &binding.name).await?;
            } else if has_parent {
                copies.push(Self {
                    name: binding.name.clone(),
                    settings: VolumeSettings::default(),
                    bound_to: Some(binding.node),
                    source: Source::Parent(binding.node),
                });
            } else {
                let copy =
                    Self::for_move(coordinator, snapshot, &binding.name, destination, replace);
                copies.push(copy.await?);
            }
        }

        // A common order keeps two moves of one group from blocking each other.
        copies.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(copies)
    }

    /// Checks that the volume `name` can be read on its node and written on the destination.
    async fn for_move(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let source = Endpoint::of_volume(snapshot, name)?;
        let settings = find_source(coordinator, &source, name).await?.settings;
        if !settings.is_stored_by_engine() {
            return Err(VolumeError::External {
                volume: name.to_owned(),
                host: source.host,
            });
        }

        if let Some(existing) = find(coordinator, destination, name).await? {
            check_replaceable(&existing, &destination.host, replace)
                .map_err(|error| error.for_move_from(&source.host))?;
        }

        Ok(Self {
            name: name.to_owned(),
            settings,
            bound_to: Some(source.node),
            source: Source::Node(source),
        })
    }
}

fn upload_stalled() -> VolumeError {
    VolumeError::Upload(format!(
        "too little data arrived within {} s",
        IDLE_TIMEOUT.as_secs()
    ))
}
