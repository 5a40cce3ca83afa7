//! Validation of the requests that submit or cancel a release, and that set variables.

use super::acceptance::{Accepted, Submitter, with_failure};
use super::history::{self, History};
use super::storage::{self, stack_record};
use super::{Deployed, removal, undo};
use crate::machinery::command::definition::{Action, Context, Definition};
use crate::machinery::permissions::Subject;
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, StackError};
use peer_model::record::Key;
use peer_model::stacks::{
    Basis, Outcome, Phase, PlainPart, ReleaseId, StackAction, StackRequest, Submission, Variables,
    is_valid_stack_name,
};
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;
use std::time::Duration;

/// Defines a command for a stack.
pub fn define(request: &StackRequest) -> Definition<'_> {
    let StackRequest { stack, action } = request;

    let definition = Definition::new(audit_action(action), move |context| {
        if !is_valid_stack_name(stack) {
            return Err(StackError::InvalidName.into());
        }

        let now = context.now;
        match action {
            StackAction::Upload(part) => upload(stack, part, context.cluster, now.wall),
            StackAction::Submit {
                submission,
                parts,
                part_count,
            } => submit(stack, submission, parts, *part_count, context),
            StackAction::Undo(options) => undo::undo(stack, *options, context),
            StackAction::Cancel(number) => cancel(stack, *number, context),
            StackAction::SetVariables { version, values } => {
                set_variables(stack, *version, values, context.cluster)
            }
            StackAction::Remove { with_data } => {
                removal::remove(stack, *with_data, context.cluster, now)
            }
        }
    });
    definition
        .open_to(ClientRole::Deploy, [Subject::Stack(stack)])
        .confidential()
}

fn audit_action(action: &StackAction) -> Action<'static> {
    match action {
        StackAction::Upload(_) => Action::Unaudited,
        StackAction::Submit { submission, .. } => match submission.basis {
            Basis::Files { .. } => "stack.deploy".into(),
            Basis::Variables { .. } => "stack.set-variables".into(),
            Basis::Rollback(_) => "stack.rollback".into(),
        },
        StackAction::Undo(_) => "stack.rollback".into(),
        StackAction::Cancel(_) => "stack.cancel".into(),
        StackAction::SetVariables { .. } => "stack.set-variables".into(),
        StackAction::Remove { .. } => "stack.remove".into(),
    }
}

/// Returns a write whose reply and audit entry name the stack.
pub(super) fn stack_write(stack: &str, changes: Changes) -> ValidatedWrite {
    ValidatedWrite::new(stack, Key::Stack(stack.to_owned()), changes)
}

fn upload(
    stack: &str,
    part: &PlainPart,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    check_unused_id(part.id.release, cluster)?;

    let changes = storage::seal_parts(std::slice::from_ref(part), cluster, now)?;
    Ok(stack_write(stack, changes))
}

/// Keeps a request from changing the manifest of a release that exists.
fn check_unused_id(id: ReleaseId, cluster: &ClusterState) -> Result<(), RequestError> {
    if cluster.store.all_releases().any(|release| release.id == id) {
        return Err(RequestError::RequestIdReused);
    }
    Ok(())
}

fn submit(
    stack: &str,
    submission: &Submission,
    parts: &[PlainPart],
    part_count: u32,
    context: &mut Context<'_>,
) -> Result<ValidatedWrite, RequestError> {
    let submitter = Submitter::of(context);
    let now = context.now;
    let id = submission.id;
    check_unused_id(id, context.cluster)?;

    let mut trial = Trial::new(context.cluster);
    let sealed = storage::seal_parts(parts, trial.cluster, now.wall)?;
    trial.apply(sealed);

    // The leader has deleted the first parts if the submission is very late.
    let has_own_parts = parts.iter().all(|part| part.id.release == id);
    if !has_own_parts || trial.cluster.store.release_parts(id).count() != part_count as usize {
        return Err(StackError::Incomplete.into());
    }
    let draft = storage::open_draft(id, trial.cluster)?;

    let accepted = Accepted::new(stack, submission, &draft, submitter, trial.cluster, now)?;
    accepted.commit(&draft, trial, now)
}

/// Cancels the release with this number, or all active ones. One that has started is rolled back.
fn cancel(
    stack: &str,
    number: Option<u64>,
    context: &Context<'_>,
) -> Result<ValidatedWrite, RequestError> {
    let store = &context.cluster.store;
    let now = context.now.wall;
    let reason = format!("{} cancelled it", Submitter::of(context).client.client);

    let history = History::of(stack, store);
    let active = history.newest_first().filter(|release| release.is_active());
    let selected = Vec::from_iter(active.filter(|it| number.is_none_or(|n| n == it.number)));
    if selected.is_empty() {
        return Err(StackError::NotActive(stack.to_owned()).into());
    }

    let mut changes = Changes::new();
    for stored in selected {
        let mut release = with_failure(stored, reason.clone());

        if release.phase == Phase::Running && !release.cause.is_rollback() {
            release.phase = Phase::Reverting(Outcome::Cancelled);
            release.waited = Duration::ZERO;
            changes.push(release.into_change());
        } else if !matches!(release.phase, Phase::Reverting(_)) {
            changes.extend(history::end(release, Outcome::Cancelled, store, now));
        }
    }
    Ok(stack_write(stack, changes))
}

fn set_variables(
    name: &str,
    version: u64,
    values: &Variables,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let mut stack = stack_record(name, &cluster.store);

    // Otherwise the stack would not run the variables that it lists.
    let history = History::of(name, &cluster.store);
    let has_services = !Deployed::in_stack(name, cluster).is_empty();
    let needs_release = history.is_busy() || (has_services && history.current_files().is_some());
    if needs_release || version != stack.variables_version {
        return Err(StackError::Outdated(name.to_owned()).into());
    }

    storage::set_variables(&mut stack, values, cluster)?;
    Ok(stack_write(name, vec![stack.into_change()]))
}
