//! A walk through a volume's directory: its size, and the files that a copy must contain.
//!
//! The engine silently omits from an archive what it cannot read. The agent may have fewer rights
//! than the engine, or no access to the directory at all, so all counts are lower bounds.

use super::{attributes, sparse};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The unit in which a file system allocates space.
const BLOCK_BYTES: u64 = 4096;
/// The number of unreadable files that are named.
const MAX_UNREADABLE: usize = 3;
/// The length at which the path of an unreadable file is cut.
const MAX_PATH_CHARS: usize = 60;

/// The result of a walk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The space that a copy needs.
    pub bytes: u64,
    /// The further space that a copy needs if it fills the holes of sparse files.
    pub hole_bytes: u64,
    /// A file with an ACL or an extended attribute that the engine's archive would lack.
    pub file_with_attributes: Option<PathBuf>,
    /// The number of files and directories below the top directory, without sockets.
    pub entries: u64,
    /// The first files that cannot be read, each with the reason.
    pub unreadable: Vec<String>,
    /// A file that the engine's archive confuses with another one. The engine identifies hard links
    /// by their inode number alone, which repeats in each Btrfs subvolume and in each mount.
    pub ambiguous_link: Option<PathBuf>,
    /// When a file or a directory last changed. `None` unless the walk has examined all of them.
    pub last_change: Option<SystemTime>,
}

/// What a walk must remember between two entries.
#[derive(Default)]
struct WalkState {
    /// The directories that remain to be visited.
    directories: Vec<PathBuf>,
    /// The devices that have files with several names.
    devices_with_links: BTreeSet<u64>,
    /// The device of each inode number that has several names, if the walk compares them.
    link_devices: Option<BTreeMap<u64, u64>>,
}

impl WalkState {
    /// Records a file with several names. Returns true if another device has its inode number.
    fn add_link(&mut self, device: u64, inode: u64) -> bool {
        self.devices_with_links.insert(device);

        let Some(link_devices) = &mut self.link_devices else {
            return false;
        };
        let earlier = link_devices.insert(inode, device);
        earlier.is_some_and(|earlier| earlier != device)
    }
}

impl Survey {
    /// Walks through `root` for at most `max_time`. Blocks.
    pub(crate) fn of(root: &Path, max_time: Duration) -> Self {
        // A plugin has no directory while nothing mounts its volume, and a host path can be a file.
        if !root.is_dir() {
            let mut survey = Self::default();
            survey.find_attributes(root);
            return survey;
        }

        let deadline = Instant::now() + max_time;
        let mut state = WalkState::default();
        let mut survey = Self::walk(root, &mut state, deadline);

        // The comparison needs memory for each link, so it runs only if it can find something.
        if state.devices_with_links.len() > 1 {
            state.link_devices = Some(BTreeMap::new());
            survey.ambiguous_link = Self::walk(root, &mut state, deadline).ambiguous_link;
        }

        survey
    }

    /// Returns the result for an agent without access to the files, which reads the engine's archive.
    pub(crate) fn through_engine(mut self) -> Self {
        self.bytes = self
            .bytes
            .saturating_add(std::mem::take(&mut self.hole_bytes));

        if let Some(path) = self.file_with_attributes.take() {
            self.unreadable.push(format!(
                "{path:?}: only an agent that runs as root beside a rootful engine without \
                 userns-remap can read its ACL or extended attributes"
            ));
        }
        self
    }

    /// Remembers the file at `path` if it is the first one with attributes.
    fn find_attributes(&mut self, path: &Path) {
        if self.file_with_attributes.is_none() && attributes::exceed_engine_archive(path) {
            self.file_with_attributes = Some(path.to_owned());
        }
    }

    fn walk(root: &Path, state: &mut WalkState, deadline: Instant) -> Self {
        let mut survey = Self {
            last_change: root.metadata().ok().as_ref().map(change_time),
            ..Self::default()
        };
        survey.find_attributes(root);

        state.directories.push(root.to_owned());
        while let Some(directory) = state.directories.pop() {
            let entries = match fs::read_dir(&directory) {
                Ok(entries) => entries,
                Err(error) => {
                    survey.add_error(root, &directory, &error);
                    continue;
                }
            };

            for entry in entries {
                if Instant::now() >= deadline {
                    survey.last_change = None;
                    return survey;
                }

                let entry = match entry {
                    Ok(entry) => entry,
                    Err(error) => {
                        survey.add_error(root, &directory, &error);
                        break;
                    }
                };
                if let Err(error) = survey.add_entry(&entry, state) {
                    survey.add_error(root, &entry.path(), &error);
                }
            }
        }

        survey
    }

    /// Counts one entry, and queues it if it is a directory.
    fn add_entry(&mut self, entry: &DirEntry, state: &mut WalkState) -> io::Result<()> {
        let metadata = entry.metadata()?;
        if metadata.file_type().is_socket() {
            return Ok(());
        }
        self.entries += 1;
        self.last_change = self
            .last_change
            .map(|time| time.max(change_time(&metadata)));

        if !metadata.is_dir() && metadata.nlink() > 1 {
            let is_ambiguous = state.add_link(metadata.dev(), metadata.ino());
            if is_ambiguous {
                self.ambiguous_link = Some(entry.path());
            }
        }

        if !metadata.is_symlink() {
            self.find_attributes(&entry.path());
        }

        if metadata.is_dir() {
            self.bytes = self.bytes.saturating_add(BLOCK_BYTES);
            state.directories.push(entry.path());
        } else if metadata.is_file() {
            // The hard links of a file share its blocks.
            let share = |bytes: u64| bytes.next_multiple_of(BLOCK_BYTES) / metadata.nlink().max(1);
            let bytes = share(sparse::allocated_bytes(&metadata).unwrap_or(metadata.len()));
            self.bytes = self.bytes.saturating_add(bytes);
            self.hole_bytes = self
                .hole_bytes
                .saturating_add(share(metadata.len()) - bytes);

            File::open(entry.path())?;
        }
        Ok(())
    }

    fn add_error(&mut self, root: &Path, path: &Path, error: &io::Error) {
        self.last_change = None;

        // A running task may have deleted the file, and the engine may have more rights.
        let is_harmless = matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied
        );
        if is_harmless || self.unreadable.len() == MAX_UNREADABLE {
            return;
        }

        let path = path.strip_prefix(root).unwrap_or(path).to_string_lossy();
        let path: String = path.chars().take(MAX_PATH_CHARS).collect();
        self.unreadable.push(format!("{path:?}: {error}"));
    }
}

/// Returns the time of the last change of a file's inode, which no program can set back.
fn change_time(metadata: &Metadata) -> SystemTime {
    let seconds = metadata.ctime().try_into().unwrap_or_default();
    let nanos = metadata.ctime_nsec().try_into().unwrap_or_default();
    SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_counts_what_an_archive_must_have() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("sub")).unwrap();
        let sparse = File::create(path("sub/sparse")).unwrap();
        sparse.set_len(1 << 20).unwrap();
        fs::hard_link(path("sub/sparse"), path("hard")).unwrap();
        std::os::unix::fs::symlink("/", path("soft")).unwrap();
        std::os::unix::net::UnixListener::bind(path("socket")).unwrap();

        let survey = Survey::of(dir.path(), Duration::from_secs(60));
        let expected = Survey {
            bytes: BLOCK_BYTES,
            hole_bytes: 1 << 20,
            entries: 4,
            last_change: survey.last_change,
            ..Survey::default()
        };
        assert_eq!(survey, expected);
        assert_eq!(survey.through_engine().bytes, (1 << 20) + BLOCK_BYTES);
    }

    #[test]
    fn file_with_attribute_is_unreadable_only_through_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("photo");
        fs::write(&file, "").unwrap();
        rustix::fs::setxattr(&file, "user.type", b"png", rustix::fs::XattrFlags::empty()).unwrap();

        for root in [dir.path(), &file] {
            let survey = Survey::of(root, Duration::from_secs(60));
            assert_eq!(survey.unreadable, [""; 0]);
            assert!(survey.through_engine().unreadable[0].contains("photo"));
        }
    }
}
