//! Rewrites the archive of a volume for extraction at the root of its helper container.
//!
//! Docker before 29.7 refuses a relative symbolic link whose target is outside the directory into
//! which it extracts, and no target is outside the root. Docker also ignores the entry of that
//! directory itself, and the mode of a hard link unless it extracts at the root.
//!
//! Invariant: every name and every target of a hard link is in [`MOUNT_DIR`], and leads through no
//! symbolic link. The volume is empty at first, so the archive contains all its links. Each entry
//! gets new extension headers, so the engine uses exactly the paths that were checked.
//!
//! The rewrite also makes up for what the engine would lose: see [`Destination`] for the holes of
//! sparse files, [`InheritanceGuard`] for ACLs, and [`CapabilityGuard`] for capabilities.

use super::destination::Destination;
use super::volumes::MOUNT_DIR;
use crate::refused;
use crate::volumes::attributes::{self, CapabilityGuard, InheritanceGuard};
use crate::volumes::sparse::{self, SparseWriter};
use crate::volumes::{ArchiveError, ArchiveScanner, BLOCK_BYTES, Entry, Item};
use hyper::body::Bytes;
use peer_model::engine::OpError;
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
enum RelocationError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("the archive's path {0:?} is not inside the volume: {ADVICE}")]
    Outside(PathBuf),
    #[error("the archive's path {0:?} leads through a symbolic link: {ADVICE}")]
    ThroughLink(PathBuf),
    #[error("cannot write the header of an entry: {0}")]
    Header(#[from] io::Error),
    #[error("cannot write a sparse file: {0}")]
    Sparse(io::Error),
    #[error(
        "the archive has the ACL of {0:?} only as text: pack the files with `tar --xattrs`, and \
         without `--acls`"
    )]
    TextAcl(PathBuf),
    #[error(
        "{path:?} has the attribute {name}, which the destination's file system cannot store: \
         enable ACLs and extended attributes there, or choose another node"
    )]
    Unsupported { path: PathBuf, name: String },
}

const ADVICE: &str = "pack the files with `tar -C DIRECTORY -cf FILE .`";

/// Sends the rewritten `input` to `out`, until either is closed. `destination` is set if the agent
/// has access to the volume's files. It is returned for its last step.
pub(super) async fn relocate(
    mut input: mpsc::Receiver<Bytes>,
    out: mpsc::Sender<Bytes>,
    destination: Option<Destination>,
) -> Result<Option<Destination>, OpError> {
    let rewriting = tokio::task::spawn_blocking(move || {
        let mut relocation = Relocation {
            destination,
            ..Relocation::default()
        };

        while let Some(part) = input.blocking_recv() {
            let rewritten = relocation.rewrite(&part).map_err(refused)?;

            // If the upload has ended, its own result reports the reason.
            if out.blocking_send(rewritten.into()).is_err() {
                break;
            }
        }
        Ok(relocation.destination)
    });

    rewriting.await.map_err(refused)?
}

#[derive(Default)]
struct Relocation {
    scanner: ArchiveScanner,
    symlinks: PathSet,
    inheritance: InheritanceGuard,
    capabilities: CapabilityGuard,
    destination: Option<Destination>,
    /// The sparse file whose content is arriving.
    sparse_file: Option<SparseFile>,
}

/// A file that the agent writes itself.
struct SparseFile {
    writer: SparseWriter,
    /// The hard link to the file. It is sent after the last write, which would reset the file's
    /// time and capabilities.
    link: Entry,
}

impl Relocation {
    /// Returns the replacement of the archive's next part.
    fn rewrite(&mut self, mut part: &[u8]) -> Result<Vec<u8>, RelocationError> {
        let mut out = Vec::with_capacity(part.len());

        while let Some(item) = self.scanner.next_item(&mut part)? {
            match item {
                Item::Entry(entry) => {
                    self.end_sparse_file(&mut out)?;
                    self.start_entry(*entry, &mut out)?;
                }
                Item::Content(content) => match &mut self.sparse_file {
                    Some(file) => file
                        .writer
                        .write(content)
                        .map_err(RelocationError::Sparse)?,
                    None => out.extend_from_slice(content),
                },
                Item::End => {
                    self.end_sparse_file(&mut out)?;
                    out.extend([0; 2 * BLOCK_BYTES]);
                }
            }
        }
        Ok(out)
    }

    fn start_entry(&mut self, mut entry: Entry, out: &mut Vec<u8>) -> Result<(), RelocationError> {
        let kind = entry.header.entry_type();
        self.check_attributes(&entry)?;
        self.inheritance.complete(kind, &mut entry.records);
        self.relocate_entry(&mut entry)?;
        self.capabilities.complete(&mut entry);

        if let Some(destination) = &mut self.destination
            && let Ok(path) = as_path(&entry.name).strip_prefix(MOUNT_DIR)
        {
            destination.note_empty_attributes(path, &entry.records);
        }

        if kind.is_file()
            && let Some(destination) = &mut self.destination
            && let Some(file_bytes) = sparse::take_file_size(&mut entry.records)
        {
            let created = destination.create_sparse(file_bytes);
            let (path, writer) = created.map_err(RelocationError::Sparse)?;

            entry.header.set_entry_type(EntryType::Link);
            entry.link_target = format!("{MOUNT_DIR}/{path}").into_bytes();
            entry.size = 0;
            self.sparse_file = Some(SparseFile {
                writer,
                link: entry,
            });
            return Ok(());
        }

        Ok(write_headers(entry, out)?)
    }

    fn end_sparse_file(&mut self, out: &mut Vec<u8>) -> Result<(), RelocationError> {
        if let Some(SparseFile { writer, link }) = self.sparse_file.take() {
            writer.finish().map_err(RelocationError::Sparse)?;
            write_headers(link, out)?;
        }
        Ok(())
    }

    /// Fails if the extraction would drop an ACL or an extended attribute of `entry`.
    fn check_attributes(&self, entry: &Entry) -> Result<(), RelocationError> {
        let path = as_path(&entry.name);
        if attributes::has_text_acl(&entry.records) {
            return Err(RelocationError::TextAcl(path.to_owned()));
        }

        if let Some(destination) = &self.destination
            && let Some(name) = destination.unsupported_attribute(&entry.records)
        {
            return Err(RelocationError::Unsupported {
                path: path.to_owned(),
                name: name.to_owned(),
            });
        }
        Ok(())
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

    out.extend(attributes::encode(&entry.records)?);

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
    fn acl_that_is_only_text_is_refused() {
        let result_for = |acl: &str| {
            let mut builder = Builder::new(Vec::new());
            let records = [("SCHILY.acl.access", acl.as_bytes())];
            builder.append_pax_extensions(records).unwrap();
            append(&mut builder, Regular, "");
            rewrite(&builder.into_inner().unwrap(), 700)
        };

        let plain = "user::rw-\ngroup::---\nother::---\n";
        assert!(result_for(plain).is_ok());

        let result = result_for(&format!("{plain}user:ann:rw-\nmask::rw-\n"));
        assert!(matches!(result, Err(RelocationError::TextAcl(_))));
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
