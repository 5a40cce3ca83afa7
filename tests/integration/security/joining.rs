//! Join attempts with a rotated, truncated or guessed token.

use super::harness::{start, start_pair};
use peer_core::io::Request;
use peer_identity::Token;
use peer_identity::token::generate_secret;
use peer_transport::JoinError;

fn rejection_reason(error: JoinError) -> String {
    match error {
        JoinError::TokenRejected { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_token_is_rejected_on_every_node_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2) = start_pair(dir.path()).await;
    let old = node1.token().await;
    node1.try_join(&old).await.unwrap();
    node1.request(Request::RotateToken { secret: generate_secret().unwrap() }).await.unwrap();
    let new = node1.token().await;
    let secret = new.secret().to_owned();
    node2
        .wait_until("the other node has the new token", move |core| core.query().cluster().join_secret == secret)
        .await;
    for node in [&node1, &node2] {
        assert!(rejection_reason(node.try_join(&old).await.unwrap_err()).starts_with("wrong token"));
    }
    let node2 = node2.restart().await;
    assert!(rejection_reason(node2.try_join(&old).await.unwrap_err()).starts_with("wrong token"));
    for node in [&node1, &node2] {
        node.try_join(&new).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_blocked_after_five_wrong_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2) = start_pair(dir.path()).await;
    let token = node1.token().await;
    for _ in 0..5 {
        let guess = Token::new(*token.ca(), &generate_secret().unwrap()).unwrap();
        assert!(rejection_reason(node1.try_join(&guess).await.unwrap_err()).starts_with("wrong token"));
    }
    let reason = rejection_reason(node1.try_join(&token).await.unwrap_err());
    assert!(reason.contains("too many wrong tokens"), "{reason}");
    // The rate limit is per node, so the same address can still join through the other node.
    node2.try_join(&token).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_rejected_when_any_part_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let node1 = start(dir.path(), 1, None).await;
    let (token, text) = (node1.token().await, node1.agent.token().await.unwrap());
    for length in 0..text.len() {
        assert!(Token::parse(&text[..length]).is_err(), "token truncated to {length} bytes");
    }
    // If the token has another cluster's CA digest, the client stops before it sends the secret.
    let foreign_token = Token::new([7; 32], token.secret()).unwrap();
    assert!(matches!(node1.try_join(&foreign_token).await.unwrap_err(), JoinError::OtherCluster { .. }));
    // A token with the correct digest is rejected if the last character of its secret differs.
    let mut secret = token.secret().to_owned();
    let last = if secret.pop() == Some('0') { '1' } else { '0' };
    secret.push(last);
    let almost_correct = Token::new(*token.ca(), &secret).unwrap();
    assert!(rejection_reason(node1.try_join(&almost_correct).await.unwrap_err()).starts_with("wrong token"));
}
