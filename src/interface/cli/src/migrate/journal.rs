//! The journal of a [migration](crate::migrate): one label on each Swarm service that was stopped.
//!
//! The label is written in the same update that stops the service, and removed in the last update
//! of its revert. It holds the progress of the move, and the original values of the two fields that
//! the migration changes: the replica count and the placement.

use super::cluster_client::ClusterClient;
use crate::error::CliError;
use peer_api_types::{Placement, ServiceSpec};
use serde::{Deserialize, Serialize};

const LABEL: &str = "com.peer.migration";
/// A constraint that no node satisfies. It stops a global service, which has no replica count.
const NO_NODE: &str = "node.id==stopped-by-peer-migrate";

/// The last step that a service has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Swarm has received the request to stop the service.
    Stopped,
    /// The service's whole group runs on peer.
    Moved,
    /// The service is returning to Swarm.
    Reverting,
    /// The service is about to be removed from Swarm.
    Finalizing,
}

/// The journal entry of one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Journal {
    pub phase: Phase,
    /// The original number of replicas. `None` for a global service.
    pub replicas: Option<u64>,
    /// The original placement.
    pub placement: Option<Placement>,
    /// The number of tasks that were running.
    pub running: usize,
    /// For a replicated service with local data, the Swarm node of each replica.
    pub data_nodes: Vec<String>,
    /// The paths of the anonymous volumes that peer has adopted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub anonymous_paths: Vec<String>,
}

impl Journal {
    /// Reads the entry from a Swarm service's spec.
    pub fn read(spec: &ServiceSpec) -> Result<Option<Self>, CliError> {
        let Some(text) = spec.label(LABEL) else {
            return Ok(None);
        };

        serde_json::from_str(text).map(Some).map_err(|error| {
            CliError::new(format!(
                "the label {LABEL} of Swarm's service {} is invalid: {error}",
                spec.name()
            ))
            .hint("use the version of peer that started the migration")
        })
    }

    /// Stores the entry in a spec.
    pub fn write(&self, spec: &mut ServiceSpec) {
        spec.labels_mut()
            .insert(LABEL.to_owned(), serde_json::json!(self).to_string());
    }

    /// Restores the original spec, and removes the entry from it.
    pub fn restore(&self, spec: &mut ServiceSpec) {
        spec.labels_mut().remove(LABEL);

        // Some versions of Swarm crash if a running task has a placement and its service has none.
        let empty = spec.placement().map(|_| Placement::default());
        spec.task_mut().placement = self.placement.clone().or(empty);

        set_replicas(spec, self.replicas);
    }

    /// Restores the original spec, but keeps the entry, with the phase [`Phase::Reverting`].
    pub fn restart(&self, spec: &mut ServiceSpec) {
        self.restore(spec);

        let entry = Self {
            phase: Phase::Reverting,
            ..self.clone()
        };
        entry.write(spec);
    }
}

/// Changes the phase of a Swarm service. Does nothing if the service has no journal entry.
pub async fn set_phase(swarm: &ClusterClient, service: &str, phase: Phase) -> Result<(), CliError> {
    swarm
        .edit_service(service, |spec| {
            if let Some(journal) = Journal::read(spec)? {
                Journal { phase, ..journal }.write(spec);
            }
            Ok(())
        })
        .await
}

/// Sets the number of replicas. Does nothing if the service is not replicated.
pub fn set_replicas(spec: &mut ServiceSpec, replicas: Option<u64>) {
    if let Some(replicated) = spec.mode.as_mut().and_then(|mode| mode.replicated.as_mut()) {
        replicated.replicas = replicas;
    }
}

/// Adds a placement constraint.
pub fn add_constraint(spec: &mut ServiceSpec, constraint: String) {
    spec.task_mut()
        .placement
        .get_or_insert_default()
        .constraints
        .get_or_insert_default()
        .push(constraint);
}

/// Changes a spec so that it allows no task: no replicas, or for a global service a constraint that
/// no node satisfies.
pub fn stop(spec: &mut ServiceSpec) {
    if spec.replicas().is_some() {
        set_replicas(spec, Some(0));
    } else if !is_stopped(spec) {
        add_constraint(spec, NO_NODE.to_owned());
    }
}

/// Returns true if the spec allows no task.
pub fn is_stopped(spec: &ServiceSpec) -> bool {
    if spec.replicas() == Some(0) {
        return true;
    }

    spec.placement()
        .and_then(|placement| placement.constraints.as_ref())
        .is_some_and(|constraints| constraints.iter().any(|constraint| constraint == NO_NODE))
}
