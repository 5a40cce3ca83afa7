//! Streaming reader of a tar archive, in constant memory.
//!
//! Docker reports no error if an archive was cut between two entries, so the scanner requires the
//! end marker. It resolves extension headers as Docker does, with Go's `archive/tar`.

use std::collections::BTreeMap;
use tar::{EntryType, Header};

pub(crate) const BLOCK_BYTES: usize = 512;
/// Maximum size of one entry's PAX records, or of a long name. Docker has the same limit.
const MAX_EXTENSION_BYTES: u64 = 1024 * 1024;
/// An archive ends with this many blocks of zeros.
const END_BLOCKS: u8 = 2;
/// The first bytes of compressed data, and the program that writes them.
const COMPRESSION_FORMATS: [(&[u8], &str); 4] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"BZh", "bzip2"),
];

/// The reason why the data is not a complete tar archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The data starts like the output of a compression program.
    #[error("the data is compressed with {program}")]
    Compressed {
        /// The program's name. It decompresses with the options `-dc`.
        program: &'static str,
    },
    /// A header has the wrong format or checksum.
    #[error("the data is not an uncompressed tar archive, or it is damaged")]
    InvalidHeader,
    /// The end marker is missing.
    #[error("the tar archive is incomplete")]
    Truncated,
    /// The end marker is followed by more than padding. Disk images start with such a marker.
    #[error(
        "the data is not a single tar archive: other data follows the end marker, as in a disk \
         image"
    )]
    TrailingData,
}

/// Checks the first bytes of an archive. `is_complete` is true if no more bytes follow.
pub fn check_archive_start(bytes: &[u8], is_complete: bool) -> Result<(), ArchiveError> {
    let mut scanner = ArchiveScanner::default();

    // A file name can start with the same bytes as compressed data, so the header decides first.
    let (first, rest) = bytes.split_at(BLOCK_BYTES.min(bytes.len()));
    let first_result = scanner.scan(first);
    let lacks_header = is_complete && first.len() < BLOCK_BYTES;
    if first_result.is_err() || lacks_header {
        return Err(explain_invalid_start(bytes));
    }

    scanner.scan(rest)?;
    if is_complete {
        scanner.finish()?;
    }
    Ok(())
}

/// Returns the error for data that does not start with a tar header.
fn explain_invalid_start(bytes: &[u8]) -> ArchiveError {
    for (magic, program) in COMPRESSION_FORMATS {
        if bytes.starts_with(magic) {
            return ArchiveError::Compressed { program };
        }
    }
    ArchiveError::InvalidHeader
}

/// The metadata of one file, from its header and from the extension headers before that.
pub(crate) struct Entry {
    /// The other fields override its name, its link target and its size.
    pub header: Header,
    pub name: Vec<u8>,
    pub link_target: Vec<u8>,
    /// The number of bytes of the content, without padding.
    pub size: u64,
    /// The PAX records that the fields above do not contain.
    pub records: BTreeMap<String, Vec<u8>>,
}

/// One part of an archive.
pub(crate) enum Item<'a> {
    /// The start of an entry.
    Entry(Box<Entry>),
    /// The next bytes of the latest entry's content, or of its padding.
    Content(&'a [u8]),
    /// The end marker.
    End,
}

/// The content of the extension headers that apply to the next entry.
#[derive(Default)]
struct Extensions {
    pax: Vec<u8>,
    long_name: Vec<u8>,
    long_link_target: Vec<u8>,
}

/// Follows the headers of an archive that arrives in parts of any size.
#[derive(Default)]
pub(crate) struct ArchiveScanner {
    /// The received part of the current header.
    header: Vec<u8>,
    /// The number of bytes before the next header.
    remaining: u64,
    /// The type of the header to which those bytes belong.
    kind: Option<EntryType>,
    extensions: Extensions,
    /// The number of received blocks of the end marker.
    zero_blocks: u8,
    /// The number of entries so far, without that of the top directory.
    pub entries: u64,
}

impl ArchiveScanner {
    /// Checks the next part of the archive.
    pub fn scan(&mut self, mut bytes: &[u8]) -> Result<(), ArchiveError> {
        while self.next_item(&mut bytes)?.is_some() {}
        Ok(())
    }

    /// Removes the next item from the start of `bytes`. Returns `None` once they are used up.
    pub fn next_item<'a>(
        &mut self,
        bytes: &mut &'a [u8],
    ) -> Result<Option<Item<'a>>, ArchiveError> {
        while !bytes.is_empty() && !self.has_ended() {
            let item = if self.remaining > 0 {
                self.consume_content(bytes)
            } else {
                self.consume_header(bytes)?
            };
            if item.is_some() {
                return Ok(item);
            }
        }

        // Only padding may follow the end marker.
        if bytes.iter().all(|byte| *byte == 0) {
            Ok(None)
        } else {
            Err(ArchiveError::TrailingData)
        }
    }

    /// Returns whether the end marker has arrived.
    pub fn has_ended(&self) -> bool {
        self.zero_blocks == END_BLOCKS
    }

    /// Checks that the archive is complete.
    pub fn finish(&self) -> Result<(), ArchiveError> {
        if self.has_ended() {
            Ok(())
        } else {
            Err(ArchiveError::Truncated)
        }
    }

    /// Returns the content of an entry, or collects that of an extension header.
    fn consume_content<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<Item<'a>> {
        let length = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(bytes.len());
        let (content, rest) = bytes.split_at(length);
        *bytes = rest;
        self.remaining -= length as u64;

        match self.kind? {
            EntryType::XHeader => self.extensions.pax.extend(content),
            EntryType::GNULongName => self.extensions.long_name.extend(content),
            EntryType::GNULongLink => self.extensions.long_link_target.extend(content),
            // Docker ignores global records.
            EntryType::XGlobalHeader => {}
            _ => return Some(Item::Content(content)),
        }
        None
    }

    /// Collects the current header, and handles it once it is complete.
    fn consume_header(&mut self, bytes: &mut &[u8]) -> Result<Option<Item<'static>>, ArchiveError> {
        let missing = BLOCK_BYTES - self.header.len();
        let (head, rest) = bytes.split_at(missing.min(bytes.len()));
        *bytes = rest;
        self.header.extend_from_slice(head);
        if self.header.len() < BLOCK_BYTES {
            return Ok(None);
        }

        let block = std::mem::take(&mut self.header);
        if block == [0; BLOCK_BYTES] {
            self.zero_blocks += 1;
            return Ok(self.has_ended().then_some(Item::End));
        }

        // No entry may follow the first block of the end marker.
        let header = Header::from_byte_slice(&block);
        if self.zero_blocks > 0 || !has_valid_checksum(header) {
            return Err(ArchiveError::InvalidHeader);
        }

        self.kind = Some(header.entry_type());
        let extension = match header.entry_type() {
            EntryType::XHeader | EntryType::XGlobalHeader => &mut self.extensions.pax,
            EntryType::GNULongName => &mut self.extensions.long_name,
            EntryType::GNULongLink => &mut self.extensions.long_link_target,
            _ => return self.start_entry(header).map(Some),
        };
        extension.clear();

        match header.entry_size() {
            Ok(size) if size <= MAX_EXTENSION_BYTES => self.expect_content(size)?,
            _ => return Err(ArchiveError::InvalidHeader),
        }
        Ok(None)
    }

    fn start_entry(&mut self, header: &Header) -> Result<Item<'static>, ArchiveError> {
        let extensions = std::mem::take(&mut self.extensions);
        let entry = Entry::new(header.clone(), &extensions).ok_or(ArchiveError::InvalidHeader)?;
        self.expect_content(entry.size)?;

        let is_top = entry.header.entry_type().is_dir() && matches!(&*entry.name, b"." | b"./");
        if !is_top {
            self.entries += 1;
        }
        Ok(Item::Entry(Box::new(entry)))
    }

    /// Sets the distance to the next header: `size` bytes, padded to whole blocks.
    fn expect_content(&mut self, size: u64) -> Result<(), ArchiveError> {
        let padded = size.checked_next_multiple_of(BLOCK_BYTES as u64);
        self.remaining = padded.ok_or(ArchiveError::InvalidHeader)?;
        Ok(())
    }
}

impl Entry {
    /// Applies `extensions` to a header. Returns `None` if either is invalid.
    fn new(mut header: Header, extensions: &Extensions) -> Option<Self> {
        let mut records = parse_pax_records(&extensions.pax)?;
        let mut take_record = |key| records.remove(key).unwrap_or_default();

        let name = first_non_empty([
            &take_record(super::sparse::NAME_KEY),
            &extensions.long_name,
            &take_record("path"),
            &header.path_bytes(),
        ]);
        let link_target = first_non_empty([
            &extensions.long_link_target,
            &take_record("linkpath"),
            &header.link_name_bytes().unwrap_or_default(),
        ]);
        let stated_size = match take_record("size").as_slice() {
            [] => header.entry_size().ok()?,
            digits => str::from_utf8(digits).ok()?.parse().ok()?,
        };

        // The oldest format marks a directory only with a slash.
        if header.as_old().linkflag == [0] && name.ends_with(b"/") {
            header.set_entry_type(EntryType::Directory);
        }

        // These types have no content, whatever size their header states.
        let size = match header.entry_type() {
            EntryType::Directory
            | EntryType::Link
            | EntryType::Symlink
            | EntryType::Char
            | EntryType::Block
            | EntryType::Fifo => 0,
            _ => stated_size,
        };

        Some(Self {
            header,
            name,
            link_target,
            size,
            records,
        })
    }
}

fn has_valid_checksum(header: &Header) -> bool {
    let mut expected = header.clone();
    expected.set_cksum();
    header.cksum().ok() == expected.cksum().ok()
}

/// Returns the first of `candidates` that has any text. A zero byte ends a text.
fn first_non_empty<const N: usize>(candidates: [&[u8]; N]) -> Vec<u8> {
    let found = candidates
        .into_iter()
        .filter_map(|bytes| bytes.split(|byte| *byte == 0).next())
        .find(|text| !text.is_empty());
    found.unwrap_or_default().to_vec()
}

/// Parses records of the form `LENGTH KEY=VALUE\n`, which padding may follow.
///
/// `tar::PaxExtensions` splits at each newline, but names and attributes can contain one.
fn parse_pax_records(mut bytes: &[u8]) -> Option<BTreeMap<String, Vec<u8>>> {
    let mut records = BTreeMap::new();

    while bytes.first().is_some_and(|byte| *byte != 0) {
        let space = bytes.iter().position(|byte| *byte == b' ')?;
        let length = str::from_utf8(&bytes[..space]).ok()?.parse().ok()?;
        let (record, rest) = bytes.split_at_checked(length)?;
        bytes = rest;

        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        let key = String::from_utf8_lossy(&pair[..equals]).into_owned();
        records.insert(key, pair[equals + 1..].to_vec());
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(kind: EntryType, size: u64) -> Header {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(0o700);
        header.set_uid(70);
        header.set_gid(71);
        header.set_mtime(5);
        header
    }

    /// Builds an archive whose file is all zeros and has its size only in a PAX record, as files of
    /// more than 8 GiB do.
    fn archive() -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        builder
            .append_pax_extensions([("uid", b"3000000".as_slice())])
            .unwrap();
        builder
            .append_data(&mut header(EntryType::Directory, 0), "./", std::io::empty())
            .unwrap();
        builder
            .append_pax_extensions([("size", b"1500".as_slice())])
            .unwrap();
        builder
            .append_data(
                &mut header(EntryType::Regular, 0),
                "zeros",
                [0; 1500].as_slice(),
            )
            .unwrap();
        builder
            .append_data(
                &mut header(EntryType::Regular, 2),
                "x".repeat(300),
                b"hi".as_slice(),
            )
            .unwrap();
        builder.into_inner().unwrap()
    }

    fn scan(bytes: &[u8], part_size: usize) -> Result<u64, ArchiveError> {
        let mut scanner = ArchiveScanner::default();
        bytes
            .chunks(part_size)
            .try_for_each(|part| scanner.scan(part))?;
        scanner.finish().map(|()| scanner.entries)
    }

    #[test]
    fn entries_are_counted_in_parts_of_any_size() {
        for part_size in [1, 511, 512, 513, 1 << 20] {
            assert_eq!(scan(&archive(), part_size), Ok(2), "{part_size}");
        }
    }

    #[test]
    fn archive_cut_at_any_point_is_incomplete() {
        let archive = archive();
        for length in 0..archive.len() {
            assert_eq!(
                scan(&archive[..length], 700),
                Err(ArchiveError::Truncated),
                "{length}"
            );
        }
    }

    #[test]
    fn only_zeros_may_follow_end_marker() {
        for part_size in [1, 700, 1 << 20] {
            assert!(scan(&[archive(), vec![0; 9000]].concat(), part_size).is_ok());
            let image = [vec![0; 1024], vec![1]].concat();
            assert_eq!(scan(&image, part_size), Err(ArchiveError::TrailingData));
        }
    }

    #[test]
    fn start_of_other_format_is_rejected() {
        assert_eq!(check_archive_start(&archive()[..2000], false), Ok(()));
        assert_eq!(
            check_archive_start(&archive()[..2000], true),
            Err(ArchiveError::Truncated)
        );
        assert_eq!(
            check_archive_start(b"text", true),
            Err(ArchiveError::InvalidHeader)
        );
        let zstd = [b"\x28\xb5\x2f\xfd".to_vec(), vec![7; 600]].concat();
        assert_eq!(
            check_archive_start(&zstd, false),
            Err(ArchiveError::Compressed { program: "zstd" })
        );
    }

    #[test]
    fn damaged_header_and_oversized_pax_records_are_invalid() {
        let mut damaged = archive();
        damaged[3] ^= 1;
        assert_eq!(scan(&damaged, 700), Err(ArchiveError::InvalidHeader));
        let mut oversized = header(EntryType::XHeader, MAX_EXTENSION_BYTES + 1);
        oversized.set_cksum();
        assert_eq!(
            scan(oversized.as_bytes(), 700),
            Err(ArchiveError::InvalidHeader)
        );
    }
}
