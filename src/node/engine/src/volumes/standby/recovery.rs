//! The recovery of copies that the ledger does not list, because the agent's data was lost.
//!
//! A standby continues where it was. A writable copy becomes a primary again if a binding names it,
//! and is otherwise kept for an operator.

use super::file_system::{self, LIVE};
use super::records::{CopyRole, LocalCopy, VolumeUse};
use super::snapshots::{ReceivedSnapshot, read_latest};
use crate::volumes::Volumes;
use peer_model::engine::OpError;
use peer_model::volumes::standby::CopyId;
use std::collections::BTreeMap;

impl Volumes {
    /// Adds all images to the ledger that it lacks. Fails only if they cannot be listed.
    pub async fn recover_copies(&self) -> Result<(), OpError> {
        let Ok(engine) = self.docker() else {
            return Ok(());
        };

        for id in file_system::list_images(&engine.namespace().await?).await? {
            if let Err(error) = self.recover_copy(id).await {
                tracing::warn!(copy = %id, %error, "cannot read the copy of a standby volume");
            }
        }
        Ok(())
    }

    /// Adds the copy `id` to the ledger, if only its image exists.
    pub(super) async fn recover_copy(&self, id: CopyId) -> Result<(), OpError> {
        if self.copy(id).await.is_ok() {
            return Ok(());
        }

        let _copy = self.lock_copy(id).await;
        if self.copy(id).await.is_ok() || !self.has_image(id).await? {
            return Ok(());
        }

        // A copy with neither data nor a snapshot stays like this, and is then deleted.
        let mut copy = LocalCopy {
            role: CopyRole::Writable,
            volumes: BTreeMap::new(),
        };

        let file_system = self.mounted(id).await?;
        if file_system.contains(LIVE).await? {
            for name in file_system.list(LIVE).await? {
                self.provide_engine_volume(&file_system, &name).await?;
                copy.volumes.insert(name, VolumeUse::Promoted);
            }
        } else if let Some(ReceivedSnapshot { source, .. }) = read_latest(&file_system).await? {
            copy.role = CopyRole::Standby { source };
        }

        self.change_ledger(|entries| {
            entries.copies.insert(id, copy);
        })
        .await
    }
}
