//! Adoption of the anonymous volumes that a container had before its service kept them.
//!
//! A service *keeps* its anonymous volumes by giving them names that last from task to task. To
//! *adopt* a volume is to let such a name stand for the random name that the engine gave it.
//!
//! That is needed after a service is scaled down to one replica, for a container of an older agent,
//! and in a migration from Swarm. The ledger records each adoption before the driver uses it.

use super::Volumes;
use crate::docker::UsedVolumes;
use crate::{AnyEngine, refused};
use peer_model::engine::OpError;
use peer_model::ids::TaskId;
use peer_model::spec::ServiceSpec;
use peer_model::volumes::names::anonymous_volume;
use std::collections::{BTreeMap, BTreeSet};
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

    /// Returns the engine's name of each volume for which the cluster has another name.
    pub async fn engine_names(&self) -> BTreeMap<String, String> {
        self.ledger.lock().await.entries.engine_names()
    }

    /// Returns the random names of the volumes in Swarm's running tasks, by task id and by path.
    pub async fn of_swarm(&self) -> Result<BTreeMap<String, BTreeMap<String, String>>, OpError> {
        let AnyEngine::Docker(engine) = &self.engine else {
            return Ok(BTreeMap::new());
        };

        let tasks = engine.swarm_volumes().await?.into_iter();
        Ok(tasks.map(|(task, used)| (task, used.by_path)).collect())
    }

    /// Adopts the volume `engine_name` of a task of Swarm as `name`.
    ///
    /// Swarm removes a task's container with its anonymous volumes, except those that another
    /// container mounts. This therefore leaves a helper container on the volume.
    pub async fn adopt_from_swarm(&self, name: &str, engine_name: &str) -> Result<(), OpError> {
        let AnyEngine::Docker(engine) = &self.engine else {
            return Err(refused("the built-in engine has no volumes of Swarm"));
        };

        // The helper container would create an empty volume in its place.
        if self.identify(engine_name).await?.is_none() {
            return Err(refused(format!("volume {engine_name} no longer exists")));
        }

        self.change_ledger(|entries| {
            entries
                .adopted
                .insert(name.to_owned(), engine_name.to_owned());
        })
        .await?;
        engine.create_reader(name).await?;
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
