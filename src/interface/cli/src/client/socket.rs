//! The default paths of the local agent, and the errors of its unix socket.

use crate::error::CliError;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Socket of the agent when it runs as root.
pub const SYSTEM_SOCKET: &str = "/run/peer/peer.sock";
/// Data directory of the agent when it runs as root.
const SYSTEM_DATA_DIR: &str = "/var/lib/peer";
/// The systemd unit, as the installer and the Debian package write it.
const UNIT_FILES: [&str; 2] = [
    "/etc/systemd/system/peer.service",
    "/lib/systemd/system/peer.service",
];

/// How the agent behind a socket is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Installation {
    /// By hand.
    Manual,
    /// By systemd, which has never started it. The first start creates a cluster.
    NewUnit,
    /// By systemd, which has started it before.
    UsedUnit,
}

/// Describes why a connection to the agent's socket failed.
pub fn connect_error(socket: &Path, error: &std::io::Error) -> CliError {
    let path = socket.display();
    match error.kind() {
        ErrorKind::NotFound => CliError::new(format!("no agent found: {path} does not exist"))
            .hint(start_hint(installation_for(socket))),
        // Connecting to a file that is not a socket fails with the same error codes as below, so
        // check this first.
        _ if is_not_a_socket(socket) => CliError::new(format!("{path} is not a socket"))
            .hint("specify the socket of a running agent, such as unix:///run/peer/peer.sock"),
        ErrorKind::ConnectionRefused => CliError::new(format!("no agent is listening on {path}"))
            .hint(start_hint(installation_for(socket))),
        ErrorKind::PermissionDenied => CliError::new(format!(
            "permission denied while connecting to the agent on {path}"
        ))
        .hint("use sudo or join the group peer: sudo usermod -aG peer \"$USER\""),
        _ => CliError::new(format!("cannot connect to the agent on {path}: {error}")),
    }
}

fn installation_for(socket: &Path) -> Installation {
    let is_default = socket == Path::new(SYSTEM_SOCKET) || socket == discover_socket().as_path();
    let has_systemd = Path::new("/run/systemd/system").exists();
    let has_unit = has_systemd && UNIT_FILES.iter().any(|file| Path::new(file).exists());
    if !is_default || !has_unit {
        return Installation::Manual;
    }

    // The first start creates the directory. Only its existence is checked, because only root can
    // look inside.
    if Path::new(SYSTEM_DATA_DIR).exists() {
        Installation::UsedUnit
    } else {
        Installation::NewUnit
    }
}

fn start_hint(installation: Installation) -> &'static str {
    match installation {
        Installation::Manual => "is the agent running? start it with: peer start",
        Installation::NewUnit => {
            "this machine is not a node yet: add it to a cluster with `peer node add`, or create \
             a new cluster on it with `sudo systemctl enable --now peer`"
        }
        Installation::UsedUnit => {
            "start the agent with `sudo systemctl start peer`; if it exits, `journalctl -u peer` \
             shows why"
        }
    }
}

fn is_not_a_socket(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| !metadata.file_type().is_socket())
}

/// Parses `unix:///PATH` or an absolute path. `source` names the flag or variable in errors.
pub fn parse_socket_path(source: &str, host: &str) -> Result<PathBuf, CliError> {
    const HINT: &str = "specify a socket such as unix:///run/peer/peer.sock, ssh://USER@HOST, or \
                        tcp://HOST:PORT with a client certificate";

    let path = match host.split_once("://") {
        Some(("unix", path)) => path,
        None => host,
        Some((scheme, _)) => {
            let message = format!("{source} {host}: {scheme}:// is not supported");
            return Err(CliError::usage(message).hint(HINT));
        }
    };

    if !path.starts_with('/') {
        let message = format!("{source} {host}: the socket path must be absolute");
        return Err(CliError::usage(message).hint(HINT));
    }

    Ok(PathBuf::from(path))
}

/// Returns the socket that `peer start` creates by default for the current user.
pub fn default_agent_socket(data_dir: &Path) -> PathBuf {
    if is_root() {
        return PathBuf::from(SYSTEM_SOCKET);
    }

    match std::env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty()) {
        Some(dir) => Path::new(&dir).join("peer.sock"),
        None => data_dir.join("peer.sock"),
    }
}

/// Returns the current user's socket if it exists, otherwise the system socket if that exists. If
/// neither exists, returns the user's socket.
pub fn discover_socket() -> PathBuf {
    let user_socket = default_agent_socket(&default_data_dir());
    if user_socket.exists() {
        return user_socket;
    }

    if Path::new(SYSTEM_SOCKET).exists() || is_root() {
        PathBuf::from(SYSTEM_SOCKET)
    } else {
        user_socket
    }
}

/// Returns true if an agent runs on this machine with the default paths, or has run before.
pub fn has_local_agent() -> bool {
    discover_socket().exists() || default_data_dir().exists() || Path::new(SYSTEM_DATA_DIR).exists()
}

/// Returns the data directory that `peer start` uses by default for the current user.
pub fn default_data_dir() -> PathBuf {
    if is_root() {
        return PathBuf::from(SYSTEM_DATA_DIR);
    }

    let home = std::env::var_os("HOME")
        .filter(|home| !home.is_empty())
        .unwrap_or_else(|| "/".into());
    Path::new(&home).join(".local/share/peer")
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
