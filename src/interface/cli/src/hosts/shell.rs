//! A root shell on one host, which runs the steps of `host.sh`.
//!
//! # Protocol
//!
//! 1. The CLI sends the script on the shell's standard input. The script replies once it is ready.
//! 2. The script runs each further line as a command. `step NAME ARGS` calls one of its functions.
//!    `receive NAME SIZE` stores the next `SIZE` bytes as a file.
//! 3. Each command has one reply: its output, [`RESULT_MARKER`], its exit status and a newline.
//! 4. When the input ends, the script undoes its changes, sends a last reply and exits. To keep the
//!    changes, the caller *commits* them first, with the step `commit_node` or `commit_upgrade`.
//!
//! If the start or an upload fails, the script exits. A reply to either therefore means success.

use super::release::ReleaseFile;
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::{self, Destination, Session, quote};
use peer_api_types::ClusterStatus;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const SCRIPT: &str = include_str!("host.sh");
const INSTALLER: &str = include_str!("../../../../../deploy/install.sh");
const UNIT: &str = include_str!("../../../../../deploy/peer.service");

/// Runs the command in `$0` as root. In `sh -c AS_ROOT COMMAND`, `$0` is `COMMAND`.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || exec sudo -n sh -c "$0"; eval "$0""#;
/// Precedes the exit status at the end of a step's output.
const RESULT_MARKER: &[u8] = b"\npeer-step-result ";
/// The exit status of the step `probe` if the agent has exited.
const AGENT_EXITED: &str = "3";
/// The end of the script's error while another instance of it runs.
const BUSY_ERROR: &str = "is using this host";

/// How long a step, or one write of an upload, may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
const MAX_OUTPUT_BYTES: usize = 1024 * 1024;
/// How many replies can follow the end of the input: that of an interrupted step, and of `undo`.
const MAX_FINAL_REPLIES: usize = 2;

/// How peer is installed on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installation {
    /// The host has no systemd unit for peer.
    None,
    /// From a `.deb`.
    Package,
    /// From a tarball, or by hand.
    Binary,
}

/// The properties of a host that determine which release file it needs.
#[derive(Debug)]
pub struct Platform {
    /// The output of `uname -m`.
    pub machine: String,
    /// The existing installation.
    pub installation: Installation,
}

/// The state of an agent that was just started and is still running.
pub enum Probe {
    /// The agent returned this status.
    Responding(Box<ClusterStatus>),
    /// The request failed for this reason.
    NotResponding(String),
}

/// The result of a step.
struct Reply {
    /// The exit status, as a decimal number.
    status: String,
    output: String,
}

/// A running instance of `host.sh`.
pub struct HostShell {
    /// The host's name in messages.
    pub name: String,
    /// The SSH connection. It is `None` for the local machine.
    pub session: Option<Arc<Session>>,
    /// Whether the host may have a change that is not committed. The caller sets and clears this
    /// flag. It only affects the messages of [`Self::close`].
    pub is_changing: bool,
    child: Child,
    input: Option<ChildStdin>,
    output: ChildStdout,
    /// Output that does not form a complete reply yet.
    unparsed: Vec<u8>,
}

impl HostShell {
    /// Logs in and starts the script. Without a destination, it runs on this machine.
    pub async fn open(name: String, destination: Option<Destination>) -> Result<Self, CliError> {
        let session = destination.map(Session::new).transpose()?.map(Arc::new);
        if let Some(session) = &session {
            session.log_in().await?;
        }

        let failed = |error| CliError::new(format!("{name}: cannot start a shell: {error}"));
        let mut child = bootstrap_command(session.as_deref())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let output = child
            .stdout
            .take()
            .ok_or_else(|| failed(std::io::ErrorKind::BrokenPipe.into()))?;
        let input = child.stdin.take();

        let mut shell = Self {
            name,
            session,
            is_changing: false,
            child,
            input,
            output,
            unparsed: Vec::new(),
        };
        shell.request(SCRIPT.as_bytes()).await.map_err(|error| {
            if error.message().ends_with(BUSY_ERROR) {
                return error.hint("wait until it has ended");
            }
            error.hint(
                "the host must run Linux with systemd, and the user must be root or have sudo \
                 without a password",
            )
        })?;
        Ok(shell)
    }

    /// Runs a step and returns its output.
    pub async fn step(&mut self, name: &str, args: &[&str]) -> Result<String, CliError> {
        let args = args
            .iter()
            .map(|arg| self.argument(arg))
            .collect::<Result<Vec<String>, CliError>>()?;
        let line = format!("step {name} {}\n", args.join(" "));

        let reply = self.request(line.as_bytes()).await?;
        if reply.status == "0" {
            Ok(reply.output)
        } else {
            Err(self.error(&reply.output))
        }
    }

    /// Returns the host's architecture and installation.
    pub async fn platform(&mut self) -> Result<Platform, CliError> {
        let output = self.step("describe", &[]).await?;
        let (machine, installation) = match output.split_once(' ') {
            Some((machine, "none")) => (machine, Installation::None),
            Some((machine, "package")) => (machine, Installation::Package),
            Some((machine, "binary")) => (machine, Installation::Binary),
            _ => return Err(self.error(&format!("unexpected output: {output}"))),
        };
        Ok(Platform {
            machine: ssh::printable_line(machine),
            installation,
        })
    }

    /// Returns the status of the host's agent, or `None` if the host is not a node.
    pub async fn membership(&mut self) -> Result<Option<ClusterStatus>, CliError> {
        let output = self.step("membership", &[]).await?;
        if output.is_empty() {
            return Ok(None);
        }

        self.parse_status(&output).map(Some)
    }

    /// Checks the agent that the last step started. Fails with its log if it has exited.
    pub async fn probe(&mut self) -> Result<Probe, CliError> {
        let Reply { status, output } = self.request(b"step probe\n").await?;
        match status.as_str() {
            "0" => Ok(Probe::Responding(Box::new(self.parse_status(&output)?))),
            AGENT_EXITED => Err(self.error(&format!("the agent exited after its start\n{output}"))),
            _ => {
                let reason = output
                    .lines()
                    .next()
                    .unwrap_or("its agent does not respond");
                Ok(Probe::NotResponding(
                    reason.trim_start_matches("error: ").to_owned(),
                ))
            }
        }
    }

    /// Lets the script unlock the agent after each restart. The key stays in the script's memory.
    ///
    /// With autolock, an agent needs this key to decrypt its private keys when it starts. The host
    /// must first have proved on this shell that it runs a full node.
    pub async fn set_unlock_key(&mut self, key: &str) -> Result<(), CliError> {
        // An assignment has no reply, so a step that does nothing follows it.
        let line = format!("unlock_key={}; step true\n", self.argument(key)?);
        self.request(line.as_bytes()).await?;
        Ok(())
    }

    /// Uploads a release file with the installer. Returns the version that its binary prints.
    pub async fn stage(
        &mut self,
        file: &ReleaseFile,
        console: &mut Console,
    ) -> Result<String, CliError> {
        console.note(&format!(
            "{}: uploading {} ({} MiB)",
            self.name,
            file.name,
            file.size.div_ceil(1 << 20)
        ));

        self.upload("install.sh", INSTALLER.len() as u64, INSTALLER.as_bytes())
            .await?;
        self.upload("peer.service", UNIT.len() as u64, UNIT.as_bytes())
            .await?;
        let content = tokio::fs::File::open(&file.path)
            .await
            .map_err(|error| self.error(&error.to_string()))?;
        self.upload(&file.name, file.size, content).await?;

        let version = self.step("stage", &[&file.name, &file.sha256]).await?;
        Ok(ssh::printable_line(&version))
    }

    /// Sends exactly `size` bytes of `content` to the script, which stores them as the file `name`.
    pub async fn upload(
        &mut self,
        name: &str,
        size: u64,
        content: impl AsyncRead + Unpin,
    ) -> Result<(), CliError> {
        self.write(format!("receive {} {size}\n", quote(name)).as_bytes())
            .await?;

        // The script would run any further bytes as commands.
        let mut content = content.take(size);
        let mut buffer = vec![0; 256 * 1024];
        while content.limit() > 0 {
            match content.read(&mut buffer).await {
                Ok(0) => return Err(self.error(&format!("{name} changed during the upload"))),
                Ok(length) => self.write(&buffer[..length]).await?,
                Err(error) => return Err(self.error(&format!("cannot read {name}: {error}"))),
            }
        }

        // The script replies once it has received the whole file.
        self.request(b"").await?;
        Ok(())
    }

    /// Makes the script undo its uncommitted change and exit.
    pub fn end_input(&mut self) {
        self.input = None;
    }

    /// Waits until the script has exited, and reports what it has undone.
    pub async fn close(mut self, console: &mut Console) {
        self.end_input();
        if self.is_changing {
            console.note(&format!("{}: undoing the changes", self.name));
        }

        // An interrupted step replies first. The last reply is that of `undo`.
        let mut last = None;
        for _ in 0..MAX_FINAL_REPLIES {
            let Ok(Some(reply)) = self.read_reply().await else {
                break;
            };
            last = Some(reply);
        }
        let exit = tokio::time::timeout(Duration::from_secs(5), self.child.wait()).await;
        let has_completed = matches!(exit, Ok(Ok(status)) if status.success());

        // If the script did not end normally, its last reply may not be that of `undo`.
        let undo_reply = if has_completed { last } else { None };
        match undo_reply {
            Some(Reply { status, output }) if status != "0" => {
                let error = self.error(&format!("cannot undo the changes: {output}"));
                console.warn(error.message());
            }
            Some(Reply { output, .. }) => {
                for line in output.lines() {
                    console.note(&format!("{}: {line}", self.name));
                }
            }
            None if self.is_changing => console.warn(&format!(
                "{}: the host undoes the changes when it detects the lost connection",
                self.name
            )),
            None => {}
        }

        let _ = self.child.start_kill();
    }

    /// Returns an error that names the host. `reason` may contain the host's output. Its further
    /// lines are indented, so that they cannot pass for messages of the CLI.
    pub fn error(&self, reason: &str) -> CliError {
        let reason = ssh::printable(reason.as_bytes()).replace('\n', "\n  ");
        CliError::new(format!("{}: {reason}", self.name))
    }

    /// Quotes a value for the script. Fails if it has several lines, each of which would be run.
    fn argument(&self, value: &str) -> Result<String, CliError> {
        if value.contains('\n') {
            return Err(self.error("cannot send a value that contains a line break"));
        }

        Ok(quote(value))
    }

    fn parse_status(&self, json: &str) -> Result<ClusterStatus, CliError> {
        serde_json::from_str(json)
            .map_err(|error| self.error(&format!("invalid status from the agent: {error}")))
    }

    /// Writes `bytes` to the script, and returns its next reply.
    async fn request(&mut self, bytes: &[u8]) -> Result<Reply, CliError> {
        self.write(bytes).await?;
        match self.read_reply().await? {
            Some(reply) => Ok(reply),
            None => Err(self.exit_error().await),
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let Some(input) = &mut self.input else {
            return Err(self.exit_error().await);
        };

        match tokio::time::timeout(STEP_TIMEOUT, input.write_all(bytes)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.exit_error().await),
            Err(_) => Err(self.timeout_error()),
        }
    }

    /// Returns the next reply, or `None` if the script has exited. Cancelling this loses no output.
    async fn read_reply(&mut self) -> Result<Option<Reply>, CliError> {
        let deadline = tokio::time::Instant::now() + STEP_TIMEOUT;
        loop {
            if let Some(reply) = take_reply(&mut self.unparsed) {
                return Ok(Some(reply));
            }

            if self.unparsed.len() > MAX_OUTPUT_BYTES {
                return Err(self.error("the host sent too much output"));
            }

            let reading = self.output.read_buf(&mut self.unparsed);
            match tokio::time::timeout_at(deadline, reading).await {
                Ok(Ok(0) | Err(_)) => return Ok(None),
                Ok(Ok(_)) => {}
                Err(_) => return Err(self.timeout_error()),
            }
        }
    }

    /// Returns the error for a script that has exited, with the last line of its error output.
    async fn exit_error(&mut self) -> CliError {
        let reason = ssh::last_line(&ssh::read_stderr(&mut self.child).await);
        self.error(reason.as_deref().unwrap_or("the connection was lost"))
    }

    fn timeout_error(&self) -> CliError {
        self.error(&format!("no response within {} s", STEP_TIMEOUT.as_secs()))
    }
}

/// Returns the command that starts a root shell, over `session` or on this machine. The shell reads
/// [`SCRIPT`] from the start of its input and runs it. The rest of the input is for the script.
fn bootstrap_command(session: Option<&Session>) -> Command {
    let bootstrap = format!(r#"eval "$(head -c {})""#, SCRIPT.len());

    match session {
        Some(session) => {
            session.command(&format!("sh -c {} {}", quote(AS_ROOT), quote(&bootstrap)))
        }
        None => {
            // In its own process group, the shell survives Ctrl-C and can undo its changes.
            let mut sh = Command::new("sh");
            sh.args(["-c", AS_ROOT, &bootstrap]).process_group(0);
            sh
        }
    }
}

/// Removes the first complete reply from `buffer`.
fn take_reply(buffer: &mut Vec<u8>) -> Option<Reply> {
    let marker = buffer
        .windows(RESULT_MARKER.len())
        .position(|window| window == RESULT_MARKER)?;
    let start = marker + RESULT_MARKER.len();
    let end = start + buffer[start..].iter().position(|byte| *byte == b'\n')?;

    let reply = Reply {
        status: ssh::printable(&buffer[start..end]),
        output: ssh::printable(&buffer[..marker]),
    };

    buffer.drain(..=end);
    Some(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_taken_only_when_complete() {
        let mut buffer = b"one\ntwo\npeer-step-result 0\n\npeer-step-result 1".to_vec();
        let first = take_reply(&mut buffer).unwrap();
        assert_eq!(
            (first.status.as_str(), first.output.as_str()),
            ("0", "one\ntwo")
        );
        assert!(take_reply(&mut buffer).is_none());
        buffer.extend(b"27\n");
        assert_eq!(take_reply(&mut buffer).unwrap().status, "127");
        assert!(buffer.is_empty());
    }
}
