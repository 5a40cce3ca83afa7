//! Tests of joining a cluster: admission, rejection, and the errors that the joining node reports.

use crate::support::TIMEOUT;
use crate::support::net::*;
use peer_identity::{DataDir, Token};
use peer_io_util::clock::wall;
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::wire::message::{MemberEntry, MemberState};
use peer_transport::{
    JoinApproval, JoinAttempt, JoinError, JoinOutcome, JoinParams, JoinRejection, JoinService, join,
};
use quinn::ConnectionError;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::timeout;

const ALPN_JOIN: &[u8] = b"peer-join/1";

/// A founding node that admits any client with the correct secret and records all join attempts.
struct JoinServer {
    node: Node,
    token: Token,
    attempts: Arc<Mutex<Vec<JoinAttempt>>>,
}

fn start_join_server() -> JoinServer {
    let identity = founder();
    let (token, secret) = Token::generate(identity.cluster()).unwrap();
    let cluster = token.cluster();
    let key = identity.credential().key();
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let recorded = attempts.clone();
    let local_id = identity.node();

    let service: JoinService = Arc::new(move |attempt: JoinAttempt| {
        let secret_matches = attempt.token == secret.public_key(cluster);
        // For this hostname, the server accepts any token, as an impostor would.
        let secret_matches = secret_matches || attempt.hostname == "victim";
        let is_duplicate = attempt.hostname == "twin";
        let commit_time = Duration::from_secs(u64::from(attempt.hostname == "slow"));
        recorded.lock().unwrap().push(attempt);

        let member = MemberEntry {
            node: local_id,
            addr: SocketAddr::from(([10, 0, 0, 1], 7373)),
            generation: 3,
            incarnation: 0,
            state: MemberState::Alive,
        };
        Box::pin(async move {
            tokio::time::sleep(commit_time).await;
            match (secret_matches, is_duplicate) {
                (false, _) => Err(JoinRejection::WrongToken("wrong token".to_owned())),
                (true, true) => Err(JoinRejection::Other("there is a twin already".to_owned())),
                (true, false) => Ok(JoinApproval {
                    role: Role::Full,
                    server_key: secret.server_key(cluster),
                    members: vec![member],
                    full_nodes: [(local_id, key)].into(),
                    key_generation: 0,
                    unlock_key: None,
                    warnings: Vec::new(),
                }),
            }
        })
    });

    JoinServer {
        node: start_with(&identity, |_| {}, service),
        token,
        attempts,
    }
}

async fn join_as(
    hostname: &str,
    addr: SocketAddr,
    token: &Token,
) -> Result<JoinOutcome, JoinError> {
    timeout(
        TIMEOUT,
        join(&[addr], JoinParams::new(token, hostname), wall()),
    )
    .await
    .expect("the join timed out")
}

#[tokio::test]
async fn valid_token_admits_node() {
    let mut server = start_join_server();
    let joined = join_as("box", server.node.addr, &server.token)
        .await
        .unwrap();
    assert_eq!(joined.identity.cluster(), server.node.identity.cluster());
    assert_eq!(joined.members.len(), 1);
    assert_eq!(joined.members[0].node, server.node.id());
    assert_eq!(joined.observed_ip, server.node.addr.ip());
    {
        let attempts = server.attempts.lock().unwrap();
        assert_eq!(attempts[0].node, joined.identity.node());
        assert_eq!(attempts[0].hostname, "box");
        assert_eq!(attempts[0].source, server.node.addr.ip());
    }

    // The identity can be saved and loaded, and can connect as a member.
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(root.path().join("data")).unwrap();
    dir.save(&joined.identity).unwrap();
    let loaded = Arc::new(dir.load().unwrap().expect("saved"));
    let member = start(&loaded);
    server.node.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn wrong_secret_is_rejected_with_reason() {
    let server = start_join_server();
    let token = Token::generate(server.token.cluster()).unwrap().0;
    match join_as("box", server.node.addr, &token).await.unwrap_err() {
        JoinError::TokenRejected { addr, reason } => {
            assert_eq!(addr, server.node.addr);
            assert!(reason.starts_with("wrong token"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn token_of_other_cluster_is_rejected() {
    let server = start_join_server();
    let token = Token::generate(founder().cluster()).unwrap().0;
    let error = join_as("box", server.node.addr, &token).await.unwrap_err();
    assert_eq!(
        error,
        JoinError::OtherCluster {
            addr: server.node.addr
        }
    );
    assert!(
        error
            .to_string()
            .contains("this token belongs to another cluster"),
        "{error}"
    );
    assert!(server.attempts.lock().unwrap().is_empty());
}

#[tokio::test]
async fn server_that_does_not_know_the_token_cannot_admit_node() {
    let impostor = start_join_server();
    let token = Token::generate(impostor.token.cluster()).unwrap().0;
    let error = join_as("victim", impostor.node.addr, &token)
        .await
        .unwrap_err();
    assert!(
        matches!(
            &error,
            JoinError::InvalidResponse { reason, .. } if reason.contains("did not prove")
        ),
        "{error}"
    );
}

#[tokio::test]
async fn rejection_reason_reaches_joining_node() {
    let server = start_join_server();
    let error = join_as("twin", server.node.addr, &server.token)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("refused by {}: there is a twin already", server.node.addr)
    );
}

#[tokio::test]
async fn refusal_after_unknown_outcome_reports_possible_admission() {
    let identity = founder();
    let token = Token::generate(identity.cluster()).unwrap().0;
    let first_node = Arc::new(Mutex::new(None));
    let recorded = first_node.clone();
    let service: JoinService = Arc::new(move |attempt: JoinAttempt| {
        let earlier = recorded.lock().unwrap().replace(attempt.node);
        let rejection = match earlier {
            None => JoinRejection::OutcomeUnknown,
            Some(_) => JoinRejection::Other("refused".to_owned()),
        };
        Box::pin(async move { Err(rejection) })
    });
    let server = start_with(&identity, |_| {}, service);

    let error = join_as("box", server.addr, &token).await.unwrap_err();

    let node = first_node.lock().unwrap().unwrap();
    let command = format!("peer node rm {node}");
    assert!(error.to_string().contains(&command), "{error}");
}

#[tokio::test]
async fn timed_out_join_is_repeated_with_the_same_keys() {
    let identity = founder();
    let token = Token::generate(identity.cluster()).unwrap().0;
    let first_node = Arc::new(Mutex::new(None));
    let service: JoinService = Arc::new(move |attempt: JoinAttempt| {
        let earlier = first_node.lock().unwrap().replace(attempt.node);
        let is_same_node = earlier == Some(attempt.node);
        Box::pin(async move {
            if !is_same_node {
                std::future::pending::<()>().await;
            }
            Err(JoinRejection::Other("second attempt".to_owned()))
        })
    });
    let server = start_with(&identity, |_| {}, service);

    let params = JoinParams::new(&token, "box");
    let error = join(&[server.addr], params, wall()).await.unwrap_err();

    assert!(error.to_string().contains("second attempt"), "{error}");
}

#[tokio::test]
async fn repeated_wrong_tokens_block_even_correct_token() {
    let server = start_join_server();
    let wrong_token = Token::generate(server.token.cluster()).unwrap().0;
    for _ in 0..5 {
        let error = join_as("box", server.node.addr, &wrong_token)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("wrong token"), "{error}");
    }

    let error = join_as("box", server.node.addr, &server.token)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("too many wrong tokens"),
        "{error}"
    );
    assert_eq!(server.attempts.lock().unwrap().len(), 5);
}

/// Starts a UDP relay to `server` for one client at a time, and returns its address. It drops the
/// packets of the first handshake, as an overloaded node does.
async fn start_relay_that_drops_first_handshake(server: SocketAddr) -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    let addr = socket.local_addr().unwrap();

    tokio::spawn(async move {
        let mut buffer = vec![0; 65_536];
        let mut first_client = None;
        let mut client = server;

        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            // The probe for a closed port has one byte, and comes from another socket.
            if length == 1 || from == *first_client.get_or_insert(from) {
                continue;
            }

            if from != server {
                client = from;
            }
            let to = if from == server { client } else { server };
            socket.send_to(&buffer[..length], to).await.unwrap();
        }
    });
    addr
}

#[tokio::test]
async fn silent_address_is_skipped_or_tried_again_if_it_is_the_last() {
    let server = start_join_server();
    let silent_socket = UdpSocket::bind(loopback()).unwrap();
    let silent_addr = silent_socket.local_addr().unwrap();
    let params = JoinParams::new(&server.token, "box");
    let addrs = [silent_addr, server.node.addr];
    let overloaded = [start_relay_that_drops_first_handshake(server.node.addr).await];

    let (with_fallback, without_fallback) = tokio::join!(
        join(&addrs, params, wall()),
        join(&overloaded, params, wall()),
    );
    with_fallback.unwrap();
    without_fallback.unwrap();

    drop(silent_socket);
    let closed_port_error = join(&addrs[..1], params, wall()).await.unwrap_err();
    assert!(
        closed_port_error
            .to_string()
            .contains("no agent is listening"),
        "{closed_port_error}"
    );

    let no_address_error = join(&[], params, wall()).await.unwrap_err();
    assert_eq!(no_address_error, JoinError::NoAddress);
}

#[tokio::test]
async fn concurrent_joins_get_distinct_node_ids() {
    let server = start_join_server();
    let joins: Vec<_> = (0..20)
        .map(|n| {
            let addr = server.node.addr;
            let token = server.token.clone();
            tokio::spawn(async move { join_as(&format!("box-{n}"), addr, &token).await })
        })
        .collect();

    let mut nodes: Vec<NodeId> = Vec::new();
    for join in joins {
        nodes.push(join.await.unwrap().unwrap().identity.node());
    }
    nodes.sort();
    nodes.dedup();
    assert_eq!(nodes.len(), 20);
}

#[tokio::test]
async fn joins_from_one_address_do_not_evict_admissions_in_progress() {
    const NODES: usize = 40;
    let server = start_join_server();
    let addrs = [server.node.addr];
    let joins = (0..NODES).map(|_| join(&addrs, JoinParams::new(&server.token, "slow"), wall()));
    futures_util::future::try_join_all(joins).await.unwrap();
    assert_eq!(
        server.attempts.lock().unwrap().len(),
        NODES,
        "an admission was repeated"
    );
}

#[tokio::test]
async fn join_server_rejects_messages_and_malformed_or_oversized_requests() {
    let mut server = start_join_server();
    let rogue = RogueClient::new(None, ALPN_JOIN);

    // Messages and datagrams are ignored on a join connection.
    let conn = rogue.connect(&server.node).await.unwrap();
    let mut stream = conn.open_uni().await.unwrap();
    let _ = stream.write_all(b"a message").await;
    let _ = conn.send_datagram("a datagram".into());

    // A malformed request is rejected with a reason.
    let (mut send, mut recv) = conn.open_bi().await.unwrap();
    send.write_all(b"garbage").await.unwrap();
    send.finish().unwrap();
    let response = timeout(TIMEOUT, recv.read_to_end(10_000))
        .await
        .expect("timed out waiting for a response")
        .unwrap();
    assert!(
        String::from_utf8_lossy(&response).contains("cannot read the request"),
        "{response:?}"
    );
    conn.close(0u32.into(), b"");

    // An oversized request is not read completely.
    let conn = rogue.connect(&server.node).await.unwrap();
    let (mut send, _recv) = conn.open_bi().await.unwrap();
    let _ = timeout(TIMEOUT, send.write_all(&[0; 200_000]))
        .await
        .expect("the write timed out");
    assert!(matches!(
        closed(&conn).await,
        ConnectionError::ApplicationClosed(_)
    ));
    assert!(server.attempts.lock().unwrap().is_empty());

    let member = start(&member_of(&server.node.identity));
    server.node.assert_receives_only_from(&member).await;
}
