//! Formatting of a path through the log's model.

use super::node::{Envelope, Payload};
use super::transitions::{Action, State};
use crate::model_check::state::{format_message, format_term};
use peer_model::command_log::{Batch, LogMessage, LogPosition};

/// Formats a path with one line per transition, followed by the violation.
pub fn format(path: &[(State, Option<Action>)]) -> Vec<String> {
    let mut lines = Vec::new();
    for ((before, action), (after, _)) in path.iter().zip(path.iter().skip(1)) {
        if let Some(action) = action {
            lines.push(format_action(before, *action) + &format_effects(before, after));
        }
    }

    if let Some((last, _)) = path.last()
        && let Some(violation) = &last.history.violation
    {
        lines.push(violation.message.clone());
    }
    lines
}

fn format_action(state: &State, action: Action) -> String {
    let envelope = match action {
        Action::Deliver | Action::Lose | Action::Delay | Action::Duplicate => &state.network[0],
        Action::DeliverDelayed(position) => &state.delayed[position],
        _ => return format!("{action:?}"),
    };

    format!("{action:?} {}", format_envelope(envelope))
}

/// Describes the elections, stored entries and applied entries of one transition.
fn format_effects(before: &State, after: &State) -> String {
    let mut text = String::new();
    for (index, (old, new)) in before.nodes.iter().zip(&after.nodes).enumerate() {
        if let Some(term) = new.lease.elected_term()
            && old.lease.elected_term() != Some(term)
        {
            text += &format!("; n{index} is elected in {}", format_term(term.ballot));
        }
        if old.log.last() != new.log.last() {
            text += &format!("; n{index} has {}", format_position(new.log.last()));
        }
        if old.log.applied() != new.log.applied() {
            text += &format!("; n{index} applies {}", format_position(new.log.applied()));
        }
    }
    text
}

fn format_envelope(envelope: &Envelope) -> String {
    let message = match &envelope.payload {
        Payload::Lease(message) => format_message(message),
        Payload::Log(message) => format_log_message(message),
    };
    format!("n{} to n{}: {message}", envelope.from, envelope.to)
}

fn format_log_message(message: &LogMessage) -> String {
    match message {
        LogMessage::Append(append) => format!("append {}", format_batch(&append.batch)),
        LogMessage::Appended { position, .. } => format!("appended {}", format_position(*position)),
        LogMessage::Committed { batch, .. } => format!("committed {}", format_batch(batch)),
        LogMessage::Fetch { after, .. } => format!("fetch after {}", format_position(*after)),
        LogMessage::Confirm { round, .. } => format!("confirm round {round}"),
        LogMessage::Confirmed { round, .. } => format!("confirmed round {round}"),
        LogMessage::BarrierResponse { committed, .. } => {
            format!("barrier at {}", format_position(*committed))
        }
        LogMessage::Snapshot(page) => {
            format!(
                "page {} of snapshot {}",
                page.number,
                format_position(page.position)
            )
        }
        other => format!("{other:?}"),
    }
}

fn format_batch(batch: &Batch) -> String {
    let previous = format_position(batch.previous);
    format!("after {previous} up to {}", format_position(batch.end()))
}

/// Formats a position as its index and term: `3@2.n1`.
fn format_position(position: LogPosition) -> String {
    format!("{}@{}", position.index, format_term(position.term.ballot))
}
