//! Tests of join tokens and admissions.

use super::*;
use crate::features::trust::commands::admission::derive_standing_token;
use crate::state::io::{AdmissionError, Candidate};
use peer_crypto::TokenSecret;
use peer_model::trust::{NodeKeys, PublicKey, Role, TokenState};

const HOUR: Duration = Duration::from_secs(60 * 60);

fn issue(node: &mut SingleNode, seed: u8, role: Role, max_uses: Option<u32>) -> TokenSecret {
    let secret = TokenSecret([seed; 16]);
    node.request(Request::CreateToken {
        secret,
        role,
        lifetime: HOUR,
        max_uses,
    })
    .unwrap();
    secret
}

fn id(number: u8) -> NodeId {
    NodeId::from_u128(number.into())
}

fn admit_request(node: &SingleNode, secret: TokenSecret, number: u8) -> Request {
    let encryption = peer_crypto::encryption_public_key(&[number; 32]);
    Request::Admit(Box::new(Candidate {
        node: id(number),
        keys: NodeKeys {
            signing: PublicKey([number; 32]),
            encryption,
        },
        token: secret.public_key(node.core.cluster.id),
        hostname: format!("node{number}"),
        source: [10, 0, 0, number].into(),
        protocol: VersionRange::CURRENT,
        availability: Availability::Active,
        labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
    }))
}

/// Admits a node, and returns its role.
fn join(node: &mut SingleNode, secret: TokenSecret, number: u8) -> Result<Role, RequestError> {
    node.request(admit_request(node, secret, number))?;
    Ok(node.core.query().roster()[&id(number)].role)
}

fn invalid(state: TokenState) -> Result<Role, RequestError> {
    Err(AdmissionError::InvalidToken(state).into())
}

fn run_for(node: &mut SingleNode, duration: Duration) {
    (0..duration.as_secs()).for_each(|_| node.advance(Duration::from_secs(1)));
}

#[test]
fn limited_token_counts_each_node_once() {
    let mut node = SingleNode::new_leader();
    let secret = issue(&mut node, 1, Role::Worker, Some(2));
    for number in [2, 2, 3, 3] {
        assert_eq!(join(&mut node, secret, number), Ok(Role::Worker));
    }
    assert_eq!(join(&mut node, secret, 4), invalid(TokenState::UsedUp));
}

/// Does what `docker swarm join-token --rotate` does.
fn request_standing_token(node: &mut SingleNode, role: Role) -> TokenSecret {
    let settings = peer_model::record::SwarmSettings {
        spec_json: "{}".to_owned(),
        data_path_port: 0,
    };
    node.request(Request::UpdateSwarm {
        version: None,
        settings,
        task_history: 1,
        rotate_tokens: [role].into(),
    })
    .unwrap();
    node.core.query().standing_token(role).unwrap()
}

#[test]
fn role_has_no_standing_token_until_a_docker_client_requests_one() {
    let mut node = SingleNode::new_leader();

    // Every cluster of an earlier release has shown this token.
    let leaked = derive_standing_token(Role::Full, 0, &node.core.cluster).unwrap();
    let refused = Err(AdmissionError::UnknownToken.into());
    assert_eq!(join(&mut node, leaked, 2), refused);

    node.request(Request::RotateTokens).unwrap();
    let worker = request_standing_token(&mut node, Role::Worker);
    assert_eq!(join(&mut node, worker, 2), Ok(Role::Worker));
    assert!(node.core.query().standing_token(Role::Full).is_err());
}

#[test]
fn revoked_and_rotated_tokens_admit_no_node() {
    let mut node = SingleNode::new_leader();
    let standing = request_standing_token(&mut node, Role::Worker);
    let revoked = issue(&mut node, 1, Role::Full, None);
    let rotated = issue(&mut node, 2, Role::Full, None);
    node.request(Request::RevokeToken {
        id: revoked.id(node.core.cluster.id),
    })
    .unwrap();
    assert_eq!(join(&mut node, revoked, 2), invalid(TokenState::Revoked));
    assert_eq!(join(&mut node, rotated, 3), Ok(Role::Full));
    assert_eq!(join(&mut node, standing, 4), Ok(Role::Worker));
    node.request(Request::RotateTokens).unwrap();
    assert_eq!(join(&mut node, rotated, 5), invalid(TokenState::Rotated));
    assert_eq!(
        join(&mut node, standing, 5),
        Err(AdmissionError::UnknownToken.into())
    );
}

#[test]
fn token_of_removed_node_is_reported_until_it_is_revoked() {
    let mut node = SingleNode::new_leader();
    let reported =
        |node: &SingleNode| conditions::texts(&node.core, ConditionKind::TokenStillValid);
    let standing = request_standing_token(&mut node, Role::Worker);
    let unlimited = issue(&mut node, 1, Role::Worker, None);
    let single_use = issue(&mut node, 2, Role::Worker, Some(1));
    for (secret, number) in [(unlimited, 2), (single_use, 3), (standing, 4)] {
        join(&mut node, secret, number).unwrap();
    }
    assert!(reported(&node).is_empty());

    for number in 2..=4 {
        let removal = Request::RemoveNode {
            id: id(number),
            force: true,
        };
        node.request(removal).unwrap();
    }
    let texts = reported(&node);
    assert!(
        matches!(&texts[..], [text] if text.contains("node2")),
        "{texts:?}"
    );

    let id = unlimited.id(node.core.cluster.id);
    node.request(Request::RevokeToken { id }).unwrap();
    assert!(reported(&node).is_empty());
}

#[test]
fn expired_token_is_refused_and_later_collected() {
    let mut node = SingleNode::new_leader();
    let secret = issue(&mut node, 1, Role::Full, None);
    run_for(&mut node, HOUR);
    assert_eq!(join(&mut node, secret, 2), invalid(TokenState::Expired));
    run_for(&mut node, HOUR + Duration::from_secs(70));
    assert!(node.core.query().join_tokens().is_empty());
}

#[test]
fn admission_cannot_replace_another_node() {
    let mut node = SingleNode::new_leader();
    let full = issue(&mut node, 1, Role::Full, None);
    let worker = issue(&mut node, 2, Role::Worker, None);
    assert_eq!(join(&mut node, full, 2), Ok(Role::Full));
    for number in [1, 2] {
        assert_eq!(
            join(&mut node, worker, number),
            Err(AdmissionError::NodeIdInUse(id(number)).into())
        );
    }
}

#[test]
fn node_that_never_starts_is_removed_and_standing_tokens_change() {
    let mut node = SingleNode::new_leader();
    let standing = request_standing_token(&mut node, Role::Full);
    assert_eq!(join(&mut node, standing, 2), Ok(Role::Full));
    run_for(&mut node, Duration::from_secs(9 * 60));
    assert!(!node.core.query().is_removed(id(2)));
    run_for(&mut node, Duration::from_secs(3 * 60));
    assert!(node.core.query().is_removed(id(2)));
    assert_eq!(
        join(&mut node, standing, 3),
        Err(AdmissionError::UnknownToken.into())
    );
}

#[test]
fn labels_of_joining_worker_are_ignored() {
    let mut node = SingleNode::new_leader();
    for (number, role, label_count) in [(2, Role::Full, 1), (3, Role::Worker, 0)] {
        let secret = issue(&mut node, number, role, None);
        join(&mut node, secret, number).unwrap();

        let spec = node.core.cluster.store.node_spec(id(number));
        assert_eq!(spec.labels.len(), label_count, "{role:?}");
    }
}
