//! The wait of a new task for the conversion of its volumes.
//!
//! Adding or removing the label replaces the task. The new task waits, so the old one keeps running
//! during most of the conversion, the service stops only once, and an update that has converged
//! has converted the data.

use super::groups::{RequestedStorage, Writers};
use crate::state::cluster::{ClusterState, SpecCache};
use peer_model::ids::ServiceId;
use peer_model::problem::NodeProblem;
use peer_model::record::RevisionId;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Task, TaskStatus};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// What the conversions of its volumes mean for a task.
pub enum ConversionGate {
    /// The task may run.
    Open,
    /// The task waits, for this reason.
    Wait(String),
    /// The task is rejected, for this reason.
    Reject(String),
}

/// This node's conversions that have failed, by volume.
#[derive(Default)]
pub struct FailedConversions {
    failures: BTreeMap<String, Failure>,
}

#[derive(PartialEq)]
struct Failure {
    cause: String,
    /// The [`Writers::revision`] at the time. A later deploy waits for another attempt.
    revision: Option<RevisionId>,
}

impl FailedConversions {
    /// Replaces the failures with the agent's `problems`. Returns the volumes that this affects.
    pub fn set(
        &mut self,
        problems: &[NodeProblem],
        store: &Store,
        specs: &SpecCache,
    ) -> BTreeSet<String> {
        let mut old = std::mem::take(&mut self.failures);
        let mut affected: BTreeSet<String> = old.keys().cloned().collect();

        for problem in problems {
            let Some(subject) = &problem.subject else {
                continue;
            };

            // The agent clears a failure before another attempt, so a repeated one is not new.
            let failure = old.remove(&subject.name).unwrap_or_else(|| Failure {
                cause: problem.cause.clone(),
                revision: Writers::new(store, specs).revision(&subject.name),
            });
            self.failures.insert(subject.name.clone(), failure);
            affected.insert(subject.name.clone());
        }
        affected
    }

    /// Decides whether a local task with this `spec` may create and start its container.
    pub fn gate(
        &self,
        task: &Task,
        spec: &ServiceSpec,
        store: &Store,
        specs: &SpecCache,
    ) -> ConversionGate {
        // The restart of a task must not wait, and neither must a hook or a one-off command.
        let has_run = store.status_of(task).is_some_and(TaskStatus::has_run);
        if has_run || !task.desired.is_live() || task.run.is_some() {
            return ConversionGate::Open;
        }

        let wants_standby = spec.standby().is_some();
        for claim in specs.claims(task, store) {
            let name = &claim.name;
            let binding = store.volume(name);
            let has_standby = binding.is_some_and(|binding| binding.replication.is_some());
            if !claim.binds() || has_standby == wants_standby {
                continue;
            }

            let wait = ConversionGate::Wait(format!("waiting for the conversion of volume {name}"));
            let Some(binding) = binding else {
                return wait;
            };

            // The task may have an earlier spec, or share the volume with a labelled service.
            let writers = Writers::new(store, specs);
            let is_requested = match writers.storage(name) {
                RequestedStorage::Standby { .. } => wants_standby,
                RequestedStorage::Plain => !wants_standby,
                RequestedStorage::Unchanged => false,
            };
            if !is_requested {
                continue;
            }

            let failure = self.failures.get(name);
            let Some(failure) =
                failure.filter(|failure| failure.revision == writers.revision(name))
            else {
                return wait;
            };

            // Once the conversion has stopped the old task, only this one can serve the old data.
            if binding.is_unused || has_live_predecessor(task, store) {
                return ConversionGate::Reject(format!("volume {name}: {}", failure.cause));
            }
        }
        ConversionGate::Open
    }
}

/// Returns true if a task of `service` waits for a conversion on a node that responds.
pub fn is_awaited_by(service: ServiceId, cluster: &ClusterState) -> bool {
    let ClusterState { store, specs, .. } = cluster;

    store.tasks_of(service).any(|task| {
        let (Some(status), Some(spec)) = (store.status_of(task), specs.get(task.revision)) else {
            return false;
        };

        // Only the node has its failed conversions. It then rejects the task, or starts it.
        if status.ever_failed() || !cluster.members.is_reachable(status.node) {
            return false;
        }
        let gate = FailedConversions::default().gate(task, spec, store, specs);
        matches!(gate, ConversionGate::Wait(_))
    })
}

/// Returns true if the task that `task` replaces still runs.
fn has_live_predecessor(task: &Task, store: &Store) -> bool {
    let predecessor = task.replaces.and_then(|id| store.task(id));
    predecessor.is_some_and(|old| old.desired.is_live())
}
