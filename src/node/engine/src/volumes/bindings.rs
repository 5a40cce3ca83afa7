//! Checks of whether this node still has the data of each binding, which the `ledger` records.

use super::Volumes;
use peer_model::engine::OpError;
use peer_model::volumes::{DataLoss, VolumeBinding};

impl Volumes {
    /// Returns why this node does not have the data of `binding`, if there is a reason. The first
    /// volume that is found under a binding counts as its data from then on. A standby that the
    /// binding names as the primary is promoted.
    pub async fn check_data(&self, binding: &VolumeBinding) -> Result<Option<DataLoss>, OpError> {
        let named = binding.replication.map(|replication| replication.primary);
        if let Some(primary) = named.or(self.primary_of(&binding.name).await) {
            return self.prepare_primary(binding, primary).await;
        }

        let found = self.identify(&binding.name).await?;

        let mut ledger = self.ledger.lock().await;
        let loss = ledger.entries.check(binding, found);
        ledger.try_save().await;
        Ok(loss)
    }

    /// Returns whether [`Self::check_data`] has found the data of `binding` before.
    pub async fn knows_data(&self, binding: &VolumeBinding) -> bool {
        self.ledger.lock().await.entries.knows(binding)
    }

    /// Returns whether the data of `binding` is outside the engine, and so outlives its volume.
    pub async fn has_external_data(&self, binding: &VolumeBinding) -> bool {
        self.ledger.lock().await.entries.is_external(binding)
    }

    /// Forgets the data of all volumes except those of `bindings`.
    pub async fn forget_other_data(&self, bindings: &[VolumeBinding]) {
        let mut ledger = self.ledger.lock().await;
        ledger.entries.keep_only(bindings);
        ledger.try_save().await;
    }

    /// Returns the volumes whose replacement was interrupted, and whose binding is no longer among
    /// `bindings`.
    pub async fn released_replacements(&self, bindings: &[VolumeBinding]) -> Vec<String> {
        self.ledger
            .lock()
            .await
            .entries
            .released_replacements(bindings)
    }

    /// Removes what an interrupted replacement has left, so that a task can start on a new volume.
    pub async fn abandon_replacement(&self, name: &str) -> Result<(), OpError> {
        self.remove(name).await?;

        self.change_ledger(|entries| {
            entries.incomplete.remove(name);
        })
        .await
    }
}
