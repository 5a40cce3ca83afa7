//! Durable key-value storage in one redb file. Keys and values are opaque to this crate.
//!
//! One writer thread performs group commit: the queued requests share one transaction and one
//! fsync, and are then reported in order. A failed commit fails every request in it. Later requests
//! also fail until the caller retries the failed writes, so the disk always holds a prefix of the
//! requested writes.
//!
//! A file that is corrupt, belongs to another program or has another version is rejected
//! unmodified. It is first opened, checked and read through an in-memory copy-on-write view, which
//! `overlay` implements.
//!
//! `writer` is the thread, and `file` creates and checks the file.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod crash;
mod file;
mod overlay;
mod writer;

use file::{create, exists, open_file, rebuild, verify_and_read};
use peer_model::ids::PersistId;
use redb::Database;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use writer::Writer;

/// The version of the file format, which includes the keys and values that the core stores.
const VERSION: u32 = 7;

/// All stored keys and their values.
pub type Contents = BTreeMap<Vec<u8>, Vec<u8>>;
/// A batch of writes: `Some` sets a key and `None` deletes it.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The outcome of a write request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskEvent {
    /// The writes are durable.
    Done(PersistId),
    /// The writes are not known to be durable. They may still have reached the disk.
    Failed {
        /// The request that failed.
        id: PersistId,
        /// The cause of the failure.
        reason: String,
    },
}

/// An error from opening the state file.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// An I/O operation failed.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file being accessed.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The file is damaged or is not a state file. It was not modified.
    #[error("{}: {reason}; it was not modified", path.display())]
    Corrupt {
        /// The state file.
        path: PathBuf,
        /// The problem that was detected.
        reason: String,
    },
    /// The file was written in a newer format. It was not modified.
    #[error(
        "{} has version {found}, but this build reads only version {VERSION}: upgrade peer on \
         this node",
        path.display()
    )]
    NewerVersion {
        /// The state file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// The file was written in an older format, which cannot be converted. It was not modified.
    #[error(
        "{} has the older version {found}, but this build reads only version {VERSION}: run the \
         peer release that wrote it, or start with a fresh data directory",
        path.display()
    )]
    OlderVersion {
        /// The state file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// Another process has the file open.
    #[error("{} is open in another process", path.display())]
    Busy {
        /// The state file.
        path: PathBuf,
    },
}

impl DiskError {
    fn io(path: &Path, error: io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            error,
        }
    }

    fn corrupt(path: &Path, reason: impl ToString) -> Self {
        Self::Corrupt {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// The only handle to the writer thread. Dropping it waits for the queued writes.
#[derive(Debug)]
pub struct Disk {
    queue: Option<mpsc::Sender<Job>>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Job {
    id: PersistId,
    writes: Writes,
    /// Whether this job repeats the failed writes and all writes requested since.
    is_retry: bool,
}

impl Disk {
    /// Opens or creates the file and returns its contents.
    ///
    /// `report` is called on the writer thread, in request order. It must not wait for the thread
    /// that drops the `Disk`.
    pub fn open(
        path: impl AsRef<Path>,
        report: impl FnMut(DiskEvent) + Send + 'static,
    ) -> Result<(Self, Contents), DiskError> {
        let path = path.as_ref().to_owned();
        if !exists(&path)? {
            create(&path, &Contents::new())?;
        }

        let contents = verify_and_read(&path)?;
        let database = open_file(&path)?;

        let reopen = Box::new(move |mode| match mode {
            ReopenMode::SameFile => open_file(&path),
            ReopenMode::Rebuild => rebuild(&path),
        });
        let disk = Self::start(database, reopen, report)?;
        Ok((disk, contents))
    }

    /// Queues a batch of writes without blocking. Requests complete in submission order.
    pub fn persist(&self, id: PersistId, writes: Writes) {
        self.enqueue(Job {
            id,
            writes,
            is_retry: false,
        });
    }

    /// Queues a retry after a failure. `writes` must include everything requested since, and
    /// including, the first failed write.
    pub fn retry_persist(&self, id: PersistId, writes: Writes) {
        self.enqueue(Job {
            id,
            writes,
            is_retry: true,
        });
    }

    fn enqueue(&self, job: Job) {
        if let Some(queue) = &self.queue {
            // The writer thread outlives its queue, so this cannot fail.
            let _ = queue.send(job);
        }
    }

    /// Starts the writer thread.
    fn start(
        database: Database,
        reopen: Opener,
        report: impl FnMut(DiskEvent) + Send + 'static,
    ) -> Result<Self, DiskError> {
        let (queue, jobs) = mpsc::channel();
        let mut writer = Writer::new(database, reopen);

        let writer = std::thread::Builder::new()
            .name("peer-disk".to_owned())
            .spawn(move || writer.run(&jobs, report))
            .map_err(|error| DiskError::io(Path::new("the disk writer thread"), error))?;

        Ok(Self {
            queue: Some(queue),
            writer: Some(writer),
        })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The writer thread exits once its queue is closed and empty.
        drop(self.queue.take());

        if let Some(writer) = self.writer.take() {
            // A panic of the writer thread has already been printed to stderr.
            let _ = writer.join();
        }
    }
}

/// How to reopen the database after a failed commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReopenMode {
    /// Open the same file. After an out-of-space error, it still holds the last successful commit.
    SameFile,
    /// Copy everything to a new file. After a failed fsync, the kernel marks unwritten pages as
    /// clean, so reads may return data that a power loss would destroy.
    Rebuild,
}

/// Opens the database again after a failed commit.
type Opener = Box<dyn FnMut(ReopenMode) -> Result<Database, DiskError> + Send>;

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no reason given")
}

#[cfg(test)]
mod tests {
    use super::file::{META, VERSION_KEY};
    use super::writer::apply;
    use super::*;
    use std::fs;
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;

    fn put(key: &str, value: &str) -> Writes {
        vec![(key.as_bytes().to_vec(), Some(value.as_bytes().to_vec()))]
    }

    fn open(path: &Path) -> (Disk, Contents, Receiver<DiskEvent>) {
        let (events, reports) = channel();
        let (disk, contents) = Disk::open(path, move |event| events.send(event).unwrap()).unwrap();
        (disk, contents, reports)
    }

    fn next(reports: &Receiver<DiskEvent>) -> DiskEvent {
        reports
            .recv_timeout(Duration::from_secs(20))
            .expect("timed out waiting for a disk event")
    }

    fn text(contents: &Contents) -> Vec<(String, String)> {
        let text = |b: &Vec<u8>| String::from_utf8(b.clone()).unwrap();
        contents.iter().map(|(k, v)| (text(k), text(v))).collect()
    }

    #[test]
    fn completed_writes_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let (disk, contents, reports) = open(&path);
        assert!(contents.is_empty());
        disk.persist(PersistId(1), [put("a", "1"), put("b", "1")].concat());
        disk.persist(
            PersistId(2),
            vec![(b"a".to_vec(), None), (b"c".to_vec(), Some(b"2".to_vec()))],
        );
        assert_eq!(next(&reports), DiskEvent::Done(PersistId(1)));
        assert_eq!(next(&reports), DiskEvent::Done(PersistId(2)));
        drop(disk);
        let (_disk, contents, _) = open(&path);
        assert_eq!(
            text(&contents),
            [("b".into(), "1".into()), ("c".into(), "2".into())]
        );
        assert!(!dir.path().join("state.redb.new").exists());
        let mode =
            std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn many_writes_complete_in_order_and_last_wins() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let (disk, _, reports) = open(&path);
        for n in 0..5_000u64 {
            disk.persist(PersistId(n), put("k", &n.to_string()));
        }
        for n in 0..5_000 {
            assert_eq!(next(&reports), DiskEvent::Done(PersistId(n)));
        }
        drop(disk);
        assert_eq!(text(&open(&path).1), [("k".into(), "4999".into())]);
    }

    #[test]
    fn drop_flushes_queued_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let (disk, _, _reports) = open(&path);
        for n in 0..100 {
            disk.persist(PersistId(n), put(&format!("k{n:03}"), "v"));
        }
        drop(disk);
        assert_eq!(open(&path).1.len(), 100);
    }

    #[test]
    fn open_succeeds_after_interrupted_creation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        fs::write(dir.path().join("state.redb.new"), b"half a file").unwrap();
        assert!(open(&path).1.is_empty());
    }

    fn assert_refused_untouched(path: &Path, is_expected: impl Fn(&DiskError) -> bool) {
        let before = fs::read(path).unwrap();
        let error = Disk::open(path, |_| {}).unwrap_err();
        assert!(is_expected(&error), "{error:?}");
        assert!(
            error.to_string().contains(&path.display().to_string()),
            "{error}"
        );
        assert_eq!(fs::read(path).unwrap(), before, "the file was changed");
    }

    fn is_corrupt(error: &DiskError) -> bool {
        matches!(error, DiskError::Corrupt { .. })
    }

    #[test]
    fn foreign_or_corrupt_file_is_rejected_unmodified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        for bytes in [&b""[..], b"short", &[7; 100_000]] {
            fs::write(&path, bytes).unwrap();
            assert_refused_untouched(&path, is_corrupt);
        }
        fs::remove_file(&path).unwrap();
        drop(Database::create(&path).unwrap());
        assert_refused_untouched(&path, is_corrupt);
    }

    #[test]
    fn bit_flip_is_detected_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let (disk, _, reports) = open(&path);
        disk.persist(
            PersistId(0),
            (0..200)
                .flat_map(|n| put(&format!("key{n}"), &"v".repeat(300)))
                .collect(),
        );
        next(&reports);
        drop(disk);
        let good = fs::read(&path).unwrap();
        let contents = verify_and_read(&path).unwrap();
        let mut refused = 0;
        // Most of the file is preallocated, unused space.
        let used: Vec<usize> = (0..good.len())
            .filter(|offset| good[*offset] != 0)
            .collect();
        for offset in used.into_iter().step_by(397) {
            let mut bad = good.clone();
            bad[offset] ^= 0x40;
            fs::write(&path, &bad).unwrap();
            match verify_and_read(&path) {
                Ok(read) => assert_eq!(read, contents, "byte {offset}"),
                Err(error) => {
                    assert!(is_corrupt(&error), "byte {offset}: {error:?}");
                    refused += 1;
                }
            }
            assert_eq!(fs::read(&path).unwrap(), bad);
        }
        assert!(refused > 100, "{refused}");
    }

    #[test]
    fn newer_version_is_rejected_unmodified_even_after_crash() {
        assert_version_refused(
            VERSION + 1,
            |e| matches!(e, DiskError::NewerVersion { found, .. } if *found == VERSION + 1),
        );
    }

    #[test]
    fn older_version_is_rejected_unmodified_even_after_crash() {
        assert_version_refused(1, |e| matches!(e, DiskError::OlderVersion { found: 1, .. }));
    }

    fn assert_version_refused(version: u32, is_expected: fn(&DiskError) -> bool) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        create(&path, &Contents::new()).unwrap();
        let database = open_file(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction
            .open_table(META)
            .unwrap()
            .insert(VERSION_KEY, version.to_le_bytes().as_slice())
            .unwrap();
        transaction.commit().unwrap();
        // A copy of an open database looks like the file of a crashed process.
        let crashed = dir.path().join("crashed.redb");
        fs::copy(&path, &crashed).unwrap();
        drop(database);
        for path in [path, crashed] {
            assert_refused_untouched(&path, is_expected);
        }
    }

    #[test]
    fn rebuilt_file_keeps_contents_and_accepts_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        create(&path, &Contents::from([(b"a".to_vec(), b"1".to_vec())])).unwrap();
        let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap());
        // Keep the old file open so that its inode number is not reused.
        let _old = fs::File::open(&path).unwrap();
        let before = inode(&path);
        let database = rebuild(&path).unwrap();
        assert_ne!(inode(&path), before);
        apply(
            &database,
            &[Job {
                id: PersistId(1),
                writes: put("b", "2"),
                is_retry: false,
            }],
        )
        .unwrap();
        drop(database);
        assert_eq!(
            text(&open(&path).1),
            [("a".into(), "1".into()), ("b".into(), "2".into())]
        );
    }

    #[test]
    fn open_file_in_use_returns_busy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let (_disk, _, _) = open(&path);
        let error = Disk::open(&path, |_| {}).unwrap_err();
        assert!(matches!(error, DiskError::Busy { .. }), "{error:?}");
    }
}
