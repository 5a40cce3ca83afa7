//! Private temporary directories.

use peer_identity::random;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A temporary directory that is removed on drop.
pub struct PrivateTempDir(PathBuf);

impl PrivateTempDir {
    /// Creates a directory that only the current user can access.
    pub fn new() -> anyhow::Result<Self> {
        let name = format!("peer-demo-{:08x}", random::number()? as u32);
        let path = std::env::temp_dir().join(name);

        // The agents' sockets and keys grant control of this user's engine.
        std::fs::DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for PrivateTempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
