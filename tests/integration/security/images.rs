//! Attacks on the image stream.

use crate::support::TIMEOUT;
use crate::support::agent::start;
use peer_model::trust::Role;
use peer_model::wire::codec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// The tags of the responses. The demo engine has no image data, so a permitted request finds
/// nothing.
const MISSING: u32 = 3;
const DENIED: u32 = 4;

#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_find_read_or_write_other_images() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, None).await;
    let image = format!("app:1@sha256:{}", "a".repeat(64));

    for (role, expected) in [(Role::Worker, DENIED), (Role::Full, MISSING)] {
        let hostile = node.start_hostile(role).await;
        for (request, expected) in [
            (codec::encode(&(0u32, &image)), expected),
            (codec::encode(&(1u32, &image, 0u64)), expected),
            (codec::encode(&(3u32, &image)), expected),
            (
                codec::encode(&(2u32, &image, 1u64, Vec::<String>::new())),
                expected,
            ),
            (codec::encode(&(1u32, "app:1", 0u64)), DENIED),
            (
                codec::encode(&(1u32, format!("../containers/{image}"), 0u64)),
                DENIED,
            ),
        ] {
            let (mut send, mut recv) = hostile
                .net
                .open_tunnel(node.id(), node.agent.addr)
                .await
                .unwrap();
            let bytes = [&[10][..], &(request.len() as u32).to_be_bytes(), &request].concat();
            AsyncWriteExt::write_all(&mut send, &bytes).await.unwrap();

            let mut response = Vec::new();
            timeout(TIMEOUT, AsyncReadExt::read_to_end(&mut recv, &mut response))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                response[4..],
                codec::encode(&expected),
                "{role:?}: {request:?}"
            );
        }
    }
}
