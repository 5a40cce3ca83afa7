//! Golden bytes of the hellos and of the join protocol.

use crate::dial::Hello;
use crate::join_client::{JoinGrant, JoinRequest, JoinResponse};
use crate::tls::{ALPN_JOIN, ALPN_MEMBER};
use peer_crypto::{SigningKey, TokenSecret};
use peer_identity::{Credential, Enrollment};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::nodes::Availability;
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::wire::message::{MemberEntry, MemberState};
use peer_model::wire::version::VersionRange;

const PROTOCOL: VersionRange = VersionRange { min: 2, max: 300 };

#[test]
fn hellos_match_golden_bytes() {
    let hellos = [
        (
            "Member",
            Hello::Member {
                instance: 1_001,
                uptime_ms: 1_002,
                protocol: PROTOCOL,
            },
        ),
        (
            "Removed",
            Hello::Removed {
                record: vec![1, 2, 255],
            },
        ),
        (
            "Refused",
            Hello::Refused {
                active: "192.0.2.1:7001".parse().unwrap(),
            },
        ),
        ("Duplicate", Hello::Duplicate),
    ];
    peer_golden::check("hello.txt", |golden| {
        golden.bytes("ALPN", ALPN_MEMBER);
        golden.variants("Hello", &hellos);
    });
}

#[test]
fn join_messages_match_golden_bytes() {
    let cluster = ClusterId::from_u128(0x0304);
    let secret = TokenSecret([9; 16]);
    let signer = SigningKey::from_seed([8; 32]);
    let keys = NodeKeys {
        signing: PublicKey([1; 32]),
        encryption: PublicKey([2; 32]),
    };
    let request = JoinRequest {
        protocol: PROTOCOL,
        cluster,
        proof: secret.client_key(cluster).prove(b"binding"),
        keys,
        hostname: "node2".into(),
        availability: Availability::Drain,
        labels: [("zone".into(), "east".into())].into(),
        version: "1.2.3".into(),
    };
    let founder = Credential::of_founder(cluster, NodeId::from_u128(0x0506), signer.public_key());
    let grant = JoinGrant {
        proof: secret.server_key(cluster).prove(b"binding"),
        enrollment: Enrollment {
            credential: founder.endorse(
                &signer,
                NodeId::from_u128(0x0102),
                keys.signing,
                Role::Worker,
            ),
            full_nodes: [(founder.node(), founder.key())].into(),
            key_generation: 300,
        },
        members: vec![MemberEntry {
            node: NodeId::from_u128(0x0506),
            addr: "192.0.2.1:7001".parse().unwrap(),
            generation: 400,
            incarnation: 500,
            state: MemberState::Suspect,
        }],
        observed_ip: "2001:db8::2".parse().unwrap(),
        unlock_key: Some(peer_crypto::UnlockKey::from_bytes([7; 32])),
        warnings: vec!["warning".into()],
    };
    let responses = [
        ("Accepted", JoinResponse::Accepted(Box::new(grant))),
        ("Rejected", JoinResponse::Rejected("id in use".into())),
        (
            "TokenRejected",
            JoinResponse::TokenRejected("wrong token".into()),
        ),
        ("OtherCluster", JoinResponse::OtherCluster),
        (
            "Redirect",
            JoinResponse::Redirect("192.0.2.3:7003".parse().unwrap()),
        ),
        ("Unavailable", JoinResponse::Unavailable("no leader".into())),
        ("OutcomeUnknown", JoinResponse::OutcomeUnknown),
    ];
    peer_golden::check("join.txt", |golden| {
        golden.bytes("ALPN", ALPN_JOIN);
        golden.round_trip("JoinRequest", &request);
        golden.variants("JoinResponse", &responses);
    });
}
