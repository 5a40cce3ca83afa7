//! Forced recovery: an operator's replacement of a voter set that has lost its majority.
//!
//! Each forced recovery starts a new epoch, whose voter sets supersede all earlier ones.

use super::proposer::CampaignSchedule;
use super::{Lease, MAX_ROUND};
use peer_model::command_log::LogPosition;
use peer_model::time::MonoTime;
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
use std::collections::BTreeSet;

/// How many rounds a forced recovery skips, to exceed those that the lost voters may have used.
const FORCED_RECOVERY_ROUND_GAP: u64 = 1_000;

impl Lease {
    /// Makes this node the sole voter, on an operator's command, after a majority of the voters is
    /// permanently lost. The new set's higher epoch supersedes any set that the lost voters still
    /// have. As the leader, this node then adds voters automatically.
    ///
    /// Forced recoveries on two nodes produce different epochs, and the higher one wins when the
    /// two sides communicate. If the old majority is still running behind a partition, there are
    /// two leaders until it heals. The operator accepts that risk.
    pub fn force_recover(&mut self, now: MonoTime) {
        self.step_down(now);
        self.recovery = None;
        self.disk_unverified = false;
        self.durable.restored = false;

        // The operator accepts the loss of the entries that this node does not have.
        self.durable.log_floor = LogPosition::START;
        self.log.forget_reports();

        let round = self
            .highest_round
            .saturating_add(FORCED_RECOVERY_ROUND_GAP)
            .min(MAX_ROUND);
        self.highest_round = round;
        self.durable.round_used = round;

        let latest_epoch = self.durable.voter_set.id.epoch.max(self.log.term.epoch);
        let epoch = Epoch {
            number: latest_epoch.number.saturating_add(1),
            node: self.me,
        };
        let id = VoterSetId {
            epoch,
            term: self.own_ballot(round),
            version: 0,
        };
        let voters = BTreeSet::from([self.me]);
        self.durable.voter_set = VoterSet { id, voters };
        self.save();

        self.campaign = CampaignSchedule::default();
        self.schedule_campaign(now);
    }
}
