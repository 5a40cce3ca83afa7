//! Checks of the replies to operators.
//!
//! - S7: a request takes effect entirely or not at all, at most once, and as its reply says. An
//!   update takes effect only on the version that it is based on. A read after a barrier sees every
//!   write that was acknowledged before the barrier began.

use super::log::LogChecker;
use crate::sim::context::Context;
use peer_core::Core;
use peer_core::io::{Reply, Request, RequestError};
use peer_model::command_log::{Entry, LogPosition};
use peer_model::ids::CommandId;
use peer_model::record::{Key, Value};
use peer_model::stacks::StackAction;
use std::collections::BTreeMap;

/// What happened to one request, in all its attempts.
#[derive(Debug)]
struct CommandHistory {
    request: Request,
    /// The entry that decided the request.
    decided_at: Option<LogPosition>,
    /// Whether that entry carried the request out.
    took_effect: bool,
    /// The error with which a node has reported that the request never takes effect.
    refusal: Option<RequestError>,
}

/// All operators' requests and their replies.
#[derive(Debug, Default)]
pub struct HistoryChecker {
    commands: BTreeMap<CommandId, CommandHistory>,
    /// The latest entry for which a client has received a success.
    acknowledged: Option<LogPosition>,
}

impl HistoryChecker {
    /// Records a request before its first attempt.
    pub fn record_request(&mut self, id: CommandId, request: &Request) {
        let history = CommandHistory {
            request: request.clone(),
            decided_at: None,
            took_effect: false,
            refusal: None,
        };
        self.commands.insert(id, history);
    }

    /// Returns the position that a barrier must reach if it begins now.
    pub fn acknowledged(&self) -> Option<LogPosition> {
        self.acknowledged
    }

    /// Checks an entry that `core` has just committed. Returns the request that it carries out.
    pub fn check_entry(
        &mut self,
        ctx: &mut Context,
        log: &LogChecker,
        core: &Core,
        entry: &Entry,
    ) -> Option<&Request> {
        let id = entry.decision.as_ref()?.command;
        let command = self.commands.get_mut(&id)?;
        let index = entry.position.index;

        let is_success = match core.query().command_reply(id) {
            Some(reply) => reply.is_ok(),
            None => !entry.changes.is_empty(),
        };
        if let Some(problem) = command.wrong_decision(log, entry, is_success) {
            ctx.report_violation("S7", || {
                format!("entry {index} {problem}: {:?}", command.request)
            });
        }

        command.decided_at = Some(entry.position);
        command.took_effect = is_success;
        is_success.then_some(&command.request)
    }

    /// Checks the reply of node `n` to an attempt of the request `id`.
    pub fn check_reply(
        &mut self,
        ctx: &mut Context,
        log: &LogChecker,
        n: usize,
        core: &Core,
        id: CommandId,
        reply: &Reply,
    ) {
        let Some(command) = self.commands.get_mut(&id) else {
            return;
        };

        let problem = match reply {
            Err(RequestError::OutcomeUnknown { .. }) => None,
            Err(error) => {
                command.refusal = Some(error.clone());
                command.took_effect.then_some("it took effect")
            }
            Ok(_) if !command.needs_entry() => None,
            Ok(_) if command.removes_node_of(core) => {
                // The cluster refuses a removed node, so it gets its removal and not the entry.
                let is_removed = log.latest_state().is_removed(core.inspect().id());
                (!is_removed).then_some("no entry removes the node")
            }
            Ok(_) if !command.took_effect => Some("no entry carries it out"),
            Ok(_) => {
                self.acknowledged = self.acknowledged.max(command.decided_at);
                let is_applied = Some(core.inspect().log().applied()) >= command.decided_at;
                (!is_applied).then_some("that node has not applied it")
            }
        };

        if let Some(problem) = problem {
            ctx.report_violation("S7", || {
                format!(
                    "n{n} replied {reply:?} to {:?}, but {problem}",
                    command.request
                )
            });
        }
    }
}

impl CommandHistory {
    /// Describes why `entry` must not decide this request in this way.
    fn wrong_decision(&self, log: &LogChecker, entry: &Entry, is_success: bool) -> Option<String> {
        // A request is decided again if a forced recovery has lost its entry.
        if let Some(earlier) = self.decided_at.filter(|earlier| log.contains(*earlier)) {
            return Some(format!("repeats the decision of entry {}", earlier.index));
        }

        if !is_success {
            let has_changes = !entry.changes.is_empty();
            return has_changes.then(|| "refuses a request, but changes records".to_owned());
        }

        if let Some(error) = &self.refusal {
            return Some(format!("carries out a request that was refused ({error})"));
        }

        let index = entry.position.index;
        if !is_based_on_current_version(&self.request, log, index - 1) {
            return Some("carries out an update of an outdated version".to_owned());
        }
        if !is_fulfilled(&self.request, log, index) {
            return Some("carries out only a part of its request".to_owned());
        }

        None
    }

    /// Returns false for a request that the receiving node handles by itself.
    fn needs_entry(&self) -> bool {
        match &self.request {
            Request::Stop | Request::Recover => false,
            Request::WriteUnknown { key, .. } => key.is_ordered(),
            _ => true,
        }
    }

    fn removes_node_of(&self, core: &Core) -> bool {
        matches!(self.request, Request::RemoveNode { id, .. } if id == core.inspect().id())
    }
}

/// Returns false if the request names a version other than the one after the entry `index`.
fn is_based_on_current_version(request: &Request, log: &LogChecker, index: u64) -> bool {
    let Request::UpdateService {
        id,
        version: Some(version),
        ..
    } = request
    else {
        return true;
    };

    let current = log.record_at(&Key::Service(*id), index);
    current.is_some_and(|record| record.stamp.hlc == *version)
}

/// Returns whether the records after the entry `index` have all that the request specifies. S8
/// covers the records that belong to those.
fn is_fulfilled(request: &Request, log: &LogChecker, index: u64) -> bool {
    let value = |key| log.record_at(&key, index)?.value.as_ref();

    match request {
        Request::RemoveService { id, .. } => value(Key::Service(*id)).is_none(),
        Request::RemoveObject { kind, id, .. } => value(Key::Object(*kind, *id)).is_none(),
        Request::RemoveNode { id, .. } => log.latest_state().is_removed(*id),
        Request::Admit(candidate) => {
            value(Key::Admission(candidate.node)).is_some()
                && value(Key::NodeSpec(candidate.node)).is_some()
        }
        Request::Stack(request) => match &request.action {
            StackAction::Submit { submission, .. } => log.records_at(index).any(|record| {
                matches!(&record.value, Some(Value::Release(it)) if it.id == submission.id)
            }),
            _ => true,
        },
        Request::UpdateNode {
            id,
            availability,
            role,
            ..
        } => {
            let new_availability = match value(Key::NodeSpec(*id)) {
                Some(Value::NodeSpec(spec)) => Some(spec.availability),
                _ => None,
            };
            let new_role = match value(Key::Admission(*id)) {
                Some(Value::Admission(admission)) => Some(admission.role),
                _ => None,
            };
            (availability.is_none() || *availability == new_availability)
                && (role.is_none() || *role == new_role)
        }
        _ => true,
    }
}

/// Checks a barrier that has passed on node `n`. `required` was acknowledged before it began.
pub fn check_barrier(ctx: &mut Context, n: usize, core: &Core, required: Option<LogPosition>) {
    let applied = core.inspect().log().applied();
    if Some(applied) < required {
        ctx.report_violation("S7", || {
            format!("a barrier passed on n{n} at {applied:?}, but {required:?} was acknowledged")
        });
    }
}
