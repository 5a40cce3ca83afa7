//! The conditions of the cluster as a whole: its quorum, its members and their versions, and join
//! tokens that should be revoked.

mod networks;

pub use networks::{held_addresses, missing_subnets};

use crate::features::nodes::queries::START_GRACE;
use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::NodeId;
use peer_model::trust::TokenState;
use std::collections::BTreeMap;

/// Adds the conditions of the quorum and of the list of members.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    conditions.extend(quorum(query));
    conditions.extend(single_voter(query));
    conditions.extend(mixed_versions(query));
    discarded_joins(query, conditions);
    tokens_of_removed_nodes(query, conditions);
}

/// Checks that the cluster has a quorum and a leader, and that it survives another failure.
fn quorum(query: &Query<'_>) -> Option<Condition> {
    let cluster = query.cluster;
    let voters = &cluster.lease.voter_set().voters;
    let missing: Vec<String> = voters
        .iter()
        .filter(|voter| !cluster.members.is_reachable(**voter))
        .map(|voter| query.hostname(*voter))
        .collect();
    let total = voters.len();
    let alive = total - missing.len();
    let names = list(missing);

    if !cluster.has_quorum() {
        return Some(Condition::error(
            ConditionKind::QuorumLost,
            Subject::cluster(),
            format!(
                "the quorum is lost: {alive} of {total} voters are reachable, so changes are \
                 refused and only provisional replicas are scheduled"
            ),
            format!(
                "start or reconnect {names}; if they are permanently lost, run `peer cluster \
                 recover` on one full node"
            ),
        ));
    }

    if cluster.leader(query.now.mono).is_none() {
        return Some(Condition::warning(
            ConditionKind::NoLeader,
            Subject::cluster(),
            "the cluster has no leader, so no tasks are assigned",
            "an election takes a few seconds; if this persists, run `journalctl -u peer` on the \
             voters",
        ));
    }

    // A majority of the voters would remain after one more failure.
    let survives_failure = alive.saturating_sub(1) * 2 > total;
    if alive == total || survives_failure {
        return None;
    }
    Some(Condition::warning(
        ConditionKind::QuorumAtRisk,
        Subject::cluster(),
        format!(
            "only {alive} of {total} voters are reachable, so one more failure loses the quorum"
        ),
        format!("start or reconnect {names}, or add a full node with `peer node add`"),
    ))
}

/// Reports a cluster of several nodes that has too few full nodes to tolerate a failure.
pub fn single_voter(query: &Query<'_>) -> Option<Condition> {
    let cluster = query.cluster;

    // Otherwise the condition of the lost quorum names the voter.
    if !cluster.has_quorum() {
        return None;
    }

    let full_nodes = match cluster.full_nodes().len() {
        1 if cluster.has_workers() => "1 full node",
        2 => "2 full nodes",
        _ => return None,
    };
    let voters = &cluster.lease.voter_set().voters;
    let voter = list(voters.iter().map(|voter| query.hostname(*voter)));
    let fix = if cluster.has_workers() {
        "workers cannot lead, so run `peer node promote NODE` on a full node until there are 3"
    } else {
        "add a third full node with `peer node add`"
    };

    Some(Condition::warning(
        ConditionKind::SingleVoter,
        Subject::cluster(),
        format!("the cluster has only {full_nodes}, so changes stop if the voter {voter} fails"),
        fix,
    ))
}

/// Reports agents of different versions.
fn mixed_versions(query: &Query<'_>) -> Option<Condition> {
    let cluster = query.cluster;
    let mut by_version: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for node in cluster.store.nodes() {
        if cluster.is_member(node)
            && let Some(description) = cluster.store.description(node)
        {
            let names = by_version.entry(&description.agent_version).or_default();
            names.push(description.hostname.clone());
        }
    }
    if by_version.len() <= 1 {
        return None;
    }

    let versions = by_version
        .into_iter()
        .map(|(version, names)| format!("{version} ({})", list(names)));
    Some(Condition::warning(
        ConditionKind::MixedVersions,
        Subject::cluster(),
        format!("the agents have different versions: {}", list(versions)),
        "upgrade all nodes with `peer cluster upgrade FILE`",
    ))
}

/// Adds the nodes that take part in the cluster without an admission.
fn discarded_joins(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let cluster = query.cluster;

    // Until this node has applied the current leader's entries, an admission may only be late.
    let Some((_, term)) = cluster.leader(query.now.mono) else {
        return;
    };
    if cluster.log.applied().term.ballot != term {
        return;
    }

    for node in cluster.store.nodes() {
        if !lacks_admission(query, node) {
            continue;
        }

        let hostname = query.hostname(node);
        conditions.push(Condition::warning(
            ConditionKind::JoinDiscarded,
            Subject::node(&hostname),
            "a recovery has discarded its join, so it cannot vote or change the cluster",
            format!("run `peer node rm --force {hostname}`, and join it again"),
        ));
    }
}

/// Returns true if a member has no admission, although it joined so long ago that the record would
/// have arrived.
fn lacks_admission(query: &Query<'_>, node: NodeId) -> bool {
    let store = &query.cluster.store;
    if !query.cluster.is_member(node) || store.admission(node).is_some() {
        return false;
    }

    store
        .description(node)
        .is_some_and(|description| query.now.wall.since(description.joined) >= START_GRACE)
}

/// Adds the tokens with which a removed node could join again. A node counts until its admission is
/// deleted as garbage. Docker's permanent join tokens do not count, as on Swarm.
fn tokens_of_removed_nodes(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let cluster = query.cluster;

    let mut hostnames: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for admission in cluster.store.admissions() {
        if cluster.members.is_removed(admission.node) {
            let names = hostnames.entry(admission.token).or_default();
            names.push(admission.hostname.clone());
        }
    }

    for (token, state) in query.join_tokens() {
        if state != TokenState::Valid {
            continue;
        }
        let id = token.id();
        let Some(names) = hostnames.remove(&Some(id)) else {
            continue;
        };

        conditions.push(Condition::warning(
            ConditionKind::TokenStillValid,
            Subject::cluster(),
            format!(
                "the token {id} is still valid, although it admitted nodes that were removed: {}",
                list(names)
            ),
            format!("run `peer token revoke {id}`, unless you still trust those machines"),
        ));
    }
}
