//! The rules for messages and records from workers. Everything that is not listed here is dropped.
//!
//! Every node applies [`admit`] to each message from a worker. Records from full nodes are not
//! checked again, so a record that one full node has accepted reaches all nodes.
//!
//! A log is accepted only up to its first record that is not permitted. Such a record is never
//! skipped, because the decision depends on the receiver's records: the task or the promotion that
//! permits it may still arrive. Two nodes could otherwise cover the same position with different
//! contents. A forged record therefore blocks only the later records of the forger's own log. A
//! correct worker withdraws a record that stays blocked (see `replication::resync`).
//!
//! `peer-membership` filters gossip itself, because only that crate can decode it.

use crate::cluster::ClusterState;
use crate::routing::Deregistrations;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::node::NodeDescription;
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::time::Now;
use peer_model::wire::message::{LeaseMessage, Message, VersionVector};
use peer_store::Store;
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum encoded size of a worker's record. A status with [`limits::MAX_PORTS`] ports fits.
const MAX_VALUE_BYTES: usize = 256 * 1024;
/// The same limit for the status of a deleted task. Every worker may write these.
const MAX_ORPHANED_STATUS_BYTES: usize = 8 * 1024;
/// The maximum length of a name in a worker's description. It is the limit of a hostname.
const MAX_NAME_BYTES: usize = 253;
/// How far a worker may advance the hybrid clocks of other nodes. Their own records then stay well
/// within [`limits::MAX_CLOCK_DRIFT`].
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(limits::MAX_CLOCK_DRIFT.as_secs() / 2);
/// The maximum number of one worker's open requests for route confirmations.
const MAX_ROUTE_REQUESTS: usize = 256;

/// The result of [`admit`].
#[derive(Debug, Default)]
pub struct Verdict {
    /// The permitted part of the message.
    pub message: Option<Message>,
    /// The number of records that were not permitted. It excludes statuses that wait for their task.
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
    let (store, mut refused_records) = (&cluster.store, 0);
    let is_allowed = match &mut message {
        Message::Gossip(_)
        | Message::Members { .. }
        | Message::MemberHashes { .. }
        | Message::MemberBuckets { .. }
        | Message::Leaving => true,

        Message::Push { records } => {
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
            base.retain(|log, _| log.author == from);
            up_to.retain(|log, _| log.author == from);
            refused_records = keep_permitted(from, records, up_to, store, now);
            // A paged delta would block the deltas of other nodes. The next round fetches the rest.
            *has_more = false;
            // A nonce identifies a catch-up or a snapshot, which needs all logs.
            *nonce == 0
        }

        // A worker's acknowledgements allow tombstones to be collected. One beyond this node's own
        // writes would look like a restored disk.
        Message::DeltaRequest { versions, .. } | Message::PushAck { versions } => {
            for (log, number) in versions.iter_mut().filter(|(log, _)| log.author != from) {
                *number = store.highest_known(*log).min(*number);
            }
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

        // Workers carry traffic too. False counts can change a verdict, but nothing else.
        Message::CanaryTraffic(_) => true,

        // The receiver checks that each task is assigned to the worker.
        Message::DataKeyRequest { .. } => true,
        // Listing another node's task, and then omitting it, would release that task's permit.
        Message::RequestPermits { requests, .. } => {
            requests.retain(|request| {
                store
                    .task(request.task)
                    .is_none_or(|task| task.node == Some(from))
            });
            true
        }

        // A node that has demoted itself releases its lease, and waits for the outcome of that write.
        Message::Lease(LeaseMessage::Release { ballot }) => {
            ballot.node == from
                && cluster
                    .lease
                    .granted(now.mono)
                    .is_some_and(|(granted, _)| granted == *ballot)
        }
        Message::CommitRequest {
            key: key @ (Key::Admission(_) | Key::NodeSpec(_) | Key::NodeName(_)),
            after,
        } => {
            let is_own = [
                Key::Admission(from),
                Key::NodeSpec(from),
                Key::NodeName(from),
            ]
            .contains(key);
            let is_confirmed = store
                .record(key)
                .is_some_and(|record| record.is_confirmed() && record.stamp > *after);
            // All requests for one key then take one entry in the leader's table.
            *after = Stamp {
                term: Term::ZERO,
                hlc: Hlc(0),
                author: from,
            };
            is_own && is_confirmed
        }
        _ => false,
    };
    Verdict {
        message: is_allowed.then_some(message),
        refused_records,
    }
}

/// Keeps the records of the worker's own logs, up to the first one in each log that is not
/// permitted, and lowers `up_to` accordingly. Returns the number of refused records.
fn keep_permitted(
    from: NodeId,
    records: &mut Vec<Record>,
    up_to: &mut VersionVector,
    store: &Store,
    now: Now,
) -> u64 {
    let count = records.len();
    // The store would keep a second record at one position, but never replicate it.
    let mut seen = BTreeSet::new();
    records.retain(|record| record.stamp.author == from && seen.insert(record.seq));
    let mut refused = (count - records.len()) as u64;
    let latest = Hlc::new(now.wall_at(now.mono + MAX_CLOCK_LEAD), 0).max(store.clock());
    let is_new = |record: &Record| !store.has_writes(from, record.seq);
    let mut first_blocked = VersionVector::new();
    for record in records.iter().filter(|record| is_new(record)) {
        let permission = if record.stamp.hlc <= latest {
            permission(record, store)
        } else {
            Permission::Denied
        };
        if permission != Permission::Granted {
            let (log, number) = record.position();
            first_blocked
                .entry(log)
                .and_modify(|first| *first = number.min(*first))
                .or_insert(number);
            refused += u64::from(permission == Permission::Denied);
        }
    }
    if first_blocked.is_empty() {
        return refused;
    }
    records.retain(|record| {
        let (log, number) = record.position();
        first_blocked.get(&log).is_none_or(|first| number < *first)
    });
    // A blocked record may have superseded a record of any log, which the delta then omits. Only
    // consecutive numbers are therefore certain to be complete.
    let positions: BTreeSet<_> = records.iter().map(Record::position).collect();
    for (log, last) in up_to {
        let mut reached = store
            .version_vector()
            .get(log)
            .copied()
            .unwrap_or(0)
            .min(*last);
        while reached < *last && positions.contains(&(*log, reached + 1)) {
            reached += 1;
        }
        *last = reached;
    }
    refused
}

/// Whether a worker may write a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// The worker may write it.
    Granted,
    /// It is the status of a task whose assignment has not arrived.
    AwaitsTask,
    /// The worker may not write it.
    Denied,
}

/// Returns whether the record's author may write it as a worker.
pub fn permission(record: &Record, store: &Store) -> Permission {
    let author = record.stamp.author;
    let extension_len = record
        .extension
        .as_ref()
        .map_or(0, |extension| extension.bytes.len());
    let size = record.value.as_ref().map_or(0, Value::encoded_len) + extension_len;
    if record.stamp.term != Term::ZERO
        || !record.lineage.is_empty()
        || size > MAX_VALUE_BYTES
        || record
            .value
            .as_ref()
            .is_some_and(|value| !record.key.matches_value(value))
    {
        return Permission::Denied;
    }
    let is_granted = match (&record.key, &record.value) {
        (Key::NodeDescription(node), Some(Value::NodeDescription(description))) => {
            *node == author && has_printable_names(description)
        }
        (Key::Attachments(node), Some(Value::Attachments(_)) | None) => *node == author,
        (Key::DiskPressure(node), Some(Value::DiskPressure(_)) | None) => *node == author,
        (Key::NodeSpec(node), Some(Value::NodeSpec(spec))) => *node == author && spec.removed,
        (Key::TaskStatus(id), Some(Value::TaskStatus(status))) if status.node == author => {
            match store.record(&Key::Task(*id)).map(|task| &task.value) {
                Some(Some(Value::Task(task))) if let Some(node) = task.node => node == author,
                // The status crossed the deletion of its task. The leader deletes it again.
                Some(None) => size <= MAX_ORPHANED_STATUS_BYTES,
                _ => return Permission::AwaitsTask,
            }
        }
        _ => false,
    };
    if is_granted {
        Permission::Granted
    } else {
        Permission::Denied
    }
}

/// Returns true if the names that clients print in tables are short and have no control characters.
fn has_printable_names(description: &NodeDescription) -> bool {
    let NodeDescription {
        hostname,
        os,
        arch,
        agent_version,
        engine_version,
        ..
    } = description;
    let is_printable =
        |name: &&String| name.len() <= MAX_NAME_BYTES && !name.contains(char::is_control);
    [hostname, os, arch, agent_version, engine_version]
        .iter()
        .all(is_printable)
}
