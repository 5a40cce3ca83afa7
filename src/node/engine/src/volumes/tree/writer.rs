//! A writer of tar entries, with the extended attributes and the holes of their files.
//!
//! `tar::Builder` is unsuitable. It normalizes the targets of links, and it ends the archive when
//! it is dropped, even after an error.

use super::walk::Entry;
use crate::volumes::attributes::{self, InheritanceGuard, Records};
use crate::volumes::sparse::SparseMap;
use hyper::body::Bytes;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use tar::{EntryType, Header};
use tokio::sync::mpsc;

const BLOCK_BYTES: usize = 512;
/// The size at which a part is sent. It is a multiple of the block size.
const PART_BYTES: usize = 256 * 1024;
/// The size of a header's fields for the name and for the target of a link.
const NAME_BYTES: usize = 100;
/// The name in the header of a sparse file. Its records have the real one.
const SPARSE_NAME: &[u8] = b"./GNUSparseFile.0/file";

/// Writes entries to a channel. All methods block, and fail if the channel is closed.
pub struct ArchiveWriter {
    /// The next part. It always starts at the beginning of a block.
    part: Vec<u8>,
    out: mpsc::Sender<Bytes>,
    inheritance: InheritanceGuard,
}

impl ArchiveWriter {
    pub fn new(out: mpsc::Sender<Bytes>) -> Self {
        Self {
            part: Vec::new(),
            out,
            inheritance: InheritanceGuard::default(),
        }
    }

    /// Writes an empty file or directory that belongs to root.
    pub fn append_empty(&mut self, name: &str, kind: EntryType) -> io::Result<()> {
        self.append_header(new_header(kind), name.as_bytes(), b"")
    }

    /// Writes a regular file as `name`. If `content` fails or ends early, the entry is filled with
    /// zeros, so the archive can continue after that error.
    pub fn append_file(&mut self, name: &[u8], entry: &Entry, content: &File) -> io::Result<()> {
        let metadata = &entry.metadata;
        let mut records = self.attributes_of(entry, EntryType::Regular)?;

        let Some(map) = SparseMap::of(content, metadata)? else {
            let mut header = header_with(Header::new_gnu(), metadata, EntryType::Regular);
            header.set_size(metadata.len());
            self.append_records(&records)?;
            self.append_header(header, name, b"")?;

            let whole = 0..metadata.len();
            return self.append_regions(content, &[whole]);
        };

        // GNU tar reads the records of a sparse file only after a header of this format.
        let mut header = header_with(Header::new_ustar(), metadata, EntryType::Regular);
        let encoded = map.encode();
        header.set_size(encoded.len() as u64 + map.data_bytes());
        records.extend(map.records(name));
        self.append_records(&records)?;
        self.append_header(header, SPARSE_NAME, b"")?;

        self.part.extend(encoded);
        self.append_regions(content, &map.regions)
    }

    /// Writes these `regions` of `content`. After an error, it writes zeros for the rest.
    fn append_regions(&mut self, content: &File, regions: &[Range<u64>]) -> io::Result<()> {
        let mut result = Ok(());

        for region in regions {
            let mut missing = region.end - region.start;
            if result.is_ok() {
                result = self.append_from(content, region.start, &mut missing);
            }
            self.append_content(io::repeat(0), &mut missing)?;
        }

        self.end_block();
        result
    }

    fn append_from(
        &mut self,
        mut content: &File,
        offset: u64,
        missing: &mut u64,
    ) -> io::Result<()> {
        content.seek(SeekFrom::Start(offset))?;
        self.append_content(content, missing)
    }

    /// Writes a hard link to the earlier entry `target`.
    pub fn append_hard_link(
        &mut self,
        name: &[u8],
        entry: &Entry,
        target: &[u8],
    ) -> io::Result<()> {
        // A destination of an earlier release would otherwise lose the file's capabilities.
        let records = self.attributes_of(entry, EntryType::Link)?;
        self.append_records(&records)?;

        let header = header_with(Header::new_gnu(), &entry.metadata, EntryType::Link);
        self.append_header(header, name, target)
    }

    /// Writes a directory, a symbolic link, a named pipe or a device file.
    pub fn append_special(&mut self, name: &[u8], entry: &Entry) -> io::Result<()> {
        let metadata = &entry.metadata;
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => EntryType::Directory,
            kind if kind.is_symlink() => EntryType::Symlink,
            kind if kind.is_fifo() => EntryType::Fifo,
            kind if kind.is_char_device() => EntryType::Char,
            kind if kind.is_block_device() => EntryType::Block,
            _ => return Err(io::Error::other("unsupported type of file")),
        };

        let mut header = header_with(Header::new_gnu(), metadata, kind);
        let device = metadata.rdev() as rustix::fs::Dev;
        header.set_device_major(rustix::fs::major(device))?;
        header.set_device_minor(rustix::fs::minor(device))?;

        let target = match kind {
            EntryType::Symlink => entry.link_target()?,
            _ => Vec::new(),
        };
        let records = self.attributes_of(entry, kind)?;
        self.append_records(&records)?;
        self.append_header(header, name, &target)
    }

    /// Writes the end marker.
    pub fn append_end(&mut self) {
        self.part.extend([0; 2 * BLOCK_BYTES]);
    }

    /// Sends the current part. An empty one shows that the caller is still working.
    pub fn flush(&mut self) -> io::Result<()> {
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        let sent = self.out.blocking_send(part.into());
        sent.map_err(|_| io::Error::other("the transfer was cancelled"))
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.part.len() >= PART_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes `missing` bytes of `content`, and counts them down.
    fn append_content(&mut self, mut content: impl Read, missing: &mut u64) -> io::Result<()> {
        while *missing > 0 {
            self.flush_if_full()?;

            let start = self.part.len();
            let limit = u64::min(*missing, (PART_BYTES - start) as u64);
            let read = content.by_ref().take(limit).read_to_end(&mut self.part);
            *missing -= (self.part.len() - start) as u64;

            if read? == 0 {
                return Err(io::Error::other("the file has shrunk"));
            }
        }
        Ok(())
    }

    fn attributes_of(&mut self, entry: &Entry, kind: EntryType) -> io::Result<Records> {
        let mut records = attributes::read(&entry.pinned_path())?;
        self.inheritance.complete(kind, &mut records);
        Ok(records)
    }

    fn append_records(&mut self, records: &Records) -> io::Result<()> {
        self.part.extend(attributes::encode(records)?);
        Ok(())
    }

    fn append_header(&mut self, mut header: Header, name: &[u8], target: &[u8]) -> io::Result<()> {
        let fields = header.as_old_mut();
        fields.name = self.append_long_name(EntryType::GNULongName, name);
        fields.linkname = self.append_long_name(EntryType::GNULongLink, target);

        header.set_cksum();
        self.part.extend(header.as_bytes());
        self.flush_if_full()
    }

    /// Writes an extension of this `kind` if `name` needs one. Returns the value of its field.
    fn append_long_name(&mut self, kind: EntryType, name: &[u8]) -> [u8; NAME_BYTES] {
        if name.len() > NAME_BYTES {
            let mut header = new_header(kind);
            header.set_size(name.len() as u64);
            header.set_cksum();

            self.part.extend(header.as_bytes());
            self.part.extend(name);
            self.end_block();
        }

        std::array::from_fn(|index| name.get(index).copied().unwrap_or(0))
    }

    fn end_block(&mut self) {
        let length = self.part.len().next_multiple_of(BLOCK_BYTES);
        self.part.resize(length, 0);
    }
}

fn new_header(kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(0o700);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// Fills a blank `header` with the attributes of a file, and with the size 0.
fn header_with(mut header: Header, metadata: &Metadata, kind: EntryType) -> Header {
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(metadata.mode() & 0o7777);
    header.set_uid(metadata.uid().into());
    header.set_gid(metadata.gid().into());

    // The engine does not restore times before 1970.
    header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
    header
}
