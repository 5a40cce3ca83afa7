//! Searches and lists of local files.
//!
//! A *placeholder* is a file that only makes Git keep its folder: a blank one such as `.gitkeep`,
//! or Git's own `.gitignore`. It does not count as content of that folder.

use crate::error::CliError;
use peer_engine::images::ContentFiles;
use peer_model::units::format_size;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The size limit for the content of one path. The client holds it in memory, and each task gets a
/// copy.
pub const MAX_CONTENT_BYTES: u64 = 512 * 1024 * 1024;
/// The least that a file counts towards that limit. It bounds the number of files.
const MIN_FILE_BYTES: u64 = 4096;

/// Follows the symbolic links in the part of an absolute path that exists.
pub fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), ..) => resolved,
        // The path cannot be resolved, so resolve its parent and keep the last name as it is.
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        (Err(_), ..) => path.to_owned(),
    }
}

/// Returns true if a file with `size` bytes, whose text is not at hand, is a placeholder.
pub fn is_placeholder_of_size(path: &Path, size: u64) -> bool {
    size == 0 || path.ends_with(".gitignore")
}

/// Returns true if the local file `path` is a placeholder.
pub fn is_placeholder(path: &Path) -> bool {
    let Some(metadata) = fs::symlink_metadata(path).ok().filter(Metadata::is_file) else {
        return false;
    };

    // Many editors end even an empty file with a line break.
    let is_line_break = |text: Vec<u8>| text.trim_ascii().is_empty();
    is_placeholder_of_size(path, metadata.len())
        || (metadata.len() <= 2 && fs::read(path).is_ok_and(is_line_break))
}

/// Returns the files below `root` that `is_wanted` accepts. It enters neither `.git` nor a directory
/// that `is_skipped` accepts.
pub fn find_all(
    root: &Path,
    is_skipped: &dyn Fn(&Path) -> bool,
    is_wanted: &dyn Fn(&Path) -> bool,
) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut pending = vec![root.to_owned()];

    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();

            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.extend(Some(path).filter(|file| is_wanted(file)));
            } else if entry.file_name() != ".git" && !is_skipped(&path) {
                pending.push(path);
            }
        }
    }
    found
}

/// Returns the first file at or below `path` that `is_wanted` accepts and that is no placeholder. A
/// directory that cannot be read counts as a file.
pub fn find_file(path: &Path, is_wanted: &dyn Fn(&Path) -> bool) -> Option<PathBuf> {
    let is_dir = fs::symlink_metadata(path).ok()?.is_dir();

    if is_dir && let Ok(entries) = fs::read_dir(path) {
        let mut entries = entries.flatten();
        return entries.find_map(|entry| find_file(&entry.path(), is_wanted));
    }
    (!is_placeholder(path) && is_wanted(path)).then(|| path.to_owned())
}

/// Lists the files to send for `root`, without the paths in `skipped`. Fails if they exceed
/// the size limit.
pub fn list_content(root: &Path, skipped: &BTreeSet<PathBuf>) -> Result<ContentFiles, CliError> {
    let read_error = |path: &Path, error: io::Error| {
        CliError::new(format!("cannot read {path:?}: {error}"))
            .hint("make it readable, or mount a named volume if it holds data")
    };

    let mut entries = Vec::new();
    let mut bytes = 0_u64;
    let mut pending = vec![root.to_owned()];

    // Walk the tree without following symbolic links.
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).map_err(|error| read_error(&path, error))?;

        bytes = bytes.saturating_add(metadata.len().max(MIN_FILE_BYTES));
        if bytes > MAX_CONTENT_BYTES {
            let limit = format_size(MAX_CONTENT_BYTES);
            let message = format!("it is larger than {limit}, the limit for a path that is sent");
            return Err(CliError::new(message)
                .hint("copy it into an image, or import it into a volume: peer volume import"));
        }

        if metadata.is_dir() {
            for entry in fs::read_dir(&path).map_err(|error| read_error(&path, error))? {
                let entry = entry.map_err(|error| read_error(&path, error))?;
                if entry.file_name() != ".git" && !skipped.contains(&entry.path()) {
                    pending.push(entry.path());
                }
            }
        } else if path == root {
            // The mounted path is a single file.
            return Ok(ContentFiles::File(path));
        } else if !metadata.is_file() && !metadata.is_symlink() {
            // A socket, a pipe or a device has no content.
            continue;
        }

        if path != root {
            entries.extend(path.strip_prefix(root).map(Path::to_owned));
        }
    }

    entries.sort();
    Ok(ContentFiles::Folder {
        root: root.to_owned(),
        entries,
    })
}
