//! Splits a `command` or `entrypoint` that is a string into words, as Docker Compose does.
//!
//! No shell runs. Unlike with `docker stack deploy`, `#` is text, `\n` and `\t` are escapes, and the
//! command ends at an unquoted shell operator.

use crate::context::LoadReport;
use crate::error::ComposeError;
use crate::field::Field;
use crate::syntax::UnclosedQuote;
use serde_json::{Value, json};

/// Replaces the service's commands that are strings with lists. `path` is the service's key path.
pub fn split_strings(
    service: &mut Value,
    path: &str,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    for key in ["command", "entrypoint"] {
        let field = Field::new(format!("{path}.{key}"), &service[key]);
        let Some(text) = field.value.as_str() else {
            continue;
        };

        let command = split(text).map_err(|reason| field.error(reason))?;
        if let Some(operator) = command.operator {
            let message = format!(
                "as in Docker Compose, no shell runs, and the command ends before {operator}: to \
                 run all of it, write sh -c '...'"
            );
            report.warn(&field.path, message);
        }
        service[key] = json!(command.words);
    }
    Ok(())
}

#[derive(Default)]
struct Command {
    words: Vec<String>,
    /// The shell operator at which the text was cut.
    operator: Option<char>,
}

fn split(text: &str) -> Result<Command, UnclosedQuote> {
    let mut command = Command::default();
    let mut word: Option<String> = None;
    // The character that closes the current quotes, or the current `$(...)` or backquotes.
    let mut quote = None;
    let mut group = None;

    let mut chars = text.chars();
    while let Some(mut c) = chars.next() {
        let is_plain = quote.is_none() && group.is_none();

        match c {
            '\\' if quote != Some('\'') => c = unescape(chars.next().ok_or(UnclosedQuote)?),
            ' ' | '\t' | '\r' | '\n' if is_plain => {
                command.words.extend(word.take());
                continue;
            }
            '\'' | '"' if group != Some(')') && quote.is_none_or(|quote| quote == c) => {
                quote = quote.xor(Some(c));
                word.get_or_insert_default();
                continue;
            }
            ';' | '&' | '|' | '<' | '>' if is_plain => {
                // The word is the number of a file descriptor, as in `2>&1`.
                if c == '>' && word.as_ref().is_some_and(|word| starts_with_digit(word)) {
                    word = None;
                }
                command.operator = Some(c);
                break;
            }
            '`' if is_plain => group = Some('`'),
            '(' if is_plain && word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                group = Some(')');
            }
            _ if quote.is_none() && group == Some(c) => group = None,
            _ => {}
        }
        word.get_or_insert_default().push(c);
    }

    if quote.is_some() || group.is_some() {
        return Err(UnclosedQuote);
    }
    command.words.extend(word);
    Ok(command)
}

fn unescape(c: char) -> char {
    match c {
        'n' => '\n',
        't' => '\t',
        other => other,
    }
}

fn starts_with_digit(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_digit())
}
