//! The export of a volume's archive to a client, or to another operation.

use super::{check_not_lost, find_source};
use crate::volumes::hold::Holds;
use crate::volumes::protocol::{
    ArchiveItem, ArchiveReceiver, Endpoint, IDLE_TIMEOUT, Request, unexpected_message,
};
use crate::volumes::server::QUEUE_CAPACITY;
use crate::volumes::{Coordinator, VolumeError};
use crate::{Snapshot, Upload};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use peer_core::io::VolumeChange;
use peer_model::record::Hlc;
use peer_model::volumes::HoldPurpose;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;

/// An item of an export: a part of the archive, or `None` after its verified end.
pub type ExportItem = Result<Option<Bytes>, VolumeError>;

/// Starts an export. Unless `live` is set, the volume's tasks are stopped until it ends. Dropping
/// the receiver cancels it.
pub async fn start_export(
    coordinator: Arc<Coordinator>,
    snapshot: &Snapshot,
    name: &str,
    live: bool,
) -> Result<mpsc::Receiver<ExportItem>, VolumeError> {
    let source = Endpoint::of_volume(snapshot, name)?;
    if live {
        check_not_lost(&coordinator, &source, name).await?;
    } else {
        find_source(&coordinator, &source, name).await?;
    }

    let (out, items) = mpsc::channel(QUEUE_CAPACITY);
    let name = name.to_owned();
    coordinator.clone().spawn(async move {
        let mut holds = Holds::new(coordinator.clone());
        let result = if live {
            forward_archive(&coordinator, &source, &name, None, &out).await
        } else {
            export_stopped(&coordinator, &mut holds, &source, &name, &out).await
        };
        let result = result.map_err(|error| error.on_node(&source.host));

        holds.resume().await;

        if let Err(error) = &result {
            tracing::warn!(volume = name, %error, "volume export failed");
        }

        // The client may be gone. Without this item, it treats the archive as incomplete.
        let _ = out.send_timeout(result.map(|()| None), IDLE_TIMEOUT).await;
    });

    Ok(items)
}

/// Returns the archive of a volume that has no binding and no writer, by its name in the engine of
/// `source`. The request is sent when the first part is needed.
pub fn read_unbound(coordinator: Arc<Coordinator>, source: Endpoint, name: String) -> Upload {
    let opening = async move {
        let (out, items) = mpsc::channel(QUEUE_CAPACITY);
        coordinator.clone().spawn(async move {
            let result = forward_archive(&coordinator, &source, &name, None, &out).await;
            let _ = out.send_timeout(result.map(|()| None), IDLE_TIMEOUT).await;
        });

        stream::try_unfold(items, |mut items| async move {
            let item = items.recv().await.unwrap_or(Err(VolumeError::Cancelled));
            let part = item.map_err(io::Error::other)?;
            Ok::<_, io::Error>(part.map(|part| (part, items)))
        })
    };
    stream::once(opening).flatten().boxed()
}

/// Stops the volume's tasks, sends its archive, and resumes them. Fails if the hold did not last
/// until the end, because the archive may then be inconsistent.
async fn export_stopped(
    coordinator: &Coordinator,
    holds: &mut Holds,
    source: &Endpoint,
    name: &str,
    out: &mpsc::Sender<ExportItem>,
) -> Result<(), VolumeError> {
    holds
        .acquire(name, Some(source.node), HoldPurpose::Export)
        .await?;
    tokio::select! {
        stopped = holds.wait_stopped(name, source.node, || {}) => stopped?,
        () = out.closed() => return Err(VolumeError::Cancelled),
    }

    forward_archive(coordinator, source, name, holds.version(name), out).await?;

    holds.end(name, VolumeChange::Resume).await?;
    Ok(())
}

/// Reads the archive of the volume `name` from `source`, and passes its parts to the client.
async fn forward_archive(
    coordinator: &Coordinator,
    source: &Endpoint,
    name: &str,
    hold: Option<Hlc>,
    out: &mpsc::Sender<ExportItem>,
) -> Result<(), VolumeError> {
    let request = Request::Read {
        name: name.to_owned(),
        hold,
    };
    let mut connection = source.send(&*coordinator.nodes, request).await?;
    let mut archive = ArchiveReceiver::new(&mut connection.reader);

    loop {
        let item = tokio::select! {
            item = archive.next() => item?,
            () = out.closed() => return Err(VolumeError::Cancelled),
        };
        let part = match item {
            ArchiveItem::Part(part) => part,
            ArchiveItem::End(_) => return Ok(()),
            ArchiveItem::PreCopied(_) => return Err(unexpected_message()),
        };

        out.send_timeout(Ok(Some(part)), IDLE_TIMEOUT)
            .await
            .map_err(|_| VolumeError::Cancelled)?;
    }
}
