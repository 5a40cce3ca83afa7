//! Golden bytes of the hellos and of the join protocol.

use crate::dial::Hello;
use crate::join_client::{JoinGrant, JoinRequest, JoinResponse};
use crate::tls::{ALPN_JOIN, ALPN_MEMBER};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::wire::message::{MemberEntry, MemberState};
use peer_model::wire::version::VersionRange;

const PROTOCOL: VersionRange = VersionRange { min: 2, max: 300 };

#[test]
fn hellos_match_golden_bytes() {
    let hellos = [
        ("Member", Hello::Member { instance: 1_001, uptime_ms: 1_002, protocol: PROTOCOL }),
        ("Removed", Hello::Removed { record: vec![1, 2, 255] }),
        ("Refused", Hello::Refused { active: "192.0.2.1:7001".parse().unwrap() }),
        ("Duplicate", Hello::Duplicate),
    ];
    peer_golden::check("hello.txt", |golden| {
        golden.bytes("ALPN", ALPN_MEMBER);
        golden.variants("Hello", &hellos);
    });
}

#[test]
fn join_messages_match_golden_bytes() {
    let request = JoinRequest {
        protocol: PROTOCOL,
        secret: "secret".into(),
        node: NodeId::from_u128(0x0102),
        csr_der: vec![1, 2, 255],
        hostname: "node2".into(),
        addr: "192.0.2.2:7002".parse().unwrap(),
        version: "1.2.3".into(),
    };
    let grant = JoinGrant {
        cluster: ClusterId::from_u128(0x0304),
        ca_pem: "ca".into(),
        ca_key_pem: "ca key".into(),
        cert_pem: "certificate".into(),
        members: vec![MemberEntry {
            node: NodeId::from_u128(0x0506),
            addr: "192.0.2.1:7001".parse().unwrap(),
            generation: 400,
            incarnation: 500,
            state: MemberState::Suspect,
        }],
        observed_ip: "2001:db8::2".parse().unwrap(),
        version: "4.5.6".into(),
    };
    let responses = [
        ("Accepted", JoinResponse::Accepted(Box::new(grant))),
        ("Rejected", JoinResponse::Rejected("id in use".into())),
        ("TokenRejected", JoinResponse::TokenRejected("wrong token".into())),
    ];
    peer_golden::check("join.txt", |golden| {
        golden.bytes("ALPN", ALPN_JOIN);
        golden.round_trip("JoinRequest", &request);
        golden.variants("JoinResponse", &responses);
    });
}
