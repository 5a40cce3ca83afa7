//! The file with the node's private keys, and the unlock key with which autolock encrypts it.

use super::error::DataDirError;
use super::{DataDir, MAX_FILE_BYTES, NODE_KEYS};
use crate::Identity;
use crate::key_file::KeyFile;
use peer_crypto::UnlockKey;
use peer_model::wire::codec;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

impl DataDir {
    /// Returns whether the directory holds an identity whose keys are encrypted.
    pub fn is_locked(&self) -> Result<bool, DataDirError> {
        Ok(self.is_member() && self.read_key_file()?.is_locked())
    }

    /// Checks that `key` decrypts the node's keys, and uses it from now on. Changes no file.
    pub fn unlock(&self, key: UnlockKey) -> Result<(), DataDirError> {
        self.read_key_file()?.open(Some(&key))?;
        self.keys().unlock_key = Some(key);
        Ok(())
    }

    /// Returns the key with which the node's keys are encrypted.
    pub fn unlock_key(&self) -> Option<UnlockKey> {
        self.keys().unlock_key.clone()
    }

    /// Sets the key that encrypts the node's keys, or turns the encryption off. Rewrites the
    /// identity that was loaded or saved last. After a crash, either the previous key or `key` is
    /// valid. After an error, call this again.
    pub fn set_unlock_key(&self, key: Option<UnlockKey>) -> Result<(), DataDirError> {
        let mut keys = self.keys();
        keys.unlock_key = key;

        match &keys.identity {
            Some(identity) => self.write_key_file(identity, keys.unlock_key.as_ref()),
            None => Ok(()),
        }
    }

    pub(super) fn read_key_file(&self) -> Result<KeyFile, DataDirError> {
        let Some(bytes) = self.read_private(NODE_KEYS)? else {
            return Err(DataDirError::Missing {
                path: self.path.join(NODE_KEYS),
            });
        };

        codec::decode(&bytes, MAX_FILE_BYTES as usize)
            .map_err(|error| self.corrupt(NODE_KEYS, error.to_string()))
    }

    pub(super) fn write_key_file(
        &self,
        identity: &Identity,
        key: Option<&UnlockKey>,
    ) -> Result<(), DataDirError> {
        let plaintext = codec::encode(identity);

        // Skip an unchanged file, so that an agent can restart on a full disk.
        if let Ok(existing) = self.read_key_file()
            && existing.holds(&plaintext, key)
        {
            return Ok(());
        }

        let file = KeyFile::new(plaintext, key)
            .map_err(|error| self.io(NODE_KEYS, io::Error::other(error)))?;

        // Open the previous file while it still has a name, to erase its keys after the rename.
        let replaced = OpenOptions::new()
            .write(true)
            .open(self.path.join(NODE_KEYS));
        self.write_private(NODE_KEYS, &codec::encode(&file))?;
        if let Ok(replaced) = replaced
            && let Err(error) = overwrite_unlinked(replaced)
        {
            tracing::warn!(%error, "cannot overwrite the previous content of {NODE_KEYS}");
        }

        Ok(())
    }
}

/// Fills a file that has no name anymore with zeros, so that its freed blocks do not keep keys. A
/// copy-on-write file system or an SSD may keep them anyway.
fn overwrite_unlinked(mut file: File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.nlink() > 0 {
        return Ok(());
    }

    io::copy(&mut io::repeat(0).take(metadata.len()), &mut file)?;
    file.sync_data()
}
