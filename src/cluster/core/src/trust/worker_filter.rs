//! The rules for messages and records from workers. Everything that is not listed here is dropped.
//!
//! A worker is trusted only about itself. Every node applies [`admit`] to each message from a
//! worker. Records from full nodes are not checked again, so a record that one full node has
//! accepted reaches all nodes.
//!
//! A *worker* is a node that may only run tasks. A *log* is the numbered sequence of records that
//! one node wrote in one run of its agent, and a record's *position* is its log and its number. A
//! *push* sends new records, and a *delta* sends those that anti-entropy has found missing. A
//! delta's `up_to` has, for each log, the number up to which the receiver may then consider itself
//! complete.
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

use crate::cluster::ClusterState;
use crate::command::Command;
use crate::requests;
use crate::routing::Deregistrations;
use peer_model::command_log::LogMessage;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::nodes::NodeDescription;
use peer_model::record::{Hlc, Key, Record, Term, Value};
use peer_model::time::Now;
use peer_model::wire::codec;
use peer_model::wire::message::{Message, VersionVector};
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

            // A nonce identifies a catch-up or a snapshot, which needs all logs.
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
        // The receiver checks that an operator has given the worker the label.
        Message::CertificateKeyRequest { .. } => true,
        // Listing another node's task, and then omitting it, would release that task's permit.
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
        // The log believes nothing that a worker reports.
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

/// Keeps the records of the worker's own logs, up to the first one in each log that is not
/// permitted, and lowers `up_to` accordingly. Returns the number of refused records.
fn keep_permitted(
    from: NodeId,
    records: &mut Vec<Record>,
    up_to: &mut VersionVector,
    store: &Store,
    now: Now,
) -> u64 {
    let mut refused = drop_foreign_and_duplicates(from, records);

    let latest_allowed = Hlc::new(now.wall_at(now.mono + MAX_CLOCK_LEAD), 0).max(store.clock());
    let mut first_blocked = VersionVector::new();
    for record in records.iter() {
        // This node has already accepted the record.
        if store.has_writes(from, record.seq) {
            continue;
        }

        let permission = if record.stamp.hlc <= latest_allowed {
            permission(record, store)
        } else {
            Permission::Denied
        };
        match permission {
            Permission::Granted => continue,
            Permission::AwaitsTask => {}
            Permission::Denied => refused += 1,
        }

        let (log, number) = record.position();
        let first = first_blocked.entry(log).or_insert(number);
        *first = number.min(*first);
    }

    if !first_blocked.is_empty() {
        records.retain(|record| {
            let (log, number) = record.position();
            first_blocked.get(&log).is_none_or(|first| number < *first)
        });
        lower_to_consecutive(up_to, records, store);
    }
    refused
}

/// Drops the records that `from` did not write, and those that repeat a position. The store would
/// keep a second record at one position, but never replicate it. Returns the number dropped.
fn drop_foreign_and_duplicates(from: NodeId, records: &mut Vec<Record>) -> u64 {
    let mut seen = BTreeSet::new();
    let mut dropped = 0;
    for record in std::mem::take(records) {
        if record.stamp.author == from && !seen.contains(&record.seq) {
            seen.insert(record.seq);
            records.push(record);
        } else {
            dropped += 1;
        }
    }
    dropped
}

/// Lowers each entry of `up_to` to the number that the stored records and `records` reach without
/// a gap.
///
/// A gap in a delta normally stands for a superseded record. Here, the record that superseded it
/// may be a blocked one, of any log. Only consecutive numbers are therefore certain to be complete.
fn lower_to_consecutive(up_to: &mut VersionVector, records: &[Record], store: &Store) {
    let positions: BTreeSet<_> = records.iter().map(Record::position).collect();
    for (log, last) in up_to {
        let stored = store.version_vector().get(log).copied().unwrap_or(0);

        let mut reached = stored.min(*last);
        while reached < *last && positions.contains(&(*log, reached + 1)) {
            reached += 1;
        }
        *last = reached;
    }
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

impl Permission {
    fn granted_if(is_granted: bool) -> Self {
        if is_granted {
            Self::Granted
        } else {
            Self::Denied
        }
    }
}

/// Returns whether the record's author may write it as a worker.
pub fn permission(record: &Record, store: &Store) -> Permission {
    if !is_well_formed(record) {
        return Permission::Denied;
    }

    let author = record.stamp.author;
    let is_granted = match (&record.key, &record.value) {
        (Key::NodeDescription(node), Some(Value::NodeDescription(description))) => {
            *node == author && has_printable_names(description)
        }
        (Key::Attachments(node), Some(Value::Attachments(_)) | None) => *node == author,
        (Key::DiskPressure(node), Some(Value::DiskPressure(_)) | None) => *node == author,
        (Key::TaskStatus(task), Some(Value::TaskStatus(status))) if status.node == author => {
            return status_permission(*task, record, store);
        }
        _ => false,
    };
    Permission::granted_if(is_granted)
}

/// Returns true if the record meets the rules for all kinds of records from workers.
fn is_well_formed(record: &Record) -> bool {
    // Only a leader writes under a term.
    if record.stamp.term != Term::ZERO {
        return false;
    }

    if encoded_size(record) > MAX_VALUE_BYTES {
        return false;
    }

    let value = record.value.as_ref();
    value.is_none_or(|value| record.key.matches_value(value))
}

/// Returns whether the author of `status` may write it for `task`.
fn status_permission(task: TaskId, status: &Record, store: &Store) -> Permission {
    let Some(task_record) = store.record(&Key::Task(task)) else {
        return Permission::AwaitsTask;
    };

    match &task_record.value {
        Some(Value::Task(task)) if task.node.is_some() => {
            Permission::granted_if(task.node == Some(status.stamp.author))
        }
        Some(_) => Permission::AwaitsTask,
        // The task was deleted while the status was in transit. The leader deletes the status too.
        None => Permission::granted_if(encoded_size(status) <= MAX_ORPHANED_STATUS_BYTES),
    }
}

/// Returns the size of a record's value, including the fields that a later release has added.
fn encoded_size(record: &Record) -> usize {
    let value_len = record.value.as_ref().map_or(0, Value::encoded_len);
    let extension = record.extension.as_ref();
    value_len + extension.map_or(0, |extension| extension.bytes.len())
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
