//! Reads the passphrase of a cluster's backup from a file or from the terminal.

use crate::error::CliError;
use crate::hidden_input;
use crate::user_file::{MAX_KEY_FILE_BYTES, file_error, read_file};
use std::io::{self, IsTerminal};
use std::path::Path;

/// Reads the passphrase of a new backup from `file`, or twice from the terminal.
pub(super) fn new_passphrase(file: Option<&Path>) -> Result<String, CliError> {
    if let Some(file) = file {
        return read_passphrase("--passphrase-file", file);
    }

    let flags = "--recipient or --passphrase-file";
    let passphrase = prompt("Passphrase for the backup: ", flags)?;
    if passphrase != prompt("Repeat the passphrase: ", flags)? {
        return Err(CliError::new("the passphrases differ"));
    }

    Ok(passphrase)
}

pub(super) fn read_passphrase(flag: &str, path: &Path) -> Result<String, CliError> {
    let text = String::from_utf8(read_file(flag, path, MAX_KEY_FILE_BYTES)?).unwrap_or_default();
    first_line(&text)
        .ok_or_else(|| file_error(flag, path, "expected a passphrase in the first line"))
}

/// Reads a passphrase from the terminal without showing it. `flags` names the alternatives.
pub(super) fn prompt(question: &str, flags: &str) -> Result<String, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::usage(
            "a passphrase is required, but standard input is not a terminal",
        )
        .hint(format!("add {flags}")));
    }

    let line = hidden_input::prompt(question)
        .map_err(|error| CliError::new(format!("cannot read the passphrase: {error}")))?
        .ok_or_else(CliError::interrupted)?;
    first_line(&line).ok_or_else(|| CliError::usage("the passphrase is empty"))
}

/// Returns the first line without its line ending, or `None` if that line is empty.
fn first_line(text: &str) -> Option<String> {
    text.lines()
        .next()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
}
