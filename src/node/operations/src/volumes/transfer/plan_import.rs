//! The checks of an import: of its destination, and of the start of its archive.
//!
//! An *import* writes a client's archive into a volume.

use super::queries::find;
use super::{Method, PlannedCopy, PreCopyPlan, Source, Transfer, upload_stalled};
use crate::volumes::placement::check_node;
use crate::volumes::protocol::IDLE_TIMEOUT;
use crate::volumes::server::{check_replaceable, needs_staging};
use crate::volumes::space::{NewCopy, SpacePlan};
use crate::volumes::{Coordinator, VolumeError};
use crate::{Snapshot, Upload};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use peer_engine::volumes::{ArchiveError, check_archive_start};
use peer_model::ids::NodeId;
use peer_model::volumes::UNSELECTED_NODE;
use tokio::time::timeout;

/// How much of an upload is checked before a task is stopped. An ISO image starts with 32 KiB of
/// zeros.
const CHECKED_UPLOAD_BYTES: usize = 128 * 1024;

impl Transfer {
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

        // `UNSELECTED_NODE` is no real node: an operator has yet to select the one with the data.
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

            // `false` below means that the data is an upload, and is not read from another node.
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
                lineage: None,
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
            method: Method::UnderHold,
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
