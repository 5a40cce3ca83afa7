//! The coordinator of moves, imports and exports.
//!
//! Each transfer is checked first, without stopping anything. It then runs in its own task, so that
//! it resumes the volume's tasks even if the client disconnects.

use super::VolumeError;
use super::hold::Holds;
use super::placement::{check_node, group, rank_nodes};
use super::protocol::{
    ArchiveItem, ArchiveReceiver, Checksum, Connection, Endpoint, Hasher, IDLE_TIMEOUT, Message,
    MessageReader, MessageWriter, Request, WriteRequest, unexpected_message,
};
use super::server::{QUEUE_CAPACITY, check_readable, check_replaceable};
use crate::agent_handle::{ACTOR, current_actor};
use crate::{Api, ApiError, Snapshot};
use axum::body::{Body, BodyDataStream, Bytes};
use futures_util::{StreamExt, stream};
use peer_api_types::{TransferStage, VolumeProgress};
use peer_core::io::VolumeChange;
use peer_engine::volumes::{
    ArchiveError, CopyState, LocalVolume, VolumeSettings, check_archive_start,
};
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::volume::HoldPurpose;
use std::collections::BTreeSet;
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
/// How much of an upload is checked before a task is stopped. An ISO image starts with 32 KiB of
/// zeros.
const CHECKED_UPLOAD_BYTES: usize = 128 * 1024;

/// Sends a request whose response is a list of volumes.
async fn query(
    api: &Api,
    node: &Endpoint,
    request: Request,
) -> Result<Vec<LocalVolume>, VolumeError> {
    let querying = async {
        let mut connection = node.send(&*api.deps.volumes, request).await?;
        loop {
            match connection.reader.next().await? {
                Message::Volumes(volumes) => return Ok(volumes),
                Message::Progress(_) => {}
                _ => return Err(unexpected_message()),
            }
        }
    };
    let result = timeout(QUERY_TIMEOUT, querying)
        .await
        .unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()));
    result.map_err(|error| error.on_node(&node.host))
}

/// Returns the volumes on a node's engine.
pub async fn list(api: &Api, node: &Endpoint) -> Result<Vec<LocalVolume>, VolumeError> {
    query(api, node, Request::List).await
}

async fn find(api: &Api, node: &Endpoint, name: &str) -> Result<Option<LocalVolume>, VolumeError> {
    Ok(query(api, node, Request::Find(name.to_owned()))
        .await?
        .pop())
}

/// Returns a volume that can be read once its tasks have stopped.
async fn find_source(api: &Api, source: &Endpoint, name: &str) -> Result<LocalVolume, VolumeError> {
    let volume = check_readable(find(api, source, name).await?, name, &source.host)?;
    match volume
        .users
        .iter()
        .find(|user| user.is_running && user.service.is_none())
    {
        Some(user) => Err(VolumeError::Mounted {
            volume: name.to_owned(),
            host: source.host.clone(),
            container: user.container.clone(),
        }),
        None => Ok(volume),
    }
}

/// Checks that `node` has a complete volume `name`.
async fn check_copy(api: &Api, node: &Endpoint, name: &str) -> Result<(), VolumeError> {
    match find(api, node, name).await? {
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
    replace: bool,
    copies: Vec<PlannedCopy>,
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
#[derive(PartialEq)]
enum Source {
    /// The node that the volume is bound to.
    Node(Endpoint),
    /// The client's archive.
    Upload,
    /// The destination already has the data.
    Destination,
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
        let bound = snapshot
            .volume(name)
            .ok_or_else(|| VolumeError::NotBound(name.to_owned()))?;
        let volumes = group(snapshot, bound);
        let candidates = match node {
            Some(node) => vec![check_node(snapshot, &volumes, name, node)?],
            None => {
                let others = rank_nodes(snapshot, &volumes, name)
                    .into_iter()
                    .filter(|(id, _)| *id != bound.binding.node);
                others
                    .filter_map(|(_, endpoint)| endpoint.ok())
                    .take(MAX_CANDIDATES)
                    .collect()
            }
        };
        let mut result = Err(VolumeError::NoDestination(name.to_owned()));
        for destination in candidates {
            let checking = async {
                let mut copies = Vec::new();
                for view in volumes
                    .iter()
                    .filter(|view| view.binding.node != destination.node)
                {
                    copies.push(
                        PlannedCopy::for_move(
                            api,
                            snapshot,
                            &view.binding.name,
                            &destination,
                            replace,
                        )
                        .await?,
                    );
                }
                // A common order keeps two moves of one group from blocking each other.
                copies.sort_by(|a, b| a.name.cmp(&b.name));
                Ok(copies)
            };
            result = checking.await.map(|copies| Self {
                name: name.to_owned(),
                destination,
                replace,
                copies,
            });
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Checks a move that binds a volume and its group to the copies that `node` already has.
    pub async fn plan_rebind(
        api: &Api,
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
        let mut copies = Vec::new();
        for name in names {
            check_copy(api, &destination, name).await?;
            let bound_to = snapshot.volume(name).map(|view| view.binding.node);
            if bound_to != Some(node) {
                let settings = VolumeSettings::default();
                copies.push(PlannedCopy {
                    name: name.to_owned(),
                    settings,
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
        })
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
        if let Some(view) = view.filter(|_| !replace) {
            return Err(VolumeError::Exists {
                volume: name.to_owned(),
                host: view.hostname.clone(),
            });
        }
        let node = node.or(bound_to).unwrap_or(snapshot.cluster.node);
        if let Some(view) = view.filter(|_| snapshot.node(node).is_none()) {
            return Err(VolumeError::SourceRemoved {
                volume: name.to_owned(),
                host: view.hostname.clone(),
            });
        }
        let destination =
            check_node(snapshot, view.as_slice(), name, node).map_err(|error| match error {
                VolumeError::Unsuitable {
                    volume,
                    host,
                    reason,
                } => VolumeError::UnsuitableForImport {
                    volume,
                    host,
                    reason,
                },
                other => other,
            })?;
        let existing = find(api, &destination, name).await?;
        existing.as_ref().map_or(Ok(()), |volume| {
            check_replaceable(volume, &destination.host, replace)
        })?;
        let settings = existing.map(|volume| volume.settings).unwrap_or_default();
        let copies = vec![PlannedCopy {
            name: name.to_owned(),
            settings,
            bound_to,
            source: Source::Upload,
        }];
        Ok(Self {
            name: name.to_owned(),
            destination,
            replace,
            copies,
        })
    }

    /// Checks the start of an import's archive, so that a wrong file stops no task. `upload` yields
    /// the whole archive afterwards.
    pub async fn check_upload(&self, upload: &mut BodyDataStream) -> Result<(), VolumeError> {
        let mut start = Vec::new();
        let reading = async {
            while start.len() < CHECKED_UPLOAD_BYTES {
                let Some(part) = upload.next().await else {
                    return Ok(true);
                };
                start.extend_from_slice(
                    &part.map_err(|error| VolumeError::Upload(error.to_string()))?,
                );
            }
            Ok::<_, VolumeError>(false)
        };
        let is_complete = timeout(IDLE_TIMEOUT, reading)
            .await
            .map_err(|_| upload_stalled())??;
        check_archive_start(&start, is_complete).map_err(|error| match error {
            ArchiveError::Compressed { program } => {
                let (replace, host) = (
                    if self.replace { " --replace" } else { "" },
                    &self.destination.host,
                );
                let command = format!("peer volume import{replace} --node {host} {} -", self.name);
                VolumeError::Compressed { program, command }
            }
            other => VolumeError::InvalidArchive(other),
        })?;
        let whole = if is_complete {
            Body::from(start)
        } else {
            let rest = std::mem::replace(upload, Body::empty().into_data_stream());
            Body::from_stream(stream::iter([Ok(Bytes::from(start))]).chain(rest))
        };
        *upload = whole.into_data_stream();
        Ok(())
    }

    /// Starts the transfer. `upload` is the archive of an import. Dropping the receiver cancels the
    /// transfer, unless all volumes are already copied.
    pub fn start(
        self,
        api: Arc<Api>,
        mut upload: Option<BodyDataStream>,
    ) -> mpsc::Receiver<VolumeProgress> {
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
            let purpose = if copy.source == Source::Upload {
                HoldPurpose::Import
            } else {
                HoldPurpose::Move
            };
            holds.acquire(&copy.name, copy.bound_to, purpose).await?;
        }
        tokio::select! {
            result = self.copy_all(api, holds, upload, reports) => result?,
            () = reports.closed() => return Err(VolumeError::Cancelled),
        }
        let Endpoint { node, host, .. } = &self.destination;
        if !holds.bind_all(*node).await? {
            return Err(VolumeError::BindPending {
                volume: self.name.clone(),
                host: host.clone(),
            });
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
        let nodes = api.backend.snapshot(crate::SnapshotScope::NODES).await?;
        let is_to_worker = nodes
            .node(self.destination.node)
            .is_some_and(|node| node.role == Role::Worker);
        for PlannedCopy {
            name,
            settings,
            source,
            ..
        } in &self.copies
        {
            let source = match source {
                Source::Node(node) => Some(node),
                Source::Upload => None,
                Source::Destination => {
                    // Another transfer may have changed the copy before the hold began.
                    check_copy(api, &self.destination, name).await?;
                    continue;
                }
            };
            // An import does not wait for other nodes. They may be down, and their data is unused.
            let node = source.unwrap_or(&self.destination).node;
            holds
                .wait_stopped(name, node, || {
                    send(self.report(TransferStage::Stopping, name))
                })
                .await?;
            let on_progress = |bytes| {
                send(VolumeProgress {
                    bytes,
                    ..self.report(TransferStage::Copying, name)
                })
            };
            on_progress(0);
            // A worker may not read from other nodes, so the coordinator passes the archive on.
            let relayed = source.filter(|_| is_to_worker);
            let request = WriteRequest {
                name: name.clone(),
                settings: settings.clone(),
                source: source.filter(|_| !is_to_worker).cloned(),
                replace: self.replace,
                hold: holds.version(name),
            };
            let Connection {
                mut reader,
                mut writer,
            } = self
                .destination
                .send(&*api.deps.volumes, Request::Write(request))
                .await?;
            let sending = async {
                let Some(source) = relayed else {
                    return send_upload(upload.as_deref_mut(), &mut writer).await;
                };
                let read = Request::Read {
                    name: name.clone(),
                    hold: holds.version(name),
                };
                match relay_archive(api, source, read, &mut writer).await {
                    Ok(()) => std::future::pending().await,
                    Err(error) => error.on_node(&source.host),
                }
            };
            let written = tokio::select! {
                written = wait_written(&mut reader, on_progress) => written,
                error = sending => Err(error),
            };
            let Checksum { bytes, sha256 } =
                written.map_err(|error| error.on_node(&self.destination.host))?;
            send(VolumeProgress {
                bytes,
                sha256,
                ..self.report(TransferStage::Copied, name)
            });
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
            return Err(VolumeError::External {
                volume: name.to_owned(),
                host: source.host,
            });
        }
        if let Some(existing) = find(api, destination, name).await? {
            check_replaceable(&existing, &destination.host, replace).map_err(
                |error| match error {
                    VolumeError::Exists { volume, host } => VolumeError::DestinationHasData {
                        volume,
                        host,
                        from: source.host.clone(),
                    },
                    other => other,
                },
            )?;
        }
        Ok(Self {
            name: name.to_owned(),
            settings,
            bound_to: Some(source.node),
            source: Source::Node(source),
        })
    }
}

fn spawn(api: &Api, task: impl Future<Output = ()> + Send + 'static) {
    let task = ACTOR.scope(current_actor(), task);
    tokio::spawn(
        api.stop
            .clone()
            .run_until_cancelled_owned(task)
            .in_current_span(),
    );
}

/// Waits for the result of a [`Request::Write`].
async fn wait_written(
    reader: &mut MessageReader,
    on_progress: impl Fn(u64),
) -> Result<Checksum, VolumeError> {
    loop {
        match reader.next().await? {
            Message::Progress(bytes) => on_progress(bytes),
            Message::End(checksum) => return Ok(checksum),
            _ => return Err(unexpected_message()),
        }
    }
}

/// Sends the client's archive, if there is one. Completes only if that archive cannot be read. The
/// destination's response reports every other outcome.
async fn send_upload(
    upload: Option<&mut BodyDataStream>,
    writer: &mut MessageWriter,
) -> VolumeError {
    if let Some(upload) = upload {
        let mut hasher = Hasher::default();
        loop {
            let part = match timeout(IDLE_TIMEOUT, upload.next()).await {
                Ok(Some(Ok(part))) => part,
                Ok(Some(Err(error))) => return VolumeError::Upload(error.to_string()),
                Err(_) => return upload_stalled(),
                Ok(None) => {
                    let _ = writer.send(Message::End(hasher.finish())).await;
                    break;
                }
            };
            hasher.update(&part);
            if writer.send(Message::Data(part.into())).await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}

/// Reads an archive from `source` and sends it to `writer`. Fails only if the source does. The
/// destination's response reports every other outcome.
async fn relay_archive(
    api: &Api,
    source: &Endpoint,
    request: Request,
    writer: &mut MessageWriter,
) -> Result<(), VolumeError> {
    let mut connection = source.send(&*api.deps.volumes, request).await?;
    let mut archive = ArchiveReceiver::new(&mut connection.reader);
    loop {
        let (message, is_last) = match archive.next().await? {
            ArchiveItem::Part(part) => (Message::Data(part.into()), false),
            ArchiveItem::End(checksum) => (Message::End(checksum), true),
        };
        if writer.send(message).await.is_err() || is_last {
            return Ok(());
        }
    }
}

fn upload_stalled() -> VolumeError {
    VolumeError::Upload(format!(
        "too little data arrived within {} s",
        IDLE_TIMEOUT.as_secs()
    ))
}

/// Reads the rest of an upload for a short time.
pub async fn discard_upload(mut upload: BodyDataStream) {
    let _ = timeout(DISCARD_TIMEOUT, async {
        while let Some(Ok(_)) = upload.next().await {}
    })
    .await;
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
                return forward_archive(
                    &api,
                    &source,
                    Request::Read {
                        name: name.clone(),
                        hold: None,
                    },
                    &out,
                )
                .await;
            }
            holds
                .acquire(&name, Some(source.node), HoldPurpose::Export)
                .await?;
            tokio::select! {
                stopped = holds.wait_stopped(&name, source.node, || {}) => stopped?,
                () = out.closed() => return Err(VolumeError::Cancelled),
            }
            forward_archive(
                &api,
                &source,
                Request::Read {
                    name: name.clone(),
                    hold: holds.version(&name),
                },
                &out,
            )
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
        let ArchiveItem::Part(part) = item else {
            return Ok(());
        };
        out.send_timeout(Ok(Some(part)), IDLE_TIMEOUT)
            .await
            .map_err(|_| VolumeError::Cancelled)?;
    }
}
