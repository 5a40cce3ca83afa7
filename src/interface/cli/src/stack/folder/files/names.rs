//! Infers the content of a local file or folder from its name.

use super::find_file;
use std::path::Path;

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
