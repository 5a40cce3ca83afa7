//! Handlers that list, restore and export the snapshots of a repository. They run restic on this
//! node.
//!
//! A *snapshot* is one backup in a repository. It holds either a volume's files or a *dump*, such
//! as that of a database. The result of `agent.snapshot` is unrelated: it is a view of the
//! cluster's state, and is named `cluster` here.

use super::with_timeout;
use crate::handlers::volumes::{self, node_parameter, progress_response, provenance, standby};
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::http::StatusCode;
use peer_api_types::{BackupSnapshot, RestorePlan};
use peer_core::io::{Request, RequestError};
use peer_core::permissions::Territory;
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::volumes::is_valid_volume_name;
use peer_operations::backups::open_repository;
use peer_operations::backups::restore::{self, DumpRestore, Part, SnapshotPicker};
use peer_operations::{Snapshot as ClusterState, SnapshotScope};
use peer_restic::{Download, Restic, Snapshot};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long listing the snapshots may take.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// Handles `GET /peer/snapshots`.
pub async fn snapshots(api: &Api, call: &ParsedRequest) -> ApiResult {
    let volume = call.query.text("volume");
    let listing = Listing::read(api, call, volume.unwrap_or_default()).await?;

    let selected = listing
        .snapshots
        .iter()
        .filter(|snapshot| volume.is_none() || snapshot.volume() == volume);
    response::ok(&Vec::from_iter(
        selected.map(|snapshot| listing.render(snapshot)),
    ))
}

/// Handles `GET /peer/restore-plan`. It changes nothing.
pub async fn plan_restore(api: &Api, call: &ParsedRequest) -> ApiResult {
    let volumes = call.query.text("volumes").unwrap_or_default();
    let mut names: Vec<&str> = volumes.split(',').collect();
    if !names.iter().all(|name| is_valid_volume_name(name)) {
        return Err(RequestError::InvalidVolumeName.into());
    }

    provenance::check_volumes(api, names.iter().map(ToString::to_string).collect()).await?;

    let listing = Listing::read(api, call, names[0]).await?;
    let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;

    // The *companions* are the other volumes of the same tasks. A volume has a *scope* if its
    // service has a dump, such as that of a database.
    let companions = restore::companions(&cluster, &names).into_iter();
    let mut scopes = BTreeMap::new();
    for name in companions
        .map(|view| &*view.binding.name)
        .chain(names.clone())
    {
        let volume = name.to_owned();
        let querying = api
            .agent
            .query(move |core| core.query().dump_scope(&volume));
        if let Some(scope) = querying.await? {
            scopes.insert(name.to_owned(), scope);
        }
    }

    let mut picker = SnapshotPicker {
        stored: &listing.snapshots,
        cluster: listing.cluster.clone(),
        scopes,
        now: wall_time(),
        warnings: Vec::new(),
    };

    let id = call.query.text("snapshot");
    if call.query.flag("companions") {
        picker.add_lost_companions(&cluster, &mut names, id)?;
    }
    let picked = picker.pick(&names, id)?;

    response::ok(&RestorePlan {
        snapshots: picked
            .into_iter()
            .map(|snapshot| listing.render(snapshot))
            .collect(),
        warnings: picker.warnings,
    })
}

/// Handles `POST /peer/restore`. The parameter `volumes` is a list of `NAME:SNAPSHOT`.
pub async fn restore(api: &Arc<Api>, call: &ParsedRequest) -> ApiResult {
    let mut ids = BTreeMap::new();
    for pair in call.query.text("volumes").unwrap_or_default().split(',') {
        let (name, id) = pair
            .rsplit_once(':')
            .ok_or_else(|| ApiError::invalid("volumes: expected NAME:SNAPSHOT"))?;
        if !is_valid_volume_name(name) {
            return Err(RequestError::InvalidVolumeName.into());
        }
        ids.insert(name, id);
    }

    provenance::check_volumes(api, ids.keys().map(ToString::to_string).collect()).await?;

    let listing = Listing::read(api, call, "").await?;
    let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;
    let node = node_parameter(&cluster, &call.query, "node")?;
    let replace = call.query.flag("replace");
    if !replace {
        for name in ids.keys() {
            check_no_failover(name, &cluster)?;
        }
    }

    let mut parts = Vec::new();
    for (name, id) in ids {
        parts.push(Part {
            destination: name.to_owned(),
            snapshot: listing.find(id)?.clone(),
        });
    }

    if parts.iter().any(|part| restore::is_dump(&part.snapshot)) {
        restore_dumps(api, listing.restic, parts, node, replace).await
    } else {
        restore_files(api, &listing, &cluster, &parts, node, replace).await
    }
}

/// Refuses to restore a lost volume that has a standby, which is usually newer than any backup.
fn check_no_failover(name: &str, cluster: &ClusterState) -> Result<(), ApiError> {
    let is_lost = |view: &&VolumeView| !view.is_available || view.is_missing;
    let lost = cluster.volume(name).filter(is_lost);
    let Some(advice) = lost.and_then(|view| standby::failover_advice(view, cluster)) else {
        return Ok(());
    };

    let message = format!("{advice}; to restore the backup anyway, add --replace");
    Err(ApiError::new(StatusCode::CONFLICT, message))
}

/// Starts a restore in which at least one snapshot is a dump.
async fn restore_dumps(
    api: &Api,
    restic: Restic,
    parts: Vec<Part>,
    node: Option<NodeId>,
    replace: bool,
) -> ApiResult {
    let snapshots = Vec::from_iter(parts.iter().map(|part| part.snapshot.clone()));
    let restore = DumpRestore::plan(&api.deps.backups, restic, parts, node, replace).await?;
    for snapshot in &snapshots {
        record_read(api, snapshot).await?;
    }

    Ok(progress_response(restore.start(api.deps.backups.clone())))
}

/// Starts a restore that copies the files of each snapshot into its volume.
async fn restore_files(
    api: &Api,
    listing: &Listing,
    cluster: &ClusterState,
    parts: &[Part],
    node: Option<NodeId>,
    replace: bool,
) -> ApiResult {
    let sizes = parts
        .iter()
        .map(|part| (&*part.destination, part.snapshot.bytes));
    let transfer = restore::plan(
        &api.deps.volumes,
        cluster,
        &Vec::from_iter(sizes),
        node,
        replace,
    )
    .await?;

    let mut uploads = Vec::new();
    for part in parts {
        let mut upload = restore::into_upload(listing.download(api, &part.snapshot).await?);
        // Check the start of every archive first, so that a wrong one stops no task.
        transfer.check_upload(&mut upload).await?;
        uploads.push(upload);
    }

    Ok(progress_response(
        transfer.start(api.deps.volumes.clone(), uploads),
    ))
}

/// Handles `POST /peer/snapshots/ID/export`.
pub async fn export(api: &Api, id: &str, call: &ParsedRequest) -> ApiResult {
    let listing = Listing::read(api, call, "").await?;
    let download = listing.download(api, listing.find(id)?).await?;
    volumes::export::respond(call, "application/octet-stream", restore::parts(download)).await
}

/// The snapshots of one repository.
struct Listing {
    repository: String,
    restic: Restic,
    /// The id of this cluster.
    cluster: String,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
}

impl Listing {
    /// Lists all snapshots of the repository in the parameter `repo`, or else of the default one
    /// for `volume`. With an empty `volume`, the default is the cluster's only repository.
    async fn read(api: &Api, call: &ParsedRequest, volume: &str) -> Result<Self, ApiError> {
        // The default repository would reveal that another stack has the volume.
        let territory = api.agent.territory().await?;
        let is_visible = territory.as_ref().is_none_or(|it| it.sees_volume(volume));
        let volume = if is_visible { volume } else { "" };

        let name = call.query.text("repo").map(str::to_owned);
        let repository = open_repository(&api.agent, name, volume.to_owned()).await?;

        let restic = Restic::new(repository.access).await?;
        let mut snapshots = with_timeout(LIST_TIMEOUT, restic.snapshots()).await?;
        snapshots
            .retain(|snapshot| !matches!(snapshot.labels.content, peer_restic::Content::Image(_)));
        if let Some(territory) = &territory {
            snapshots.retain(|snapshot| is_own(snapshot, territory));
        }

        let cluster = api.agent.snapshot(SnapshotScope::CLUSTER).await?.cluster;
        Ok(Self {
            repository: repository.name,
            cluster: cluster.id.to_string(),
            restic,
            snapshots,
        })
    }

    /// Returns a snapshot of a volume. The cluster's own backup never leaves an agent in plaintext.
    fn find(&self, id: &str) -> Result<&Snapshot, RequestError> {
        let mut of_volumes = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.volume().is_some());
        of_volumes
            .find(|snapshot| snapshot.id == id)
            .ok_or_else(|| RequestError::not_found("snapshot", id))
    }

    /// Starts to read a snapshot, after the entry in the audit log.
    async fn download(&self, api: &Api, snapshot: &Snapshot) -> Result<Download, ApiError> {
        record_read(api, snapshot).await?;
        Ok(self.restic.download(snapshot)?)
    }

    fn render(&self, snapshot: &Snapshot) -> BackupSnapshot {
        let trigger = if snapshot.labels.is_scheduled {
            "scheduled"
        } else {
            "manual"
        };

        BackupSnapshot {
            id: snapshot.id.clone(),
            repo: self.repository.clone(),
            volume: snapshot.volume().unwrap_or_default().to_owned(),
            time: snapshot.labels.started.rfc3339(),
            size: snapshot.bytes,
            consistency: snapshot.labels.consistency.as_str().to_owned(),
            trigger: trigger.to_owned(),
            series: snapshot.labels.series.rfc3339(),
            other_cluster: match &snapshot.labels.cluster {
                own if *own == self.cluster => String::new(),
                other => other.clone(),
            },
        }
    }
}

/// Returns true if a client may read a snapshot. Its volume's name may have been another stack's.
fn is_own(snapshot: &Snapshot, territory: &Territory) -> bool {
    let is_of_own_volume = snapshot
        .volume()
        .is_some_and(|it| territory.owns_volume(it));
    is_of_own_volume && territory.grant().covers(snapshot.labels.stack.as_deref())
}

/// Adds the entry for the read of a snapshot to the audit log.
async fn record_read(api: &Api, snapshot: &Snapshot) -> Result<(), RequestError> {
    let volume = snapshot.volume().unwrap_or_default().to_owned();
    api.agent
        .request(Request::RecordSnapshotRead(volume))
        .await?;
    Ok(())
}
