//! The feature gate, which keeps a write from reaching an agent that cannot handle it.
//!
//! The first use of a feature also raises the cluster's minimum protocol version. From then on, an
//! older agent is not admitted, does not start, and stops when it receives the record.
//!
//! A [`Feature`] is something that a record can contain and that older agents cannot read. It has
//! the protocol version that introduced it, and each node's description has the versions that its
//! agent supports.
//!
//! Invariant: the minimum only rises. Each version has its own immutable record.

use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Value};
use peer_model::wire::version::Feature;
use std::collections::BTreeSet;

/// Checks that every member supports the features that `changes` use. Adds the record that raises
/// the minimum protocol version.
pub fn require_features(changes: &mut Changes, cluster: &ClusterState) -> Result<(), RequestError> {
    let features = changes
        .iter()
        .filter_map(|(_, value)| value.as_ref())
        .map(Value::feature);
    let Some(newest) = features.max_by_key(|feature| feature.since) else {
        return Ok(());
    };
    require(newest, cluster)?;

    if is_first_use(newest, cluster) {
        let minimum = (Key::MinProtocol(newest.since), Some(Value::MinProtocol(())));
        changes.push(minimum);
    }
    Ok(())
}

/// Checks that every member supports `feature`. This includes members that are down, because they
/// may return.
fn require(feature: Feature, cluster: &ClusterState) -> Result<(), RequestError> {
    if feature.since <= Feature::BASE.since || is_injected(Bug::IgnoresOutdatedMember) {
        return Ok(());
    }

    // An admitted node whose agent has never appeared has no task, and may never start. If that
    // agent is too old, it stops when it receives the minimum.
    let mut described = cluster.store.nodes();
    described.retain(|node| cluster.store.description(*node).is_some());

    let others = cluster.members.others().map(|member| member.node);
    let members: BTreeSet<NodeId> = others.chain(described).collect();
    let mut outdated: Vec<String> = members
        .into_iter()
        .filter(|node| !cluster.members.is_removed(*node) && may_lack(feature, *node, cluster))
        .map(|node| cluster.store.hostname(node))
        .collect();
    if outdated.is_empty() {
        return Ok(());
    }

    outdated.sort_unstable();
    Err(RequestError::UpgradeRequired {
        feature: feature.name.to_owned(),
        since: feature.since,
        nodes: outdated,
    })
}

/// Returns true unless the member is known to support `feature`.
fn may_lack(feature: Feature, node: NodeId, cluster: &ClusterState) -> bool {
    match cluster.store.description(node) {
        Some(description) => description.protocol.max < feature.since,
        // After the feature's first use, the node's admission has checked its version. A join thus
        // blocks only the first use.
        None => is_first_use(feature, cluster),
    }
}

/// Returns true if the cluster's minimum protocol version does not cover `feature` yet.
fn is_first_use(feature: Feature, cluster: &ClusterState) -> bool {
    feature.since > cluster.store.min_protocol()
}
