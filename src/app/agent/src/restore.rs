//! Creation of a cluster from a backup (`--restore`).
//!
//! The backup's plaintext stays in memory until the core has sealed it, and the core writes all of
//! it atomically. The data directory only gets a marker with the path of the backup. A service
//! manager can therefore repeat the flag after the file is gone, and an interrupted restore never
//! starts as an empty cluster.

use crate::StartError;
use parking_lot::Mutex;
use peer_core::io::FirstBoot;
use peer_identity::DataDir;
use peer_identity::data_dir::{BOOTSTRAP, RESTORED_FROM};
use peer_model::cluster_backup::Backup;
use peer_model::ids::ClusterId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::networks::NetworkSettingsChange;
use peer_model::record::{Key, Value};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A validated backup that the first start will restore.
#[derive(Clone)]
pub struct Restore {
    path: PathBuf,
    cluster: ClusterId,
    summary: String,
    /// The plaintext records. They are moved out, because the configuration outlives the start.
    values: Arc<Mutex<Vec<(Key, Value)>>>,
}

impl std::fmt::Debug for Restore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Restore({})", self.path.display())
    }
}

impl Restore {
    /// Returns true if a start must read the backup in `path`, and false if the node in `data_dir`
    /// was already restored from it. Changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if `data_dir` belongs to any other node.
    pub fn is_needed(path: &Path, data_dir: &Path, is_member: bool) -> Result<bool, StartError> {
        if !is_member {
            return Ok(true);
        }

        let restored_from = std::fs::read(data_dir.join(RESTORED_FROM)).ok();
        if restored_from.as_deref() == Some(path.as_os_str().as_bytes()) {
            // The bootstrap file exists until the restored state is durable.
            return Ok(data_dir.join(BOOTSTRAP).exists());
        }

        Err(StartError {
            reason: format!(
                "--restore {}: {} already belongs to a node",
                path.display(),
                data_dir.display()
            ),
            hint: "a restore creates a new cluster: use an empty --data-dir, or omit --restore to \
                   start that node",
        })
    }

    /// Validates the `backup` from the file `path`. `network` overrides its network settings.
    pub fn new(
        path: PathBuf,
        mut backup: Backup,
        network: &NetworkSettingsChange,
    ) -> anyhow::Result<Self> {
        let error = |reason: String, hint| StartError {
            reason: format!("--restore {}: {reason}", path.display()),
            hint,
        };

        // New revisions must get later timestamps than the restored ones.
        let now = peer_io_util::clock::wall();
        let ahead_ms = backup.created.0.saturating_sub(now.0);
        if ahead_ms > MAX_CLOCK_DRIFT.as_millis() as u64 {
            let reason = format!(
                "the backup is from the future ({})",
                backup.created.rfc3339()
            );
            return Err(error(reason, "correct this machine's clock").into());
        }

        backup.network_settings = network.apply_to(backup.network_settings)?;
        let cluster = backup.cluster;
        let mut summary = format!("{} from {}", backup.summary(), backup.created.rfc3339());
        for saved in backup.stacks.iter().filter(|it| it.stack.expires.is_some()) {
            summary.push_str(&format!("; preview {} no longer expires", saved.stack.name));
        }
        if backup.had_autolock {
            summary.push_str("; autolock is off until: peer cluster settings --autolock on");
        }

        let values = peer_core::restored_values(backup)
            .map_err(|e| error(e.to_string(), "use another backup"))?;

        Ok(Self {
            path,
            cluster,
            summary,
            values: Arc::new(Mutex::new(values)),
        })
    }
}

/// Writes or removes the marker before a new identity is saved. Returns the backup's cluster id.
pub(super) fn begin(restore: Option<&Restore>, dir: &DataDir) -> anyhow::Result<Option<ClusterId>> {
    match restore {
        Some(restore) => dir.write_private(RESTORED_FROM, restore.path.as_os_str().as_bytes())?,
        None => dir.remove_private(RESTORED_FROM)?,
    }
    Ok(restore.map(|restore| restore.cluster))
}

/// Adds the backup's records to a first start, if it began as a restore of `cluster`.
pub(super) fn add_records(
    restore: Option<&Restore>,
    dir: &DataDir,
    cluster: ClusterId,
    first_boot: &mut FirstBoot,
) -> anyhow::Result<()> {
    let Some(path) = dir.read_private(RESTORED_FROM)? else {
        return Ok(());
    };

    let Some(restore) = restore.filter(|restore| restore.cluster == cluster) else {
        return Err(StartError {
            reason: format!(
                "the restore from {} was interrupted",
                String::from_utf8_lossy(&path)
            ),
            hint: "repeat the start with --restore and the same backup, or use an empty --data-dir",
        }
        .into());
    };

    let mut values = restore.values.lock();
    first_boot.initial_values.append(&mut values);
    tracing::info!("restoring {}", restore.summary);
    if first_boot
        .initial_values
        .iter()
        .any(|(key, _)| matches!(key, Key::Repository(_)))
    {
        tracing::info!("once the other nodes have joined, run: peer volume restore --all");
    }
    Ok(())
}
