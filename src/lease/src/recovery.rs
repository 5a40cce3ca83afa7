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
//!   relied on it.
//!
//! Afterwards the voter promises nothing below the highest reported ballot. If that ballot is above
//! its own promise, or its disk is known to be restored, it also makes no promise until every grant
//! that it may have forgotten has expired.
//!
//! A set of one or two voters may have been replaced without the other voter's involvement. In that
//! case the node queries all members.

use super::acceptor::Grant;
use super::{Lease, Output, is_sane};
use peer_model::ids::NodeId;
use peer_model::voter_set::Electorate;
use peer_model::record::Term;
use peer_model::time::Mono;
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of times that the interval between recovery queries doubles.
pub(super) const MAX_BACKOFF: u32 = 3;
/// An id that no node has. A grant to it blocks promises to all candidates.
pub(super) const NOBODY: NodeId = NodeId::from_u128(0);

/// The state of a recovery in progress.
#[derive(Debug, Clone)]
pub(super) struct Doubt {
    /// Identifies this recovery, so that responses to an earlier one are ignored.
    pub nonce: u64,
    /// The latest response from each node.
    pub answers: BTreeMap<NodeId, Answer>,
    /// The time by which all grants of earlier generations have expired.
    pub grants_end: Mono,
    /// When the node falls back to trusting its disk. Set once a majority has responded.
    pub trust_at: Option<Mono>,
    /// When to send the next queries.
    pub ask_at: Mono,
    /// How many times the queries have been sent.
    pub tries: u32,
}

/// One node's response to a recovery query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Answer {
    /// The highest ballot that the node has promised, is using, or has in its voter set's id.
    pub promised: Term,
    /// True if the node is not recovering itself.
    pub sure: bool,
}

impl Doubt {
    /// Starts a recovery whose first queries are due immediately.
    pub fn new(nonce: u64, grants_end: Mono, now: Mono) -> Self {
        Self { nonce, answers: BTreeMap::new(), grants_end, trust_at: None, ask_at: now, tries: 0 }
    }

    fn highest(&self) -> Term {
        self.answers.values().map(|a| a.promised).max().unwrap_or(Term::ZERO)
    }

    /// Returns the time of the next query or, if earlier and allowed, of the disk fallback.
    pub fn deadline(&self, may_trust: bool) -> Mono {
        self.trust_at.filter(|_| may_trust).map_or(self.ask_at, |at| at.min(self.ask_at))
    }
}

/// Returns how many other voters must respond in order to intersect every majority that includes
/// this voter, both in a set of size `voters` and in its successor.
fn enough(voters: usize) -> usize {
    let majority = |n: usize| n / 2 + 1;
    // A majority of a grown set may include this voter and the new voter. Neither of them counts.
    let grown = majority(voters + 1).saturating_sub(2);
    let shrunk = majority(voters.saturating_sub(1)).saturating_sub(1);
    voters - grown.min(shrunk).min(voters)
}

impl Lease {
    /// Returns true while this node is recovering its promises and therefore does not vote.
    pub fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Returns the nonce of the recovery in progress, if any.
    pub fn asks(&self) -> Option<u64> {
        self.doubt.as_ref().map(|doubt| doubt.nonce)
    }

    /// Records that the disk was restored from a snapshot: peers have writes that this node lost.
    ///
    /// If the last recovery ended by trusting the disk, the node steps down and recovers again.
    pub fn disk_was_put_back(&mut self, now: Mono) {
        if std::mem::take(&mut self.trusts_its_disk) {
            let nonce = self.draw();
            self.doubt = Some(Doubt::new(nonce, now + self.timing.acceptor, now));
            self.step_down(now);
        }
        if self.doubt.is_some() && !self.durable.put_back {
            // Persist the flag, in case the node restarts before the recovery completes.
            self.durable.put_back = true;
            self.save(true);
        }
    }

    /// Returns the nodes to query during recovery.
    fn witnesses(&self) -> BTreeSet<NodeId> {
        let mut witnesses = self.durable.electorate.voters.clone();
        if witnesses.len() <= 2 {
            witnesses.extend(self.members.all());
        }
        witnesses.remove(&self.me);
        witnesses.retain(|n| !self.removed.contains(n));
        witnesses
    }

    /// Records that `node` was removed from the cluster, so that recovery stops waiting for it.
    ///
    /// Members ignore a removed node, so its ballots cannot succeed, and it no longer responds.
    pub fn forget_voter(&mut self, node: NodeId, now: Mono) {
        self.removed.insert(node);
        self.resolve_doubt(now);
    }

    /// Finishes the recovery if possible, and otherwise resends the queries when they are due.
    pub(super) fn doubt_on(&mut self, now: Mono) {
        self.resolve_doubt(now);
        if self.doubt.is_none() {
            return;
        }
        let patience = self.courtesy(self.timing.resend());
        let witnesses = self.witnesses();
        let Some(doubt) = &mut self.doubt else { return };
        if doubt.ask_at > now {
            return;
        }
        doubt.ask_at = now + patience * (1 << doubt.tries.min(MAX_BACKOFF));
        doubt.tries += 1;
        let nonce = doubt.nonce;
        let unsure = |n: &NodeId| !doubt.answers.get(n).is_some_and(|a| a.sure);
        for to in witnesses.into_iter().filter(unsure) {
            self.outputs.push_back(Output::Send { to, message: LeaseMessage::Recall { nonce } });
        }
    }

    /// Responds to a recovery query. The response is queued behind pending writes, so it reports
    /// only durable state.
    pub(super) fn on_recall(&mut self, from: NodeId, nonce: u64) {
        let promised = self.durable.least().max(self.role.ballot().unwrap_or(Term::ZERO));
        let electorate = self.durable.electorate.clone();
        let sure = self.doubt.is_none();
        self.save(false);
        self.send(from, LeaseMessage::Recalled { nonce, promised, electorate, sure });
    }

    pub(super) fn on_recalled(
        &mut self,
        from: NodeId,
        nonce: u64,
        promised: Term,
        electorate: Electorate,
        sure: bool,
        now: Mono,
    ) {
        let Some(doubt) = self.doubt.as_mut().filter(|d| d.nonce == nonce) else { return };
        doubt.answers.insert(from, Answer { promised: promised.max(electorate.id.term), sure });
        self.saw_round(promised.round);
        if electorate.id > self.durable.electorate.id && is_sane(&electorate) {
            self.adopt(electorate);
            self.save(true);
            // The new voter set may contain nodes that have not been queried yet.
            if let Some(doubt) = &mut self.doubt {
                doubt.ask_at = now;
            }
        }
        self.resolve_doubt(now);
    }

    /// Ends the recovery if one of the conditions in the module documentation holds.
    pub(super) fn resolve_doubt(&mut self, now: Mono) {
        if self.doubt.is_none() {
            return;
        }
        // There is no node to query until the voter set is known and, for a small set, the members.
        let voters = self.durable.electorate.voters.len();
        let knows = voters > 2 || (voters > 0 && self.members.are_known());
        let witnesses = if knows { self.witnesses() } else { BTreeSet::new() };
        let Some(doubt) = &mut self.doubt else { return };
        let voters = &self.durable.electorate.voters;
        if doubt.trust_at.is_none() && self.durable.electorate.is_majority(doubt.answers.keys().chain([&self.me])) {
            doubt.trust_at = Some(now + self.timing.acceptor);
        }
        let sure = voters.iter().filter(|n| doubt.answers.get(n).is_some_and(|a| a.sure)).count();
        let all = witnesses.iter().all(|n| doubt.answers.contains_key(n));
        let told = (knows && all) || (voters.len() > 2 && sure >= enough(voters.len()));
        let trusts = !self.durable.put_back && doubt.trust_at.is_some_and(|at| at <= now);
        if !told && !trusts {
            return;
        }
        let (highest, grants_end) = (doubt.highest(), doubt.grants_end);
        self.trusts_its_disk = !told;
        self.doubt = None;
        let news = highest > self.durable.promised;
        let put_back = std::mem::take(&mut self.durable.put_back);
        let higher = highest > self.durable.least();
        self.durable.floor = self.durable.floor.max(highest);
        if higher || put_back {
            self.save(true);
        }
        if news || put_back {
            self.grant = Some(Grant { ballot: Term { round: highest.round, node: NOBODY }, expires: grants_end });
        }
        self.plan_campaign(now);
    }
}

#[cfg(test)]
mod tests {
    use super::enough;

    #[test]
    fn enough_meet_every_majority_that_a_voter_can_have_been_one_of() {
        let ways: Vec<(usize, usize)> = (1..=6).map(|voters| (voters, enough(voters))).collect();
        assert_eq!(ways, [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)]);
    }
}
