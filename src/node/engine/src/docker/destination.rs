//! The agent's own part in an extraction, which needs access to the files of the new volume.
//!
//! The engine would fill the holes of a sparse file. The agent therefore writes each such file into
//! a temporary directory of the volume, and gives the engine a hard link to it. The engine then
//! resolves the name and sets the attributes, as for any other file.
//!
//! The agent also sets the attributes that have no value, after the extraction.

use crate::volumes::attributes::{self, Records};
use crate::volumes::remove_temporary_directory;
use crate::volumes::sparse::SparseWriter;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The directory of a volume into which an archive is extracted.
pub(super) struct Destination {
    root: PathBuf,
    /// The name of the temporary directory.
    directory: String,
    /// The number of files in that directory. It exists from the first one on.
    files: u64,
    /// The attributes without a value, each as its file's path in the volume and its name.
    empty_attributes: Vec<(PathBuf, String)>,
}

impl Destination {
    /// `id` must be random, so that no entry of the archive has the temporary directory's name.
    pub fn new(root: PathBuf, id: u64) -> Self {
        Self {
            root,
            directory: format!(".peer-sparse-{id}"),
            files: 0,
            empty_attributes: Vec::new(),
        }
    }

    /// Returns the name of an attribute in `records` that the volume cannot store.
    pub fn unsupported_attribute<'a>(&self, records: &'a Records) -> Option<&'a str> {
        attributes::find_unsupported(records, &self.root)
    }

    /// Notes the attributes without a value among the `records` of the file at `path` in the volume.
    pub fn note_empty_attributes(&mut self, path: &Path, records: &Records) {
        for name in attributes::empty_names(records) {
            self.empty_attributes
                .push((path.to_owned(), name.to_owned()));
        }
    }

    /// Creates a sparse file of `file_bytes`. Returns its path in the volume, and its writer.
    pub fn create_sparse(&mut self, file_bytes: u64) -> io::Result<(String, SparseWriter)> {
        if self.files == 0 {
            let directory = self.root.join(&self.directory);
            DirBuilder::new().mode(0o700).create(directory)?;
        }
        self.files += 1;

        let path = format!("{}/{}", self.directory, self.files);
        let file = File::create_new(self.root.join(&path))?;
        Ok((path, SparseWriter::new(file, file_bytes)?))
    }

    /// Sets the noted attributes, and deletes the temporary directory. The engine must have ended
    /// its extraction.
    pub fn finish(self) -> io::Result<()> {
        for (path, name) in &self.empty_attributes {
            attributes::set_empty(&self.root, path, name)?;
        }

        if self.files == 0 {
            return Ok(());
        }
        remove_temporary_directory(&self.root, &self.directory)
    }
}
