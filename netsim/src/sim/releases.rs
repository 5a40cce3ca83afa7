//! The behaviour of the next release of peer, which the current release must tolerate.
//!
//! All nodes run the same core. A node acts as the next release by announcing [`NEXT_RELEASE`], and
//! by sending records and messages that the core cannot read.

use super::clock::SECOND;
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::node::Node;
use super::plan::UnknownKind;
use peer_core::io::Request;
use peer_model::record::Key;
use peer_model::wire::codec;
use peer_model::wire::envelope::{RawKey, RawValue};
use peer_model::wire::version::VersionRange;

/// The protocol versions of the next release. Its new feature needs the highest one.
pub const NEXT_RELEASE: VersionRange = VersionRange {
    max: VersionRange::CURRENT.max + 1,
    ..VersionRange::CURRENT
};

/// Builds the request that writes a value of this `version` through `node`, or that deletes the
/// record. Returns `None` if there is no record to delete.
pub fn build_write(
    node: &Node,
    kind: UnknownKind,
    id: u32,
    version: Option<u16>,
) -> Option<Request> {
    // The last kind of each class stays unknown for the longest time.
    let raw_key = match kind {
        UnknownKind::Operator => RawKey {
            kind: 99,
            bytes: codec::encode_nested(&id),
        },
        UnknownKind::Node => RawKey {
            kind: 199,
            bytes: codec::encode_nested(&(node.id, id)),
        },
        UnknownKind::Any => RawKey {
            kind: 255,
            bytes: codec::encode_nested(&id),
        },
    };
    let key = Key::Unknown(Box::new(raw_key.clone()));

    let store = node.core.as_ref()?.inspect().store();
    if version.is_none() && store.get(&key).is_none() {
        return None;
    }

    // Only an entry can raise the cluster's minimum, so an unordered record is never the first use
    // of the new feature.
    let version = match version {
        Some(version) if !raw_key.is_ordered() => Some(version.min(store.min_protocol())),
        version => version,
    };

    // The contents differ for each write.
    let value = version.map(|version| RawValue {
        version,
        bytes: codec::encode_nested(&(node.id, store.own_seq(), store.index(&key))),
    });
    Some(Request::WriteUnknown {
        key: raw_key,
        value,
    })
}

/// Returns true if the node's agent is running, although it has stored a minimum protocol version
/// that it does not support.
fn is_outdated(node: &Node) -> bool {
    let min_protocol = node
        .core
        .as_ref()
        .map(|core| core.inspect().store().min_protocol());
    !node.runs_next_release() && min_protocol == Some(NEXT_RELEASE.max)
}

/// Installs the next release on a node whose agent is stopping because it is outdated, as its
/// operator would. The agent starts again after it has stopped by itself.
pub fn upgrade_if_outdated(ctx: &mut Context, node: &mut Node) {
    if is_outdated(node) && node.restart_at.is_none() {
        ctx.coverage.hit("an outdated agent stopped");
        let restart_at = ctx.now + SECOND;
        node.installed_release = NEXT_RELEASE;
        node.restart_at = Some(restart_at);
        ctx.schedule_at(restart_at, SimEvent::Start { node: node.index });
    }
}

/// Sends a message whose variant has the position `tag`, from node `from` to node `to`.
pub fn send_message(ctx: &mut Context, cluster: &mut Cluster, from: usize, to: usize, tag: u32) {
    if from == to || to >= cluster.nodes.len() {
        return;
    }

    ctx.coverage
        .hit("a node sent a message with an unknown tag");
    let bytes = codec::encode(&(tag, "contents"));
    cluster
        .net
        .send_reliable(ctx, &cluster.nodes, from, to, bytes);
}

/// Checks F1 in a converged cluster: if all members run the next release, every node accepts its
/// feature. If the feature has been used, no older agent is still running.
pub fn check_feature_available(ctx: &mut Context, cluster: &mut Cluster) {
    if let Some(node) = cluster.nodes.iter().find(|node| is_outdated(node)) {
        ctx.report_violation("F1", || {
            format!("n{} runs a release below the cluster's minimum", node.index)
        });
    }

    if !cluster.check.releases.is_upgrade_complete(&cluster.nodes) {
        return;
    }

    let running: Vec<usize> = cluster
        .nodes
        .running_cores()
        .map(|(n, _)| n)
        .filter(|n| !cluster.nodes[*n].is_worker())
        .collect();
    cluster.check.releases.must_accept_feature = true;
    for n in running {
        let kind = UnknownKind::Operator;
        if let Some(request) =
            build_write(&cluster.nodes[n], kind, u32::MAX, Some(NEXT_RELEASE.max))
        {
            ctx.coverage
                .hit("a cluster converged with all members upgraded");
            cluster.request(ctx, n, request);
        }
    }
}
