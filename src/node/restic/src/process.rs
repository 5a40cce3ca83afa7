//! One supervised run of restic.
//!
//! restic's standard error is a socket, which carries data in both directions. restic passes its
//! own standard streams to no child, so a shell first copies the input to descriptor 3 and the
//! socket to descriptor 4. [`SOURCE_SCRIPT`] uses both.
//!
//! restic retries a failed request to its storage for a long time. This module therefore reads its
//! messages and its I/O counters, and ends it early if the storage has failed.

mod messages;

use crate::{Error, Restic};
use messages::{MessageLog, ReadEnd};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::io;
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Starts restic without the agent's protection from the OOM killer, and at a lower priority.
const LAUNCH_SCRIPT: &str = r#"{ echo 500 >/proc/self/oom_score_adj; } 2>/dev/null
exec nice restic --no-cache --quiet "$@" 3<&0 4<&2 </dev/null"#;

/// The command of `--stdin-from-command`. It reports its start, copies the input, and succeeds only
/// if it then receives a line on the socket. The end of the input alone could be a crash.
pub const SOURCE_SCRIPT: &str = "echo peer-source-started >&4 && cat <&3 && read -r line <&4";
const SOURCE_STARTED: &str = "peer-source-started";

/// The variables that restic inherits. Others may be secret, or may select another repository.
const INHERITED_VARIABLES: [&str; 11] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

/// restic hangs if it transfers less than [`MIN_PROGRESS_BYTES`] in this time.
const STALL_TIME: Duration = Duration::from_secs(90);
const MIN_PROGRESS_BYTES: u64 = 32 * 1024;
/// The number of checks of the progress within the time of a stall.
const STALL_CHECKS: u32 = 10;
/// How long an interrupted restic may take to remove its lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the rest of the messages is awaited after the exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of an output that is kept in memory. It is enough for 100,000 snapshots.
const MAX_OUTPUT_BYTES: u64 = 128 * 1024 * 1024;

/// A running restic. Dropping it interrupts the process.
pub struct Process {
    /// The input of [`SOURCE_SCRIPT`]. Taking it closes that input.
    pub input: Option<ChildStdin>,
    pub output: ChildStdout,
    /// Writes to the socket. A line on it confirms to [`SOURCE_SCRIPT`] that the input is complete.
    pub confirmation: OwnedWriteHalf,
    /// A one-time signal that [`SOURCE_SCRIPT`] has started. Cancelling the token stops nothing.
    pub source_started: CancellationToken,
    pid: u32,
    result: mpsc::Receiver<Result<(), Error>>,
}

impl Process {
    /// Starts `restic ARGUMENTS`.
    pub fn start(restic: &Restic, arguments: &[&str]) -> Result<Self, Error> {
        let (socket, childs_socket) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let (messages, confirmation) = UnixStream::from_std(socket)?.into_split();

        let inherited = INHERITED_VARIABLES
            .into_iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut child = Command::new("/bin/sh")
            .args(["-c", LAUNCH_SCRIPT, "restic"])
            .args(arguments)
            .env_clear()
            .envs(inherited)
            .envs(&restic.access.env)
            .env("RESTIC_REPOSITORY", &restic.access.url)
            .env("RESTIC_PASSWORD", &restic.access.password)
            // The days of the retention must not depend on the node.
            .env("TZ", "UTC")
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(OwnedFd::from(childs_socket))
            .spawn()?;

        let (report, result) = mpsc::channel(1);
        let process = Self {
            input: child.stdin.take(),
            output: child
                .stdout
                .take()
                .ok_or_else(|| io::Error::other("it has no output"))?,
            confirmation,
            source_started: CancellationToken::new(),
            pid: child.id().unwrap_or_default(),
            result,
        };

        let log = MessageLog::new(
            restic,
            messages,
            process.pid,
            process.source_started.clone(),
        );
        tokio::spawn(supervise(child, log, report));
        Ok(process)
    }

    /// Waits for the end of the process. It is safe to cancel, and succeeds at most once.
    pub async fn wait(&mut self) -> Result<(), Error> {
        let result = self.result.recv().await;
        result.unwrap_or_else(|| Err(io::Error::other("it has ended").into()))
    }

    /// Waits for the end of a process that should still be running, and returns the reason.
    pub async fn failure(&mut self) -> Error {
        match self.wait().await {
            Ok(()) => Error::Failed("it ended before its input".to_owned()),
            Err(error) => error,
        }
    }

    /// Like [`Self::failure`], but also ends if the process hangs. A slow upload does not hang.
    pub async fn failure_or_stall(&mut self) -> Error {
        let stall = self.stall();
        tokio::select! {
            error = self.failure() => error,
            error = stall => error,
        }
    }

    /// Returns a future that ends once the process hangs. Poll it only while waiting for restic.
    pub fn stall(&self) -> impl Future<Output = Error> + use<> {
        let pid = self.pid;

        async move {
            wait_for_stall(pid, STALL_TIME).await;
            Error::Storage(format!("no data has moved for {} s", STALL_TIME.as_secs()))
        }
    }

    /// Waits for success, and returns the standard output.
    pub async fn output(mut self) -> Result<Vec<u8>, Error> {
        let mut output = Vec::new();
        let mut limited = (&mut self.output).take(MAX_OUTPUT_BYTES);
        limited.read_to_end(&mut output).await?;
        if limited.limit() == 0 {
            return Err(Error::Failed("its output is too large".to_owned()));
        }

        self.wait().await?;
        Ok(output)
    }
}

/// Returns once a process has read and written almost nothing for `stall_time`.
async fn wait_for_stall(pid: u32, stall_time: Duration) {
    let mut progress_bytes = transferred_bytes(pid).await.unwrap_or(0);
    let mut progress_time = Instant::now();

    while progress_time.elapsed() < stall_time {
        tokio::time::sleep(stall_time / STALL_CHECKS).await;

        // Without the counters, only the timeout of the backup applies.
        let Some(bytes) = transferred_bytes(pid).await else {
            return std::future::pending().await;
        };
        if bytes >= progress_bytes + MIN_PROGRESS_BYTES {
            progress_bytes = bytes;
            progress_time = Instant::now();
        }
    }
}

/// Returns the sum of `rchar` and `wchar`, the first two counters of a process.
async fn transferred_bytes(pid: u32) -> Option<u64> {
    let counters = tokio::fs::read_to_string(format!("/proc/{pid}/io"))
        .await
        .ok()?;
    let lines = counters.lines().take(2);
    lines
        .map(|line| line.split_once(": ")?.1.parse::<u64>().ok())
        .sum()
}

/// Reports the result of `child`. Ends it if its storage has failed, or if `report` is closed.
async fn supervise(mut child: Child, mut log: MessageLog, report: mpsc::Sender<Result<(), Error>>) {
    let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) else {
        return;
    };

    let run_end = tokio::select! {
        exit = child.wait() => RunEnd::Exited(exit),
        ReadEnd::StorageFailed = log.read() => RunEnd::MustStop,
        () = report.closed() => RunEnd::MustStop,
    };

    // Below, a report fails only if it is not needed, and a signal only if the process has ended.
    match run_end {
        RunEnd::MustStop => {
            let message = log.take_latest();
            let _ = report.try_send(Err(Error::Storage(message)));

            // An interrupt lets restic remove its lock.
            let _ = kill_process(pid, Signal::INT);
            let _ = timeout(STOP_TIMEOUT, child.wait()).await;
            let _ = kill_process_group(pid, Signal::KILL);
        }
        RunEnd::Exited(exit) => {
            // A killed restic leaves its children behind, such as ssh.
            let _ = kill_process_group(pid, Signal::KILL);
            let _ = timeout(DRAIN_TIMEOUT, log.read()).await;
            let _ = report.try_send(
                exit.map_err(Error::from)
                    .and_then(|status| log.interpret(status)),
            );
        }
    }
}

/// Why [`supervise`] stops waiting for restic.
enum RunEnd {
    /// The process has exited.
    Exited(io::Result<ExitStatus>),
    /// The process still runs, but its storage has failed or its [`Process`] was dropped.
    MustStop,
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::backups::RepositoryAccess;

    const RETRY: &str = "echo 'Save(<data/a>) returned error, retrying after 1s: reset' >&2";
    const UPLOAD: &str = "head -c 100000 /dev/zero >/dev/null; sleep 0.05";

    /// Runs a shell script in the place of restic, with a patience of a second.
    async fn run(script: &str) -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("restic");
        std::fs::write(dir.path().join("script"), format!("#!/bin/sh\n{script}")).unwrap();

        // Another test's child could inherit a descriptor of this process, and keep the file busy.
        let mut install = Command::new("install");
        install.arg(dir.path().join("script")).arg(program);
        assert!(install.status().await.unwrap().success());

        let path = format!("{}:/usr/bin:/bin", dir.path().display());
        let restic = Restic {
            access: RepositoryAccess {
                url: "/repository".to_owned(),
                password: "password".to_owned(),
                env: [("PATH".to_owned(), path)].into(),
            },
            patience: Duration::from_secs(1),
        };
        Process::start(&restic, &[])?.wait().await
    }

    #[tokio::test]
    async fn slow_upload_after_one_retry_succeeds() {
        let script = format!("{RETRY}; for i in $(seq 40); do {UPLOAD}; done");

        run(&script).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn retry_that_stalls_or_keeps_failing_ends_the_process() {
        for script in [
            format!("{RETRY}; exec sleep 30"),
            format!("for i in $(seq 600); do {RETRY}; {UPLOAD}; done"),
        ] {
            let error = run(&script).await.unwrap_err();

            assert!(error.to_string().ends_with("failed: reset"), "{error}");
        }
    }
}
