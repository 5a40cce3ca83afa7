//! Recovery of a voter's promises after a restart (R10).
//!
//! Promises are persisted, but the disk may have been restored from a snapshot, which a node cannot
//! detect locally. A restarted node therefore queries the other voters for their highest promises.
//! It promises and accepts nothing until one of these conditions holds:
//!
//! - Enough voters that are not recovering themselves have responded. "Enough" means that they
//!   intersect every majority that this voter may have been part of, in its known voter set or in
//!   the next one (with five voters, three of the other four). For any ballot that this voter
//!   forgot, one of them has promised that ballot or a higher one.
//! - All other voters that were not removed have responded, even if they are recovering too. A
//!   ballot that still matters is in use by its candidate, and that candidate is among them.
//! - A majority, including this node, has responded, and no peer has shown within one further grant
//!   duration that the disk was restored. The node then trusts its disk. Without this fallback, a
//!   cluster-wide power failure plus the permanent loss of one voter would prevent all further
//!   elections. Evidence of a restored disk disables the fallback, and restarts a recovery that
//!   relied on it. A node whose own disk is known to be restored does not count towards the
//!   majority, because it may have lost the evidence.
//!
//! Afterwards the voter promises nothing below the highest reported ballot. If that ballot is above
//! its own promise, or its disk is known to be restored, it also makes no promise until every grant
//! that it may have forgotten has expired.
//!
//! A set of one or two voters may have been replaced without the other voter's involvement. In that
//! case the node queries all members.

use super::acceptor::Grant;
use super::{Lease, Output, is_valid_voter_set};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::{LeaseMessage, RecoveryState};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of times that the interval between recovery queries doubles.
pub(super) const MAX_BACKOFF_EXPONENT: u32 = 3;
/// An id that no node has. A grant to it blocks promises to all candidates.
pub(super) const NO_NODE: NodeId = NodeId::from_u128(0);

/// The state of a recovery in progress.
#[derive(Debug, Clone)]
pub(super) struct Recovery {
    /// Identifies this recovery, so that responses to an earlier one are ignored.
    pub nonce: u64,
    /// The latest response from each node.
    pub responses: BTreeMap<NodeId, RecoveryResponse>,
    /// The time by which all grants of earlier generations have expired.
    pub old_grants_expire_at: MonoTime,
    /// When the node falls back to trusting its disk. Set once a majority has responded.
    pub trust_disk_at: Option<MonoTime>,
    /// When to send the next queries.
    pub next_query_at: MonoTime,
    /// How many times the queries have been sent.
    pub attempts: u32,
}

/// One node's response to a recovery query.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecoveryResponse {
    /// The highest ballot that the node has promised, is using, or has in its voter set's id.
    pub promised: Term,
    /// The progress of the node's own recovery.
    pub state: RecoveryState,
}

impl Recovery {
    /// Starts a recovery whose first queries are due immediately.
    pub fn new(nonce: u64, old_grants_expire_at: MonoTime, now: MonoTime) -> Self {
        Self {
            nonce,
            responses: BTreeMap::new(),
            old_grants_expire_at,
            trust_disk_at: None,
            next_query_at: now,
            attempts: 0,
        }
    }

    fn highest_promise(&self) -> Term {
        self.responses
            .values()
            .map(|response| response.promised)
            .max()
            .unwrap_or(Term::ZERO)
    }

    /// Returns the time of the next query or, if earlier and allowed, of the disk fallback.
    pub fn deadline(&self, may_trust_disk: bool) -> MonoTime {
        self.trust_disk_at
            .filter(|_| may_trust_disk)
            .map_or(self.next_query_at, |at| at.min(self.next_query_at))
    }
}

/// Returns how many other voters must respond in order to intersect every majority that includes
/// this voter, both in a set of size `voters` and in its successor.
fn required_responses(voters: usize) -> usize {
    let majority = |n: usize| n / 2 + 1;
    // A majority of a grown set may include this voter and the new voter. Neither of them counts.
    let grown = majority(voters + 1).saturating_sub(2);
    let shrunk = majority(voters.saturating_sub(1)).saturating_sub(1);
    voters - grown.min(shrunk).min(voters)
}

impl Lease {
    /// Returns true while this node is recovering its promises and therefore does not vote.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Returns the nonce of the recovery in progress, if any.
    pub fn recovery_nonce(&self) -> Option<u64> {
        self.recovery.as_ref().map(|recovery| recovery.nonce)
    }

    /// Records that the disk was restored from a snapshot: peers have writes that this node lost.
    ///
    /// If the last recovery ended by trusting the disk, the node steps down and recovers again.
    pub fn on_disk_restored(&mut self, now: MonoTime) {
        if std::mem::take(&mut self.disk_unverified) {
            let nonce = self.random_nonce();
            self.recovery = Some(Recovery::new(nonce, now + self.timing.grant_duration, now));
            self.step_down(now);
        }
        if self.recovery.is_some() && !self.durable.restored {
            // Persist the flag, in case the node restarts before the recovery completes.
            self.durable.restored = true;
            self.save();
        }
    }

    /// Returns the nodes to query during recovery.
    fn recovery_peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.durable.voter_set.voters.clone();
        if peers.len() <= 2 {
            peers.extend(self.members.all());
        }
        peers.remove(&self.me);
        peers.retain(|n| !self.removed.contains(n) && !self.members.workers.contains(n));
        peers
    }

    /// Records that `node` was removed from the cluster, so that recovery stops waiting for it.
    ///
    /// Members ignore a removed node, so its ballots cannot succeed, and it no longer responds.
    pub fn forget_voter(&mut self, node: NodeId, now: MonoTime) {
        self.removed.insert(node);
        self.try_finish_recovery(now);
    }

    /// Finishes the recovery if possible, and otherwise resends the queries when they are due.
    pub(super) fn continue_recovery(&mut self, now: MonoTime) {
        self.try_finish_recovery(now);
        if self.recovery.is_none() {
            return;
        }
        let resend_interval = self.optional_delay(self.timing.resend_interval());
        let peers = self.recovery_peers();
        let Some(recovery) = &mut self.recovery else {
            return;
        };
        if recovery.next_query_at > now {
            return;
        }
        recovery.next_query_at =
            now + resend_interval * (1 << recovery.attempts.min(MAX_BACKOFF_EXPONENT));
        recovery.attempts += 1;
        let nonce = recovery.nonce;
        let needs_query = |n: &NodeId| {
            recovery
                .responses
                .get(n)
                .is_none_or(|response| response.state != RecoveryState::Recovered)
        };
        for to in peers.into_iter().filter(needs_query) {
            self.outputs.push_back(Output::Send {
                to,
                message: LeaseMessage::RecoveryRequest { nonce },
            });
        }
    }

    /// Responds to a recovery query. The response is queued behind pending writes, so it reports
    /// only durable state.
    pub(super) fn on_recovery_request(&mut self, from: NodeId, nonce: u64) {
        let promised = self
            .durable
            .min_ballot()
            .max(self.role.ballot().unwrap_or(Term::ZERO));
        let voter_set = self.durable.voter_set.clone();
        let state = match (&self.recovery, self.durable.restored) {
            (None, _) => RecoveryState::Recovered,
            (Some(_), false) => RecoveryState::Recovering,
            (Some(_), true) => RecoveryState::Restored,
        };
        self.send(
            from,
            LeaseMessage::RecoveryResponse {
                nonce,
                promised,
                voter_set,
                state,
            },
        );
    }

    pub(super) fn on_recovery_response(
        &mut self,
        from: NodeId,
        nonce: u64,
        promised: Term,
        voter_set: VoterSet,
        state: RecoveryState,
        now: MonoTime,
    ) {
        let Some(recovery) = self
            .recovery
            .as_mut()
            .filter(|recovery| recovery.nonce == nonce)
        else {
            return;
        };
        recovery.responses.insert(
            from,
            RecoveryResponse {
                promised: promised.max(voter_set.id.term),
                state,
            },
        );
        self.observe_round(promised.round);
        if voter_set.id > self.durable.voter_set.id && is_valid_voter_set(&voter_set) {
            self.adopt(voter_set);
            self.save();
            // The new voter set may contain nodes that have not been queried yet.
            if let Some(recovery) = &mut self.recovery {
                recovery.next_query_at = now;
            }
        }
        self.try_finish_recovery(now);
    }

    /// Ends the recovery if one of the conditions in the module documentation holds.
    pub(super) fn try_finish_recovery(&mut self, now: MonoTime) {
        if self.recovery.is_none() {
            return;
        }
        // There is no node to query until the voter set is known and, for a small set, the members.
        let voters = self.durable.voter_set.voters.len();
        let peers_are_known = voters > 2 || (voters > 0 && self.members.are_known());
        let peers = if peers_are_known {
            self.recovery_peers()
        } else {
            BTreeSet::new()
        };
        let Some(recovery) = &mut self.recovery else {
            return;
        };
        let voters = &self.durable.voter_set.voters;
        let witnesses = recovery
            .responses
            .iter()
            .filter(|(_, response)| response.state != RecoveryState::Restored);
        let has_majority = self
            .durable
            .voter_set
            .is_majority(witnesses.map(|(node, _)| node).chain([&self.me]));
        recovery.trust_disk_at = has_majority.then(|| {
            recovery
                .trust_disk_at
                .unwrap_or(now + self.timing.grant_duration)
        });
        let recovered_count = voters
            .iter()
            .filter(|n| {
                recovery
                    .responses
                    .get(n)
                    .is_some_and(|response| response.state == RecoveryState::Recovered)
            })
            .count();
        let all_responded = peers.iter().all(|n| recovery.responses.contains_key(n));
        let confirmed_by_peers = (peers_are_known && all_responded)
            || (voters.len() > 2 && recovered_count >= required_responses(voters.len()));
        let disk_fallback_due =
            !self.durable.restored && recovery.trust_disk_at.is_some_and(|at| at <= now);
        if !confirmed_by_peers && !disk_fallback_due {
            return;
        }
        let (highest_promise, old_grants_expire_at) =
            (recovery.highest_promise(), recovery.old_grants_expire_at);
        self.disk_unverified = !confirmed_by_peers;
        self.recovery = None;
        let missed_promise = highest_promise > self.durable.promised;
        let restored = std::mem::take(&mut self.durable.restored);
        let raises_floor = highest_promise > self.durable.min_ballot();
        self.durable.promise_floor = self.durable.promise_floor.max(highest_promise);
        if raises_floor || restored {
            self.save();
        }
        if missed_promise || restored {
            self.grant = Some(Grant {
                ballot: Term {
                    round: highest_promise.round,
                    node: NO_NODE,
                },
                expires: old_grants_expire_at,
            });
        }
        self.schedule_campaign(now);
    }
}

#[cfg(test)]
mod tests {
    use super::required_responses;

    #[test]
    fn required_responses_intersect_every_possible_majority() {
        let required: Vec<(usize, usize)> = (1..=6)
            .map(|voters| (voters, required_responses(voters)))
            .collect();
        assert_eq!(required, [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)]);
    }
}
