//! Lists of local files, and what the name of a file reveals about it.

use crate::error::CliError;
use peer_engine::images::ContentFiles;
use peer_model::units::format_size;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The size limit for the content of one path. The client holds it in memory, and each task gets a
/// copy.
pub const MAX_CONTENT_BYTES: u64 = 512 * 1024 * 1024;
/// The least that a file counts towards that limit. It bounds the number of files.
const MIN_FILE_BYTES: u64 = 4096;

/// Files that only make Git keep a folder, or that a file manager leaves in it.
const PLACEHOLDERS: [&str; 9] = [
    ".DS_Store",
    ".dockerignore",
    ".empty",
    ".gitignore",
    ".gitkeep",
    ".keep",
    ".keepme",
    ".placeholder",
    "Thumbs.db",
];
const DATABASE_EXTENSIONS: [&str; 4] = ["db", "duckdb", "sqlite", "sqlite3"];
const KEY_EXTENSIONS: [&str; 6] = ["env", "jks", "key", "p12", "pem", "pfx"];
const SETTINGS_EXTENSIONS: [&str; 13] = [
    "cfg", "cnf", "conf", "crt", "ini", "json", "sh", "sql", "toml", "txt", "xml", "yaml", "yml",
];
const PROGRAM_EXTENSIONS: [&str; 33] = [
    "astro", "c", "clj", "cpp", "cs", "css", "dart", "erb", "ex", "exs", "go", "hs", "html",
    "java", "jl", "js", "jsx", "kt", "lua", "mjs", "php", "pl", "py", "rb", "rs", "scala", "scss",
    "sh", "svelte", "swift", "ts", "tsx", "vue",
];
const DATA_FOLDERS: [&str; 7] = [
    "data", "database", "db", "media", "storage", "upload", "uploads",
];

fn has_name(path: &Path, names: &[&str]) -> bool {
    let name = path.file_name().unwrap_or_default();
    names.iter().any(|other| name == *other)
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    extensions.iter().any(|other| extension == *other)
}

pub fn is_placeholder(path: &Path) -> bool {
    has_name(path, &PLACEHOLDERS)
}

pub fn is_named_like_database(path: &Path) -> bool {
    let is_certificate_store = has_name(path, &["acme.json"]);
    is_certificate_store || (has_extension(path, &DATABASE_EXTENSIONS) && !is_placeholder(path))
}

/// Returns true if a folder has a file with the source code of a program or of a page.
pub fn has_source_code(path: &Path) -> bool {
    find_file(path, &|file| has_extension(file, &PROGRAM_EXTENSIONS)).is_some()
}

/// Returns true for a file that only describes its folder.
pub fn is_readme(path: &Path) -> bool {
    path.file_stem()
        .is_some_and(|stem| stem.eq_ignore_ascii_case("readme"))
}

/// Returns true for the usual names of environment files and private keys.
pub fn is_named_like_key(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_env_file = name == ".env" || name.starts_with(".env.");

    is_env_file || has_extension(path, &KEY_EXTENSIONS)
}

/// Returns true if a path that does not exist was probably meant to be a file.
pub fn is_named_like_file(path: &Path) -> bool {
    is_named_like_database(path)
        || is_named_like_key(path)
        || has_extension(path, &SETTINGS_EXTENSIONS)
}

/// Returns true for the usual names of folders to which an application writes.
pub fn is_named_like_data(path: &Path) -> bool {
    has_name(path, &DATA_FOLDERS)
}

/// Follows the symbolic links in the part of an absolute path that exists.
pub fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), ..) => resolved,
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        (Err(_), ..) => path.to_owned(),
    }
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

/// Lists the content at `root`, without the paths in `skipped`. Fails if it exceeds the size limit.
pub fn list_content(root: &Path, skipped: &BTreeSet<PathBuf>) -> Result<ContentFiles, CliError> {
    let read_error = |path: &Path, error: io::Error| {
        CliError::new(format!("cannot read {path:?}: {error}"))
            .hint("make it readable, or mount a named volume if it holds data")
    };

    let mut entries = Vec::new();
    let mut bytes = 0_u64;
    let mut pending = vec![root.to_owned()];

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
