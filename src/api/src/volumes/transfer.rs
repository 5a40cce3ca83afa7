//! The coordinator of moves, imports and exports.
//!
//! Each transfer is checked first, without stopping anything. It then runs in its own task, so that
//! it resumes the volume's tasks even if the client disconnects.

use super::VolumeError;
use super::hold::Holds;
use super::placement::{check_node, group, rank_nodes};
use super::protocol::{
    ArchiveItem, ArchiveReceiver, Checksum, Connection, Endpoint, Frame, FrameReader, FrameWriter, Hasher,
    IDLE_TIMEOUT, Message, Request, WriteRequest, unexpected_frame,
};
use super::server::{QUEUE_CAPACITY, check_readable, check_replaceable};
use crate::{Api, ApiError, Snapshot};
use axum::body::{BodyDataStream, Bytes};
use futures_util::StreamExt;
use peer_api_types::{TransferStage, VolumeProgress};
use peer_core::io::VolumeChange;
use peer_engine::volumes::{LocalVolume, VolumeSettings};
use peer_model::ids::NodeId;
use peer_model::volume::HoldPurpose;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::Instrument;

/// Timeout for a request that copies no data.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of nodes that are tried if the client names no destination.
const MAX_CANDIDATES: usize = 3;
/// The number of progress reports that a slow client can lag behind. Further ones are dropped.
const PROGRESS_CAPACITY: usize = 64;
/// How long the rest of a failed upload is read. A client that cannot send may miss the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request whose response is a list of volumes.
async fn query(api: &Api, node: &Endpoint, request: Request) -> Result<Vec<LocalVolume>, VolumeError> {
    let querying = async {
        let mut connection = node.send(&*api.deps.volumes, request).await?;
        loop {
            match connection.reader.next().await? {
                Frame::Message(Message::Volumes(volumes)) => return Ok(volumes),
                Frame::Message(Message::Progress(_)) => {}
                _ => return Err(unexpected_frame()),
            }
        }
    };
    let result = timeout(QUERY_TIMEOUT, querying).await.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()));
    result.map_err(|error| error.on_node(&node.host))
}

/// Returns the volumes on a node's engine.
pub async fn list(api: &Api, node: &Endpoint) -> Result<Vec<LocalVolume>, VolumeError> {
    query(api, node, Request::List).await
}

async fn find(api: &Api, node: &Endpoint, name: &str) -> Result<Option<LocalVolume>, VolumeError> {
    Ok(query(api, node, Request::Find(name.to_owned())).await?.pop())
}

/// Returns a volume that can be read once its tasks have stopped.
async fn find_source(api: &Api, source: &Endpoint, name: &str) -> Result<LocalVolume, VolumeError> {
    let volume = check_readable(find(api, source, name).await?, name, &source.host)?;
    match volume.users.iter().find(|user| user.is_running && user.service.is_none()) {
        Some(user) => Err(VolumeError::Mounted {
            volume: name.to_owned(),
            host: source.host.clone(),
            container: user.container.clone(),
        }),
        None => Ok(volume),
    }
}

/// A move or an import that has passed its checks.
pub struct Transfer {
    /// The volume that the client named.
    name: String,
    destination: Endpoint,
    replace: bool,
    copies: Vec<PlannedCopy>,
}

/// One volume of a [`Transfer`].
struct PlannedCopy {
    name: String,
    settings: VolumeSettings,
    /// The node that the volume was bound to during the checks.
    bound_to: Option<NodeId>,
    /// The node that has the data, or `None` if the client sends it.
    source: Option<Endpoint>,
}

impl Transfer {
    /// Checks the move of a volume and its group. Without `node`, selects a destination.
    pub async fn plan_move(
        api: &Api,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let bound = snapshot.volume(name).ok_or_else(|| VolumeError::NotBound(name.to_owned()))?;
        let volumes = group(snapshot, bound);
        let candidates = match node {
            Some(node) => vec![check_node(snapshot, &volumes, name, node)?],
            None => {
                let others =
                    rank_nodes(snapshot, &volumes, name).into_iter().filter(|(id, _)| *id != bound.binding.node);
                others.filter_map(|(_, endpoint)| endpoint.ok()).take(MAX_CANDIDATES).collect()
            }
        };
        let mut result = Err(VolumeError::NoDestination(name.to_owned()));
        for destination in candidates {
            let checking = async {
                let mut copies = Vec::new();
                for view in volumes.iter().filter(|view| view.binding.node != destination.node) {
                    copies.push(PlannedCopy::for_move(api, snapshot, &view.binding.name, &destination, replace).await?);
                }
                // A common order keeps two moves of one group from blocking each other.
                copies.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(copies)
            };
            result = checking.await.map(|copies| Self { name: name.to_owned(), destination, replace, copies });
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Checks an import. The default destination is the volume's node, or else this node.
    pub async fn plan_import(
        api: &Api,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let view = snapshot.volume(name);
        let bound_to = view.map(|view| view.binding.node);
        if let Some(node) = bound_to.filter(|_| !replace) {
            return Err(VolumeError::Exists { volume: name.to_owned(), host: snapshot.hostname(node) });
        }
        let node = node.or(bound_to).unwrap_or(snapshot.cluster.node);
        let destination = check_node(snapshot, view.as_slice(), name, node)?;
        let existing = find(api, &destination, name).await?;
        existing.as_ref().map_or(Ok(()), |volume| check_replaceable(volume, &destination.host, replace))?;
        let settings = existing.map(|volume| volume.settings).unwrap_or_default();
        let copies = vec![PlannedCopy { name: name.to_owned(), settings, bound_to, source: None }];
        Ok(Self { name: name.to_owned(), destination, replace, copies })
    }

    /// Starts the transfer. `upload` is the archive of an import. Dropping the receiver cancels the
    /// transfer, unless all volumes are already copied.
    pub fn start(self, api: Arc<Api>, mut upload: Option<BodyDataStream>) -> mpsc::Receiver<VolumeProgress> {
        let (reports, receiver) = mpsc::channel(PROGRESS_CAPACITY);
        spawn(&api.clone(), async move {
            let mut holds = Holds::new(api.clone());
            let result = self.run(&api, &mut holds, upload.as_mut(), &reports).await;
            holds.resume().await;
            let (volume, node) = (&self.name, &self.destination.host);
            let last = match result {
                Ok(()) => {
                    tracing::info!(volume, node, "volume is copied and bound");
                    self.report(TransferStage::Done, volume)
                }
                Err(error) => {
                    tracing::warn!(volume, node, %error, "volume transfer failed");
                    VolumeProgress {
                        error: Some(*ApiError::from(error).body),
                        ..self.report(TransferStage::Failed, volume)
                    }
                }
            };
            // The client may be gone.
            let _ = reports.send_timeout(last, IDLE_TIMEOUT).await;
            drop(reports);
            if let Some(upload) = upload {
                discard_upload(upload).await;
            }
        });
        receiver
    }

    fn report(&self, stage: TransferStage, volume: &str) -> VolumeProgress {
        VolumeProgress {
            stage,
            volume: volume.to_owned(),
            hostname: self.destination.host.clone(),
            ..Default::default()
        }
    }

    async fn run(
        &self,
        api: &Api,
        holds: &mut Holds,
        upload: Option<&mut BodyDataStream>,
        reports: &mpsc::Sender<VolumeProgress>,
    ) -> Result<(), VolumeError> {
        for copy in &self.copies {
            let purpose = if copy.source.is_some() { HoldPurpose::Move } else { HoldPurpose::Import };
            holds.acquire(&copy.name, copy.bound_to, purpose).await?;
        }
        tokio::select! {
            result = self.copy_all(api, holds, upload, reports) => result?,
            () = reports.closed() => return Err(VolumeError::Cancelled),
        }
        let Endpoint { node, host, .. } = &self.destination;
        for PlannedCopy { name, .. } in &self.copies {
            if !holds.end(name, VolumeChange::Bind(*node)).await? {
                return Err(VolumeError::BindPending { volume: name.clone(), host: host.clone() });
            }
        }
        for PlannedCopy { name, .. } in &self.copies {
            // If this fails, the destination commits the copy when the first task mounts it.
            if let Err(error) = query(api, &self.destination, Request::Commit(name.clone())).await {
                tracing::debug!(volume = name, %error, "cannot commit the copy of a volume");
            }
        }
        Ok(())
    }

    async fn copy_all(
        &self,
        api: &Api,
        holds: &Holds,
        mut upload: Option<&mut BodyDataStream>,
        reports: &mpsc::Sender<VolumeProgress>,
    ) -> Result<(), VolumeError> {
        // A report is dropped if the client is slow or gone.
        let send = |progress| drop(reports.try_send(progress));
        for PlannedCopy { name, settings, source, .. } in &self.copies {
            // An import does not wait for other nodes. They may be down, and their data is unused.
            let node = source.as_ref().unwrap_or(&self.destination).node;
            holds.wait_stopped(name, node, || send(self.report(TransferStage::Stopping, name))).await?;
            let on_progress = |bytes| send(VolumeProgress { bytes, ..self.report(TransferStage::Copying, name) });
            on_progress(0);
            let request = WriteRequest {
                name: name.clone(),
                settings: settings.clone(),
                source: source.clone(),
                replace: self.replace,
                hold: holds.version(name),
            };
            let Connection { mut reader, mut writer } =
                self.destination.send(&*api.deps.volumes, Request::Write(request)).await?;
            let written = tokio::select! {
                written = wait_written(&mut reader, on_progress) => written,
                error = send_upload(upload.as_deref_mut(), &mut writer) => Err(error),
            };
            let Checksum { bytes, sha256 } = written.map_err(|error| error.on_node(&self.destination.host))?;
            send(VolumeProgress { bytes, sha256, ..self.report(TransferStage::Copied, name) });
        }
        Ok(())
    }
}

impl PlannedCopy {
    async fn for_move(
        api: &Api,
        snapshot: &Snapshot,
        name: &str,
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let source = Endpoint::of_volume(snapshot, name)?;
        let settings = find_source(api, &source, name).await?.settings;
        if !settings.is_stored_by_engine() {
            return Err(VolumeError::External { volume: name.to_owned(), host: source.host });
        }
        if let Some(existing) = find(api, destination, name).await? {
            check_replaceable(&existing, &destination.host, replace)?;
        }
        Ok(Self { name: name.to_owned(), settings, bound_to: Some(source.node), source: Some(source) })
    }
}

fn spawn(api: &Api, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(api.stop.clone().run_until_cancelled_owned(task).in_current_span());
}

/// Waits for the result of a [`Request::Write`].
async fn wait_written(reader: &mut FrameReader, on_progress: impl Fn(u64)) -> Result<Checksum, VolumeError> {
    loop {
        match reader.next().await? {
            Frame::Message(Message::Progress(bytes)) => on_progress(bytes),
            Frame::Message(Message::End(checksum)) => return Ok(checksum),
            _ => return Err(unexpected_frame()),
        }
    }
}

/// Sends the client's archive, if there is one. Completes only if that archive cannot be read. The
/// destination's response reports every other outcome.
async fn send_upload(upload: Option<&mut BodyDataStream>, writer: &mut FrameWriter) -> VolumeError {
    if let Some(upload) = upload {
        let mut hasher = Hasher::default();
        loop {
            let part = match timeout(IDLE_TIMEOUT, upload.next()).await {
                Ok(Some(Ok(part))) => part,
                Ok(Some(Err(error))) => return VolumeError::Upload(error.to_string()),
                Err(_) => return VolumeError::Upload(format!("nothing arrived for {} s", IDLE_TIMEOUT.as_secs())),
                Ok(None) => {
                    let _ = writer.send(Frame::Message(Message::End(hasher.finish()))).await;
                    break;
                }
            };
            hasher.update(&part);
            if writer.send(Frame::Data(part)).await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}

/// Reads the rest of an upload for a short time.
pub async fn discard_upload(mut upload: BodyDataStream) {
    let _ = timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = upload.next().await {} }).await;
}

/// An item of an export: a part of the archive, or `None` after its verified end.
pub type ExportItem = Result<Option<Bytes>, VolumeError>;

/// Starts an export. Unless `live` is set, the volume's tasks are stopped until it ends. Dropping
/// the receiver cancels it.
pub async fn start_export(
    api: Arc<Api>,
    snapshot: &Snapshot,
    name: &str,
    live: bool,
) -> Result<mpsc::Receiver<ExportItem>, VolumeError> {
    let source = Endpoint::of_volume(snapshot, name)?;
    if !live {
        find_source(&api, &source, name).await?;
    }
    let (out, items) = mpsc::channel(QUEUE_CAPACITY);
    let name = name.to_owned();
    spawn(&api.clone(), async move {
        let mut holds = Holds::new(api.clone());
        let exporting = async {
            if live {
                return forward_archive(&api, &source, Request::Read { name: name.clone(), hold: None }, &out).await;
            }
            holds.acquire(&name, Some(source.node), HoldPurpose::Export).await?;
            tokio::select! {
                stopped = holds.wait_stopped(&name, source.node, || {}) => stopped?,
                () = out.closed() => return Err(VolumeError::Cancelled),
            }
            forward_archive(&api, &source, Request::Read { name: name.clone(), hold: holds.version(&name) }, &out)
                .await?;
            holds.end(&name, VolumeChange::Resume).await.map(drop)
        };
        let result = exporting.await.map_err(|error| error.on_node(&source.host));
        holds.resume().await;
        if let Err(error) = &result {
            tracing::warn!(volume = name, %error, "volume export failed");
        }
        // The client may be gone. Without this item, it treats the archive as incomplete.
        let _ = out.send_timeout(result.map(|()| None), IDLE_TIMEOUT).await;
    });
    Ok(items)
}

async fn forward_archive(
    api: &Api,
    source: &Endpoint,
    request: Request,
    out: &mpsc::Sender<ExportItem>,
) -> Result<(), VolumeError> {
    let mut connection = source.send(&*api.deps.volumes, request).await?;
    let mut archive = ArchiveReceiver::new(&mut connection.reader);
    loop {
        let item = tokio::select! {
            item = archive.next() => item?,
            () = out.closed() => return Err(VolumeError::Cancelled),
        };
        let ArchiveItem::Part(part) = item else { return Ok(()) };
        out.send_timeout(Ok(Some(part)), IDLE_TIMEOUT).await.map_err(|_| VolumeError::Cancelled)?;
    }
}
