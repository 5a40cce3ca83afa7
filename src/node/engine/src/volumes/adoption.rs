//! Adoption of the anonymous volumes that a container had before its service kept them.
//!
//! A service *keeps* its anonymous volumes by giving them names that last from task to task. To
//! *adopt* a volume is to let such a name stand for the random name that the engine gave it.
//!
//! That is needed after a service is scaled down to one replica, and for a container of an older
//! agent. The ledger records each adoption before the driver uses it.

use super::Volumes;
use crate::AnyEngine;
use crate::docker::UsedVolumes;
use peer_model::engine::OpError;
use peer_model::ids::TaskId;
use peer_model::spec::ServiceSpec;
use peer_model::volumes::names::anonymous_volume;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Volumes {
    /// Returns true if the engine gives anonymous volumes random names. The built-in one does not.
    pub fn has_random_names(&self) -> bool {
        matches!(self.engine, AnyEngine::Docker(_))
    }

    /// Adopts the anonymous volumes of the task that has run last in each service. `tasks` has all
    /// tasks of this node whose service keeps them, and the more recent task of a service first.
    pub async fn adopt_anonymous_volumes(
        &self,
        tasks: &[(TaskId, Arc<ServiceSpec>)],
    ) -> Result<(), OpError> {
        let AnyEngine::Docker(engine) = &self.engine else {
            return Ok(());
        };

        // A task needs another look after its service has stopped keeping volumes for a while.
        let mut examined = self.examined_tasks.lock().await;
        let listed: BTreeSet<TaskId> = tasks.iter().map(|(task, _)| *task).collect();
        examined.retain(|task| listed.contains(task));

        // In each service, only the most recent task that has started a container counts.
        let mut done_services = BTreeSet::new();
        for (task, spec) in tasks {
            if done_services.contains(&spec.name) {
                continue;
            }

            if !examined.contains(task) {
                let Some(used) = engine.used_volumes(self.owner, *task).await? else {
                    continue;
                };

                self.adopt_used_volumes(spec, used).await?;
                examined.insert(*task);
            }
            done_services.insert(&spec.name);
        }

        Ok(())
    }

    /// Adopts those of one task's volumes whose paths the service keeps.
    async fn adopt_used_volumes(
        &self,
        spec: &ServiceSpec,
        used: UsedVolumes,
    ) -> Result<(), OpError> {
        for (path, engine_name) in used.by_path {
            if !spec.has_anonymous_data_at(&path) {
                continue;
            }

            // A container that has stopped may be older than the volume of that name.
            let name = anonymous_volume(&spec.name, &path);
            if !used.is_running && self.identify(&name).await?.is_some() {
                continue;
            }

            self.change_ledger(|entries| {
                entries.adopted.insert(name, engine_name);
            })
            .await?;
        }
        Ok(())
    }
}
