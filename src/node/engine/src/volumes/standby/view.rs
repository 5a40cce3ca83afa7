//! The read-only *view* of a primary, which has the volume's own name in the engine.
//!
//! Without it, `docker run -v NAME:/data` would create an empty volume, and a backup script would
//! archive nothing. It is read-only, because a handover cannot see or stop its users.

use super::file_system::LIVE;
use super::records::plain_alias;
use crate::docker::BindAccess;
use crate::volumes::{Identity, Volumes};
use peer_model::engine::OpError;
use peer_model::volumes::standby::CopyId;

/// What the engine has under the name of a volume that is in a primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnName {
    /// The view.
    View,
    /// A plain volume with other data, for example from before a move.
    OutdatedVolume,
}

impl Volumes {
    /// Creates the view of the volume `name` in the primary `id`, unless its name is taken. No
    /// conversion of it may be running.
    pub async fn provide_view(&self, id: CopyId, name: &str) -> Result<OwnName, OpError> {
        let found = self.identify(&plain_alias(name)).await?;
        if found.is_some_and(|found| found.identity != Identity::External) {
            return Ok(OwnName::OutdatedVolume);
        }

        let directory = self.file_system(id).await?;
        let directory = directory.engine_path(&format!("{LIVE}/{name}"));
        let engine = self.docker()?;
        let engine_name = engine.engine_name(&plain_alias(name));

        // A view of an earlier primary is replaced in the next call.
        let binding = engine.bind_volume(&engine_name, &directory, BindAccess::ReadOnly);
        if !binding.await? {
            self.remove_view(name).await?;
        }
        Ok(OwnName::View)
    }

    /// Removes the view of a volume that is in a primary, if it has one.
    pub(super) async fn remove_view(&self, name: &str) -> Result<(), OpError> {
        let alias = plain_alias(name);
        let Some(volume) = self.find(&alias).await? else {
            return Ok(());
        };

        if BindAccess::of(&volume.settings) == Some(BindAccess::ReadOnly) {
            self.remove_plain(&alias).await?;
        }
        Ok(())
    }
}
