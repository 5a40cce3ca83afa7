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
//! connections go to the API as [`TaskConnection`]s instead. Its file has another name, so a
//! restarted agent restores it with the same permissions.
//!
//! A socket file cannot be bound twice. A restarted agent therefore creates new files, and mounts
//! them in the running containers (see [`super::remount`]).

use super::remount::replace_mounts;
use super::{DockerEngine, lock, refused};
use bollard::models::{ContainerCreateBody, Mount, MountType};
use parking_lot::{Mutex, MutexGuard};
use peer_model::engine::{
    ContainerOwner, ContainerPlan, ContainerState, ObservedContainer, OpError,
};
use peer_model::spec::{DOCKER_SOCKET_LABEL, DockerSocket};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

/// The paths at which stack files expect the engine's socket.
const DEFAULT_ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The name of the socket in a container's directory.
const FILE_NAME: &str = "api.sock";
/// The name of a read-only socket.
const READ_ONLY_FILE_NAME: &str = "read-only-api.sock";
/// Maximum number of open connections to one read-only socket. Further clients wait.
const MAX_READ_ONLY_CONNECTIONS: usize = 64;
/// The mode of a socket if the engine's is unknown.
const DEFAULT_MODE: u32 = 0o600;
/// The delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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

        // The service's label sets the access, but a mount with `ro` also makes it read-only.
        let mut access = plan.spec.container.docker_socket;
        // For read-only access, every socket is redirected.
        let all_sockets = self.redirected_sockets(DockerSocket::ReadOnly, agent_socket);
        if access == DockerSocket::ReadOnly {
            check_no_mount_contains(mounts, &all_sockets).await?;
        } else if is_mounted_read_only(mounts, &all_sockets).await {
            access = DockerSocket::ReadOnly;
        }

        let is_read_only = access == DockerSocket::ReadOnly;
        let sockets = self.redirected_sockets(access, agent_socket);
        let sources = sources_naming(mounts, &sockets).await;
        if sources.is_empty() {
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
        Ok(())
    }

    /// Returns the paths of the sockets whose mounts are redirected for a task with this `access`.
    fn redirected_sockets<'a>(
        &'a self,
        access: DockerSocket,
        agent_socket: &'a Path,
    ) -> Vec<&'a Path> {
        let mut sockets = vec![agent_socket];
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

/// Fails if a bind mount is a directory that contains one of `sockets`. Such a mount cannot be
/// redirected, so it would give a read-only task full access.
async fn check_no_mount_contains(mounts: &[Mount], sockets: &[&Path]) -> Result<(), OpError> {
    for mount in mounts {
        if mount.typ == Some(MountType::BIND)
            && let Some(source) = &mount.source
            && contains_one_of(Path::new(source), sockets).await
        {
            return Err(refused(format!(
                "the mount of {source} contains a socket with full access, but \
                 {DOCKER_SOCKET_LABEL} is read-only: mount only the socket, or remove the label"
            )));
        }
    }
    Ok(())
}

/// Returns true if `mounts` include one of `sockets`, and every such mount is read-only. The kernel
/// ignores that option for a socket.
async fn is_mounted_read_only(mounts: &[Mount], sockets: &[&Path]) -> bool {
    let mut is_mounted = false;
    for mount in mounts {
        if mount.typ == Some(MountType::BIND)
            && let Some(source) = &mount.source
            && is_one_of(Path::new(source), sockets).await
        {
            if mount.read_only != Some(true) {
                return false;
            }
            is_mounted = true;
        }
    }
    is_mounted
}

/// Returns the sources of the bind mounts that name one of `sockets`.
async fn sources_naming<'a>(mounts: &'a mut [Mount], sockets: &[&Path]) -> Vec<&'a mut String> {
    let mut sources = Vec::new();
    for mount in mounts {
        if mount.typ == Some(MountType::BIND)
            && let Some(source) = &mut mount.source
            && is_one_of(Path::new(source), sockets).await
        {
            sources.push(source);
        }
    }
    sources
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

/// Returns true if `source` names one of `paths`, literally or through symbolic links.
async fn is_one_of(source: &Path, paths: &[&Path]) -> bool {
    // Paths are compared by component, which ignores redundant slashes.
    if paths.contains(&source) {
        return true;
    }

    let Ok(source) = tokio::fs::canonicalize(source).await else {
        return false;
    };
    paths
        .iter()
        .any(|path| fs::canonicalize(path).is_ok_and(|path| path == source))
}

/// Returns true if the directory `source` contains one of `paths`, at any depth.
async fn contains_one_of(source: &Path, paths: &[&Path]) -> bool {
    let Ok(source) = tokio::fs::canonicalize(source).await else {
        return false;
    };
    paths.iter().any(|path| {
        fs::canonicalize(path).is_ok_and(|path| path != source && path.starts_with(&source))
    })
}

/// Binds a socket and moves it to `path`, so that a file exists there at all times.
fn bind(path: &Path, template: Option<Metadata>) -> io::Result<UnixListener> {
    let dir = File::open(path.parent().unwrap_or(path))?;
    // A socket's address is limited to 107 bytes, which the directory's real path can exceed.
    let temporary = PathBuf::from(format!("/proc/self/fd/{}/{FILE_NAME}.new", dir.as_raw_fd()));
    // The file exists only after a crash in this function.
    let _ = fs::remove_file(&temporary);
    let listener = UnixListener::bind(&temporary)?;

    if let Some(template) = &template {
        // An agent that is not root cannot change the owner, but it can set one of its own groups.
        let changed = chown(&temporary, Some(template.uid()), Some(template.gid()));
        if let Err(error) = changed.or_else(|_| chown(&temporary, None, Some(template.gid()))) {
            tracing::debug!(
                socket = %path.display(),
                %error,
                "cannot set the group of an API socket"
            );
        }
    }

    let mode = template.map_or(DEFAULT_MODE, |template| template.mode() & 0o777);
    fs::set_permissions(&temporary, Permissions::from_mode(mode))?;
    fs::rename(&temporary, path)?;
    Ok(listener)
}

/// Connects each client of `listener` to the agent's socket.
async fn relay(listener: UnixListener, agent_socket: PathBuf) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let agent_socket = agent_socket.clone();
        peer_io_util::task::spawn(async move {
            let mut agent = UnixStream::connect(agent_socket).await?;
            tokio::io::copy_bidirectional(&mut client, &mut agent).await
        });
    }
}

/// Sends each client of the read-only socket `listener` to `sink`.
async fn send_to_api(listener: UnixListener, container: String, sink: ConnectionSink) {
    let open = Arc::new(Semaphore::new(MAX_READ_ONLY_CONNECTIONS));
    while let Ok(permit) = open.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let sink = lock(&sink).clone();
        if let Some(sink) = sink {
            let connection = TaskConnection {
                container: container.clone(),
                stream,
                permit,
            };
            // If the API has stopped, the connection is closed.
            let _ = sink.send(connection).await;
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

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
