//! The ids of a task's attempts.
//!
//! Docker has no attempts, so each past attempt of a task appears as a separate task with a derived
//! id. A client may refer to any of them.

use peer_model::ids::TaskId;
use peer_model::tasks::TaskStatus;

/// Returns whether the id of the task, or of one of its past attempts, starts with `prefix`.
pub fn has_id_with_prefix(task: TaskId, status: Option<&TaskStatus>, prefix: &str) -> bool {
    let past_attempts = status.iter().flat_map(|status| &status.past_attempts);
    let past_ids = past_attempts.map(|past| past_id(task, past.attempt));

    past_ids
        .chain([task])
        .any(|id| id.to_string().starts_with(prefix))
}

/// Returns whether the container id of one of the task's attempts starts with `prefix`.
pub fn has_container_with_prefix(status: Option<&TaskStatus>, prefix: &str) -> bool {
    let Some(status) = status else { return false };

    let past_ids = status
        .past_attempts
        .iter()
        .flat_map(|past| &past.container_id);
    past_ids
        .chain(&status.container_id)
        .any(|id| id.starts_with(prefix))
}

/// Derives the id of a past attempt: FNV-1a over the task id and the attempt number.
pub fn past_id(task: TaskId, attempt: u32) -> TaskId {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

    let task_bytes = task.as_u128().to_be_bytes();
    let attempt_bytes = attempt.to_be_bytes();

    let mut hash = OFFSET;
    for byte in task_bytes.into_iter().chain(attempt_bytes) {
        hash = (hash ^ u128::from(byte)).wrapping_mul(PRIME);
    }
    TaskId::from_u128(hash)
}
