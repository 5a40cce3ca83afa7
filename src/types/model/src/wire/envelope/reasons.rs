//! The encoding of the reasons in a value, which follow all its other [appended](super::appended)
//! fields. A value whose [texts](old_texts) yield its reasons has no such encoding.

use crate::record::Value;
use crate::services::rollout::RolloutReason;
use crate::tasks::{EndReason, TaskReason, TaskStatus};
use crate::wire::{codec, old_texts};
use serde::de::DeserializeOwned;

/// The reasons of a status: that of its current attempt, and then those of the past ones.
fn end_reasons(status: &TaskStatus) -> impl Iterator<Item = EndReason> {
    let past = status.past_attempts.iter().map(|past| past.end_reason);
    std::iter::once(status.end_reason).chain(past)
}

fn end_reasons_of_texts(status: &TaskStatus) -> impl Iterator<Item = EndReason> {
    let past = status.past_attempts.iter().map(|past| &past.error);
    let errors = std::iter::once(&status.error).chain(past);
    errors.map(|error| old_texts::end_reason(error))
}

fn set_end_reasons(status: &mut TaskStatus, reasons: Vec<EndReason>) {
    let past = status
        .past_attempts
        .iter_mut()
        .map(|past| &mut past.end_reason);
    let fields = std::iter::once(&mut status.end_reason).chain(past);
    for (field, reason) in fields.zip(reasons) {
        *field = reason;
    }
}

impl Value {
    /// Encodes all appended fields, if the texts do not yield the reasons.
    pub(super) fn encode_with_reasons(&self) -> Option<Vec<u8>> {
        match self {
            Value::Task(task) if task.reason != old_texts::task_reason(&task.message) => {
                Some(codec::encode_nested(&task.reason))
            }
            Value::Rollout(it) if it.reason != old_texts::rollout_reason(&it.message) => {
                Some(codec::encode_nested(&it.reason))
            }
            Value::Service(service)
                if let Some(it) = &service.rejection
                    && it.reason != old_texts::rollout_reason(&it.message) =>
            {
                Some(codec::encode_nested(&(Some(it), &it.reason)))
            }
            Value::TaskStatus(status) if end_reasons(status).ne(end_reasons_of_texts(status)) => {
                let reasons = Vec::from_iter(end_reasons(status));
                Some(codec::encode_nested(&(&status.anonymous_volumes, reasons)))
            }
            _ => None,
        }
    }

    /// Sets the reasons to those that the texts yield.
    pub(super) fn read_reasons_from_texts(&mut self) {
        match self {
            Value::Task(task) => task.reason = old_texts::task_reason(&task.message),
            Value::Rollout(it) => it.reason = old_texts::rollout_reason(&it.message),
            Value::Service(service) => {
                if let Some(it) = &mut service.rejection {
                    it.reason = old_texts::rollout_reason(&it.message);
                }
            }
            Value::TaskStatus(status) => {
                let reasons = end_reasons_of_texts(status).collect();
                set_end_reasons(status, reasons);
            }
            _ => {}
        }
    }

    /// Returns this value with the fields of [`Self::encode_with_reasons`] from the start of `bytes`,
    /// and the remaining bytes. Returns `None` unless that value has exactly this encoding.
    pub(super) fn with_reasons<'a>(&self, bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let mut rest = bytes;
        let mut value = self.clone();

        match &mut value {
            Value::Task(task) => task.reason = take::<TaskReason>(&mut rest)?,
            Value::Rollout(rollout) => rollout.reason = take::<RolloutReason>(&mut rest)?,
            Value::Service(service) => {
                service.rejection = take(&mut rest)?;
                service.rejection.as_mut()?.reason = take(&mut rest)?;
            }
            Value::TaskStatus(status) => {
                status.anonymous_volumes = take(&mut rest)?;
                set_end_reasons(status, take(&mut rest)?);
            }
            _ => return None,
        }

        let read = &bytes[..bytes.len() - rest.len()];
        (value.encode_with_reasons()? == read).then_some((value, rest))
    }
}

/// Decodes a field from the start of `bytes`, and removes it from them.
fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (field, rest) = codec::decode_headerless(bytes).ok()?;
    *bytes = rest;
    Some(field)
}
