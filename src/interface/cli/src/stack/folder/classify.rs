//! The rules that decide what a mounted path of the project is.
//!
//! [`Facts::classify`] derives the path's [`Kind`] from `:ro`, from what Git tracks and ignores
//! ([`Local`]), and from what the path is in the cluster ([`Deployed`]). No name decides.
//!
//! - A file, a folder with `:ro`, and a folder that Git tracks are content. A write there fails.
//! - A folder without files is data. A write there is kept.
//! - Any other folder has files that may be either. The Compose file must say which.
//!
//! Invariant: a path that the deployed stack keeps in a volume stays that volume, and content never
//! becomes an empty one, whichever files a checkout has.

use super::files::{find_file, is_placeholder};
use super::git::{Git, Selection};
use std::path::Path;

/// What a path holds on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Local {
    Missing,
    File,
    /// A socket, a pipe or a device.
    Special,
    /// A folder with nothing but [placeholders](super::files).
    Empty,
    /// A folder with files that Git tracks.
    Tracked,
    /// A folder in which Git tracks some files, and ignores any other one.
    PartlyTracked,
    /// A folder whose files Git ignores.
    Ignored,
    /// A folder with files that Git neither tracks nor ignores, or in no repository.
    Unknown,
}

impl Local {
    /// Examines `path`, which has no symbolic links.
    pub fn of(path: &Path, git: Option<&Git>) -> Self {
        match path.metadata() {
            Ok(metadata) if metadata.is_file() => return Self::File,
            Ok(metadata) if !metadata.is_dir() => return Self::Special,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Self::Missing,
            _ => {}
        }
        if path.exists() && find_file(path, &|_| true).is_none() {
            return Self::Empty;
        }
        let Some(git) = git else {
            return Self::Unknown;
        };

        // `None` means that Git cannot list the files, as outside of its repository.
        let has_any = |selection| {
            let files = git.files(path, selection)?;
            Some(files.iter().any(|file| !is_placeholder(file)))
        };

        if has_any(Selection::Tracked) == Some(true) {
            return match git.ignores_new_files(path) {
                true => Self::PartlyTracked,
                false => Self::Tracked,
            };
        }
        // `Untracked` excludes the files that Git ignores. If there is none, all files are ignored.
        match has_any(Selection::Untracked) {
            Some(false) => Self::Ignored,
            Some(true) | None => Self::Unknown,
        }
    }
}

/// What a path is in the deployed stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deployed {
    /// No deployed service mounts the path.
    Nothing,
    /// It was deployed as [`Kind::Content`].
    Content,
    /// It was deployed as [`Kind::Data`].
    Volume,
    /// A volume that a service writes to, although the files now mount the path with `:ro`.
    VolumeMadeReadOnly,
    /// A bind mount of this path on the nodes.
    HostPath(String),
}

/// What a path becomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// Files that are sent with the deploy, and mounted read-only.
    Content,
    /// A named volume, which starts without the local files.
    Data,
    /// A bind mount of this path on the nodes.
    HostPath(String),
}

/// The reason why no [`Kind`] is safe for a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// It is a socket, a pipe or a device.
    Special,
    /// It must be content, but this checkout lacks its files.
    NoFiles,
    /// Git ignores its files. They may be the output of a build, or local data.
    Ignored,
    /// Git tracks some of its files, and ignores others.
    Mixed,
    /// Git neither tracks nor ignores its files.
    Unknown,
    /// It is deployed as a volume, which its files would hide.
    HidesData,
}

/// The inputs of the decision for one path.
pub struct Facts<'a> {
    pub path: &'a Path,
    pub local: Local,
    pub deployed: Deployed,
    /// True if a service mounts the path without `:ro`.
    pub is_writable: bool,
    /// True if the files give the path as an absolute one, as with `${PWD}`.
    pub is_absolute: bool,
    /// True if a task would look for files in a tracked folder that Git ignores.
    pub has_ignored_part: bool,
}

impl Facts<'_> {
    /// Returns what the path becomes. Fails if no choice is safe.
    pub fn classify(&self) -> Result<Kind, Doubt> {
        match &self.deployed {
            Deployed::HostPath(source) => Ok(self.classify_host_path(source)),
            Deployed::Volume | Deployed::VolumeMadeReadOnly => self.classify_volume(),
            Deployed::Nothing | Deployed::Content => self.classify_new(),
        }
    }

    /// Classifies a path that is deployed as a bind mount of `source`.
    fn classify_host_path(&self, source: &str) -> Kind {
        // The tasks may have written to such a folder.
        let may_have_data = self.is_writable && self.local != Local::File;

        // The deployed path is absolute. If the Compose file now has a relative path to content,
        // the user has edited it to get the local files.
        if !self.is_absolute && !may_have_data && self.classify_new() == Ok(Kind::Content) {
            return Kind::Content;
        }
        Kind::HostPath(source.to_owned())
    }

    /// Classifies a path that is deployed as a volume.
    fn classify_volume(&self) -> Result<Kind, Doubt> {
        match self.local {
            Local::Missing | Local::Empty | Local::Special => Ok(Kind::Data),
            _ if self.deployed == Deployed::VolumeMadeReadOnly => Err(Doubt::HidesData),
            Local::File | Local::Tracked if self.is_writable => Err(Doubt::HidesData),
            _ => Ok(Kind::Data),
        }
    }

    /// Classifies a path that has no data in the cluster.
    fn classify_new(&self) -> Result<Kind, Doubt> {
        let was_content = self.deployed == Deployed::Content;

        match self.local {
            Local::Special if self.is_absolute => {
                Ok(Kind::HostPath(self.path.display().to_string()))
            }
            Local::Special => Err(Doubt::Special),

            Local::Missing if !self.is_writable => Err(Doubt::NoFiles),
            Local::Missing if peer_compose::is_dotenv(self.path) => Err(Doubt::NoFiles),
            Local::File => Ok(Kind::Content),
            _ if !self.is_writable => Ok(Kind::Content),

            Local::Missing | Local::Empty if was_content => Err(Doubt::NoFiles),
            Local::Missing | Local::Empty => Ok(Kind::Data),
            Local::Tracked if !self.has_ignored_part => Ok(Kind::Content),
            Local::Tracked | Local::PartlyTracked => Err(Doubt::Mixed),
            Local::Ignored => Err(Doubt::Ignored),
            Local::Unknown => Err(Doubt::Unknown),
        }
    }
}
