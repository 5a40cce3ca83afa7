//! Copy-on-write view of a file. Writes stay in memory.
//!
//! redb repairs a file when it opens it. With this view, the file can be repaired and validated
//! before anything on disk is modified.

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

const PAGE_SIZE: u64 = 4_096;

/// A redb storage backend that reads from a file and never writes to it.
#[derive(Debug)]
pub struct Overlay {
    file: File,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    len: u64,
    /// How many bytes of the file are still visible. Truncated data stays hidden if the view grows
    /// again.
    file_len: u64,
    written: BTreeMap<u64, Box<[u8; PAGE_SIZE as usize]>>,
}

impl Overlay {
    /// Opens `path` read-only.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();

        Ok(Self {
            file,
            state: Mutex::new(State {
                len,
                file_len: len,
                written: BTreeMap::new(),
            }),
        })
    }

    /// Returns whether the view has zero length.
    pub fn is_empty(&self) -> bool {
        self.state().len == 0
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns a copy of a page. Bytes that were not written and are not in the file are zero.
    fn page(&self, state: &State, number: u64) -> io::Result<Box<[u8; PAGE_SIZE as usize]>> {
        if let Some(page) = state.written.get(&number) {
            return Ok(page.clone());
        }

        let mut page = Box::new([0; PAGE_SIZE as usize]);
        let start = number * PAGE_SIZE;
        let available = state.file_len.saturating_sub(start).min(PAGE_SIZE) as usize;
        self.file.read_exact_at(&mut page[..available], start)?;
        Ok(page)
    }
}

/// Splits a byte range into pages. Yields each page number and the range within that page.
fn pages(offset: u64, len: usize) -> impl Iterator<Item = (u64, std::ops::Range<usize>)> {
    let end = offset.saturating_add(len as u64);
    let mut position = offset;
    std::iter::from_fn(move || {
        if position >= end {
            return None;
        }

        let number = position / PAGE_SIZE;
        let page_start = number * PAGE_SIZE;
        let stop = end.min((number + 1).saturating_mul(PAGE_SIZE));
        let range = (position - page_start) as usize..(stop - page_start) as usize;
        position = stop;
        Some((number, range))
    })
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        let end = offset.checked_add(out.len() as u64);
        if end.is_none_or(|end| end > state.len) {
            return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
        }

        let mut rest = out;
        for (number, range) in pages(offset, rest.len()) {
            let (part, after) = rest.split_at_mut(range.len());
            part.copy_from_slice(&self.page(&state, number)?[range]);
            rest = after;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.state();
        if len < state.len {
            state.file_len = state.file_len.min(len);

            // Drop the pages after the new end, and clear the rest of the last page.
            state.written.split_off(&len.div_ceil(PAGE_SIZE));
            if let Some(last) = state.written.get_mut(&(len / PAGE_SIZE)) {
                last[(len % PAGE_SIZE) as usize..].fill(0);
            }
        }

        state.len = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.state();
        let mut rest = data;
        for (number, range) in pages(offset, data.len()) {
            let (part, after) = rest.split_at(range.len());
            let mut page = self.page(&state, number)?;
            page[range].copy_from_slice(part);
            state.written.insert(number, page);
            rest = after;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_visible_and_file_is_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let original: Vec<u8> = (0..10_000u32).map(|n| n as u8).collect();
        std::fs::write(&path, &original).unwrap();
        let overlay = Overlay::open(&path).unwrap();
        let read = |offset, len| {
            let mut out = vec![0; len];
            overlay.read(offset, &mut out).map(|()| out)
        };
        assert_eq!(read(0, 10_000).unwrap(), original);
        assert!(read(9_999, 2).is_err());
        overlay.write(4_090, &[0xee; 20]).unwrap();
        let mut expected = original.clone();
        expected[4_090..4_110].fill(0xee);
        assert_eq!(read(0, 10_000).unwrap(), expected);
        // After truncating and growing, reads return zeros instead of the old bytes.
        overlay.set_len(4_100).unwrap();
        overlay.set_len(10_000).unwrap();
        expected[4_100..].fill(0);
        assert_eq!(read(0, 10_000).unwrap(), expected);
        assert_eq!(std::fs::read(&path).unwrap(), original);
    }
}
