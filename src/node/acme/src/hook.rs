//! The DNS hook: the operator's program that publishes the TXT record of a DNS-01 challenge.
//!
//! It runs as `PATH present|cleanup FQDN VALUE`, with the agent's user and environment.
//!
//! `present` must exit with 0 once the record is visible. The value can start with `-`, and a
//! resumed order presents the same value again. `cleanup` follows every `present`, also a failed or
//! interrupted one, unless the agent crashes.

use crate::error::Error;
use peer_model::https::host::HostName;
use peer_model::masking::Masker;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStderr, Command};
use tokio_util::sync::CancellationToken;

/// How long `present` may take. It returns only when the record is visible.
const PRESENT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long `cleanup` may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the output is read after the exit. A background process may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the end of the hook's standard error an error quotes.
const QUOTED_CHARS: usize = 300;
/// How much of it is kept until then. It must be masked before it is shortened.
const MAX_STDERR_BYTES: usize = 64 * 1024;

/// A failed run of the hook.
#[derive(Debug, thiserror::Error)]
#[error("the DNS hook `{command}` {outcome}{}", quote(.stderr))]
pub struct HookError {
    /// The path and the action.
    command: String,
    outcome: Outcome,
    /// The end of the standard error, without secrets.
    stderr: String,
}

#[derive(Debug, thiserror::Error)]
enum Outcome {
    #[error("cannot run on the leader: {0}: install it on every full node")]
    NotRun(io::Error),
    #[error("has failed ({0})")]
    Failed(ExitStatus),
    #[error("did not finish within {} s", .0.as_secs())]
    TimedOut(Duration),
}

/// Returns the masker for the agent's environment, which may have the DNS provider's credentials.
fn environment_masker() -> Masker {
    let variables = std::env::vars_os();
    Masker::of_environment(
        variables.map(|(name, value)| format!("{}={}", name.display(), value.display())),
    )
}

fn quote(stderr: &str) -> String {
    let words: Vec<&str> = stderr.split_whitespace().collect();
    if words.is_empty() {
        return String::new();
    }

    format!(": {}", words.join(" "))
}

/// The TXT record of one challenge.
pub struct DnsRecord {
    hook: String,
    /// The record's name, with a trailing dot.
    name: String,
    value: String,
}

impl DnsRecord {
    /// Returns the record that proves control of `host`.
    pub fn new(hook: &str, host: &HostName, value: String) -> Self {
        let domain = host.as_str().trim_start_matches("*.");
        Self {
            hook: hook.to_owned(),
            name: format!("_acme-challenge.{domain}."),
            value,
        }
    }

    /// Publishes the record. Even after an error, it may exist.
    pub async fn present(&self, cancel: &CancellationToken) -> Result<(), Error> {
        let run = self.run("present", PRESENT_TIMEOUT);
        match cancel.run_until_cancelled(run).await {
            Some(result) => result.map_err(Error::Hook),
            None => Err(Error::Cancelled),
        }
    }

    /// Removes the record. A failure is only logged, because a stale record prevents no order.
    pub async fn clean_up(&self) {
        if let Err(error) = self.run("cleanup", CLEANUP_TIMEOUT).await {
            tracing::warn!(record = %self.name, %error, "a TXT record may be left: delete it");
        }
    }

    async fn run(&self, action: &str, timeout: Duration) -> Result<(), HookError> {
        let mut stderr = Vec::new();
        let execution = self.execute(action, &mut stderr);
        let outcome = match tokio::time::timeout(timeout, execution).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => Outcome::Failed(status),
            Ok(Err(error)) => Outcome::NotRun(error),
            Err(_) => Outcome::TimedOut(timeout),
        };

        Err(HookError {
            command: format!("{} {action}", self.hook),
            outcome,
            stderr: environment_masker().quote_end(&stderr, QUOTED_CHARS),
        })
    }

    /// Runs the hook until it exits. Dropping the future kills it.
    async fn execute(&self, action: &str, stderr: &mut Vec<u8>) -> io::Result<ExitStatus> {
        let child = Command::new(&self.hook)
            .args([action, self.name.as_str(), self.value.as_str()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let mut group = ProcessGroup { leader: child };

        let mut reading = pin!(read_tail(group.leader.stderr.take(), stderr));
        let status = tokio::select! {
            status = group.leader.wait() => Some(status),
            () = &mut reading => None,
        };
        let Some(status) = status else {
            // The hook has closed its standard error before its exit.
            return group.leader.wait().await;
        };

        // The output only adds detail to the status.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, reading).await;
        status
    }
}

/// Kills an unfinished hook with its children, which could otherwise publish the record after the
/// cleanup.
struct ProcessGroup {
    leader: Child,
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let id = self.leader.id().and_then(|id| i32::try_from(id).ok());
        if let Some(pid) = id.and_then(Pid::from_raw) {
            // The hook may have exited in the meantime.
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// Reads a pipe to its end, and keeps the last [`MAX_STDERR_BYTES`] in `tail`.
async fn read_tail(pipe: Option<ChildStderr>, tail: &mut Vec<u8>) {
    let Some(mut pipe) = pipe else {
        return;
    };

    let mut buffer = vec![0; 4096];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..length]);
        let excess = tail.len().saturating_sub(MAX_STDERR_BYTES);
        tail.drain(..excess);
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use tempfile::TempDir;

    /// A shell script that logs its arguments before it runs a test's commands.
    pub struct Script {
        pub path: String,
        _dir: TempDir,
    }

    impl Script {
        pub fn new(commands: &str) -> Self {
            let dir = TempDir::new().unwrap();
            let path = format!("{}/hook", dir.path().display());

            let text = format!("#!/bin/sh\necho \"$@\" >>\"$0.log\"\n{commands}\n");
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
            Self { path, _dir: dir }
        }

        pub fn log(&self) -> String {
            std::fs::read_to_string(format!("{}.log", self.path)).unwrap()
        }
    }

    fn record(hook: &str) -> DnsRecord {
        let host = HostName::parse("*.example.com").unwrap();
        DnsRecord::new(hook, &host, "-value".to_owned())
    }

    async fn present_error(hook: &str) -> String {
        let result = record(hook).present(&CancellationToken::new()).await;
        result.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn hook_receives_action_name_and_value() {
        let script = Script::new("");
        let record = record(&script.path);

        record.present(&CancellationToken::new()).await.unwrap();
        record.clean_up().await;

        assert_eq!(
            script.log(),
            "present _acme-challenge.example.com. -value\n\
             cleanup _acme-challenge.example.com. -value\n"
        );
    }

    #[tokio::test]
    async fn failed_hook_reports_end_of_long_output() {
        let script = Script::new("seq 100000 >&2; echo 'zone not found' >&2; exit 3");
        let error = present_error(&script.path).await;

        assert!(error.contains("has failed (exit status: 3)"), "{error}");
        assert!(error.ends_with("100000 zone not found"), "{error}");
        assert!(error.len() < script.path.len() + 2 * QUOTED_CHARS);
    }

    #[tokio::test]
    async fn failed_hook_reports_no_value_of_environment() {
        let script = Script::new("echo \"$PATH https://ann:swordfish@dns.test\" >&2; exit 1");
        let error = present_error(&script.path).await;

        assert!(error.ends_with(": *** https://ann:***@dns.test"), "{error}");
    }

    #[tokio::test]
    async fn missing_hook_reports_where_to_install_it() {
        let error = present_error("/nonexistent/hook").await;
        assert!(error.ends_with("install it on every full node"), "{error}");
    }

    #[tokio::test]
    async fn hanging_hook_times_out() {
        let script = Script::new("sleep 600");
        let record = record(&script.path);

        let result = record.run("present", Duration::from_millis(20)).await;
        assert!(matches!(result.unwrap_err().outcome, Outcome::TimedOut(_)));
    }
}
