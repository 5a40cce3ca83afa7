//! The events of the lease: changes of the leader and of the voters.

use super::{EventRecorder, hostname_or_empty};
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::machinery::cluster_events::{ClusterEventKind, StartTime};
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term};
use peer_model::time::Now;

/// When the current leader was elected, relative to the start of this generation.
enum ElectionTime {
    SinceStart,
    /// The records do not show that the election came after the start.
    PossiblyEarlier,
    /// The voter set record of the leader's term has not arrived.
    NotReplicated,
}

impl EventRecorder {
    /// Returns the event for a change of the voters.
    pub(super) fn voter_set_event(&mut self, cluster: &ClusterState) -> Option<EventBuilder> {
        let voter_set = cluster.lease.voter_set();
        if voter_set.voters == self.voters {
            return None;
        }
        self.voters.clone_from(&voter_set.voters);

        let names: Vec<String> = voter_set
            .voters
            .iter()
            .map(|voter| hostname_or_empty(cluster, *voter))
            .collect();
        let event = EventBuilder::new(ClusterEventKind::Lease, "reconfigure", cluster.id)
            .with("voters", names.join(" "))
            .with("epoch", voter_set.id.epoch.number);
        Some(event)
    }

    /// Returns the event for a new leader, or for the loss of the leader. `leader` is the current
    /// leader and its term.
    pub(super) fn leader_event(
        &mut self,
        cluster: &ClusterState,
        leader: Option<(NodeId, Term)>,
        now: Now,
    ) -> Option<EventBuilder> {
        if leader == self.leader {
            return None;
        }

        // The first leader that this generation sees may have been elected long ago.
        let mut is_new = true;
        if let Some((node, term)) = leader
            && !self.leader_known
            && node != cluster.me()
        {
            is_new = match self.election_time(cluster, term) {
                ElectionTime::SinceStart => true,
                ElectionTime::PossiblyEarlier => false,
                // `self.leader` stays unchanged, so a later call decides.
                ElectionTime::NotReplicated => return None,
            };
            // `boot_term` is the term that was on disk at the start, and may be outdated. Once
            // another term has been seen, every further change of the leader is new.
            self.leader_known = term != self.boot_term;
        }

        let old = std::mem::replace(&mut self.leader, leader);
        self.leader_since = StartTime {
            at: now.wall,
            is_exact: is_new,
        };

        match leader {
            Some(leader) if is_new => Some(lease_event(cluster, "acquire", leader)),
            Some(_) => None,
            None => Some(lease_event(cluster, "lose", old?)),
        }
    }

    /// Returns when `term` began, according to the voter set record of that term.
    fn election_time(&self, cluster: &ClusterState, term: Term) -> ElectionTime {
        let Some(record) = cluster.store.record(&Key::VoterSet) else {
            return ElectionTime::NotReplicated;
        };
        if record.stamp.term != term {
            return ElectionTime::NotReplicated;
        }

        let is_first_of_term = cluster.store.lease_acquired_at(term).is_some();
        if is_first_of_term && !self.is_history(record) {
            ElectionTime::SinceStart
        } else {
            ElectionTime::PossiblyEarlier
        }
    }
}

fn lease_event(
    cluster: &ClusterState,
    action: &'static str,
    (leader, term): (NodeId, Term),
) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Lease, action, leader)
        .with("name", hostname_or_empty(cluster, leader))
        .with("term", term.round)
}
