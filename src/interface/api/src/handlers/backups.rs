//! Handlers for restic repositories, backups and restores.
//!
//! A backup or a check is only requested here, and the leader selects its node. Everything that
//! reads a repository runs restic on this node.
//!
//! A *snapshot* is one backup in a repository. The result of `agent.snapshot` is unrelated: it is a
//! view of the cluster's state, and is named `cluster` here.

use super::volumes::{binding, node_parameter, progress_response};
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, wall_time};
use axum::http::StatusCode;
use peer_api_types::{BackupSnapshot, ClusterBackupPolicy, RepoSpec, RestorePlan};
use peer_core::io::{Request, RequestError, ResourceKind};
use peer_model::backups::{ClusterPolicy, RepositoryAccess, RepositoryRequest, Retention};
use peer_model::spec::check_setting_name;
use peer_model::volumes::is_valid_volume_name;
use peer_operations::SnapshotScope;
use peer_operations::backups::location::LocationCheck;
use peer_operations::backups::open_repository;
use peer_operations::backups::restore::{self, DumpRestore, Part, SnapshotPicker};
use peer_restic::{Download, Error as ResticError, Restic, Snapshot};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long opening or creating a repository may take. The client waits for 30 s.
const OPEN_TIMEOUT: Duration = Duration::from_secs(25);
/// How long listing the snapshots may take.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

impl From<ResticError> for ApiError {
    fn from(error: ResticError) -> Self {
        Self::new(StatusCode::CONFLICT, error.to_string())
    }
}

async fn with_timeout<T>(
    limit: Duration,
    command: impl Future<Output = Result<T, ResticError>>,
) -> Result<T, ResticError> {
    let no_response = |_| ResticError::Storage(format!("no result within {} s", limit.as_secs()));
    timeout(limit, command).await.map_err(no_response)?
}

/// Handles `GET /peer/repos`.
pub async fn list(api: &Api) -> ApiResult {
    response::ok(&api.agent.query(|core| core.query().repositories()).await?)
}

/// Handles `PUT /peer/repos/NAME`. It stores only credentials that open the repository, and only a
/// repository that outlives this machine.
pub async fn add(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let RepoSpec {
        url,
        password,
        env,
        init,
        replace,
    } = request::json(&call.json_object()?)?;
    let access = RepositoryAccess { url, password, env };

    // The leader checks this too, but a refused request must not create a repository.
    check_setting_name("Name", name).map_err(RequestError::from)?;
    access
        .validate()
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    let existing = api.agent.query(|core| core.query().repositories()).await?;
    if !replace && existing.iter().any(|repository| repository.name == name) {
        return Err(RequestError::already_exists(ResourceKind::Repository, name).into());
    }

    // New credentials for a repository that the cluster already uses change nothing about its place.
    let is_known = existing
        .iter()
        .any(|repository| repository.name == name && repository.location == access.location());
    let location = if is_known {
        LocationCheck::Passed
    } else {
        LocationCheck::begin(&api.deps.volumes, &access).await?
    };

    let restic = Restic::new(access.clone()).await?;
    let id = match with_timeout(OPEN_TIMEOUT, restic.open(init)).await {
        Err(error @ ResticError::NoRepository(_)) => {
            return Err(ApiError::invalid(format!(
                "{error}: to create one, add --init"
            )));
        }
        result => result?,
    };
    location.finish(&api.deps.volumes, &access, &id).await?;

    let name = name.to_owned();
    update(
        api,
        RepositoryRequest::Add {
            name,
            access,
            replace,
        },
    )
    .await
}

/// Handles `DELETE /peer/repos/NAME`.
pub async fn remove(api: &Api, name: &str) -> ApiResult {
    update(api, RepositoryRequest::Remove(name.to_owned())).await
}

/// Handles `POST /peer/repos/NAME/cluster-policy`.
pub async fn schedule_cluster(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let ClusterBackupPolicy { schedule, keep } = request::json(&call.json_object()?)?;
    let keep = match keep.as_str() {
        "" => Retention::default(),
        text => text
            .parse()
            .map_err(|error| ApiError::invalid_field("Keep", error))?,
    };

    let repository = name.to_owned();
    let policy = (!schedule.is_empty()).then_some(ClusterPolicy { schedule, keep });
    update(
        api,
        RepositoryRequest::ScheduleCluster { repository, policy },
    )
    .await
}

/// Handles `GET /peer/repo-operations/ID`. It needs a quorum, without which no operation can end.
pub async fn operation(api: &Api, id: &str) -> ApiResult {
    crate::consistency::before_command(api).await?;

    let repositories = api.agent.query(|core| core.query().repositories()).await?;
    let mut operations = repositories
        .iter()
        .flat_map(|repository| &repository.operations);
    match operations.find(|operation| operation.id == id) {
        Some(operation) => response::ok(operation),
        None => Err(RequestError::not_found("operation", id).into()),
    }
}

/// Handles `POST /peer/repo-operations/ID/cancel`.
pub async fn cancel(api: &Api, id: &str) -> ApiResult {
    let id = id
        .parse()
        .map_err(|_| RequestError::not_found("operation", id))?;
    update(api, RepositoryRequest::Cancel(id)).await
}

async fn update(api: &Api, request: RepositoryRequest) -> ApiResult {
    response::updated(api.agent.request(request.into()).await?)
}

/// Handles `POST /peer/repos/NAME/check`.
pub async fn check(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let repository = name.to_owned();
    let read_data = call.query.flag("read-data");
    enqueue(
        api,
        RepositoryRequest::Check {
            repository,
            read_data,
        },
    )
    .await
}

/// Handles `POST /peer/repos/NAME/backup`, which backs up the cluster itself.
pub async fn back_up_cluster(api: &Api, name: &str) -> ApiResult {
    enqueue(api, RepositoryRequest::BackUpCluster(name.to_owned())).await
}

/// Handles `POST /peer/volumes/NAME/backup`.
pub async fn back_up_volume(api: &Api, volume: &str, call: &ParsedRequest) -> ApiResult {
    let consistency = call.query.text("consistency").map(str::parse).transpose();
    let consistency = consistency.map_err(|error| ApiError::invalid_field("consistency", error))?;

    let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;
    binding(api, &cluster, volume).await?;

    let volume = volume.to_owned();
    let name = call.query.text("repo").map(str::to_owned);
    let repository = open_repository(&api.agent, name, volume.clone())
        .await?
        .name;
    enqueue(
        api,
        RepositoryRequest::BackUpVolume {
            repository,
            volume,
            consistency,
        },
    )
    .await
}

async fn enqueue(api: &Api, request: RepositoryRequest) -> ApiResult {
    response::created(api.agent.request(request.into()).await?)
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
    /// Lists the repository in the parameter `repo`, or else the default one for `volume`.
    async fn read(api: &Api, call: &ParsedRequest, volume: &str) -> Result<Self, ApiError> {
        let name = call.query.text("repo").map(str::to_owned);
        let repository = open_repository(&api.agent, name, volume.to_owned()).await?;

        let restic = Restic::new(repository.access).await?;
        let snapshots = with_timeout(LIST_TIMEOUT, restic.snapshots()).await?;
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

/// Adds the entry for the read of a snapshot to the audit log.
async fn record_read(api: &Api, snapshot: &Snapshot) -> Result<(), RequestError> {
    let volume = snapshot.volume().unwrap_or_default().to_owned();
    api.agent
        .request(Request::RecordSnapshotRead(volume))
        .await?;
    Ok(())
}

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

    let listing = Listing::read(api, call, "").await?;
    let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;
    let node = node_parameter(&cluster, &call.query, "node")?;
    let replace = call.query.flag("replace");

    let mut parts = Vec::new();
    for (name, id) in ids {
        parts.push(Part {
            destination: name.to_owned(),
            snapshot: listing.find(id)?.clone(),
        });
    }

    if parts.iter().any(|part| restore::is_dump(&part.snapshot)) {
        let snapshots = Vec::from_iter(parts.iter().map(|part| part.snapshot.clone()));
        let restore =
            DumpRestore::plan(&api.deps.backups, listing.restic, parts, node, replace).await?;
        for snapshot in &snapshots {
            record_read(api, snapshot).await?;
        }
        return Ok(progress_response(restore.start(api.deps.backups.clone())));
    }

    let sizes = parts
        .iter()
        .map(|part| (&*part.destination, part.snapshot.bytes));
    let transfer = restore::plan(
        &api.deps.volumes,
        &cluster,
        &Vec::from_iter(sizes),
        node,
        replace,
    )
    .await?;

    let mut uploads = Vec::new();
    for part in &parts {
        let mut upload = restore::into_upload(listing.download(api, &part.snapshot).await?);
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
    super::volumes::export::respond(call, "application/octet-stream", restore::parts(download))
        .await
}
