//! Streaming check of a tar archive, in constant memory.
//!
//! The scanner makes up for two things that Docker does when it extracts an archive:
//!
//! - Docker reports no error if the archive was cut between two entries. The scanner requires the
//!   end marker.
//! - Docker ignores the entry of the top directory. The scanner returns its owner, mode and time.

use tar::{EntryType, Header, PaxExtensions};

const BLOCK_BYTES: usize = 512;
/// Maximum size of one entry's PAX records. Docker has the same limit.
const MAX_PAX_BYTES: u64 = 1024 * 1024;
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

/// The attributes of an archive's top directory, `./`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RootDirectory {
    pub uid: u64,
    pub gid: u64,
    pub mode: u32,
    /// Seconds since the Unix epoch.
    pub mtime: u64,
}

/// Follows the headers of an archive that arrives in parts of any size.
#[derive(Default)]
pub(crate) struct ArchiveScanner {
    /// The received part of the current header.
    header: Vec<u8>,
    /// The number of bytes before the next header.
    remaining: u64,
    /// The PAX records of the latest extended header. They override fields of the entry that
    /// follows that header, and are cleared once that entry has used them.
    pax: Vec<u8>,
    /// The number of bytes of `pax` that are still missing.
    pax_remaining: usize,
    /// The number of received blocks of the end marker.
    zero_blocks: u8,
    root: Option<RootDirectory>,
    /// The number of entries so far, without that of the top directory.
    pub entries: u64,
}

impl ArchiveScanner {
    /// Checks the next part of the archive.
    pub fn scan(&mut self, mut bytes: &[u8]) -> Result<(), ArchiveError> {
        while !bytes.is_empty() && !self.has_ended() {
            bytes = if self.remaining > 0 {
                self.consume_content(bytes)
            } else {
                self.consume_header(bytes)?
            };
        }

        // Only padding may follow the end marker.
        if bytes.iter().all(|byte| *byte == 0) {
            Ok(())
        } else {
            Err(ArchiveError::TrailingData)
        }
    }

    /// Returns whether the end marker has arrived.
    pub fn has_ended(&self) -> bool {
        self.zero_blocks == END_BLOCKS
    }

    /// Checks that the archive is complete. Returns its top directory, if it has such an entry.
    pub fn finish(&self) -> Result<Option<RootDirectory>, ArchiveError> {
        if self.has_ended() {
            Ok(self.root)
        } else {
            Err(ArchiveError::Truncated)
        }
    }

    /// Skips the content of the current entry, but keeps PAX records. Returns the bytes after it.
    fn consume_content<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let length = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(bytes.len());
        self.remaining -= length as u64;

        let pax_length = self.pax_remaining.min(length);
        self.pax.extend_from_slice(&bytes[..pax_length]);
        self.pax_remaining -= pax_length;

        &bytes[length..]
    }

    /// Collects the current header, and checks it once it is complete. Returns the bytes after it.
    fn consume_header<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], ArchiveError> {
        let missing = BLOCK_BYTES - self.header.len();
        let (head, rest) = bytes.split_at(missing.min(bytes.len()));
        self.header.extend_from_slice(head);

        if self.header.len() == BLOCK_BYTES {
            self.scan_header().ok_or(ArchiveError::InvalidHeader)?;
            self.header.clear();
        }
        Ok(rest)
    }

    /// Handles a complete header. Returns `None` if it is invalid.
    fn scan_header(&mut self) -> Option<()> {
        if self.header == [0; BLOCK_BYTES] {
            self.zero_blocks += 1;
            return Some(());
        }

        // No entry may follow the first block of the end marker.
        if self.zero_blocks > 0 {
            return None;
        }

        let header = Header::from_byte_slice(&self.header);
        let mut expected = header.clone();
        expected.set_cksum();
        if header.cksum().ok()? != expected.cksum().ok()? {
            return None;
        }

        let size = match header.entry_type() {
            EntryType::XHeader => {
                let size = header
                    .entry_size()
                    .ok()
                    .filter(|size| *size <= MAX_PAX_BYTES)?;
                self.pax.clear();
                self.pax_remaining = usize::try_from(size).ok()?;
                size
            }
            EntryType::GNULongName | EntryType::GNULongLink => header.entry_size().ok()?,
            kind => {
                if kind.is_dir() && matches!(&*header.path_bytes(), b"." | b"./") {
                    self.root = Some(RootDirectory {
                        uid: pax_number(&self.pax, "uid").or(header.uid().ok())?,
                        gid: pax_number(&self.pax, "gid").or(header.gid().ok())?,
                        mode: header.mode().ok()?,
                        mtime: header.mtime().ok()?,
                    });
                } else {
                    self.entries += 1;
                }

                let size = pax_number(&self.pax, "size").or(header.entry_size().ok())?;
                self.pax.clear();
                size
            }
        };

        self.remaining = size.checked_next_multiple_of(BLOCK_BYTES as u64)?;
        Some(())
    }
}

/// Returns a numeric PAX record. It overrides a header field that is too small for the value.
fn pax_number(records: &[u8], key: &str) -> Option<u64> {
    let record = PaxExtensions::new(records)
        .flatten()
        .find(|record| record.key() == Ok(key))?;
    record.value().ok()?.parse().ok()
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

    fn scan(bytes: &[u8], part_size: usize) -> Result<Option<RootDirectory>, ArchiveError> {
        let mut scanner = ArchiveScanner::default();
        bytes
            .chunks(part_size)
            .try_for_each(|part| scanner.scan(part))?;
        scanner.finish()
    }

    #[test]
    fn complete_archive_in_parts_of_any_size_yields_top_directory() {
        for part_size in [1, 511, 512, 513, 1 << 20] {
            let root = RootDirectory {
                uid: 3_000_000,
                gid: 71,
                mode: 0o700,
                mtime: 5,
            };
            assert_eq!(scan(&archive(), part_size), Ok(Some(root)), "{part_size}");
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
        let mut oversized = header(EntryType::XHeader, MAX_PAX_BYTES + 1);
        oversized.set_cksum();
        assert_eq!(
            scan(oversized.as_bytes(), 700),
            Err(ArchiveError::InvalidHeader)
        );
    }
}
