//! Handlers for restic repositories, and for the backups and checks that use them.
//!
//! A backup or a check is an *operation*. It is only requested here, and the leader selects its
//! node. `snapshots` has the handlers that read backups.

mod snapshots;

pub use snapshots::{export, plan_restore, restore, snapshots};

use super::volumes::binding;
use crate::Api;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::{ClusterBackupPolicy, RepoSpec};
use peer_core::io::{RequestError, ResourceKind};
use peer_model::backups::{ClusterPolicy, RepositoryAccess, RepositoryRequest, Retention};
use peer_model::spec::check_setting_name;
use peer_operations::SnapshotScope;
use peer_operations::backups::location::LocationCheck;
use peer_operations::backups::open_repository;
use peer_restic::{Error as ResticError, Restic};
use std::time::Duration;
use tokio::time::timeout;

/// How long opening or creating a repository may take. The client waits for 30 s.
const OPEN_TIMEOUT: Duration = Duration::from_secs(25);

impl From<ResticError> for ApiError {
    fn from(error: ResticError) -> Self {
        Self::new(StatusCode::CONFLICT, error.to_string())
    }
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

    // The location check refuses a repository that would be lost with this machine. It is not
    // repeated if only the credentials of a known repository change.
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
    // An empty schedule removes the policy.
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

    if let Some(territory) = api.agent.territory().await? {
        let number = id
            .parse()
            .map_err(|_| RequestError::not_found("operation", id))?;
        let checking = api
            .agent
            .query(move |core| core.query().check_operation(number, &territory));
        checking.await??;
    }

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

/// Handles `POST /peer/volumes/NAME/backup`. It fails unless the volume is bound to a node.
pub async fn back_up_volume(api: &Api, volume: &str, call: &ParsedRequest) -> ApiResult {
    let consistency = call.query.text("consistency").map(str::parse).transpose();
    let consistency = consistency.map_err(|error| ApiError::invalid_field("consistency", error))?;

    let cluster = api.agent.snapshot(SnapshotScope::ALL).await?;
    // Only the check matters here: it fails for a volume that is not bound.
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

/// Submits a change, and responds with 200.
async fn update(api: &Api, request: RepositoryRequest) -> ApiResult {
    response::updated(api.agent.request(request.into()).await?)
}

/// Requests an operation, and responds with 201 and its id.
async fn enqueue(api: &Api, request: RepositoryRequest) -> ApiResult {
    response::created(api.agent.request(request.into()).await?)
}

async fn with_timeout<T>(
    limit: Duration,
    command: impl Future<Output = Result<T, ResticError>>,
) -> Result<T, ResticError> {
    let no_response = |_| ResticError::Storage(format!("no result within {} s", limit.as_secs()));
    timeout(limit, command).await.map_err(no_response)?
}
