//! The records that a worker may write: those about itself, and the statuses of its own tasks.

use peer_model::ids::TaskId;
#[cfg(doc)]
use peer_model::limits;
use peer_model::nodes::NodeDescription;
use peer_model::record::{Key, Record, Term, Value};
use peer_store::Store;

/// The maximum encoded size of a worker's record. A status with [`limits::MAX_PORTS`] ports fits.
const MAX_VALUE_BYTES: usize = 256 * 1024;

/// The lower limit for the status of a deleted task. Every worker may write these, because the
/// record no longer names a node.
const MAX_ORPHANED_STATUS_BYTES: usize = 8 * 1024;

/// The maximum length of a name in a worker's description. It is the limit of a hostname.
const MAX_NAME_BYTES: usize = 253;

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
    // A value of `None` is a deletion. Attachments list a node's containers that are not tasks.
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
        // The task has no node yet.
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
