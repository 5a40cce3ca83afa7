//! A walk through a directory that a container may change at the same time.
//!
//! The agent is root and is not confined to the volume. Each entry is therefore opened relative to
//! the handle of its directory, and a symbolic link is never followed.

use rustix::fs::{CWD, Mode, OFlags, openat, readlinkat};
use std::fs::{self, File, Metadata, ReadDir};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Component, Path, PathBuf};

/// The longest path that the kernel accepts. It also bounds the number of open directories.
const MAX_PATH_BYTES: usize = 4_096;

/// Such a handle only refers to a file. Opening a device or a pipe would have side effects.
#[cfg(target_os = "linux")]
const HANDLE_ONLY: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const HANDLE_ONLY: OFlags = OFlags::NONBLOCK;

/// A file of any type.
pub struct Entry {
    /// The path within the walk. It starts with `.`, which is the top directory.
    pub path: PathBuf,
    pub metadata: Metadata,
    handle: File,
}

impl Entry {
    /// Opens the directory or the file that a container mounts. It may be behind a symbolic link, which only
    /// an operator can have created.
    pub fn top(path: &Path) -> io::Result<Self> {
        let flags = HANDLE_ONLY | OFlags::CLOEXEC;
        let handle = File::from(openat(CWD, path, flags, Mode::empty())?);
        Ok(Self {
            path: ".".into(),
            metadata: handle.metadata()?,
            handle,
        })
    }

    /// Opens the file at the relative `path` in `root`, without following a symbolic link.
    pub fn below(root: &Path, path: &Path) -> io::Result<Self> {
        let mut entry = Self::top(root)?;

        for component in path.components() {
            let Component::Normal(name) = component else {
                return Err(ErrorKind::InvalidFilename.into());
            };
            entry = Self::open(&entry.handle, name.as_ref(), entry.path.join(name))?;
        }
        Ok(entry)
    }

    fn open(parent: impl AsFd, name: &Path, path: PathBuf) -> io::Result<Self> {
        if path.as_os_str().len() > MAX_PATH_BYTES {
            return Err(ErrorKind::InvalidFilename.into());
        }

        let flags = HANDLE_ONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = File::from(openat(parent, name, flags, Mode::empty())?);
        Ok(Self {
            path,
            metadata: handle.metadata()?,
            handle,
        })
    }

    /// Returns a path that refers to this file even after it was renamed or replaced.
    pub fn pinned_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd()).into()
    }

    /// Returns the target of a symbolic link.
    pub fn link_target(&self) -> io::Result<Vec<u8>> {
        Ok(readlinkat(&self.handle, "", Vec::new())?.into_bytes())
    }
}

/// A directory whose entries are being visited.
struct OpenDirectory {
    path: PathBuf,
    handle: File,
    children: ReadDir,
}

/// Yields the entries below a directory, parents first. It can continue after an error.
pub struct Walk {
    /// The current directory and its ancestors, innermost last.
    directories: Vec<OpenDirectory>,
}

impl Walk {
    /// Returns the entry of `root`, and the walk through its content.
    pub fn start(root: &Path) -> io::Result<(Entry, Self)> {
        let top = Entry::top(root)?;

        let mut walk = Self {
            directories: Vec::new(),
        };
        walk.enter(&top)?;
        Ok((top, walk))
    }

    fn enter(&mut self, directory: &Entry) -> io::Result<()> {
        self.directories.push(OpenDirectory {
            path: directory.path.clone(),
            handle: directory.handle.try_clone()?,
            children: fs::read_dir(directory.pinned_path())?,
        });
        Ok(())
    }

    fn try_next(&mut self) -> io::Result<Option<Entry>> {
        while let Some(parent) = self.directories.last_mut() {
            let Some(child) = parent.children.next() else {
                self.directories.pop();
                continue;
            };

            let name = child.map_err(error_at(&parent.path))?.file_name();
            let path = parent.path.join(&name);
            let entry = Entry::open(&parent.handle, name.as_ref(), path.clone())
                .map_err(error_at(&path))?;

            if entry.metadata.is_dir() {
                self.enter(&entry).map_err(error_at(&path))?;
            }
            return Ok(Some(entry));
        }

        Ok(None)
    }
}

impl Iterator for Walk {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().transpose()
    }
}

/// Returns a function that adds `path` to an error.
pub fn error_at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{path:?}: {error}"))
}
