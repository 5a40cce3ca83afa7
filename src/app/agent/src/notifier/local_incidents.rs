//! The file with the incidents that one node reports itself, without the leader.

use peer_model::alerts::Incident;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a step waits for the file of the local incidents.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The incidents of local alerts. The file exists only while there are some.
pub(super) struct LocalIncidents {
    path: PathBuf,
    pub(super) incidents: Vec<Incident>,
}

impl LocalIncidents {
    /// Reads the file. A damaged one counts as empty, which at worst repeats a message.
    pub(super) async fn load(path: PathBuf) -> Self {
        let incidents = Self::read(&path).await.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot read the incidents of this node");
            Vec::new()
        });
        Self { path, incidents }
    }

    async fn read(path: &Path) -> std::io::Result<Vec<Incident>> {
        match tokio::fs::read(path).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    /// Replaces the list. A failing disk is one of the alerts, so it must not block the messages.
    pub(super) async fn replace(&mut self, incidents: Vec<Incident>) {
        if incidents == self.incidents {
            return;
        }
        self.incidents = incidents;

        if let Ok(Err(error)) = tokio::time::timeout(SAVE_TIMEOUT, self.save()).await {
            tracing::debug!(%error, "cannot save the incidents of this node");
        }
    }

    async fn save(&self) -> std::io::Result<()> {
        if self.incidents.is_empty() {
            return tokio::fs::remove_file(&self.path).await;
        }
        tokio::fs::write(&self.path, serde_json::to_vec(&self.incidents)?).await
    }
}
