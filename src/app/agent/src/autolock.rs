//! Autolock: keeps the node's key file encrypted with the cluster's unlock key, and obtains that
//! key when a locked node starts.
//!
//! The file changes only when the record explicitly holds another key or turns autolock off. A node
//! that cannot read the record keeps the file as it is.
//!
//! The *unlock key* encrypts the *key file*, which has the node's own keys. The *record* is the
//! cluster's replicated autolock setting. A node is *locked* until it has the unlock key.

use super::{AgentConfig, StartError};
use anyhow::{Context, ensure};
use peer_api::{StandbyCommand, StandbyRequest};
use peer_core::{Autolock, Core};
use peer_crypto::UnlockKey;
use peer_identity::DataDir;
use peer_model::ids::NodeId;
use std::io::Read;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

/// How long a key source may take.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a failed key source is tried again. It may depend on a network that is not up.
const SOURCE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How much of a key source's output is read.
const MAX_SOURCE_BYTES: u64 = 4_096;

/// The autolock options of one start. They are never saved.
#[derive(Debug, Clone, Default)]
pub struct AutolockOptions {
    /// Whether a cluster that this node creates has autolock on.
    pub for_new_cluster: bool,
    /// Where a locked node gets the unlock key without an operator.
    pub source: Option<KeySource>,
    /// The key of a locked data directory, once it is known.
    pub key: Option<UnlockKey>,
}

/// A source of the cluster's unlock key.
#[derive(Debug, Clone)]
pub enum KeySource {
    /// A file that contains the key.
    File(PathBuf),
    /// A shell command that prints the key.
    Command(String),
}

impl KeySource {
    fn flag(&self) -> &'static str {
        match self {
            Self::File(_) => "--unlock-key-file",
            Self::Command(_) => "--unlock-command",
        }
    }

    async fn read(&self) -> anyhow::Result<UnlockKey> {
        let mut text = String::new();
        match self {
            Self::File(path) => {
                let file = std::fs::File::open(path)
                    .with_context(|| format!("cannot open {}", path.display()))?;
                file.take(MAX_SOURCE_BYTES).read_to_string(&mut text)?;
            }
            Self::Command(line) => text = run_command(line).await?,
        }

        Ok(UnlockKey::parse(&text)?)
    }

    /// Reads a key once, and unlocks `dir` with it.
    async fn try_unlock(&self, dir: &DataDir) -> anyhow::Result<UnlockKey> {
        let read = tokio::time::timeout(SOURCE_TIMEOUT, self.read()).await;
        let key = read.context("no key was returned")??;

        dir.unlock(key.clone())?;
        Ok(key)
    }

    /// Retries until the source returns the key of `dir`.
    async fn wait_for_key(&self, dir: &DataDir) -> UnlockKey {
        let mut last_error = String::new();
        loop {
            let error = match self.try_unlock(dir).await {
                Ok(key) => return key,
                Err(error) => format!("{error:#}"),
            };

            if error != last_error {
                tracing::error!(
                    "{}: {error}; this node stays locked and keeps trying",
                    self.flag()
                );
                last_error = error;
            }

            tokio::time::sleep(SOURCE_RETRY_INTERVAL).await;
        }
    }
}

/// Runs a shell command and returns the start of its output.
async fn run_command(line: &str) -> anyhow::Result<String> {
    let mut child = tokio::process::Command::new("/bin/sh")
        .args(["-c", line])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    let mut text = String::new();
    let stdout = child.stdout.take().context("the command has no output")?;
    stdout
        .take(MAX_SOURCE_BYTES)
        .read_to_string(&mut text)
        .await?;

    let status = child.wait().await?;
    ensure!(status.success(), "the command failed ({status})");
    Ok(text)
}

/// The key of a locked data directory, and the client that waits for the agent to start.
pub(super) struct Unlocked {
    pub key: UnlockKey,
    pub reply: Option<oneshot::Sender<anyhow::Result<NodeId>>>,
}

/// Waits until a client or the key source supplies the key of `dir`. Returns `None` if a client
/// stops the agent. Changes nothing on the machine.
pub(super) async fn wait_for_key(
    dir: &DataDir,
    source: Option<&KeySource>,
    requests: &mut mpsc::Receiver<StandbyRequest>,
) -> Option<Unlocked> {
    tokio::select! {
        unlocked = wait_for_source(dir, source) => Some(unlocked),
        unlocked = wait_for_client(dir, requests) => unlocked,
    }
}

/// Waits until `source` supplies the key of `dir`. Never returns if there is no source.
async fn wait_for_source(dir: &DataDir, source: Option<&KeySource>) -> Unlocked {
    let Some(source) = source else {
        tracing::warn!("this node is locked: run `peer unlock` on it; its containers keep running");
        return std::future::pending().await;
    };

    Unlocked {
        key: source.wait_for_key(dir).await,
        reply: None,
    }
}

/// Waits until a client supplies the key of `dir`. Returns `None` if a client stops the agent.
async fn wait_for_client(
    dir: &DataDir,
    requests: &mut mpsc::Receiver<StandbyRequest>,
) -> Option<Unlocked> {
    loop {
        // Sending a reply fails only if the client has disconnected.
        let StandbyRequest { command, reply } = requests.recv().await?;

        match command {
            StandbyCommand::Unlock(key) => match dir.unlock(key.clone()) {
                Ok(()) => {
                    return Some(Unlocked {
                        key,
                        reply: Some(reply),
                    });
                }
                Err(peer_identity::DataDirError::Unlock(error)) => {
                    tracing::warn!("{error}");
                    let _ = reply.send(Err(error.into()));
                }
                Err(error) => {
                    let _ = reply.send(Err(error.into()));
                }
            },
            StandbyCommand::Stop => {
                // The reply's type requires a node id. A stop has none, so 0 is a placeholder.
                let _ = reply.send(Ok(NodeId::from_u128(0)));
                return None;
            }
            // Dropping `reply` gives the client the error that this node is already a member.
            StandbyCommand::InitOrJoin(_) => {}
        }
    }
}

/// Fails if the key file is inside the data directory, where it would protect nothing.
pub(super) fn check_source(config: &AgentConfig) -> Result<(), StartError> {
    match &config.autolock.source {
        Some(KeySource::File(path)) if path.starts_with(&config.data_dir) => Err(StartError {
            reason: format!(
                "--unlock-key-file {}: the file is in the data directory",
                path.display()
            ),
            hint: "keep the key on another device or in memory, so that a copy of the disk does \
                   not contain it",
        }),
        _ => Ok(()),
    }
}

/// Applies the cluster's autolock setting to the node's key file.
#[derive(Default)]
pub(super) struct KeyFileUpdater {
    /// The core's change count at the last check.
    change_count: Option<u64>,
    /// The setting that was last applied or attempted.
    setting: Autolock,
    /// The reason why the last attempt failed.
    failure: Option<String>,
}

impl KeyFileUpdater {
    /// Rewrites the file if the setting has changed. Call this before the core's replies are sent.
    pub fn follow(&mut self, core: &Core, dir: &DataDir) {
        let change_count = Some(core.change_count());
        if self.change_count == change_count {
            return;
        }
        self.change_count = change_count;

        let setting = core.query().autolock();
        if setting != self.setting {
            self.setting = setting;
            self.apply(dir);
        }
    }

    /// Repeats a failed attempt. Returns a warning if it fails again.
    pub fn retry(&mut self, dir: &DataDir) -> Option<String> {
        if self.failure.is_some() {
            self.apply(dir);
        }
        self.failure.clone()
    }

    fn apply(&mut self, dir: &DataDir) {
        let result = match &self.setting {
            Autolock::On(Some(key)) => dir.set_unlock_key(Some(key.clone())),
            Autolock::Off => dir.set_unlock_key(None),
            // The unlock key or the record is not known here, so the file stays as it is.
            Autolock::On(None) | Autolock::Unset => Ok(()),
        };

        self.failure = result.err().map(|error| {
            format!(
                "cannot apply the autolock setting, so the node's keys keep their previous \
                 protection: {error}"
            )
        });
    }
}
