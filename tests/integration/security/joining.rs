//! Join attempts with expired, used-up, revoked, rotated, truncated and guessed tokens.

use crate::support::agent::{RunningAgent, start, start_members};
use crate::support::agent_process::AgentProcess;
use crate::support::cli::CliCommand;
use crate::support::wait_until;
use futures_util::future::join_all;
use peer_core::io::Request;
use peer_identity::{Token, random};
use peer_model::trust::{DEFAULT_TOKEN_LIFETIME, Role, TokenState};
use peer_transport::JoinError;
use std::time::Duration;

/// Asserts that a join through `node` fails because of the token, with a reason that contains
/// `text`.
pub async fn assert_token_rejected(node: &RunningAgent, token: &Token, text: &str) {
    match node.try_join(token).await {
        Err(JoinError::TokenRejected { reason, .. }) => assert!(reason.contains(text), "{reason}"),
        other => panic!("expected a rejection with {text:?}, but got {other:?}"),
    }
}

async fn member_count(node: &RunningAgent) -> usize {
    node.query(|core| core.query().roster().len()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_token_is_rejected_on_every_node_even_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let issued = node1.token().await;
    let standing = node1.standing_token(Role::Worker).await;
    for token in [&issued, &standing] {
        node1.try_join(token).await.unwrap();
    }

    node2.commit(Request::RotateTokens).await;
    for node in [&node1, &node2] {
        assert_token_rejected(node, &issued, "rotated").await;
        assert_token_rejected(node, &standing, "wrong token").await;
    }

    let node1 = node1.restart().await;
    let node2 = node2.restart().await;
    assert_token_rejected(&node2, &issued, "rotated").await;
    assert_token_rejected(&node1, &standing, "wrong token").await;

    node1.try_join(&node1.token().await).await.unwrap();
    node2
        .try_join(&node1.standing_token(Role::Worker).await)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_and_revoked_tokens_admit_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let expired = node1
        .issue_token_with(Role::Full, Duration::from_secs(1), None)
        .await;
    let revoked = node1.token().await;
    let other = node1.token().await;
    node2
        .wait_until("the tokens have replicated", |core| {
            core.query().join_tokens().len() == 4
        })
        .await;

    node2
        .commit(Request::RevokeToken { id: revoked.id() })
        .await;
    node1
        .wait_until("the token has expired", |core| {
            core.query()
                .join_tokens()
                .iter()
                .any(|(_, state)| *state == TokenState::Expired)
        })
        .await;

    for node in [&node1, &node2] {
        assert_token_rejected(node, &expired, "expired").await;
        assert_token_rejected(node, &revoked, "revoked").await;
    }
    assert_eq!(member_count(&node1).await, 2);
    node2.try_join(&other).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn use_limit_holds_for_concurrent_joins_and_after_leader_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::from(start_members::<3>(dir.path()).await);
    let token = nodes[1]
        .issue_token_with(Role::Worker, DEFAULT_TOKEN_LIFETIME, Some(2))
        .await;

    let results = join_all(
        nodes
            .iter()
            .cycle()
            .take(9)
            .map(|node| node.try_join(&token)),
    )
    .await;
    assert_eq!(
        results.iter().filter(|result| result.is_ok()).count(),
        2,
        "{results:?}"
    );
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(error.to_string().contains("used up"), "{error}");
    }

    let leader = nodes[0]
        .query(|core| core.query().cluster().leader.unwrap().0)
        .await;
    nodes
        .remove(nodes.iter().position(|node| node.id() == leader).unwrap())
        .agent
        .kill()
        .await;

    for node in &nodes {
        node.wait_until("another node leads", move |core| {
            core.query()
                .cluster()
                .leader
                .is_some_and(|(node, _)| node != leader)
        })
        .await;
        assert_token_rejected(node, &token, "used up").await;
        wait_until("the node lists two more members", async || {
            member_count(node).await == 5
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_through_follower_or_worker_is_recorded_with_token_role() {
    let dir = tempfile::tempdir().unwrap();
    let [leader, follower] = start_members(dir.path()).await;
    let worker = start(
        dir.path(),
        3,
        Some(follower.join_target_as(Role::Worker).await),
    )
    .await;
    for (contact, role) in [(&follower, Role::Worker), (&worker, Role::Full)] {
        let token = leader.issue_token(role).await;
        let id = contact.try_join(&token).await.unwrap().identity.node();
        let admission = leader
            .query(move |core| core.query().admission(id))
            .await
            .unwrap();
        assert_eq!(
            (admission.role, admission.admitted_by, admission.token),
            (role, leader.id(), Some(token.id()))
        );
        assert!(
            admission.source.is_some_and(|ip| ip.is_loopback()),
            "{admission:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admitted_node_that_never_starts_is_listed_and_removable() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, None).await;
    let mut ids = Vec::new();
    for role in [Role::Full, Role::Worker] {
        ids.push(node.join_as(role).await.node());
    }

    for id in ids {
        node.wait_until("the node is listed", move |core| {
            core.query().nodes().iter().any(|node| node.id == id)
        })
        .await;
        node.commit(Request::RemoveNode { id, force: true }).await;
    }
    assert_eq!(member_count(&node).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_blocked_after_five_wrong_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let token = node1.token().await;
    // Only the leader checks tokens, so a different contact gives no further attempts.
    for node in [&node1, &node2].into_iter().cycle().take(5) {
        assert_token_rejected(
            node,
            &Token::generate(token.cluster()).unwrap().0,
            "wrong token",
        )
        .await;
    }
    for node in [&node1, &node2] {
        assert_token_rejected(node, &token, "too many wrong tokens").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_rejected_when_any_part_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let node1 = start(dir.path(), 1, None).await;
    let token = node1.token().await;
    let text = token.to_string();
    for length in 0..text.len() {
        assert!(
            Token::parse(&text[..length]).is_err(),
            "token truncated to {length} bytes"
        );
    }

    let with_other_part = |index: usize| {
        let mut parts: Vec<&str> = text.split('-').collect();
        let other = random::secret().unwrap();
        parts[index] = &other;
        Token::parse(&parts.join("-")).unwrap()
    };
    assert!(matches!(
        node1.try_join(&with_other_part(2)).await.unwrap_err(),
        JoinError::OtherCluster { .. }
    ));
    assert!(matches!(
        node1.try_join(&with_other_part(3)).await.unwrap_err(),
        JoinError::InvalidResponse { .. }
    ));
    assert_token_rejected(&node1, &with_other_part(4), "wrong token").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_trace_a_node_to_its_token_and_revoke_it() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let node1 = AgentProcess::start(dir, 1, "--dashboard none").await;
    let peer = async |args: &str| node1.peer(args).run().await;

    peer("token --uses 0").await.expect_error("--uses: ");
    peer("token --expires 0").await.expect_error("--expires: ");

    let token = peer("token -q --role manager --uses 2 --expires 7d")
        .await
        .expect_success();
    let id = Token::parse(&token).unwrap().id();
    let join = format!(
        "--dashboard none --join {} --token {}",
        node1.join_addr().await,
        token.trim()
    );
    let _node2 = AgentProcess::start(dir, 2, &join).await;
    node1.wait_for_ready_nodes(2).await;

    let listed = peer("token ls --format {{.ID}},{{.Role}},{{.Status}},{{.Uses}}")
        .await
        .expect_success();
    assert_eq!(listed, format!("{id},full,valid,1/2\n"));
    let inspected = peer("node inspect --pretty node2").await.expect_success();
    assert!(
        inspected.contains(&format!(" Token:\t\t\t{id}\n Source:\t\t127.")),
        "{inspected}"
    );

    let warnings = peer("node rm --force node2").await.stderr;
    assert!(
        warnings.contains(&format!("peer token revoke {id}")),
        "{warnings}"
    );
    assert!(warnings.contains("knew the existing secrets"), "{warnings}");

    peer(&format!("token revoke {}", &id.to_string()[..8]))
        .await
        .expect_success();
    let mut start = AgentProcess::command(dir, 3, &join);
    start
        .stderr(std::process::Stdio::piped())
        .run()
        .await
        .expect_error("no longer valid (revoked)");
}
