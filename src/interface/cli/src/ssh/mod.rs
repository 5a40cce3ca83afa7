//! SSH connections through the system's `ssh`, so that the user's configuration and keys apply.
//!
//! A [`Session`] logs in once, which is the only time that `ssh` may prompt. Its commands then
//! share that connection through OpenSSH's `ControlMaster`. They run in their own process groups,
//! so that the CLI can still use them to undo its changes after Ctrl-C.

mod agent;
mod destination;
pub mod multiplex;

pub use agent::{CONNECTED, MULTIPLEXED, SshAgent};
pub use destination::Destination;

use crate::error::CliError;
use crate::escape;
use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

/// Options that override the user's configuration. They bound the wait for a host that does not
/// respond, and turn off what is meant for interactive logins.
const OPTIONS: [&str; 4] = [
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
];
/// How long a login may take if it cannot prompt.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the messages of a login are copied to the terminal.
const LOG_INTERVAL: Duration = Duration::from_millis(50);
/// How much output of `ssh` and of the remote shell's startup files is read.
const MAX_NOISE_BYTES: usize = 64 * 1024;
/// A socket path has at most 103 bytes on macOS, and the session and `ssh` append 36.
const MAX_TEMP_DIR_BYTES: usize = 64;
/// Waits for the end of its input, then closes the shared connection and removes the directory.
const CLEANUP: &str = r#"read -r _; ssh -F /dev/null -S "$1/socket" -O exit host; rm -rf "$1""#;

/// A shared SSH connection to one host. Dropping it closes the connection.
#[derive(Debug)]
pub struct Session {
    destination: Destination,
    /// A private directory for the control socket.
    dir: PathBuf,
    /// Runs [`CLEANUP`]. A separate process also works if the CLI is killed.
    cleanup: std::process::Child,
}

impl Session {
    /// Prepares a session without connecting.
    pub fn new(destination: Destination) -> Result<Self, CliError> {
        let failed = |error: io::Error| {
            CliError::new(format!(
                "cannot prepare an SSH connection to {destination}: {error}"
            ))
        };

        let dir = tempfile::Builder::new()
            .prefix("peer-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(socket_parent_dir())
            .map_err(failed)?;
        let cleanup = std::process::Command::new("/bin/sh")
            .args(["-c", CLEANUP, "sh"])
            .arg(dir.path())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed)?;

        Ok(Self {
            destination,
            dir: dir.keep(),
            cleanup,
        })
    }

    /// Returns the host of this session.
    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Opens the shared connection. `ssh` may prompt if the CLI is in the foreground of a terminal.
    pub async fn log_in(&self) -> Result<(), CliError> {
        let can_prompt = has_terminal();

        // The command `true` ends at once, and `ControlPersist` keeps the connection open.
        let mut ssh = self.ssh(
            &["ControlMaster=yes", "ControlPersist=yes"],
            can_prompt,
            "true",
        );

        // The connection's background process may keep stderr open, so it cannot be a pipe. The
        // host can write to it, so it cannot be the terminal either.
        let log = self.dir.join("log");
        ssh.stderr(File::create(&log).map_err(|error| spawn_error(&error))?);
        let user_sees_errors = can_prompt && io::stderr().is_terminal();

        let status = ssh
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .status();
        let status = async {
            if user_sees_errors {
                show_log_during(&log, status).await
            } else {
                status.await
            }
        };

        // A user at a prompt may take any time.
        let timeout = if can_prompt {
            Duration::MAX
        } else {
            LOGIN_TIMEOUT
        };
        let reason = match tokio::time::timeout(timeout, status).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => last_line(&read_log(&log)).unwrap_or(format!("ssh: {status}")),
            Ok(Err(error)) => return Err(spawn_error(&error)),
            Err(_) => format!("no response within {} s", timeout.as_secs()),
        };

        let no_prompt = if can_prompt { "" } else { " without a prompt" };
        Err(CliError::new(format!(
            "cannot connect to {} over SSH: {reason}",
            self.destination
        ))
        .hint(format!(
            "check that this command works{no_prompt}: ssh ssh://{} true",
            self.destination
        )))
    }

    /// Returns a command that runs `line` in the remote user's shell. It never prompts. Without a
    /// shared connection, it opens its own.
    pub fn command(&self, line: &str) -> Command {
        let mut ssh = self.ssh(&["ControlMaster=no"], false, line);
        ssh.process_group(0);
        ssh
    }

    /// Returns the command that runs `line` on the host, with the session's control socket.
    fn ssh(&self, options: &[&str], can_prompt: bool, line: &str) -> Command {
        let mut ssh = Command::new("ssh");
        // No terminal, no agent forwarding and no X11 forwarding. `-S` names the control socket.
        ssh.args(["-T", "-a", "-x", "-S"])
            .arg(self.dir.join("socket"));

        for option in OPTIONS.iter().chain(options) {
            ssh.args(["-o", option]);
        }
        if !can_prompt {
            ssh.args(["-o", "BatchMode=yes"]);
        }

        ssh.args(self.destination.ssh_args()).arg(line);
        ssh
    }
}

/// Returns the start of a login's error output.
fn read_log(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Ok(file) = File::open(path) {
        let _ = file.take(MAX_NOISE_BYTES as u64).read_to_end(&mut bytes);
    }

    bytes
}

/// Copies the printable text of a login's error output to the terminal until `login` completes. The
/// user may need it to log in, for example a request to touch a security key.
async fn show_log_during<T>(path: &Path, login: impl Future<Output = T>) -> T {
    tokio::pin!(login);
    let mut shown = 0;

    loop {
        let result = tokio::time::timeout(LOG_INTERVAL, &mut login).await;

        let log = read_log(path);
        let text = String::from_utf8_lossy(log.get(shown..).unwrap_or_default());
        let _ = io::stderr().write_all(text.replace(is_unprintable, "").as_bytes());
        shown = log.len();

        if let Ok(output) = result {
            return output;
        }
    }
}

/// Returns the user's temporary directory, or `/tmp` if a control socket cannot be there.
fn socket_parent_dir() -> PathBuf {
    let dir = std::env::temp_dir();

    // `ssh` expands `%` and `$` in the path of the socket.
    let is_usable = dir
        .to_str()
        .is_some_and(|dir| dir.len() <= MAX_TEMP_DIR_BYTES && !dir.contains(['%', '$']));
    if is_usable {
        dir
    } else {
        PathBuf::from("/tmp")
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // `wait` first closes the input of the process.
        let _ = self.cleanup.wait();
    }
}

/// Returns the error output of a process that has ended or is about to end.
pub async fn read_stderr(child: &mut Child) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        let mut limited = stderr.take(MAX_NOISE_BYTES as u64);
        let _ = tokio::time::timeout(Duration::from_secs(5), limited.read_to_end(&mut bytes)).await;
    }

    bytes
}

/// Converts a host's output to text without the control characters that a terminal would interpret.
pub fn printable(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .trim()
        .replace(is_unprintable, "")
}

/// Like [`printable`], for a value that must stay on one line, such as a name or a version.
pub fn printable_line(text: &str) -> String {
    printable(text.as_bytes()).replace('\n', " ")
}

/// Like [`escape::is_unprintable`], but a newline is printable.
fn is_unprintable(c: char) -> bool {
    c != '\n' && escape::is_unprintable(c)
}

/// Returns the last line of a host's output, unless there is none.
pub fn last_line(bytes: &[u8]) -> Option<String> {
    printable(bytes).lines().last().map(str::to_owned)
}

/// Quotes one word for a shell.
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn spawn_error(error: &io::Error) -> CliError {
    CliError::new(format!("cannot run ssh: {error}"))
        .hint("check that the OpenSSH client is installed")
}

/// Returns true if this process can read from its terminal. A background job would be stopped.
fn has_terminal() -> bool {
    File::open("/dev/tty")
        .is_ok_and(|tty| rustix::termios::tcgetpgrp(&tty) == Ok(rustix::process::getpgrp()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_word_reaches_command_unchanged() {
        let word = "a b'; $(id) \"\\ `x`";
        let output = std::process::Command::new("sh")
            .args(["-c", &format!("printf %s {}", quote(word))])
            .output();
        assert_eq!(output.unwrap().stdout, word.as_bytes());
    }

    #[test]
    fn printable_line_has_no_escapes_breaks_or_reversed_text() {
        assert_eq!(printable_line("a\x1b[2J\r\u{9b}b\n\u{202e}c"), "a[2Jb c");
    }

    #[test]
    fn session_directory_is_private_and_removed() {
        let agent = SshAgent::new("--host", "ann@node1:2222/run/a.sock").unwrap();
        assert_eq!(agent.socket.as_deref(), Some(Path::new("/run/a.sock")));
        let dir = agent.session.dir.clone();
        assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        drop(agent);
        assert!(!dir.exists());
    }
}
