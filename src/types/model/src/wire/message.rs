//! All messages that cluster members exchange.
//!
//! The receiver identifies the sender by the connection's certificate, never by the content of a
//! message.
//!
//! The messages belong to several protocols. Each is implemented by a crate:
//!
//! - `peer-membership`: the *member table* lists all nodes with their liveness. In a *push-pull*,
//!   two nodes exchange the entries in which their tables differ.
//! - `peer-store`: a node *pushes* the new records of its [log](crate::record) at once.
//!   Anti-entropy compares two nodes' version vectors, and a [delta](crate::limits) has the records
//!   that one of them lacks. A *bucket* is a group of logs, or of members, that share a hash.
//! - `peer-lease`: the voters elect a leader with [`LeaseMessage`]s.
//! - `peer-command-log`: the command log has the leader's decisions of operators' requests.

mod lease;

pub use lease::{LeaseMessage, RecoveryState};

use super::codec;
use crate::canary::traffic::SplitCounts;
use crate::command_log::LogMessage;
use crate::https::CertificateId;
use crate::ids::{NodeId, ServiceId, TaskId};
use crate::record::{LogId, Record, RevisionId};
use crate::time::WallTime;
use crate::trust::sealed::DataKey;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A version vector. It maps each log to the highest record number up to which no record is
/// missing.
pub type VersionVector = BTreeMap<LogId, u32>;

/// The logs that an anti-entropy request or response covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// All logs.
    All,
    /// The logs that hash into the given buckets.
    Buckets {
        /// Total number of buckets.
        bucket_count: u16,
        /// Indexes of the selected buckets.
        indexes: Vec<u16>,
    },
}

/// A message from one member to another. The encoding uses the variant's position, so new variants
/// must be added at the end, and existing ones never change. An agent ignores unknown variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A packet of foca, the library that implements the SWIM membership protocol.
    Gossip(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Entries of the sender's member table. The meaning depends on the entries:
    ///
    /// - The whole table: push-pull synchronization.
    /// - Only the receiver's and the sender's entries: the sender's view of the receiver, which
    ///   responds with its own entry.
    /// - Only a third node's entry: with `reply_requested`, a request to probe that suspected node;
    ///   without it, the result of the probe.
    Members {
        /// The entries.
        members: Vec<MemberEntry>,
        /// True if the receiver should respond.
        reply_requested: bool,
    },
    /// The sender is shutting down gracefully, and expects to return within the restart grace
    /// period.
    Leaving,

    /// New records, sent as soon as they are written.
    Push {
        /// The records. Their numbers are contiguous within each log.
        records: Vec<Record>,
    },
    /// Requests a `RoutesApplied` response once the receiver has all of `author`'s writes up to
    /// `seq` and has updated its routes accordingly.
    RoutesAppliedRequest {
        /// The node that wrote the records.
        author: NodeId,
        /// Sequence number of the last required record.
        seq: u64,
    },
    /// Confirms that the sender's routes reflect all of `author`'s writes up to `seq`.
    RoutesApplied {
        /// The node that wrote the records.
        author: NodeId,
        /// Sequence number of the last confirmed record.
        seq: u64,
    },

    /// A message of the lease protocol.
    Lease(LeaseMessage),

    /// Starts anti-entropy. The receiver responds with `HashMatch`, `HashMismatch` or
    /// `DeltaRequest`.
    CompareHash {
        /// Hash of the sender's durable version vector.
        hash: u64,
        /// Hash of the position of the last entry that the sender has applied from the command log.
        log_hash: u32,
    },
    /// Response to `CompareHash`: both nodes have the same version vector.
    HashMatch {
        /// Hash of the sender's version vector.
        hash: u64,
    },
    /// Response to `CompareHash`: the version vectors differ.
    HashMismatch {
        /// Hash of each bucket of the sender's version vector.
        buckets: Vec<u64>,
    },
    /// Requests the records that the sender lacks. The receiver responds with a `Delta`. If the
    /// receiver also lacks records, it sends a reverse request.
    DeltaRequest {
        /// Request id, which the `Delta` repeats.
        nonce: u64,
        /// The logs that the request covers.
        scope: Scope,
        /// The sender's durable version vector within `scope`.
        versions: VersionVector,
        /// True for a reverse request, which never triggers another reverse request.
        is_reverse: bool,
    },
    /// Response to `DeltaRequest` or `NextPageRequest`: one page of the records that the requester
    /// lacks. The requester buffers the pages and merges all of them at once.
    Delta {
        /// Id of the request.
        nonce: u64,
        /// Scope of the request.
        scope: Scope,
        /// The part of the requester's version vector that these records extend. On a later page it
        /// lists everything that the requester has received so far.
        base: VersionVector,
        /// Current records with numbers above `base`.
        records: Vec<Record>,
        /// The versions that the requester has after merging. On the last page this is everything
        /// that the sender has within `scope`.
        up_to: VersionVector,
        /// True if more pages follow. The requester then sends a `NextPageRequest`.
        has_more: bool,
    },
    /// Acknowledges a `Push` or a `Delta`.
    PushAck {
        /// The sender has all records of these logs up to these numbers on disk.
        versions: VersionVector,
    },

    /// Summary of the sender's member table. For the buckets that differ, the receiver sends its
    /// own entries and requests the sender's.
    MemberHashes {
        /// Hash of each bucket of the table.
        buckets: Vec<u32>,
    },
    /// All entries of the sender's member table in the given buckets.
    MemberBuckets {
        /// Total number of buckets.
        bucket_count: u8,
        /// Indexes of the included buckets.
        buckets: BTreeSet<u8>,
        /// The entries.
        members: Vec<MemberEntry>,
        /// True if the receiver should respond with its own entries in these buckets.
        reply_requested: bool,
    },

    /// Response to a `Delta`: the sender has already collected these tombstones, or the tombstones
    /// that superseded them.
    TombstonesCollected {
        /// Log and record number of each tombstone.
        positions: Vec<(LogId, u32)>,
    },
    /// Requests the next page after a `Delta` with `has_more`.
    NextPageRequest {
        /// Id of the original request.
        nonce: u64,
        /// Scope of the original request.
        scope: Scope,
        /// The versions that the sender has received so far. It has not stored them yet.
        received: VersionVector,
    },

    /// Sent to the leader by a node with at-most-once tasks, which may run only while they have a
    /// time-limited *permit* from the leader. It lists the tasks that may be running on that node
    /// and the tasks that are waiting to start.
    RequestPermits {
        /// Request number. It increases with each request.
        number: u64,
        /// The id that the leader chose for its current period of leadership. The leader only acts
        /// on a request with this id, which proves that the request was sent during that period. A
        /// sender that does not have the id yet sends 0.
        leadership_id: u64,
        /// One entry for each task.
        requests: Vec<PermitRequest>,
    },
    /// The leader's response to `RequestPermits`.
    GrantPermits {
        /// Number of the request.
        number: u64,
        /// The id of the leader's current period of leadership.
        leadership_id: u64,
        /// The tasks that are permitted to run.
        tasks: Vec<TaskId>,
    },

    /// A message of the command log.
    Log(LogMessage),

    /// Sent by a leader to the voters if its own clock may be wrong.
    ClockRequest,
    /// Response to `ClockRequest`.
    ClockResponse {
        /// The time on the sender's wall clock.
        wall: WallTime,
    },

    /// Requests the *data keys* of the sender's tasks, each of which decrypts one value. The
    /// receiver is a full node, which checks each assignment in its own records. It does not
    /// respond if it has no key to send.
    DataKeyRequest {
        /// The tasks whose encrypted values the sender cannot read.
        tasks: Vec<TaskId>,
    },
    /// Response to `DataKeyRequest`, `CertificateKeyRequest` or `RouteKeyRequest`.
    DataKeys {
        /// The keys of the tasks' secrets, configs, environments and registry credentials, or those
        /// of the certificates.
        keys: Vec<DataKey>,
    },
    /// Sent to the leader every second by a node that has carried traffic of a canary release.
    CanaryTraffic(TrafficReport),

    /// A member's `Leaving`, which the full nodes of a large cluster relay to their neighbors.
    MemberLeaving {
        /// The member that is shutting down.
        node: NodeId,
        /// Its generation. The message does not apply to a later one.
        generation: u64,
    },

    /// Requests the data keys of certificates from a full node, which checks the sender's label in
    /// its own records. It responds with `DataKeys`, unless it has no key to send.
    CertificateKeyRequest {
        /// The certificates whose keys the sender cannot open.
        certificates: Vec<CertificateId>,
    },

    /// Sent to the leader after each failed disk write, about once a second. The sender cannot
    /// report this in a record, because it sends only records that are on its disk.
    DiskFailing,

    /// All standbys of the sender. It is sent to every full node, every few seconds.
    StandbyReports(Vec<crate::volumes::standby::StandbyReport>),

    /// Requests the data keys of the secrets and configs that the rules of routes need. A full node
    /// responds with `DataKeys` for those of the routes that the sender serves itself.
    RouteKeyRequest {
        /// The objects whose content the sender cannot open.
        objects: Vec<(crate::secrets::ObjectKind, crate::ids::ObjectId)>,
    },
}

/// The traffic of one canary release that the sender has carried. The counts are cumulative.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// The service.
    pub service: ServiceId,
    /// The [`crate::canary::Canary::id`] of the release.
    pub canary: RevisionId,
    /// The sender's generation when it started counting.
    pub generation: u64,
    /// When the sender started counting, in microseconds on its monotonic clock.
    pub started_us: u64,
    /// When the message was sent, on the same clock. It orders the messages of one generation.
    pub sent_us: u64,
    /// The counts, by the canary's share of the traffic at the time, which identifies the step.
    pub counts: BTreeMap<u8, SplitCounts>,
}

/// Request for a permit to run one task. The task is an at-most-once task, or a running task whose
/// record the node does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermitRequest {
    /// The task.
    pub task: TaskId,
    /// True if the task may be running now, or may start without another message from the leader.
    pub may_be_running: bool,
    /// True if `may_be_running` is set and the task's permit has not expired.
    pub permit_valid: bool,
}

/// One entry of the member table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// The member's id.
    pub node: NodeId,
    /// UDP address of the member's agent.
    pub addr: SocketAddr,
    /// Increases when the member's agent restarts, and when it rejoins after it was marked down.
    pub generation: u64,
    /// SWIM incarnation number within the generation, maintained by foca.
    pub incarnation: u16,
    /// The member's state.
    pub state: MemberState,
}

/// State of a member in the SWIM protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The member responds.
    Alive,
    /// The member missed a probe.
    Suspect,
    /// The member is considered failed.
    Down,
}

/// Returns the traffic category of an encoded message, for metrics. It reads only the variant tag.
pub fn traffic_category(bytes: &[u8]) -> &'static str {
    // The tag follows the codec's two header bytes. It is the variant's position in `Message`.
    match bytes.get(2) {
        Some(0..=2 | 13 | 14 | 25 | 27) => "membership",
        Some(3 | 7..=12 | 15 | 16 | 22 | 23 | 26 | 28 | 29) => "records",
        Some(4 | 5 | 24) => "routing",
        Some(6 | 17 | 18 | 20 | 21) => "lease",
        Some(19) => "commands",
        _ => "other",
    }
}

/// Returns true if `bytes` is a message of a later protocol version. It reads only the header and
/// the variant tag.
pub fn is_from_later_version(bytes: &[u8]) -> bool {
    matches!(bytes, [codec::FORMAT_BINCODE2, codec::VERSION, _, ..])
        && traffic_category(bytes) == "other"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Term;
    use crate::wire::codec::encode;

    #[test]
    fn traffic_category_matches_variant_tag() {
        let author = NodeId::from_u128(1);
        let service = ServiceId::from_u128(1);
        let canary = RevisionId {
            hlc: crate::record::Hlc(1),
            author,
        };
        let traffic = TrafficReport {
            service,
            canary,
            generation: 1,
            started_us: 1,
            sent_us: 1,
            counts: [].into(),
        };
        for (message, expected) in [
            (Message::Gossip(Vec::new()), "membership"),
            (Message::Leaving, "membership"),
            (Message::DiskFailing, "membership"),
            (
                Message::RouteKeyRequest {
                    objects: Vec::new(),
                },
                "records",
            ),
            (Message::StandbyReports(Vec::new()), "records"),
            (
                Message::MemberLeaving {
                    node: author,
                    generation: 1,
                },
                "membership",
            ),
            (
                Message::MemberHashes {
                    buckets: Vec::new(),
                },
                "membership",
            ),
            (
                Message::Push {
                    records: Vec::new(),
                },
                "records",
            ),
            (
                Message::CompareHash {
                    hash: 1,
                    log_hash: 1,
                },
                "records",
            ),
            (
                Message::HashMismatch {
                    buckets: Vec::new(),
                },
                "records",
            ),
            (
                Message::PushAck {
                    versions: VersionVector::new(),
                },
                "records",
            ),
            (
                Message::TombstonesCollected {
                    positions: Vec::new(),
                },
                "records",
            ),
            (
                Message::NextPageRequest {
                    nonce: 1,
                    scope: Scope::All,
                    received: VersionVector::new(),
                },
                "records",
            ),
            (Message::RoutesAppliedRequest { author, seq: 1 }, "routing"),
            (Message::RoutesApplied { author, seq: 1 }, "routing"),
            (
                Message::RequestPermits {
                    number: 1,
                    leadership_id: 0,
                    requests: Vec::new(),
                },
                "lease",
            ),
            (
                Message::GrantPermits {
                    number: 1,
                    leadership_id: 0,
                    tasks: Vec::new(),
                },
                "lease",
            ),
            (Message::ClockRequest, "lease"),
            (Message::DataKeyRequest { tasks: Vec::new() }, "records"),
            (
                Message::CertificateKeyRequest {
                    certificates: Vec::new(),
                },
                "records",
            ),
            (Message::CanaryTraffic(traffic), "routing"),
            (
                Message::Lease(LeaseMessage::Release {
                    ballot: Term {
                        round: 0,
                        node: author,
                    },
                }),
                "lease",
            ),
        ] {
            assert_eq!(traffic_category(&encode(&message)), expected, "{message:?}");
        }
        assert_eq!(traffic_category(&[]), "other");
    }
}
