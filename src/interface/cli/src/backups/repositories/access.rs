//! Reads the URL and the credentials of a restic repository from flags and files.

use crate::error::CliError;
use crate::user_file::{file_error, read_credential, read_text};
use peer_model::backups::RepositoryAccess;
use std::collections::BTreeMap;
use std::path::Path;

/// Reads the files of the flags `password-file` and `env-file`, whose names start with `prefix`.
pub fn read_access(
    prefix: &str,
    url: &str,
    password_file: &Path,
    env_file: Option<&Path>,
) -> Result<RepositoryAccess, CliError> {
    // restic trims its own password file too, so the same file works without peer.
    let password = read_credential(&format!("{prefix}password-file"), password_file)?;
    let env = match env_file {
        Some(file) => read_variables(&format!("{prefix}env-file"), file)?,
        None => BTreeMap::new(),
    };

    let access = RepositoryAccess {
        url: url.to_owned(),
        password,
        env,
    };
    access
        .validate()
        .map_err(|error| CliError::usage(error.to_string()))?;
    Ok(access)
}

/// Reads lines of the form `[export] NAME=VALUE`. Quotes around a value are removed.
fn read_variables(flag: &str, file: &Path) -> Result<BTreeMap<String, String>, CliError> {
    let mut variables = BTreeMap::new();

    for (line, number) in read_text(flag, file)?.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let assignment = match line.split_once([' ', '\t']) {
            Some(("export", assignment)) => assignment,
            _ => line,
        };
        let Some((name, value)) = assignment.split_once('=') else {
            return Err(file_error(
                flag,
                file,
                format!("line {number}: expected NAME=VALUE"),
            ));
        };

        let value = value.trim();
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.insert(name.trim().to_owned(), unquoted.unwrap_or(value).to_owned());
    }

    Ok(variables)
}

/// Adds a hint to the error of a command without `flag`, if the storage at `url` usually needs it.
pub fn hint_at_credentials(error: CliError, url: &str, flag: &str) -> CliError {
    let backend = url.split(':').next().unwrap_or_default();
    if error.hint_text().is_some() || !["s3", "b2", "azure", "gs", "swift"].contains(&backend) {
        return error;
    }

    error.hint(format!(
        "pass the credentials of the storage with {flag} FILE"
    ))
}
