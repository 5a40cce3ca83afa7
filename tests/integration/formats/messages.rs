//! Golden bytes of the messages between members.

use super::{
    NODE, OTHER_NODE, OTHER_TASK, TASK, TERM, hlc, id, position, records, voter_set, wall,
};
use peer_model::canary::traffic::{LatencyHistogram, SplitCounts, TrafficCounts};
use peer_model::command_log::{LogMessage, Nonce};
use peer_model::https::CertificateId;
use peer_model::ids::ServiceId;
use peer_model::record::{Key, LogId, RevisionId, Value};
use peer_model::trust::sealed::{DataKey, DataKeyId, KeyId};
use peer_model::wire::message::{
    LeaseMessage, MemberEntry, MemberState, Message, PermitRequest, RecoveryState, Scope,
    TrafficReport, VersionVector,
};
use std::fmt::Debug;

const LOG: LogId = LogId {
    author: NODE,
    generation: 70_000,
};

const NONCE: Nonce = Nonce {
    run: 4_001,
    sequence: 4_002,
};

fn versions(number: u32) -> VersionVector {
    [
        (LOG, number),
        (
            LogId {
                author: OTHER_NODE,
                generation: 9,
            },
            number + 1,
        ),
    ]
    .into()
}

fn members() -> Vec<MemberEntry> {
    let entry = |node, addr: &str, state| MemberEntry {
        node,
        addr: addr.parse().unwrap(),
        generation: 400,
        incarnation: 500,
        state,
    };
    vec![
        entry(NODE, "192.0.2.1:7001", MemberState::Suspect),
        entry(OTHER_NODE, "[2001:db8::2]:7002", MemberState::Down),
    ]
}

fn messages() -> Vec<Message> {
    let records = || {
        vec![records::record(
            Key::TaskHistoryLimit,
            Some(Value::TaskHistoryLimit(600)),
        )]
    };
    let scope = || Scope::Buckets {
        bucket_count: 512,
        indexes: vec![3, 300],
    };
    vec![
        Message::Gossip(vec![1, 2, 255]),
        Message::Members {
            members: members(),
            reply_requested: true,
        },
        Message::Leaving,
        Message::Push { records: records() },
        Message::RoutesAppliedRequest {
            author: NODE,
            seq: 1_001,
        },
        Message::RoutesApplied {
            author: NODE,
            seq: 1_002,
        },
        Message::Lease(LeaseMessage::Promise { ballot: TERM }),
        Message::CompareHash {
            hash: 0x0102_0304_0506_0708,
            log_hash: 0x2122_2324,
        },
        Message::HashMatch {
            hash: 0x1112_1314_1516_1718,
        },
        Message::HashMismatch {
            buckets: vec![1, u64::MAX],
        },
        Message::DeltaRequest {
            nonce: 1_003,
            scope: scope(),
            versions: versions(10),
            is_reverse: true,
        },
        Message::Delta {
            nonce: 1_004,
            scope: scope(),
            base: versions(20),
            records: records(),
            up_to: versions(30),
            has_more: true,
        },
        Message::PushAck {
            versions: versions(400),
        },
        Message::MemberHashes {
            buckets: vec![1, u32::MAX],
        },
        Message::MemberBuckets {
            bucket_count: 254,
            buckets: [2, 253].into(),
            members: members(),
            reply_requested: true,
        },
        Message::TombstonesCollected {
            positions: vec![(LOG, 1_005)],
        },
        Message::NextPageRequest {
            nonce: 1_006,
            scope: Scope::All,
            received: versions(50),
        },
        Message::RequestPermits {
            number: 1_007,
            leadership_id: 1_008,
            requests: vec![PermitRequest {
                task: TASK,
                may_be_running: true,
                permit_valid: false,
            }],
        },
        Message::GrantPermits {
            number: 1_009,
            leadership_id: 1_010,
            tasks: vec![TASK, OTHER_TASK],
        },
        Message::Log(LogMessage::BarrierRequest(NONCE)),
        Message::ClockRequest,
        Message::ClockResponse { wall: wall(1) },
        Message::DataKeyRequest {
            tasks: vec![TASK, OTHER_TASK],
        },
        Message::DataKeys {
            keys: vec![DataKey {
                id: DataKeyId {
                    key: KeyId(1_011),
                    salt: [1; 16],
                },
                bytes: [2; 32],
            }],
        },
        Message::CanaryTraffic(TrafficReport {
            service: ServiceId::from_u128(id(0xc7)),
            canary: RevisionId {
                hlc: hlc(2),
                author: NODE,
            },
            generation: 1_012,
            started_us: 1_013,
            sent_us: 1_014,
            counts: [(
                10,
                SplitCounts {
                    stable: traffic(2_000),
                    canary: traffic(100),
                },
            )]
            .into(),
        }),
        Message::MemberLeaving {
            node: NODE,
            generation: 1_015,
        },
        Message::CertificateKeyRequest {
            certificates: vec![CertificateId::Added("shop".into())],
        },
        Message::DiskFailing,
        Message::StandbyReports(super::standby::reports()),
        Message::RouteKeyRequest {
            objects: vec![(
                peer_model::secrets::ObjectKind::Secret,
                peer_model::ids::ObjectId::from_u128(super::id(0xd3)),
            )],
        },
    ]
}

fn traffic(base: u64) -> TrafficCounts {
    let latency = LatencyHistogram(std::array::from_fn(|bucket| bucket as u64));
    TrafficCounts {
        requests: base + 4,
        errors: base + 3,
        latency,
        connections: base + 2,
        failed_connections: base + 1,
        client_errors: base + 5,
        unfinished: base + 6,
    }
}

fn lease_messages() -> Vec<LeaseMessage> {
    vec![
        LeaseMessage::Prepare {
            ballot: TERM,
            last: position(2_012),
            voter_set: voter_set(),
        },
        LeaseMessage::Promise { ballot: TERM },
        LeaseMessage::StaleVoterSet {
            voter_set: voter_set(),
        },
        LeaseMessage::Rejected {
            promised: TERM,
            holder: Some(NODE),
            remaining_ms: 2_001,
        },
        LeaseMessage::Propose {
            ballot: TERM,
            seq: 2_002,
            voter_set: voter_set(),
        },
        LeaseMessage::Accepted {
            ballot: TERM,
            seq: 2_003,
        },
        LeaseMessage::Release { ballot: TERM },
        LeaseMessage::RecoveryRequest { nonce: 2_004 },
        LeaseMessage::RecoveryResponse {
            nonce: 2_005,
            promised: TERM,
            voter_set: voter_set(),
            state: RecoveryState::Restored,
            applied: position(2_013),
            last: position(2_014),
        },
        LeaseMessage::Renew {
            round: 2_006,
            seq: 2_007,
            epoch: 2_008,
            version: 2_009,
        },
        LeaseMessage::Renewed {
            round: 2_010,
            seq: 2_011,
        },
        LeaseMessage::LogBehind {
            ballot: TERM,
            required: position(2_015),
        },
    ]
}

fn variant_name(value: &impl Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

#[test]
fn every_message_matches_golden_bytes() {
    peer_golden::assert_all_variants("Message", &messages());
    peer_golden::assert_all_variants("LeaseMessage", &lease_messages());
    peer_golden::check("messages.txt", |golden| {
        for message in messages() {
            golden.value(&format!("Message::{}", variant_name(&message)), &message);
        }
        for message in lease_messages() {
            golden.value(
                &format!("LeaseMessage::{}", variant_name(&message)),
                &Message::Lease(message),
            );
        }
    });
}
