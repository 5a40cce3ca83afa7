//! Reproducible tar archives for container images.
//!
//! Every entry has mode 0755, belongs to root and has no timestamp. An image's id therefore depends
//! only on its contents.

use std::io;
use tar::{Builder, EntryType, Header};

/// Appends a directory to `archive`.
pub fn append_dir(archive: &mut Builder<Vec<u8>>, name: &str) -> io::Result<()> {
    archive.append_data(&mut header(EntryType::Directory, 0), name, io::empty())
}

/// Appends a file to `archive`.
pub fn append_file(archive: &mut Builder<Vec<u8>>, name: &str, content: &[u8]) -> io::Result<()> {
    let mut header = header(EntryType::Regular, content.len());
    archive.append_data(&mut header, name, content)
}

fn header(kind: EntryType, size: usize) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}
