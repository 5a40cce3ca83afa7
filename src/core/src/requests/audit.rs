//! The outcomes of this node's entries in the audit log.
//!
//! An entry is written before the leader has decided its proposals. At first, every node derives
//! the outcome from the *lineage* of each changed record, which lists the writes that led to it. A
//! lineage is short, so the entry's author also stores the outcome once the leader has reported it
//! as committed. It does so in periodic batches, which keeps that write out of a request's path.
//!
//! A *proposal* is a change that the leader has not confirmed yet (see [`super::proposal`]). It is
//! *committed* once it is confirmed and a majority of the voters has it. It ends in a *conflict* if
//! the leader confirms another write instead. The *outcome* is `Unknown` if the records no longer
//! show which of these happened.
//!
//! Invariant: only the author stores an entry's outcome, and only while the entry is pending.

use super::proposal::{Outcome, Proposal};
use crate::cluster::ClusterState;
use peer_model::audit::{AuditEntry, AuditOutcome};
use peer_model::ids::NodeId;
use peer_model::lineage::WriteId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;
use peer_model::wire::message::{CommittedVersion, Message};
use peer_store::Store;
use std::collections::BTreeMap;

/// The maximum number of requests to the leader in one batch.
const MAX_REQUESTS: usize = 256;

/// This node's audit entries whose outcome is not stored yet.
#[derive(Default)]
pub struct AuditOutcomes {
    /// The entries that still have a proposal without a decision.
    undecided: BTreeMap<WriteId, UndecidedEntry>,
    /// The outcomes that the next batch stores.
    decided: Vec<(WriteId, AuditOutcome)>,
}

struct UndecidedEntry {
    proposals: Vec<Proposal>,
    /// The combined outcome of the proposals that are no longer in `proposals`. Outcomes combine to
    /// their maximum, so the entry counts as applied only if all of its proposals were.
    outcome: AuditOutcome,
}

impl AuditOutcomes {
    /// Finds the entries that an earlier generation of the node `me` left pending.
    pub fn load(me: NodeId, store: &Store) -> Self {
        let mut outcomes = Self::default();
        for entry in store.audit_entries() {
            if entry.id.author == me {
                outcomes.track(entry.id, store);
            }
        }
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
        // The removal of this node must be its last write, and a worker may write no entry.
        if !cluster.is_full_member(cluster.me()) {
            return Vec::new();
        }

        self.decide(|proposal| outcome_without_leader(proposal, &cluster.store));
        self.write_decided(&mut cluster.store, now);

        let Some((leader, _)) = cluster.leader(now.mono) else {
            return Vec::new();
        };
        let proposals = self.undecided.values().flat_map(|entry| &entry.proposals);
        proposals
            .take(MAX_REQUESTS)
            .map(|proposal| (leader, proposal.request()))
            .collect()
    }

    /// Rewrites the decided entries with their outcomes.
    fn write_decided(&mut self, store: &mut Store, now: Now) {
        let mut changes = Vec::new();
        for (id, outcome) in std::mem::take(&mut self.decided) {
            // The leader may have deleted the entry in the meantime.
            let Some(pending) = pending_entry(id, store) else {
                continue;
            };

            let entry = AuditEntry {
                outcome,
                proposals: Vec::new(),
                ..pending.clone()
            };
            changes.push((Key::Audit(id), Some(Value::Audit(entry))));
        }
        store.write(changes, Term::ZERO, now);
    }

    /// Applies `outcome_of` to all open proposals. An entry without open proposals is decided.
    fn decide(&mut self, mut outcome_of: impl FnMut(&mut Proposal) -> Option<AuditOutcome>) {
        for (id, entry) in &mut self.undecided {
            for mut proposal in std::mem::take(&mut entry.proposals) {
                match outcome_of(&mut proposal) {
                    Some(outcome) => entry.outcome = entry.outcome.max(outcome),
                    None => entry.proposals.push(proposal),
                }
            }

            if entry.proposals.is_empty() {
                self.decided.push((*id, entry.outcome));
            }
        }

        self.undecided
            .retain(|_, entry| !entry.proposals.is_empty());
    }
}

/// Returns the outcome of a proposal that no response of the leader could decide any more: the
/// record's lineage no longer shows it, or the record was deleted and its tombstone released.
fn outcome_without_leader(proposal: &Proposal, store: &Store) -> Option<AuditOutcome> {
    let outcome = derive(&proposal.key, proposal.write, store);
    let is_released = store
        .record(&proposal.key)
        .is_some_and(|record| record.is_release());
    (outcome == AuditOutcome::Unknown || is_released).then_some(outcome)
}

/// Returns the audit entry `id`, if it exists and its stored outcome is still pending.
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

/// Returns the outcome of `write` as the current record of `key` shows it.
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
