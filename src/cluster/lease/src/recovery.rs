//! Recovery of a voter's promises after a restart.
//!
//! Promises are persisted, but the disk may have been restored from a snapshot, which a node cannot
//! detect locally. A restarted node therefore queries the other voters for their highest promises.
//! It does not vote until one of these conditions holds:
//!
//! - Enough voters that are not recovering themselves have responded. They must overlap every
//!   majority that this voter may have been part of, so that one of them has any promise that it
//!   forgot, or a higher one. With five voters, three are enough.
//! - All other voters that were not removed have responded, even if they are recovering too. A
//!   ballot that still matters is in use by its candidate, and that candidate is among them.
//! - A majority, including this node, has responded, and no peer has shown within one further grant
//!   duration that the disk was restored. The node then trusts its disk. Without this fallback, a
//!   cluster-wide power failure plus the permanent loss of one voter would prevent all further
//!   elections.
//!
//! Evidence that this node's disk was restored disables the fallback, and restarts a recovery that
//! relied on it. A peer whose own disk is known to be restored does not count towards the
//! fallback's majority, because it may have lost that evidence.
//!
//! Afterwards the voter promises nothing below the highest reported ballot. If that ballot is above
//! its own promise, or its disk is known to be restored, it also makes no promise until every grant
//! that it may have forgotten has expired.
//!
//! A restored disk may also lack log entries that this voter acknowledged. The voter therefore
//! keeps a *log floor*, and promises no candidate whose log is behind it, including itself. The
//! floor is the last entry that any responder has applied. That entry is committed, so some voter
//! of every majority has it and can be elected. If the disk is known to be restored, the floor also
//! covers the other voters' uncommitted entries, because this voter's lost copy may have completed
//! their majority.
//!
//! A change of the voter set needs only a majority of the new set. A sole voter, or one of two that
//! has removed the other, can therefore have changed the set without any other voter that the disk
//! lists. With such a *small* set, the node queries all members.
//!
//! This file handles the messages. `responses` evaluates what the other nodes have reported.

mod responses;

use super::{Lease, LogState, is_valid_voter_set};
use peer_model::command_log::LogPosition;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::{LeaseMessage, RecoveryState};
use std::collections::{BTreeMap, BTreeSet};

/// An id that no node has. A grant to it blocks promises to all candidates.
pub(super) const NO_NODE: NodeId = NodeId::from_u128(0);
/// The size of the largest *small* voter set, which one of its voters can change alone.
const MAX_SMALL_SET: usize = 2;

/// The state of a recovery in progress.
#[derive(Debug, Clone)]
pub(super) struct Recovery {
    /// Identifies this recovery, so that responses to an earlier one are ignored.
    pub nonce: u64,
    /// The latest response from each node.
    pub responses: BTreeMap<NodeId, RecoveryResponse>,
    /// The time by which all grants from before the restart have expired.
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
    /// The positions of the node's log.
    pub log: LogState,
}

impl Lease {
    /// Returns true while this node is recovering its promises and therefore does not vote.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Returns the nodes that have not responded to the recovery in progress.
    pub fn awaited_nodes(&self) -> BTreeSet<NodeId> {
        let Some(recovery) = &self.recovery else {
            return BTreeSet::new();
        };

        let mut peers = self.recovery_peers();
        peers.retain(|node| !recovery.responses.contains_key(node));
        peers
    }

    /// Returns the nonce of the recovery in progress, if any.
    ///
    /// The model checker uses it to recognize the messages of earlier recoveries, and tests use it
    /// to build a response.
    pub fn recovery_nonce(&self) -> Option<u64> {
        self.recovery.as_ref().map(|recovery| recovery.nonce)
    }

    /// Records that the disk was restored from a snapshot: peers have writes that this node lost.
    ///
    /// If the last recovery ended by trusting the disk, the node steps down and recovers again.
    /// A recovery that other voters confirmed stays valid, but the log floor rises.
    pub fn on_disk_restored(&mut self, now: MonoTime) {
        if self.disk_unverified {
            self.disk_unverified = false;
            self.start_recovery(now);
            self.step_down(now);
        }

        if self.is_recovering() && !self.durable.restored {
            // Persist the flag, in case the node restarts before the recovery completes.
            self.durable.restored = true;
            self.save();
        }

        // A recovery in progress raises the log floor when it ends.
        if self.is_recovering() {
            return;
        }

        let has_raised_floor = self.raise_log_floor(self.log.floor_if_restored);
        if has_raised_floor {
            self.save();
            self.step_down(now);
        }
    }

    /// Raises the log floor to `position`, unless this node's own log already requires as much of a
    /// candidate. Returns true if it did. The caller must then call [`Self::save`].
    fn raise_log_floor(&mut self, position: LogPosition) -> bool {
        if position <= self.required_log() {
            return false;
        }

        self.durable.log_floor = position;
        true
    }

    pub(super) fn start_recovery(&mut self, now: MonoTime) {
        let nonce = self.jitter.random_nonce();
        self.recovery = Some(Recovery::new(nonce, now + self.timing.grant_duration, now));
    }

    /// Returns whether [`Self::recovery_peers`] is complete. It is not until the voter set is known
    /// and, for a small set, the members.
    fn are_recovery_peers_known(&self) -> bool {
        match self.durable.voter_set.voters.len() {
            0 => false,
            1..=MAX_SMALL_SET => self.members.are_known(),
            _ => true,
        }
    }

    /// Returns the nodes to query during recovery.
    fn recovery_peers(&self) -> BTreeSet<NodeId> {
        let mut peers = self.durable.voter_set.voters.clone();
        if peers.len() <= MAX_SMALL_SET {
            peers.extend(self.members.all());
        }

        // Excluded nodes are the removed ones and the workers. Members ignore their lease messages.
        peers.retain(|node| *node != self.me && !self.members.is_excluded(*node));
        peers
    }

    /// Records that `node`, which need not be a voter, was removed from the cluster, so that
    /// recovery stops waiting for it.
    ///
    /// Members ignore a removed node, so its ballots cannot succeed, and it no longer responds.
    pub fn forget_voter(&mut self, node: NodeId, now: MonoTime) {
        self.members.remove(node);
        self.try_finish_recovery(now);
    }

    /// Finishes the recovery if possible, and otherwise resends the queries when they are due.
    pub(super) fn continue_recovery(&mut self, now: MonoTime) {
        self.try_finish_recovery(now);
        if !self.is_recovering() {
            return;
        }

        // The interval is zero if this lease runs with its optional delays disabled.
        let interval = self.jitter.optional_delay(self.timing.resend_interval());
        let peers = self.recovery_peers();
        let Some(recovery) = &mut self.recovery else {
            return;
        };

        let nonce = recovery.nonce;
        for to in recovery.take_due_queries(peers, interval, now) {
            self.send(to, LeaseMessage::RecoveryRequest { nonce });
        }
    }

    /// Responds to a recovery query. The response is queued behind pending writes, so it reports
    /// only durable state.
    pub(super) fn on_recovery_request(&mut self, from: NodeId, nonce: u64) {
        // A candidate promises its own ballot only when that completes a majority. The ballot may
        // thus be missing from the durable state although the sender has promised it.
        let own_ballot = self.role.ballot().unwrap_or(Term::ZERO);
        let promised = self.durable.min_ballot().max(own_ballot);

        let state = if !self.is_recovering() {
            RecoveryState::Recovered
        } else if self.durable.restored {
            RecoveryState::Restored
        } else {
            RecoveryState::Recovering
        };

        let response = LeaseMessage::RecoveryResponse {
            nonce,
            promised,
            voter_set: self.durable.voter_set.clone(),
            state,
            applied: self.log.own.applied,
            last: self.log.own.last,
        };
        self.send(from, response);
    }

    pub(super) fn on_recovery_response(
        &mut self,
        from: NodeId,
        nonce: u64,
        mut response: RecoveryResponse,
        voter_set: VoterSet,
        now: MonoTime,
    ) {
        let Some(recovery) = &mut self.recovery else {
            return;
        };
        if recovery.nonce != nonce {
            return;
        }

        // An operator has forced a new voter set (a new epoch), and so given up the entries that
        // only nodes of the older epoch have.
        if voter_set.id.epoch < self.durable.voter_set.id.epoch {
            response.log = LogState::EMPTY;
        }

        response.promised = response.promised.max(voter_set.id.term);
        recovery.responses.insert(from, response);
        // This node's next campaign must use a higher round.
        self.observe_round(response.promised.round);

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
        if !self.is_recovering() {
            return;
        }

        // `None` means that the nodes to query are not known yet, and an empty set that there are
        // none.
        let known_peers = self
            .are_recovery_peers_known()
            .then(|| self.recovery_peers());
        let Some(recovery) = &mut self.recovery else {
            return;
        };
        let voter_set = &self.durable.voter_set;
        recovery.update_fallback(self.me, voter_set, now + self.timing.grant_duration);

        let have_all_responded =
            known_peers.is_some_and(|peers| recovery.have_all_responded(&peers));
        let is_confirmed = have_all_responded || recovery.has_enough_recovered_voters(voter_set);
        let is_fallback_due = recovery
            .fallback_at(&self.durable)
            .is_some_and(|at| at <= now);

        if is_confirmed || is_fallback_due {
            // After the fallback, `on_disk_restored` must repeat the recovery.
            self.disk_unverified = !is_confirmed;
            self.finish_recovery(now);
        }
    }

    /// Ends the recovery, and restricts the voter according to the responses.
    fn finish_recovery(&mut self, now: MonoTime) {
        let Some(recovery) = self.recovery.take() else {
            return;
        };
        let highest_promise = recovery.highest_promise();
        let was_restored = self.durable.restored;

        // This voter may have promised the highest reported ballot, and then forgotten it.
        // `min_ballot` is the higher of `promised`, its own last promise, and `promise_floor`, the
        // result of earlier recoveries.
        let raises_min_ballot = highest_promise > self.durable.min_ballot();
        self.durable.promise_floor = self.durable.promise_floor.max(highest_promise);
        self.durable.restored = false;

        // It may have lost entries that it acknowledged.
        let highest_applied = recovery.highest_applied();
        let mut log_floor = highest_applied.map_or(LogPosition::START, |(position, _)| position);
        self.log.floor_source = highest_applied.map(|(_, node)| node);
        self.log.floor_if_restored = log_floor.max(recovery.highest_last(&self.durable.voter_set));
        if was_restored {
            log_floor = self.log.floor_if_restored;
        }
        let raises_log_floor = self.raise_log_floor(log_floor);

        if raises_min_ballot || raises_log_floor || was_restored {
            self.save();
        }

        // It may also have forgotten a grant, to an unknown node. Block all candidates until that
        // grant has expired. The comparison uses `promised` and not `min_ballot`, because the grant
        // that a restarted voter assumes is only for the node in `promised`.
        if highest_promise > self.durable.promised || was_restored {
            let ballot = Term {
                round: highest_promise.round,
                node: NO_NODE,
            };
            self.acceptor
                .grant_to(ballot, recovery.old_grants_expire_at);
        }

        self.schedule_campaign(now);
    }
}

/// Returns true if an injected bug is active that recovery would hide. Recovery is then skipped.
pub(super) fn would_mask_injected_bug() -> bool {
    let masked = [
        Bug::NoBootWait,
        Bug::ForgottenPromise,
        Bug::AckBeforeFsync,
        Bug::AcceptsStaleVoterSet,
        Bug::NoPromiseRecovery,
    ];
    masked.into_iter().any(is_injected)
}

/// Returns how many other voters must respond in order to intersect every majority that includes
/// this voter, both in a set of size `voters` and in its successor.
fn required_responses(voters: usize) -> usize {
    let majority = |n: usize| n / 2 + 1;

    // Find the fewest other current voters that such a majority can contain. A majority of a grown
    // set may include this voter and the new voter. Neither of them counts. The unchanged set
    // needs no case, because its majorities are at least as large as those of a shrunk set.
    let others_if_grown = majority(voters + 1).saturating_sub(2);
    let others_if_shrunk = majority(voters.saturating_sub(1)).saturating_sub(1);
    let fewest_others = others_if_grown.min(others_if_shrunk).min(voters);

    // There are `voters - 1` other voters, and fewer than `fewest_others` may stay silent.
    voters - fewest_others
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
