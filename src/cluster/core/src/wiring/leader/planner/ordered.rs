//! The results of plans that wait for the command log: automatic rollbacks, and changes of ordered
//! records.
//!
//! The ordered records that a plan changes are volume bindings, rebalancings and the runs of jobs.
//! The log takes one entry at a time, so an operator's command can overtake such a change. The
//! change is then dropped.

use super::Planner;
use crate::features::services::rollback::roll_back_automatically;
use crate::state::cluster::{Changes, ClusterState};
use peer_model::ids::ServiceId;
use peer_model::probes;
use peer_model::record::{Hlc, Key, Value};
use peer_model::time::Now;
use peer_orchestrator::{RollbackFailure, RollbackRequest};
use peer_store::Store;

/// The maximum number of planned changes in one entry. A binding takes less than 1 kB.
const MAX_BINDINGS_PER_ENTRY: usize = 1_024;

/// A planned change of an ordered record.
pub(super) struct OrderedChange {
    /// The version of the record that the plan has read, or `None` if there was no record.
    base: Option<Hlc>,
    /// For a rebalancing or a job's runs, the version of the service that the plan has read.
    service_version: Option<Hlc>,
    value: Value,
}

impl Planner {
    /// Keeps a plan's changes and rollbacks until the log can take them.
    pub(super) fn queue_for_log(
        &mut self,
        changes: Vec<(Key, Value)>,
        rollbacks: Vec<RollbackRequest>,
        store: &Store,
    ) {
        for (key, value) in changes {
            let change = OrderedChange {
                base: store.index(&key),
                service_version: service_version(&key, store),
                value,
            };
            self.ordered.insert(key, change);
            self.awaits_entry = true;
        }

        for request in rollbacks {
            self.rollbacks.insert(request.service, request);
            self.awaits_entry = true;
        }
    }

    /// Returns the changes of the next valid automatic rollback, or an empty list. The invalid ones
    /// before it are dropped and reported to the orchestrator. The log must have no uncommitted
    /// entry.
    pub fn take_rollback(&mut self, cluster: &mut ClusterState, now: Now) -> Changes {
        while let Some((id, request)) = self.rollbacks.pop_first() {
            // A command may have replaced the failed revision since the plan.
            let current = cluster.store.service(id).map(|service| service.current);
            let is_still_current = current == Some(request.rejection.revision);

            let mut failure = RollbackFailure::Obsolete;
            if is_still_current {
                match roll_back_automatically(request, cluster, now) {
                    Ok(changes) => {
                        self.awaits_entry = true;
                        return changes;
                    }
                    Err(error) => failure = RollbackFailure::Refused(error.to_string()),
                }
            }

            self.orchestrator.rollback_failed(id, failure);
            self.schedule();
        }

        Changes::new()
    }

    /// Returns the planned changes for the next entry. The log must have no uncommitted entry.
    pub fn take_ordered_changes(&mut self, store: &Store) -> Changes {
        let mut changes = Changes::new();
        while changes.len() < MAX_BINDINGS_PER_ENTRY
            && let Some((key, change)) = self.ordered.pop_first()
        {
            // The record has changed since the plan read it, which has scheduled another plan.
            if store.index(&key) != change.base {
                continue;
            }

            // A command may have changed the service while this change waited for the log.
            if service_version(&key, store) != change.service_version {
                probes::hit("a command overtook a planned rebalancing");
                continue;
            }

            let service = service_of(&key);
            if service.is_some_and(|service| store.service(service).is_none()) {
                continue;
            }
            changes.push((key, Some(change.value)));

            // A rebalancing or a job's runs can be large, so each ends the entry.
            if service.is_some() {
                break;
            }
        }

        self.awaits_entry = !changes.is_empty();
        changes
    }
}

/// Returns the service whose rebalancing or runs `key` names, or `None` for any other key.
fn service_of(key: &Key) -> Option<ServiceId> {
    match key {
        Key::Rebalance(service) | Key::JobRuns(_, service) => Some(*service),
        _ => None,
    }
}

/// Returns the version of the service whose rebalancing or runs `key` names, if there is one.
fn service_version(key: &Key, store: &Store) -> Option<Hlc> {
    store.index(&Key::Service(service_of(key)?))
}
