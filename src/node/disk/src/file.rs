//! The state file's format: its creation, its verification and its reading.

use super::overlay::Overlay;
use super::{Contents, DiskError, VERSION, panic_text};
use peer_identity::data_dir::{create_private_file, sync_dir};
use redb::{
    Database, DatabaseError, ReadTransaction, ReadableDatabase, ReadableTable, StorageError,
    TableDefinition, TableError,
};
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

pub(super) const KV: TableDefinition<&[u8], &[u8]> = TableDefinition::new("kv");
pub(super) const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const FORMAT_KEY: &str = "format";
const FORMAT: &[u8] = b"peer state";
pub(super) const VERSION_KEY: &str = "version";
/// The core keeps all records in memory, so only writes use this cache.
const CACHE_BYTES: usize = 1024 * 1024;

pub(super) fn exists(path: &Path) -> Result<bool, DiskError> {
    path.try_exists()
        .map_err(|error| DiskError::io(path, error))
}

pub(super) fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

pub(super) fn open_file(path: &Path) -> Result<Database, DiskError> {
    builder().open(path).map_err(|e| to_disk_error(path, e))
}

/// Creates the file under a temporary name and renames it. A crash while redb initializes a file
/// would leave it unreadable.
pub(super) fn create(path: &Path, contents: &Contents) -> Result<(), DiskError> {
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
pub(super) fn initialize(database: &Database, contents: &Contents) -> Result<(), redb::Error> {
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

/// Replaces the file with a fresh copy of its contents. See [`crate::ReopenMode::Rebuild`].
pub(super) fn rebuild(path: &Path) -> Result<Database, DiskError> {
    let contents = verify_and_read(path)?;
    create(path, &contents)?;
    tracing::warn!(path = %path.display(), "rebuilt the state file after a disk error");
    open_file(path)
}

/// Repairs the file in memory, checks it and returns its contents. Does not modify the file.
pub(super) fn verify_and_read(path: &Path) -> Result<Contents, DiskError> {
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
pub(super) fn read(path: &Path, database: &Database) -> Result<Contents, DiskError> {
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

pub(super) fn to_disk_error(path: &Path, error: DatabaseError) -> DiskError {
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
