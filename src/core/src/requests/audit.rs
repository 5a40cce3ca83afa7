//! The outcomes of this node's entries in the audit log.
//!
//! An entry is written before the leader has decided its proposals. At first, every node derives the
//! outcome from the lineages of the changed records. A lineage is short, so the entry's author also
//! stores the outcome once the leader has reported it as committed. It does so in periodic batches,
//! which keeps that write out of the path of a request.

use super::proposal::{Outcome, Proposal};
use crate::cluster::ClusterState;
use peer_model::audit::{AuditEntry, AuditOutcome};
use peer_model::ids::NodeId;
use peer_model::lineage::WriteId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_model::wire::message::{CommittedVersion, Message};
use peer_store::Store;
use std::collections::BTreeMap;

/// The maximum number of requests to the leader in one batch.
const MAX_REQUESTS: usize = 256;

/// This node's audit entries whose outcome is not stored yet.
#[derive(Default)]
pub struct AuditOutcomes {
    undecided: BTreeMap<WriteId, UndecidedEntry>,
    decided: Vec<(WriteId, AuditOutcome)>,
}

struct UndecidedEntry {
    proposals: Vec<Proposal>,
    /// The outcome of the proposals that are no longer in `proposals`.
    outcome: AuditOutcome,
}

impl AuditOutcomes {
    /// Finds the entries that an earlier generation of the node `me` left pending.
    pub fn load(me: NodeId, store: &Store) -> Self {
        let mut outcomes = Self::default();
        store
            .audit_entries()
            .filter(|entry| entry.id.author == me)
            .for_each(|entry| outcomes.track(entry.id, store));
        outcomes
    }

    /// Starts waiting for the outcome of an entry, if it is pending.
    pub fn track(&mut self, id: WriteId, store: &Store) {
        let Some(entry) = pending_entry(id, store) else {
            return;
        };
        let proposals = entry
            .proposals
            .iter()
            .map(|(key, write)| Proposal::of_write(key, *write, store))
            .collect();
        self.undecided.insert(
            id,
            UndecidedEntry {
                proposals,
                outcome: AuditOutcome::Applied,
            },
        );
    }

    /// Decides the proposals that a committed version affects.
    pub fn handle_committed(&mut self, version: &CommittedVersion) {
        self.decide(|proposal| match proposal.evaluate(version) {
            Outcome::Committed => Some(AuditOutcome::Applied),
            Outcome::Lost(_) => Some(AuditOutcome::Conflict),
            Outcome::Later | Outcome::Undecided => None,
        });
    }

    /// Stores the known outcomes, and returns the requests for the others with their recipient.
    pub fn store_outcomes(
        &mut self,
        cluster: &mut ClusterState,
        now: Now,
    ) -> Vec<(NodeId, Message)> {
        let me = cluster.me();
        // The removal of this node must be its last write.
        if cluster.members.is_removed(me) || cluster.role(me) == Role::Worker {
            return Vec::new();
        }
        let store = &cluster.store;
        self.decide(|Proposal { key, write, .. }| {
            let outcome = derive(key, *write, store);
            let is_released = store.record(key).is_some_and(|record| record.is_release());
            // The leader's response could not decide these proposals.
            (outcome == AuditOutcome::Unknown || is_released).then_some(outcome)
        });
        let with_outcome = |(id, outcome)| {
            let entry = AuditEntry {
                outcome,
                proposals: Vec::new(),
                ..pending_entry(id, store)?.clone()
            };
            Some((Key::Audit(id), Some(Value::Audit(entry))))
        };
        let changes = std::mem::take(&mut self.decided)
            .into_iter()
            .filter_map(with_outcome)
            .collect();
        cluster.store.write(changes, Term::ZERO, now);
        let Some((leader, _)) = cluster.leader(now.mono) else {
            return Vec::new();
        };
        let proposals = self.undecided.values().flat_map(|entry| &entry.proposals);
        proposals
            .take(MAX_REQUESTS)
            .map(|proposal| (leader, proposal.request()))
            .collect()
    }

    fn decide(&mut self, mut outcome_of: impl FnMut(&mut Proposal) -> Option<AuditOutcome>) {
        self.undecided
            .retain(|id, UndecidedEntry { proposals, outcome }| {
                proposals.retain_mut(|proposal| {
                    let decided = outcome_of(proposal);
                    *outcome = decided.unwrap_or(*outcome).max(*outcome);
                    decided.is_none()
                });
                self.decided
                    .extend(proposals.is_empty().then_some((*id, *outcome)));
                !proposals.is_empty()
            });
    }
}

fn pending_entry(id: WriteId, store: &Store) -> Option<&AuditEntry> {
    let Value::Audit(entry) = store.get(&Key::Audit(id))? else {
        return None;
    };
    (entry.outcome == AuditOutcome::Pending).then_some(entry)
}

/// Returns the stored outcome of an entry, or else the one that the current records show.
pub fn outcome_of(entry: &AuditEntry, store: &Store) -> AuditOutcome {
    entry
        .proposals
        .iter()
        .map(|(key, write)| derive(key, *write, store))
        .max()
        .unwrap_or(entry.outcome)
}

fn derive(key: &Key, write: WriteId, store: &Store) -> AuditOutcome {
    match store.record(key) {
        Some(record) if record.is_proposal() => AuditOutcome::Pending,
        Some(record) if record.lineage.includes(write) => AuditOutcome::Applied,
        Some(record) if record.is_confirmed() && record.lineage.excludes(write) => {
            AuditOutcome::Conflict
        }
        _ => AuditOutcome::Unknown,
    }
}
