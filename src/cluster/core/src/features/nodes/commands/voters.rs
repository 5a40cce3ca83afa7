//! The check that the cluster keeps its quorum without one of its nodes.
//!
//! Only a full node can be a voter.

use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_model::ids::NodeId;

/// The size of a voter set, and the number of its voters that are reachable.
pub(super) struct VoterCount {
    reachable: usize,
    total: usize,
}

impl VoterCount {
    pub(super) fn is_majority(&self) -> bool {
        self.reachable > self.total / 2
    }
}

/// Counts the voters once `id` has left them, and a reachable full node has taken its place if
/// there is one.
///
/// For example, if one of three voters is down and there is no replacement, only that one can
/// leave. The leader does not drop it by itself, because it may return, and fewer than three voters
/// tolerate no failure.
pub(super) fn remaining_voters(id: NodeId, cluster: &ClusterState) -> VoterCount {
    let mut voters = cluster.lease.voter_set().voters.clone();
    if voters.contains(&id) {
        let mut full_nodes = cluster.members.reachable_full_nodes();
        if let Some(replacement) = full_nodes.find(|node| !voters.contains(node)) {
            voters.insert(replacement);
        }
        voters.remove(&id);
    }

    let reachable = voters
        .iter()
        .filter(|voter| cluster.members.is_reachable(**voter));
    VoterCount {
        reachable: reachable.count(),
        total: voters.len(),
    }
}

/// Returns the error for a voter that cannot leave the voter set. If enough voters would remain,
/// the cause can only be that the change timed out.
pub fn quorum_at_risk(id: NodeId, cluster: &ClusterState) -> RequestError {
    let count = remaining_voters(id, cluster);
    if count.is_majority() {
        return RequestError::VoterChangeTimedOut {
            hostname: cluster.store.hostname(id),
        };
    }

    RequestError::QuorumAtRisk {
        alive: count.reachable,
        voters: count.total,
    }
}
