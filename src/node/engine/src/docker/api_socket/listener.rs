//! The listener of one container's API socket, and the tasks that serve its clients.

use super::{ConnectionSink, FILE_NAME, TaskConnection};
use crate::docker::lock;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

/// Maximum number of open connections to one read-only socket. Further clients wait.
const MAX_READ_ONLY_CONNECTIONS: usize = 64;
/// The mode of a socket if the engine's is unknown.
const DEFAULT_MODE: u32 = 0o600;
/// The delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Binds a socket and moves it to `path`, so that a file exists there at all times.
pub(super) fn bind(path: &Path, template: Option<Metadata>) -> io::Result<UnixListener> {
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
pub(super) async fn relay(listener: UnixListener, agent_socket: PathBuf) {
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
pub(super) async fn send_to_api(listener: UnixListener, container: String, sink: ConnectionSink) {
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
