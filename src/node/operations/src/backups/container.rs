//! A task's container on any node, in which the commands of a backup or a restore run.

use super::command_error::{CommandError, start_error, unreachable};
use crate::backups::BackupContext;
use crate::containers::ConnectError;
use crate::engine_proxy::body::{self, Body};
use crate::engine_proxy::{self, EngineResponse, Request};
use crate::volumes::Endpoint;
use crate::{Selection, SnapshotScope};
use hyper::http::{Method, StatusCode};
use peer_api_types::{ErrorBody, percent_encode};
use peer_core::view::TaskView;
use peer_model::backups::{BackupJob, Target};
use peer_model::masking::Masker;
use peer_model::secrets::ObjectKind;
use peer_model::tasks::TaskPhase;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The description of a container includes its environment and its labels.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// One container. Cheap to clone.
#[derive(Clone)]
pub struct TaskContainer {
    context: Arc<BackupContext>,
    node: Endpoint,
    pub id: String,
    /// Has the values of the container's environment and of its secrets.
    pub masker: Arc<Masker>,
}

/// The fields of `GET /containers/ID/json` that backups use.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Inspected {
    pub config: Config,
    pub state: State,
    pub mounts: Vec<MountPoint>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    env: Option<Vec<String>>,
    pub exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    pub stop_signal: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct State {
    pub running: bool,
    pub exit_code: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    pub destination: String,
    /// `None` unless the mount is a volume.
    pub name: Option<String>,
}

impl TaskContainer {
    /// Finds the running task of the job's service that uses the job's volumes.
    pub async fn of_job(
        job: &BackupJob,
        context: &Arc<BackupContext>,
    ) -> Result<Self, CommandError> {
        let volumes = context
            .agent
            .snapshot(SnapshotScope::VOLUMES)
            .await
            .map_err(unreachable)?;
        let name = job
            .targets
            .iter()
            .find_map(Target::volume)
            .unwrap_or_default();
        let volume = volumes.volume(name).ok_or(CommandError::NoTask)?;
        let node = Endpoint::of_volume(&volumes, name).map_err(unreachable)?;

        let users = Selection::Tasks(volume.tasks.iter().copied().collect());
        let users = context
            .agent
            .select(SnapshotScope::CLUSTER, users)
            .await
            .map_err(unreachable)?;
        let task = users
            .tasks
            .iter()
            .filter(|view| Some(view.task.service) == job.service)
            .find(|view| {
                view.status.as_ref().map(|status| status.phase) == Some(TaskPhase::Running)
            })
            .ok_or(CommandError::NoTask)?;

        Self::of_task(task, node, context).await
    }

    /// Returns the container of `task`, which runs on `node`.
    pub async fn of_task(
        task: &TaskView,
        node: Endpoint,
        context: &Arc<BackupContext>,
    ) -> Result<Self, CommandError> {
        let status = task.status.as_ref();
        let id = status.and_then(|status| status.container_id.clone());
        let mut container = Self {
            context: context.clone(),
            node,
            id: id.ok_or(CommandError::NoTask)?,
            masker: Arc::default(),
        };

        // The container may be gone by the time that a command has failed.
        let environment = container.inspect().await?.config.env;
        let mut masker = Masker::of_environment(environment.unwrap_or_default());
        add_secrets(&mut masker, task, context).await?;

        // A shell quotes parts of its script.
        let service = task.task.service;
        let querying = context
            .agent
            .query(move |core| core.query().sealed_labels(service));
        for script in querying.await.map_err(unreachable)? {
            masker.add_sealed_text(&script);
        }

        container.masker = Arc::new(masker);
        Ok(container)
    }

    pub async fn inspect(&self) -> Result<Inspected, CommandError> {
        let path = format!("/containers/{}/json", self.id);
        let request = engine_proxy::empty_request(Method::GET, &path);
        read_json(self.send(request).await?).await
    }

    /// Starts to read the content of a directory as a tar archive. The engine reads only one
    /// archive of a container at a time.
    pub async fn archive(&self, directory: &str) -> Result<Body, CommandError> {
        let content = percent_encode(&format!("{}/.", directory.trim_end_matches('/')));
        let path = format!("/containers/{}/archive?path={content}", self.id);

        let request = engine_proxy::empty_request(Method::GET, &path);
        Ok(body::boxed(self.send(request).await?.into_body()))
    }

    pub async fn send(&self, request: Request) -> Result<EngineResponse, CommandError> {
        let Endpoint { node, addr, host } = &self.node;
        let connection = self
            .context
            .containers
            .connect(*node, *addr)
            .await
            .map_err(|error| match error {
                ConnectError::NoEngine => CommandError::NotStarted(format!("{host} {error}")),
                _ => unreachable(format!("{host} {error}")),
            })?;
        let response = engine_proxy::send_on(connection, request)
            .await
            .map_err(unreachable)?;

        let status = response.status();
        if status.is_success() || status.is_informational() {
            return Ok(response);
        }

        // The container is gone, or has stopped.
        if matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
            return Err(CommandError::NoTask);
        }

        let error: ErrorBody = read_json(response).await?;
        Err(start_error(&error.message))
    }
}

/// Adds the content of the secrets that `task` mounts.
async fn add_secrets(
    masker: &mut Masker,
    task: &TaskView,
    context: &BackupContext,
) -> Result<(), CommandError> {
    let files = task.spec.iter().flat_map(|spec| &spec.task.container.files);
    let mounted = Vec::from_iter(files.filter(|file| file.kind == ObjectKind::Secret));
    if mounted.is_empty() {
        return Ok(());
    }

    let secrets = context
        .agent
        .query(move |core| core.query().objects(ObjectKind::Secret))
        .await;
    for view in secrets.map_err(unreachable)? {
        if mounted
            .iter()
            .any(|file| file.id.object() == view.object.id)
        {
            masker.add_file(&String::from_utf8_lossy(&view.object.data));
        }
    }
    Ok(())
}

pub async fn read_json<T: DeserializeOwned>(response: EngineResponse) -> Result<T, CommandError> {
    let reading = body::read(body::boxed(response.into_body()), MAX_RESPONSE_BYTES);
    serde_json::from_slice(&reading.await.map_err(unreachable)?).map_err(unreachable)
}
