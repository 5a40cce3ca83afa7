//! Creation of private files and directories, and durable changes to them.

use super::LOCK;
use super::error::DataDirError;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Creates an empty file with mode 0600. Replaces any existing file, such as the remains of an
/// interrupted write.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    remove_if_exists(path)?;

    OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Makes renames and creations in this directory durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates the directory with mode 0700, or restricts the mode of an existing one.
pub(super) fn create_private_dir(path: &Path) -> Result<(), DataDirError> {
    let result = match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => restrict_mode(path, metadata.permissions()),
        Ok(_) => Err(ErrorKind::NotADirectory.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => create_dir_durably(path),
        Err(error) => Err(error),
    };

    result.map_err(|error| DataDirError::Io {
        path: path.to_owned(),
        error,
    })
}

/// Sets the mode 0700, but only if the directory is empty or was used by an agent. The files are
/// private in any case.
fn restrict_mode(dir: &Path, current: Permissions) -> io::Result<()> {
    let is_dedicated = dir.join(LOCK).exists() || is_empty(dir)?;
    let is_open_to_others = current.mode() & 0o077 != 0;

    if is_dedicated && is_open_to_others {
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

fn create_dir_durably(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;

    if let Some(parent) = path.parent()
        && !parent.as_os_str().is_empty()
    {
        sync_dir(parent)?;
    }
    Ok(())
}

fn is_empty(dir: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(dir)?.next().is_none())
}
