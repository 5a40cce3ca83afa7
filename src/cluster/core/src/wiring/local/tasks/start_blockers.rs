//! The reasons for which a local task must not start its container yet.
//!
//! Most of them protect volumes.

use super::LocalTasks;
use crate::state::cluster::SpecCache;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::tasks::{Task, TaskStatus};
use peer_model::trust::Role;
use peer_model::volumes::names::is_anonymous_volume;
use peer_model::volumes::{Bindings, DERIVED_VOLUMES_SINCE, VolumeBinding};
use peer_store::Store;

impl LocalTasks {
    /// Returns why a task that uses `volumes` must not start a container now.
    pub(super) fn start_blocker(&self, volumes: &[String], store: &Store) -> Option<String> {
        if self.sync_deadline.is_some() {
            return Some("waiting for current records from another node".to_owned());
        }

        // The leader stops a task that may not use its volume, but that decision can arrive after
        // a copy of the volume has begun. This node therefore checks the bindings itself.
        volumes
            .iter()
            .filter_map(|name| store.volume(name))
            .find_map(|binding| self.volume_blocker(binding, store))
    }

    /// Returns why a volume must not be used on this node now.
    fn volume_blocker(&self, binding: &VolumeBinding, store: &Store) -> Option<String> {
        let name = &binding.name;
        if let Some(hold) = binding.stopping_hold() {
            let purpose = hold.purpose.participle();
            return Some(format!("volume {name} is being {purpose}"));
        }

        if binding.node != self.me && !is_injected(Bug::IgnoresVolumeBinding) {
            let hostname = store.hostname(binding.node);
            return Some(format!("volume {name} is on {hostname}"));
        }

        if !self.binding_check.has_ended() {
            return Some(format!(
                "waiting for a quorum to confirm that volume {name} is still on this node"
            ));
        }

        None
    }

    /// Returns a live task of a removed service that writes to one of the `written` volumes of
    /// `task`. The record that stops it can arrive after that of `task`, and until then the
    /// executor would let the two share the volume.
    pub(super) fn writer_of_removed_service<'a>(
        &self,
        task: &Task,
        written: &[String],
        store: &'a Store,
        specs: &SpecCache,
    ) -> Option<&'a Task> {
        if written.is_empty() || !task.desired.is_live() {
            return None;
        }

        for other in store.tasks_on(self.me) {
            if other.service == task.service || !other.desired.is_live() {
                continue;
            }
            if store.service(other.service).is_some() {
                continue;
            }

            // A *claim* is a task's use of a volume. It `binds` if the task needs the volume bound.
            let claims = specs.slot_volumes(other, store);
            if claims
                .iter()
                .any(|claim| claim.binds() && written.contains(&claim.name))
            {
                return Some(other);
            }
        }

        None
    }
}

/// Returns why a task must wait for the binding of an anonymous volume among `volumes`. The leader
/// may have let the task run before its status showed that volume.
pub(super) fn binding_wait(task: &Task, volumes: &[String], store: &Store) -> Option<String> {
    // A task that has already run does not wait, because its restart must not need a leader.
    if store.status_of(task).is_some_and(TaskStatus::has_run) {
        return None;
    }

    let mut unbound = volumes.iter().filter(|name| !store.is_bound(name));
    let name = unbound.find(|name| is_anonymous_volume(name))?;

    // Do not wait if an older agent could be the leader, because it would never bind the volume.
    let full_nodes = store.admissions().filter(|node| node.role == Role::Full);
    let has_older_agent = full_nodes
        .filter(|node| !store.node_spec(node.node).removed)
        .filter_map(|node| store.description(node.node))
        .any(|description| description.protocol.max < DERIVED_VOLUMES_SINCE);

    (!has_older_agent).then(|| format!("waiting for the leader to bind volume {name}"))
}
