//! The loader's only access to files. They come from the disk, or from the record of a deploy.
//!
//! Each file is read at most once, because it may be a pipe.

use crate::error::ReadError;
use crate::text::{read_bytes, read_text};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The text files by their paths. `None` stands for an optional file that does not exist.
pub type Texts = BTreeMap<String, Option<String>>;

/// Where a file comes from that has not been read yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Disk,
    Record,
}

/// The files of one stack.
pub struct Files {
    origin: Origin,
    texts: RefCell<Texts>,
    /// The contents of secrets and configs, which are never recorded.
    contents: RefCell<BTreeMap<PathBuf, Vec<u8>>>,
}

impl Files {
    /// Returns the files of this machine.
    pub fn on_disk() -> Self {
        Self {
            origin: Origin::Disk,
            texts: RefCell::default(),
            contents: RefCell::default(),
        }
    }

    /// Returns files that consist only of an earlier [`Self::record`].
    pub fn recorded(texts: Texts) -> Self {
        Self {
            origin: Origin::Record,
            texts: RefCell::new(texts),
            contents: RefCell::default(),
        }
    }

    /// Returns the text files that were read or found missing.
    pub fn record(&self) -> Texts {
        self.texts.borrow().clone()
    }

    /// Reads a text file, or stdin for `-`.
    pub fn text(&self, path: &Path) -> Result<String, ReadError> {
        if let Some(Some(text)) = self.texts.borrow().get(&key(path)) {
            return Ok(text.clone());
        }
        if self.origin == Origin::Record {
            return Err(ReadError::NotRecorded(path.to_owned()));
        }

        let text = read_text(path)?;
        let mut texts = self.texts.borrow_mut();
        texts.insert(key(path), Some(text.clone()));
        Ok(text)
    }

    /// Returns false if an optional text file is known not to exist. It may be a pipe from a
    /// password manager.
    pub fn exists(&self, path: &Path) -> bool {
        if let Some(text) = self.texts.borrow().get(&key(path)) {
            return text.is_some();
        }

        // A file that the record does not mention may exist, so it must not be skipped.
        if self.origin == Origin::Record || (path.exists() && !path.is_dir()) {
            return true;
        }

        self.texts.borrow_mut().insert(key(path), None);
        false
    }

    /// Reads the content of a secret or config. It is empty if the files are a record.
    pub fn content(&self, path: &Path, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
        if self.origin == Origin::Record {
            return Ok(Vec::new());
        }
        if let Some(content) = self.contents.borrow().get(path) {
            return Ok(content.clone());
        }

        let content = read_bytes(path, max_bytes)?;
        let mut contents = self.contents.borrow_mut();
        contents.insert(path.to_owned(), content.clone());
        Ok(content)
    }
}

fn key(path: &Path) -> String {
    path.display().to_string()
}
