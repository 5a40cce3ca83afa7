//! Interpolation as `docker stack deploy` does it. The result is only used for a comparison.

use super::{is_name, split_name};
use crate::variables::Environment;
use peer_model::limits::MAX_SPEC_BYTES;

/// Returns the result of `docker stack deploy`, or `None` if it rejects the text.
///
/// Docker's syntax has surprises. Variables do not nest. An
/// operator needs no braces, so `$A-b` is `${A-b}`. An error counts only if no valid variable
/// follows it.
pub(super) fn expand_like_docker_stack(text: &str, variables: &Environment) -> Option<String> {
    let mut out = String::new();
    let mut rest = text;
    let mut is_last_variable_valid = true;

    // The limit only bounds the memory. A longer value fails the load anyway.
    while out.len() <= MAX_SPEC_BYTES
        && let Some((before, after)) = rest.split_once('$')
    {
        out.push_str(before);

        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some((expression, tail)) = split_variable(after) {
            let value = evaluate(expression, variables);
            is_last_variable_valid = value.is_some();
            out.push_str(value.unwrap_or_default());
            rest = tail;
        } else {
            is_last_variable_valid = false;
            rest = after;
        }
    }

    if !is_last_variable_valid {
        return None;
    }
    out.push_str(rest);
    Some(out)
}

/// Splits the text after a `$` into the expression, without any braces, and the remaining text.
fn split_variable(text: &str) -> Option<(&str, &str)> {
    let Some(braced) = text.strip_prefix('{') else {
        return split_expression(text);
    };

    let (expression, tail) = split_expression(braced)?;
    Some((expression, tail.strip_prefix('}')?))
}

/// Splits `text` after a name and its optional operand, which extends to the next `}` or the end.
fn split_expression(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = split_name(text);
    if !is_name(name) {
        return None;
    }

    let has_operator = rest
        .strip_prefix(':')
        .unwrap_or(rest)
        .starts_with(['-', '?']);
    if !has_operator {
        return Some((name, rest));
    }

    let end = text.find('}').unwrap_or(text.len());
    Some(text.split_at(end))
}

/// Returns the value of an expression, or `None` if a required variable is missing.
fn evaluate<'a>(expression: &'a str, variables: &'a Environment) -> Option<&'a str> {
    // Docker searches for the operators in this order, also inside the operand of another one.
    for operator in [":-", "-", ":?", "?"] {
        let Some((name, operand)) = expression.split_once(operator) else {
            continue;
        };

        let empty_counts_as_unset = operator.starts_with(':');
        let operand_is_default = operator.ends_with('-');
        return match variables.get(name) {
            Some(value) if !(empty_counts_as_unset && value.is_empty()) => Some(value),
            _ if operand_is_default => Some(operand),
            _ => None,
        };
    }

    Some(variables.get(expression).unwrap_or_default())
}
