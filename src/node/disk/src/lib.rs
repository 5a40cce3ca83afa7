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

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod crash;
mod overlay;

use overlay::Overlay;
use peer_identity::data_dir::{create_private_file, sync_dir};
use peer_model::ids::PersistId;
use redb::{
    Database, DatabaseError, ReadTransaction, ReadableDatabase, ReadableTable, StorageError,
    TableDefinition, TableError,
};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;

const KV: TableDefinition<&[u8], &[u8]> = TableDefinition::new("kv");
const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const FORMAT_KEY: &str = "format";
const FORMAT: &[u8] = b"peer state";
const VERSION_KEY: &str = "version";
/// The version of the file format, which includes the keys and values that the core stores.
const VERSION: u32 = 7;

/// Maximum number of requests per group commit. Bounds the latency of the first request.
const MAX_GROUP_JOBS: usize = 4_096;
/// A group takes no more requests once it has reached this size.
const MAX_GROUP_BYTES: usize = 16 * 1024 * 1024;
/// The core keeps all records in memory, so only writes use this cache.
const CACHE_BYTES: usize = 1024 * 1024;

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
        let mut writer = Writer {
            database: Some(database),
            reopen,
            reopen_mode: ReopenMode::SameFile,
            has_gap: false,
        };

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

/// The reason why a group commit failed.
#[derive(Debug, thiserror::Error)]
enum CommitError {
    #[error(transparent)]
    Reopen(DiskError),
    #[error(transparent)]
    Database(redb::Error),
    #[error("the database panicked: {message}")]
    Panic { message: String },
}

type Opener = Box<dyn FnMut(ReopenMode) -> Result<Database, DiskError> + Send>;

/// The state of the writer thread.
struct Writer {
    /// `None` after a failed commit, until the next commit reopens the file.
    database: Option<Database>,
    reopen: Opener,
    reopen_mode: ReopenMode,
    /// Whether the last commit failed. Committing a later write would then leave a gap.
    has_gap: bool,
}

impl Writer {
    /// Commits and reports jobs until the queue is closed.
    fn run(&mut self, jobs: &mpsc::Receiver<Job>, mut report: impl FnMut(DiskEvent)) {
        while let Ok(first) = jobs.recv() {
            let mut group = collect_group(first, jobs);
            if self.has_gap {
                fail_jobs_before_retry(&mut group, &mut report);
            }
            if group.is_empty() {
                continue;
            }

            let result = self.commit(&group);
            self.has_gap = result.is_err();
            if let Err(reason) = &result {
                tracing::error!(
                    requests = group.len(),
                    "cannot write the state file: {reason}"
                );
            }

            for Job { id, .. } in group {
                let event = match &result {
                    Ok(()) => DiskEvent::Done(id),
                    Err(reason) => DiskEvent::Failed {
                        id,
                        reason: reason.to_string(),
                    },
                };
                report(event);
            }
        }
    }

    /// Commits a group. On failure, drops the database, because redb cannot continue after an I/O
    /// error.
    fn commit(&mut self, group: &[Job]) -> Result<(), CommitError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => (self.reopen)(self.reopen_mode).map_err(CommitError::Reopen)?,
        };

        let attempt = catch_unwind(AssertUnwindSafe(|| apply(&database, group)));
        match attempt {
            Ok(Ok(())) => {
                self.database = Some(database);
                self.reopen_mode = ReopenMode::SameFile;
                Ok(())
            }
            Ok(Err(error)) if is_out_of_space(&error) => {
                drop_quietly(database);
                Err(CommitError::Database(error))
            }
            Ok(Err(error)) => {
                self.reopen_mode = ReopenMode::Rebuild;
                drop_quietly(database);
                Err(CommitError::Database(error))
            }
            Err(panic) => {
                self.reopen_mode = ReopenMode::Rebuild;
                drop_quietly(database);
                Err(CommitError::Panic {
                    message: panic_text(&*panic).to_owned(),
                })
            }
        }
    }
}

/// Removes the jobs before the first retry from `group`, and reports them as failed. The retry
/// repeats their writes.
fn fail_jobs_before_retry(group: &mut Vec<Job>, report: &mut impl FnMut(DiskEvent)) {
    let first_retry = group
        .iter()
        .position(|job| job.is_retry)
        .unwrap_or(group.len());

    for Job { id, .. } in group.drain(..first_retry) {
        report(DiskEvent::Failed {
            id,
            reason: "an earlier write failed".to_owned(),
        });
    }
}

/// Returns `first` and the jobs that are already queued, up to the limits of a group.
fn collect_group(first: Job, jobs: &mpsc::Receiver<Job>) -> Vec<Job> {
    let mut bytes = first.bytes();
    let mut group = vec![first];
    while group.len() < MAX_GROUP_JOBS && bytes < MAX_GROUP_BYTES {
        let Ok(job) = jobs.try_recv() else { break };
        bytes += job.bytes();
        group.push(job);
    }

    group
}

impl Job {
    fn bytes(&self) -> usize {
        self.writes
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len))
            .sum()
    }
}

/// Writes all jobs of `group` in one transaction.
fn apply(database: &Database, group: &[Job]) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut table = transaction.open_table(KV)?;
        for (key, value) in group.iter().flat_map(|job| &job.writes) {
            match value {
                Some(value) => table.insert(key.as_slice(), value.as_slice())?,
                None => table.remove(key.as_slice())?,
            };
        }
    }
    transaction.commit()?;
    Ok(())
}

/// Drops a database and ignores panics. Closing a database also writes to the file and may fail.
fn drop_quietly(database: Database) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(database)));
}

fn is_out_of_space(error: &redb::Error) -> bool {
    let redb::Error::Io(error) = error else {
        return false;
    };
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no reason given")
}

fn exists(path: &Path) -> Result<bool, DiskError> {
    path.try_exists()
        .map_err(|error| DiskError::io(path, error))
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

fn open_file(path: &Path) -> Result<Database, DiskError> {
    builder().open(path).map_err(|e| to_disk_error(path, e))
}

/// Creates the file under a temporary name and renames it. A crash while redb initializes a file
/// would leave it unreadable.
fn create(path: &Path, contents: &Contents) -> Result<(), DiskError> {
    let io_error = |error| DiskError::io(path, error);

    let temporary = path.with_extension("redb.new");
    let file = create_private_file(&temporary).map_err(io_error)?;
    let database = builder()
        .create(&temporary)
        .map_err(|e| to_disk_error(&temporary, e))?;
    initialize(&database, contents)
        .map_err(|error| DiskError::io(&temporary, io::Error::other(error)))?;

    drop(database);
    file.sync_all().map_err(io_error)?;
    fs::rename(&temporary, path).map_err(io_error)?;

    // A bare file name has an empty parent.
    let parent = path
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    sync_dir(parent).map_err(io_error)
}

/// Writes the format, the version and `contents` to a new database.
fn initialize(database: &Database, contents: &Contents) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        meta.insert(FORMAT_KEY, FORMAT)?;
        meta.insert(VERSION_KEY, VERSION.to_le_bytes().as_slice())?;

        let mut table = transaction.open_table(KV)?;
        for (key, value) in contents {
            table.insert(key.as_slice(), value.as_slice())?;
        }
    }

    transaction.commit()?;
    Ok(())
}

/// Replaces the file with a fresh copy of its contents. See [`ReopenMode::Rebuild`].
fn rebuild(path: &Path) -> Result<Database, DiskError> {
    let contents = verify_and_read(path)?;
    create(path, &contents)?;
    tracing::warn!(path = %path.display(), "rebuilt the state file after a disk error");
    open_file(path)
}

/// Repairs the file in memory, checks it and returns its contents. Does not modify the file.
fn verify_and_read(path: &Path) -> Result<Contents, DiskError> {
    let overlay = Overlay::open(path).map_err(|error| DiskError::io(path, error))?;
    if overlay.is_empty() {
        return Err(DiskError::corrupt(path, "the file is empty"));
    }

    // redb reports most corruption as an error, but sometimes panics.
    let attempt = catch_unwind(AssertUnwindSafe(|| {
        let mut builder = builder();
        builder.set_check_integrity_on_open(true);
        let database = builder
            .create_with_backend(overlay)
            .map_err(|e| to_disk_error(path, e))?;
        read(path, &database)
    }));

    attempt.unwrap_or_else(|panic| {
        let reason = format!("damaged: {}", panic_text(&*panic));
        Err(DiskError::corrupt(path, reason))
    })
}

/// Checks the format and the version of `database`, and returns its contents.
fn read(path: &Path, database: &Database) -> Result<Contents, DiskError> {
    let transaction = database
        .begin_read()
        .map_err(|e| DiskError::corrupt(path, e))?;
    check_format(path, &transaction)?;

    let table = transaction
        .open_table(KV)
        .map_err(|e| DiskError::corrupt(path, e))?;
    let mut contents = Contents::new();
    for entry in table.iter().map_err(|e| DiskError::corrupt(path, e))? {
        let (key, value) = entry.map_err(|e| DiskError::corrupt(path, e))?;
        contents.insert(key.value().to_vec(), value.value().to_vec());
    }
    Ok(contents)
}

/// Fails unless the database is a state file of this build's [`VERSION`].
fn check_format(path: &Path, transaction: &ReadTransaction) -> Result<(), DiskError> {
    const OTHER_PROGRAM: &str = "a redb database of another program";

    let meta = match transaction.open_table(META) {
        Ok(meta) => meta,
        Err(TableError::Storage(error)) => return Err(DiskError::corrupt(path, error)),
        Err(_) => return Err(DiskError::corrupt(path, OTHER_PROGRAM)),
    };

    let format = meta
        .get(FORMAT_KEY)
        .map_err(|e| DiskError::corrupt(path, e))?;
    if format.is_none_or(|format| format.value() != FORMAT) {
        return Err(DiskError::corrupt(path, OTHER_PROGRAM));
    }

    let version = meta
        .get(VERSION_KEY)
        .map_err(|e| DiskError::corrupt(path, e))?;
    let version_bytes = version.and_then(|version| version.value().try_into().ok());
    match version_bytes.map(u32::from_le_bytes) {
        Some(VERSION) => Ok(()),
        Some(found) if found < VERSION => Err(DiskError::OlderVersion {
            path: path.to_owned(),
            found,
        }),
        Some(found) => Err(DiskError::NewerVersion {
            path: path.to_owned(),
            found,
        }),
        None => Err(DiskError::corrupt(path, "the format version is missing")),
    }
}

fn to_disk_error(path: &Path, error: DatabaseError) -> DiskError {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => DiskError::Busy { path },
        // redb returns this error if the file does not start with its magic number.
        DatabaseError::Storage(StorageError::Io(e)) if e.kind() == ErrorKind::InvalidData => {
            DiskError::Corrupt {
                path,
                reason: format!("not a peer state file: {e}"),
            }
        }
        DatabaseError::Storage(StorageError::Io(error)) => DiskError::Io { path, error },
        other => DiskError::Corrupt {
            path,
            reason: other.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
