//! The destination's side of a forced failover, which turns its standby into the primary.

use super::Session;
use crate::volumes::VolumeError;
use crate::volumes::protocol::Losses;
use peer_model::record::Hlc;

impl Session<'_> {
    /// Promotes the standby of `volumes`, and returns those whose data it lacks. Each comes with
    /// the version that its binding had before the failover.
    pub(super) async fn promote(&self, volumes: &[(String, Hlc)]) -> Result<Losses, VolumeError> {
        let mut losses = Losses::new();

        for (name, before) in volumes {
            // The coordinator limits this wait.
            let binding = loop {
                match self.binding(name).await? {
                    Some(view) if view.index <= *before => self.wait_for_next_poll().await?,
                    Some(view) if view.binding.node == self.service.node => break view.binding,
                    _ => return Err(VolumeError::OtherEpoch),
                }
            };

            if let Some(loss) = self.service.volumes.check_data(&binding).await? {
                losses.insert(name.clone(), loss);
            }
        }

        Ok(losses)
    }
}
