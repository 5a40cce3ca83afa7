//! The API's unix socket. Only root and the group `peer` can connect, because API access gives full
//! control of the cluster.

use anyhow::{Context, bail};
use std::fs::{DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tokio::net::{UnixListener, UnixStream};

const MODE: u32 = 0o660;
const GROUP: &str = "peer";

/// A bound unix socket.
pub struct Socket {
    /// Accepts connections.
    pub listener: UnixListener,
    /// The socket file, which should be removed on shutdown.
    pub file: SocketFile,
}

/// The socket file that this agent has created.
pub struct SocketFile {
    path: PathBuf,
    identity: Option<FileIdentity>,
}

/// Identifies a file. The ctime is needed because inode numbers are reused.
#[derive(PartialEq)]
struct FileIdentity {
    device: u64,
    inode: u64,
    ctime_seconds: i64,
    ctime_nanos: i64,
}

impl SocketFile {
    /// Removes the file, unless another agent has replaced it.
    pub fn remove(self) {
        if self.identity.is_some() && identity(&self.path) == self.identity {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> Option<FileIdentity> {
    let meta = std::fs::symlink_metadata(path).ok()?;
    Some(FileIdentity {
        device: meta.dev(),
        inode: meta.ino(),
        ctime_seconds: meta.ctime(),
        ctime_nanos: meta.ctime_nsec(),
    })
}

/// Creates the socket and its directory. Fails if another agent listens on `path`, or `path` is not
/// a socket.
pub async fn bind(path: &Path) -> anyhow::Result<Socket> {
    if let Some(parent) = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(parent)
            .with_context(|| format!("creating {} for the API's socket", parent.display()))?;
    }

    clear_stale(path).await?;
    let listener =
        UnixListener::bind(path).with_context(|| format!("listening on {}", path.display()))?;

    // Set the group before the mode, so that the wrong group never gets access.
    set_group(path);
    std::fs::set_permissions(path, Permissions::from_mode(MODE))
        .with_context(|| format!("setting the mode of {}", path.display()))?;

    let file = SocketFile {
        path: path.to_owned(),
        identity: identity(path),
    };
    Ok(Socket { listener, file })
}

/// Removes a socket left behind by a killed agent. Fails if anything else exists at `path`.
async fn clear_stale(path: &Path) -> anyhow::Result<()> {
    let meta: Metadata = match std::fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(error)
                .with_context(|| format!("reading the metadata of {}", path.display()));
        }
    };

    if !meta.file_type().is_socket() {
        bail!(
            "{} exists and is not a socket: move it or choose another path for the API socket",
            path.display()
        );
    }

    match UnixStream::connect(path).await {
        Ok(_) => bail!(
            "--socket {}: another agent is listening on this socket: choose another path",
            path.display()
        ),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)
                .with_context(|| format!("removing the stale socket {}", path.display()))
        }
        Err(error) => {
            Err(error).with_context(|| format!("checking whether {} is in use", path.display()))
        }
    }
}

/// Gives the socket to the group `peer`, if this machine has that group.
fn set_group(path: &Path) {
    let Some(gid) = std::fs::read_to_string("/etc/group")
        .ok()
        .and_then(|text| group_id(&text, GROUP))
    else {
        return;
    };

    if let Err(error) = std::os::unix::fs::chown(path, None, Some(gid)) {
        tracing::warn!(
            socket = %path.display(),
            %error,
            "cannot set the group of the API socket to {GROUP}"
        );
    }
}

/// Looks up a group id in the contents of group(5).
fn group_id(text: &str, name: &str) -> Option<u32> {
    text.lines().find_map(|line| {
        let mut fields = line.split(':');
        if fields.next() != Some(name) {
            return None;
        }

        // The password comes next, and then the id.
        fields.nth(1)?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_lookup_requires_full_name() {
        let text = "root:x:0:\npeers:x:7:\npeer:x:998:ann,bob\n";
        assert_eq!(group_id(text, "peer"), Some(998));
        assert_eq!(group_id(text, "pee"), None);
    }

    #[tokio::test]
    async fn bind_replaces_only_stale_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/peer.sock");
        let first = bind(&path).await.unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            MODE
        );
        assert!(
            bind(&path)
                .await
                .err()
                .unwrap()
                .to_string()
                .contains("another agent is listening")
        );
        drop(first.listener);
        let second = bind(&path).await.unwrap();
        first.file.remove();
        assert!(
            path.exists(),
            "the first agent must not remove the second agent's socket"
        );
        second.file.remove();
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn bind_keeps_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("precious");
        std::fs::write(&path, "data").unwrap();
        assert!(
            bind(&path)
                .await
                .err()
                .unwrap()
                .to_string()
                .contains("not a socket")
        );
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "data");
    }
}
