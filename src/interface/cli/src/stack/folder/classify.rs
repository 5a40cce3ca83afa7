//! The rules that decide what a mounted path of the project is.
//!
//! [`Facts::classify`] derives the path's [`Kind`] from what it holds on this machine ([`Local`])
//! and from what it is in the cluster ([`Deployed`]). A *placeholder* is a file such as `.gitkeep`.
//!
//! Invariant: a path that the deployed stack keeps in a volume or on a node changes its kind only
//! if the user has added `:ro` to it. Any other change would hide the data.

use super::files::{
    find_file, is_named_like_data, is_named_like_database, is_named_like_file, is_placeholder,
    is_readme,
};
use super::git::{Git, Selection};
use crate::error::CliError;
use std::path::Path;

/// What a path holds on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Local {
    Missing,
    File,
    /// A socket, a pipe or a device.
    Special,
    /// A folder with nothing but placeholders.
    Empty,
    /// A folder with files that Git tracks.
    Tracked,
    /// Like [`Self::Tracked`], but with a database that Git ignores.
    TrackedWithDatabase,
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

        // `None` means that Git cannot list the files, as outside of a repository.
        let has_any = |selection, is_wanted: &dyn Fn(&Path) -> bool| {
            let files = git?.files(path, selection)?;
            Some(files.iter().any(|file| is_wanted(file)))
        };

        // A placeholder does not count, nor does the README of a folder such as `data`.
        let is_content =
            |file: &Path| !(is_placeholder(file) || (is_named_like_data(path) && is_readme(file)));

        if has_any(Selection::Tracked, &is_content) == Some(true) {
            return match has_any(Selection::Ignored, &is_named_like_database) {
                Some(true) => Self::TrackedWithDatabase,
                _ => Self::Tracked,
            };
        }
        // `Untracked` excludes the files that Git ignores. If there is none, all files are ignored.
        match has_any(Selection::Untracked, &is_content) {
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

/// The inputs of the decision for one path.
pub struct Facts<'a> {
    pub path: &'a Path,
    pub local: Local,
    pub deployed: Deployed,
    /// True if a service mounts the path without `:ro`.
    pub is_writable: bool,
    /// True if the files give the path as an absolute one, as with `${PWD}`.
    pub is_absolute: bool,
    /// The name that the path's volume would have in the top-level `volumes`.
    pub volume: &'a str,
    /// The path in the container of one of the mounts.
    pub target: &'a str,
}

impl Facts<'_> {
    /// Returns what the path becomes. Fails if no choice is safe.
    pub fn classify(&self) -> Result<Kind, CliError> {
        match &self.deployed {
            Deployed::HostPath(source) => Ok(self.classify_host_path(source)),
            Deployed::Volume | Deployed::VolumeMadeReadOnly => self.classify_volume(),
            Deployed::Nothing | Deployed::Content => self.classify_new(),
        }
    }

    /// Classifies a path that is deployed as a bind mount of `source`.
    fn classify_host_path(&self, source: &str) -> Kind {
        // The deployed path is absolute. If the Compose file now has a relative path to content,
        // the user has edited it to get the local files.
        if !self.is_absolute && self.classify_new().is_ok_and(|kind| kind == Kind::Content) {
            return Kind::Content;
        }

        Kind::HostPath(source.to_owned())
    }

    /// Classifies a path that is deployed as a volume.
    fn classify_volume(&self) -> Result<Kind, CliError> {
        let has_files = !matches!(self.local, Local::Missing | Local::Empty | Local::Special);
        if has_files && !self.is_writable && self.deployed == Deployed::VolumeMadeReadOnly {
            return Ok(Kind::Content);
        }

        match self.local {
            Local::File | Local::Tracked | Local::TrackedWithDatabase if self.is_writable => {
                Err(self.undecided(
                    "it was deployed as data, but now has files to send, which would hide that data",
                ))
            }
            _ => Ok(Kind::Data),
        }
    }

    /// Classifies a path that has no data in the cluster.
    fn classify_new(&self) -> Result<Kind, CliError> {
        match self.local {
            Local::Special if self.is_absolute => {
                Ok(Kind::HostPath(self.path.display().to_string()))
            }
            Local::Special => Err(CliError::new("a socket, a pipe or a device cannot be sent")
                .hint("mount it by its absolute path on the nodes")),

            Local::Missing if self.needs_to_exist() => Err(CliError::new(
                "it does not exist, so the service would start without its files",
            )
            .hint("create the file or the folder, or remove the mount")),

            Local::File if self.is_writable && is_named_like_database(self.path) => Err(
                CliError::new("a single file is read-only, so a database cannot be one").hint(
                    "move it into a folder that Git ignores and mount that, or add :ro to send it",
                ),
            ),
            Local::File | Local::Tracked => Ok(Kind::Content),
            _ if !self.is_writable => Ok(Kind::Content),

            Local::Missing | Local::Empty | Local::Ignored => Ok(Kind::Data),
            Local::TrackedWithDatabase => {
                Err(self.undecided("it has both files that Git tracks and a database"))
            }
            Local::Unknown => Err(self.undecided(
                "cannot tell whether it holds files to send or data, because Git neither tracks \
                 nor ignores its files",
            )),
        }
    }

    /// Returns true if an empty volume cannot be what a missing path stands for.
    fn needs_to_exist(&self) -> bool {
        !self.is_writable || self.deployed == Deployed::Content || is_named_like_file(self.path)
    }

    /// Returns an error that names the fix for content and the fix for data.
    fn undecided(&self, reason: &str) -> CliError {
        let Self { volume, target, .. } = self;

        CliError::new(reason).hint(format!(
            "to send its files, add :ro to the mount; to keep data there, mount {volume}:{target} \
             instead, and add {volume} to the top-level volumes"
        ))
    }
}
