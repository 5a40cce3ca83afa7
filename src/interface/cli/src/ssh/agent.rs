//! Connections to an agent through `peer dial-stdio` on its host.
//!
//! That command is the *relay*: it copies bytes between its standard streams and the agent's
//! socket. With `--multiplex`, one relay carries all connections.

use super::multiplex::Multiplexer;
use super::{
    Destination, MAX_NOISE_BYTES, Session, last_line, printable, quote, read_stderr, spawn_error,
};
use crate::error::CliError;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::Mutex;

/// Separates the output of the shell's startup files from the agent's response. A client that has
/// not received it has not sent its request yet.
pub const CONNECTED: &[u8] = b"peer dial-stdio: connected\n";

/// Takes the place of [`CONNECTED`] with `peer dial-stdio --multiplex`.
pub const MULTIPLEXED: &[u8] = b"peer dial-stdio: multiplexed\n";

/// The exit status of a shell that does not find a command.
const COMMAND_NOT_FOUND: i32 = 127;
/// The exit status of a `peer` that does not know an option.
const USAGE_ERROR: i32 = 2;

/// An agent that is reached over SSH: `-H ssh://[USER@]HOST[:PORT][/SOCKET]`.
#[derive(Debug, Clone)]
pub struct SshAgent {
    /// The connection to the agent's host.
    pub session: Arc<Session>,
    /// The agent's socket, if it is not the default.
    pub socket: Option<PathBuf>,
    shared_relay: Arc<Mutex<SharedRelay>>,
}

/// The state of the one relay that carries all connections.
#[derive(Debug)]
enum SharedRelay {
    NotStarted,
    Started(Multiplexer),
    /// The host has an earlier release, or forces its own command. Each connection needs a relay.
    Unsupported,
}

/// A `peer dial-stdio` that has connected to the agent.
enum Relay {
    /// The stream is one connection to the agent.
    Single(UnixStream),
    /// The stream carries many connections, for a [`Multiplexer`].
    Multiplexed(UnixStream),
}

/// A `peer dial-stdio` that has not started.
struct RelayFailure {
    /// The exit status of `ssh`, if it has one.
    code: Option<i32>,
    error: CliError,
}

impl SshAgent {
    /// Parses `address`, the part after `ssh://`. `source` names the flag or variable in errors.
    pub fn new(source: &str, address: &str) -> Result<Self, CliError> {
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        let destination = host.parse().map_err(|reason| {
            CliError::usage(format!("{source}: invalid SSH address: {reason}"))
        })?;

        Ok(Self {
            socket: (path.len() > 1).then(|| PathBuf::from(path)),
            ..Self::on_host(Arc::new(Session::new(destination)?))
        })
    }

    /// Returns the agent at the default socket of a session's host.
    pub fn on_host(session: Arc<Session>) -> Self {
        Self {
            session,
            socket: None,
            shared_relay: Arc::new(Mutex::new(SharedRelay::NotStarted)),
        }
    }

    /// Opens a connection to the agent. Either direction can be closed separately.
    pub async fn connect(&self) -> Result<UnixStream, CliError> {
        if let Some(multiplexer) = self.multiplexer().await?
            && let Ok(stream) = multiplexer.connect().await
        {
            return Ok(stream);
        }

        // If the shared relay cannot reach the agent, this one reports the reason.
        match self.start_relay("peer dial-stdio").await {
            Ok(Relay::Single(stream) | Relay::Multiplexed(stream)) => Ok(stream),
            Err(failure) => Err(failure.error),
        }
    }

    /// Returns the shared relay, unless the host has none. Starts it if it is not running.
    async fn multiplexer(&self) -> Result<Option<Multiplexer>, CliError> {
        let mut state = self.shared_relay.lock().await;
        match &*state {
            SharedRelay::Started(multiplexer) if !multiplexer.is_closed() => {
                return Ok(Some(multiplexer.clone()));
            }
            SharedRelay::Unsupported => return Ok(None),
            SharedRelay::Started(_) | SharedRelay::NotStarted => {}
        }

        let stream = match self.start_relay("peer dial-stdio --multiplex").await {
            Ok(Relay::Multiplexed(stream)) => stream,
            Err(failure) if failure.code != Some(USAGE_ERROR) => return Err(failure.error),
            // The host has ignored `--multiplex`, or its `peer` lacks that option.
            Ok(Relay::Single(_)) | Err(_) => {
                *state = SharedRelay::Unsupported;
                return Ok(None);
            }
        };

        let multiplexer = Multiplexer::start(stream).await.map_err(|error| {
            relay_error(
                self.session.destination(),
                None,
                error.to_string().as_bytes(),
            )
        })?;
        *state = SharedRelay::Started(multiplexer.clone());
        Ok(Some(multiplexer))
    }

    /// Runs `command` on the host, and waits until it has connected to the agent.
    async fn start_relay(&self, command: &str) -> Result<Relay, RelayFailure> {
        let (mut stream, mut ssh) = self.spawn_relay(command).map_err(|error| RelayFailure {
            code: None,
            error: spawn_error(&error),
        })?;

        // The remote shell may print something first. Single bytes are read, so that none of the
        // agent's response is consumed.
        let mut received = Vec::new();
        while received.len() < MAX_NOISE_BYTES
            && let Ok(byte) = stream.read_u8().await
        {
            received.push(byte);
            if received.ends_with(CONNECTED) {
                return Ok(Relay::Single(stream));
            }
            if received.ends_with(MULTIPLEXED) {
                return Ok(Relay::Multiplexed(stream));
            }
        }

        // The relay has not started. Closing its input lets `ssh` exit.
        drop(stream);
        let stderr = read_stderr(&mut ssh).await;
        let code = ssh.wait().await.ok().and_then(|status| status.code());
        let error = relay_error(self.session.destination(), code, &stderr);
        Err(RelayFailure { code, error })
    }

    /// Returns a socket that is connected to the standard input and output of `command`, and the
    /// `ssh` process.
    fn spawn_relay(&self, command: &str) -> io::Result<(UnixStream, Child)> {
        let mut line = command.to_owned();
        if let Some(socket) = &self.socket {
            line.push_str(&format!(" -H {}", quote(&socket.to_string_lossy())));
        }

        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        let mut ssh = self.session.command(&line);
        ssh.stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::piped());

        ours.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, ssh.spawn()?))
    }
}

/// Converts the output of a failed `peer dial-stdio`, or of `ssh` itself, to an error.
fn relay_error(host: &Destination, code: Option<i32>, stderr: &[u8]) -> CliError {
    if code == Some(COMMAND_NOT_FOUND) {
        return CliError::new(format!("peer is not installed on {host}")).hint(format!(
            "to install it and create a cluster, run: peer node add --init {host}"
        ));
    }

    // `peer` prefixes its errors, and may print a hint after them. `ssh` does neither.
    let output = printable(stderr);
    let reason = output
        .lines()
        .find_map(|line| line.strip_prefix("error: "))
        .map(str::to_owned)
        .or_else(|| last_line(stderr))
        .unwrap_or_else(|| "the connection was closed".to_owned());

    let remote_hint = output.lines().find_map(|line| line.strip_prefix("hint: "));
    let hint = remote_hint
        .unwrap_or("check the agent and its version: systemctl status peer; peer --version");

    CliError::new(format!("cannot connect to the agent on {host}: {reason}"))
        .hint(format!("on that host, {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_error_keeps_the_remote_hint() {
        let stderr = b"error: permission denied\nhint: join the group peer\n";
        let error = relay_error(&"ann@node1".parse().unwrap(), Some(1), stderr);

        assert!(format!("{error:?}").contains("on that host, join the group peer"));
    }

    #[test]
    fn relay_error_shows_remote_reason_without_escapes() {
        let host = "node1".parse().unwrap();
        let error = relay_error(
            &host,
            Some(1),
            b"Welcome\nerror: no \x1bagent\nhint: start it\n",
        );
        assert_eq!(
            error.message(),
            "cannot connect to the agent on node1: no agent"
        );
        assert_eq!(
            relay_error(&host, Some(127), b"").message(),
            "peer is not installed on node1"
        );
    }
}
