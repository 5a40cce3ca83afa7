//! Tests of the negotiation of the protocol version.

use crate::support::net::{Node, founder, member_of, reject_all_joins, start, start_with};
use peer_identity::{Identity, Token};
use peer_io_util::clock::wall;
use peer_model::wire::version::VersionRange;
use peer_transport::JoinParams;
use std::sync::Arc;

/// Starts a node of a later release. It supports the versions from `min` to 9.
fn start_later(identity: &Arc<Identity>, min: u16) -> Node {
    start_with(
        identity,
        |config| config.protocol = VersionRange { min, max: 9 },
        reject_all_joins(),
    )
}

#[tokio::test]
async fn nodes_with_overlapping_versions_connect() {
    let founder = founder();
    let mut old = start(&founder);
    let mut new = start_later(&member_of(&founder), VersionRange::CURRENT.max);

    old.send(&new, "request", false);
    assert_eq!(new.text_from(&old).await, "request");
    new.send(&old, "response", false);
    assert_eq!(old.text_from(&new).await, "response");
}

#[tokio::test]
async fn nodes_without_common_version_name_the_node_to_upgrade() {
    let founder = founder();
    let mut old = start(&founder);
    let mut new = start_later(&member_of(&founder), 8);

    old.send(&new, "request", false);
    let (_, reason) = old.refused().await;
    assert!(
        reason.ends_with("versions 8 to 9: upgrade peer on this node"),
        "{reason}"
    );

    new.send(&old, "request", false);
    let (_, reason) = new.refused().await;
    assert!(
        reason.ends_with("upgrade peer on the other node"),
        "{reason}"
    );
}

#[tokio::test]
async fn join_without_common_version_is_refused() {
    let founder = founder();
    let server = start_later(&founder, 8);
    let token = Token::generate(founder.cluster()).unwrap().0;
    let result =
        peer_transport::join(&[server.addr], JoinParams::new(&token, "node2"), wall()).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("upgrade peer on this node"), "{error}");
}
