//! The choice of the nodes from which an image may be read, and of the description to verify.
//!
//! A full node is trusted. A worker is not, so its archive must match an image id from a full node,
//! or from the cluster's record of a pushed image.

use crate::images::protocol::Peer;
use peer_engine::images::ImageDetails;
use peer_model::images::pushed::ImageVersion;

/// A node that has the image, and the trusted description against which its archive is verified.
#[derive(Debug)]
pub(super) struct Source {
    pub peer: Peer,
    pub expected: ImageDetails,
}

/// Selects the usable sources among the nodes that have reported the image, full nodes first.
///
/// A pushed image has the id in its record. For a registry's digest, only a full node's report
/// counts, and only for this `platform`, because a digest can stand for several platforms. A full
/// node that reports no id is trusted with its archive instead.
pub(super) fn select_sources(
    reports: Vec<(Peer, ImageDetails)>,
    pushed: Option<ImageDetails>,
    (os, arch): &(String, String),
) -> Vec<Source> {
    let is_trusted = |peer: &Peer, details: &ImageDetails| {
        peer.is_full && details.os == *os && details.arch == *arch
    };

    // The description against which the archive of an untrusted node can be verified.
    let trusted_report = reports
        .iter()
        .find(|(peer, details)| is_trusted(peer, details) && details.id.is_some());
    let reference = pushed
        .as_ref()
        .or(trusted_report.map(|(_, details)| details));

    let mut sources = Vec::new();
    for (peer, details) in &reports {
        let expected = if pushed.is_none() && is_trusted(peer, details) {
            Some(details)
        } else {
            reference.filter(|reference| may_be_same_image(details, reference))
        };

        if let Some(expected) = expected {
            sources.push(Source {
                peer: peer.clone(),
                expected: expected.clone(),
            });
        }
    }

    sources.sort_by_key(|source| !source.peer.is_full);
    sources
}

/// Returns whether a node's report is consistent with the image that is expected.
fn may_be_same_image(reported: &ImageDetails, expected: &ImageDetails) -> bool {
    reported.arch == expected.arch && (reported.id.is_none() || reported.id == expected.id)
}

/// Returns whether two descriptions are certainly of one image. Without an id, a rebuilt image of
/// equal size has the same description.
pub(super) fn is_same_image(first: &ImageDetails, second: &ImageDetails) -> bool {
    first.id.is_some() && first == second
}

/// Returns the description of a pushed image that its record gives.
pub(super) fn recorded_details(version: ImageVersion) -> ImageDetails {
    ImageDetails {
        id: Some(version.id),
        size: version.size,
        os: version.os,
        arch: version.arch,
    }
}

/// Moves the first `count` full nodes to the front. Keeps the order otherwise.
pub(super) fn prefer_full_nodes(peers: Vec<Peer>, count: usize) -> Vec<Peer> {
    let mut preferred = Vec::new();
    let mut others = Vec::new();

    for peer in peers {
        if peer.is_full && preferred.len() < count {
            preferred.push(peer);
        } else {
            others.push(peer);
        }
    }

    preferred.append(&mut others);
    preferred
}
