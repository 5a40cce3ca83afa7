//! The data directory (mode 0700), which holds the node's identity and state.
//!
//! - Only one agent can use it at a time. The kernel releases the lock when the process exits.
//! - Files have mode 0600 and are replaced atomically: write a temporary file, fsync, rename.
//! - `identity.json` is written last, so its presence implies that the other files are complete.
//! - An unreadable file is reported by name and never modified.
//! - All private keys are in one file, which autolock encrypts with the unlock key.
//!
//! Two different things are *locked*. An open `DataDir` holds the directory's `lock`, and a locked
//! node has encrypted `keys`.

mod error;
mod files;
mod keys;
mod lock;

use super::Identity;
use super::key_file::Keys;
use files::{create_private_dir, remove_if_exists};
use lock::{Lock, take_lock};
use parking_lot::{Mutex, MutexGuard};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::wire::codec;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

pub use error::DataDirError;
pub use files::{create_private_file, sync_dir};

const IDENTITY: &str = "identity.json";
/// The file with all private keys of the node.
pub const NODE_KEYS: &str = "node-keys";
const STATE: &str = "state.redb";
const LOCK: &str = "lock";
/// Marker file that exists while the identity is being removed. [`DataDir::open`] resumes the
/// removal.
const REMOVAL_MARKER: &str = "forgetting";
/// The former identity file of a node that has left its cluster or was removed. It holds no key.
/// While it exists without an identity, the directory cannot be used to create or join a cluster.
const LEFT: &str = "left-cluster";
/// The files that belong to a membership, except for [`IDENTITY`].
const MEMBER_FILES: [&str; 7] = [
    NODE_KEYS,
    STATE,
    BOOTSTRAP,
    RESTORED_FROM,
    ADDR,
    MEMBER,
    DASHBOARD_KEY,
];
/// The agent's bootstrap file. Removed with the identity.
pub const BOOTSTRAP: &str = "first.bin";
/// The path of the backup from which this node created its cluster. Removed with the identity.
pub const RESTORED_FROM: &str = "restored-from";
/// The saved advertised address. Removed with the identity.
pub const ADDR: &str = "addr";
/// The settings from `docker swarm init` or `join`. Removed with the identity.
pub const MEMBER: &str = "member.json";
/// The key with which a browser renews its login. Removed with the identity.
pub const DASHBOARD_KEY: &str = "dashboard-key";
/// The directory with the crashes of this node's tasks. Removed with the identity.
pub const CRASHES: &str = "crashes";

const VERSION: u64 = 2;
/// Size limit for reads. Even the largest file, which lists the members, is far smaller.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// How long to wait for an exiting agent to release the lock. A killed process keeps its locks
/// until its last thread ends, slightly after its pid appears dead.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// An open data directory. It stays locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    keys: Mutex<Keys>,
    _lock: Lock,
}

/// The content of [`IDENTITY`].
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    version: u64,
    cluster_id: ClusterId,
    node_id: NodeId,
    /// Milliseconds since the Unix epoch.
    created_ms: u64,
}

impl DataDir {
    /// Creates the directory if needed, locks it, and completes an interrupted
    /// [`Self::remove_identity`] or [`Self::leave_cluster`]. A directory of another version is
    /// refused before any file is changed.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, DataDirError> {
        let path = path.as_ref().to_owned();
        check_version(&path)?;

        create_private_dir(&path)?;
        let lock = take_lock(&path)?;
        let dir = Self {
            path,
            keys: Mutex::default(),
            _lock: lock,
        };

        if dir.read_private(REMOVAL_MARKER)?.is_some() {
            dir.remove_identity()?;
        }
        if dir.has_left() {
            dir.remove_member_files()?;
        }

        Ok(dir)
    }

    /// Like [`Self::open`], but blocks for up to 3 s while another agent holds the lock.
    pub fn open_with_retry(path: impl AsRef<Path>) -> Result<Self, DataDirError> {
        let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
        loop {
            match Self::open(&path) {
                Err(DataDirError::InUse { .. }) if Instant::now() < deadline => {
                    thread::sleep(LOCK_RETRY_INTERVAL)
                }
                result => return result,
            }
        }
    }

    /// Checks that the identity in `path`, if there is one, can be loaded. It neither creates,
    /// locks nor changes the directory.
    pub fn verify(path: &Path) -> Result<(), DataDirError> {
        // `DataDir` needs a `Lock`. This one only wraps the open directory, and locks nothing.
        let unlocked = match File::open(path) {
            Ok(file) => Lock(file),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => {
                return Err(DataDirError::Io {
                    path: path.to_owned(),
                    error,
                });
            }
        };

        let dir = Self {
            path: path.to_owned(),
            keys: Mutex::default(),
            _lock: unlocked,
        };
        dir.load()?;
        Ok(())
    }

    /// Returns whether the directory holds a node identity.
    pub fn is_member(&self) -> bool {
        self.path.join(IDENTITY).exists()
    }

    /// Loads the identity. Returns `None` if the directory has neither an identity nor a state
    /// file. Fails after [`Self::leave_cluster`], until [`Self::allow_new_membership`].
    pub fn load(&self) -> Result<Option<Identity>, DataDirError> {
        if self.has_left() {
            return Err(DataDirError::Left {
                marker: self.path.join(LEFT),
            });
        }

        let Some(text) = self.read_text(IDENTITY)? else {
            if self.state_path().exists() {
                return Err(DataDirError::LostIdentity {
                    dir: self.path.clone(),
                });
            }
            return Ok(None);
        };
        let file = self.parse_identity(&text)?;

        let mut keys = self.keys();
        let Some(bytes) = self.read_key_file()?.open(keys.unlock_key.as_ref())? else {
            return Err(DataDirError::Locked {
                path: self.path.join(NODE_KEYS),
            });
        };
        let identity: Identity = codec::decode(&bytes, MAX_FILE_BYTES as usize)
            .map_err(|error| self.corrupt(NODE_KEYS, error.to_string()))?;

        let is_same_node = identity.node() == file.node_id && identity.cluster() == file.cluster_id;
        if !identity.is_consistent() || !is_same_node {
            let reason = format!("the keys do not match the node in {IDENTITY}");
            return Err(self.corrupt(NODE_KEYS, reason));
        }

        keys.identity = Some(identity.clone());
        Ok(Some(identity))
    }

    /// Writes the keys, and then `identity.json`. Also used to save a rotated key.
    pub fn save(&self, identity: &Identity) -> Result<(), DataDirError> {
        let mut keys = self.keys();
        self.write_key_file(identity, keys.unlock_key.as_ref())?;
        keys.identity = Some(identity.clone());

        let file = IdentityFile {
            version: VERSION,
            cluster_id: identity.cluster(),
            node_id: identity.node(),
            created_ms: identity.created().0,
        };
        let text = serde_json::to_string_pretty(&file).map_err(|e| self.io(IDENTITY, e.into()))?;
        self.write_private(IDENTITY, text.as_bytes())
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock()
    }

    /// Removes the identity, the state and related files, `identity.json` first. If this is
    /// interrupted, the next [`Self::open`] completes it.
    pub fn remove_identity(&self) -> Result<(), DataDirError> {
        self.write_private(REMOVAL_MARKER, &[])?;
        self.remove_private(IDENTITY)?;
        self.remove_member_files()?;
        self.remove_private(REMOVAL_MARKER)
    }

    /// Erases the keys and the state of a node that has left its cluster or was removed.
    ///
    /// One rename ends the membership, so this is atomic and needs no free disk space. If the rest
    /// is interrupted, the next [`Self::open`] completes it.
    pub fn leave_cluster(&self) -> Result<(), DataDirError> {
        fs::rename(self.path.join(IDENTITY), self.path.join(LEFT))
            .map_err(|error| self.io(IDENTITY, error))?;
        sync_dir(&self.path).map_err(|error| self.io(IDENTITY, error))?;

        self.remove_member_files()
    }

    /// Lets a node that has left a cluster create or join one. Call this only on an operator's
    /// explicit request, because a service manager repeats the options of the first start.
    pub fn allow_new_membership(&self) -> Result<(), DataDirError> {
        self.remove_private(LEFT)
    }

    fn has_left(&self) -> bool {
        !self.is_member() && self.path.join(LEFT).exists()
    }

    /// Removes [`MEMBER_FILES`], and the temporary copies that interrupted writes have left.
    fn remove_member_files(&self) -> Result<(), DataDirError> {
        for name in MEMBER_FILES {
            self.remove_private(name)?;
            self.remove_private(&format!("{name}.new"))?;
        }

        match fs::remove_dir_all(self.path.join(CRASHES)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.io(CRASHES, error)),
            _ => Ok(()),
        }
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the state database.
    pub fn state_path(&self) -> PathBuf {
        self.path.join(STATE)
    }

    /// Replaces a file atomically and durably. Only the current user can read it.
    pub fn write_private(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        // Skip unchanged files, so that an agent can restart on a full disk.
        if let Ok(Some(existing)) = self.read_private(name)
            && existing == bytes
        {
            return Ok(());
        }

        self.replace_file(name, bytes)
            .map_err(|error| self.io(name, error))
    }

    /// Writes a temporary file and renames it, so that a crash leaves the old or the new content.
    fn replace_file(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.path.join(format!("{name}.new"));
        let mut file = create_private_file(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;

        fs::rename(&temporary, self.path.join(name))?;
        sync_dir(&self.path)
    }

    /// Reads a file written by [`Self::write_private`]. Returns `None` if it does not exist.
    pub fn read_private(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        let file = match File::open(self.path.join(name)) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.io(name, error)),
        };

        let mut bytes = Vec::new();
        file.take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| self.io(name, e))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(self.corrupt(
                name,
                format!("longer than the {MAX_FILE_BYTES} bytes allowed"),
            ));
        }

        Ok(Some(bytes))
    }

    /// Removes a file durably. A missing file is not an error.
    pub fn remove_private(&self, name: &str) -> Result<(), DataDirError> {
        remove_if_exists(&self.path.join(name)).map_err(|error| self.io(name, error))?;
        sync_dir(&self.path).map_err(|error| self.io(name, error))
    }

    /// Deletes the lock file and closes the directory. The next [`Self::open`] creates a new lock
    /// file.
    pub fn remove_lock(self) -> Result<(), DataDirError> {
        self.remove_private(LOCK)
    }

    fn parse_identity(&self, text: &str) -> Result<IdentityFile, DataDirError> {
        // Check the version first, because a newer file may have a different structure.
        check_version(&self.path)?;

        let value: serde_json::Value =
            serde_json::from_str(text).map_err(|e| self.corrupt(IDENTITY, e.to_string()))?;
        if !value.get("version").is_some_and(serde_json::Value::is_u64) {
            return Err(self.corrupt(
                IDENTITY,
                "not a peer identity file: it has no version".to_owned(),
            ));
        }

        serde_json::from_value(value).map_err(|e| self.corrupt(IDENTITY, e.to_string()))
    }

    fn read_text(&self, name: &str) -> Result<Option<String>, DataDirError> {
        let Some(bytes) = self.read_private(name)? else {
            return Ok(None);
        };
        String::from_utf8(bytes)
            .map(Some)
            .map_err(|_| self.corrupt(name, "not valid UTF-8".to_owned()))
    }

    fn corrupt(&self, name: &str, reason: String) -> DataDirError {
        DataDirError::Corrupt {
            path: self.path.join(name),
            reason,
        }
    }

    fn io(&self, name: &str, error: io::Error) -> DataDirError {
        DataDirError::Io {
            path: self.path.join(name),
            error,
        }
    }
}

/// Fails if the identity file in `dir` states another version. Any other problem is reported when
/// the identity is loaded.
fn check_version(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(IDENTITY);

    match stated_version(&path) {
        Some(VERSION) | None => Ok(()),
        Some(found @ ..VERSION) => Err(DataDirError::OlderVersion { path, found }),
        Some(found) => Err(DataDirError::NewerVersion { path, found }),
    }
}

/// Returns the field `version` of a JSON file, or `None` if it cannot be read.
fn stated_version(path: &Path) -> Option<u64> {
    let file = File::open(path).ok()?;
    let reader = io::BufReader::new(file.take(MAX_FILE_BYTES));
    let value: serde_json::Value = serde_json::from_reader(reader).ok()?;

    value.get("version")?.as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_crypto::{UnlockError, UnlockKey};
    use peer_io_util::clock::wall;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    fn new_identity() -> Identity {
        Identity::new_cluster(ClusterId::from_u128(1), wall()).unwrap()
    }

    fn fresh() -> (tempfile::TempDir, DataDir, Identity) {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path().join("deep/data")).unwrap();
        let identity = new_identity();
        dir.save(&identity).unwrap();
        (root, dir, identity)
    }

    #[test]
    fn saved_identity_loads_and_files_are_private() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let dir = DataDir::open(&path).unwrap();
        assert!(dir.load().unwrap().is_none());
        let identity = new_identity();
        dir.save(&identity).unwrap();
        let loaded = dir.load().unwrap().expect("saved");
        assert_eq!(loaded.credential(), identity.credential());
        assert_eq!(loaded.created(), identity.created());
        assert_eq!(mode(&path), 0o700);
        for entry in fs::read_dir(&path).unwrap() {
            assert_eq!(mode(&entry.unwrap().path()), 0o600);
        }
    }

    #[test]
    fn keys_follow_the_unlock_key() {
        let (_root, dir, identity) = fresh();
        let path = dir.path().to_owned();
        let [first, second] = [1, 2].map(|byte| UnlockKey::from_bytes([byte; 32]));
        let mut plain_file = File::open(path.join(NODE_KEYS)).unwrap();
        dir.set_unlock_key(Some(first.clone())).unwrap();
        let mut remains = Vec::new();
        plain_file.read_to_end(&mut remains).unwrap();
        assert!(
            !remains.is_empty() && remains.iter().all(|byte| *byte == 0),
            "the old file must be overwritten"
        );
        dir.save(&identity.rotated(1).unwrap()).unwrap();
        dir.set_unlock_key(Some(second.clone())).unwrap();
        drop(dir);

        let dir = DataDir::open(&path).unwrap();
        assert!(dir.is_locked().unwrap() && matches!(dir.load(), Err(DataDirError::Locked { .. })));
        assert!(matches!(
            dir.unlock(first),
            Err(DataDirError::Unlock(UnlockError::WrongKey))
        ));
        dir.unlock(second).unwrap();
        assert_eq!(dir.load().unwrap().unwrap().key_generation(), 1);
        dir.set_unlock_key(None).unwrap();
        drop(dir);
        assert_eq!(
            DataDir::open(&path)
                .unwrap()
                .load()
                .unwrap()
                .unwrap()
                .key_generation(),
            1
        );
    }

    #[test]
    fn directory_of_another_version_is_refused_before_it_is_changed() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(IDENTITY), br#"{"version": 1}"#).unwrap();
        assert!(matches!(
            DataDir::open(root.path()),
            Err(DataDirError::OlderVersion { found: 1, .. })
        ));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn two_agents_cannot_share_a_directory() {
        let (_root, dir, _) = fresh();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(
            matches!(error, DataDirError::InUse { pid, .. } if pid == Some(std::process::id())),
            "{error}"
        );
        assert!(
            error
                .to_string()
                .contains(&dir.path().display().to_string()),
            "{error}"
        );
        let path = dir.path().to_owned();
        drop(dir);
        DataDir::open(path).unwrap();
    }

    #[test]
    fn open_with_retry_succeeds_after_lock_is_released() {
        let (_root, dir, _) = fresh();
        let path = dir.path().to_owned();
        let next =
            thread::spawn(move || DataDir::open_with_retry(path).map(|next| next.is_member()));
        // The first attempt may run before or after the lock is released. Both cases must succeed.
        thread::sleep(LOCK_RETRY_INTERVAL);
        drop(dir);
        assert!(next.join().unwrap().unwrap());
    }

    #[test]
    fn interrupted_first_start_loads_as_empty() {
        let (_root, dir, _) = fresh();
        fs::remove_file(dir.path().join(IDENTITY)).unwrap();
        assert!(dir.load().unwrap().is_none());
        let next = new_identity();
        dir.save(&next).unwrap();
        assert_eq!(
            dir.load().unwrap().expect("saved").credential(),
            next.credential()
        );
    }

    #[test]
    fn state_without_identity_is_an_error() {
        let (_root, dir, _) = fresh();
        fs::remove_file(dir.path().join(IDENTITY)).unwrap();
        fs::write(dir.state_path(), b"x").unwrap();
        assert!(matches!(dir.load(), Err(DataDirError::LostIdentity { .. })));
    }

    #[test]
    fn invalid_files_are_reported_and_not_modified() {
        let newer = br#"{"version": 3, "shape": "unknown"}"#.as_slice();
        let older = br#"{"version": 0}"#.as_slice();
        let cases: [(&str, &[u8]); 9] = [
            (IDENTITY, b""),
            (IDENTITY, b"[1]"),
            (IDENTITY, b"\xff\xfe"),
            (IDENTITY, br#"{"version": 2, "cluster_id": "x"}"#),
            (IDENTITY, newer),
            (IDENTITY, older),
            (NODE_KEYS, b"not a key"),
            (NODE_KEYS, b""),
            (NODE_KEYS, &[b'x'; 1_100_000]),
        ];
        for (name, bytes) in cases {
            let (_root, dir, _) = fresh();
            let path = dir.path().join(name);
            fs::write(&path, bytes).unwrap();
            let error = dir.load().unwrap_err();
            assert_eq!(
                matches!(error, DataDirError::NewerVersion { found: 3, .. }),
                bytes == newer,
                "{error}"
            );
            assert_eq!(
                matches!(error, DataDirError::OlderVersion { found: 0, .. }),
                bytes == older,
                "{error}"
            );
            assert!(
                error.to_string().contains(&path.display().to_string()),
                "{error}"
            );
            assert_eq!(fs::read(&path).unwrap(), bytes);
        }
    }

    #[test]
    fn missing_or_mismatched_key_is_reported_by_file_name() {
        let (_root, dir, _) = fresh();
        let other = new_identity();
        dir.write_key_file(&other, None).unwrap();
        let error = dir.load().unwrap_err().to_string();
        assert!(
            error.contains(NODE_KEYS) && error.contains("do not match"),
            "{error}"
        );
        fs::remove_file(dir.path().join(NODE_KEYS)).unwrap();
        let error = dir.load().unwrap_err().to_string();
        assert!(
            error.contains(NODE_KEYS) && error.contains("is missing"),
            "{error}"
        );
    }

    #[test]
    fn unrelated_non_empty_directory_keeps_its_mode() {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
        fs::write(root.path().join("theirs"), b"x").unwrap();
        DataDir::open(root.path()).unwrap();
        assert_eq!(mode(root.path()), 0o755);
    }

    /// Simulates a crash directly after the rename.
    #[test]
    fn open_completes_interrupted_leave_and_load_refuses_new_membership() {
        let (_root, dir, _) = fresh();
        let path = dir.path().to_owned();
        for name in [STATE, "state.redb.new", "node-keys.new"] {
            fs::write(path.join(name), b"secret").unwrap();
        }
        fs::rename(path.join(IDENTITY), path.join(LEFT)).unwrap();
        drop(dir);
        let dir = DataDir::open(&path).unwrap();
        let remaining: Vec<_> = fs::read_dir(&path)
            .unwrap()
            .map(|f| f.unwrap().file_name())
            .collect();
        assert!(
            remaining.iter().all(|name| name == LOCK || name == LEFT),
            "{remaining:?}"
        );
        assert!(matches!(dir.load(), Err(DataDirError::Left { .. })));
        dir.allow_new_membership().unwrap();
        assert!(dir.load().unwrap().is_none());
    }

    /// Simulates a crash after each step of the removal.
    #[test]
    fn open_completes_interrupted_identity_removal() {
        let files = [IDENTITY, NODE_KEYS, STATE, BOOTSTRAP, ADDR, MEMBER];
        for removed_count in 0..=files.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("data");
            let data_dir = DataDir::open(&path).unwrap();
            data_dir.save(&new_identity()).unwrap();
            data_dir.write_private(STATE, b"state").unwrap();
            data_dir.write_private("settings.json", b"{}").unwrap();
            data_dir.write_private(REMOVAL_MARKER, &[]).unwrap();
            drop(data_dir);
            files[..removed_count]
                .iter()
                .for_each(|name| drop(fs::remove_file(path.join(name))));
            let data_dir = DataDir::open(&path).unwrap();
            assert!(data_dir.load().unwrap().is_none() && !data_dir.is_member());
            let remaining: Vec<_> = fs::read_dir(&path)
                .unwrap()
                .map(|f| f.unwrap().file_name())
                .collect();
            assert!(
                remaining
                    .iter()
                    .all(|name| name == LOCK || name == "settings.json"),
                "{remaining:?}"
            );
        }
    }
}
