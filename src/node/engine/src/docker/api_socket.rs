//! Sockets that give containers the agent's API in place of the engine's.
//!
//! On a Swarm manager, a mounted Docker socket provides the cluster's API. This engine is not part
//! of a swarm, so the source of such a mount is replaced by a socket that relays to the agent's
//! API.
//!
//! Each container has its own socket, next to its secrets (see [`super::files`]). The engine can
//! see that directory even if it cannot see the agent's socket, and other users of the node cannot
//! enter it. The socket has the owner and the mode of the engine's, so the same container users can
//! connect.
//!
//! A socket is read-only if it is mounted with `ro`, or if the service's label says so. Its
//! connections are not relayed, but handed to the API as [`TaskConnection`]s. Its file has another
//! name, so a restarted agent restores it with the same permissions.
//!
//! `ro` on a directory does not restrict the sockets in it, so `covers` mounts the read-only socket
//! over them.
//!
//! A socket file cannot be bound twice. A restarted agent therefore creates new files, and mounts
//! them in the running containers (see [`super::remount`]).

mod covers;
mod listener;
mod mounts;

use super::remount::replace_mounts;
use super::{DockerEngine, lock, refused};
use bollard::models::{ContainerCreateBody, Mount};
use covers::Covers;
use listener::{bind, relay, send_to_api};
use mounts::{check_no_mount_contains, is_reached_read_only, sources_naming};
use parking_lot::{Mutex, MutexGuard};
use peer_model::engine::{
    ContainerOwner, ContainerPlan, ContainerState, ObservedContainer, OpError,
};
use peer_model::spec::{DOCKER_SOCKET_LABEL, DockerSocket};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::task::AbortOnDropHandle;

/// The paths at which stack files expect the engine's socket.
const DEFAULT_ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The name of the socket in a container's directory.
const FILE_NAME: &str = "api.sock";
/// The name of a read-only socket.
const READ_ONLY_FILE_NAME: &str = "read-only-api.sock";

/// A connection that a container has opened to its read-only socket.
pub struct TaskConnection {
    /// The container's name.
    pub container: String,
    /// The accepted connection.
    pub stream: UnixStream,
    /// Counts the connection against the container's limit until it is dropped.
    pub permit: OwnedSemaphorePermit,
}

type ConnectionSink = Arc<Mutex<Option<mpsc::Sender<TaskConnection>>>>;

/// The API sockets of one agent's containers.
#[derive(Default)]
pub(super) struct ApiSockets {
    /// The agent's own socket. Without it, mounts are not changed.
    agent_socket: OnceLock<PathBuf>,
    /// Receives the connections of read-only sockets.
    read_only: ConnectionSink,
    /// The task that serves each container's socket, by container name.
    relays: Mutex<BTreeMap<String, AbortOnDropHandle<()>>>,
    /// Set once [`DockerEngine::restore_api_sockets`] has run.
    restored: AtomicBool,
}

impl ApiSockets {
    /// Closes a container's socket. Its file is removed with the container's other files.
    pub(super) fn close(&self, container: &str) {
        self.relays().remove(container);
    }

    /// Serves a new socket at `path`, with the owner and the mode of the file `template`.
    fn open(
        &self,
        container: &str,
        path: &Path,
        template: &Path,
        agent_socket: &Path,
    ) -> io::Result<()> {
        let listener = bind(path, fs::metadata(template).ok())?;
        let task = if path.ends_with(READ_ONLY_FILE_NAME) {
            peer_io_util::task::spawn(send_to_api(
                listener,
                container.to_owned(),
                self.read_only.clone(),
            ))
        } else {
            peer_io_util::task::spawn(relay(listener, agent_socket.to_owned()))
        };

        self.relays()
            .insert(container.to_owned(), AbortOnDropHandle::new(task));
        Ok(())
    }

    fn relays(&self) -> MutexGuard<'_, BTreeMap<String, AbortOnDropHandle<()>>> {
        lock(&self.relays)
    }
}

impl DockerEngine {
    /// Gives the API at `agent_socket` to the tasks that mount that socket or the engine's. Only
    /// the first call sets the path. Returns the connections of tasks that have read-only access.
    pub fn provide_api(&self, agent_socket: &Path) -> mpsc::Receiver<TaskConnection> {
        let sockets = &self.inner.api_sockets;
        sockets.agent_socket.get_or_init(|| agent_socket.to_owned());

        let (sink, connections) = mpsc::channel(1);
        *lock(&sockets.read_only) = Some(sink);
        connections
    }

    /// Redirects the mounts of the engine's or the agent's socket in `body` to a new API socket.
    pub(super) async fn redirect_socket_mounts(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        body: &mut ContainerCreateBody,
    ) -> Result<(), OpError> {
        let Some(agent_socket) = self.inner.api_sockets.agent_socket.get() else {
            return Ok(());
        };
        let host_config = body.host_config.as_mut();
        let Some(mounts) = host_config.and_then(|config| config.mounts.as_mut()) else {
            return Ok(());
        };

        let access = self.socket_access(plan, mounts, agent_socket).await?;
        let is_read_only = access == DockerSocket::ReadOnly;
        let sockets = self.redirected_sockets(access, agent_socket);
        let covers = if is_read_only {
            self.find_covers(mounts, &sockets, agent_socket).await?
        } else {
            Covers::default()
        };
        let sources = sources_naming(mounts, &sockets).await;
        if sources.is_empty() && covers.is_empty() {
            return Ok(());
        }

        let dir = match self.inner.files.container_dir(owner, &plan.name) {
            Ok(dir) => dir,
            // The unchanged mount would give the task full control of the engine.
            Err(error) if is_read_only => {
                return Err(refused(format!(
                    "cannot create a read-only Docker socket ({error}): to give the task full \
                     access, mount the socket without `ro`"
                )));
            }
            // This is the case on macOS, where the engine runs in a virtual machine.
            Err(error) => {
                tracing::warn!(
                    container = plan.name,
                    %error,
                    "a mounted Docker socket will not provide the cluster's API"
                );
                return Ok(());
            }
        };

        let path = dir.join(if is_read_only {
            READ_ONLY_FILE_NAME
        } else {
            FILE_NAME
        });
        let cannot_create = |error: io::Error| {
            refused(format!(
                "cannot create the API socket {}: {error}",
                path.display()
            ))
        };
        self.inner.files.ensure_dir(&dir).map_err(cannot_create)?;
        self.inner
            .api_sockets
            .open(&plan.name, &path, &self.inner.socket, agent_socket)
            .map_err(cannot_create)?;

        for source in sources {
            *source = path.display().to_string();
        }
        covers.add_to(mounts, &path);
        Ok(())
    }

    async fn find_covers(
        &self,
        mounts: &[Mount],
        sockets: &[&Path],
        agent_socket: &Path,
    ) -> Result<Covers, OpError> {
        let covers = Covers::find(mounts, sockets, &[agent_socket]);
        if covers.is_empty() || self.system_info().await?.live_restore_enabled != Some(true) {
            return Ok(covers);
        }

        Ok(Covers::find(mounts, sockets, sockets))
    }

    /// Returns the access that the service's label sets, or read-only if the mounts have `ro`.
    async fn socket_access(
        &self,
        plan: &ContainerPlan,
        mounts: &[Mount],
        agent_socket: &Path,
    ) -> Result<DockerSocket, OpError> {
        // For read-only access, every socket is redirected.
        let all_sockets = self.redirected_sockets(DockerSocket::ReadOnly, agent_socket);

        let from_label = plan.spec.container.docker_socket;
        if from_label == DockerSocket::ReadOnly {
            check_no_mount_contains(mounts, &all_sockets).await?;
        } else if is_reached_read_only(mounts, &all_sockets).await {
            return Ok(DockerSocket::ReadOnly);
        }
        Ok(from_label)
    }

    /// Returns the paths of the sockets whose mounts are redirected for a task with this `access`.
    fn redirected_sockets<'a>(
        &'a self,
        access: DockerSocket,
        agent_socket: &'a Path,
    ) -> Vec<&'a Path> {
        let mut sockets = vec![agent_socket];
        // With `Engine`, the service's label requests the engine's real socket, so its mounts stay.
        if access != DockerSocket::Engine {
            sockets.push(&self.inner.socket);
            sockets.extend(DEFAULT_ENGINE_SOCKETS.map(Path::new));
        }
        sockets
    }

    /// Serves the sockets that a previous agent process gave to `containers`. Runs once, on the
    /// first list, before the agent creates or starts any container.
    pub(super) fn restore_api_sockets(
        &self,
        owner: ContainerOwner,
        containers: &[ObservedContainer],
    ) {
        let sockets = &self.inner.api_sockets;
        let Some(agent_socket) = sockets.agent_socket.get() else {
            return;
        };
        let was_restored = sockets.restored.swap(true, Ordering::Relaxed);
        if was_restored {
            return;
        }

        let mut running = Vec::new();
        for ObservedContainer { name, state, .. } in containers {
            let Some(path) = self.existing_socket(owner, name) else {
                continue;
            };

            // The old file is the template, because the container may have changed its mode.
            if let Err(error) = sockets.open(name, &path, &path, agent_socket) {
                tracing::warn!(container = name, %error, "cannot restore a container's API socket");
                continue;
            }
            if matches!(state, ContainerState::Running { .. }) {
                running.push((name.clone(), path));
            }
        }

        if !running.is_empty() {
            tokio::task::spawn_blocking(move || remount_sockets(running));
        }
    }

    /// Returns the path of a container's socket file, if it has one.
    fn existing_socket(&self, owner: ContainerOwner, container: &str) -> Option<PathBuf> {
        let dir = self.inner.files.container_dir(owner, container).ok()?;
        [READ_ONLY_FILE_NAME, FILE_NAME]
            .into_iter()
            .map(|file| dir.join(file))
            .find(|path| path.exists())
    }
}

/// Mounts new socket files in running containers. Each entry is a container's name and its file.
fn remount_sockets(sockets: Vec<(String, PathBuf)>) {
    let (names, paths): (Vec<_>, Vec<_>) = sockets.into_iter().unzip();

    for (container, result) in names.iter().zip(replace_mounts(&paths)) {
        if let Err(error) = result {
            tracing::warn!(
                container,
                %error,
                "the container's Docker socket stopped working when the agent restarted: replace \
                 the task with `peer service update --force`, and run the agent as root to avoid \
                 this"
            );
        }
    }
}

/// Adds advice to the error of an engine that cannot see a container's API socket.
pub(super) fn explain_missing_socket(error: OpError) -> OpError {
    match error {
        OpError::Refused(message)
            if message.contains("does not exist") && message.ends_with(FILE_NAME) =>
        {
            refused(format!(
                "the engine cannot see the agent's files, so a mounted Docker socket cannot \
                 provide the cluster's API: run the agent on the engine's host, or set the label \
                 {DOCKER_SOCKET_LABEL}=engine and mount the socket without `ro` ({message})"
            ))
        }
        other => other,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::mounts::{contains_one_of, is_one_of};
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn socket_is_recognized_through_links_and_redundant_slashes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| PathBuf::from(format!("{}/{name}", dir.path().display()));
        fs::write(path("engine.sock"), "").unwrap();
        fs::write(path("other.sock"), "").unwrap();
        std::os::unix::fs::symlink(".", path("link")).unwrap();
        let configured = path("link/engine.sock");
        let missing = path("missing/docker.sock");
        for (source, expected) in [
            ("engine.sock", true),
            ("link//link/engine.sock", true),
            ("/missing/.//docker.sock", true),
            ("other.sock", false),
            ("link", false),
        ] {
            assert_eq!(
                is_one_of(&path(source), &[&configured, &missing]).await,
                expected,
                "{source}"
            );
        }
        for (source, expected) in [
            ("link", true),
            ("..", true),
            ("engine.sock", false),
            ("other.sock", false),
        ] {
            assert_eq!(
                contains_one_of(&path(source), &[&configured, &missing]).await,
                expected,
                "{source}"
            );
        }
    }

    #[tokio::test]
    async fn reopened_socket_with_a_long_path_keeps_its_mode_and_relays() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("d".repeat(200));
        let agent_socket = root.path().join("peer.sock");
        let path = dir.join(FILE_NAME);
        let short_path = root.path().join("short");
        fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink(&path, &short_path).unwrap();
        let agent = UnixListener::bind(&agent_socket).unwrap();
        fs::set_permissions(&agent_socket, Permissions::from_mode(0o640)).unwrap();
        let sockets = ApiSockets::default();
        sockets
            .open("web", &path, &agent_socket, &agent_socket)
            .unwrap();
        sockets.open("web", &path, &path, &agent_socket).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);

        // `docker exec` closes its sending side and then reads the output.
        let mut client = UnixStream::connect(&short_path).await.unwrap();
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut server, _) = agent.accept().await.unwrap();
        let mut text = String::new();
        server.read_to_string(&mut text).await.unwrap();
        server.write_all(b" and response").await.unwrap();
        drop(server);
        client.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "request and response");
    }
}
