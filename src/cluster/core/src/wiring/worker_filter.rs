//! The rules for messages and records from workers. Everything that is not listed here is dropped.
//!
//! A worker is trusted only about itself. Every node applies [`admit`] to each message from a
//! worker. Records from full nodes are not checked again, so a record that one full node has
//! accepted reaches all nodes.
//!
//! `logs` cuts the records of a message at the first one that `permissions` does not grant.
//!
//! Here, a log is that of one generation. [`crate::wiring::replication`] defines positions and
//! deltas.
//!
//! # Invariants
//!
//! - From a worker, a node accepts only records that the worker wrote and that [`permission`]
//!   grants.
//! - A log is accepted only up to its first record that is not permitted. Such a record is never
//!   skipped, because the decision depends on the receiver's records: the task or the promotion
//!   that permits it may still arrive. Two nodes could otherwise cover the same position with
//!   different contents.
//!
//! A forged record therefore blocks only the later records of the forger's own log. A correct
//! worker reverts a record that stays blocked (see `replication::resync`).
//!
//! `peer-membership` filters gossip itself, because only that crate can decode it.

mod logs;
mod permissions;

pub use permissions::{Permission, permission};

use crate::machinery::command::Command;
use crate::machinery::routing::Deregistrations;
use crate::state::cluster::ClusterState;
use crate::wiring::requests;
use logs::keep_permitted;
use peer_model::command_log::LogMessage;
use peer_model::ids::NodeId;
use peer_model::time::Now;
use peer_model::wire::codec;
use peer_model::wire::message::{Message, VersionVector};
use peer_store::Store;

/// The maximum size of a worker's command, which is mostly the name of its client.
const MAX_COMMAND_BYTES: usize = 4 * 1024;
/// The maximum number of one worker's open requests for route confirmations.
const MAX_ROUTE_REQUESTS: usize = 256;

/// The result of [`admit`].
#[derive(Debug, Default)]
pub struct Verdict {
    /// The permitted part of the message.
    pub message: Option<Message>,
    /// The number of records that were not permitted, except for statuses that wait for their task.
    pub refused_records: u64,
}

/// Returns the part of a message from the worker `from` that this node may act on.
pub fn admit(
    from: NodeId,
    mut message: Message,
    cluster: &ClusterState,
    deregistrations: &Deregistrations,
    now: Now,
) -> Verdict {
    let store = &cluster.store;
    let mut refused_records = 0;

    let is_allowed = match &mut message {
        Message::Gossip(_)
        | Message::Members { .. }
        | Message::MemberHashes { .. }
        | Message::MemberBuckets { .. }
        | Message::Leaving => true,

        Message::Push { records } => {
            // A push has no version vector to lower.
            refused_records = keep_permitted(from, records, &mut VersionVector::new(), store, now);
            !records.is_empty()
        }
        Message::Delta {
            nonce,
            base,
            records,
            up_to,
            has_more,
            ..
        } => {
            // A worker may report only about its own logs.
            base.retain(|log, _| log.author == from);
            up_to.retain(|log, _| log.author == from);
            refused_records = keep_permitted(from, records, up_to, store, now);

            // A paged delta would block the deltas of other nodes. The next round fetches the rest.
            *has_more = false;

            // A nonzero nonce marks the response to a request for all records. A worker has only
            // its own to offer, so such a response is dropped.
            *nonce == 0
        }

        Message::DeltaRequest { versions, .. } | Message::PushAck { versions } => {
            cap_acknowledgements(from, versions, store);
            true
        }
        Message::CompareHash { .. }
        | Message::HashMatch { .. }
        | Message::HashMismatch { .. }
        | Message::NextPageRequest { .. }
        | Message::RoutesApplied { .. } => true,
        Message::RoutesAppliedRequest { .. } => {
            deregistrations.requests_of(from) < MAX_ROUTE_REQUESTS
        }

        // Workers carry traffic too. False counts can change the outcome of a canary analysis, but
        // nothing else.
        Message::CanaryTraffic(_) => true,

        // The report affects only its sender.
        Message::DiskFailing => true,

        // The receiver checks that each task is assigned to the worker.
        Message::DataKeyRequest { .. } => true,
        // The receiver checks that an operator has given the worker the label `peer.tls`.
        Message::CertificateKeyRequest { .. } => true,
        // The receiver checks that the worker serves a route that needs each object.
        Message::RouteKeyRequest { .. } => true,
        // By listing another node's task and then omitting it, a worker could make the leader
        // conclude that the task has stopped.
        Message::RequestPermits { requests, .. } => {
            requests.retain(|request| {
                store
                    .task(request.task)
                    .is_none_or(|task| task.node == Some(from))
            });
            true
        }

        // Even a refusal takes an entry, so a forbidden command would let a worker fill the log.
        Message::Log(LogMessage::Submit { command, .. }) => is_permitted_command(command),
        // The command log itself does not rely on anything that a worker reports.
        Message::Log(_) => true,

        _ => false,
    };

    Verdict {
        message: is_allowed.then_some(message),
        refused_records,
    }
}

/// Returns true if an encoded command is one that a worker may send, such as its request to leave.
fn is_permitted_command(bytes: &[u8]) -> bool {
    codec::decode::<Command>(bytes, MAX_COMMAND_BYTES)
        .is_ok_and(|command| requests::is_worker_command(&command.request))
}

/// Lowers a worker's acknowledgements of other authors' logs to what this node has seen itself.
///
/// The acknowledgements are needed to collect tombstones. One beyond this node's own writes would
/// make this node conclude that its disk was restored from a snapshot.
fn cap_acknowledgements(from: NodeId, versions: &mut VersionVector, store: &Store) {
    for (log, number) in versions.iter_mut() {
        if log.author != from {
            *number = store.highest_known(*log).min(*number);
        }
    }
}
