//! The check that a new repository outlives the machine on which it is added.
//!
//! A path or a loopback address may lead to network storage or to a tunnel. A second machine that
//! finds the same repository there shows that.

use crate::volumes::coordinator::exchange;
use crate::volumes::protocol::Request;
use crate::volumes::{Coordinator, Endpoint};
use crate::{OperationError, SnapshotScope};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use peer_model::backups::RepositoryAccess;
use peer_model::trust::Role;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a node may take to open the repository.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// This node and one more.
const REQUIRED_NODES: usize = 2;
const ADVICE: &str = "use other storage, such as s3:HOST/BUCKET or sftp:USER@HOST:/PATH, or mount \
    the same network storage on every full node";

/// What remains to be shown about the place of a repository.
pub enum LocationCheck {
    /// It is on another machine.
    Passed,
    /// Two of these full nodes must open it. This node is one of them.
    OpenOn(Vec<Endpoint>),
}

impl LocationCheck {
    /// Does the part of the check that needs no repository, so that a refusal creates none.
    pub async fn begin(
        coordinator: &Coordinator,
        access: &RepositoryAccess,
    ) -> Result<Self, OperationError> {
        if !access.depends_on_machine() {
            return Ok(Self::Passed);
        }

        let snapshot = coordinator.agent.snapshot(SnapshotScope::NODES).await?;
        let full_nodes = snapshot.nodes.iter().filter(|node| node.role == Role::Full);
        let endpoints = Vec::from_iter(full_nodes.filter_map(Endpoint::of));
        if endpoints.len() >= REQUIRED_NODES {
            return Ok(Self::OpenOn(endpoints));
        }

        if let Some(path) = access.local_path().map(PathBuf::from) {
            let checking = tokio::task::spawn_blocking(move || is_on_network_storage(&path));
            if checking.await.unwrap_or(false) {
                return Ok(Self::Passed);
            }
        }

        Err(OperationError::Invalid(format!(
            "{} is on this machine, so the backups would be lost with it: {ADVICE}",
            access.location()
        )))
    }

    /// Completes the check for the repository with this `id`, which this node has opened.
    pub async fn finish(
        self,
        coordinator: &Coordinator,
        access: &RepositoryAccess,
        id: &str,
    ) -> Result<(), OperationError> {
        let Self::OpenOn(nodes) = self else {
            return Ok(());
        };

        let mut responses = FuturesUnordered::new();
        for node in &nodes {
            let request = Request::OpenRepository {
                access: access.clone(),
                id: id.to_owned(),
            };
            responses.push(exchange(coordinator, node, request, OPEN_TIMEOUT));
        }

        let mut opened = 0;
        let mut reason = String::new();
        while let Some(response) = responses.next().await {
            match response {
                Ok(_) => opened += 1,
                Err(error) => reason = error.to_string(),
            }
            if opened == REQUIRED_NODES {
                return Ok(());
            }
        }

        Err(OperationError::Invalid(format!(
            "no other full node opens {}, so the backups would be lost with this machine \
             ({reason}): {ADVICE}",
            access.location()
        )))
    }
}

/// Returns true if `path`, which need not exist yet, is on NFS, SMB or CephFS.
#[cfg(target_os = "linux")]
fn is_on_network_storage(path: &Path) -> bool {
    const MAGIC_NUMBERS: [u32; 4] = [0x6969, 0xFF53_4D42, 0xFE53_4D42, 0x00C3_6400];

    let mut existing = path.ancestors().flat_map(rustix::fs::statfs);
    existing
        .next()
        .is_some_and(|found| MAGIC_NUMBERS.contains(&(found.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
fn is_on_network_storage(_: &Path) -> bool {
    false
}
