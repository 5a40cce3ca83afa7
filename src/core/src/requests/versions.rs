//! The feature gate, which keeps a write from reaching an agent that cannot handle it.
//!
//! The first use of a feature also raises the cluster's minimum protocol version. From then on, an
//! older agent is not admitted, does not start, and stops when it receives the record. Each version
//! has its own immutable record, so concurrent writes cannot conflict or lower the minimum.

use super::write::Changes;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::RequestError;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Value};
use peer_model::wire::version::Feature;
use std::collections::BTreeSet;

/// Checks that every member supports the features that `changes` use, and `extra`. Adds the record
/// that raises the minimum protocol version.
pub fn require_features(
    changes: &mut Changes,
    extra: Feature,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    // Removing a node needs no feature, because it is the remedy for a node that cannot be upgraded.
    let gated = changes
        .iter()
        .filter(|(key, value)| !key.is_final(value.as_ref()));
    let features = gated
        .filter_map(|(_, value)| value.as_ref())
        .map(Value::feature);
    let Some(feature) = features.chain([extra]).max_by_key(|feature| feature.since) else {
        return Ok(());
    };
    require(feature, cluster)?;
    if feature.since > cluster.store.min_protocol() {
        // It comes first in the log, so a node that receives the changes in order also has it.
        changes.insert(
            0,
            (
                Key::MinProtocol(feature.since),
                Some(Value::MinProtocol(())),
            ),
        );
    }
    Ok(())
}

/// Checks that every member supports `feature`. This includes members that are down, because they
/// may return. Before the feature's first use, it also includes members whose description has not
/// arrived. Afterwards their admission has checked the version, so a join never blocks a request.
pub fn require(feature: Feature, cluster: &ClusterState) -> Result<(), RequestError> {
    if feature.since <= Feature::BASE.since || is_injected(Bug::IgnoresOutdatedMember) {
        return Ok(());
    }
    let others = cluster.members.others().map(|member| member.node);
    let members: BTreeSet<NodeId> = others.chain(cluster.store.nodes()).collect();
    let is_first_use = feature.since > cluster.store.min_protocol();
    let is_outdated = |node: &NodeId| {
        !cluster.members.is_removed(*node)
            && cluster
                .store
                .description(*node)
                .map_or(is_first_use, |known| known.protocol.max < feature.since)
    };
    let mut nodes: Vec<String> = members
        .into_iter()
        .filter(is_outdated)
        .map(|n| cluster.store.hostname(n))
        .collect();
    nodes.sort_unstable();
    if nodes.is_empty() {
        Ok(())
    } else {
        Err(RequestError::UpgradeRequired { feature, nodes })
    }
}
