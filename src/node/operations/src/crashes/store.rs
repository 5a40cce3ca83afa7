//! The files of a node's crashes: one JSON file for each, named `SERVICE-TASK-ATTEMPT.json`. The
//! latest kill that an attempt has survived has the suffix `-survived`.

use super::{MAX_PER_NODE, MAX_PER_REVISION, MAX_PER_SERVICE, RETENTION};
use peer_core::view::CrashedAttempt;
use peer_model::ids::PublicId;
use peer_model::time::WallTime;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use tokio::fs;
use tokio::io::AsyncWriteExt;

/// The content of one file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct CrashRecord {
    pub attempt: CrashedAttempt,
    pub lines: Vec<String>,
}

/// The directory. Only the recorder writes to it.
#[derive(Clone)]
pub(super) struct CrashStore {
    directory: PathBuf,
}

impl CrashStore {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the crashes of a service, in any order.
    pub async fn read(&self, service: PublicId) -> io::Result<Vec<CrashRecord>> {
        self.read_files(format!("{service}-")).await
    }

    /// Returns all crashes, in any order.
    pub async fn read_all(&self) -> io::Result<Vec<CrashRecord>> {
        self.read_files(String::new()).await
    }

    async fn read_files(&self, prefix: String) -> io::Result<Vec<CrashRecord>> {
        let mut entries = match fs::read_dir(&self.directory).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut records = Vec::new();
        while let Some(entry) = entries.next_entry().await? {
            if !entry.file_name().to_string_lossy().starts_with(&prefix) {
                continue;
            }

            // The recorder may have just deleted the file, and a power cut may have damaged it.
            let bytes = fs::read(entry.path()).await.unwrap_or_default();
            records.extend(serde_json::from_slice(&bytes).ok());
        }
        Ok(records)
    }

    /// Stores a crash. Only the agent's user can read it.
    pub async fn write(&self, record: &CrashRecord) -> io::Result<()> {
        let mut directory = fs::DirBuilder::new();
        directory
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .await?;

        let temporary = self.directory.join("next");
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&temporary).await?;
        file.write_all(&serde_json::to_vec(record)?).await?;
        file.flush().await?;
        file.sync_all().await?;

        fs::rename(temporary, self.path(&record.attempt)).await
    }

    pub async fn delete(&self, crash: &CrashedAttempt) -> io::Result<()> {
        fs::remove_file(self.path(crash)).await
    }

    fn path(&self, crash: &CrashedAttempt) -> PathBuf {
        let suffix = if crash.has_survived { "-survived" } else { "" };
        let name = format!(
            "{}-{}-{}{suffix}.json",
            crash.service, crash.task, crash.attempt
        );
        self.directory.join(name)
    }
}

/// Removes the crashes that are too old or too many from `crashes`, and returns them. The newest
/// ones stay.
pub(super) fn take_excess(crashes: &mut Vec<CrashedAttempt>, now: WallTime) -> Vec<CrashedAttempt> {
    crashes.sort_by_key(|crash| Reverse(crash.time));

    let mut of_revision = BTreeMap::<_, usize>::new();
    let mut of_service = BTreeMap::<_, usize>::new();
    let mut excess = Vec::new();
    for crash in std::mem::take(crashes) {
        let revision_count = of_revision
            .entry((crash.service, crash.revision))
            .or_default();
        let service_count = of_service.entry(crash.service).or_default();
        let has_room = *revision_count < MAX_PER_REVISION
            && *service_count < MAX_PER_SERVICE
            && crashes.len() < MAX_PER_NODE;

        if has_room && now.since(crash.time) <= RETENTION {
            *revision_count += 1;
            *service_count += 1;
            crashes.push(crash);
        } else {
            excess.push(crash);
        }
    }
    excess
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::TaskId;

    const NOW: WallTime = WallTime(1_000_000_000_000);
    const HOUR_MS: u64 = 3_600_000;

    fn crash(service: u128, revision: u16, age_ms: u64) -> CrashedAttempt {
        CrashedAttempt {
            service: PublicId::from_u128(service),
            service_name: "web".to_owned(),
            task: TaskId::from_u128(2),
            task_name: "web.1".to_owned(),
            attempt: 3,
            revision,
            image: "web:1".to_owned(),
            memory_limit: 1024,
            time: WallTime(NOW.0 - age_ms),
            error: "task: non-zero exit (1)".to_owned(),
            exit_code: Some(1),
            has_survived: false,
            end_reason: None,
        }
    }

    #[test]
    fn crash_loop_keeps_crash_of_earlier_revision_for_a_week() {
        let earlier = crash(1, 2, 167 * HOUR_MS);
        let mut crashes = vec![crash(1, 1, 169 * HOUR_MS), earlier.clone()];
        crashes.extend((0..100).map(|age| crash(1, 3, age)));

        take_excess(&mut crashes, NOW);

        let mut expected = Vec::from_iter((0..5).map(|age| crash(1, 3, age)));
        expected.push(earlier);
        assert_eq!(crashes, expected);
    }

    #[test]
    fn crashes_are_bounded_for_each_service_and_node() {
        let mut crashes = Vec::from_iter((0..100).map(|revision| crash(1, revision, 0)));
        assert_eq!(take_excess(&mut crashes, NOW).len(), 50);

        crashes.extend((2..2_000).map(|service| crash(service, 1, 1)));
        take_excess(&mut crashes, NOW);
        assert_eq!(crashes.len(), 1_000);
    }

    #[tokio::test]
    async fn stored_crash_opens_beside_damaged_file() {
        let directory = tempfile::tempdir().unwrap();
        let attempt = crash(1, 4, 0);
        let stored = format!(
            r#"{{"attempt":{{"service":"{}","service_name":"web","task":"{}","task_name":"web.1",
            "attempt":3,"revision":4,"image":"web:1","memory_limit":1024,"time":1000000000000,
            "error":"task: non-zero exit (1)","exit_code":1}},"lines":["bye"]}}"#,
            attempt.service, attempt.task
        );
        let store = CrashStore::new(directory.path().to_owned());
        std::fs::write(store.path(&attempt), stored).unwrap();
        std::fs::write(directory.path().join(format!("{}-x", attempt.service)), "{").unwrap();

        let records = store.read(attempt.service).await.unwrap();

        let lines = vec!["bye".to_owned()];
        assert_eq!(records, [CrashRecord { attempt, lines }]);
        assert_eq!(store.read(PublicId::from_u128(2)).await.unwrap(), []);
    }
}
