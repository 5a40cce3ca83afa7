//! Turns a dump into the files of its volumes.
//!
//! The service's restore command reads the [dump](super) in a new, empty *instance* of the service,
//! which no client can reach. That instance is then stopped, and its files are restored like the
//! archive of any other backup.
//!
//! # Invariants
//!
//! - A load changes no volume and no task of the service, nor the record of where its data is.
//! - The instance is a job that needs regular signals from this agent, so the leader stops it if
//!   this agent is lost.

mod paths;
mod ready;

use super::command::TaskCommand;
use super::command_error::CommandError;
use super::container::TaskContainer;
use crate::backups::BackupContext;
use crate::volumes::Endpoint;
use crate::volumes::transfer::read_unbound;
use crate::{Selection, Snapshot, SnapshotScope, Upload};
use paths::{check_not_empty, volume_at};
use peer_core::io::{Request, RequestError, RunSignal};
use peer_core::view::TaskView;
use peer_model::backups::RepositoryRequest;
use peer_model::ids::ServiceId;
use peer_model::spec::{ContainerSpec, DUMP_VOLUME_LABEL, DumpedVolume};
use peer_model::tasks::TaskPhase;
use peer_restic::Download;
use ready::wait_for_port;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the instance may wait for a node.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it may take to start or to stop. That includes the pull of its image.
const TASK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long the load waits for the instance to listen, if its image exposes a port.
const EXPOSED_PORT_WAIT: Duration = Duration::from_secs(5 * 60);
/// The same wait if the image exposes no port.
const UNKNOWN_PORT_WAIT: Duration = Duration::from_secs(15);
/// The exit code of a process that SIGKILL has ended.
const KILLED: i64 = 137;

/// The reason why a dump was not loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the new instance of the service did not run: {0}")]
    NotRunning(String),
    #[error("the restore command failed: {0}")]
    RestoreCommand(CommandError),
    #[error("the new instance of the service failed: {0}")]
    Instance(#[from] CommandError),
    #[error(
        "the new instance of the service was killed before it had stopped, so its files may lack \
         data: set the service's stop_signal, or raise its stop_grace_period or its memory limit"
    )]
    Killed,
    #[error(
        "the service has no volume at {0}: set the label {DUMP_VOLUME_LABEL} to the path of its data"
    )]
    NoVolume(String),
    #[error("the service was updated during the load: repeat this command")]
    Updated,
    #[error(
        "{0} is still empty after the restore command: correct that command, or set the label \
         {DUMP_VOLUME_LABEL} to the path of the data"
    )]
    Empty(String),
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// The parameters of one load.
pub struct LoadPlan {
    pub restore_command: String,
    /// The volumes whose data is in the dump.
    pub volumes: Vec<DumpedVolume>,
    /// The container that loads the dump. The service's next task must run the same one.
    pub loader: ContainerSpec,
}

/// The job of a new instance. [`Self::remove`] must follow.
pub struct Instance {
    context: Arc<BackupContext>,
    job: ServiceId,
}

impl Instance {
    /// Creates an instance of the service of `volume`. This must not be cancelled.
    pub async fn create(context: &Arc<BackupContext>, volume: &str) -> Result<Self, LoadError> {
        let request = RepositoryRequest::StartLoad(volume.to_owned());
        let receipt = context.agent.request(request.into()).await?;

        let job = receipt.id.parse();
        Ok(Self {
            context: context.clone(),
            job: job.map_err(|_| RequestError::not_found("job", &receipt.id))?,
        })
    }

    /// Removes the job with its container and its data.
    pub async fn remove(self) {
        let request = Request::RemoveService {
            id: self.job,
            // Remove the job whatever its creation time is.
            created: None,
        };
        if let Err(error) = self.context.agent.request(request).await {
            tracing::warn!(job = %self.job, %error, "cannot remove the job that loaded a dump");
        }
    }

    /// Loads `dump`, and returns the archive of each volume by its name. They can be read, one
    /// after the other, until the instance is removed. `sent` counts the loaded bytes.
    pub async fn load(
        &self,
        plan: &LoadPlan,
        dump: Download,
        sent: &AtomicU64,
    ) -> Result<BTreeMap<String, Upload>, LoadError> {
        tokio::select! {
            result = self.run(plan, dump, sent) => result,
            never = self.keep_alive() => match never {},
        }
    }

    /// Lets the task start, and keeps the leader from stopping it.
    async fn keep_alive(&self) -> ! {
        loop {
            let request = Request::SignalRun {
                id: self.job,
                signal: RunSignal::Start,
            };
            // If the signals keep failing, the task is stopped, and the load reports that.
            let _ = self.context.agent.request(request).await;
            sleep(KEEP_ALIVE_INTERVAL).await;
        }
    }

    async fn run(
        &self,
        plan: &LoadPlan,
        dump: Download,
        sent: &AtomicU64,
    ) -> Result<BTreeMap<String, Upload>, LoadError> {
        let (task, node) = self.wait_until_running().await?;
        let container = TaskContainer::of_task(&task, node.clone(), &self.context).await?;
        let inspected = container.inspect().await?;

        // The node's agent reads the files, because the engine's archive lacks their attributes.
        let mut archives = BTreeMap::new();
        for volume in &plan.volumes {
            let loaded = volume_at(&volume.path, &inspected)?;
            let archive = read_unbound(self.context.coordinator.clone(), node.clone(), loaded);
            archives.insert(volume.name.clone(), archive);
        }

        wait_for_port(&container, &inspected).await?;
        let loading = TaskCommand::feed(&container, &plan.restore_command, dump, sent);
        loading.await.map_err(LoadError::RestoreCommand)?;

        // Stop the instance before its files are read, so that they are complete and consistent.
        self.stop(&container).await?;
        check_not_empty(&container, &plan.volumes).await?;
        Ok(archives)
    }

    async fn snapshot(&self) -> Result<Snapshot, RequestError> {
        let selection = Selection::service(self.job);
        self.context
            .agent
            .select(SnapshotScope::ALL, selection)
            .await
    }

    /// Waits until the task runs, and has passed its health check if it has one.
    async fn wait_until_running(&self) -> Result<(TaskView, Endpoint), LoadError> {
        let started = Instant::now();

        loop {
            let snapshot = self.snapshot().await?;

            // A removed job with the same name may still have its task.
            let mut services = snapshot.services.iter();
            let job = services.find(|view| view.service.id == self.job);
            let revision = job.map(|view| view.service.current);
            let mut tasks = snapshot.tasks.iter();
            let task = tasks.find(|view| Some(view.task.revision) == revision);

            if let Some(task) = task
                && task.is_running()
                && let Some(node) = task.task.node.and_then(|node| snapshot.node(node))
                && let Some(endpoint) = Endpoint::of(node)
            {
                return Ok((task.clone(), endpoint));
            }

            if let Some(reason) = reason_to_give_up(task, started.elapsed()) {
                return Err(LoadError::NotRunning(reason));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the instance, and checks that it had the time to write its files.
    async fn stop(&self, container: &TaskContainer) -> Result<(), LoadError> {
        // An instance that has crashed may have lost what the command has sent.
        if !container.inspect().await?.state.running {
            let reason = "it exited during the load".to_owned();
            return Err(LoadError::NotRunning(reason));
        }

        // The instance is the first run of its job.
        let request = Request::CancelRun {
            id: self.job,
            number: 1,
        };
        self.context.agent.request(request).await?;

        let deadline = Instant::now() + TASK_TIMEOUT;
        let stopped = loop {
            let inspected = container.inspect().await?;
            if !inspected.state.running {
                break inspected;
            }
            if Instant::now() >= deadline {
                return Err(CommandError::TimedOut(TASK_TIMEOUT).into());
            }
            sleep(POLL_INTERVAL).await;
        };

        let signal = stopped.config.stop_signal.unwrap_or_default();
        let stops_by_kill = matches!(signal.as_str(), "KILL" | "SIGKILL" | "9");
        if stopped.state.exit_code == KILLED && !stops_by_kill {
            return Err(LoadError::Killed);
        }
        Ok(())
    }
}

/// Returns why a task that does not run after `waited` never will.
fn reason_to_give_up(task: Option<&TaskView>, waited: Duration) -> Option<String> {
    let Some(view) = task else {
        return (waited >= PLACEMENT_TIMEOUT).then(|| "the leader created no task".to_owned());
    };
    // The scheduler has found no node, and the task's message has the reason.
    if view.task.node.is_none() {
        return (waited >= PLACEMENT_TIMEOUT).then(|| view.task.message.clone());
    }
    // The task was shut down before its node reported any status.
    if !view.task.desired.is_live() && view.status.is_none() {
        return Some(view.task.message.clone());
    }

    let status = view.status.as_ref();
    if let Some(status) = status.filter(|status| status.phase > TaskPhase::Running) {
        return Some(match status.error.as_str() {
            "" => "it exited before the load".to_owned(),
            error => error.to_owned(),
        });
    }
    if let Some(reason) = &view.stale_reason {
        return Some(reason.clone());
    }

    let message = status.map_or("", |status| &status.message);
    (waited >= TASK_TIMEOUT).then(|| format!("it did not start in time: {message}"))
}

#[cfg(test)]
mod tests {
    use super::ready::has_public_listener;

    #[test]
    fn temporary_server_on_loopback_is_no_public_listener() {
        let table = |local: &str, state: &str| {
            format!("  sl  local_address rem_address st\n   0: {local} 00000000:0000 {state} 0 0\n")
        };

        assert!(!has_public_listener(&table("0100007F:6989", "0A")));
        assert!(!has_public_listener(&table("00000000:1538", "07")));
        assert!(has_public_listener(&table("00000000:1538", "0A")));

        let ipv6 = format!("{}:0CEA", "0".repeat(32));
        assert!(has_public_listener(&table(&ipv6, "0A")));
    }
}
