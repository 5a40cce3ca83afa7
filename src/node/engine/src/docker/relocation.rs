//! Rewrites the archive of a volume for extraction at the root of its helper container.
//!
//! Docker before 29.7 refuses a relative symbolic link whose target is outside the directory into
//! which it extracts, and no target is outside the root. Docker also ignores the entry of that
//! directory itself, and the mode of a hard link unless it extracts at the root.
//!
//! Invariant: every name and every target of a hard link is in [`MOUNT_DIR`], and leads through no
//! symbolic link. The volume is empty at first, so the archive contains all its links. Each entry
//! gets new extension headers, so the engine uses exactly the paths that were checked.

use super::volumes::MOUNT_DIR;
use crate::volumes::{ArchiveError, ArchiveScanner, BLOCK_BYTES, Entry, Item};
use hyper::body::Bytes;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use tar::EntryType;
use tokio::sync::mpsc;

/// The reason why an archive cannot be extracted into a volume.
#[derive(Debug, thiserror::Error)]
pub(super) enum RelocationError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("the archive's path {0:?} is not inside the volume: {ADVICE}")]
    Outside(PathBuf),
    #[error("the archive's path {0:?} leads through a symbolic link: {ADVICE}")]
    ThroughLink(PathBuf),
    #[error("cannot write the header of an entry: {0}")]
    Header(#[from] io::Error),
}

const ADVICE: &str = "pack the files with `tar -C DIRECTORY -cf FILE .`";

/// Sends the rewritten `input` to `out`, until either is closed.
pub(super) async fn relocate(
    mut input: mpsc::Receiver<Bytes>,
    out: mpsc::Sender<Bytes>,
) -> Result<(), RelocationError> {
    let mut relocation = Relocation::default();

    while let Some(part) = input.recv().await {
        let rewritten = relocation.rewrite(&part)?;

        // If the upload has ended, its own result reports the reason.
        if out.send(rewritten.into()).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[derive(Default)]
struct Relocation {
    scanner: ArchiveScanner,
    symlinks: PathSet,
}

impl Relocation {
    /// Returns the replacement of the archive's next part.
    fn rewrite(&mut self, mut part: &[u8]) -> Result<Vec<u8>, RelocationError> {
        let mut out = Vec::with_capacity(part.len());

        while let Some(item) = self.scanner.next_item(&mut part)? {
            match item {
                Item::Entry(mut entry) => {
                    self.relocate_entry(&mut entry)?;
                    write_headers(*entry, &mut out)?;
                }
                Item::Content(content) => out.extend_from_slice(content),
                Item::End => out.extend([0; 2 * BLOCK_BYTES]),
            }
        }
        Ok(out)
    }

    fn relocate_entry(&mut self, entry: &mut Entry) -> Result<(), RelocationError> {
        let kind = entry.header.entry_type();
        let path = self.resolve(&entry.name)?;

        // The engine would delete the volume's files to make room for this entry.
        if path == Path::new(MOUNT_DIR) && !kind.is_dir() {
            return Err(RelocationError::Outside(as_path(&entry.name).to_owned()));
        }
        entry.name = path.as_os_str().as_bytes().to_vec();

        // `Link` is a hard link. A hard link to a symbolic link is a symbolic link too.
        let is_symlink = match kind {
            EntryType::Link => {
                let target = self.resolve(&entry.link_target)?;
                entry.link_target = target.as_os_str().as_bytes().to_vec();
                self.symlinks.contains(&target)
            }
            kind => kind.is_symlink(),
        };

        // An entry replaces an earlier one with the same name.
        if is_symlink {
            self.symlinks.insert(&path);
        } else {
            self.symlinks.remove(&path);
        }
        Ok(())
    }

    /// Returns the path in the container for a path in the archive. An absolute one starts at the
    /// top of the volume too.
    fn resolve(&self, name: &[u8]) -> Result<PathBuf, RelocationError> {
        let name = as_path(name);
        let mut path = PathBuf::from(MOUNT_DIR);

        for component in name.components() {
            match component {
                Component::Normal(_) if self.symlinks.contains(&path) => {
                    return Err(RelocationError::ThroughLink(name.to_owned()));
                }
                Component::Normal(part) => path.push(part),
                Component::ParentDir if path == Path::new(MOUNT_DIR) => {
                    return Err(RelocationError::Outside(name.to_owned()));
                }
                Component::ParentDir => {
                    path.pop();
                }
                Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            }
        }
        Ok(path)
    }
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Writes an entry's header. Its paths are in PAX records, which have no limit on their length.
fn write_headers(mut entry: Entry, out: &mut Vec<u8>) -> io::Result<()> {
    entry.records.insert("path".to_owned(), entry.name);
    if !entry.link_target.is_empty() {
        entry
            .records
            .insert("linkpath".to_owned(), entry.link_target);
    }

    // A builder ends the archive when it is dropped, so it has a buffer of its own.
    let mut builder = tar::Builder::new(Vec::new());
    let records = entry.records.iter();
    builder.append_pax_extensions(records.map(|(key, value)| (key.as_str(), value.as_slice())))?;
    out.append(builder.get_mut());

    entry.header.set_size(entry.size);
    entry.header.set_cksum();
    out.extend(entry.header.as_bytes());
    Ok(())
}

/// A set of paths. It stores only their hashes, because a volume can have millions of links.
#[derive(Default)]
struct PathSet {
    hasher: RandomState,
    hashes: HashSet<u64>,
}

impl PathSet {
    fn hash(&self, path: &Path) -> u64 {
        self.hasher.hash_one(path.as_os_str())
    }

    fn contains(&self, path: &Path) -> bool {
        self.hashes.contains(&self.hash(path))
    }

    fn insert(&mut self, path: &Path) {
        self.hashes.insert(self.hash(path));
    }

    fn remove(&mut self, path: &Path) {
        self.hashes.remove(&self.hash(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use EntryType::{Directory, Link, Regular, Symlink};
    use std::io::Read;
    use tar::{Builder, Header};

    /// A type, a name, and the target of a link or the content of a file.
    type File<'a> = (EntryType, &'a str, &'a str);

    /// The place in which an archive stores paths.
    #[derive(Debug, Clone, Copy)]
    enum Format {
        Gnu,
        Pax,
    }

    fn append(builder: &mut Builder<Vec<u8>>, kind: EntryType, content: &str) {
        let mut header = Header::new_gnu();
        header.set_path("short").unwrap();
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append(&header, content.as_bytes()).unwrap();
    }

    fn pack(format: Format, files: &[File<'_>]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for &(kind, name, text) in files {
            let (target, content) = if kind == Regular {
                ("", text)
            } else {
                (text, "")
            };

            match format {
                Format::Gnu => {
                    append(&mut builder, EntryType::GNULongName, name);
                    append(&mut builder, EntryType::GNULongLink, target);
                }
                Format::Pax => {
                    let records = [("path", name.as_bytes()), ("linkpath", target.as_bytes())];
                    builder.append_pax_extensions(records).unwrap();
                }
            }
            append(&mut builder, kind, content);
        }
        builder.into_inner().unwrap()
    }

    fn rewrite(archive: &[u8], part_size: usize) -> Result<Vec<u8>, RelocationError> {
        let mut relocation = Relocation::default();
        let mut out = Vec::new();
        for part in archive.chunks(part_size) {
            out.extend(relocation.rewrite(part)?);
        }
        Ok(out)
    }

    /// Lists an archive with another parser than ours.
    fn list(archive: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for entry in tar::Archive::new(archive).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = entry.link_name_bytes().unwrap_or_default().into_owned();
            entry.read_to_end(&mut text).unwrap();

            let name = entry.path_bytes();
            lines.push(format!("{} {}", name.escape_ascii(), text.escape_ascii()));
        }
        lines
    }

    #[test]
    fn names_and_hard_links_move_and_symbolic_links_stay() {
        let long = "x".repeat(200);
        let files = [
            (Directory, "./", ""),
            (Regular, &long, "text"),
            (Link, "./a/../hard", &long),
            (Symlink, "/up", "../packages//pkg/."),
            (Symlink, "replaced", "/etc"),
            (Directory, "replaced/", ""),
            (Regular, "replaced/file", ""),
        ];
        let expected = [
            "volume ",
            &format!("volume/{long} text"),
            &format!("volume/hard volume/{long}"),
            "volume/up ../packages//pkg/.",
            "volume/replaced /etc",
            "volume/replaced ",
            "volume/replaced/file ",
        ];

        for format in [Format::Gnu, Format::Pax] {
            for part_size in [1, 513, 1 << 20] {
                let rewritten = rewrite(&pack(format, &files), part_size).unwrap();
                assert_eq!(list(&rewritten), expected, "{format:?} {part_size}");
            }
        }
    }

    #[test]
    fn path_that_could_leave_the_volume_is_refused() {
        const OUTSIDE: &str = "is not inside the volume";
        const THROUGH: &str = "leads through a symbolic link";
        let cases: [(&[File<'_>], &str); 9] = [
            (&[(Regular, "../file", "")], OUTSIDE),
            (&[(Regular, "a\n/../../volume/file", "")], OUTSIDE),
            (&[(Link, "a", "../etc/hosts")], OUTSIDE),
            (&[(Symlink, ".", "/")], OUTSIDE),
            (&[(Regular, "a/..", "")], OUTSIDE),
            (&[(Symlink, "a", ".."), (Regular, "./a//b/c", "")], THROUGH),
            (&[(Symlink, "a/", "/etc"), (Directory, "a/b", "")], THROUGH),
            (&[(Symlink, "a", "/"), (Link, "b", "a/etc")], THROUGH),
            (
                &[(Symlink, "a", "/"), (Link, "b", "a"), (Regular, "b/c", "")],
                THROUGH,
            ),
        ];

        for (files, expected) in cases {
            for format in [Format::Gnu, Format::Pax] {
                let error = rewrite(&pack(format, files), 700).unwrap_err().to_string();
                assert!(error.contains(expected), "{files:?}: {error}");
            }
        }
    }

    /// The engine reads the next header right after that of a directory, whatever its size.
    #[test]
    fn entry_in_the_content_of_a_directory_is_checked() {
        let hidden = pack(Format::Pax, &[(Regular, "../file", "")]);
        let mut builder = Builder::new(Vec::new());
        append(&mut builder, Directory, str::from_utf8(&hidden).unwrap());

        let result = rewrite(&builder.into_inner().unwrap(), 700);

        assert!(matches!(result, Err(RelocationError::Outside(_))));
    }

    #[test]
    fn sparse_file_keeps_its_real_name_and_other_records() {
        let mut builder = Builder::new(Vec::new());
        let records = [("GNU.sparse.name", "real".as_bytes()), ("uid", b"3000000")];
        builder.append_pax_extensions(records).unwrap();
        append(&mut builder, Regular, "");

        let rewritten = rewrite(&builder.into_inner().unwrap(), 700).unwrap();

        assert_eq!(list(&rewritten), ["volume/real "]);
        let text = String::from_utf8_lossy(&rewritten);
        assert!(text.contains(" uid=3000000\n") && !text.contains("GNU.sparse.name"));
    }
}
