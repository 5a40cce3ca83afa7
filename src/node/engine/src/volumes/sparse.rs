//! Files with holes, in version 1.0 of GNU tar's sparse format for PAX archives.
//!
//! The content of such an entry is a *map* of the regions with data, padded to whole blocks, and
//! then the data of these regions. The map has decimal numbers, one in each line: the count of the
//! regions, and then the offset and the length of each.

use super::BLOCK_BYTES;
use super::attributes::Records;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

const MAJOR_KEY: &str = "GNU.sparse.major";
const MINOR_KEY: &str = "GNU.sparse.minor";
const SIZE_KEY: &str = "GNU.sparse.realsize";
/// The key of the file's name. The header has another one, for programs that lack the format.
pub(super) const NAME_KEY: &str = "GNU.sparse.name";

/// The most regions in a written map. The engine refuses a map of more than 1 MiB.
const MAX_WRITTEN_REGIONS: usize = 24_000;
/// The most regions in a received map. It limits the memory to 64 MiB.
const MAX_RECEIVED_REGIONS: u64 = 1 << 22;

/// Returns the space that a file takes, if that is less than its size.
pub(super) fn allocated_bytes(metadata: &Metadata) -> Option<u64> {
    // The unit of `st_blocks` does not depend on the file system.
    let bytes = metadata.blocks().saturating_mul(512);
    (bytes < metadata.len()).then_some(bytes)
}

/// The regions of a file that have data, in ascending order.
pub(super) struct SparseMap {
    /// The last region ends at the end of the file, and may be empty.
    pub regions: Vec<Range<u64>>,
    file_bytes: u64,
}

impl SparseMap {
    /// Returns the map of a file, or `None` if it has no holes. Changes the file's position.
    pub fn of(file: &File, metadata: &Metadata) -> io::Result<Option<Self>> {
        if allocated_bytes(metadata).is_none() {
            return Ok(None);
        }

        let file_bytes = metadata.len();
        let mut map = Self {
            regions: Vec::new(),
            file_bytes,
        };
        let mut min_hole_bytes = 1;
        let mut position = 0;
        while let Some(region) = next_region(file, position..file_bytes)? {
            position = region.end;
            map.push(region, min_hole_bytes);

            // If there are too many holes, the smallest ones count as data.
            while map.regions.len() > MAX_WRITTEN_REGIONS {
                min_hole_bytes *= 2;
                for region in std::mem::take(&mut map.regions) {
                    map.push(region, min_hole_bytes);
                }
            }
        }
        map.push(file_bytes..file_bytes, 1);

        // A compressed file also takes less space than its size.
        Ok((map.data_bytes() < file_bytes).then_some(map))
    }

    /// Appends `region`, or joins it to the last one if the hole between them is too small.
    fn push(&mut self, region: Range<u64>, min_hole_bytes: u64) {
        match self.regions.last_mut() {
            Some(last) if region.start - last.end < min_hole_bytes => last.end = region.end,
            _ => self.regions.push(region),
        }
    }

    /// Returns the size of all regions.
    pub fn data_bytes(&self) -> u64 {
        self.regions.iter().map(|it| it.end - it.start).sum()
    }

    /// Returns the start of the entry's content.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = format!("{}\n", self.regions.len());
        for Range { start, end } in &self.regions {
            text.push_str(&format!("{start}\n{}\n", end - start));
        }

        let mut bytes = text.into_bytes();
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        bytes
    }

    /// Returns the records that mark an entry as the sparse file `name`.
    pub fn records(&self, name: &[u8]) -> Records {
        Records::from([
            (MAJOR_KEY.to_owned(), b"1".to_vec()),
            (MINOR_KEY.to_owned(), b"0".to_vec()),
            (NAME_KEY.to_owned(), name.to_vec()),
            (SIZE_KEY.to_owned(), self.file_bytes.to_string().into()),
        ])
    }
}

/// Returns the first region with data `within` a part of a file.
fn next_region(file: &File, within: Range<u64>) -> io::Result<Option<Range<u64>>> {
    let find = || -> Result<Range<u64>, Errno> {
        let start = seek(file, SeekFrom::Data(within.start))?;
        Ok(start..seek(file, SeekFrom::Hole(start))?.min(within.end))
    };

    match find() {
        Ok(region) if region.start >= within.end => Ok(None),
        // A running task may have just turned the region into a hole.
        Ok(region) => Ok(Some(region.start..region.end.max(region.start + 1))),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// If `records` mark a sparse file, removes that mark and returns the size of the file.
pub(crate) fn take_file_size(records: &mut Records) -> Option<u64> {
    if records.get(MAJOR_KEY)? != b"1" || records.get(MINOR_KEY)? != b"0" {
        return None;
    }
    let size = str::from_utf8(records.get(SIZE_KEY)?).ok()?.parse().ok()?;

    for key in [MAJOR_KEY, MINOR_KEY, SIZE_KEY] {
        records.remove(key);
    }
    Some(size)
}

/// Writes a file from the content of a sparse entry, which arrives in parts of any size.
pub(crate) struct SparseWriter {
    file: File,
    file_bytes: u64,
    /// The part of the entry that arrives next.
    expected: Field,
    /// The value of the digits in the map's current line.
    number: u64,
    /// The number of received bytes of the map, with its padding.
    map_bytes: usize,
    /// The number of regions that the rest of the map has.
    unread_regions: u64,
    /// The regions, or their parts, whose data has not arrived.
    regions: VecDeque<Range<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Count,
    Offset,
    /// The length of the region at this offset.
    Length(u64),
    Data,
}

impl SparseWriter {
    /// Makes the empty `file` one hole of `file_bytes`.
    pub fn new(file: File, file_bytes: u64) -> io::Result<Self> {
        file.set_len(file_bytes)?;

        Ok(Self {
            file,
            file_bytes,
            expected: Field::Count,
            number: 0,
            map_bytes: 0,
            unread_regions: 0,
            regions: VecDeque::new(),
        })
    }

    /// Handles the next part of the content, which padding may follow.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !self.has_map()
            && let Some(byte) = bytes.split_off_first()
        {
            self.map_bytes += 1;
            self.read_map(*byte).ok_or_else(damaged)?;
        }

        while !bytes.is_empty()
            && let Some(region) = self.regions.front_mut()
        {
            let length = u64::min(region.end - region.start, bytes.len() as u64);
            let (data, rest) = bytes.split_at(length as usize);
            self.file.write_all_at(data, region.start)?;

            bytes = rest;
            region.start += length;
            if region.is_empty() {
                self.regions.pop_front();
            }
        }
        Ok(())
    }

    /// Fails unless the data of all regions has arrived.
    pub fn finish(self) -> io::Result<()> {
        if !self.has_map() || !self.regions.is_empty() {
            return Err(damaged());
        }
        Ok(())
    }

    fn has_map(&self) -> bool {
        self.expected == Field::Data && self.map_bytes.is_multiple_of(BLOCK_BYTES)
    }

    /// Handles one byte of the map or of its padding. Returns `None` if the map is invalid.
    fn read_map(&mut self, byte: u8) -> Option<()> {
        match (self.expected, byte) {
            (Field::Data, _) => {}
            (_, b'0'..=b'9') => {
                let digit = u64::from(byte - b'0');
                self.number = self.number.checked_mul(10)?.checked_add(digit)?;
            }
            (_, b'\n') => self.expected = self.end_line()?,
            _ => return None,
        }
        Some(())
    }

    /// Stores the number in the current line, and returns the field that follows it.
    fn end_line(&mut self) -> Option<Field> {
        let number = std::mem::take(&mut self.number);

        match self.expected {
            Field::Count if number <= MAX_RECEIVED_REGIONS => self.unread_regions = number,
            Field::Count | Field::Data => return None,
            Field::Offset => return Some(Field::Length(number)),
            Field::Length(offset) => {
                let end = offset.checked_add(number);
                let end = end.filter(|end| *end <= self.file_bytes)?;
                if number > 0 {
                    self.regions.push_back(offset..end);
                }
                self.unread_regions -= 1;
            }
        }

        match self.unread_regions {
            0 => Some(Field::Data),
            _ => Some(Field::Offset),
        }
    }
}

fn damaged() -> io::Error {
    io::Error::other("its map of holes is damaged")
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::io::Read;

    fn receive(content: &[u8], file_bytes: u64, part_size: usize) -> io::Result<Vec<u8>> {
        let mut file = tempfile::tempfile()?;
        let mut writer = SparseWriter::new(file.try_clone()?, file_bytes)?;
        for part in content.chunks(part_size) {
            writer.write(part)?;
        }
        writer.finish()?;

        let mut written = Vec::new();
        file.read_to_end(&mut written)?;
        Ok(written)
    }

    fn entry(map: &str, data: &[u8]) -> Vec<u8> {
        let mut content = map.as_bytes().to_vec();
        content.resize(BLOCK_BYTES, 0);
        [content.as_slice(), data].concat()
    }

    #[test]
    fn regions_are_written_from_parts_of_any_size() {
        let content = entry("3\n1\n2\n5\n1\n8\n0\n", b"abc\0\0");

        for part_size in [1, 511, 513, 4096] {
            assert_eq!(receive(&content, 8, part_size).unwrap(), b"\0ab\0\0c\0\0");
        }
    }

    #[test]
    fn damaged_map_is_refused() {
        let beyond_u64 = "1\n0\n99999999999999999999\n";
        for map in [
            "",
            "x\n",
            "9999999\n",
            "2\n0\n1\n",
            "1\n7\n2\n",
            "1\n0\n4\n",
            beyond_u64,
        ] {
            assert!(receive(&entry(map, b"abc"), 8, 700).is_err(), "{map:?}");
        }
    }

    #[test]
    fn file_with_too_many_holes_keeps_the_large_ones() {
        let file = tempfile::tempfile().unwrap();
        for index in 0..=MAX_WRITTEN_REGIONS as u64 {
            file.write_all_at(b"x", index * 8192).unwrap();
        }
        file.write_all_at(b"x", 1 << 30).unwrap();

        let map = SparseMap::of(&file, &file.metadata().unwrap()).unwrap();

        let dense = 0..MAX_WRITTEN_REGIONS as u64 * 8192 + 4096;
        assert_eq!(map.unwrap().regions, [dense, 1 << 30..(1 << 30) + 1]);
    }
}
