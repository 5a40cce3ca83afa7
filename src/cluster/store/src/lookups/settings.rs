//! Lookups of the cluster's own records: its settings, and the start of a term.

use crate::Store;
use peer_model::https::edge::EdgeSettings;
use peer_model::limits;
use peer_model::record::{ClusterSettings, Hlc, Key, Term, Value};
use peer_model::services::rebalance::RebalancePolicy;
use peer_model::time::WallTime;

impl Store {
    /// Returns the cluster's settings, if their record has arrived.
    pub fn cluster_settings(&self) -> Option<&ClusterSettings> {
        if let Value::Cluster(settings) = self.get(&Key::Cluster)? {
            Some(settings)
        } else {
            None
        }
    }

    /// Returns how many finished tasks each slot keeps.
    pub fn task_history(&self) -> usize {
        match self.get(&Key::TaskHistoryLimit) {
            Some(Value::TaskHistoryLimit(tasks)) => *tasks as usize,
            _ => limits::DEFAULT_TASK_HISTORY,
        }
    }

    /// Returns the settings of the HTTP and HTTPS listeners, or the defaults if there is no record.
    pub fn edge_settings(&self) -> EdgeSettings {
        match self.get(&Key::EdgeSettings) {
            Some(Value::EdgeSettings(settings)) => settings.clone(),
            _ => EdgeSettings::default(),
        }
    }

    /// Returns the rebalancing policy, or the default if there is no record.
    pub fn rebalance_policy(&self) -> RebalancePolicy {
        match self.get(&Key::RebalancePolicy) {
            Some(Value::RebalancePolicy(policy)) => *policy,
            _ => RebalancePolicy::default(),
        }
    }

    /// Returns the version of Docker's `/swarm`: the time of the latest change of the cluster's
    /// record, its Swarm settings or its unlock key.
    pub fn swarm_index(&self) -> Hlc {
        self.index(&Key::Cluster)
            .max(self.index(&Key::SwarmSettings))
            .max(self.index(&Key::UnlockKey))
            .unwrap_or_default()
    }

    /// Returns when the lease was acquired in `term`. A new leader first rewrites the unchanged
    /// voter set, so that record's timestamp gives the time. Returns `None` if a later change of
    /// the voter set has overwritten the record.
    pub fn lease_acquired_at(&self, term: Term) -> Option<WallTime> {
        let record = self.record(&Key::VoterSet)?;
        let Some(Value::VoterSet(voter_set)) = &record.value else {
            return None;
        };

        // The version of the voter set starts at 0 in each term.
        let is_first_of_term = record.stamp.term == term && voter_set.id.version == 0;
        is_first_of_term.then(|| record.stamp.hlc.wall())
    }
}
